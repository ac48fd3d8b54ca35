//! The evaluator's backend over a transaction.
//!
//! Invariant: ON CONFLICT sees the statement's buffered changes as if they had been written.

use super::batch::Parts;
use super::changes::{self, Change, TableChanges};
use super::plan::RowPlan;
use super::scan::{self, TableScan};
use super::schema::visible_positions;
use super::{RunContext, Usage, functions};
use crate::datums;
use crate::row_id;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, RelationId, Result, Row, Table, Value};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::site::{LockMode, LockWait};
use atoll_sql::algebra::{self, Action, ExprKind, LockStrength, Relation, UniqueKey};
use atoll_sql::catalog::Function;
use atoll_sql::eval::{
    Backend, LockRequest, Locked, MemoryPool, Restriction, RowId, ScanRequest, StoredRow, TableRows, TableSize,
};
use atoll_sql::syntax::tree::Name;
use atoll_sql::types::Datum;
use std::collections::{HashMap, HashSet};

/// The state of one attempt to run a statement.
pub(super) struct TransactionBackend<'a> {
    plan: &'a RowPlan,
    cx: &'a RunContext,
    is_cursor: bool,
    changes: Vec<TableChanges>,
    usage: Usage,
    /// Present if the statement has ON CONFLICT.
    conflicts: Option<Conflicts>,
    /// For each sequence, the allocated values that have not been used yet, with the next one last.
    identities: HashMap<u32, Vec<i64>>,
    fragments_read: usize,
    is_abandoned: bool,
    /// Present for a large query.
    parts: Option<Parts>,
    /// True if the statement has failed because a row has changed since its snapshot.
    pub(super) has_stale_snapshot: bool,
}

#[derive(Default)]
struct Conflicts {
    /// True if the statement has DO UPDATE.
    updates: bool,
    /// The rows that the statement has inserted or updated, by the name of a unique key and their value in it.
    written: HashMap<(Name, Vec<u8>), RowId>,
    /// The stored rows that the statement has updated or deleted.
    replaced: HashSet<(u32, RowId)>,
    /// The stored row that the last lookup found and locked.
    found: Option<(RowId, Row)>,
}

impl<'a> TransactionBackend<'a> {
    pub(super) fn new(plan: &'a RowPlan, cx: &'a RunContext, is_cursor: bool) -> Self {
        let mut conflicts = None;
        for operator in if plan.writes() { plan.algebra.root.operators() } else { Vec::new() } {
            if let Relation::Modify(_, modify) = operator
                && let [(_, Action::Insert(_, Some(clause)))] = modify.actions.as_slice()
            {
                conflicts.get_or_insert_with(Conflicts::default).updates |= clause.update.is_some();
            }
        }
        TransactionBackend {
            plan,
            cx,
            is_cursor,
            changes: plan.targets.iter().map(TableChanges::new).collect(),
            usage: Usage::default(),
            conflicts,
            identities: HashMap::new(),
            fragments_read: 0,
            is_abandoned: false,
            parts: None,
            has_stale_snapshot: false,
        }
    }

    pub(super) fn set_parts(&mut self, parts: Parts) {
        self.fragments_read += parts.fragments();
        self.parts = Some(parts);
    }

    /// Leaves this attempt out of the metrics, because another one follows.
    pub(super) fn abandon(mut self) {
        self.is_abandoned = true;
    }

    /// Locks and writes the changed rows.
    pub(super) async fn finish(&mut self) -> Result<()> {
        let mut is_unchanged = true;
        for table in &mut self.changes {
            is_unchanged &= table.lock(&*self.cx.txn).await?;
        }
        if !is_unchanged {
            return Err(self.stale_snapshot());
        }
        changes::write(std::mem::take(&mut self.changes), &*self.cx.txn, &*self.cx.cluster).await
    }

    fn stale_snapshot(&mut self) -> Error {
        self.has_stale_snapshot = true;
        Error::new(ErrorKind::SerializationFailure, "could not serialize access due to concurrent update")
    }

    fn changes_of(&mut self, table: &algebra::Table) -> Result<&mut TableChanges> {
        let changes = self.changes.iter_mut().find(|changes| changes.table.id.0 == table.oid);
        changes.ok_or_else(|| Error::internal(format!("table \"{}\" is not a target of the statement", table.name)))
    }

    /// Records the unique values of a new row version.
    fn index(&mut self, table: &algebra::Table, id: &RowId, values: &[Datum]) -> Result<()> {
        let Some(conflicts) = &mut self.conflicts else { return Ok(()) };
        for key in &table.unique_keys {
            conflicts.written.extend(unique_value(key, values)?.map(|value| (value, id.clone())));
        }
        Ok(())
    }

    fn change(&mut self, table: &algebra::Table, id: &RowId, assigned: Option<Vec<(usize, Value)>>) -> Result<()> {
        let old = self.conflicts.as_mut().and_then(|conflicts| {
            conflicts.replaced.insert((table.oid, id.clone()));
            conflicts.found.take().filter(|(found, _)| found == id).map(|(_, row)| row)
        });
        self.usage.add(assigned.iter().flatten().map(|(_, value)| value).chain(old.iter().flatten()))?;
        self.changes_of(table)?.changed.push(Change { id: id.clone(), old, assigned });
        Ok(())
    }

    /// Returns the number of values that the VALUES lists of the statement draw from a sequence, or at least 1.
    fn identity_count(&self, sequence: u32) -> usize {
        let mut count = 0;
        for operator in self.plan.algebra.root.operators() {
            if matches!(operator, Relation::Values { .. }) {
                operator.for_each_expr(&mut |value| {
                    value.walk(&mut |expr| count += usize::from(expr.kind == ExprKind::NextIdentity(sequence)));
                });
            }
        }
        count.max(1)
    }
}

impl Drop for TransactionBackend<'_> {
    fn drop(&mut self) {
        if !self.is_abandoned {
            crate::metrics::record_statement(self.fragments_read);
        }
    }
}

#[dyn_async]
impl Backend for TransactionBackend<'_> {
    fn announce(&mut self, table: &algebra::Table, restrictions: &[(usize, Restriction)]) -> Result<()> {
        if self.parts.as_ref().is_some_and(|parts| parts.cover_all_scans) {
            return Ok(());
        }
        let table = self.plan.table(table)?;
        for position in table.reduce(&scan::domains(table, restrictions)) {
            self.cx.txn.site_for_read(&FragmentRef { table: table.clone(), position });
        }
        Ok(())
    }

    fn size(&self, table: &algebra::Table) -> TableSize {
        self.plan.table(table).map(|table| scan::size(&*self.cx.cluster, table)).unwrap_or_default()
    }

    fn scan(&mut self, request: ScanRequest<'_>) -> Result<Box<dyn TableRows>> {
        let (table, is_eager) = (self.plan.table(request.table)?, self.is_cursor && self.plan.reads_before_locking());
        let scan = TableScan::start(&self.cx.txn, &*self.cx.cluster, table, &request, is_eager);
        self.fragments_read += scan.fragments;
        Ok(Box::new(scan))
    }

    fn compute(&mut self, relation: &Relation) -> Option<(Vec<algebra::ColumnId>, Box<dyn TableRows>)> {
        self.parts.as_mut()?.start(relation, self.cx)
    }

    fn memory_pool(&self) -> Option<Box<dyn MemoryPool>> {
        self.parts.is_some().then(|| self.cx.engine.reserve_memory())
    }

    async fn find_conflict(
        &mut self,
        table: &algebra::Table,
        key: &UniqueKey,
        row: &[Datum],
    ) -> Result<Option<StoredRow>> {
        let (Some(conflicts), Some(value)) = (&mut self.conflicts, unique_value(key, row)?) else { return Ok(None) };
        if let Some(id) = conflicts.written.get(&value) {
            // The evaluator skips or rejects a row that it has written, so it needs no values.
            return Ok(Some(StoredRow { id: Some(id.clone()), values: Vec::new() }));
        }
        let stored = self.plan.table(table)?;
        let positions = visible_positions(stored);
        let values = key.columns.iter().map(|at| datums::to_stored(&row[*at], &stored.columns[positions[*at]].ty));
        let values = values.collect::<Result<Vec<_>>>()?;
        let index = stored.indexes.iter().find(|index| !key.primary && index.name == key.name).map(|index| index.id);
        let found = crate::dml::find_conflict(&*self.cx.txn, stored, index, &values, conflicts.updates).await?;
        let Some((position, found)) = found else { return Ok(None) };
        let id = row_id::encode(position, &stored.key_of(&found))?;
        if conflicts.replaced.contains(&(table.oid, id.clone())) {
            return Ok(None);
        }
        let values = visible_values(stored, found.clone())?;
        conflicts.found = Some((id.clone(), found));
        Ok(Some(StoredRow { id: Some(id), values }))
    }

    fn insert(&mut self, table: &algebra::Table, values: Vec<Datum>) -> Result<RowId> {
        let mut visible = values.iter();
        let row = self.plan.table(table)?.columns.iter().map(|column| {
            match (!column.hidden).then(|| visible.next()).flatten() {
                Some(value) => datums::to_stored(value, &column.ty),
                None => Ok(Value::Null),
            }
        });
        let row = row.collect::<Result<Row>>()?;
        self.usage.add(&row)?;
        let inserted = &mut self.changes_of(table)?.inserted;
        inserted.push(row);
        let id = row_id::unwritten(inserted.len())?;
        self.index(table, &id, &values).map(|()| id)
    }

    fn update(&mut self, table: &algebra::Table, id: &RowId, values: Vec<Datum>, assigned: &[usize]) -> Result<()> {
        let stored = self.plan.table(table)?;
        let positions = visible_positions(stored);
        let assigned = assigned.iter().map(|at| {
            datums::to_stored(&values[*at], &stored.columns[positions[*at]].ty).map(|value| (positions[*at], value))
        });
        self.change(table, id, Some(assigned.collect::<Result<_>>()?))?;
        self.index(table, id, &values)
    }

    fn delete(&mut self, table: &algebra::Table, id: &RowId) -> Result<()> {
        self.change(table, id, None)
    }

    async fn lock(&mut self, table: &algebra::Table, id: &RowId, request: LockRequest) -> Result<Locked> {
        let table = self.plan.table(table)?;
        let (position, key) = row_id::locate(id, table, &*self.cx.txn).await?;
        let mode = match request.strength {
            LockStrength::KeyShare => LockMode::KeyShared,
            LockStrength::Share => LockMode::Shared,
            LockStrength::NoKeyUpdate => LockMode::NoKeyExclusive,
            LockStrength::Update => LockMode::Exclusive,
        };
        let wait = match request.wait {
            algebra::LockWait::Block => LockWait::Wait,
            algebra::LockWait::SkipLocked => LockWait::SkipLocked,
            algebra::LockWait::NoWait => LockWait::NoWait,
        };
        let fragment = FragmentRef { table: table.clone(), position };
        let locked = self.cx.txn.lock(&fragment, &[key], mode, wait).await?.pop();
        let Some(locked) = locked.filter(|locked| locked.locked) else { return Ok(Locked::Skipped) };
        // Later statements have renewed the snapshot that `changed` refers to.
        let outlives_snapshot = self.is_cursor && request.accepts_change;
        match locked.row {
            Some(_) if !locked.changed && !outlives_snapshot => Ok(Locked::Unchanged),
            Some(row) if request.accepts_change => visible_values(table, row).map(Locked::Changed),
            None if self.is_cursor || wait == LockWait::SkipLocked => Ok(Locked::Skipped),
            // A row that is missing may have moved to another key or fragment, where a new snapshot finds it.
            _ => Err(self.stale_snapshot()),
        }
    }

    async fn next_identity(&mut self, sequence: u32) -> Result<i64> {
        let id = RelationId(sequence);
        if self.identities.get(&sequence).is_none_or(Vec::is_empty) {
            let count = if self.identities.contains_key(&sequence) { 1 } else { self.identity_count(sequence) };
            let first = self.cx.cluster.sequences().next_values(id, count as u32).await?;
            let increment = self.plan.catalog.sequences.get(&id).map_or(1, |sequence| sequence.increment);
            self.identities.insert(sequence, (0..count as i64).rev().map(|nth| first + nth * increment).collect());
        }
        let value = self.identities.get_mut(&sequence).and_then(Vec::pop);
        let value = value.ok_or_else(|| Error::internal("no sequence value was allocated"))?;
        self.cx.session.record_sequence_value(id, value);
        Ok(value)
    }

    async fn call_session_function(&mut self, function: &Function, arguments: &[Datum]) -> Result<Datum> {
        functions::call(self.plan, &*self.cx.session, function, arguments).await
    }
}

/// Returns what identifies a row's value in a unique key, or `None` if a part is NULL.
fn unique_value(key: &UniqueKey, row: &[Datum]) -> Result<Option<(Name, Vec<u8>)>> {
    let mut bytes = Vec::new();
    for value in key.columns.iter().map(|at| &row[*at]) {
        if value.is_null() {
            return Ok(None);
        }
        value.append_key(&mut bytes)?;
    }
    Ok(Some((key.name.clone(), bytes)))
}

fn visible_values(table: &Table, row: Row) -> Result<Vec<Datum>> {
    let visible = row.into_iter().zip(&table.columns).filter(|(_, column)| !column.hidden);
    visible.map(|(value, column)| datums::from_stored(value, &column.ty)).collect()
}
