//! What a statement may read and lock.
//!
//! The order in which one statement locks several rows depends on its plan. While it waits, it is therefore unknown
//! which of its other rows it holds. Footprints show which statements would depend on that.

use super::schema::{COUNTING_TRIGGER, Schema, TableId};
use super::statement::{Change, Condition, Input, Insert, Join, NewRows, Select, Statement, Targets};
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default)]
pub struct Footprint {
    /// The tables that the statement uses in any way.
    pub used: BTreeSet<TableId>,
    /// The tables in which it may lock rows or keys.
    pub locked: BTreeSet<TableId>,
    pub locks_whole_table: bool,
    /// True if the order of its locks is undetermined.
    pub locks_in_any_order: bool,
}

impl Footprint {
    pub fn of(statement: &Statement, schema: &Schema) -> Footprint {
        let mut footprint = Footprint::default();
        if let Some(select) = statement.query() {
            footprint.add_query(select);
        }
        if let Some(table) = statement.target() {
            footprint.locked.extend(schema.connected_tables(table));
            footprint.locks_in_any_order |= !locks_one_row(statement, table, schema);
        }
        match statement {
            Statement::Change(Change { assignments, targets, .. }) => {
                footprint.used.extend(assignments.iter().filter_map(|assignment| assignment.reads));
                if let Targets::Matching(source, filter) = targets {
                    footprint.add_reads(source, filter);
                }
            }
            Statement::Merge(merge) => footprint.add_reads([&merge.source], &[]),
            Statement::Ddl(table, _) => {
                footprint.locked = schema.connected_tables(*table);
                footprint.locks_whole_table = true;
                footprint.locks_in_any_order = true;
            }
            Statement::Commit => {
                let deferring = schema.table_ids().filter(|id| schema.table(*id).defers_checks());
                footprint.locked = deferring.flat_map(|id| schema.connected_tables(id)).collect();
                footprint.locks_in_any_order = !footprint.locked.is_empty();
            }
            _ => {}
        }
        footprint.used.extend(&footprint.locked);
        footprint
    }

    fn add_query(&mut self, select: &Select) {
        self.used.insert(select.table);
        self.add_reads(&select.joins, &select.filter);
        let Some(lock) = &select.lock else { return };
        let locked_joins = select.joins.iter().filter(|join| lock.covers_joins && join.is_lockable());
        self.locked.extend(locked_joins.map(|join| join.table));
        self.locks_in_any_order = !self.locked.is_empty() || (select.order.is_none() && !has_key(&select.filter));
        self.locked.insert(select.table);
    }

    fn add_reads<'a>(&mut self, joins: impl IntoIterator<Item = &'a Join>, filter: &[Condition]) {
        let joins = joins.into_iter().filter(|join| !matches!(join.form, Input::Values(_)));
        self.used.extend(joins.map(|join| join.table));
        for condition in filter {
            if let Condition::Subquery(table, _) = condition {
                self.used.insert(*table);
            }
        }
    }

    /// Returns true if the outcome of this statement can depend on the locks that a waiting one has taken so far.
    pub fn depends_on_progress_of(&self, waiter: &Footprint) -> bool {
        if self.locks_whole_table || waiter.locks_whole_table {
            return !self.used.is_disjoint(&waiter.used);
        }
        waiter.locks_in_any_order && !self.locked.is_disjoint(&waiter.locked)
    }
}

fn has_key(filter: &[Condition]) -> bool {
    filter.iter().any(|condition| matches!(condition, Condition::Key(_)))
}

/// Returns true if a statement that changes a table takes at most one lock, including those of constraints.
fn locks_one_row(statement: &Statement, id: TableId, schema: &Schema) -> bool {
    let table = schema.table(id);
    let is_referenced = schema.tables.iter().flat_map(|other| &other.foreign_key).any(|key| key.parent == id);
    let has_one_key = table.unique.is_none() && table.foreign_key.is_none();
    if table.triggers.contains(&&COUNTING_TRIGGER) || ["id", "u", "p"].iter().any(|key| statement.assigns(key)) {
        return false;
    }
    match statement {
        Statement::Change(Change { assignments, targets: Targets::Matching(_, filter), .. }) => {
            let cascades = assignments.is_empty() && is_referenced;
            has_key(filter) && !cascades
        }
        Statement::Insert(Insert { rows: NewRows::Values(rows), .. }) => rows.len() == 1 && has_one_key,
        _ => false,
    }
}
