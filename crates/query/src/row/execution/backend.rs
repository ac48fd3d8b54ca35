//! The evaluator's backend over a transaction.
//!
//! Invariant: a statement that has written some of its changes does not start again.

use super::batch::Parts;
use super::block_range;
use super::conflicts::Conflicts;
use super::flush;
use super::identities::{Identities, NextValues};
use super::lock_filter::LockFilter;
use super::overrun::Watch;
use super::recheck::{LARGE_ROWS, LatestVersions, MatchedRows, MissedTables, keeps_keys};
use super::size_check::SizeCheck;
use super::virtual_tables::{self, SystemTables};
use crate::row::bound::choices::Choices;
use crate::row::bound::plan::{RowPlan, WriteTiming};
use crate::row::buffers::change::{Change, normalize};
use crate::row::buffers::changes::TableChanges;
use crate::row::nested::{Frame, LockedRows};
use crate::row::reads::lookup::{KeyLookup, LookupTables};
use crate::row::reads::row_source::ScanContext as _;
use crate::row::scalar::InlinedCalls;
use crate::row::scan::{self, Reading, TableScan};
use crate::row::state::context::RunContext;
use crate::row::state::nesting::WaitingStatement;
use crate::row::state::open_scans::EagerScan;
use crate::row::tables::lock_options::lock_options;
use crate::schema::Source;
use crate::system::functions::{self, CallContext};
use crate::{datums, row_id};
use atoll_macros::dyn_async;
use atoll_model::{Error, RelationId, Result, Row, Value, effort};
use atoll_ports::scheduler;
use atoll_ports::site::{Isolation, LockWait};
use atoll_ports::spool::{Flags, SpillMap};
use atoll_ports::work;
use atoll_sql::algebra::{self, Modify, Relation, RoutineCall, UniqueKey};
use atoll_sql::catalog::{Function, Volatility};
use atoll_sql::eval::{
    Announcements, Backend, Calls, ChangeTargets, Executor, LockRequest, Locked, LookupCost, MemoryPool, Meter,
    Restriction, RowEvent, RowId, ScanRequest, SpillFile, Spilling, StoredRow, TableRows, TableSize, Triggers,
    WriteBatches, Writes,
};
use atoll_sql::types::Datum;
use std::sync::Arc;

/// The cost of a round trip to another server, in rows that are read sequentially.
const ROWS_PER_ROUND_TRIP: u64 = 256;

/// What an identity column holds until its postponed row is written.
const PLACEHOLDER_IDENTITY: i64 = 1;

/// The state of one attempt to run a statement.
pub(crate) struct TransactionBackend<'a> {
    plan: &'a RowPlan,
    cx: &'a RunContext,
    is_cursor: bool,
    changes: Vec<TableChanges>,
    /// The number of changes so far, including those that have been written.
    change_count: u64,
    size_check: SizeCheck,
    /// The stored rows that the statement has changed, by the OID of their table, if it can meet them again.
    marked: SpillMap<RowId, Flags>,
    /// Present if the statement has routines or triggers, or if other statements wait for its writes.
    frame: Option<Arc<Frame>>,
    /// Present if the statement has locked rows ahead.
    locked_rows: Option<Box<LockedRows>>,
    /// The number of rows that locking clauses have locked.
    lock_count: usize,
    /// Present if the statement has ON CONFLICT.
    conflicts: Option<Conflicts>,
    /// `None` if identity columns get placeholders.
    identities: Option<Identities>,
    /// Present once calls of `nextval` have been announced.
    next_values: Option<Box<NextValues>>,
    /// Present unless functions or settings can change between calls, or the calls are not those of the plan.
    inlined: Option<InlinedCalls>,
    system_tables: SystemTables,
    fragments_read: usize,
    lookups: LookupTables,
    is_abandoned: bool,
    /// Present for a statement that may be large.
    parts: Option<Parts>,
    /// Present if the run can start again with parts.
    pub(crate) watch: Option<Watch<'a>>,
    /// Present for the query of a [`LockingCursor`](crate::row::LockingCursor).
    pub(crate) lock_filter: Option<LockFilter>,
    /// True if the statement has failed because a row has changed since its snapshot.
    pub(crate) has_stale_snapshot: bool,
    /// True if the caller will call [`TransactionBackend::finish`], and start again if that finds a stale snapshot.
    pub(crate) can_restart: bool,
    /// True if a locking clause has passed over an outdated row, so that the statement must start again at its end.
    has_outdated_result: bool,
    /// True if a large statement has started again so often that it must now ignore new rows.
    pub(crate) must_converge: bool,
    /// Present once an attempt has missed a row.
    pub(crate) missed_tables: Option<Box<MissedTables>>,
    /// The only rows that the statement may change, after a stale snapshot.
    pub(crate) matched_rows: Option<Box<MatchedRows>>,
    /// The locked changes that have revealed a stale snapshot.
    pub(crate) stale_changes: Vec<TableChanges>,
    /// Present if this attempt continues on a stale snapshot.
    pub(crate) latest_versions: Option<Box<LatestVersions>>,
    /// True if the statement has written changes before its end.
    pub(crate) has_flushed: bool,
}

impl<'a> TransactionBackend<'a> {
    pub(crate) fn new(plan: &'a RowPlan, cx: &'a RunContext, is_cursor: bool) -> Self {
        plan.declare_reads(&*cx.txn, plan.sources.scans > 1);
        let needs_frame = plan.summary.needs_frame() || (plan.writes() && cx.nesting.needs_evaluator(plan));
        let needed = plan.large_values.locked;
        TransactionBackend {
            plan,
            cx,
            is_cursor,
            changes: plan.targets.iter().map(|table| TableChanges::needing(table, needed)).collect(),
            change_count: 0,
            size_check: SizeCheck::new(plan),
            marked: SpillMap::default(),
            frame: needs_frame.then(|| Frame::new(plan, cx)),
            locked_rows: None,
            lock_count: 0,
            conflicts: plan.writing.updates_on_conflict.map(|updates| Conflicts::new(updates, needed)),
            identities: Some(Identities::default()),
            next_values: None,
            inlined: (!is_cursor && !plan.has_effects && plan.summary.triggered.is_empty()).then(InlinedCalls::default),
            system_tables: SystemTables::default(),
            fragments_read: 0,
            lookups: LookupTables::default(),
            is_abandoned: false,
            parts: None,
            watch: None,
            lock_filter: None,
            has_stale_snapshot: false,
            can_restart: false,
            has_outdated_result: false,
            must_converge: false,
            missed_tables: None,
            matched_rows: None,
            stale_changes: Vec::new(),
            latest_versions: None,
            has_flushed: false,
        }
    }

    /// Creates a backend for single expressions, which does not count as a statement in the metrics.
    pub(crate) fn for_expressions(plan: &'a RowPlan, cx: &'a RunContext) -> Self {
        plan.declare_reads(&*cx.txn, false);
        let mut backend = TransactionBackend::new(plan, cx, false);
        backend.is_abandoned = true;
        backend.inlined = None;
        backend
    }

    /// Creates a backend that only computes the row of an INSERT, without its identity values.
    pub(crate) fn for_postponed_row(plan: &'a RowPlan, cx: &'a RunContext) -> Self {
        let mut backend = TransactionBackend::for_expressions(plan, cx);
        backend.identities = None;
        backend
    }

    pub(crate) fn plan(&self) -> &'a RowPlan {
        self.plan
    }

    pub(crate) fn context(&self) -> &'a RunContext {
        self.cx
    }

    pub(crate) fn take_inserted_row(&mut self) -> Option<Row> {
        self.changes.first_mut()?.inserted.pop()
    }

    pub(crate) fn set_parts(&mut self, parts: Parts) {
        self.fragments_read += parts.fragments();
        self.parts = Some(parts);
    }

    /// See [`Frame::keep_snapshot`].
    pub(crate) async fn keep_snapshot(&mut self) -> Result<()> {
        self.frame().keep_snapshot(self.plan).await
    }

    pub(crate) fn has_saved_snapshot(&self) -> bool {
        self.frame.as_ref().is_some_and(|frame| frame.has_saved_snapshot())
    }

    /// Returns true if this attempt has found its snapshot stale after locking many rows.
    pub(crate) fn has_locked_many_rows(&self) -> bool {
        self.lock_count + self.stale_changes.iter().map(TableChanges::changed_rows).sum::<usize>() >= LARGE_ROWS
    }

    /// Leaves this attempt out of the metrics.
    pub(crate) fn abandon(mut self) {
        self.is_abandoned = true;
    }

    /// Locks and writes the changed rows. Returns the frame that has the events of the AFTER triggers.
    pub(crate) async fn finish(&mut self) -> Result<Option<Arc<Frame>>> {
        if let Some(frame) = &self.frame {
            for (relation, event, columns) in frame.summary.triggered.iter().rev() {
                frame.events.add_statement(&frame.cx, &frame.summary.rules.table(*relation)?, *event, columns)?;
            }
        }
        self.write().await.map(|()| self.frame.take())
    }

    async fn write(&mut self) -> Result<()> {
        // The rows of a change in WITH do not pass the check in `attempts::evaluate`.
        if self.size_check.is_due(self.change_count) {
            self.size_check.run(self.cx, self.change_count).await?;
        }
        let mut is_unchanged = !self.has_outdated_result;
        for table in &mut self.changes {
            is_unchanged &= table.lock(self.cx).await?;
        }
        if !is_unchanged {
            if let [changes] = self.changes.as_mut_slice() {
                let missed = self.missed_tables.as_deref();
                self.matched_rows = MatchedRows::of(self.plan, changes, self.must_converge, missed, self.cx)?;
            }
            self.stale_changes = self.changes.iter_mut().map(TableChanges::take).collect();
            return Err(self.stale_snapshot());
        }
        let pending = std::mem::take(&mut self.changes);
        match &self.frame {
            Some(frame) => Box::pin(frame.write(self.plan, pending, false)).await,
            None => flush::write(pending, self.plan, self.cx, None).await,
        }
    }

    /// Writes the rows that the statement's routines have left to it.
    async fn write_postponed(&mut self) -> Result<()> {
        let has_rows = self.cx.nesting.postponed.lock().has_rows();
        let frame = has_rows.then(|| self.frame());
        let changes = &mut self.changes;
        let _suspension = frame.as_ref().map(|frame| frame.suspend(changes));
        self.cx.nesting.write_postponed().await
    }

    /// Prepares for a function of the session, which may have an effect or wait for another transaction.
    async fn prepare_for(&mut self, function: &Function) -> Result<()> {
        if !self.plan.has_effects || function.volatility != Volatility::Volatile {
            return Ok(());
        }
        if let Some(frame) = self.frame.as_ref().filter(|frame| frame.has_saved_snapshot()) {
            frame.release_snapshot();
        }
        self.write_postponed().await
    }

    /// Returns the frame if nested statements can run while scans are open.
    fn scanning_frame(&self) -> Option<&Arc<Frame>> {
        self.frame.as_ref().filter(|frame| frame.summary.locks_ahead())
    }

    fn reading(&self) -> Reading {
        let plan = self.plan;
        if self.is_cursor {
            return Reading::Lazy;
        }
        // Such a plan has one scan, including those of its subqueries and policies, and neither a join nor a WITH.
        let is_alone = plan.planning.choices == Choices::Key
            && !(plan.may_call_routines() || plan.summary.describes_snapshot || plan.needs_own_node())
            && !self.cx.nesting.has_waiting_statements()
            && self.latest_versions.is_none();
        if is_alone { Reading::Alone } else { Reading::Lazy }
    }

    fn registered(&self, rows: Box<dyn TableRows>, is_batch: bool) -> Box<dyn TableRows> {
        match self.scanning_frame() {
            Some(frame) => frame.scans.register(rows, is_batch),
            None => rows,
        }
    }

    fn frame(&mut self) -> Arc<Frame> {
        self.frame.get_or_insert_with(|| Frame::new(self.plan, self.cx)).clone()
    }

    fn stale_snapshot(&mut self) -> Error {
        self.has_stale_snapshot = true;
        Error::concurrent_update()
    }

    fn changes_of(&mut self, table: &algebra::Table) -> Result<&mut TableChanges> {
        let changes = self.changes.iter_mut().find(|changes| changes.table.id.0 == table.oid);
        changes.ok_or_else(|| Error::internal(format!("table \"{}\" is not a target of the statement", table.name)))
    }

    fn change(&mut self, table: &algebra::Table, id: &RowId, assigned: Option<Vec<(usize, Value)>>) -> Result<()> {
        effort::add_steps(effort::ROW_CHANGE);
        self.change_count += 1;
        let cx = self.cx;
        let old = self.conflicts.as_mut().map_or(Ok(None), |conflicts| conflicts.record_old_version(table, id, cx))?;
        let locked = self.locked_rows.as_mut().map_or(Ok(None), |rows| rows.take(table, id))?;
        // With several changes, the row that ON CONFLICT has locked may belong to another of them.
        let mut old = locked.or(old.filter(|_| !self.plan.writing.is_in_with));
        // Unless the change was computed from the latest version, locking its row finds the stale snapshot again.
        if let Some(latest) = self.latest_versions.as_ref().filter(|_| old.is_none()) {
            old = latest.rechecked(table, id)?;
        }
        self.changes_of(table)?.change(Change::new(id.clone(), old, assigned), cx)
    }
}

impl Drop for TransactionBackend<'_> {
    fn drop(&mut self) {
        if !self.is_abandoned {
            crate::metrics::record_statement(self.fragments_read);
        }
    }
}

impl Announcements for TransactionBackend<'_> {
    fn is_announced_last(&self, table: &algebra::Table) -> bool {
        matches!(self.plan.source(table), Ok(Source::Table(table)) if table.is_global())
    }

    fn gateway_region(&self) -> Datum {
        self.cx.session.regions().local().into()
    }

    fn announce(&mut self, table: &algebra::Table, restrictions: &[(usize, Restriction)]) -> Result<()> {
        if let Source::Table(_) | Source::Fragment(..) = self.plan.source(table)? {
            let reader = self.cx.reader_of(self.plan, table)?;
            let table = self.plan.table(table)?;
            let earlier = table.earlier_layout(&*reader.txn);
            let table = earlier.as_ref().unwrap_or(table);
            for position in table.reduce(&scan::domains(table, restrictions)) {
                reader.txn.site_for_read(&table.fragment(position));
            }
        }
        Ok(())
    }
}

#[dyn_async]
impl Backend for TransactionBackend<'_> {
    fn size(&self, table: &algebra::Table) -> TableSize {
        match self.plan.source(table) {
            Ok(Source::Table(table) | Source::Fragment(table, _)) => scan::size(self.cx, table),
            _ => TableSize::default(),
        }
    }

    fn lookup_cost(&self, table: &algebra::Table) -> LookupCost {
        let table = match self.plan.source(table) {
            Ok(Source::Table(table) | Source::Fragment(table, _)) => table,
            // A system table with keys decides itself when to generate all its rows.
            Ok(Source::System(_)) => return LookupCost { min_lookups: u64::MAX, ..LookupCost::LOCAL },
            _ => return LookupCost::LOCAL,
        };
        let mut sites = table.fragments.iter().flat_map(|fragment| &fragment.replicas);
        if !sites.any(|site| self.cx.txn.is_remote(*site)) {
            return LookupCost::LOCAL;
        }
        // Each further row that a serializable transaction reads can make it fail.
        let is_serializable = self.cx.txn.options().isolation == Isolation::Serializable;
        // A lookup may have to ask all fragments.
        let rows = ROWS_PER_ROUND_TRIP + 2 * LookupCost::LOCAL.rows * table.fragments.len() as u64;
        let min_lookups = if is_serializable { LookupCost::LOCAL.min_lookups } else { 0 };
        LookupCost { rows, min_lookups, is_remote: true }
    }

    fn may_read_ahead(&self, table: &algebra::Table) -> bool {
        let plan = self.plan;
        let Ok(Source::Table(table)) = plan.source(table) else { return false };
        !(self.is_cursor || plan.locks_rows || plan.has_effects || plan.summary.locks_ahead())
            && crate::schema::is_embedded(&plan.catalog, table)
    }

    fn batches_lookups(&self, table: &algebra::Table) -> bool {
        let Ok(Source::Table(stored)) = self.plan.source(table) else { return false };
        (self.cx.is_sharded(stored) || self.lookup_cost(table).is_remote) && self.may_read_ahead(table)
    }

    fn scan(&mut self, mut request: ScanRequest<'_>) -> Result<Box<dyn TableRows>> {
        let plan = self.plan;
        let cx = self.cx.reader_of(self.plan, request.table)?;
        let table = match plan.source(request.table)? {
            Source::Table(_) | Source::Fragment(..) => plan.table(request.table)?,
            Source::System(table) => return Ok(self.system_tables.scan(table, request, plan, cx)),
            Source::Broker(_) => return virtual_tables::scan_broker(&request, plan, cx),
            Source::Input => return virtual_tables::scan_input(&request, cx),
        };
        let earlier = table.earlier_layout(&*cx.txn);
        let table = earlier.as_ref().unwrap_or(table);
        // The paths may count on what only embedded sites can do.
        if earlier.is_some() && !crate::schema::is_embedded(&cx.txn.catalog(), &table.table) {
            request.paths = &[];
        }
        if request.identifies_rows {
            block_range::reject_hidden_ranges(plan, cx)?;
        }
        if plan.algebra.system_time_of(request.table).is_none()
            && let Some(originals) = cx
                .nesting
                .hidden_writes(self.scanning_frame().map(|frame| &**frame as &dyn WaitingStatement), &table.table)?
        {
            let request = ScanRequest {
                identifies_rows: true,
                order: Vec::new(),
                first_rows: None,
                may_omit_duplicates: false,
                ..request
            };
            let scan = TableScan::start(cx, table, &request, Reading::Lazy);
            let rows = originals.restore(scan, &cx.txn, table, &request)?;
            return Ok(self.registered(block_range::checked(rows, plan, cx, table, &request.restrictions), false));
        }
        if let Some(lookup) = KeyLookup::start(cx, table, &request, &mut self.lookups) {
            self.fragments_read += 1;
            return Ok(self.registered(Box::new(lookup), false));
        }
        let scan = TableScan::start(cx, table, &request, self.reading());
        self.fragments_read += scan.fragments;
        let mut rows = block_range::checked(Box::new(scan), plan, cx, table, &request.restrictions);
        if self.is_cursor && plan.reads_before_locking() {
            rows = Box::new(EagerScan::new(rows, self.cx.spill_space()));
        }
        Ok(self.registered(rows, false))
    }

    async fn lock(&mut self, table: &algebra::Table, id: &RowId, request: LockRequest) -> Result<Locked> {
        if let Source::System(_) | Source::Input = self.plan.source(table)? {
            return Ok(Locked::Unchanged);
        }
        let table = self.plan.table(table)?;
        if let Some(filter) = &mut self.lock_filter
            && filter.skips(table.table.id, id).await?
        {
            return Ok(Locked::Skipped);
        }
        let (position, key) = row_id::locate(id, &table.table, &*self.cx.txn).await?;
        let (mode, wait) = lock_options(request.strength, request.wait);
        let needed = table.needed_positions(request.needed);
        let locked = work::aside(self.cx.txn.lock(&table.fragment(position), &[key], mode, wait, needed)).await?.pop();
        let Some(locked) = locked.filter(|locked| locked.locked) else { return Ok(Locked::Skipped) };
        self.lock_count += 1;
        if locked.row.is_none() && self.can_restart {
            self.missed_tables.get_or_insert_default().add(&table.table);
        }
        let may_restart_later = self.lock_count >= LARGE_ROWS && self.can_restart && !self.plan.has_effects;
        // Later statements have renewed the snapshot that `changed` refers to.
        let outlives_snapshot = (self.is_cursor || self.scanning_frame().is_some()) && request.accepts_change;
        match locked.row {
            Some(_) if !locked.changed && !outlives_snapshot => Ok(Locked::Unchanged),
            Some(row) if request.accepts_change => table.to_datums(row).map(Locked::Changed),
            None if self.is_cursor || wait == LockWait::SkipLocked => Ok(Locked::Skipped),
            None if self.must_converge && keeps_keys(&table.table, self.missed_tables.as_deref()) => {
                Ok(Locked::Skipped)
            }
            // A large query first locks its other rows, or else each concurrent deletion would cost an attempt.
            _ if may_restart_later && !self.plan.writes() => {
                self.has_outdated_result = true;
                Ok(Locked::Skipped)
            }
            // A row that is missing may have moved to another key or fragment, where a new snapshot finds it.
            _ => Err(self.stale_snapshot()),
        }
    }

    fn announcements(&mut self) -> Option<&mut dyn Announcements> {
        // The first scan announces an only site itself.
        let is_needed = self.plan.sources.scans > 1
            && self.plan.sources.sites.len() > 1
            && !self.parts.as_ref().is_some_and(|parts| parts.cover_all_scans);
        if is_needed { Some(self) } else { None }
    }

    fn executor(&mut self) -> Option<&mut dyn Executor> {
        Some(self)
    }

    fn spilling(&self) -> Option<&dyn Spilling> {
        Some(self.cx)
    }

    fn calls(&mut self) -> Option<&mut dyn Calls> {
        Some(self)
    }

    fn writes(&mut self) -> Option<&mut dyn Writes> {
        Some(self)
    }

    fn write_batches(&mut self) -> Option<&mut dyn WriteBatches> {
        Some(self)
    }

    fn change_targets(&mut self) -> Option<&mut dyn ChangeTargets> {
        Some(self)
    }

    fn triggers(&mut self, table: &algebra::Table) -> Option<&mut dyn Triggers> {
        let has_triggers = self.plan.summary.triggered.iter().any(|(relation, ..)| relation.0 == table.oid);
        if has_triggers { Some(self) } else { None }
    }
}

#[dyn_async]
impl Executor for TransactionBackend<'_> {
    fn meter(&mut self, relation: &Relation) -> Option<Box<dyn Meter>> {
        Some(self.cx.observer_of(self.plan)?.meter(relation))
    }

    fn compute(&mut self, relation: &Relation) -> Option<(Vec<algebra::ColumnId>, Box<dyn TableRows>)> {
        let (columns, rows) = self.parts.as_mut()?.start(relation, self.cx)?;
        Some((columns, self.registered(rows, true)))
    }

    async fn yield_now(&mut self) -> Result<()> {
        scheduler::yield_now().await;
        match &mut self.watch {
            Some(watch) if !self.has_flushed => watch.check(self.plan, self.cx),
            _ => Ok(()),
        }
    }

    fn memory_pool(&self) -> Option<Box<dyn MemoryPool>> {
        self.parts.is_some().then(|| self.cx.engine.reserve_memory())
    }

    fn record_switch_to_hash(&mut self) {
        self.plan.history.record_hash_switch();
    }
}

#[dyn_async]
impl Spilling for RunContext {
    fn spill_threshold(&self) -> usize {
        self.engine.spill_threshold()
    }

    async fn create_spill_file(&self) -> Result<Arc<dyn SpillFile>> {
        self.engine.create_spill_file(self.txn.counters().database()).await
    }
}

#[dyn_async]
impl Writes for TransactionBackend<'_> {
    async fn find_conflict(
        &mut self,
        table: &algebra::Table,
        key: &UniqueKey,
        row: &[Datum],
    ) -> Result<Option<StoredRow>> {
        if let Some(frame) = self.frame.as_ref().filter(|frame| frame.has_flushed()) {
            // Nested statements may have changed the statement's earlier rows, so only the table is up to date.
            let _suspension = frame.suspend(&mut self.changes);
            self.cx.nesting.settle(self.cx).await?;
            self.conflicts = self
                .plan
                .writing
                .updates_on_conflict
                .map(|updates| Conflicts::new(updates, self.plan.large_values.locked));
        }
        let Some(conflicts) = &mut self.conflicts else { return Ok(None) };
        conflicts.find(self.plan, self.cx, self.plan.table(table)?, key, row).await
    }

    fn normalize(&self, table: &algebra::Table, values: &mut [Datum]) -> Result<()> {
        let stored = self.plan.table(table)?;
        if let Some(version) = values.last_mut().filter(|_| table.has_row_version()) {
            *version = Datum::Oid(self.cx.txn.row_version());
        }
        if stored.table.leaderless().is_some() {
            let mut row = stored.to_row(values)?;
            normalize(&stored.table, &mut row);
            values.iter_mut().zip(stored.to_datums(row)?).for_each(|(value, normalized)| *value = normalized);
        }
        Ok(())
    }

    fn insert(&mut self, table: &algebra::Table, values: Vec<Datum>) -> Result<RowId> {
        effort::add_steps(effort::ROW_CHANGE);
        self.change_count += 1;
        let row = self.plan.table(table)?.to_row(&values)?;
        self.plan.table(table)?.check_bounds(&row, &self.cx.interrupt)?;
        let cx = self.cx;
        let number = self.changes_of(table)?.insert(row, cx)?;
        // Only ON CONFLICT can find a row that the statement has inserted.
        let Some(conflicts) = &mut self.conflicts else { return Ok(RowId::default()) };
        let id = row_id::unwritten(number)?;
        conflicts.record_new_version(table, &id, &values, cx).map(|()| id)
    }

    fn update(&mut self, table: &algebra::Table, id: &RowId, values: Vec<Datum>, assigned: &[usize]) -> Result<()> {
        let stored = self.plan.table(table)?;
        let assigned = assigned.iter().map(|at| {
            datums::to_stored(&values[*at], &stored.column(*at).ty).map(|value| (stored.visible[*at], value))
        });
        let assigned = assigned.collect::<Result<Vec<_>>>()?;
        stored.check_updated(&values, &self.cx.interrupt)?;
        self.change(table, id, Some(assigned))?;
        let cx = self.cx;
        self.conflicts.as_mut().map_or(Ok(()), |conflicts| conflicts.record_new_version(table, id, &values, cx))
    }

    fn delete(&mut self, table: &algebra::Table, id: &RowId) -> Result<()> {
        self.change(table, id, None)
    }

    fn mark(&mut self, table: &algebra::Table, id: &RowId, is_changed: bool) -> Result<()> {
        if !self.plan.writing.may_meet_rows_twice || id.is_empty() || row_id::is_unwritten(id) {
            return Ok(());
        }
        self.marked.insert((table.oid, id.clone()), is_changed, self.cx)
    }

    fn is_marked(&self, table: &algebra::Table, id: &RowId) -> Result<bool> {
        Ok(self.plan.writing.may_meet_rows_twice
            && (row_id::is_unwritten(id) || self.marked.get(&(table.oid, id.clone()))? == Some(true)))
    }
}

#[dyn_async]
impl WriteBatches for TransactionBackend<'_> {
    fn needs_flush(&self) -> bool {
        match self.plan.writing.timing {
            _ if self.identities.is_none() => false,
            WriteTiming::AtEnd => false,
            // A query on another server can occupy the connection that the write needs.
            WriteTiming::WhenBufferIsFull => {
                self.changes.iter().any(TableChanges::is_due) && !self.plan.reads_remote_site(&*self.cx.cluster)
            }
            WriteTiming::AfterEachRow => !self.changes.iter().all(TableChanges::is_empty),
        }
    }

    async fn flush(&mut self) -> Result<()> {
        self.has_flushed = true;
        self.write_postponed().await?;
        self.write().await?;
        self.marked = SpillMap::default();
        self.changes =
            self.plan.targets.iter().map(|table| TableChanges::needing(table, self.plan.large_values.locked)).collect();
        self.conflicts =
            self.plan.writing.updates_on_conflict.map(|updates| Conflicts::new(updates, self.plan.large_values.locked));
        Ok(())
    }

    fn batches_conflicts(&mut self, table: &algebra::Table) -> bool {
        let (Some(conflicts), Some(stored)) = (&mut self.conflicts, self.plan.find_table(table)) else { return false };
        self.plan.writing.timing != WriteTiming::AfterEachRow && conflicts.is_remote(&stored.table, &*self.cx.cluster)
    }

    async fn announce_conflicts(&mut self, table: &algebra::Table, keys: &[usize], rows: &[Vec<Datum>]) -> Result<()> {
        // Once nested statements have needed the buffered rows, each lookup first writes them.
        let has_flushed = self.frame.as_ref().is_some_and(|frame| frame.has_flushed());
        let Some(conflicts) = self.conflicts.as_mut().filter(|_| !has_flushed) else { return Ok(()) };
        let keys: Vec<&UniqueKey> = keys.iter().map(|key| &table.unique_keys[*key]).collect();
        conflicts.prefetch(self.plan, self.cx, self.plan.table(table)?, &keys, rows).await
    }
}

#[dyn_async]
impl ChangeTargets for TransactionBackend<'_> {
    fn limits_changes(&self) -> bool {
        self.matched_rows.is_some()
    }

    fn may_change(&self, id: &RowId) -> Result<bool> {
        self.matched_rows.as_ref().map_or(Ok(true), |rows| rows.contains(id))
    }

    fn has_latest_versions(&self) -> bool {
        self.latest_versions.is_some()
    }

    fn latest_version(&mut self, table: &algebra::Table, id: &RowId) -> Result<Locked> {
        let Some(latest) = &mut self.latest_versions else { return Ok(Locked::Unchanged) };
        match latest.recheck(table, id)? {
            Some(row) => self.plan.table(table)?.to_datums(row).map(Locked::Changed),
            None if latest.is_deleted(table, id)? => Ok(Locked::Skipped),
            None => Ok(Locked::Unchanged),
        }
    }

    fn locks_ahead(&self) -> bool {
        self.plan.summary.locks_ahead()
    }

    fn add_target(&mut self, change: &Modify, id: RowId, values: Vec<Datum>) -> Result<()> {
        self.locked_rows.get_or_insert_default().add(self.plan, self.cx, change, id, values)
    }

    async fn lock_ahead(&mut self, change: &Modify) -> Result<()> {
        let frame = self.frame();
        let stale = match &mut self.locked_rows {
            Some(rows) => rows.lock(&frame, self.plan, change).await?,
            None => None,
        };
        let Some(mut stale) = stale else {
            // Triggers and routines must see the commits of the locks' previous holders.
            if !self.plan.summary.may_scan_after_input {
                frame.release_snapshot();
            }
            return Ok(());
        };
        let missed = self.missed_tables.as_deref();
        self.matched_rows = MatchedRows::of(self.plan, &mut stale, self.must_converge, missed, self.cx)?;
        self.stale_changes = vec![stale];
        Err(self.stale_snapshot())
    }
}

#[dyn_async]
impl Triggers for TransactionBackend<'_> {
    async fn before_row(&mut self, event: RowEvent<'_>) -> Result<Option<Vec<Datum>>> {
        let frame = self.frame();
        let rules = self.plan.summary.rules.table(RelationId(event.table.oid))?;
        // The trigger must see the commit for which ON CONFLICT has waited.
        if !self.plan.summary.may_scan_after_input {
            frame.release_snapshot();
        }
        let _suspension = frame.suspend(&mut self.changes);
        rules.fire_before_row(self.cx, event).await
    }

    async fn after_row(&mut self, event: RowEvent<'_>) -> Result<()> {
        let frame = self.frame();
        let rules = self.plan.summary.rules.table(RelationId(event.table.oid))?;
        let _suspension = frame.suspend(&mut self.changes);
        frame.events.add_row(self.cx, &rules, event).await
    }
}

#[dyn_async]
impl Calls for TransactionBackend<'_> {
    async fn call_routine(&mut self, call: &RoutineCall, arguments: Vec<Datum>, is_implicit: bool) -> Result<Datum> {
        if !is_implicit
            && let Some(inlined) = &mut self.inlined
            && let Some(result) = inlined.evaluate(self.cx, call, &arguments)
        {
            return result;
        }
        let frame = self.frame();
        let _suspension = frame.suspend_for(call, &mut self.changes);
        let values = self.cx.session_for(is_implicit).call_routine(call, arguments).await?;
        values.into_iter().next().unwrap_or(Ok(Datum::Null))
    }

    async fn call_routine_set(
        &mut self,
        call: &RoutineCall,
        arguments: Vec<Datum>,
        is_implicit: bool,
    ) -> Result<functions::Rows> {
        let frame = self.frame();
        let _suspension = frame.suspend_for(call, &mut self.changes);
        let values = self.cx.session_for(is_implicit).call_routine(call, arguments).await?;
        let rows: functions::Rows = Box::new(values.into_iter().map(|value| value.map(|value| vec![value])));
        Ok(rows)
    }

    fn reserve_identities(&mut self, sequence: u32, count: u32) {
        if let Some(identities) = &mut self.identities {
            identities.reserve(sequence, count);
        }
    }

    async fn next_identity(&mut self, sequence: u32) -> Result<i64> {
        let Some(identities) = &mut self.identities else { return Ok(PLACEHOLDER_IDENTITY) };
        if self.frame.is_some() {
            self.cx.nesting.postponed.lock().last_sequence = None;
        }
        identities.next(sequence, &self.plan.catalog, &*self.cx.session).await
    }

    fn can_read_ahead(&self) -> bool {
        self.plan.writing.can_read_ahead
    }

    fn reserves_next_values(&self) -> bool {
        self.plan.writing.reserves_next_values
    }

    fn reserve_next_values(&mut self, count: u32) {
        self.next_values.get_or_insert_default().reserve(count);
    }

    async fn call_session_function(
        &mut self,
        function: &Function,
        arguments: &[Datum],
        is_implicit: bool,
    ) -> Result<Datum> {
        self.prepare_for(function).await?;
        if let Some(next_values) = &mut self.next_values
            && let ("nextval", [sequence]) = (function.name, arguments)
            && let Some(value) = next_values.next(sequence, &self.plan.catalog, &*self.cx.session).await?
        {
            return Ok(Datum::Int8(value));
        }
        let settings = self.plan.settings_at(self.cx.session.transaction_start());
        let session = self.cx.session_for(is_implicit);
        let cx = CallContext { session, ..self.cx.call_context(self.plan, &settings) };
        let result = functions::call(&cx, function, arguments).await?;
        if function.name == "partition_oid" { self.cx.partition_as_read(&cx, arguments, result) } else { Ok(result) }
    }

    async fn call_session_set(
        &mut self,
        function: &Function,
        arguments: &[Datum],
        is_implicit: bool,
    ) -> Result<functions::Rows> {
        self.prepare_for(function).await?;
        let settings = self.plan.settings_at(self.cx.session.transaction_start());
        let cx =
            CallContext { session: self.cx.session_for(is_implicit), ..self.cx.call_context(self.plan, &settings) };
        functions::call_set(&cx, function, arguments, self.cx).await
    }
}
