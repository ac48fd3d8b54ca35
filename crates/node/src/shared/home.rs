//! The home site, which stores the node's own metadata. In a cluster it is replicated to all nodes.
//!
//! Invariant: a branch from [`Home::branch`] sees everything that any node committed before the call.

use super::sequences::SequenceStore;
use crate::cluster::term;
use crate::cluster::term::Term;
use crate::metadata::persist;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::site::{Branch, BranchOptions, Site};
use std::sync::Arc;
use tokio::sync::OnceCell;

/// Access to the home site.
#[derive(Clone)]
pub(crate) struct Home {
    pub(crate) site: Arc<dyn Site>,
    pub(crate) term: Option<Arc<Term>>,
}

impl Home {
    /// Begins a branch on the node's metadata that sees the commits of all nodes.
    pub(crate) async fn branch(&self) -> Result<Arc<dyn Branch>> {
        if let Some(term) = &self.term {
            term.links().wait_until_caught_up().await?;
        }
        self.site.begin(BranchOptions::default()).await
    }

    /// Like [`Home::branch`], for the coordinator of `epoch`. Reads and the commit fail once it has been replaced.
    pub(crate) async fn coordinator_branch(&self, epoch: u64) -> Result<Arc<dyn Branch>> {
        let Some(term) = &self.term else { return self.branch().await };
        term.links().wait_until_caught_up().await?;
        term.links().coordinator_home(epoch).begin(BranchOptions::default()).await
    }

    /// Durably allocates an incarnation number as the coordinator of `epoch`. It must not be cancelled, because its commit
    /// could overwrite a later one.
    pub(crate) async fn allocate_number(&self, epoch: u64) -> Result<u32> {
        let _guard = match &self.term {
            Some(term) => Some(term.number_lock.lock().await),
            None => None,
        };
        let branch = self.coordinator_branch(epoch).await?;
        let number = allocate_incarnation(&*branch)?;
        branch.commit().await.map(|_| number)
    }
}

/// A [`Home::branch`] that begins when it is first read. In a cluster, each new one costs a round of requests.
pub(crate) struct LazyHomeBranch<'a> {
    home: &'a Home,
    branch: OnceCell<Arc<dyn Branch>>,
}

impl<'a> LazyHomeBranch<'a> {
    pub(crate) fn new(home: &'a Home) -> Self {
        LazyHomeBranch { home, branch: OnceCell::new() }
    }

    pub(crate) async fn get(&self) -> Result<Arc<dyn Branch>> {
        self.branch.get_or_try_init(|| self.home.branch()).await.cloned()
    }
}

#[dyn_async]
impl SequenceStore for Home {
    fn epoch(&self) -> Result<u64> {
        self.term.as_ref().map_or(Some(0), |term| term.role.epoch()).ok_or_else(term::term_ended)
    }

    async fn open(&self, epoch: u64) -> Result<Arc<dyn Branch>> {
        self.coordinator_branch(epoch).await
    }
}

/// Allocates the next incarnation number and writes it to `branch`.
///
/// # Errors
/// `ProgramLimit` if the numbers are exhausted, or any error from reading the metadata.
pub(crate) fn allocate_incarnation(branch: &dyn Branch) -> Result<u32> {
    let previous: u64 = persist::read(branch, "incarnation counter", persist::INCARNATION_COUNTER, 1)?.unwrap_or(0);
    persist::write(branch, persist::INCARNATION_COUNTER, 1, &(previous + 1))?;
    u32::try_from(previous + 1)
        .map_err(|_| Error::new(ErrorKind::ProgramLimit, "node incarnation numbers are exhausted"))
}
