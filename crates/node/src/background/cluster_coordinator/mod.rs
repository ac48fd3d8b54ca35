//! The cluster coordinator: maintains the term's membership view and the cluster-wide locks, and recovers the
//! transactions of failed nodes.
//!
//! | module | purpose |
//! |---|---|
//! | `state` | the view, the locks, and the messages to the members |
//! | `streams` | admits nodes, and serves their streams |
//! | `removal` | fences and recovers a failed node |
//! | `takeover` | begins a term, or continues it after another coordinator |
//!
//! Invariant: a [`ClusterCoordinator`] serves one epoch of the election register. It records each change of the
//! membership before it acts on it, and cannot record anything once the register has a later epoch.

mod removal;
mod state;
mod streams;
mod takeover;

pub(crate) use removal::reload_catalog;
pub(crate) use takeover::{CoordinatorService, end_previous_term};

use crate::cluster::term::record::TermRecord;
use crate::cluster::term::{Term, term_ended};
use crate::shared::context::NodeContext;
use crate::shared::home::allocate_incarnation;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::site::BranchOptions;
use atoll_ports::task::TaskScope;
use atoll_protocol::locks::Mode;
use parking_lot::Mutex;
use state::CoordinatorState;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// Delay before retrying after an error.
const RETRY_DELAY: Duration = Duration::from_millis(50);

struct ClusterCoordinator {
    term: Arc<Term>,
    node: Weak<NodeContext>,
    epoch: u64,
    state: Mutex<CoordinatorState>,
    /// Notified when the state has changed.
    changed: watch::Sender<()>,
    /// Serializes the changes of the term's record.
    record_lock: tokio::sync::Mutex<()>,
    /// Ends when this coordinator is replaced or leaves the term.
    tasks: TaskScope,
}

/// Waits until the coordinator of `epoch` is replaced, or this node leaves the term.
async fn wait_until_deposed(term: Arc<Term>, epoch: u64) {
    tokio::select! {
        biased;
        () = term.ended() => {}
        () = term.links().wait_until_replaced(epoch) => {}
    }
}

impl ClusterCoordinator {
    fn node(&self) -> Result<Arc<NodeContext>> {
        self.node.upgrade().ok_or_else(term_ended)
    }

    /// Runs `work` until this coordinator is replaced or leaves the term.
    async fn while_current<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = wait_until_deposed(self.term.clone(), self.epoch) => None,
            result = work => Some(result),
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut CoordinatorState) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.send_replace(());
        result
    }

    async fn wait_until(&self, condition: impl Fn(&CoordinatorState) -> bool) {
        let mut changes = self.changed.subscribe();
        while !condition(&self.state.lock()) {
            // This cannot fail, because `self` owns the sender.
            let _ = changes.changed().await;
        }
    }

    fn allow_locks(&self, mode: Mode) {
        self.update(|state| state.update_locks(|locks| locks.allow(mode)));
    }

    /// Durably changes the term's record. It must not be cancelled while this coordinator is current, because its
    /// commit could overwrite a later one.
    async fn update_record(&self, change: impl Fn(&mut TermRecord)) {
        let _lock = self.record_lock.lock().await;
        let home = self.term.links().coordinator_home(self.epoch);
        loop {
            let attempt = async {
                let branch = home.begin(BranchOptions::default()).await?;
                let mut record = TermRecord::read(&*branch)?;
                change(&mut record);
                record.write(&*branch)?;
                branch.commit().await
            };
            let Err(error) = attempt.await else { return };
            back_off("record the members of the term", error).await;
        }
    }
}

/// Durably allocates an incarnation number as the coordinator of `epoch`, and changes the term's record with it.
async fn allocate_number(term: &Term, epoch: u64, change: impl FnOnce(&mut TermRecord, u32)) -> Result<u32> {
    let _guard = term.number_lock.lock().await;
    let branch = term.links().coordinator_home(epoch).begin(BranchOptions::default()).await?;
    let number = allocate_incarnation(&*branch)?;
    let mut record = TermRecord::read(&*branch)?;
    change(&mut record, number);
    record.write(&*branch)?;
    branch.commit().await.map(|_| number)
}

/// Waits before the next attempt, and then logs the error. A task that is cancelled in the meantime logs nothing.
async fn back_off(action: &str, error: Error) {
    sleep(RETRY_DELAY).await;
    if error.kind() != ErrorKind::CoordinatorChanged {
        tracing::warn!(%error, "could not {action}; retrying");
    }
}
