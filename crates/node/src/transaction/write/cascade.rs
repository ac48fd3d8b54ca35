//! The parent side of foreign keys: checks and referential actions when a referenced row is deleted, updated or moved.
//!
//! The order of the checks and actions decides whether a statement succeeds, so it is PostgreSQL's: the keys apply in
//! the order of their creation, and the actions that follow from an action come after all earlier ones. Deleted
//! rows are handled one at a time, unless [that order cannot matter](super::cascade_order).

use super::cascade_order::is_order_irrelevant;
use super::children::{ChildQuery, ChildSearch, Children, LostValues};
use super::{ParentChange, Writer};
use crate::rows::references;
use crate::rows::{self, Describe};
use crate::transaction::foreign_keys::ParentIndex;
use crate::transaction::placement::PlacedChange;
use atoll_model::{
    ColumnId, ColumnMask, DetailValues, Error, ErrorKind, ForeignKey, Fragmentation, ReferentialAction, Result, Row,
    Table, Value,
};
use atoll_ports::site::{LockMode, RowChange};
use futures::future::BoxFuture;
use std::collections::VecDeque;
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
    fn query(&self, needed: ColumnMask) -> ChildQuery<'_> {
        let Reference { child, key, is_co_located, .. } = *self;
        ChildQuery { child, columns: key.compared_columns(), is_co_located, needed }
    }

    /// Returns true if a change of the referencing columns can give a row another key or fragment.
    fn moves_children(&self) -> bool {
        let Reference { child, key, .. } = *self;
        let placement = child.placement_positions();
        let is_placing = |column: &ColumnId| child.position(*column).is_some_and(|at| placement.contains(&at));
        key.columns.iter().any(|column| child.key.contains(column) || is_placing(column))
    }

    /// Returns the referenced values that a change removes from a parent row, if any.
    fn lost_values(&self, parent_change: &ParentChange) -> Option<LostValues> {
        let Reference { parent, child, key, is_co_located } = *self;
        let values = removed_values(parent, key, parent_change)?;
        let parent_fragment = moved_to(parent, child, parent_change).unwrap_or(parent_change.from);
        let only =
            child.constrained_fragments(&key.name).or(is_co_located.then_some(parent_fragment..parent_fragment + 1));
        Some(LostValues { values, from: parent_change.from, fragments: only.unwrap_or(0..child.fragments.len()) })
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
        let mut search = ChildSearch::new(&self.writer.row_locks, &table);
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
        let deleted: Vec<ParentChange> = deleted.into_iter().map(|(_, change)| change).collect();
        let is_one_set = deleted.len() > 1 && is_order_irrelevant(&definitions, table.id);
        for set in deleted.chunks(if is_one_set { deleted.len() } else { 1 }) {
            for reference in &references {
                self.enforce(&mut search, reference, set, depth).await?;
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
        let (changes, lost): (Vec<&ParentChange>, Vec<LostValues>) =
            changes.iter().filter_map(|change| Some((change, reference.lost_values(change)?))).unzip();
        let Some(first) = changes.first() else { return Ok(()) };
        reference.key.check_sort_keys(reference.child, reference.parent)?;
        let is_update = first.new.is_some();
        let action = if is_update { reference.key.on_update } else { reference.key.on_delete };
        let deletes = action == ReferentialAction::Cascade && !is_update;
        let mode = if deletes { LockMode::Exclusive } else { LockMode::NoKeyExclusive };
        // Triggers and constraints can read any value.
        let needs_values = self.writer.mode.rules().is_some()
            || (!deletes && reference.moves_children())
            || self.writer.catalog.definitions().logging().copies_whole_rows(reference.child);
        let query = reference.query(if needs_values { ColumnMask::ALL } else { ColumnMask::NONE });
        let mut done = 0;
        while action != ReferentialAction::NoAction && done < lost.len() {
            let found = if is_update {
                search.all(query, &lost, mode).await?
            } else {
                search.first(query, &lost[done..], mode).await?
            };
            let set = &changes[done..done + found.len()];
            done += set.len();
            self.cascade(reference, set, found, action, depth).await?;
        }
        // The default may be the value that was removed.
        let mut checked = 0;
        while matches!(action, ReferentialAction::NoAction | ReferentialAction::SetDefault) && checked < lost.len() {
            for children in search.first(reference.query(ColumnMask::NONE), &lost[checked..], LockMode::Shared).await? {
                if !children.is_empty() {
                    self.report_referenced(reference, changes[checked], &lost[checked].values).await?;
                }
                checked += 1;
            }
        }
        Ok(())
    }

    /// Reports that removed values are still referenced, unless another parent row may take their place.
    async fn report_referenced(
        &self,
        reference: &Reference<'_>,
        parent_change: &ParentChange,
        values: &[Value],
    ) -> Result<()> {
        let Reference { parent: table, child, key, is_co_located } = *reference;
        let restricts =
            if parent_change.new.is_some() { key.options.restricts_update } else { key.options.restricts_delete };
        if !restricts && self.has_replacement_parent(table, key, parent_change, values, is_co_located).await? {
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
        let mut targets = vec![];
        let mut lost = vec![];
        for parent_change in parent_changes {
            let Some(to) = moved_to(table, child, parent_change) else { continue };
            let from = parent_change.from;
            targets.push(to);
            lost.push(LostValues {
                values: vec![parent_change.old[position].clone()],
                from,
                fragments: from..from + 1,
            });
        }
        let columns = [column];
        let query = ChildQuery { child, columns: &columns, is_co_located: true, needed: ColumnMask::ALL };
        let mut moved = vec![];
        for (children, to) in search.all(query, &lost, LockMode::Exclusive).await?.into_iter().zip(targets) {
            for (from, row) in children {
                let change = RowChange::Update { old: row.clone(), new: row };
                moved.push(PlacedChange { change, from: Some(from), to: Some(to) });
            }
        }
        self.write(child, moved, depth).await
    }

    /// Deletes or updates the locked children of parent rows.
    async fn cascade(
        &mut self,
        reference: &Reference<'_>,
        parent_changes: &[&ParentChange],
        found: Vec<Children>,
        action: ReferentialAction,
        depth: usize,
    ) -> Result<()> {
        let Reference { parent: table, child, key, .. } = *reference;
        let is_update = parent_changes.iter().any(|change| change.new.is_some());
        let deletes = action == ReferentialAction::Cascade && !is_update;
        let mut child_rows = vec![];
        for (change, children) in parent_changes.iter().zip(found) {
            child_rows.extend(children.into_iter().map(|row| (*change, row)));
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
                new[position] = match (action, &parent_change.new, self.writer.mode.rules()) {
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
        let changes = match self.writer.mode.rules() {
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

fn values_of(table: &Table, columns: &[ColumnId], row: &Row) -> Vec<Value> {
    columns.iter().filter_map(|column| Some(row[table.position(*column)?].clone())).collect()
}
