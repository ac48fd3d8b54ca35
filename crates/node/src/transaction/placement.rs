//! Determines the fragment in which a row belongs or is stored.
//!
//! A row of a derived table is stored with its parent row. To *write* such a row, the transaction takes a key share
//! lock on the parent row. The parent then cannot be deleted, nor moved, because a move deletes it from its fragment.
//! The lookup can therefore be cached ([`LockedParents`]). To *find* an existing row, the transaction's snapshot is
//! enough, because locking the row later reveals whether it has changed. A write confirms the fragment of a locked row.

use super::branches::Branches;
use super::catalog::CatalogView;
use super::foreign_keys::missing_parent_error;
use crate::rows::references::{self, KeyComparison};
use crate::rows::{Describe, identical_rows};
use crate::sites::route;
use atoll_model::{
    ColumnId, ColumnMask, Domain, Error, ErrorKind, ForeignKey, Fragmentation, IndexId, RelationId, Result,
    RowPlacement, Table, Value, hash_values, probes,
};
use atoll_ports::rare_mutex::RareMutex;
use atoll_ports::site::{LockMode, RowChange};
use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

/// Maximum number of cached parent rows. The cache is cleared when it is full, but the locks are retained.
const MAX_CACHED_PARENTS: usize = 100_000;

/// Maximum number of concurrent lookups at other participants.
pub(super) const MAX_CONCURRENT_LOOKUPS: usize = 256;

/// A row change and the fragments that it affects.
#[derive(Clone)]
pub(super) struct PlacedChange {
    pub(super) change: RowChange,
    /// The fragment of the old row.
    pub(super) from: Option<usize>,
    /// The fragment of the new row.
    pub(super) to: Option<usize>,
}

impl PlacedChange {
    /// Returns true if a row only follows its parent to another fragment.
    pub(super) fn is_relocation(&self) -> bool {
        self.from != self.to && matches!(&self.change, RowChange::Update { old, new } if identical_rows(old, new))
    }
}

/// A table, a unique index and a hash of the values.
type ParentKey = (RelationId, Option<IndexId>, u64);

/// A cache of the parent rows that this transaction has found and locked, with their fragments.
#[derive(Default)]
pub(super) struct LockedParents {
    rows: HashMap<ParentKey, Vec<(Vec<Value>, usize)>>,
}

impl LockedParents {
    pub(super) fn get(&self, table: RelationId, index: Option<IndexId>, values: &[&Value]) -> Option<usize> {
        let bucket = self.rows.get(&(table, index, hash_values(values)))?;
        bucket
            .iter()
            .find(|(v, _)| v.iter().zip(values).all(|(a, b)| a.matches(b)))
            .map(|(_, fragment_index)| *fragment_index)
    }

    pub(super) fn put(&mut self, table: RelationId, index: Option<IndexId>, values: &[&Value], fragment_index: usize) {
        if self.rows.len() >= probes::threshold("foreign key: cached parents", 2, MAX_CACHED_PARENTS) {
            self.rows.clear();
        }
        let key = (table, index, hash_values(values));
        self.rows.entry(key).or_default().push((values.iter().map(|v| (*v).clone()).collect(), fragment_index));
    }

    pub(super) fn clear(&mut self) {
        self.rows.clear();
    }

    /// Evicts a table's rows, because some of them are about to change.
    pub(super) fn evict_table(&mut self, table: RelationId) {
        if !self.rows.is_empty() {
            self.rows.retain(|(t, _, _), _| *t != table);
        }
    }
}

/// Finds the fragment of a row.
pub(super) struct Placement<'a> {
    pub(super) parent_cache: &'a RareMutex<LockedParents>,
    pub(super) catalog: CatalogView<'a>,
    pub(super) branches: Branches<'a>,
}

impl Placement<'_> {
    /// Returns the fragment of an existing or prospective row in the transaction's snapshot. Takes no locks.
    pub(super) async fn place_in_snapshot(&self, table: &Arc<Table>, row: &[Value]) -> Result<usize> {
        match table.place(row) {
            RowPlacement::Fragment(fragment_index) => Ok(fragment_index),
            RowPlacement::Nowhere => Err(no_fragment_error(table, row)),
            RowPlacement::WithParent => {
                let (parent, value) = self.parent_of(table, row)?;
                if let Some(fragment_index) = self.parent_cache.lock().get(parent.id, None, &[&*value]) {
                    return Ok(fragment_index);
                }
                for fragment_index in 0..parent.fragments.len() {
                    let replica = route::first_replica(&parent, fragment_index)?;
                    let branch = self.branches.branch_at(replica.site).await?;
                    if branch.get(&replica, std::slice::from_ref(&*value)).await?.is_some() {
                        return Ok(fragment_index);
                    }
                }
                Err(no_parent_error(table, row, &parent))
            }
        }
    }

    /// Returns the fragment to which a row must be written. Locks the parent row if that determines the fragment.
    pub(super) async fn place_for_write(&self, table: &Arc<Table>, row: &[Value]) -> Result<usize> {
        match table.place(row) {
            RowPlacement::Fragment(fragment_index) => Ok(fragment_index),
            RowPlacement::Nowhere => Err(no_fragment_error(table, row)),
            RowPlacement::WithParent => {
                let (parent, value) = self.parent_of(table, row)?;
                let mut fragments: Vec<usize> = (0..parent.fragments.len()).collect();
                self.branches.sort_local_first(&parent, &mut fragments);
                self.locked_parent_alone(&parent, None, &[&*value], fragments)
                    .await?
                    .ok_or_else(|| no_parent_error(table, row, &parent))
            }
        }
    }

    /// Returns the parent of a derived table, and the key of the parent row that `row` references.
    pub(super) fn parent_of<'a>(&self, table: &Table, row: &'a [Value]) -> Result<(Arc<Table>, Cow<'a, Value>)> {
        let Fragmentation::Derived { parent, column, parent_column, .. } = &table.fragmentation else {
            return Err(Error::internal("only a derived table has a parent"));
        };
        let definitions = self.catalog.definitions();
        let parent = definitions
            .tables()
            .get(parent)
            .cloned()
            .ok_or_else(|| Error::internal(format!("the parent of table \"{}\" is missing", table.name)))?;
        let value = table.position(*column).map_or(&Value::Null, |p| &row[p]);
        if value.is_null() {
            return Err(no_fragment_error(table, row));
        }
        let comparison = KeyComparison::of_derivation(&definitions, table, &parent);
        let key = parent.position(*parent_column).and_then(|position| {
            let to = &parent.columns[position].ty;
            match comparison.wrapped_value(0, value, to) {
                Some(wrapped) => references::convert(&wrapped, to).map(|key| Cow::Owned(key.into_owned())),
                None => references::convert(value, to),
            }
        });
        let key = key.ok_or_else(|| no_parent_error(table, row, &parent))?;
        Ok((parent, key))
    }

    /// Finds the parent row with the given unique values in `fragments`, takes a key share lock on it, and returns its
    /// fragment.
    pub(super) async fn locked_parent(
        &self,
        parent: &Arc<Table>,
        index: Option<IndexId>,
        values: &[&Value],
        fragments: impl Iterator<Item = usize>,
    ) -> Result<Option<usize>> {
        if let Some(fragment_index) = self.parent_cache.lock().get(parent.id, index, values) {
            return Ok(Some(fragment_index));
        }
        let Some(owned) = references::convert_all(values.iter().copied(), parent, unique_columns(parent, index)?)
        else {
            return Ok(None);
        };
        let mut parent_fragment = None;
        for fragment_index in fragments {
            let replica = self.branches.parent_replica(parent, fragment_index, &[])?.needing(ColumnMask::NONE);
            let branch = self.branches.branch_at(replica.site).await?;
            if branch.find_unique(&replica, index, &owned, LockMode::KeyShared).await?.is_some() {
                parent_fragment = Some(fragment_index);
                break;
            }
        }
        // The parent table's rows may have moved since the statement began, so check that its definition is still
        // current. The caller's lock on the child table prevents any later move.
        if !self.catalog.sees_newest_catalog() {
            self.catalog.check_searched(parent)?;
        }
        if let Some(fragment_index) = parent_fragment {
            self.parent_cache.lock().put(parent.id, index, values, fragment_index);
        }
        Ok(parent_fragment)
    }

    /// Returns the number of fragments to search together for each of `values` concurrent unique values. The first
    /// error cancels the other lookups, which only embedded sites can do cheaply.
    pub(super) fn fragments_per_search(&self, table: &Table, values: usize) -> usize {
        let definitions = self.catalog.definitions();
        let mut sites = table.fragments.iter().flat_map(|fragment| &fragment.replicas);
        let is_concurrent = self.branches.node.role.term.is_some()
            && table.leaderless().is_none()
            && sites.all(|site| definitions.sites().is_stored_embedded(*site));
        let max_lookups = probes::threshold("unique search: concurrent lookups", 2, MAX_CONCURRENT_LOOKUPS);
        if is_concurrent { (max_lookups / values.max(1)).max(1) } else { 1 }
    }

    /// Like [`Placement::fragments_of_unique`], for a parent row, which is usually in the region of its child. Shared
    /// locks do not conflict with each other, so their order is free.
    pub(super) async fn fragments_of_parent(
        &self,
        parent: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Vec<usize>> {
        let mut fragments = self.fragments_of_unique(parent, index, values).await?;
        if fragments.len() > 1 && parent.is_placed_by_values() {
            self.branches.sort_local_first(parent, &mut fragments);
        }
        Ok(fragments)
    }

    /// Returns the fragments that can contain a row with the given unique values, the most likely first.
    pub(super) async fn fragments_of_unique(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Vec<usize>> {
        let columns = unique_columns(table, index)?;
        if table.fragments.len() > 1 && table.is_fragment_local(columns) {
            let Some(row) = partial_row(table, columns, values) else { return Ok(vec![]) };
            let in_snapshot = match self.place_in_snapshot(table, &row).await {
                Ok(fragment_index) => Some(fragment_index),
                Err(e) if matches!(e.kind(), ErrorKind::CheckViolation | ErrorKind::ForeignKeyViolation) => None,
                Err(e) => return Err(e),
            };
            // A derived row may have moved with its parent since the statement began.
            let is_derived = matches!(table.place(&row), RowPlacement::WithParent);
            let others =
                (0..table.fragments.len()).filter(|fragment_index| is_derived && Some(*fragment_index) != in_snapshot);
            return Ok(in_snapshot.into_iter().chain(others).collect());
        }
        let likely = if table.global_indexes.is_empty() {
            None
        } else {
            Box::pin(self.likely_fragment(table, index, values)).await?
        };
        let others = fragments_by_region(table, columns, values).filter(|position| Some(*position) != likely);
        Ok(likely.into_iter().chain(others).collect())
    }
}

/// Like [`Placement::fragments_of_unique`], without reading any row.
pub(super) fn candidate_fragments(table: &Table, index: Option<IndexId>, values: &[Value]) -> Result<Range<usize>> {
    let columns = unique_columns(table, index)?;
    let all = 0..table.fragments.len();
    if all.len() == 1 {
        return Ok(all);
    }
    if !table.is_fragment_local(columns) {
        return Ok(fragments_by_region(table, columns, values));
    }
    Ok(match partial_row(table, columns, values).map(|row| table.place(&row)) {
        Some(RowPlacement::Fragment(position)) => position..position + 1,
        Some(RowPlacement::WithParent) => all,
        Some(RowPlacement::Nowhere) | None => 0..0,
    })
}

/// Returns fragments that include all rows with these values. If the values name a region, or a partition of a table
/// with shards, the fragments of the others are left out.
pub(super) fn fragments_by_region(table: &Table, columns: &[ColumnId], values: &[Value]) -> Range<usize> {
    let all = 0..table.fragments.len();
    if table.region_column().is_none() && !table.has_shards() {
        return all;
    }
    let Some(values) = references::convert_all(values, table, columns) else { return all };
    let domains = columns.iter().zip(values).map(|(column, value)| (*column, Domain::Values(vec![value])));
    let positions = table.reduce(&domains.collect::<Vec<_>>());
    positions.first().zip(positions.last()).map_or(all, |(first, last)| *first..last + 1)
}

/// Like [`fragments_by_region`], for the rows of `child` that reference these values.
pub(super) fn fragments_of_children(
    child: &Table,
    key: &ForeignKey,
    comparison: KeyComparison,
    values: &[Value],
) -> Range<usize> {
    let columns = key.compared_columns();
    if comparison.is_plain() {
        fragments_by_region(child, columns, values)
    } else {
        fragments_by_region(child, &comparison.plain_columns(columns), &comparison.plain_columns(values))
    }
}

/// Returns a row that has only the values of a fragment-local unique index, which are enough to place it. Returns
/// `None` if no row can have them.
fn partial_row(table: &Table, columns: &[ColumnId], values: &[Value]) -> Option<Vec<Value>> {
    let mut row = vec![Value::Null; table.columns.len()];
    for (column, value) in columns.iter().zip(references::convert_all(values, table, columns)?) {
        row[table.position(*column)?] = value;
    }
    Some(row)
}

/// Returns the columns of a unique index, or of the primary key.
pub(super) fn unique_columns(table: &Table, index: Option<IndexId>) -> Result<&[ColumnId]> {
    match index.map(|id| table.index(id)) {
        None => Ok(&table.key),
        Some(Some(index)) => Ok(&index.columns),
        Some(None) => Err(Error::internal(format!("table \"{}\" has no such index", table.name))),
    }
}

fn no_fragment_error(table: &Table, row: &[Value]) -> Error {
    if let Some(error) = table.unknown_region_error(row) {
        return error;
    }
    let (columns, values): (Vec<_>, Vec<_>) =
        table.fragmentation_positions().into_iter().map(|p| (table.columns[p].id, row[p].clone())).unzip();
    let mut shown = table.clone();
    for column in &mut shown.columns {
        column.name = column.key_expression().unwrap_or(&column.name).to_owned();
    }
    let described = shown.describe(&columns, &values).replacen(")=(", ") = (", 1);
    Error::new(ErrorKind::CheckViolation, format!("no partition of relation \"{}\" found for row", table.name))
        .detail(format!("Partition key of the failing row contains {described}."))
        .table(&table.name)
}

fn no_parent_error(table: &Table, row: &[Value], parent: &Table) -> Error {
    let Fragmentation::Derived { column, .. } = &table.fragmentation else { return no_fragment_error(table, row) };
    let key = table.foreign_keys.iter().find(|k| k.parent == parent.id && k.columns == [*column]);
    let name = key.map_or("", |k| k.name.as_str());
    let value: Vec<Value> = table.position(*column).map(|p| row[p].clone()).into_iter().collect();
    missing_parent_error(table, name, &[*column], &value, parent)
}
