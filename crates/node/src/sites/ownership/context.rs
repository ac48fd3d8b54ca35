//! What the guards of all sites share: this node's identity, and its records of their markers.

use std::sync::Arc;

use atoll_model::{ClusterId, Result, SiteId};
use atoll_ports::site::{Branch, BranchOptions, Site};

use super::marker::MarkerRecord;
use crate::cluster::term::Links;
use crate::metadata::persist;

pub(super) const FORMAT: u32 = 1;

/// State shared by all guards of one incarnation.
pub(super) struct GuardContext {
    pub(super) cluster: ClusterId,
    /// A random number that identifies this incarnation.
    pub(super) holder: u64,
    /// The identity of the data directory.
    pub(super) directory: u64,
    /// True in a cluster of several nodes.
    pub(super) is_replicated: bool,
    pub(super) home: Arc<dyn Site>,
    pub(super) links: Option<Arc<dyn Links>>,
}

impl GuardContext {
    /// Returns the name of a site's marker, which is unique because several sites and Atoll databases can share a
    /// schema.
    pub(super) fn marker_name(&self, site: SiteId) -> String {
        format!("{}/{site}", self.cluster)
    }

    /// Returns this node's epoch as the coordinator if it writes the markers, or 0 on a standalone server.
    pub(super) fn writer_epoch(&self) -> Option<u64> {
        let Some(links) = &self.links else { return Some(0) };
        let coordinator = links.coordinator();
        (coordinator.node == links.me() && !links.is_fenced()).then_some(coordinator.epoch)
    }

    /// Begins a branch, which fails if the coordinator of `writer_epoch` has been replaced.
    async fn branch(&self, writer_epoch: Option<u64>) -> Result<Arc<dyn Branch>> {
        let mut home = self.home.clone();
        if let Some(links) = &self.links {
            links.wait_until_caught_up().await?;
            home = writer_epoch.map_or(home, |epoch| links.coordinator_home(epoch));
        }
        home.begin(BranchOptions::default()).await
    }

    pub(super) async fn load(&self, writer_epoch: Option<u64>, site: SiteId) -> Result<MarkerRecord> {
        let branch = self.branch(writer_epoch).await?;
        let record = persist::read::<MarkerRecord>(&*branch, "ownership marker", &record_key(site), FORMAT)?;
        branch.rollback();
        Ok(record.unwrap_or_default())
    }

    pub(super) async fn store(&self, writer_epoch: Option<u64>, site: SiteId, record: &MarkerRecord) -> Result<()> {
        let branch = self.branch(writer_epoch).await?;
        persist::write(&*branch, &record_key(site), FORMAT, record)?;
        persist::require_durable(&*branch)?;
        branch.commit().await.map(|_| ())
    }
}

fn record_key(site: SiteId) -> Vec<u8> {
    format!("site-mark/{site}").into_bytes()
}
