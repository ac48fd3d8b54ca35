//! The interface through which a restore writes to a cluster.

use std::sync::Arc;
use std::time::Duration;

use atoll_macros::dyn_async;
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
    /// Set for the first copy of a standby. Its rows keep their hidden keys, to which the change log refers.
    pub standby: Option<Arc<dyn StandbyCopy>>,
}

/// Ends the first copy of a standby.
#[dyn_async]
pub trait StandbyCopy: Send + Sync {
    /// Completes and commits the transaction that publishes the restored objects.
    ///
    /// # Errors
    /// Any error from the transaction.
    async fn commit(&self, txn: &dyn Transaction) -> Result<()>;
}

impl RestoreTarget {
    pub(super) fn begin(&self) -> Arc<dyn Transaction> {
        // A long transaction of another session must not waste the whole load.
        let is_replay = self.standby.is_some();
        self.cluster.begin(BranchOptions { is_replay, lock_timeout: Duration::ZERO, ..BranchOptions::default() })
    }

    pub(super) async fn commit(&self, commands: Vec<CatalogCommand>) -> Result<()> {
        let txn = self.begin();
        for command in commands {
            txn.apply(command).await?;
        }
        txn.commit().await.map(drop)
    }
}
