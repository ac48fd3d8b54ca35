//! Lets any layer report what a statement waits for, which `pg_stat_activity` then shows.
//!
//! The report goes to the [current owner](crate::current_owner), so the code that waits needs no argument for it.
//! Outside a statement, it has no effect. Waits for locks are not reported here, but found in the wait-for graph.

use crate::work::current_owner;
use std::future::poll_fn;
use std::pin::pin;

pub use crate::wait_events::{Wait, WaitEvent, Waits};

/// Reports that the current statement waits until the result is dropped.
#[must_use = "the wait ends when this is dropped"]
pub fn begin(event: WaitEvent) -> Option<Wait> {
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
