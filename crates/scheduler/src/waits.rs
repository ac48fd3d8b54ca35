//! Lets any layer report what a statement waits for, which `pg_stat_activity` then shows.
//!
//! The report goes to the [current owner](crate::current_owner), so the code that waits needs no argument for it.
//! Outside a statement, it has no effect. Waits for locks are not reported here, but found in the wait-for graph.
//! A statement of another node's session has no such owner, and is [hosted](host) instead.

use crate::work::{Work, current_owner};
use futures::FutureExt as _;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

pub use crate::wait_events::{Wait, WaitEvent, Waits};

tokio::task_local! {
    static HOSTED: Arc<Waits>;
}

/// The sessions of other nodes for which this process works, by their process IDs.
static GUESTS: Mutex<BTreeMap<i32, Guest>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Guest {
    waits: Arc<Waits>,
    /// A session can have several branches and tasks here, and a cancelled one can outlast the start of the next.
    parts: usize,
}

/// Drop guard that removes a guest with its last part.
struct Registration {
    process_id: i32,
    waits: Arc<Waits>,
}

impl Registration {
    fn new(process_id: i32) -> Registration {
        let mut guests = GUESTS.lock();
        let guest = guests.entry(process_id).or_default();
        guest.parts += 1;
        Registration { process_id, waits: guest.waits.clone() }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut guests = GUESTS.lock();
        let Some(guest) = guests.get_mut(&self.process_id) else { return };
        guest.parts -= 1;
        if guest.parts == 0 {
            guests.remove(&self.process_id);
        }
    }
}

/// Runs a statement of another node's session, or a part of one. If the session is known, [`hosted`] reports the waits
/// of the statement, and those of the other tasks of its work.
pub async fn host<F: Future + Unpin>(process_id: Option<i32>, mut statement: F) -> F::Output {
    let Some(process_id) = process_id else { return statement.await };
    let registration = Registration::new(process_id);
    let waits = &registration.waits;
    let polling = poll_fn(|context| {
        // A statement that starts on an event loop gets its work only when it moves.
        if let Some(work) = Work::current() {
            work.host(waits);
        }
        statement.poll_unpin(context)
    });
    HOSTED.scope(waits.clone(), polling).await
}

/// Returns the event of each [hosted](host) session that waits, by its process ID.
pub fn hosted() -> BTreeMap<i32, WaitEvent> {
    GUESTS.lock().iter().filter_map(|(process_id, guest)| Some((*process_id, guest.waits.shown()?))).collect()
}

/// Reports that the current statement waits until the result is dropped.
#[must_use = "the wait ends when this is dropped"]
pub fn begin(event: WaitEvent) -> Option<Wait> {
    let of_guest = HOSTED.try_with(Arc::clone).ok().or_else(|| Work::current()?.hosted_waits());
    if let Some(waits) = of_guest {
        return Some(waits.begin(event));
    }
    Some(current_owner()?.waits()?.begin(event))
}

/// Awaits `future`, and reports a wait unless it is ready at once.
pub async fn during<F: Future>(event: WaitEvent, future: F) -> F::Output {
    let mut future = pin!(future);
    let mut wait = None;
    poll_fn(|context| {
        let poll = future.as_mut().poll(context);
        if poll.is_pending() && wait.is_none() {
            wait = begin(event);
        }
        poll
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;
    use std::task::{Context, Waker};

    #[test]
    fn hosted_statement_reports_its_waits_before_and_after_it_has_work() {
        let mut context = Context::from_waker(Waker::noop());
        let waiting = Box::pin(during(WaitEvent::Follower, pending::<()>()));
        let mut statement = Box::pin(host(Some(1), waiting));
        assert!(statement.poll_unpin(&mut context).is_pending());
        assert_eq!(hosted().get(&1), Some(&WaitEvent::Follower));

        let work = Work::remote(None);
        assert!(work.enter(|| statement.poll_unpin(&mut context)).0.is_pending());
        let (wait_of_other_task, _) = work.enter(|| begin(WaitEvent::Memory));
        assert_eq!(hosted().get(&1), Some(&WaitEvent::Memory));
        drop((wait_of_other_task, statement));
        assert_eq!(hosted().get(&1), None);

        // The work serves the rest of the transaction.
        assert!(work.enter(|| begin(WaitEvent::Memory)).0.is_none());
    }

    #[test]
    fn end_of_a_cancelled_call_does_not_hide_the_next_one() {
        let [cancelled, next] = [WaitEvent::Memory, WaitEvent::Spill].map(|event| {
            let mut call = Box::pin(host(Some(2), Box::pin(during(event, pending::<()>()))));
            assert!(call.as_mut().now_or_never().is_none());
            call
        });
        drop(cancelled);
        assert_eq!(hosted().get(&2), Some(&WaitEvent::Spill));
        drop(next);
        assert!(!GUESTS.lock().contains_key(&2));
    }
}
