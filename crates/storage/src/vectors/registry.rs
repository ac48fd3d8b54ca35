//! The graphs that a store should have, and the signals to the thread that builds them.

use super::replica_graph::ReplicaGraph;
use super::source::{GraphKey, Source};
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The interval at which an idle builder looks for changed rows, unless a search wakes it.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
struct State {
    graphs: BTreeMap<GraphKey, Arc<ReplicaGraph>>,
    /// True until the builder has taken the latest list.
    is_new: bool,
    is_woken: bool,
}

#[derive(Default)]
pub(super) struct Registry {
    state: Mutex<State>,
    signal: Condvar,
    /// Changes only while `state` is locked.
    is_stopped: AtomicBool,
}

impl Registry {
    /// Replaces the list. A graph stays if its index has not changed.
    pub(super) fn declare(&self, sources: Vec<Source>) {
        let mut state = self.state.lock();
        let mut graphs = BTreeMap::new();
        for source in sources {
            let key = source.key();
            let kept = state.graphs.get(&key).filter(|graph| graph.source.index == source.index).cloned();
            graphs.insert(key, kept.unwrap_or_else(|| Arc::new(ReplicaGraph::new(source))));
        }
        *state = State { graphs, is_new: true, is_woken: true };
        self.signal.notify_one();
    }

    pub(super) fn find(&self, source: &Source) -> Option<Arc<ReplicaGraph>> {
        self.state.lock().graphs.get(&source.key()).filter(|graph| graph.source.index == source.index).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<ReplicaGraph>> {
        self.state.lock().graphs.values().cloned().collect()
    }

    /// Returns the list if it has changed since the last call.
    pub(super) fn take_new(&self) -> Option<BTreeMap<GraphKey, Arc<ReplicaGraph>>> {
        let mut state = self.state.lock();
        std::mem::take(&mut state.is_new).then(|| state.graphs.clone())
    }

    pub(super) fn wake(&self) {
        self.state.lock().is_woken = true;
        self.signal.notify_one();
    }

    pub(super) fn stop(&self) {
        let _state = self.state.lock();
        self.is_stopped.store(true, Ordering::Relaxed);
        self.signal.notify_one();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    /// Waits until there may be work. Without graphs, it sets no timer.
    pub(super) fn wait_for_work(&self) {
        let mut state = self.state.lock();
        let is_idle = |state: &mut State| !state.is_woken && !self.is_stopped();
        if state.graphs.is_empty() {
            self.signal.wait_while(&mut state, is_idle);
        } else {
            self.signal.wait_while_for(&mut state, is_idle, POLL_INTERVAL);
        }
        state.is_woken = false;
    }

    /// Waits for some time, or until a stop.
    pub(super) fn pause(&self, duration: Duration) {
        self.signal.wait_while_for(&mut self.state.lock(), |_: &mut State| !self.is_stopped(), duration);
    }
}
