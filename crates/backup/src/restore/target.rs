//! The interface through which a restore writes to a cluster.

use std::sync::Arc;
use std::time::Duration;

use atoll_model::{CatalogCommand, Result};
use atoll_ports::cluster::{Cluster, Transaction};
use atoll_ports::objects::ObjectStore;
use atoll_ports::site::BranchOptions;
use tokio::runtime::Handle;

use crate::Progress;

/// The cluster that receives a restore.
#[derive(Clone)]
pub struct RestoreTarget {
    /// The node that runs the restore.
    pub cluster: Arc<dyn Cluster>,
    /// The store for new blobs and the name of its site, or the reason why there is none.
    pub blobs: Result<(Arc<dyn ObjectStore>, Option<String>)>,
    /// The runtime for the loading tasks.
    pub workers: Handle,
    /// Receives the progress.
    pub progress: Arc<Progress>,
}

impl RestoreTarget {
    pub(super) fn begin(&self) -> Arc<dyn Transaction> {
        // A long transaction of another session must not waste the whole load.
        self.cluster.begin(BranchOptions { lock_timeout: Duration::ZERO, ..BranchOptions::default() })
    }

    pub(super) async fn commit(&self, commands: Vec<CatalogCommand>) -> Result<()> {
        let txn = self.begin();
        for command in commands {
            txn.apply(command).await?;
        }
        txn.commit().await.map(drop)
    }
}
