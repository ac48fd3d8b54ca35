//! Lets any layer report what a statement waits for, which `pg_stat_activity` then shows.
//!
//! The report goes to the [current owner](crate::current_owner), so the code that waits needs no argument for it.
//! Outside a statement, it has no effect. Waits for locks are not reported here, but found in the wait-for graph.
//! A statement of another node's session has no such owner, and is [hosted](host) instead.

use crate::work::{Work, current_owner};
use futures::FutureExt as _;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

pub use crate::wait_events::{Wait, WaitEvent, Waits};

tokio::task_local! {
    static HOSTED: Arc<Waits>;
}

/// Runs a statement of another node's session. Its waits go to `waits`, and so do those of the other tasks of its work.
pub async fn host<F: Future + Unpin>(waits: &Arc<Waits>, mut statement: F) -> F::Output {
    let polling = poll_fn(|context| {
        // A statement that starts on an event loop gets its work only when it moves.
        if let Some(work) = Work::current() {
            work.host(waits);
        }
        statement.poll_unpin(context)
    });
    HOSTED.scope(waits.clone(), polling).await
}

/// Reports that the current statement waits until the result is dropped.
#[must_use = "the wait ends when this is dropped"]
pub fn begin(event: WaitEvent) -> Option<Wait> {
    let hosted = HOSTED.try_with(Arc::clone).ok().or_else(|| Work::current()?.hosted_waits());
    if let Some(waits) = hosted {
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
        let waits = Arc::new(Waits::default());
        let waiting = Box::pin(during(WaitEvent::Follower, pending::<()>()));
        let mut statement = Box::pin(host(&waits, waiting));
        assert!(statement.poll_unpin(&mut context).is_pending());
        assert_eq!(waits.shown(), Some(WaitEvent::Follower));

        let work = Work::remote(None);
        assert!(work.enter(|| statement.poll_unpin(&mut context)).0.is_pending());
        let (wait_of_other_task, _) = work.enter(|| begin(WaitEvent::Memory));
        assert_eq!(waits.shown(), Some(WaitEvent::Memory));
        drop((wait_of_other_task, statement));
        assert_eq!(waits.shown(), None);

        // The work serves the rest of the transaction.
        drop(waits);
        assert!(work.enter(|| begin(WaitEvent::Memory)).0.is_none());
    }
}
