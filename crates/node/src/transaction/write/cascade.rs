//! The parent side of foreign keys: checks and referential actions when a referenced row is deleted, updated or moved.
//!
//! A transaction that writes a child row holds a key share lock on the parent row until it ends. A transaction that
//! deletes the parent or changes its key holds an exclusive lock. Once the parent has been written, every child is
//! therefore either committed or written by this transaction.
//!
//! Child rows are searched for in both the transaction's snapshot and a new one, because the statement's snapshot may
//! be older than the newest child. The rows found are then locked. Locking returns each row's current version, and
//! fails with 40001 if the isolation level requires it.
//!
//! The order of the checks and actions decides whether a statement succeeds, so it is PostgreSQL's: the keys apply in
//! the order of their creation, and the actions that follow from an action come after all earlier ones.

use super::{ParentChange, Writer};
use crate::rows::references;
use crate::rows::{self, Describe};
use crate::sites::route::{self, Route};
use crate::transaction::foreign_keys::{self, ParentIndex};
use crate::transaction::placement::PlacedChange;
use atoll_model::{
    ColumnId, DetailValues, Error, ErrorKind, ForeignKey, Fragmentation, ReferentialAction, Result, Row, Table, Value,
};
use atoll_ports::site::{Branch, BranchOptions, Isolation, LockMode, LockWait, ParticipantId, Replica, RowChange};
use futures::future::BoxFuture;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

/// Written changes to the rows of a referenced table.
pub(super) struct ChangedParents {
    pub(super) table: Arc<Table>,
    pub(super) changes: Vec<ParentChange>,
    /// The number of actions that have led to these changes.
    pub(super) depth: usize,
}

/// A foreign key with its tables.
struct Reference<'a> {
    parent: &'a Arc<Table>,
    child: &'a Arc<Table>,
    key: &'a ForeignKey,
    is_co_located: bool,
}

impl Reference<'_> {
    fn children_of(&self, parent_change: &ParentChange) -> ChildQuery<'_> {
        let Reference { parent, child, key, is_co_located } = *self;
        let parent_fragment = moved_to(parent, child, parent_change).unwrap_or(parent_change.from);
        let only =
            child.constrained_fragments(&key.name).or(is_co_located.then_some(parent_fragment..parent_fragment + 1));
        let fragments = only.unwrap_or(0..child.fragments.len());
        ChildQuery { child, columns: key.compared_columns(), fragments, is_co_located }
    }
}

/// Applies the referential actions that follow from a write.
pub(super) struct Cascades<'a> {
    writer: &'a Writer<'a>,
    /// The changes whose actions have yet to run. The size limit of the transaction bounds them.
    pending: VecDeque<ChangedParents>,
}

impl<'a> Cascades<'a> {
    /// Applies all actions that follow from `changed`, or fails if a changed row is still referenced.
    pub(super) fn run(writer: &'a Writer<'a>, changed: ChangedParents) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut cascades = Cascades { writer, pending: VecDeque::from([changed]) };
            while let Some(changed) = cascades.pending.pop_front() {
                cascades.apply_to_children(changed).await?;
            }
            Ok(())
        })
    }

    async fn apply_to_children(&mut self, ChangedParents { table, mut changes, depth }: ChangedParents) -> Result<()> {
        let definitions = self.writer.catalog.definitions();
        let Some(children) = definitions.children(&table) else {
            return self.writer.catalog.check_children(&table, &definitions);
        };
        let mut search = ChildSearch::for_children(self.writer, &table)?;
        for child in &children.derived {
            let Some(child) = definitions.tables().get(child) else { continue };
            self.move_derived_rows(&mut search, &table, child, &changes, depth).await?;
        }
        let mut references = vec![];
        for (child, key_index) in &children.references {
            let Some(child) = definitions.tables().get(child) else { continue };
            let Some(key) = child.foreign_keys.get(*key_index) else { continue };
            if !self.writer.skips_foreign_keys(&table, child) {
                let is_co_located = definitions.is_co_located_key(child, *key_index);
                references.push(Reference { parent: &table, child, key, is_co_located });
            }
        }
        // The result must not depend on the fragments of the deleted rows, so they are handled in key order.
        let mut deleted: Vec<_> =
            changes.extract_if(.., |change| change.new.is_none()).map(|c| (table.key_of(&c.old), c)).collect();
        deleted.sort_by(|(a, _), (b, _)| rows::compare_keys(a, b));
        for (_, change) in &deleted {
            for reference in &references {
                self.enforce(&mut search, reference, std::slice::from_ref(change), depth).await?;
            }
        }
        // One row may take over the key of another, so the children of all updated rows are found before any changes.
        for reference in &references {
            self.enforce(&mut search, reference, &changes, depth).await?;
        }
        self.writer.catalog.check_children(&table, &definitions)
    }

    /// Applies one foreign key to parent rows that were all deleted or all updated.
    async fn enforce(
        &mut self,
        search: &mut ChildSearch<'_>,
        reference: &Reference<'_>,
        changes: &[ParentChange],
        depth: usize,
    ) -> Result<()> {
        let Reference { parent, key, .. } = *reference;
        let removed: Vec<_> =
            changes.iter().filter_map(|change| Some((change, removed_values(parent, key, change)?))).collect();
        let Some((first, _)) = removed.first() else { return Ok(()) };
        let action = if first.new.is_some() { key.on_update } else { key.on_delete };
        if action != ReferentialAction::NoAction {
            self.cascade(search, reference, &removed, action, depth).await?;
        }
        // The default may be the value that was removed.
        if matches!(action, ReferentialAction::NoAction | ReferentialAction::SetDefault) {
            for (change, values) in &removed {
                self.check_unreferenced(search, reference, change, values).await?;
            }
        }
        Ok(())
    }

    async fn check_unreferenced(
        &self,
        search: &mut ChildSearch<'_>,
        reference: &Reference<'_>,
        parent_change: &ParentChange,
        values: &[Value],
    ) -> Result<()> {
        let Reference { parent: table, child, key, is_co_located } = *reference;
        let children = reference.children_of(parent_change);
        let child_rows = search.rows(table, children, values, parent_change.from, LockMode::Shared).await?;
        let restricts =
            if parent_change.new.is_some() { key.options.restricts_update } else { key.options.restricts_delete };
        if child_rows.is_empty()
            || (!restricts && self.has_replacement_parent(table, key, parent_change, values, is_co_located).await?)
        {
            return Ok(());
        }
        let error = Error::new(
            ErrorKind::ForeignKeyViolation,
            format!(
                "update or delete on table \"{}\" violates foreign key constraint \"{}\" on table \"{}\"",
                table.name, key.name, child.name
            ),
        )
        .detail(format!(
            "Key {} is still referenced from table \"{}\".",
            table.describe(&key.parent_columns, &values_of(table, &key.parent_columns, &parent_change.old)),
            child.name
        ))
        .showing(DetailValues::Key {
            table: table.id,
            columns: key.parent_columns.clone(),
            redacted: format!("Key is still referenced from table \"{}\".", child.name),
        })
        .constraint(&key.name)
        .table(&child.name);
        if restricts { Err(error) } else { self.writer.deferred.report_violation(child, key, values, error) }
    }

    /// Writes the changes of an action, and queues the actions that follow from them.
    async fn write(&mut self, child: &Arc<Table>, placed: Vec<PlacedChange>, depth: usize) -> Result<()> {
        if !placed.is_empty() {
            self.pending.extend(self.writer.write_cascaded(child, placed, depth + 1).await?);
        }
        Ok(())
    }

    /// Moves derived rows together with their parent rows.
    async fn move_derived_rows(
        &mut self,
        search: &mut ChildSearch<'_>,
        table: &Arc<Table>,
        child: &Arc<Table>,
        parent_changes: &[ParentChange],
        depth: usize,
    ) -> Result<()> {
        let Fragmentation::Derived { column, parent_column, .. } = child.fragmentation else { return Ok(()) };
        let Some(position) = table.position(parent_column) else { return Ok(()) };
        let mut moved = vec![];
        for parent_change in parent_changes {
            let Some(to) = moved_to(table, child, parent_change) else { continue };
            let fragments = parent_change.from..parent_change.from + 1;
            let children = ChildQuery { child, columns: &[column], fragments, is_co_located: true };
            let value = std::slice::from_ref(&parent_change.old[position]);
            for (from, row) in search.rows(table, children, value, parent_change.from, LockMode::Exclusive).await? {
                let change = RowChange::Update { old: row.clone(), new: row };
                moved.push(PlacedChange { change, from: Some(from), to: Some(to) });
            }
        }
        self.write(child, moved, depth).await
    }

    /// Deletes or updates the children of parent rows, each of which comes with the values that it has lost.
    async fn cascade(
        &mut self,
        search: &mut ChildSearch<'_>,
        reference: &Reference<'_>,
        removed: &[(&ParentChange, Vec<Value>)],
        action: ReferentialAction,
        depth: usize,
    ) -> Result<()> {
        let Reference { parent: table, child, key, .. } = *reference;
        let is_update = removed.iter().any(|(change, _)| change.new.is_some());
        let deletes = action == ReferentialAction::Cascade && !is_update;
        let mode = if deletes { LockMode::Exclusive } else { LockMode::NoKeyExclusive };
        let mut child_rows = vec![];
        for (change, values) in removed {
            let found = search.rows(table, reference.children_of(change), values, change.from, mode).await?;
            child_rows.extend(found.into_iter().map(|row| (*change, row)));
        }
        let listed = &key.options.delete_columns;
        let is_set = |number: &usize| is_update || listed.is_empty() || listed.contains(number);
        let numbers: Vec<usize> = (0..key.columns.len()).filter(|number| !deletes && is_set(number)).collect();
        let mut sources = Vec::new();
        let mut changes = Vec::new();
        for (parent_change, (from, old)) in child_rows {
            sources.push(from);
            if deletes {
                changes.push(RowChange::Delete(old));
                continue;
            }
            let mut new = old.clone();
            for number in &numbers {
                let positions = child.position(key.columns[*number]).zip(table.position(key.parent_columns[*number]));
                let Some((position, parent_position)) = positions else { continue };
                new[position] = match (action, &parent_change.new, self.writer.rules) {
                    (ReferentialAction::Cascade, Some(parent), _) => {
                        let value = references::convert(&parent[parent_position], &child.columns[position].ty);
                        value.ok_or_else(|| unrepresentable_key_error(child, position, key))?.into_owned()
                    }
                    (ReferentialAction::SetDefault, _, Some(rules)) => rules.default_value(child, position).await?,
                    _ => Value::Null,
                };
            }
            changes.push(RowChange::Update { old, new });
        }
        let columns: Vec<ColumnId> = numbers.into_iter().map(|number| key.columns[number]).collect();
        let changes = match self.writer.rules {
            Some(rules) => rules.complete(child, &columns, changes).await?,
            None => changes.into_iter().map(Some).collect(),
        };
        self.write_children(child, sources, changes, depth).await
    }

    /// Writes the changes of a referential action. `sources` has the fragment of each old row.
    async fn write_children(
        &mut self,
        child: &Arc<Table>,
        sources: Vec<usize>,
        changes: Vec<Option<RowChange>>,
        depth: usize,
    ) -> Result<()> {
        let mut placed = Vec::with_capacity(changes.len());
        for (from, change) in sources.into_iter().zip(changes) {
            let Some(change) = change else {
                if matches!(child.fragmentation, Fragmentation::Derived { .. }) {
                    let message =
                        format!("a trigger cannot skip a foreign key action on co-located table \"{}\"", child.name);
                    return Err(Error::unsupported(message).detail("Each row must be stored with its parent row."));
                }
                continue;
            };
            let mut to = None;
            if let RowChange::Update { new, .. } = &change {
                check_not_null(child, new)?;
                to = Some(self.writer.placement.place_for_write(child, new).await?);
            }
            placed.push(PlacedChange { change, from: Some(from), to });
        }
        self.writer.row_version.stamp(child, placed.iter_mut().map(|own| &mut own.change));
        self.write(child, placed, depth).await
    }

    /// Returns true if another parent row now has the removed values, for example because two rows swapped their keys.
    async fn has_replacement_parent(
        &self,
        table: &Arc<Table>,
        key: &ForeignKey,
        parent_change: &ParentChange,
        values: &[Value],
        is_co_located: bool,
    ) -> Result<bool> {
        let parent_index = ParentIndex::for_columns(table, key.compared_parent_columns())?;
        let values: Vec<Value> = parent_index.permutation.iter().map(|i| values[*i].clone()).collect();
        // Co-located children can only be satisfied by a parent in the same fragment. Other children accept any
        // fragment.
        let fragments = if is_co_located {
            vec![parent_change.from]
        } else {
            self.writer.placement.fragments_of_unique(table, parent_index.index, &values).await?
        };
        let values: Vec<&Value> = values.iter().collect();
        Ok(self
            .writer
            .placement
            .locked_parent(table, parent_index.index, &values, fragments.into_iter())
            .await?
            .is_some())
    }
}

fn check_not_null(table: &Table, row: &Row) -> Result<()> {
    table.columns.iter().zip(row).find(|(column, value)| column.not_null && value.is_null()).map_or(
        Ok(()),
        |(column, _)| {
            let column = &column.name;
            let table = table.name.as_str();
            let message =
                format!("null value in column \"{column}\" of relation \"{table}\" violates not-null constraint");
            Err(Error::new(ErrorKind::NotNullViolation, message).table(table).column(column))
        },
    )
}

/// Returns the error for a cascaded update whose new value does not fit the child's column at `position`.
fn unrepresentable_key_error(child: &Table, position: usize, key: &ForeignKey) -> Error {
    let message = format!("update on table \"{}\" violates foreign key constraint \"{}\"", child.name, key.name);
    Error::new(ErrorKind::ForeignKeyViolation, message)
        .detail(format!("Column \"{}\" cannot hold the new value of the key.", child.columns[position].name))
        .showing(DetailValues::None)
        .constraint(&key.name)
        .table(&child.name)
}

/// Returns the fragment to which a child's rows must move with their parent row, if any.
fn moved_to(table: &Table, child: &Table, parent_change: &ParentChange) -> Option<usize> {
    let Fragmentation::Derived { parent, parent_column, direct: false, .. } = child.fragmentation else { return None };
    let position = table.position(parent_column).filter(|_| parent == table.id)?;
    // If the referenced value changes, the child rows do not simply move. The foreign key by which the child table is
    // derived from its parent determines the action.
    let keeps_value = parent_change.old[position].matches(&parent_change.new.as_ref()?[position]);
    parent_change.to.filter(|to| keeps_value && *to != parent_change.from)
}

/// Returns the referenced values that a change removes from a parent row.
fn removed_values(table: &Table, key: &ForeignKey, parent_change: &ParentChange) -> Option<Vec<Value>> {
    let positions: Vec<usize> = key.parent_columns.iter().filter_map(|c| table.position(*c)).collect();
    // As in PostgreSQL, a change from `1.0` to `1.00` triggers the referential action.
    let is_kept = if key.on_update == ReferentialAction::NoAction { Value::matches } else { Value::is_same_as };
    let keeps_values = |new: &Row| positions.iter().all(|p| is_kept(&parent_change.old[*p], &new[*p]));
    if parent_change.new.as_ref().is_some_and(keeps_values) || positions.iter().any(|p| parent_change.old[*p].is_null())
    {
        return None;
    }
    Some(values_of(table, key.compared_parent_columns(), &parent_change.old))
}

/// Appends those of `further` that `keys` lacks. A parent row can have very many children.
fn add_missing_keys(keys: &mut Vec<Vec<Value>>, mut further: Vec<Vec<Value>>) {
    if *keys == further {
        return;
    }
    let mut known: Vec<&[Value]> = keys.iter().map(Vec::as_slice).collect();
    known.sort_by(|a, b| rows::compare_keys(a, b));
    further.retain(|key| {
        let first = known.partition_point(|own| rows::compare_keys(own, key).is_lt());
        let mut equal = known[first..].iter().take_while(|own| rows::compare_keys(own, key).is_eq());
        !equal.any(|own| *own == key.as_slice() || rows::same_values(own, key))
    });
    keys.append(&mut further);
}

fn values_of(table: &Table, columns: &[ColumnId], row: &Row) -> Vec<Value> {
    columns.iter().filter_map(|column| Some(row[table.position(*column)?].clone())).collect()
}

/// The columns and fragments in which to search for child rows.
struct ChildQuery<'a> {
    child: &'a Arc<Table>,
    columns: &'a [ColumnId],
    fragments: Range<usize>,
    /// True if the children are co-located with the parent row.
    is_co_located: bool,
}

/// Finds and locks child rows.
struct ChildSearch<'a> {
    writer: &'a Writer<'a>,
    /// The participants that store the parent table.
    parents: Vec<ParticipantId>,
}

impl<'a> ChildSearch<'a> {
    fn for_children(writer: &'a Writer<'a>, parent: &Table) -> Result<Self> {
        let sites = (0..parent.fragments.len())
            .filter_map(|fragment_index| Route::for_fragment(parent, fragment_index)?.locks.first());
        let participants = sites.map(|site| writer.node.sites.participant(*site)).collect::<Result<BTreeSet<_>>>()?;
        Ok(ChildSearch { writer, parents: participants.into_iter().collect() })
    }

    /// Returns and locks the child rows with the given values, each with its fragment. `fragment_index` is the parent
    /// row's former fragment.
    async fn rows(
        &mut self,
        parent: &Arc<Table>,
        ChildQuery { child, columns, fragments, is_co_located }: ChildQuery<'_>,
        values: &[Value],
        fragment_index: usize,
        mode: LockMode,
    ) -> Result<Vec<(usize, Row)>> {
        let positions: Vec<usize> = columns.iter().filter_map(|c| child.position(*c)).collect();
        // Determine the participants at which a transaction that wrote a child row may have locked the parent row. The
        // parent row may have moved since.
        let lock_participants = if is_co_located {
            vec![self.writer.node.sites.participant(route::first_replica(parent, fragment_index)?.site)?]
        } else {
            self.parents.clone()
        };
        let mut child_rows = vec![];
        for fragment_index in fragments {
            let replica = route::first_replica(child, fragment_index)?;
            let txn_branch = self.writer.branches.branch_at(replica.site).await?;
            let mut keys = foreign_keys::matching_keys(&*txn_branch, &replica, &positions, columns, values).await?;
            // Release this branch before waiting for any lock, because it uses its own connection.
            let latest_branch = self.open_latest(&lock_participants, &replica).await?;
            let latest = foreign_keys::matching_keys(&*latest_branch, &replica, &positions, columns, values).await?;
            add_missing_keys(&mut keys, latest);
            drop(latest_branch);
            if keys.is_empty() {
                continue;
            }
            let locked = self.writer.row_locks.lock_rows(child, fragment_index, &keys, mode, LockWait::Wait).await?;
            let still_matches =
                |row: &Row| positions.iter().zip(values).all(|(p, v)| references::are_equal(&row[*p], v));
            child_rows.extend(
                locked.into_iter().filter_map(|l| l.row).filter(still_matches).map(|row| (fragment_index, row)),
            );
        }
        Ok(child_rows)
    }

    /// Opens a branch that sees the latest commits. First waits for transactions that have committed at the parent
    /// row's participant, releasing their lock on it, but have not yet committed at the child's participant.
    async fn open_latest(&self, lock_participants: &[ParticipantId], replica: &Replica) -> Result<Arc<dyn Branch>> {
        let site = self.writer.node.sites.get(replica.site)?.site;
        let participant = site.participant();
        let others = lock_participants.iter().copied().filter(|lock_participants| *lock_participants != participant);
        let participants: Vec<ParticipantId> = others.chain([participant]).collect();
        if participants.len() > 1 {
            self.writer.node.coordinator.wait_for_partial_commits(participants).await?;
        }
        let options = BranchOptions { isolation: Isolation::ReadCommitted, read_only: true, ..*self.writer.options };
        // Open a new branch for each search, because a lock wait may have occurred since the last one.
        site.begin(options).await
    }
}
