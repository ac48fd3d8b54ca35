//! The evaluator's backend for a shipped query.
//!
//! Invariant: it reads and locks the same rows, in the same order and modes, as the backend over a transaction.

use super::plan::{HostedPlan, Target};
use crate::row::changes::compare_keys;
use crate::row::lock_options::lock_options;
use crate::row::lookup::{KeyLookup, LookupTables};
use crate::row::row_source::BranchReader;
use crate::row::scan::{self, TableScan};
use crate::row_id;
use atoll_macros::dyn_async;
use atoll_model::{ColumnMask, Error, Result, Value};
use atoll_ports::shipping::{MAX_CACHED_BYTES, MAX_CACHED_ROWS, ShippedLock, ShippedOutcome, ShippedResult};
use atoll_ports::site::{LockMode, LockWait, LockedRow};
use atoll_sql::algebra::Table;
use atoll_sql::eval::{
    Announcements, Backend, Calls, ChangeTargets, Executor, LockRequest, Locked, LookupCost, RowId, ScanRequest,
    Spilling, TableRows, TableSize, Triggers, WriteBatches, Writes,
};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) struct BranchBackend<'a> {
    plan: &'a HostedPlan,
    reader: Arc<BranchReader>,
    /// The locked rows that the session's node will cache.
    locks: Vec<ShippedLock>,
    locked_bytes: usize,
    lookups: LookupTables,
    pub(super) has_stale_snapshot: bool,
    pub(super) has_failed_lock: bool,
}

impl<'a> BranchBackend<'a> {
    pub(super) fn new(plan: &'a HostedPlan, reader: BranchReader) -> Self {
        BranchBackend {
            plan,
            reader: Arc::new(reader),
            locks: Vec::new(),
            locked_bytes: 0,
            lookups: LookupTables::default(),
            has_stale_snapshot: false,
            has_failed_lock: false,
        }
    }

    pub(super) fn into_result(self, outcome: ShippedOutcome) -> ShippedResult {
        // This adds the lookups to the counters.
        drop(self.lookups);
        let reads = std::mem::take(&mut *self.reader.reads.lock());
        ShippedResult { outcome, reads, locks: self.locks, counts: self.reader.counters.take() }
    }

    /// Locks the rows of a change in key order. The session's node finds out whether they have changed.
    pub(super) async fn lock_targets(&mut self, target: Target, ids: &[RowId]) -> Result<()> {
        let mut by_fragment: BTreeMap<usize, Vec<Vec<Value>>> = BTreeMap::new();
        for id in ids {
            let (position, key) = row_id::decode(id)?;
            by_fragment.entry(position).or_default().push(key);
        }
        for (position, mut keys) in by_fragment {
            keys.sort_by(|a, b| compare_keys(a, b));
            keys.dedup();
            self.lock_rows(target.table, position, &keys, target.mode, LockWait::Wait, target.needed).await?;
        }
        Ok(())
    }

    async fn lock_rows(
        &mut self,
        table: usize,
        position: usize,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
        needed: ColumnMask,
    ) -> Result<Vec<LockedRow>> {
        let replica = self.reader.replica(&self.plan.tables[table].fragment(position))?.needing(needed);
        let result = self.reader.branch.lock(&replica, keys, mode, wait).await;
        self.has_failed_lock |= result.is_err();
        let rows = result?;
        for row in rows.iter().filter(|row| row.locked && !mode.is_shared()) {
            self.locked_bytes += row.row.iter().flatten().map(Value::size).sum::<usize>();
            if self.locks.len() < MAX_CACHED_ROWS && self.locked_bytes <= MAX_CACHED_BYTES {
                self.locks.push(ShippedLock { table, fragment: replica.fragment, mode, row: row.clone() });
            }
        }
        Ok(rows)
    }
}

#[dyn_async]
impl Backend for BranchBackend<'_> {
    fn size(&self, table: &Table) -> TableSize {
        scan::size(&self.reader, &self.plan.tables[table.oid as usize].table)
    }

    fn lookup_cost(&self, _: &Table) -> LookupCost {
        LookupCost::LOCAL
    }

    fn may_read_ahead(&self, _: &Table) -> bool {
        false
    }

    fn batches_lookups(&self, _: &Table) -> bool {
        false
    }

    fn scan(&mut self, request: ScanRequest<'_>) -> Result<Box<dyn TableRows>> {
        // A range of `ctid` needs a check by the session, but the function that computes `ctid` has no encoding.
        let table = &self.plan.tables[request.table.oid as usize];
        if let Some(lookup) = KeyLookup::start(&self.reader, table, &request, &mut self.lookups) {
            return Ok(Box::new(lookup));
        }
        Ok(Box::new(TableScan::start(&self.reader, table, &request, false)))
    }

    async fn lock(&mut self, table: &Table, id: &RowId, request: LockRequest) -> Result<Locked> {
        let number = table.oid as usize;
        let (position, key) = row_id::decode(id)?;
        let (mode, wait) = lock_options(request.strength, request.wait);
        let needed = self.plan.tables[number].needed_positions(request.needed);
        let locked = self.lock_rows(number, position, &[key], mode, wait, needed).await?.pop();
        let Some(locked) = locked.filter(|locked| locked.locked) else { return Ok(Locked::Skipped) };
        match locked.row {
            Some(_) if !locked.changed => Ok(Locked::Unchanged),
            Some(row) if request.accepts_change => self.plan.tables[number].to_datums(row).map(Locked::Changed),
            None if wait == LockWait::SkipLocked => Ok(Locked::Skipped),
            _ => {
                self.has_stale_snapshot = true;
                Err(Error::concurrent_update())
            }
        }
    }

    fn announcements(&mut self) -> Option<&mut dyn Announcements> {
        None
    }

    fn executor(&mut self) -> Option<&mut dyn Executor> {
        None
    }

    fn spilling(&self) -> Option<&dyn Spilling> {
        None
    }

    fn calls(&mut self) -> Option<&mut dyn Calls> {
        None
    }

    fn writes(&mut self) -> Option<&mut dyn Writes> {
        None
    }

    fn write_batches(&mut self) -> Option<&mut dyn WriteBatches> {
        None
    }

    fn change_targets(&mut self) -> Option<&mut dyn ChangeTargets> {
        None
    }

    fn triggers(&mut self, _: &Table) -> Option<&mut dyn Triggers> {
        None
    }
}
