//! Sequences. Values are durably reserved in blocks, called *leases*, before they are used.
//!
//! Invariant: a value is returned only after a later position is on disk, so no value is returned twice, even after a
//! crash. As in PostgreSQL, a crash leaves a gap of at most one lease.
//!
//! A sequence whose CREATE is not committed yet needs no lease, because a crash discards the sequence together with its
//! values. Its position is written when the CREATE commits.

use crate::persist;
use crate::time::wall_clock;
use atoll_model::{Error, ErrorKind, RelationId, Result, Sequence};
use atoll_ports::site::Branch;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Mutex;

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
}

struct Counter {
    position: Position,
    /// Number of values, starting at `position.next`, that can be returned without a write.
    leased: u64,
    next_lease_size: u64,
    /// True once the sequence's CREATE is committed.
    is_committed: bool,
    /// The furthest value before a `setval`, and the time of the last such call.
    peak: Option<(i64, i64)>,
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
    async fn open(&self) -> Result<Arc<dyn Branch>>;
}

impl Sequences {
    /// Registers a sequence that a transaction has created but not yet committed.
    pub(crate) fn register_created(&self, sequence: &Arc<Sequence>) {
        let position = Position { next: Some(sequence.start), last: None };
        let counter = Counter { position, leased: 0, next_lease_size: INITIAL_LEASE, is_committed: false, peak: None };
        self.counters.write().insert(sequence.id, (sequence.clone(), Arc::new(Mutex::new(counter))));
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
            None => Position { next: Some(sequence.start), last: None },
        };
        persist::write(branch, &persist::sequence_key(sequence.id), FORMAT, &position)
    }

    /// Records that the creation of a sequence has committed.
    pub(crate) async fn mark_committed(&self, sequence: RelationId) {
        // From now on, values beyond the first lease require a durable write.
        let existing = self.counters.read().get(&sequence).map(|(_, c)| c.clone());
        if let Some(counter) = existing {
            counter.lock().await.is_committed = true;
        }
    }

    /// Removes a sequence's in-memory counter.
    pub(crate) fn remove_counter(&self, sequence: RelationId) {
        self.counters.write().remove(&sequence);
    }

    /// Returns true if this process has a counter for the sequence. A node other than the coordinator has one only
    /// while the sequence's creation is uncommitted.
    pub(crate) fn has_counter(&self, sequence: RelationId) -> bool {
        self.counters.read().contains_key(&sequence)
    }

    /// Returns the definition of a sequence that has a counter, including one whose creation is not committed yet.
    pub(crate) fn definition(&self, sequence: RelationId) -> Option<Arc<Sequence>> {
        self.counters.read().get(&sequence).map(|(s, _)| s.clone())
    }

    async fn counter(&self, sequence: &Arc<Sequence>, store: &dyn SequenceStore) -> Result<Arc<Mutex<Counter>>> {
        if let Some((_, counter)) = self.counters.read().get(&sequence.id) {
            return Ok(counter.clone());
        }
        let branch = store.open().await?;
        let stored: Option<Position> =
            persist::read(&*branch, "sequence", &persist::sequence_key(sequence.id), FORMAT)?;
        branch.rollback();
        let position = stored.unwrap_or(Position { next: Some(sequence.start), last: None });
        let counter = Counter { position, leased: 0, next_lease_size: INITIAL_LEASE, is_committed: true, peak: None };
        let mut counters = self.counters.write();
        Ok(counters.entry(sequence.id).or_insert_with(|| (sequence.clone(), Arc::new(Mutex::new(counter)))).1.clone())
    }

    /// Allocates `count` consecutive values and returns the first.
    pub(crate) async fn next(&self, sequence: &Arc<Sequence>, count: u32, store: &dyn SequenceStore) -> Result<i64> {
        let counter = self.counter(sequence, store).await?;
        let mut counter = counter.lock().await;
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
        if counter.is_committed && counter.leased < count {
            let lease = count.max(counter.next_lease_size);
            let lease_end = Position {
                next: value_after(sequence, Some(first), lease),
                last: Some(last_of(sequence, first, lease)),
            };
            write(sequence.id, &lease_end, store).await?;
            counter.leased = lease;
            counter.next_lease_size = (counter.next_lease_size * 2).min(MAX_LEASE);
        }
        counter.leased = counter.leased.saturating_sub(count);
        counter.position =
            Position { next: value_after(sequence, Some(first), count), last: Some(last_of(sequence, first, count)) };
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
        let counter = self.counter(sequence, store).await?;
        let mut counter = counter.lock().await;
        let position = if called {
            Position { next: value_after(sequence, Some(value), 1), last: Some(value) }
        } else {
            Position { next: Some(value), last: None }
        };
        if counter.is_committed {
            write(sequence.id, &position, store).await?;
        }
        let values = counter.position.last.into_iter().chain(counter.peak.map(|(peak, _)| peak));
        counter.peak = furthest(sequence, values).map(|peak| (peak, wall_clock()));
        counter.position = position;
        counter.leased = 0;
        Ok(())
    }

    /// Returns `(value, true)` with the last value allocated. If there is none, returns `(value, false)` with the first
    /// value to be allocated.
    pub(crate) async fn position(&self, sequence: &Arc<Sequence>, store: &dyn SequenceStore) -> Result<(i64, bool)> {
        let counter = self.counter(sequence, store).await?;
        let position = counter.lock().await.position;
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
        let counter = self.counter(sequence, store).await?;
        let mut counter = counter.lock().await;
        counter.peak = counter.peak.filter(|(_, set_at)| *set_at > time);
        let peak =
            counter.peak.map(|(peak, _)| peak).filter(|peak| furthest(sequence, [*peak, position.0]) == Some(*peak));
        Ok(peak.map_or(position, |peak| (peak, true)))
    }

    /// Writes the exact positions, so that a clean shutdown leaves no gaps.
    pub(crate) async fn release_leases(&self, store: &dyn SequenceStore) -> Result<()> {
        let counters: Vec<_> = self.counters.read().values().cloned().collect();
        let branch = store.open().await?;
        for (sequence, counter) in counters {
            let mut counter = counter.lock().await;
            if counter.is_committed && counter.leased > 0 {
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

async fn write(id: RelationId, position: &Position, store: &dyn SequenceStore) -> Result<()> {
    let branch = store.open().await?;
    persist::write(&*branch, &persist::sequence_key(id), FORMAT, position)?;
    branch.commit().await.map(|_| ())
}

fn furthest(sequence: &Sequence, values: impl IntoIterator<Item = i64>) -> Option<i64> {
    if sequence.increment > 0 { values.into_iter().max() } else { values.into_iter().min() }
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
