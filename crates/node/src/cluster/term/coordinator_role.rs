//! Tracks whether this node is the active coordinator, and runs the tasks that depend on that.
//!
//! Invariant: a node connects to a later coordinator only after it has stepped down and its tasks have been dropped.

use atoll_ports::task::{self, TaskScope};
use futures::future::BoxFuture;
use std::sync::Arc;
use tokio::sync::{RwLock, watch};

/// The epoch that a node follows once it has left the term.
const ENDED: u64 = u64::MAX;

#[derive(Clone)]
pub(crate) struct CoordinatorRole {
    state: watch::Sender<RoleState>,
    /// Each running task holds a shared lock.
    tasks: Arc<RwLock<()>>,
}

#[derive(Clone, Copy)]
struct RoleState {
    /// The epoch of the coordinator that this node follows, which may be this node.
    epoch: u64,
    is_active: bool,
    run: u32,
}

async fn wait_until_left(mut states: watch::Receiver<RoleState>, epoch: u64) {
    // An error means that the term is gone.
    let _ = states.wait_for(|state| state.epoch != epoch).await;
}

impl CoordinatorRole {
    pub(super) fn new(epoch: u64) -> CoordinatorRole {
        let state = watch::Sender::new(RoleState { epoch, is_active: false, run: 0 });
        CoordinatorRole { state, tasks: Arc::default() }
    }

    /// Returns this node's epoch while it is the active coordinator.
    pub(crate) fn epoch(&self) -> Option<u64> {
        let state = self.state.borrow();
        state.is_active.then_some(state.epoch)
    }

    /// Returns the epoch of the coordinator that this node follows. No later coordinator is active.
    pub(crate) fn followed_epoch(&self) -> u64 {
        self.state.borrow().epoch
    }

    /// Returns the incarnation number that this node allocated when it last became the coordinator.
    pub(crate) fn run(&self) -> u32 {
        self.state.borrow().run
    }

    /// Makes this node the active coordinator, unless it already follows a later one.
    pub(crate) fn activate(&self, epoch: u64, run: u32) {
        self.state.send_modify(|state| {
            if state.epoch == epoch {
                *state = RoleState { epoch, is_active: true, run };
            }
        });
    }

    /// Steps down in favor of the coordinator of a later epoch, and waits until the tasks have been dropped.
    pub(super) async fn follow(&self, epoch: u64) {
        self.step_down(epoch);
        drop(self.tasks.write().await);
    }

    /// Steps down for good.
    pub(super) fn end(&self) {
        self.step_down(ENDED);
    }

    fn step_down(&self, epoch: u64) {
        self.state.send_modify(|state| (state.epoch, state.is_active) = (state.epoch.max(epoch), false));
    }

    /// Waits until this node is active in `epoch` or a later one, which it returns. Returns `None` if the term ends.
    pub(crate) async fn wait_until_active(&self, epoch: u64) -> Option<u64> {
        let mut states = self.state.subscribe();
        let state = *states.wait_for(|s| s.epoch == ENDED || (s.is_active && s.epoch >= epoch)).await.ok()?;
        state.is_active.then_some(state.epoch)
    }

    /// Runs a task until this node steps down from `epoch`.
    pub(crate) fn spawn(&self, epoch: u64, task: BoxFuture<'static, ()>) {
        let Ok(running) = self.tasks.clone().try_read_owned() else { return };
        let states = self.state.subscribe();
        let tasks = TaskScope::default().until(move || wait_until_left(states.clone(), epoch));
        tasks.spawn(async move {
            task.await;
            drop(running);
        });
    }

    /// Starts a task each time that this node becomes active.
    pub(crate) fn spawn_in_every_epoch(&self, task: Box<dyn Fn(u64) -> BoxFuture<'static, ()> + Send>) {
        let role = self.clone();
        task::spawn(async move {
            let mut next = 0;
            while let Some(epoch) = role.wait_until_active(next).await {
                role.spawn(epoch, task(epoch));
                next = epoch + 1;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::{mpsc, oneshot};

    #[tokio::test]
    async fn tasks_run_only_while_the_node_is_active() {
        let role = CoordinatorRole::new(1);
        let (starts, mut started) = mpsc::unbounded_channel();
        role.spawn_in_every_epoch(Box::new(move |epoch| {
            let (handle, task) = oneshot::channel::<()>();
            assert!(starts.send((epoch, handle)).is_ok());
            Box::pin(futures::FutureExt::map(task, |_| ()))
        }));
        for epoch in [1, 3] {
            role.activate(epoch, 7);
            let (started_in, handle) = started.recv().await.expect("the task should start");
            assert_eq!((started_in, handle.is_closed()), (epoch, false));
            role.follow(epoch + 2).await;
            assert!(handle.is_closed());
            role.activate(epoch + 1, 8);
            assert_eq!(role.epoch(), None, "the node already follows a later coordinator");
        }
        role.end();
        assert!(started.recv().await.is_none());
    }
}
