//! Adopted replicas, which are existing tables of an external database: validation on adoption, and TRUNCATE.
//!
//! Invariant: when a fragment with an adopted replica enters the catalog, every row of the adopted table is within the
//! fragment's bounds, and none has the same unique key as a row in another fragment. Clients that bypass Atoll can
//! break this later, because the site does not lock them out.
//! Tests: `rejects_adoption_of_rows_outside_fragment_bounds`, `rejects_adoption_with_unique_value_in_another_fragment`.

use super::storage::StorageChange;
use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::rows::misplaced::find_misplaced;
use crate::rows::{Describe, compare_keys};
use crate::sites::route;
use crate::transaction::branches::Branches;
use crate::transaction::usage::Usage;
use atoll_model::{
    Catalog, CatalogCommand, ColumnId, Error, ErrorKind, IndexId, RelationName, Result, SqlType, Table, Value,
};
use atoll_ports::site::Misplaced;
use futures::{Stream, TryStreamExt as _};
use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;

/// Validates or empties adopted tables.
pub(crate) struct Adoption<'a> {
    pub(in crate::transaction) branches: Branches<'a>,
    pub(in crate::transaction) usage: Usage<'a>,
    pub(in crate::transaction) storage: StorageChange<'a>,
}

impl Adoption<'_> {
    /// Validates the rows of the replicas that a command adopts, or deletes the rows of adopted replicas that it
    /// truncates.
    pub(super) async fn process_adopted_replicas(
        &self,
        previous: &IndexedCatalog,
        next: &Arc<Catalog>,
        command: &CatalogCommand,
    ) -> Result<()> {
        if let CatalogCommand::Truncate { tables, .. } = command {
            return self.clear_adopted(next, tables).await;
        }
        for (id, table) in next.tables().updated_since(previous.tables()) {
            let old = previous.tables().get(id);
            for (fragment_index, fragment) in table.fragments.iter().enumerate() {
                if old.is_some_and(|old| old.fragments.iter().any(|f| f.id == fragment.id)) {
                    continue;
                }
                for site in fragment.adopted.keys() {
                    let replica = route::replica(table, fragment_index, *site)?;
                    let branch = self.branches.branch_at(*site).await?;
                    // In `ReadCommitted`, take a new snapshot to see the latest commits.
                    branch.begin_statement();
                    if let Some(misplaced) = find_misplaced(&replica, &*branch, None).await? {
                        return Err(misplaced_rows_error(table, fragment_index, &misplaced));
                    }
                    self.check_unique_against_other_fragments(table, fragment_index).await?;
                }
            }
        }
        Ok(())
    }

    async fn clear_adopted(&self, catalog: &Catalog, tables: &[RelationName]) -> Result<()> {
        for (table, partition) in tables.iter().filter_map(|name| catalog.relation(name)) {
            for fragment_index in table.positions_within(partition) {
                let fragment = &table.fragments[fragment_index];
                self.usage.record_write(fragment);
                for site in fragment.adopted.keys() {
                    self.branches.branch_at(*site).await?.clear(&route::replica(table, fragment_index, *site)?).await?;
                }
            }
        }
        Ok(())
    }

    /// Checks that none of a fragment's unique values exists in another fragment of the table.
    async fn check_unique_against_other_fragments(&self, table: &Arc<Table>, fragment_index: usize) -> Result<()> {
        let key = table.primary_key.as_deref().map(|name| (None, name, &table.key));
        let indexes = table.indexes.iter().filter(|i| i.unique).map(|i| (Some(i.id), i.name.as_str(), &i.columns));
        for (index, name, columns) in key.into_iter().chain(indexes) {
            if table.is_fragment_local(columns) {
                continue;
            }
            for other in (0..table.fragments.len()).filter(|other| *other != fragment_index) {
                if let Some(values) = self.common_value(table, index, columns, [fragment_index, other]).await? {
                    return Err(Error::new(
                        ErrorKind::UniqueViolation,
                        format!("duplicate key value violates unique constraint \"{name}\""),
                    )
                    .detail(format!(
                        "Key {} already exists in fragment \"{}\".",
                        table.describe(columns, &values),
                        table.fragments[other].name
                    ))
                    .constraint(name)
                    .table(&table.name));
                }
            }
        }
        Ok(())
    }

    /// Returns an index value that both fragments contain, found by merging their scans in index order.
    async fn common_value(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        columns: &[ColumnId],
        fragments: [usize; 2],
    ) -> Result<Option<Vec<Value>>> {
        let positions: Vec<usize> = columns.iter().filter_map(|c| table.position(*c)).collect();
        // Sites may sort these types differently.
        if positions.iter().any(|p| matches!(table.columns[*p].ty.base(), SqlType::Jsonb | SqlType::Array(_))) {
            return Err(Error::unsupported(
                "adopting rows is not supported when a unique jsonb or array value must be checked across fragments",
            )
            .hint("Fragment the table by these columns."));
        }
        let [a, b] = fragments;
        let mut a = SortedValues::new(self.storage.stored_columns(table, a, index, &positions).await?);
        let mut b = SortedValues::new(self.storage.stored_columns(table, b, index, &positions).await?);
        let mut left = b.next().await?;
        let mut right = None;
        if left.is_some() {
            right = a.next().await?;
        }
        while let (Some(l), Some(r)) = (&left, &right) {
            match compare_keys(l, r) {
                Ordering::Equal => return Ok(left),
                Ordering::Less => left = b.next().await?,
                Ordering::Greater => right = a.next().await?,
            }
        }
        Ok(None)
    }
}

fn misplaced_rows_error(table: &Table, fragment_index: usize, misplaced: &Misplaced) -> Error {
    let fragment = &table.fragments[fragment_index];
    let columns = |positions: &[usize]| -> Vec<ColumnId> { positions.iter().map(|p| table.columns[*p].id).collect() };
    let key = table.describe(&table.key, &misplaced.key);
    let fragmentation_key = table.describe(&columns(&table.fragmentation_positions()), &misplaced.fragmentation_key);
    let (rows, do_not, them) = if misplaced.rows == 1 { ("row", "does not", "it") } else { ("rows", "do not", "them") };
    Error::new(
        ErrorKind::CheckViolation,
        format!("{} {rows} of the adopted table {do_not} belong to fragment \"{}\"", misplaced.rows, fragment.name),
    )
    .detail(format!("One such row has key {key} and {fragmentation_key}."))
    .hint(format!("Move {them} in the site's database, or declare different bounds."))
    .table(&table.name)
}

/// Iterates over sorted values, skipping those that contain NULL and therefore cannot conflict.
struct SortedValues<S> {
    chunks: S,
    buffer: VecDeque<Vec<Value>>,
}

impl<S: Stream<Item = Result<Vec<Vec<Value>>>> + Unpin> SortedValues<S> {
    fn new(chunks: S) -> Self {
        SortedValues { chunks, buffer: VecDeque::new() }
    }

    async fn next(&mut self) -> Result<Option<Vec<Value>>> {
        loop {
            while let Some(values) = self.buffer.pop_front() {
                if !values.iter().any(Value::is_null) {
                    return Ok(Some(values));
                }
            }
            match self.chunks.try_next().await? {
                Some(chunk) => self.buffer = chunk.into(),
                None => return Ok(None),
            }
        }
    }
}
