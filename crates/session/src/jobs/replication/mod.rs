//! The job of a subscription: it creates the slot, copies the tables, and then applies their changes.
//!
//! Invariants:
//! - Each table is copied in one transaction, which also records the copy's snapshot. A change is applied only if that
//!   snapshot does not contain it.
//! - Changes commit with a compare-and-set of the progress, so they apply once even if two nodes run the job.
//! - The slot advances only to a position that has committed.

mod applier;
mod copy;
mod target;
mod worker;
mod writer;

use super::rounds::next_round;
use crate::privileges::check_superuser;
use crate::services::subscriptions::{connect, slot_of};
use crate::shared::EngineShared;
use applier::Applier;
use atoll_model::{Error, ErrorKind, RelationId, Result, clock};
use atoll_ports::counters::{self, Event, Subject};
use atoll_ports::publisher::{Lsn, Publisher, SlotState};
use atoll_ports::site::BranchOptions;
use atoll_ports::supervisor::JobHandle;
use atoll_query::subscriptions::{self, Progress, PublisherStatus, Subscription};
use futures::TryStreamExt as _;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;
use worker::Worker;
use writer::Writer;

/// Minimum interval between requests for changes, once the subscription has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between checks for ALTER SUBSCRIPTION, and between samples of the publisher's state.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// The number of messages after which a request ends with the current transaction. The publisher decodes all the log
/// that the slot retains for each request, so requests are large.
const MESSAGES_PER_REQUEST: u32 = 200_000;

/// Runs while this node is the coordinator and the subscription exists.
pub(super) async fn run(engine: Weak<EngineShared>, id: RelationId, job: JobHandle) {
    tokio::select! {
        () = replicate(&engine, id, &job) => {}
        () = monitor(&engine, id) => {}
    }
}

async fn replicate(weak: &Weak<EngineShared>, id: RelationId, job: &JobHandle) {
    let mut delay = Duration::ZERO;
    while let Some(engine) = next_round(weak, delay).await {
        let catalog = engine.cluster.catalog();
        let Some(name) = catalog.tables().get(&id).and_then(|table| subscriptions::name_of(table)) else { return };
        let name = name.to_owned();
        job.set_name(&name);
        let stored = subscriptions::read::<Subscription>(&*engine.cluster, id).await;
        drop((engine, catalog));
        let result = match stored {
            Ok(subscription) if subscription.is_enabled => {
                let worker = Arc::new(Worker { engine: weak.clone(), id, name, subscription });
                tokio::select! {
                    result = Box::pin(worker.run_phase(job)) => {
                        result.map(|()| Duration::ZERO).inspect_err(|_| worker.count_error())
                    }
                    () = worker.until_altered() => Ok(Duration::ZERO),
                }
            }
            stored => stored.map(|_| WATCH_INTERVAL),
        };
        delay = match result {
            Ok(pause) => {
                job.record_success();
                pause
            }
            Err(error) => job.record_failure(&with_hint_in_message(error)),
        };
    }
}

/// The views and the log show only the message of a job's error.
fn with_hint_in_message(error: Error) -> Error {
    let message = error.hint_text().map(|hint| format!("{error}. {hint}"));
    let kind = error.kind();
    message.map_or(error, |message| Error::new(kind, message))
}

impl Worker {
    fn is_copying(&self) -> bool {
        self.subscription.tables.values().any(|table| table.copied.is_none())
    }

    fn count_error(&self) {
        let event = if self.is_copying() { Event::SyncError } else { Event::ApplyError };
        counters::record(Subject::Subscription(self.id), event);
    }

    /// Returns when the subscription has been altered or dropped, or this node should no longer run it.
    async fn until_altered(&self) {
        while let Some(engine) = next_round(&self.engine, WATCH_INTERVAL).await {
            let stored = subscriptions::read::<Subscription>(&*engine.cluster, self.id).await;
            let is_altered = stored.is_ok_and(|stored| stored.version != self.subscription.version);
            if is_altered || !engine.cluster.catalog().tables().contains_key(&self.id) {
                return;
            }
        }
    }

    /// Creates the slot, or copies the remaining tables, or applies changes until an error occurs.
    async fn run_phase(self: &Arc<Self>, job: &JobHandle) -> Result<()> {
        let engine = self.engine()?;
        // The owner can write the records, which determine the slot and the position to which it advances.
        let catalog = engine.cluster.catalog();
        check_superuser(&catalog, catalog.security().owner_of(self.id), "run a subscription")?;
        drop(catalog);
        let mut progress = subscriptions::read::<Progress>(&*engine.cluster, self.id).await?;
        let publisher = connect(&engine, &self.subscription).await?;
        drop(engine);
        let Some(applied) = progress.applied else { return self.create_slot(&*publisher).await };
        if self.is_copying() {
            self.checked_slot(&*publisher, applied).await?;
            return copy::copy_tables(self, &*publisher).await;
        }
        loop {
            let pause = self.follow(&*publisher, &mut progress).await?;
            job.record_success();
            tokio::time::sleep(pause).await;
        }
    }

    async fn create_slot(&self, publisher: &dyn Publisher) -> Result<()> {
        let slot = slot_of(&self.subscription)?;
        // An earlier attempt may have failed after it kept the slot.
        let exists = publisher.slot(slot).await?.is_some();
        if !exists {
            publisher.prepare_slot(slot).await?;
        }
        let mut writer = Writer::new(self, self.id)?;
        let txn = writer.transaction().await?;
        self.lock(&*txn).await?;
        if subscriptions::lock::<Progress>(&*txn, self.id).await?.applied.is_some() {
            return Err(subscriptions::changed_concurrently());
        }
        if !exists {
            publisher.keep_slot(slot).await?;
        }
        let state = publisher.slot(slot).await?.ok_or_else(subscriptions::changed_concurrently)?;
        let progress = Progress { applied: Some(state.confirmed), as_of: Some(clock::now()) };
        subscriptions::write(&*txn, self.id, &progress).await?;
        writer.commit().await
    }

    /// Returns the state of the slot, and checks that it continues where the subscription is.
    async fn checked_slot(&self, publisher: &dyn Publisher, applied: Lsn) -> Result<SlotState> {
        let slot = slot_of(&self.subscription)?;
        let problem = match publisher.slot(slot).await? {
            None => "does not exist",
            Some(state) if state.restart.is_none() => "has been invalidated",
            Some(state) if state.confirmed > applied => "has discarded changes that the subscription needs",
            Some(state) if state.flushed < applied => "is on a server that lacks changes which were applied",
            Some(state) => return Ok(state),
        };
        Err(Error::new(ErrorKind::NotInPrerequisiteState, format!("replication slot \"{slot}\" {problem}"))
            .hint("Drop the subscription, empty its tables, and create it again."))
    }

    /// Applies the changes of one request, and returns the delay before the next.
    async fn follow(&self, publisher: &dyn Publisher, progress: &mut Progress) -> Result<Duration> {
        let (slot, started_at, now) = (slot_of(&self.subscription)?, Instant::now(), clock::now());
        let applied = progress.applied.ok_or_else(subscriptions::changed_concurrently)?;
        let state = self.checked_slot(publisher, applied).await?;
        if state.confirmed < applied {
            publisher.advance_slot(slot, applied).await?;
        }
        if state.flushed == applied {
            return Ok(POLL_INTERVAL);
        }
        let publications = &self.subscription.publications;
        let mut messages = publisher.changes(slot, publications, state.flushed, MESSAGES_PER_REQUEST).await?;
        let mut next = messages.try_next().await?;
        // The publisher has decoded all changes before it sends the first.
        let decoding_time = started_at.elapsed();
        let (mut applier, mut count) = (Applier::new(self, *progress)?, 0_u32);
        while let Some(message) = next {
            applier.apply(message).await?;
            count = count.saturating_add(1);
            next = messages.try_next().await?;
        }
        let has_caught_up = count < MESSAGES_PER_REQUEST;
        if has_caught_up {
            applier.reach(state.flushed, now);
        }
        *progress = applier.commit().await?;
        // The pause keeps decoding from using more than half of a core at the publisher.
        Ok(if has_caught_up { decoding_time.max(POLL_INTERVAL) } else { Duration::ZERO })
    }
}

/// Keeps the publisher's status current, also while the subscription is disabled or failing.
async fn monitor(weak: &Weak<EngineShared>, id: RelationId) {
    let (mut connection, mut stored) = (None, None);
    while let Some(engine) = next_round(weak, WATCH_INTERVAL).await {
        // `replicate` reports the errors. After one, the next sample connects again.
        let status = sample(&engine, id, &mut connection).await.unwrap_or_default();
        if stored != Some(status) {
            stored = store_status(&engine, id, status).await.is_ok().then_some(status);
        }
    }
}

/// A connection, and the version of the subscription for which it was opened.
type Connection = (Box<dyn Publisher>, u64);

async fn sample(engine: &EngineShared, id: RelationId, cached: &mut Option<Connection>) -> Result<PublisherStatus> {
    let subscription = subscriptions::read::<Subscription>(&*engine.cluster, id).await?;
    let publisher = match cached.take() {
        Some((publisher, version)) if version == subscription.version => publisher,
        _ => connect(engine, &subscription).await?,
    };
    let state = publisher.slot(slot_of(&subscription)?).await?;
    *cached = Some((publisher, subscription.version));
    let retained_bytes = state.and_then(|state| Some(state.flushed.0.saturating_sub(state.restart?.0)));
    Ok(PublisherStatus { flushed: state.map(|state| state.flushed), retained_bytes })
}

async fn store_status(engine: &EngineShared, id: RelationId, status: PublisherStatus) -> Result<()> {
    let txn = engine.cluster.begin(BranchOptions::default());
    txn.begin_statement().await?;
    subscriptions::write(&*txn, id, &status).await?;
    txn.commit().await.map(drop)
}
