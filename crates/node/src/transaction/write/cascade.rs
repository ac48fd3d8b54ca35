//! The parent side of foreign keys: checks and referential actions when a referenced row is deleted, updated or moved.
//!
//! The order of the checks and actions decides whether a statement succeeds, so it is PostgreSQL's: the keys apply in
//! the order of their creation, and the actions that follow from an action come after all earlier ones. Deleted
//! rows are handled one at a time, unless [that order cannot matter](super::cascade_order).
//!
//! Co-located rows move with their parent before any action runs, because an action looks for them in its fragment.
//!
//! Invariants:
//! - Memory does not grow with the number of rows. The queue and the keys of the children can spill, and the children
//!   are locked and written in chunks.
//! - The queue keeps the order of the writes. A row can take over the key of another only in the same write or in a
//!   later one, so no child is mistaken for that of its parent's successor. Test: `foreign_keys_agree_with_postgresql`.

use super::Writer;
use super::cascade_order::{is_order_irrelevant, vacating_order};
use super::child_rows::{Child, ChildRows};
use super::children::{ChildKeys, ChildQuery, ChildSearch, LostValues, max_set_rows};
use crate::rows;
use crate::rows::references::KeyComparison;
use crate::transaction::constraints::records::Violation;
use crate::transaction::foreign_keys::ParentIndex;
use crate::transaction::placement::{PlacedChange, fragments_by_region, fragments_of_children};
use atoll_model::{
    ColumnId, ColumnMask, DetailValues, Error, ErrorKind, ForeignKey, Fragmentation, ReferentialAction, Result, Row,
    Table, Value, probes,
};
use atoll_ports::cluster::{ParentChange, ParentChanges, PostponedChanges};
use atoll_ports::site::{LockMode, RowChange};
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The number of parents and children after which a cascade lets other tasks run, and can be cancelled.
const ROWS_PER_TURN: usize = 1024;

/// A foreign key with its tables.
struct Reference<'a> {
    parent: &'a Arc<Table>,
    child: &'a Arc<Table>,
    key: &'a ForeignKey,
    comparison: KeyComparison,
    is_co_located: bool,
}

impl Reference<'_> {
    fn query(&self, needed: ColumnMask) -> ChildQuery<'_> {
        ChildQuery { child: self.child, columns: self.key.compared_columns(), comparison: self.comparison, needed }
    }

    /// Returns true if a change of the referencing columns can give a row another key or fragment.
    fn moves_children(&self) -> bool {
        let Reference { child, key, .. } = *self;
        let placement = child.placement_positions();
        let is_placing = |column: &ColumnId| child.position(*column).is_some_and(|at| placement.contains(&at));
        key.columns.iter().any(|column| child.key.contains(column) || is_placing(column))
    }

    /// Returns true if each child is stored with the row that it references by this key.
    fn places_children(&self) -> bool {
        let is_derived =
            matches!(self.child.fragmentation, Fragmentation::Derived { parent, .. } if parent == self.parent.id);
        self.is_co_located && is_derived
    }

    /// Returns true if the co-located children of a changed row can still move to another fragment.
    fn children_can_move(&self, ParentChange { old, new, .. }: &ParentChange) -> bool {
        match self.child.fragmentation {
            // Nothing moves the children of a value that is lost.
            Fragmentation::Derived { parent, parent_column, direct: false, .. } if parent == self.parent.id => {
                let position = self.parent.position(parent_column);
                position.zip(new.as_ref()).is_some_and(|(at, new)| old[at].matches(&new[at]))
            }
            Fragmentation::Derived { direct: false, .. } => true,
            _ => matches!(self.parent.fragmentation, Fragmentation::Derived { direct: false, .. }),
        }
    }

    /// Returns the referenced values that a change removes from a parent row, if any. `follows_moves` is true if an
    /// action may have moved rows since the change.
    fn lost_values(&self, parent_change: &ParentChange, follows_moves: bool) -> Option<LostValues> {
        let Reference { parent, child, key, comparison, is_co_located } = *self;
        let values = removed_values(parent, key, parent_change)?;
        let parent_fragment = moved_to(parent, child, parent_change).unwrap_or(parent_change.from);
        let may_have_moved = follows_moves && self.children_can_move(parent_change);
        let is_with_parent = is_co_located && !may_have_moved;
        let only =
            child.constrained_fragments(&key.name).or(is_with_parent.then_some(parent_fragment..parent_fragment + 1));
        let fragments = only.unwrap_or_else(|| fragments_of_children(child, key, comparison, &values));
        let locked_in = if is_co_located {
            parent_change.from..parent_change.from + 1
        } else {
            fragments_by_region(parent, key.compared_parent_columns(), &values)
        };
        Some(LostValues { values, locked_in, fragments })
    }
}

/// Applies the referential actions that follow from a write.
pub(super) struct Cascades<'a> {
    writer: &'a Writer<'a>,
    /// The changes that the actions have made. Their own actions run after those of all earlier changes.
    pending: PostponedChanges,
    /// True if an action has written its rows in several chunks, and may thus have postponed checks.
    has_partial_writes: bool,
    /// True if an action has moved a row to another fragment.
    has_moved_rows: bool,
    rows_in_turn: usize,
}

impl<'a> Cascades<'a> {
    fn new(writer: &'a Writer<'a>) -> Self {
        Cascades {
            writer,
            pending: PostponedChanges::default(),
            has_partial_writes: false,
            has_moved_rows: false,
            rows_in_turn: 0,
        }
    }

    /// Applies or postpones all actions that follow from `changed`, or fails if a changed row is still referenced.
    pub(super) fn run(writer: &'a Writer<'a>, changed: ParentChanges) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut cascades = Cascades::new(writer);
            if let Some((table, changes)) = cascades.begin(changed).await? {
                cascades.apply_to_children(table, changes).await?;
            }
            cascades.finish().await
        })
    }

    /// Like [`Cascades::run`], for the earlier writes of a statement.
    pub(super) fn run_postponed(writer: &'a Writer<'a>, postponed: PostponedChanges) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut cascades = Cascades::new(writer);
            for changes in postponed {
                let (table, changes) = changes?;
                writer.catalog.check_current(&table)?;
                cascades.apply_to_children(table, changes).await?;
            }
            cascades.finish().await
        })
    }

    /// Moves the co-located rows of a write. Returns its changes, unless their actions wait for the statement.
    async fn begin(&mut self, changed: ParentChanges) -> Result<Option<ParentChanges>> {
        let writer = self.writer;
        let has_co_located = writer
            .catalog
            .with_definitions(|own| own.children(&changed.0).is_some_and(|children| !children.derived.is_empty()));
        if has_co_located {
            Box::pin(self.move_co_located(&changed)).await?;
        }
        // A write to a co-located table could not place a row that has lost its parent. None comes between chunks.
        match writer.mode.rules().filter(|rules| rules.is_partial() && (!has_co_located || rules.is_chunk())) {
            Some(rules) => rules.postpone(changed).map(|()| None),
            None => Ok(Some(changed)),
        }
    }

    /// Applies the actions that follow from the actions so far.
    async fn finish(&mut self) -> Result<()> {
        while !self.pending.is_empty() {
            for changes in std::mem::take(&mut self.pending) {
                let (table, changes) = changes?;
                self.apply_to_children(table, changes).await?;
            }
        }
        if self.has_partial_writes && !self.writer.deferred.is_postponing() {
            Box::pin(self.writer.deferred.check_postponed()).await?;
        }
        Ok(())
    }

    fn skips_actions(&self) -> bool {
        self.writer.mode.rules().is_some_and(|rules| rules.skips_actions())
    }

    /// Counts rows that have been handled. The calls to an embedded site never wait.
    async fn count_rows(&mut self, rows: usize) {
        self.rows_in_turn += rows;
        if self.rows_in_turn >= ROWS_PER_TURN {
            self.rows_in_turn = 0;
            tokio::task::yield_now().await;
        }
    }

    async fn apply_to_children(&mut self, table: Arc<Table>, mut changes: Vec<ParentChange>) -> Result<()> {
        let definitions = self.writer.catalog.definitions();
        let Some(children) = definitions.children(&table) else {
            return self.writer.catalog.check_children(&table, &definitions);
        };
        let writer = self.writer;
        let mut search = ChildSearch::new(&writer.row_locks, &table);
        let mut references = vec![];
        for (child, key_index) in &children.references {
            let Some(child) = definitions.tables().get(child) else { continue };
            let Some(key) = child.foreign_keys.get(*key_index) else { continue };
            if !self.writer.skips_foreign_keys(&table, child) {
                let is_co_located = definitions.is_co_located_key(child, *key_index);
                let comparison = KeyComparison::of_key(&definitions, child, key, &table);
                references.push(Reference { parent: &table, child, key, comparison, is_co_located });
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
                self.enforce(&mut search, reference, set).await?;
            }
        }
        // One row may take over the key of another, so the children of all updated rows are found before any changes.
        for reference in &references {
            self.enforce(&mut search, reference, &changes).await?;
        }
        self.writer.catalog.check_children(&table, &definitions)
    }

    /// Applies one foreign key to parent rows that were all deleted or all updated.
    async fn enforce(
        &mut self,
        search: &mut ChildSearch<'_>,
        reference: &Reference<'_>,
        changes: &[ParentChange],
    ) -> Result<()> {
        let follows_moves = self.has_moved_rows;
        let (changes, lost): (Vec<&ParentChange>, Vec<LostValues>) =
            changes.iter().filter_map(|change| Some((change, reference.lost_values(change, follows_moves)?))).unzip();
        let Some(first) = changes.first() else { return Ok(()) };
        reference.key.check_sort_keys(reference.child, reference.parent)?;
        let is_update = first.new.is_some();
        let declared = if is_update { reference.key.on_update } else { reference.key.on_delete };
        let action = if self.skips_actions() { ReferentialAction::NoAction } else { declared };
        let deletes = action == ReferentialAction::Cascade && !is_update;
        let mode = if deletes { LockMode::Exclusive } else { LockMode::NoKeyExclusive };
        // Triggers and constraints can read any value.
        let needs_values = self.writer.mode.rules().is_some()
            || (!deletes && reference.moves_children())
            || self.writer.catalog.definitions().logging().copies_whole_rows(reference.child);
        let query = reference.query(if needs_values { ColumnMask::ALL } else { ColumnMask::NONE });
        let writer = self.writer;
        let mut done = 0;
        while action != ReferentialAction::NoAction && done < lost.len() {
            let mut keys = ChildKeys::default();
            let mut is_indivisible = false;
            if is_update {
                keys = search.all(query, &lost).await?;
                done = lost.len();
                // A child can take over the unique value of another too, which must then be written no later.
                if keys.len() > 1
                    && let Some(order) = order_of_takeovers(reference, &changes, &lost)
                {
                    is_indivisible = keys.len() <= max_set_rows();
                    if !is_indivisible {
                        keys = Box::pin(find_in_order(search, query, &lost, order)).await?;
                    }
                }
            } else {
                done = search.first(query, &lost, done..lost.len(), &mut keys).await?;
            }
            let mut children = ChildRows::new(&writer.row_locks, query, &lost, keys, mode);
            if is_indivisible {
                children.keep_together();
            }
            loop {
                let chunk = children.next_chunk().await?;
                let is_partial = children.has_more();
                self.cascade(reference, &changes, chunk, action, is_partial).await?;
                if !is_partial {
                    break;
                }
            }
        }
        // The default may be the value that was removed.
        if matches!(action, ReferentialAction::NoAction | ReferentialAction::SetDefault) {
            self.check_unreferenced(search, reference, &changes, &lost).await?;
        }
        self.count_rows(lost.len()).await;
        Ok(())
    }

    /// Reports each parent that still has a child.
    async fn check_unreferenced(
        &self,
        search: &mut ChildSearch<'_>,
        reference: &Reference<'_>,
        changes: &[&ParentChange],
        lost: &[LostValues],
    ) -> Result<()> {
        let query = reference.query(ColumnMask::NONE);
        let mut done = 0;
        while done < lost.len() {
            let mut keys = ChildKeys::default();
            let end = search.first(query, lost, done..lost.len(), &mut keys).await?;
            let mut children = ChildRows::new(&self.writer.row_locks, query, lost, keys, LockMode::Shared);
            let mut referenced = BTreeSet::new();
            while referenced.len() < end - done && children.has_more() {
                referenced.extend(children.next_chunk().await?.into_iter().map(|child| child.parent));
            }
            for parent in referenced {
                self.report_referenced(reference, changes[parent], &lost[parent].values).await?;
            }
            done = end;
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
        let Reference { parent: table, child, key, is_co_located, .. } = *reference;
        let restricts =
            if parent_change.new.is_some() { key.options.restricts_update } else { key.options.restricts_delete };
        let restricts = restricts && !self.skips_actions();
        if !restricts && self.has_replacement_parent(table, key, parent_change, values, is_co_located).await? {
            return Ok(());
        }
        let removed = values_of(table, &key.parent_columns, &parent_change.old);
        let violation = Violation::new(child, key, values, Some(removed));
        let tables = (&**child, key, &**table);
        if restricts { Err(violation.error(tables)) } else { self.writer.deferred.report_violation(violation, tables) }
    }

    /// Writes changes of an action, and returns those that concern further rows. If the action `is_partial`, its other
    /// changes will follow.
    async fn write(
        &mut self,
        child: &Arc<Table>,
        placed: Vec<PlacedChange>,
        is_partial: bool,
    ) -> Result<Option<ParentChanges>> {
        if placed.is_empty() {
            return Ok(None);
        }
        let writer = self.writer;
        self.count_rows(placed.len()).await;
        self.has_partial_writes |= is_partial;
        let _partial = is_partial.then(|| {
            probes::rare("foreign key: an action is written in chunks");
            writer.deferred.begin_partial_cascade()
        });
        writer.write_cascaded(child, placed).await
    }

    /// Moves the rows that are stored with moved rows, level by level. They keep their values, so no action follows.
    async fn move_co_located(&mut self, changed: &ParentChanges) -> Result<()> {
        let mut moved = PostponedChanges::default();
        self.move_children(changed, &mut moved).await?;
        while !moved.is_empty() {
            for changed in std::mem::take(&mut moved) {
                self.move_children(&changed?, &mut moved).await?;
            }
        }
        Ok(())
    }

    async fn move_children(&mut self, (table, changes): &ParentChanges, moved: &mut PostponedChanges) -> Result<()> {
        let writer = self.writer;
        let definitions = writer.catalog.definitions();
        if let Some(children) = definitions.children(table) {
            let mut search = ChildSearch::new(&writer.row_locks, table);
            for child in &children.derived {
                let Some(child) = definitions.tables().get(child) else { continue };
                self.move_derived_rows(&mut search, table, child, changes, moved).await?;
            }
        }
        writer.catalog.check_children(table, &definitions)
    }

    /// Moves derived rows together with their parent rows, and adds them to `moved` if they can have children.
    async fn move_derived_rows(
        &mut self,
        search: &mut ChildSearch<'_>,
        table: &Arc<Table>,
        child: &Arc<Table>,
        parent_changes: &[ParentChange],
        moved: &mut PostponedChanges,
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
                locked_in: from..from + 1,
                fragments: from..from + 1,
            });
        }
        let columns = [column];
        let comparison = KeyComparison::of_derivation(&self.writer.catalog.definitions(), child, table);
        let query = ChildQuery { child, columns: &columns, comparison, needed: ColumnMask::ALL };
        let writer = self.writer;
        let keys = search.all(query, &lost).await?;
        let mut children = ChildRows::new(&writer.row_locks, query, &lost, keys, LockMode::Exclusive);
        while children.has_more() {
            let mut placed = vec![];
            for Child { parent, fragment, row } in children.next_chunk().await? {
                let change = RowChange::Update { old: row.clone(), new: row };
                placed.push(PlacedChange { change, from: Some(fragment), to: Some(targets[parent]) });
            }
            if let Some(changed) = self.write(child, placed, children.has_more()).await? {
                moved.push(changed, &writer.node.spill)?;
            }
        }
        Ok(())
    }

    /// Deletes or updates locked children.
    async fn cascade(
        &mut self,
        reference: &Reference<'_>,
        parent_changes: &[&ParentChange],
        children: Vec<Child>,
        action: ReferentialAction,
        is_partial: bool,
    ) -> Result<()> {
        let Reference { parent: table, child, key, comparison, .. } = *reference;
        let is_update = parent_changes.first().is_some_and(|change| change.new.is_some());
        let deletes = action == ReferentialAction::Cascade && !is_update;
        let listed = &key.options.delete_columns;
        let is_set = |number: &usize| is_update || listed.is_empty() || listed.contains(number);
        let numbers: Vec<usize> = (0..key.columns.len()).filter(|number| !deletes && is_set(number)).collect();
        let mut sources = Vec::new();
        let mut changes = Vec::new();
        for Child { parent, fragment, row: old } in children {
            let parent_change = parent_changes[parent];
            sources.push(fragment);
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
                        let from = &table.columns[parent_position];
                        let to = &child.columns[position];
                        let value = comparison.cascade(*number, &parent[parent_position], from, to)?;
                        value.ok_or_else(|| unrepresentable_key_error(child, position, key))?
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
        self.write_children(reference, sources, changes, is_partial).await
    }

    /// Writes the changes of an action, and queues those that follow. `sources` has the fragment of each old row.
    async fn write_children(
        &mut self,
        reference: &Reference<'_>,
        sources: Vec<usize>,
        changes: Vec<Option<RowChange>>,
        is_partial: bool,
    ) -> Result<()> {
        let child = reference.child;
        let placement = child.placement_positions();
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
            if let RowChange::Update { old, new } = &change {
                check_not_null(child, new)?;
                // The parent with which the row is stored may be gone, and its action still in the queue.
                let stays = !reference.places_children() && placement.iter().all(|at| old[*at].matches(&new[*at]));
                to = Some(if stays { from } else { self.writer.placement.place_for_write(child, new).await? });
                self.has_moved_rows |= to != Some(from);
            }
            placed.push(PlacedChange { change, from: Some(from), to });
        }
        self.writer.row_version.stamp(child, placed.iter_mut().map(|own| &mut own.change));
        if let Some(changed) = self.write(child, placed, is_partial).await?
            && let Some(changed) = self.begin(changed).await?
        {
            self.pending.push(changed, &self.writer.node.spill)?;
        }
        Ok(())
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

/// Returns an order of updated parents in which each value is lost before it is taken over, unless none is taken over.
fn order_of_takeovers(reference: &Reference<'_>, changes: &[&ParentChange], lost: &[LostValues]) -> Option<Vec<usize>> {
    if changes.len() < 2 || reference.key.on_update != ReferentialAction::Cascade {
        return None;
    }
    let columns = reference.key.compared_parent_columns();
    let old: Vec<&[Value]> = lost.iter().map(|parent| parent.values.as_slice()).collect();
    let new_rows = changes.iter().filter_map(|change| change.new.as_ref());
    let new: Vec<Vec<Value>> = new_rows.map(|row| values_of(reference.parent, columns, row)).collect();
    vacating_order(&old, &new)
}

/// Returns the children of one parent after the other.
async fn find_in_order(
    search: &mut ChildSearch<'_>,
    query: ChildQuery<'_>,
    parents: &[LostValues],
    order: Vec<usize>,
) -> Result<ChildKeys> {
    let mut keys = ChildKeys::default();
    for position in order {
        search.first(query, parents, position..position + 1, &mut keys).await?;
    }
    Ok(keys)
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
