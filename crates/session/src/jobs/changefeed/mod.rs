//! The job that publishes a changefeed's events.
//!
//! Readers of a Kafka topic skip duplicates by their sequence, so no record may overtake a rejected one. A changefeed
//! therefore has a producer of its own, with one batch in flight for each partition, and discards it after any failure.
//!
//! Invariant: the job locks the stored progress and finds it unchanged before it publishes a batch. Events in a table
//! commit together with the new progress, so each appears exactly once. Events for a broker are sent before that
//! commit, so each appears at least once.

mod envelope;
mod publish;

use super::rounds::next_round;
use crate::backups::{BackupFlags, Job, back_up};
use crate::shared::EngineShared;
use atoll_backup::feed::FeedReader;
use atoll_model::{Changefeed, Error, ErrorKind, RelationId, Result, clock};
use atoll_ports::changefeed::{FeedMetrics, FeedProgress};
use atoll_ports::supervisor::JobHandle;
use atoll_ports::task::delay_point;
use atoll_query::broker::feeds;
use publish::publish;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Interval between checks for newly archived changes and for ALTER CHANGEFEED.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The state that a changefeed keeps between its batches.
struct Worker {
    job: JobHandle,
    reader: Option<FeedReader>,
    /// The last known progress.
    progress: Option<FeedProgress>,
    /// Set while the progress has an error. The worker polls meanwhile, because ALTER CHANGEFEED may clear the error.
    retry_at: Option<Instant>,
}

/// Runs one changefeed until it is dropped or this node stops being the coordinator.
pub(super) async fn run(engine: Weak<EngineShared>, id: RelationId, job: JobHandle) {
    let mut worker = Worker { job, reader: None, progress: None, retry_at: None };
    let mut delay = Duration::ZERO;
    while let Some(engine) = next_round(&engine, delay).await {
        let Some(feed) = engine.cluster.catalog().changefeeds().get(&id).cloned() else { return };
        worker.job.set_name(&feed.name);
        let has_advanced = Box::pin(worker.step(&engine, &feed)).await;
        delay = match has_advanced {
            Ok(true) => Duration::ZERO,
            Err(error) if is_reported(&error) => worker.job.record_failure(&error),
            _ => POLL_INTERVAL,
        };
        engine.jobs.changefeeds.lock().insert(id, worker.metrics(&feed));
    }
}

/// Every error is retried. Returns true if it is also shown as the state of the feed.
fn is_reported(error: &Error) -> bool {
    use ErrorKind::{AdminShutdown, CoordinatorChanged, Deadlock, SerializationFailure};
    !matches!(error.kind(), SerializationFailure | Deadlock | CoordinatorChanged | AdminShutdown)
}

impl Worker {
    /// Publishes one batch, or stores the error that prevents it. Returns true if the position has advanced.
    async fn step(&mut self, engine: &Arc<EngineShared>, feed: &Arc<Changefeed>) -> Result<bool> {
        let old = self.progress.insert(feeds::read::<FeedProgress>(&*engine.cluster, feed.id).await?).clone();
        if old.is_paused || (old.error.is_none() && self.retry_at.take().is_some()) {
            self.job.record_success();
        }
        if old.is_paused || self.retry_at.is_some_and(|retry_at| Instant::now() < retry_at) {
            self.reader = None;
            return Ok(false);
        }
        let result = Box::pin(self.advance(engine, feed, &old)).await;
        let error = match result {
            Err(error) if is_reported(&error) => error,
            result => return result.inspect(|_| self.job.record_success()),
        };
        let sentences = [error.detail_text(), error.hint_text()].into_iter().flatten();
        let text = sentences.fold(format!("{}.", error.message()), |text, sentence| format!("{text} {sentence}"));
        if old.error.as_ref() != Some(&text) {
            publish(engine, feed, &old, FeedProgress { error: Some(text), ..old.clone() }, vec![]).await?;
        }
        self.retry_at = Some(Instant::now() + self.job.record_failure(&error));
        Ok(false)
    }

    async fn advance(
        &mut self,
        engine: &Arc<EngineShared>,
        feed: &Arc<Changefeed>,
        old: &FeedProgress,
    ) -> Result<bool> {
        let replaced = || {
            Error::new(ErrorKind::NotInPrerequisiteState, "the change log was started anew")
                .hint("Run ALTER CHANGEFEED ... RESTART.")
        };
        let repository = engine.cluster.catalog().repositories().logged().cloned().ok_or_else(replaced)?;
        let (position, events) = if old.position.needs_backup() {
            let job = Job::start(&engine.cluster, "backup", &repository.name, None).await;
            // After an online rewrite, the changefeed has yet to read the log that precedes this backup.
            let flags = BackupFlags { skips_retention: true, ..BackupFlags::default() };
            let result = Box::pin(back_up(engine, &repository, flags, &job.progress, &mut vec![])).await;
            let backup = job.finish(result).await?;
            let moment = backup.log.ok_or_else(replaced)?;
            let mut position = old.position.clone();
            position.set_backup(backup.id, moment);
            (position, vec![])
        } else {
            let log = old.position.after.log;
            let status = engine.cluster.change_log().status().await?;
            let archived = status.map(|status| status.archived).filter(|end| end.log == log).ok_or_else(replaced)?;
            let mut reader = match self.reader.take().filter(|reader| *reader.position() == old.position) {
                Some(reader) => reader,
                None => {
                    let store = engine.repository(&repository).await?;
                    FeedReader::new(feed.id, store, engine.read_engine.spill_dir(), old.position.clone())
                }
            };
            let events = reader.next_batch(archived.stamp).await?;
            (self.reader.insert(reader).position().clone(), events)
        };
        let new = FeedProgress { position, events: old.events + events.len() as u64, error: None, ..old.clone() };
        if new == *old {
            return Ok(false);
        }
        let source = feed.clone();
        let envelopes = atoll_backup::blocking(move || envelope::encode(&source.name, events)).await?;
        delay_point("changefeed: before a batch is published").await;
        publish(engine, feed, old, new, envelopes).await.map(|()| true)
    }

    fn metrics(&self, feed: &Changefeed) -> FeedMetrics {
        let progress = self.progress.as_ref();
        FeedMetrics {
            name: feed.name.clone(),
            events: progress.map_or(0, |progress| progress.events),
            lag_seconds: progress.map_or(f64::NAN, |progress| clock::seconds_since(progress.position.after.stamp.time)),
            is_failing: progress.is_some_and(|progress| progress.error.is_some()),
        }
    }
}
