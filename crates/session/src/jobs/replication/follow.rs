//! Divides the publisher's stream of changes into local transactions.
//!
//! Invariant: a position is confirmed to the publisher only after it has committed.

use super::applier::{Applier, Relations};
use super::worker::Worker;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::publisher::{Changes, Lsn, Message};
use atoll_ports::supervisor::JobHandle;
use atoll_query::subscriptions::Progress;
use futures::TryStreamExt as _;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The time for which a local transaction accepts further transactions of the publisher.
const BATCH_TIME: Duration = Duration::from_millis(100);

/// Applies changes until an error occurs. `initial_end` is the end of the publisher's log when the stream began.
pub(super) async fn follow(
    worker: &Worker,
    mut changes: Changes,
    mut progress: Progress,
    initial_end: Lsn,
    job: &JobHandle,
) -> Result<()> {
    let mut relations = Relations::new();
    loop {
        let first = next(&mut changes).await?;
        if matches!(first, Message::Position { end, .. } if Some(end) <= progress.applied) {
            // Before that end, the change that has caused the last error may be yet to come.
            if progress.applied >= Some(initial_end) {
                job.record_success();
            }
            continue;
        }
        let applier = Applier::new(worker, &mut relations, progress)?;
        progress = Box::pin(apply_batch(applier, first, &mut changes)).await?;
        if let Some(applied) = progress.applied {
            changes.confirmed.send_replace(applied);
        }
        job.record_success();
    }
}

/// Runs one local transaction, and returns the progress that it has stored.
async fn apply_batch(mut applier: Applier<'_>, first: Message, changes: &mut Changes) -> Result<Progress> {
    let deadline = Instant::now() + BATCH_TIME;
    applier.apply(first).await?;
    loop {
        let message = if applier.is_within_transaction() {
            next(changes).await?
        } else if applier.must_commit() || Instant::now() >= deadline {
            break;
        } else {
            let Ok(message) = timeout_at(deadline, next(changes)).await else { break };
            message?
        };
        applier.apply(message).await?;
    }
    applier.commit().await
}

async fn next(changes: &mut Changes) -> Result<Message> {
    changes
        .messages
        .try_next()
        .await?
        .ok_or_else(|| Error::new(ErrorKind::SiteUnavailable, "the stream of changes has ended"))
}
