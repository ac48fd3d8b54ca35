//! Enforces exclusion constraints and deferrable unique constraints.
//!
//! A writer locks the [prefix](Exclusion::prefix) of its row, and then compares the row with all others that have this
//! prefix, both in its own view and in the latest committed state.
//!
//! A guard column, which is always NULL, makes the B-tree a unique index in which no two entries collide. Every engine
//! can therefore lock the prefix by looking up an entry that no row has. The comparison needs only bytes, so it also
//! covers cascades and the checks that are deferred to the commit.
//!
//! Invariant: the lock is held until the transaction ends. Of two transactions with conflicting rows, the second one
//! therefore sees the row of the first. Test: `random_scenarios_keep_all_guarantees`.

use super::MAX_CONCURRENT_LOOKUPS;
use crate::rows::{self, Describe, Key};
use crate::sites::route;
use crate::transaction::foreign_keys::SCAN_BATCH_ROWS;
use crate::transaction::row_locks::RowLocker;
use crate::transaction::truncation::has_only_truncated;
use atoll_model::{
    Catalog, ColumnId, ColumnMask, Error, ErrorKind, Exclusion, FragmentId, Fragmentation, Result, Row, SqlType, Table,
    Value,
};
use atoll_ports::join::join_all;
use atoll_ports::site::{Branch, BranchOptions, Isolation, KeyRange, LockMode, LockWait, Replica, ScanRequest};
use atoll_ports::spool::{Codec as _, Rows, Spool};
use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

/// A row that is to be checked.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct NewRow {
    /// `None` if the row has not been written.
    fragment: Option<FragmentId>,
    /// Has only the key and the constraint's operands.
    values: Row,
}

impl NewRow {
    /// Returns the row that a change writes, unless it cannot cause a conflict.
    pub(super) fn of_change(
        table: &Table,
        exclusion: &Exclusion<'_>,
        (old, new): (Option<&Row>, &Row),
        fragment_index: usize,
    ) -> Option<NewRow> {
        let positions = needed_positions(table, exclusion);
        // A deferred check finds its row by the key and the fragment, so it must follow a change of either.
        let is_unchanged =
            |old: &Row| positions.iter().chain(&table.placement_positions()).all(|at| old[*at] == new[*at]);
        let may_move_with_parent = matches!(table.fragmentation, Fragmentation::Derived { .. });
        if !exclusion.applies_to(new)
            || old.is_some_and(|old| is_unchanged(old) && !(may_move_with_parent && rows::identical_rows(old, new)))
        {
            return None;
        }
        let mut values = vec![Value::Null; new.len()];
        positions.iter().for_each(|at| values[*at] = new[*at].clone());
        Some(NewRow { fragment: Some(table.fragments[fragment_index].id), values })
    }

    pub(super) fn bytes(&self) -> usize {
        Rows::size(&self.values)
    }

    /// Converts the row to a later definition of its table.
    pub(super) fn converted(&self, from: &Table, to: &Table) -> NewRow {
        let value = |id| from.position(id).map_or(Value::Null, |at| self.values[at].clone());
        NewRow { fragment: self.fragment, values: to.columns.iter().map(|column| value(column.id)).collect() }
    }

    /// Returns the table that has the row's fragment now. A rebuilt table takes over those of its staging table.
    pub(super) fn current_table<'c>(&self, written: &Table, catalog: &'c Catalog) -> Option<&'c Arc<Table>> {
        let fragment = self.fragment?;
        match catalog.tables().get(&written.id) {
            Some(table) => table.fragment_position(fragment).map(|_| table),
            None => catalog.placement().fragment_by_id(fragment).map(|(table, _)| table),
        }
    }
}

/// The new rows with one prefix.
struct Group {
    prefix: Vec<Value>,
    rows: Vec<NewRow>,
    /// The fragments that can have the prefix.
    fragments: Vec<usize>,
}

/// A group, and the keys of the rows that may conflict with it.
type Suspects<'g> = (&'g Group, Spool<Rows>);

/// A new row, and the row that it conflicts with.
struct Conflict {
    new: Row,
    fragment_index: usize,
    existing: Row,
}

/// Searches for the conflicts under one constraint.
pub(in crate::transaction) struct ConflictSearch<'a> {
    pub(in crate::transaction) row_locks: RowLocker<'a>,
    pub(in crate::transaction) table: &'a Arc<Table>,
    pub(in crate::transaction) exclusion: &'a Exclusion<'a>,
}

impl ConflictSearch<'_> {
    /// Checks rows that have been written.
    pub(super) async fn check(&self, rows: Vec<NewRow>) -> Result<()> {
        self.first_conflict(rows).await?.map_or(Ok(()), |conflict| Err(self.violation(&conflict)))
    }

    /// Returns true if [`ConflictSearch::check`] would reject the rows.
    pub(super) async fn has_conflict(&self, rows: Vec<NewRow>) -> Result<bool> {
        Ok(self.first_conflict(rows).await?.is_some())
    }

    /// Returns a stored row that `row` would conflict with, and the position of its fragment.
    pub(in crate::transaction) async fn find(&self, row: &[Value]) -> Result<Option<(usize, Row)>> {
        let conflict = self.first_conflict(vec![NewRow { fragment: None, values: row.to_vec() }]).await?;
        Ok(conflict.map(|conflict| (conflict.fragment_index, conflict.existing)))
    }

    async fn first_conflict(&self, rows: Vec<NewRow>) -> Result<Option<Conflict>> {
        let table = self.table;
        let node = self.row_locks.node;
        // A transaction that has altered the table has locked out all other writers, unless it has only truncated.
        let committed = node.catalog.current.load().tables().get(&table.id).cloned();
        let shared = committed.filter(|own| own == table || has_only_truncated(own, table));
        let groups = self.groups(rows).await?;
        for groups in groups.chunks(MAX_CONCURRENT_LOOKUPS) {
            if shared.is_some() {
                self.lock(groups).await?;
            }
            for fragment_index in 0..table.fragments.len() {
                let groups: Vec<_> = groups.iter().filter(|group| group.fragments.contains(&fragment_index)).collect();
                let id = table.fragments[fragment_index].id;
                let is_shared =
                    !groups.is_empty() && shared.as_ref().is_some_and(|own| own.fragment_position(id).is_some());
                for (group, keys) in self.suspects(fragment_index, &groups, is_shared).await? {
                    for key in keys {
                        if let Some(conflict) = self.confirm(group, fragment_index, key?).await? {
                            return Ok(Some(conflict));
                        }
                    }
                }
            }
        }
        Ok(None)
    }

    async fn groups(&self, rows: Vec<NewRow>) -> Result<Vec<Group>> {
        let mut rows: Vec<_> = rows.into_iter().map(|row| (self.exclusion.prefix(&row.values), row)).collect();
        rows.sort_by(|(a, _), (b, _)| rows::compare_keys(a, b));
        let mut groups: Vec<Group> = vec![];
        for (prefix, row) in rows {
            if let Some(group) = groups.last_mut().filter(|group| rows::same_values(&group.prefix, &prefix)) {
                group.rows.push(row);
                continue;
            }
            let index = Some(self.exclusion.index.id);
            let entry = self.exclusion.lock_entry(&prefix);
            let fragments = self.row_locks.placement.fragments_of_unique(self.table, index, &entry).await?;
            groups.push(Group { prefix, rows: vec![row], fragments });
        }
        Ok(groups)
    }

    /// Locks the prefixes in ascending order, so that two statements do not deadlock.
    async fn lock(&self, groups: &[Group]) -> Result<()> {
        for group in groups {
            let index = Some(self.exclusion.index.id);
            let entry = self.exclusion.lock_entry(&group.prefix);
            let mut participants = vec![];
            for fragment_index in &group.fragments {
                let replica = route::first_replica(self.table, *fragment_index)?;
                let participant = self.row_locks.node.sites.participant(replica.site)?;
                if !participants.contains(&participant) {
                    participants.push(participant);
                    let branch = self.row_locks.branches.branch_at(replica.site).await?;
                    branch.find_unique(&replica, index, &entry, LockMode::Exclusive).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the keys of a fragment's rows that conflict with a group in some version.
    async fn suspects<'g>(
        &self,
        fragment_index: usize,
        groups: &[&'g Group],
        is_shared: bool,
    ) -> Result<Vec<Suspects<'g>>> {
        if groups.is_empty() {
            return Ok(vec![]);
        }
        let RowLocker { node, branches, .. } = &self.row_locks;
        let replica = route::first_replica(self.table, fragment_index)?;
        let mut views = vec![branches.branch_at(replica.site).await?];
        if is_shared {
            let options = BranchOptions { isolation: Isolation::ReadCommitted, read_only: true, ..*branches.options };
            views.push(node.sites.get(replica.site)?.site.begin(options).await?);
        }
        let mut scans = vec![];
        for view in &views {
            for group in groups {
                scans.push(self.scan(&**view, &replica, group));
            }
        }
        // Run every scan to completion, even after a failure, so that none is cancelled halfway.
        join_all(scans).await.into_iter().collect()
    }

    async fn scan<'g>(&self, view: &dyn Branch, replica: &Replica, group: &'g Group) -> Result<Suspects<'g>> {
        let table = self.table;
        let exclusion = self.exclusion;
        let positions = needed_positions(table, exclusion);
        let key = table.key_positions();
        let types: Vec<&SqlType> = positions.iter().map(|at| &table.columns[*at].ty).collect();
        let start = group.rows.iter().filter_map(|row| exclusion.start(&row.values)).min();
        let lower = group.prefix.iter().cloned().chain(start.map(|start| Value::Bytea(start.to_vec()))).collect();
        let request = ScanRequest {
            columns: positions.clone(),
            index: Some(exclusion.index.id),
            range: KeyRange { lower: Bound::Included(lower), upper: Bound::Included(group.prefix.clone()) },
            reverse: false,
            limit: None,
            batch_size: SCAN_BATCH_ROWS,
        };
        let mut batches = view.scan(replica, request)?;
        let mut suspects = Spool::<Rows>::default();
        let mut stored = vec![Value::Null; table.columns.len()];
        while let Some(batch) = batches.try_next().await? {
            for values in rows::from_batch(&batch, &types)? {
                positions.iter().zip(values).for_each(|(at, value)| stored[*at] = value);
                if group.rows.iter().any(|new| self.conflicts(new, &stored, &key)) {
                    suspects.push(table.key_of(&stored), &self.row_locks.node.spill)?;
                }
                tokio::task::coop::consume_budget().await;
            }
        }
        Ok((group, suspects))
    }

    fn conflicts(&self, new: &NewRow, stored: &Row, key: &[usize]) -> bool {
        // The row may since have got an equal key in another form, such as `1.0` for `1`.
        let is_equal = |at: &usize| new.values[*at].is_same_as(&stored[*at]) || new.values[*at].matches(&stored[*at]);
        self.exclusion.conflicts(&new.values, stored) && (new.fragment.is_none() || !key.iter().all(is_equal))
    }

    /// Compares the latest versions of a suspect and of a group's rows.
    async fn confirm(&self, group: &Group, fragment_index: usize, key: Key) -> Result<Option<Conflict>> {
        let Some(existing) = self.latest(fragment_index, key).await? else { return Ok(None) };
        let key = self.table.key_positions();
        for new in group.rows.iter().rev() {
            let latest = match new.fragment.and_then(|fragment| self.table.fragment_position(fragment)) {
                _ if !self.conflicts(new, &existing, &key) => None,
                Some(position) => self.latest(position, self.table.key_of(&new.values)).await?,
                None => Some(new.values.clone()),
            };
            if let Some(new) = latest.filter(|new| self.exclusion.conflicts(new, &existing)) {
                return Ok(Some(Conflict { new, fragment_index, existing }));
            }
        }
        Ok(None)
    }

    /// Waits for a transaction that is changing a row, and returns the outcome.
    async fn latest(&self, fragment_index: usize, key: Key) -> Result<Option<Row>> {
        let keys = [key];
        let locked = self.row_locks.lock_rows(
            self.table,
            fragment_index,
            &keys,
            LockMode::Shared,
            LockWait::Wait,
            ColumnMask::ALL,
        );
        Ok(locked.await?.pop().and_then(|locked| locked.row))
    }

    fn violation(&self, Conflict { new, existing, .. }: &Conflict) -> Error {
        let table = self.table;
        let name = &self.exclusion.index.name;
        let definition = self.exclusion.index.declared();
        let columns: Option<Vec<ColumnId>> = definition.keys.iter().map(|key| key.column().copied()).collect();
        let describe = |row: &Row| {
            let Some(columns) = &columns else { return String::new() };
            let values: Vec<_> = columns.iter().filter_map(|id| Some(row[table.position(*id)?].clone())).collect();
            format!(" {}", table.describe(columns, &values))
        };
        let error = if definition.is_exclusion() {
            let message = format!("conflicting key value violates exclusion constraint \"{name}\"");
            Error::new(ErrorKind::ExclusionViolation, message).detail(format!(
                "Key{} conflicts with existing key{}.",
                describe(new),
                describe(existing)
            ))
        } else {
            Error::new(ErrorKind::UniqueViolation, format!("duplicate key value violates unique constraint \"{name}\""))
                .detail(format!("Key{} already exists.", describe(new)))
        };
        error.constraint(name).table(table.name.as_str())
    }
}

fn needed_positions(table: &Table, exclusion: &Exclusion<'_>) -> Vec<usize> {
    let mut positions: Vec<usize> = exclusion.positions().chain(table.key_positions()).collect();
    positions.sort_unstable();
    positions.dedup();
    positions
}
