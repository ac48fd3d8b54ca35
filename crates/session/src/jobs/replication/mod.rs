//! The job of a subscription: it creates the slot, copies the tables, and then applies their changes.
//!
//! The slot is created through SQL functions, which export no snapshot. It is temporary until the job has locked the
//! subscription, so DROP SUBSCRIPTION cannot miss it. Each change is a security-restricted operation of its table's
//! owner.
//!
//! The connection string is in the job store, which SQL and backups cannot read.
//!
//! Invariants:
//! - Each table is copied in one transaction, which also records the copy's snapshot. A change is applied only if that
//!   snapshot does not contain it.
//! - Changes commit with a compare-and-set of the progress, so they apply once even if two nodes run the job.
//! - The slot advances only to a position that has committed.

mod applier;
mod copy;
mod displaced;
mod follow;
mod statements;
mod target;
mod worker;
mod writer;

use super::rounds::next_round;
use crate::privileges::check_superuser;
use crate::services::subscriptions::{connect, slot_of};
use crate::shared::EngineShared;
use atoll_model::{Error, ErrorKind, RelationId, Result, clock};
use atoll_ports::counters::{self, Event, Subject};
use atoll_ports::publisher::{Lsn, Publisher, SlotState};
use atoll_ports::site::BranchOptions;
use atoll_ports::supervisor::JobHandle;
use atoll_query::subscriptions::{self, Failure, Progress, PublisherStatus, Record, Subscription};
use std::sync::{Arc, Weak};
use std::time::Duration;
use worker::Worker;
use writer::Writer;

/// Interval between checks for ALTER SUBSCRIPTION, and between samples of the publisher's state.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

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
                    result = Box::pin(worker.run_and_report(job)) => result.map(|()| Duration::ZERO),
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
            Err(error) => job.record_failure(&error),
        };
    }
}

/// The views and the log show only the message of a job's error.
fn with_hint_in_message(error: Error) -> Error {
    error.hint_text().map(|hint| error.reworded(format!("{error}. {hint}"))).unwrap_or(error)
}

impl Worker {
    fn is_copying(&self) -> bool {
        self.subscription.tables.values().any(|table| table.copied.is_none())
    }

    /// Runs a phase, and records its error for the views.
    async fn run_and_report(self: &Arc<Self>, job: &JobHandle) -> Result<()> {
        let Err(error) = self.run_phase(job).await else { return Ok(()) };
        let event = if self.is_copying() { Event::SyncError } else { Event::ApplyError };
        counters::record(Subject::Subscription(self.id), event);
        let sqlstate = error.sqlstate().to_owned();
        let error = with_hint_in_message(error);
        let failure = Failure { version: self.subscription.version, message: error.to_string(), sqlstate };
        let engine = self.engine()?;
        // The cause of the error may also prevent this. The views then lack only the SQLSTATE.
        store(&engine, self.id, &failure).await.unwrap_or_default();
        Err(error)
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
        let progress = subscriptions::read::<Progress>(&*engine.cluster, self.id).await?;
        let publisher = connect(&engine, &self.subscription).await?;
        drop(engine);
        let Some(applied) = progress.applied else { return self.create_slot(&*publisher).await };
        self.checked_slot(&*publisher, applied).await?;
        if self.is_copying() {
            return copy::copy_tables(self, &*publisher).await;
        }
        self.check_is_current().await?;
        let changes = publisher.changes(slot_of(&self.subscription)?, &self.subscription.publications, applied).await?;
        // The publisher would silently skip what another client of the slot has confirmed in the meantime.
        let state = self.checked_slot(&*publisher, applied).await?;
        drop(publisher);
        follow::follow(self, changes, progress, state.flushed, job).await
    }

    /// Waits for a running ALTER or DROP SUBSCRIPTION, so that the job does not compete with it for the slot.
    async fn check_is_current(&self) -> Result<()> {
        let txn = self.engine()?.cluster.begin(BranchOptions::default());
        txn.begin_statement().await?;
        self.lock(&*txn).await?;
        txn.commit().await.map(drop)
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
}

/// Keeps the publisher's status current, also while the subscription is disabled or failing.
async fn monitor(weak: &Weak<EngineShared>, id: RelationId) {
    let mut connection = None;
    let mut stored = None;
    while let Some(engine) = next_round(weak, WATCH_INTERVAL).await {
        // `replicate` reports the errors. After one, the next sample connects again.
        let status = sample(&engine, id, &mut connection).await.unwrap_or_default();
        if stored != Some(status) {
            stored = store(&engine, id, &status).await.is_ok().then_some(status);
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

async fn store(engine: &EngineShared, id: RelationId, record: &impl Record) -> Result<()> {
    let txn = engine.cluster.begin(BranchOptions::default());
    txn.begin_statement().await?;
    subscriptions::write(&*txn, id, record).await?;
    txn.commit().await.map(drop)
}
