//! Sequences. Values are durably reserved in blocks, called *leases*, before they are used.
//!
//! Restarting a sequence gives it a new ID, so a rollback leaves the old position intact.
//!
//! Invariant: a value is returned only after a later position is on disk, so no value is returned twice, even after a
//! crash. As in PostgreSQL, a crash leaves a gap of at most one lease.
//!
//! A counter belongs to the coordinator epoch in which it was loaded. A node that becomes the coordinator again loads a
//! new one, because other nodes may have advanced the sequence in between.
//!
//! A sequence whose CREATE is not committed yet needs no lease, because a crash discards the sequence together with its
//! values. Its position is written when the CREATE commits. A private temporary sequence stays in that state.

use crate::metadata::persist;
use atoll_model::{Catalog, Error, ErrorKind, RelationId, Result, Sequence, clock};
use atoll_ports::site::Branch;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{Mutex, OwnedMutexGuard};

const FORMAT: u32 = 1;
/// Number of values in the first lease. The size doubles with each lease, up to `MAX_LEASE`.
const INITIAL_LEASE: u64 = 32;
const MAX_LEASE: u64 = 4096;

/// The position of a sequence, as stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Position {
    /// The next value, or `None` if the sequence is exhausted.
    next: Option<i64>,
    /// The last value returned.
    last: Option<i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    peak: Option<Peak>,
}

impl Position {
    fn initial(sequence: &Sequence) -> Position {
        Position { next: Some(sequence.start), last: None, peak: None }
    }

    /// Returns the value that precedes `next`. Unlike `last`, it covers the lease that is stored with a CREATE.
    fn reached(self, sequence: &Sequence) -> Option<i64> {
        match self.next {
            Some(next) => {
                next.checked_sub(sequence.increment).filter(|value| (sequence.min..=sequence.max).contains(value))
            }
            None => Some(last_of(sequence, self.last.unwrap_or(sequence.start), u64::MAX)),
        }
    }
}

/// The furthest value before the calls of `setval` that moved a sequence back. A restore to an earlier time needs it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Peak {
    value: i64,
    /// The time of the last such call.
    set_at: i64,
}

impl Peak {
    /// Reads the stored peak of a sequence. Any node can do so.
    pub(crate) fn read(home: &dyn Branch, sequence: RelationId) -> Result<Option<Peak>> {
        Ok(read(home, sequence)?.and_then(|stored| stored.peak))
    }

    /// Moves a `last_value` and `is_called` forward to the peak.
    pub(crate) fn advance(self, sequence: &Sequence, position: (i64, bool)) -> (i64, bool) {
        if furthest(sequence, self.value, position.0) == self.value { (self.value, true) } else { position }
    }
}

struct Counter {
    position: Position,
    /// Number of values, starting at `position.next`, that can be returned without a write.
    leased: u64,
    next_lease_size: u64,
    /// The coordinator epoch in which the position was loaded, or `None` until the sequence's CREATE is committed.
    epoch: Option<u64>,
}

impl Counter {
    fn new(position: Position, epoch: Option<u64>) -> Counter {
        Counter { position, leased: 0, next_lease_size: INITIAL_LEASE, epoch }
    }
}

/// A sequence and its counter, which is locked while values are allocated.
type SequenceEntry = (Arc<Sequence>, Arc<Mutex<Counter>>);

/// The counters of the sequences used since startup.
#[derive(Default)]
pub(crate) struct Sequences {
    counters: RwLock<HashMap<RelationId, SequenceEntry>>,
}

/// Storage for sequence positions. Each write uses a new branch on the node's home site.
#[atoll_macros::dyn_async]
pub(crate) trait SequenceStore: Send + Sync {
    /// Returns the epoch in which this node is the coordinator, or fails with `CoordinatorChanged`.
    fn epoch(&self) -> Result<u64>;

    /// Begins a branch that fails once `epoch` has ended.
    async fn open(&self, epoch: u64) -> Result<Arc<dyn Branch>>;
}

impl Sequences {
    /// Registers a sequence that a transaction has created but not yet committed.
    pub(crate) fn register_created(&self, sequence: &Arc<Sequence>) {
        let position = Position::initial(sequence);
        let counter = Counter::new(position, None);
        self.counters.write().insert(sequence.id, (sequence.clone(), Arc::new(Mutex::new(counter))));
    }

    /// Takes over the counters of an earlier term whose sequences were never committed.
    pub(crate) fn inherit_private(&self, previous: &Sequences, catalog: &Catalog) {
        let mut counters = previous.counters.read().clone();
        counters.retain(|id, (sequence, _)| {
            let schema = catalog.schemas().get(&sequence.name.schema());
            !catalog.sequences().contains_key(id) && schema.is_none_or(|schema| schema.temporary.is_some())
        });
        self.counters.write().extend(counters);
    }

    /// Writes the position of a new sequence to the branch that commits its creation. `serves_locally` is true if this
    /// process continues to allocate its values.
    pub(crate) async fn write_created(
        &self,
        sequence: &Arc<Sequence>,
        branch: &dyn Branch,
        serves_locally: bool,
    ) -> Result<()> {
        let existing = self.counters.read().get(&sequence.id).map(|(_, c)| c.clone());
        let position = match existing {
            Some(counter) => {
                let mut counter = counter.lock().await;
                // The first lease is stored with the creation. Its unused values are released at a clean shutdown.
                counter.leased = if serves_locally { INITIAL_LEASE } else { 0 };
                Position { next: value_after(sequence, counter.position.next, counter.leased), ..counter.position }
            }
            None => Position::initial(sequence),
        };
        persist::write(branch, &persist::sequence_key(sequence.id), FORMAT, &position)
    }

    /// Records that the creation of a sequence has committed on a standalone server.
    pub(crate) async fn mark_committed(&self, sequence: RelationId) {
        // From now on, values beyond the first lease require a durable write.
        let existing = self.counters.read().get(&sequence).map(|(_, c)| c.clone());
        if let Some(counter) = existing {
            counter.lock().await.epoch = Some(0);
        }
    }

    /// Removes a sequence's in-memory counter.
    pub(crate) fn remove_counter(&self, sequence: RelationId) {
        self.counters.write().remove(&sequence);
    }

    /// Returns true if a transaction on this node has created the sequence and not yet committed.
    pub(crate) async fn is_uncommitted(&self, sequence: RelationId) -> bool {
        let existing = self.counters.read().get(&sequence).map(|(_, c)| c.clone());
        let Some(counter) = existing else { return false };
        counter.lock().await.epoch.is_none()
    }

    /// Returns the definition of a sequence that has a counter, including one whose creation is not committed yet.
    pub(crate) fn definition(&self, sequence: RelationId) -> Option<Arc<Sequence>> {
        self.counters.read().get(&sequence).map(|(s, _)| s.clone())
    }

    /// Locks a sequence's counter, and loads it if it is missing or belongs to an earlier epoch.
    async fn counter(&self, sequence: &Arc<Sequence>, store: &dyn SequenceStore) -> Result<OwnedMutexGuard<Counter>> {
        let existing = self.counters.read().get(&sequence.id).map(|(_, c)| c.clone());
        let counter = match existing {
            Some(counter) => counter,
            None => {
                let entry = (sequence.clone(), Arc::new(Mutex::new(load(sequence, store).await?)));
                self.counters.write().entry(sequence.id).or_insert(entry).1.clone()
            }
        };
        let mut counter = counter.lock_owned().await;
        if counter.epoch.is_some() && counter.epoch != Some(store.epoch()?) {
            *counter = load(sequence, store).await?;
        }
        Ok(counter)
    }

    /// Allocates `count` consecutive values and returns the first.
    pub(crate) async fn next(&self, sequence: &Arc<Sequence>, count: u32, store: &dyn SequenceStore) -> Result<i64> {
        let mut counter = self.counter(sequence, store).await?;
        let count = u64::from(count.max(1));
        let exhausted = || {
            let (limit, value) =
                if sequence.increment > 0 { ("maximum", sequence.max) } else { ("minimum", sequence.min) };
            Error::new(
                ErrorKind::SequenceExhausted,
                format!("nextval: reached {limit} value of sequence \"{}\" ({value})", sequence.name),
            )
        };
        let restart = if sequence.increment > 0 { sequence.min } else { sequence.max };
        let mut first = match counter.position.next {
            Some(next) => next,
            None if sequence.cycle => restart,
            None => return Err(exhausted()),
        };
        if remaining_steps(sequence, first) + 1 < count {
            // The values must be evenly spaced, so a cycling sequence skips those that remain before its limit.
            if !sequence.cycle || remaining_steps(sequence, restart) + 1 < count {
                return Err(exhausted());
            }
            first = restart;
        }
        if counter.position.next != Some(first) {
            counter.position.next = Some(first);
            counter.leased = 0;
        }
        if let Some(epoch) = counter.epoch.filter(|_| counter.leased < count) {
            let lease = count.max(counter.next_lease_size);
            let lease_end = Position {
                next: value_after(sequence, Some(first), lease),
                last: Some(last_of(sequence, first, lease)),
                ..counter.position
            };
            write(sequence.id, &lease_end, store, epoch).await?;
            counter.leased = lease;
            counter.next_lease_size = (counter.next_lease_size * 2).min(MAX_LEASE);
        }
        counter.leased = counter.leased.saturating_sub(count);
        counter.position = Position {
            next: value_after(sequence, Some(first), count),
            last: Some(last_of(sequence, first, count)),
            ..counter.position
        };
        Ok(first)
    }

    /// Implements `setval`.
    pub(crate) async fn set(
        &self,
        sequence: &Arc<Sequence>,
        value: i64,
        called: bool,
        store: &dyn SequenceStore,
    ) -> Result<()> {
        if value < sequence.min || value > sequence.max {
            return Err(Error::new(
                ErrorKind::NumericOutOfRange,
                format!(
                    "setval: value {value} is out of bounds for sequence \"{}\" ({}..{})",
                    sequence.name, sequence.min, sequence.max
                ),
            ));
        }
        let mut counter = self.counter(sequence, store).await?;
        let mut position = if called {
            Position { next: value_after(sequence, Some(value), 1), last: Some(value), ..counter.position }
        } else {
            Position { next: Some(value), last: None, ..counter.position }
        };
        // No committed row has a value of a sequence that is still being created.
        if let Some(reached) = counter.position.reached(sequence).filter(|_| counter.epoch.is_some())
            && furthest(sequence, reached, value) == reached
        {
            let value = position.peak.map_or(reached, |peak| furthest(sequence, peak.value, reached));
            position.peak = Some(Peak { value, set_at: clock::now() });
        }
        if let Some(epoch) = counter.epoch {
            write(sequence.id, &position, store, epoch).await?;
        }
        counter.position = position;
        counter.leased = 0;
        Ok(())
    }

    /// Returns `(value, true)` with the last value allocated. If there is none, returns `(value, false)` with the first
    /// value to be allocated.
    pub(crate) async fn position(&self, sequence: &Arc<Sequence>, store: &dyn SequenceStore) -> Result<(i64, bool)> {
        let position = self.counter(sequence, store).await?.position;
        Ok(match position.last {
            Some(last) => (last, true),
            None => (position.next.unwrap_or(sequence.start), false),
        })
    }

    /// Like [`Sequences::position`], but ignores any `setval` after `time` that has moved the sequence back.
    pub(crate) async fn furthest_since(
        &self,
        sequence: &Arc<Sequence>,
        time: i64,
        store: &dyn SequenceStore,
    ) -> Result<(i64, bool)> {
        let position = self.position(sequence, store).await?;
        let mut counter = self.counter(sequence, store).await?;
        counter.position.peak = counter.position.peak.filter(|peak| peak.set_at > time);
        Ok(counter.position.peak.map_or(position, |peak| peak.advance(sequence, position)))
    }

    /// Writes the exact positions, so that a clean shutdown leaves no gaps.
    pub(crate) async fn release_leases(&self, store: &dyn SequenceStore) -> Result<()> {
        let counters: Vec<_> = self.counters.read().values().cloned().collect();
        let epoch = store.epoch()?;
        let branch = store.open(epoch).await?;
        for (sequence, counter) in counters {
            let mut counter = counter.lock().await;
            if counter.epoch == Some(epoch) && counter.leased > 0 {
                persist::write(&*branch, &persist::sequence_key(sequence.id), FORMAT, &counter.position)?;
                counter.leased = 0;
            }
        }
        branch.commit().await.map(|_| ())
    }
}

/// Like [`Sequences::position`], for a stored position whose whole lease may have been used.
pub(crate) fn position_after_crash(sequence: &Sequence, stored: Option<&[u8]>) -> Result<(i64, bool)> {
    let Some(stored) = stored else { return Ok((sequence.start, false)) };
    let limit = if sequence.increment > 0 { sequence.max } else { sequence.min };
    Ok(persist::decode::<Position>("sequence", FORMAT, stored)?.next.map_or((limit, true), |next| (next, false)))
}

async fn load(sequence: &Sequence, store: &dyn SequenceStore) -> Result<Counter> {
    let epoch = store.epoch()?;
    let branch = store.open(epoch).await?;
    let mut position = read(&*branch, sequence.id)?.unwrap_or(Position::initial(sequence));
    branch.rollback();
    // After a crash, any value of the first lease may be in a row.
    if position.last.is_some() || position.next.is_none() {
        position.last = position.reached(sequence).or(position.last);
    }
    Ok(Counter::new(position, Some(epoch)))
}

fn read(home: &dyn Branch, id: RelationId) -> Result<Option<Position>> {
    persist::read(home, "sequence", &persist::sequence_key(id), FORMAT)
}

async fn write(id: RelationId, position: &Position, store: &dyn SequenceStore, epoch: u64) -> Result<()> {
    let branch = store.open(epoch).await?;
    persist::write(&*branch, &persist::sequence_key(id), FORMAT, position)?;
    branch.commit().await.map(|_| ())
}

fn furthest(sequence: &Sequence, a: i64, b: i64) -> i64 {
    if sequence.increment > 0 { a.max(b) } else { a.min(b) }
}

/// Returns the number of increments between `from` and the sequence's limit.
fn remaining_steps(sequence: &Sequence, from: i64) -> u64 {
    let distance = if sequence.increment > 0 {
        i128::from(sequence.max) - i128::from(from)
    } else {
        i128::from(from) - i128::from(sequence.min)
    };
    // The distance is at most 2^64 - 1.
    u64::try_from(distance.max(0) / i128::from(sequence.increment.unsigned_abs())).unwrap_or(u64::MAX)
}

/// Returns the value `count` increments after `from`, or `None` if it is beyond the limit.
fn value_after(sequence: &Sequence, from: Option<i64>, count: u64) -> Option<i64> {
    let from = from?;
    (remaining_steps(sequence, from) >= count)
        .then(|| (i128::from(from) + i128::from(sequence.increment) * i128::from(count)) as i64)
}

/// Returns the last of `count` values starting at `first`, or the last value within the limit.
fn last_of(sequence: &Sequence, first: i64, count: u64) -> i64 {
    let count = remaining_steps(sequence, first).min(count.saturating_sub(1));
    (i128::from(first) + i128::from(sequence.increment) * i128::from(count)) as i64
}
