//! The transaction IDs that clients see, and their outcomes for `pg_xact_status`.
//!
//! A transaction gets a *public ID* only if it asks. The ID consists of its node's incarnation number and a counter.
//! Its commit stores a record on the home site. An ID without an incarnation number is not tracked.
//!
//! Invariant: an ID that has committed or can still commit is open on its node, belongs to a prepared transaction, has
//! a record, or is covered by the [`Horizons`]. It passes through these states in this order and without a gap, and
//! [`TransactionStatuses::look_up`] checks them in the same order. Any other ID has therefore aborted.

use super::home::Home;
use crate::cluster::term::NodeRequest;
use crate::cluster::term::record::TermRecord;
use crate::metadata::{persist, prepared_registry};
use atoll_model::{Error, ErrorKind, Outcome, Result, clock};
use atoll_ports::site::{Branch, BranchOptions};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const KEY_PREFIX: &str = "outcome/";
const HORIZONS: &[u8] = b"outcome_horizons";
const FORMAT: u32 = 1;

const COUNTER_BITS: u32 = 40;
/// The number of records that a cleanup keeps.
const MAX_RECORDS: usize = 100_000;
const MAX_HORIZONS: usize = 1000;
const MAX_OPEN: usize = 100_000;
const DELETE_BATCH_SIZE: usize = 1024;
/// The time for which a commit whose outcome its own node does not know counts as in progress.
const IN_DOUBT_TIMEOUT: Duration = Duration::from_secs(600);

/// What a node knows about one of its IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LocalStatus {
    Unassigned,
    Open,
    /// The node will store nothing more for the transaction.
    Ended,
    Unknown,
}

/// The record of a transaction that has committed, or may have.
#[derive(Serialize, Deserialize)]
struct Record {
    id: u64,
    written_at: i64,
    is_certain: bool,
}

/// The IDs whose records may have been deleted.
#[derive(Default, Serialize, Deserialize)]
struct Horizons {
    all_through: u64,
    /// The greatest such ID of each later incarnation.
    by_incarnation: BTreeMap<u64, u64>,
}

impl Horizons {
    fn read(home: &dyn Branch) -> Result<Horizons> {
        Ok(persist::read(home, "horizon of transaction outcomes", HORIZONS, FORMAT)?.unwrap_or_default())
    }

    fn covers(&self, id: u64) -> bool {
        id <= self.all_through || self.by_incarnation.get(&incarnation_of(id)).is_some_and(|last| id <= *last)
    }

    fn add(&mut self, id: u64) {
        let last = self.by_incarnation.entry(incarnation_of(id)).or_default();
        *last = id.max(*last);
        if self.by_incarnation.len() > MAX_HORIZONS
            && let Some((_, oldest)) = self.by_incarnation.pop_first()
        {
            self.all_through = self.all_through.max(oldest);
        }
    }
}

fn incarnation_of(id: u64) -> u64 {
    id >> COUNTER_BITS
}

pub(crate) fn is_tracked(id: u64) -> bool {
    incarnation_of(id) > 0
}

fn key(id: u64) -> Vec<u8> {
    format!("{KEY_PREFIX}{id}").into_bytes()
}

/// Writes a record to a branch on the home site.
pub(crate) fn write(home: &dyn Branch, id: u64, is_certain: bool) -> Result<()> {
    persist::write(home, &key(id), FORMAT, &Record { id, written_at: clock::now(), is_certain })
}

/// Durably stores a record by itself.
pub(crate) async fn store(home: &Home, id: u64, is_certain: bool) -> Result<()> {
    let branch = home.site.begin(BranchOptions::default()).await?;
    write(&*branch, id, is_certain)?;
    branch.commit().await.map(drop)
}

/// The public IDs of one incarnation.
pub(crate) struct TransactionStatuses {
    incarnation: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_id: u64,
    /// The open IDs, with the time at which their commit began.
    open: BTreeMap<u64, Option<Instant>>,
    evicted_through: u64,
}

impl TransactionStatuses {
    pub(crate) fn new(incarnation: u32) -> Self {
        TransactionStatuses { incarnation: incarnation.into(), state: Mutex::default() }
    }

    /// Opens the next ID, unless the IDs are exhausted.
    pub(crate) fn assign(&self) -> Option<u64> {
        let mut state = self.state.lock();
        let id = state.last_id.max(self.incarnation << COUNTER_BITS) + 1;
        if incarnation_of(id) != self.incarnation || i64::try_from(id).is_err() {
            return None;
        }
        state.last_id = id;
        state.open.insert(id, None);
        if state.open.len() > MAX_OPEN {
            state.evicted_through = state.open.pop_first()?.0;
        }
        Some(id)
    }

    /// Keeps an ID open until [`TransactionStatuses::end_commit`], even if its transaction is released.
    pub(crate) fn begin_commit(&self, id: u64) {
        self.state.lock().open.entry(id).and_modify(|began| *began = Some(Instant::now()));
    }

    /// Closes an ID, unless its write to the home site may still take effect.
    pub(crate) fn end_commit<T>(&self, id: u64, result: &Result<T>) {
        if result.as_ref().err().is_none_or(|error| error.outcome() == Outcome::Determinate) {
            self.state.lock().open.remove(&id);
        }
    }

    /// Closes an ID whose commit has not begun.
    pub(crate) fn release(&self, id: u64) {
        let mut state = self.state.lock();
        if state.open.get(&id).is_some_and(Option::is_none) {
            state.open.remove(&id);
        }
    }

    pub(crate) fn local_status(&self, id: u64) -> LocalStatus {
        let state = self.state.lock();
        match state.open.get(&id) {
            Some(Some(began)) if began.elapsed() > IN_DOUBT_TIMEOUT => LocalStatus::Unknown,
            Some(_) => LocalStatus::Open,
            // This node has restarted, and its earlier incarnation may not be fenced yet.
            None if incarnation_of(id) != self.incarnation => LocalStatus::Open,
            None if id > state.last_id => LocalStatus::Unassigned,
            None if id <= state.evicted_through => LocalStatus::Unknown,
            None => LocalStatus::Ended,
        }
    }

    /// Implements `pg_xact_status`.
    pub(crate) async fn look_up(&self, home: &Home, id: u64) -> Result<Option<&'static str>> {
        if !is_tracked(id) {
            return Ok(None);
        }
        let local = self.ask_owner(home, id).await?;
        if local == LocalStatus::Unassigned {
            return Err(Error::new(ErrorKind::InvalidParameterValue, format!("transaction ID {id} is in the future")));
        }
        let branch = home.branch().await?;
        if let Some(prepared) = prepared_registry::list(&*branch)?.iter().find(|other| other.info.transaction == id) {
            return Ok(Some(if prepared.decision.is_some() { "committed" } else { "in progress" }));
        }
        Ok(match (persist::read::<Record>(&*branch, "transaction outcome", &key(id), FORMAT)?, local) {
            (Some(Record { is_certain: true, .. }), _) => Some("committed"),
            (_, LocalStatus::Open) => Some("in progress"),
            (None, LocalStatus::Ended) if !Horizons::read(&*branch)?.covers(id) => Some("aborted"),
            _ => None,
        })
    }

    async fn ask_owner(&self, home: &Home, id: u64) -> Result<LocalStatus> {
        let number = incarnation_of(id);
        if number == self.incarnation {
            return Ok(self.local_status(id));
        }
        let branch = home.branch().await?;
        if number > persist::read::<u64>(&*branch, "incarnation counter", persist::INCARNATION_COUNTER, 1)?.unwrap_or(0)
        {
            return Ok(LocalStatus::Unassigned);
        }
        let Some(term) = &home.term else { return Ok(LocalStatus::Ended) };
        // A member stays in the record until the home site has fenced it.
        let members = TermRecord::read(&*branch)?.members;
        let owner = members.iter().find(|member| u64::from(member.incarnation.number) == number);
        let Some(owner) = owner else { return Ok(LocalStatus::Ended) };
        let request = NodeRequest::TransactionStatus(id);
        Ok(term.call::<LocalStatus>(owner.incarnation.node, &request).await.unwrap_or(LocalStatus::Open))
    }
}

/// Deletes the records beyond the limit, as the coordinator of `epoch`.
pub(crate) async fn delete_oldest(home: &Home, epoch: u64) -> Result<()> {
    let local = home.site.begin(BranchOptions::default()).await?;
    if persist::keys(&*local, KEY_PREFIX.as_bytes())?.len() <= MAX_RECORDS {
        return Ok(());
    }
    let mut records: Vec<Record> = persist::list(&*local, "transaction outcome", KEY_PREFIX.as_bytes(), FORMAT)?;
    records.sort_unstable_by_key(|record| record.written_at);
    records.truncate(records.len().saturating_sub(MAX_RECORDS));
    for batch in records.chunks(DELETE_BATCH_SIZE) {
        let branch = home.coordinator_branch(epoch).await?;
        let mut horizons = Horizons::read(&*branch)?;
        for record in batch {
            horizons.add(record.id);
            persist::remove(&*branch, &key(record.id))?;
        }
        persist::write(&*branch, HORIZONS, FORMAT, &horizons)?;
        branch.commit().await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn horizons_cover_every_deleted_id() {
        let mut horizons = Horizons::default();
        let ids: Vec<u64> = (1..=2 * MAX_HORIZONS as u64).map(|number| (number << COUNTER_BITS) + 7).collect();
        ids.iter().flat_map(|id| [*id, id - 1]).for_each(|id| horizons.add(id));
        assert!(ids.iter().all(|id| horizons.covers(*id)));
        assert!(!horizons.covers(ids[MAX_HORIZONS] + 1));
        assert_eq!(horizons.by_incarnation.len(), MAX_HORIZONS);
    }

    #[test]
    fn commit_with_unknown_outcome_stays_open() {
        let statuses = TransactionStatuses::new(1);
        let error = Error::internal("lost");
        for (error, expected) in [(error.clone(), LocalStatus::Ended), (error.indeterminate(), LocalStatus::Open)] {
            let id = statuses.assign().expect("IDs are left");
            statuses.begin_commit(id);
            statuses.release(id);
            statuses.end_commit::<()>(id, &Err(error));
            assert_eq!(statuses.local_status(id), expected);
        }
    }
}
