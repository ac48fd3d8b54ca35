//! The waits of the statements that sessions of other nodes have shipped to this node.

use atoll_ports::waits::{self, WaitEvent, Waits};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The waits of the running calls, by the process IDs of their sessions.
#[derive(Default)]
pub(crate) struct HostedWaits(Mutex<HashMap<i32, Arc<Waits>>>);

impl HostedWaits {
    /// Runs a call, and reports its waits until it ends or is dropped.
    pub(crate) async fn run<F: Future + Unpin>(&self, process_id: i32, call: F) -> F::Output {
        let registration = Registration { calls: self, process_id, waits: Arc::default() };
        self.0.lock().insert(process_id, registration.waits.clone());
        waits::host(&registration.waits, call).await
    }

    /// Returns the event of each call that waits.
    pub(super) fn shown(&self) -> BTreeMap<i32, WaitEvent> {
        self.0.lock().iter().filter_map(|(process_id, waits)| Some((*process_id, waits.shown()?))).collect()
    }
}

/// Drop guard that removes a call.
struct Registration<'a> {
    calls: &'a HostedWaits,
    process_id: i32,
    waits: Arc<Waits>,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut calls = self.calls.0.lock();
        // A cancelled call can end after the next one of its session has begun.
        if calls.get(&self.process_id).is_some_and(|waits| Arc::ptr_eq(waits, &self.waits)) {
            calls.remove(&self.process_id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::future::pending;

    #[test]
    fn end_of_a_cancelled_call_does_not_hide_the_next_one() {
        let calls = HostedWaits::default();
        let [cancelled, next] = [WaitEvent::Memory, WaitEvent::Spill].map(|event| {
            let mut call = Box::pin(calls.run(7, Box::pin(waits::during(event, pending::<()>()))));
            assert!(call.as_mut().now_or_never().is_none());
            call
        });
        drop(cancelled);
        assert_eq!(calls.shown(), BTreeMap::from([(7, WaitEvent::Spill)]));
        drop(next);
        assert!(calls.0.lock().is_empty());
    }
}
