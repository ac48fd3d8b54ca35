//! The durable state of background jobs, among the node's metadata.
//!
//! Invariant: the keys have a prefix of their own, so a job cannot reach other metadata.

use crate::metadata::persist::{self, JOB_PREFIX, job_key};
use crate::shared::context::NodeContext;
use atoll_macros::dyn_async;
use atoll_model::Result;
use atoll_ports::backup::JobStore;
use atoll_ports::site::Branch;
use std::sync::Arc;

pub(crate) struct HomeJobStore(pub(crate) Arc<NodeContext>);

impl HomeJobStore {
    async fn branch(&self) -> Result<Arc<dyn Branch>> {
        self.0.role.check_majority()?;
        self.0.home.branch().await
    }
}

#[dyn_async]
impl JobStore for HomeJobStore {
    async fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let branch = self.branch().await?;
        persist::meta(&*branch)?.get(&job_key(key))
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>> {
        let branch = self.branch().await?;
        let entries = persist::meta(&*branch)?.list(&job_key(prefix))?.into_iter();
        Ok(entries
            .map(|(key, value)| (String::from_utf8_lossy(&key[JOB_PREFIX.len()..]).into_owned(), value))
            .collect())
    }

    async fn put(&self, key: &str, value: Option<Vec<u8>>) -> Result<()> {
        let branch = self.branch().await?;
        persist::meta(&*branch)?.put(&job_key(key), value);
        branch.commit().await.map(drop)
    }
}
