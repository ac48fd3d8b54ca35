//! The standby and its repository, and the transactions that advance its position.

use crate::RepositoryStore;
use atoll_model::{Error, ErrorKind, Promotion, PromotionStep, Result, SiteMapping, Standby, StandbyPhase};
use atoll_ports::cluster::{Cluster, Transaction};
use atoll_ports::objects::ObjectStore;
use atoll_ports::site::BranchOptions;
use atoll_ports::standby::{POSITION_KEY, ReplayPosition};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// What a replay reads and writes.
#[derive(Clone)]
pub struct ReplayContext {
    /// The node that runs the replay.
    pub cluster: Arc<dyn Cluster>,
    /// The state of its cluster.
    pub standby: Arc<Standby>,
    /// The primary's repository.
    pub store: RepositoryStore,
    /// The standby's store for blobs and the name of its site, or the reason why there is none.
    pub blobs: Result<(Arc<dyn ObjectStore>, Option<String>)>,
    /// The directory for temporary files.
    pub spill_dir: PathBuf,
}

impl ReplayContext {
    /// Returns the replacements for the primary's sites.
    ///
    /// # Errors
    /// As [`SiteMapping::parse`].
    pub fn sites(&self) -> Result<SiteMapping> {
        self.standby.options.sites.as_deref().map_or_else(|| Ok(SiteMapping::default()), SiteMapping::parse)
    }

    /// Begins a transaction that may change the rows at the position `from`.
    pub(super) async fn begin_at(&self, from: &ReplayPosition) -> Result<Arc<dyn Transaction>> {
        let txn = begin(&*self.cluster);
        let stored = lock_position(&*self.cluster, &*txn, &self.standby).await?;
        if stored == Some(*from) { Ok(txn) } else { Err(overtaken_error()) }
    }
}

pub(super) fn begin(cluster: &dyn Cluster) -> Arc<dyn Transaction> {
    // A timeout would only repeat the work.
    cluster.begin(BranchOptions { is_replay: true, lock_timeout: Duration::ZERO, ..BranchOptions::default() })
}

/// Locks the position and returns it. Fails once a promotion has made it final.
pub(super) async fn lock_position(
    cluster: &dyn Cluster,
    txn: &dyn Transaction,
    standby: &Standby,
) -> Result<Option<ReplayPosition>> {
    let stored = txn.lock_record(POSITION_KEY).await?;
    let may_advance = cluster.catalog().standby().as_ref().is_some_and(|latest| match latest.phase {
        StandbyPhase::Promoting(Promotion { step: PromotionStep::Applied(_), .. }) => false,
        phase => phase.follows() && latest.id == standby.id,
    });
    if !may_advance {
        return Err(overtaken_error());
    }
    ReplayPosition::decode(stored.as_deref(), standby, cluster.backups().cluster())
}

/// Commits a transaction that has locked the position.
pub(super) async fn commit_at(txn: &dyn Transaction, position: &ReplayPosition) -> Result<()> {
    txn.commit_with_record(POSITION_KEY, position.encode()?).await.map(drop)
}

pub(super) fn overtaken_error() -> Error {
    Error::new(ErrorKind::SerializationFailure, "the position of the standby has changed concurrently")
}
