//! Finds the row with which a row of INSERT … ON CONFLICT conflicts.
//!
//! Invariants:
//! - A lookup sees the statement's buffered changes as if they had been written.
//! - A lookup that finds no row locks its values, so no other transaction can create a conflict before the write.
//! - Above READ COMMITTED, a conflict with a row that is newer than the snapshot fails with 40001.

use super::computed::{self, Computer};
use super::prefetched::Prefetched;
use crate::row::bound::plan::RowPlan;
use crate::row::state::context::RunContext;
use crate::row::tables::stored_table::StoredTable;
use crate::{datums, row_id};
use atoll_model::{ColumnMask, Exclusion, Index, RelationId, Result, Row, Table, Value, hash_values};
use atoll_ports::cluster::{Cluster, OnConflict, Transaction, UniqueLookup};
use atoll_ports::site::{Isolation, LockMode, LockWait};
use atoll_ports::spool::{self, Codec, Flags, Rows, SpillMap, Spool};
use atoll_sql::algebra::{self, UniqueKey};
use atoll_sql::eval::{RowId, StoredRow};
use atoll_sql::types::{Datum, ExactFormat};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The capacity for the value of a unique key, which suffices for most.
const UNIQUE_VALUE_BYTES: usize = 64;

type BufferedRow = (RowId, Arc<Row>);

enum Conflict {
    Buffered(RowId),
    /// The position of the fragment, and a row that an exclusion constraint has found.
    Excluding((usize, Row)),
    /// The same for a row that has all the locks that it needs.
    Locked((usize, Row)),
}

pub(crate) struct Conflicts {
    action: OnConflict,
    /// The positions that are needed in a conflicting row.
    needed: ColumnMask,
    /// The rows that the statement has inserted or updated, by their table, a unique key and their value in it.
    written: SpillMap<Vec<u8>, RowIds>,
    /// The same rows for indexes with hidden columns, by their table and their [`bucket`].
    buckets: SpillMap<[u8; 8], Buckets>,
    /// The rows that are not in `buckets` yet, by their table.
    uncomputed: BTreeMap<u32, Spool<UncomputedRows>>,
    /// The stored rows that the statement has updated or deleted.
    replaced: SpillMap<RowId, Flags>,
    /// The stored row that the last lookup found and locked.
    found: Option<(RowId, Row)>,
    prefetched: Prefetched,
    /// The last table for which [`Conflicts::is_remote`] was called, and the result.
    remote: Option<(RelationId, bool)>,
}

impl Conflicts {
    pub(crate) fn new(updates: bool, needed: ColumnMask) -> Self {
        Conflicts {
            action: if updates { OnConflict::Update } else { OnConflict::Skip },
            needed,
            written: SpillMap::default(),
            buckets: SpillMap::default(),
            uncomputed: BTreeMap::new(),
            replaced: SpillMap::default(),
            found: None,
            prefetched: Prefetched::default(),
            remote: None,
        }
    }

    /// Records a row that the statement has inserted or updated.
    pub(crate) fn record_new_version(
        &mut self,
        table: &algebra::Table,
        id: &RowId,
        values: &[Datum],
        cx: &RunContext,
    ) -> Result<()> {
        if table.unique_keys.iter().any(|key| table.computed.index(&key.name).is_some()) {
            self.uncomputed.entry(table.oid).or_default().push((id.clone(), values.to_vec()), cx)?;
        }
        for key in &table.unique_keys {
            if let Some(value) = unique_value(key, values)? {
                self.written.insert((table.oid, value), id.clone(), cx)?;
            }
        }
        Ok(())
    }

    /// Records a stored row that the statement updates or deletes. Returns it if the last lookup has locked it.
    pub(crate) fn record_old_version(
        &mut self,
        table: &algebra::Table,
        id: &RowId,
        cx: &RunContext,
    ) -> Result<Option<Row>> {
        self.replaced.insert((table.oid, id.clone()), true, cx)?;
        Ok(self.found.take().filter(|(found, _)| found == id).map(|(_, row)| row))
    }

    /// Returns true if a lookup in a table can need a request to another node.
    pub(crate) fn is_remote(&mut self, table: &Table, cluster: &dyn Cluster) -> bool {
        if self.remote.is_none_or(|(id, _)| id != table.id) {
            let mut sites = table.fragments.iter().flat_map(|fragment| &fragment.replicas);
            let is_remote = cluster.term() != 0 && sites.any(|site| cluster.sites().supports_query_pushdown(*site));
            self.remote = Some((table.id, is_remote));
        }
        self.remote == Some((table.id, true))
    }

    /// Makes the lookups of [`Conflicts::find`] for several rows and keys together, if that saves round trips.
    pub(crate) async fn prefetch(
        &mut self,
        plan: &RowPlan,
        cx: &RunContext,
        stored: &StoredTable,
        keys: &[&UniqueKey],
        rows: &[Vec<Datum>],
    ) -> Result<()> {
        let table = &stored.table;
        self.prefetched.revalidate(cx.nesting.writes());
        if rows.len() > 1 {
            self.prefetched.clear();
        }
        let mut lookups: Vec<UniqueLookup> = Vec::new();
        for key in keys {
            let index = table.indexes.iter().find(|index| index.name == key.name);
            let id = index.map(|index| index.id);
            // A row whose values cannot be computed fails in its turn.
            for values in lookup_values(plan, cx, stored, key, index, rows).await.unwrap_or_default() {
                if self.prefetched.get(table.id, id, &values).is_none() {
                    lookups.push((id, values));
                }
            }
        }
        if !lookups.is_empty()
            && let Some(found) = cx.txn.try_find_unique(table, &lookups, self.action, self.needed).await?
        {
            lookups.into_iter().zip(found).for_each(|(lookup, found)| self.prefetched.insert(table.id, lookup, found));
        }
        Ok(())
    }

    /// Returns the lock for a row that an exclusion constraint has found. Above READ COMMITTED, it rejects a version
    /// that the snapshot does not see.
    fn excluding_row_lock(&self, txn: &dyn Transaction) -> Option<LockMode> {
        match self.action {
            OnConflict::Skip => (txn.options().isolation != Isolation::ReadCommitted).then_some(LockMode::KeyShared),
            OnConflict::Update => Some(LockMode::NoKeyExclusive),
        }
    }

    /// Returns the latest row that conflicts with `row` under `key`.
    pub(crate) async fn find(
        &mut self,
        plan: &RowPlan,
        cx: &RunContext,
        stored: &StoredTable,
        key: &UniqueKey,
        row: &[Datum],
    ) -> Result<Option<StoredRow>> {
        let table = &stored.table;
        let txn = &*cx.txn;
        let index = table.indexes.iter().find(|index| index.name == key.name);
        self.prefetched.revalidate(cx.nesting.writes());
        let conflict = match index.filter(|index| !index.hidden.is_empty()) {
            Some(index) => Box::pin(self.find_computed(plan, cx, stored, index, row)).await?,
            None => self.find_plain(txn, stored, key, index, row).await?,
        };
        let ((position, mut found), row_lock) = match conflict {
            None => return Ok(None),
            // The evaluator skips or rejects a row that it has written, so it needs no values.
            Some(Conflict::Buffered(id)) => return Ok(Some(StoredRow { id: Some(id), values: Vec::new() })),
            Some(Conflict::Excluding(found)) => (found, self.excluding_row_lock(txn)),
            Some(Conflict::Locked(found)) => (found, None),
        };
        let keys = [table.key_of(&found)];
        if let Some(mode) = row_lock {
            let mut locked = txn.lock(&stored.fragment(position), &keys, mode, LockWait::Wait, self.needed).await?;
            let Some(latest) = locked.pop().and_then(|locked| locked.row) else { return Ok(None) };
            found = latest;
        }
        let id = row_id::encode(position, &keys[0])?;
        if self.replaced.get(&(table.id.0, id.clone()))?.is_some() {
            return Ok(None);
        }
        let values = stored.to_datums(found.clone())?;
        self.found = Some((id.clone(), found));
        Ok(Some(StoredRow { id: Some(id), values }))
    }

    async fn find_plain(
        &self,
        txn: &dyn Transaction,
        stored: &StoredTable,
        key: &UniqueKey,
        index: Option<&Index>,
        row: &[Datum],
    ) -> Result<Option<Conflict>> {
        let Some(value) = unique_value(key, row)? else { return Ok(None) };
        if let Some(id) = self.written.get(&(stored.table.id.0, value))? {
            return Ok(Some(Conflict::Buffered(id)));
        }
        self.find_stored(txn, &stored.table, index, &stored_values(stored, key, row)?).await
    }

    async fn find_stored(
        &self,
        txn: &dyn Transaction,
        table: &Arc<Table>,
        index: Option<&Index>,
        values: &[Value],
    ) -> Result<Option<Conflict>> {
        let id = index.map(|index| index.id);
        let found = match self.prefetched.get(table.id, id, values) {
            Some(found) => found.clone(),
            None => txn.find_conflict(table, id, values, self.action, self.needed).await?,
        };
        Ok(found.map(Conflict::Locked))
    }

    async fn find_computed(
        &mut self,
        plan: &RowPlan,
        cx: &RunContext,
        stored: &StoredTable,
        index: &Index,
        row: &[Datum],
    ) -> Result<Option<Conflict>> {
        let table = &stored.table;
        for written in self.uncomputed.remove(&table.id.0).unwrap_or_default() {
            let (id, values) = written?;
            let mut row = stored.to_row(&values)?;
            computed::fill_hidden(plan, cx, table, std::slice::from_mut(&mut row)).await?;
            let row = Arc::new(row);
            for index in table.indexes.iter().filter(|index| index.unique && !index.hidden.is_empty()) {
                let Some(values) = equal_values(table, index, &row) else { continue };
                let key = bucket(table, index, &values);
                let mut rows = self.buckets.take(&key)?.unwrap_or_default();
                rows.push((id.clone(), row.clone()));
                self.buckets.insert(key, rows, cx)?;
            }
        }
        let mut row = stored.to_row(row)?;
        Computer::new(plan, cx, table)?.fill(std::slice::from_ref(index), std::slice::from_mut(&mut row)).await?;
        let Some(values) = equal_values(table, index, &row) else { return Ok(None) };
        let exclusion = Exclusion::of(table, index);
        let is_equal = |other: Vec<Value>| other.iter().zip(&values).all(|(a, b)| a.matches(b));
        let conflicts = |other: &Row| match &exclusion {
            Some(exclusion) => exclusion.conflicts(&row, other),
            None => equal_values(table, index, other).is_some_and(is_equal),
        };
        let buffered = self.buckets.get(&bucket(table, index, &values))?;
        if let Some((id, _)) = buffered.into_iter().flatten().find(|(_, other)| conflicts(other)) {
            return Ok(Some(Conflict::Buffered(id)));
        }
        match &exclusion {
            Some(exclusion) => Ok(cx.txn.find_excluding(table, exclusion, &row).await?.map(Conflict::Excluding)),
            None => self.find_stored(&*cx.txn, table, Some(index), &values).await,
        }
    }
}

/// Returns the values that [`Conflicts::find`] looks up in a unique index, for each row that can conflict.
async fn lookup_values(
    plan: &RowPlan,
    cx: &RunContext,
    stored: &StoredTable,
    key: &UniqueKey,
    index: Option<&Index>,
    rows: &[Vec<Datum>],
) -> Result<Vec<Vec<Value>>> {
    let table = &stored.table;
    let Some(index) = index.filter(|index| !index.hidden.is_empty()) else {
        let has_values =
            |row: &&Vec<Datum>| key.columns.iter().all(|at| row.get(*at).is_some_and(|own| !own.is_null()));
        return rows.iter().filter(has_values).map(|row| stored_values(stored, key, row)).collect();
    };
    if Exclusion::of(table, index).is_some() {
        return Ok(Vec::new());
    }
    let mut rows = rows.iter().map(|row| stored.to_row(row)).collect::<Result<Vec<_>>>()?;
    Computer::new(plan, cx, table)?.fill(std::slice::from_ref(index), &mut rows).await?;
    Ok(rows.iter().filter_map(|row| equal_values(table, index, row)).collect())
}

fn stored_values(stored: &StoredTable, key: &UniqueKey, row: &[Datum]) -> Result<Vec<Value>> {
    key.columns.iter().map(|at| datums::to_stored(&row[*at], &stored.column(*at).ty)).collect()
}

/// Returns the values that a conflicting row has too, or `None` if no row can conflict.
fn equal_values(table: &Table, index: &Index, row: &Row) -> Option<Vec<Value>> {
    let value = |id| Some(row[table.position(id)?].clone()).filter(|value| !value.is_null());
    match Exclusion::of(table, index) {
        Some(exclusion) => exclusion.applies_to(row).then(|| exclusion.prefix(row)),
        None => index.columns.iter().copied().map(value).collect(),
    }
}

/// Returns a key that is the same for the rows with [`equal_values`].
fn bucket(table: &Table, index: &Index, values: &[Value]) -> (u32, [u8; 8]) {
    let hash = hash_values(&values.iter().collect::<Vec<_>>()) ^ u64::from(index.id.0);
    (table.id.0, hash.to_be_bytes())
}

/// Returns what identifies a row's value in a unique key, or `None` if a part is NULL.
fn unique_value(key: &UniqueKey, row: &[Datum]) -> Result<Option<Vec<u8>>> {
    let mut values = key.columns.iter().map(|at| &row[*at]);
    if values.clone().any(Datum::is_null) {
        return Ok(None);
    }
    let mut bytes = Vec::with_capacity(UNIQUE_VALUE_BYTES);
    spool::encode(key.name.as_str(), &mut bytes)?;
    values.try_for_each(|value| value.append_key(&mut bytes))?;
    Ok(Some(bytes))
}

#[derive(Clone, Default)]
struct RowIds;

impl Codec for RowIds {
    type Item = RowId;

    fn size(id: &RowId) -> usize {
        size_of::<RowId>() + id.len()
    }

    fn encode(&mut self, id: &RowId, out: &mut Vec<u8>) -> Result<()> {
        out.extend_from_slice(id);
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<RowId> {
        Ok(bytes.into())
    }
}

#[derive(Clone, Default)]
struct Buckets;

impl Codec for Buckets {
    type Item = Vec<BufferedRow>;

    fn size(rows: &Vec<BufferedRow>) -> usize {
        // The first row stands for all, because each addition asks for the size again.
        rows.len() * rows.first().map_or(0, |(id, row)| RowIds::size(id) + Rows::size(row))
    }

    fn encode(&mut self, rows: &Vec<BufferedRow>, out: &mut Vec<u8>) -> Result<()> {
        spool::encode(rows, out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<Vec<BufferedRow>> {
        spool::decode(&mut bytes)
    }
}

#[derive(Clone, Default)]
struct UncomputedRows(ExactFormat);

impl Codec for UncomputedRows {
    type Item = (RowId, Vec<Datum>);

    fn size((id, values): &(RowId, Vec<Datum>)) -> usize {
        RowIds::size(id) + values.iter().map(Datum::memory_size).sum::<usize>()
    }

    fn encode(&mut self, (id, values): &(RowId, Vec<Datum>), out: &mut Vec<u8>) -> Result<()> {
        self.0.encode(values, out);
        out.extend_from_slice(id);
        Ok(())
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<(RowId, Vec<Datum>)> {
        let values = self.0.decode(&mut bytes)?;
        Ok((bytes.into(), values))
    }
}
