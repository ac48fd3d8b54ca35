//! What a plan can set off besides its own reads and writes: routines, triggers and referential actions.
//!
//! Invariant: a plan without any of them needs no [`Frame`](crate::row::nested::Frame), and can be a point plan.

use super::rules::RuleCache;
use super::trigger_columns::used_columns;
use crate::schema::triggers_read_version;
use crate::system::functions::routines::reads_as_stable;
use atoll_model::{Catalog, ReferentialAction, RelationId, TriggerEvent, TriggerTiming};
use atoll_sql::algebra::{Action, CheckedRow, ExprKind, FunctionCall, Modify, Relation};
use atoll_sql::catalog::Volatility;
use atoll_sql::functions::index_terms::Metric;
use std::collections::BTreeSet;

/// An operation of a statement on a relation, with the indexes of the columns that it updates.
pub(crate) type Operation = (RelationId, TriggerEvent, Vec<usize>);

/// The properties of a plan that matter to routines and triggers.
pub(crate) struct Summary {
    pub rules: RuleCache,
    /// The stored tables that the statement scans.
    pub scanned: BTreeSet<RelationId>,
    /// The tables in which foreign keys may check or change rows because of the statement's updates and deletes.
    pub referencing: BTreeSet<RelationId>,
    /// The changed tables that must store `xmin`, because their triggers read it.
    pub versioned: BTreeSet<RelationId>,
    /// The operations on relations that have triggers for them, in the order of their BEFORE STATEMENT triggers.
    pub triggered: Vec<Operation>,
    pub calls_routines: bool,
    pub routines: BTreeSet<RelationId>,
    pub calls_volatile_routines: bool,
    /// True if the statement calls a STABLE function, which can read any table as of the statement's start.
    pub calls_stable_routines: bool,
    /// True if the statement lists the transactions of its snapshot, which therefore needs a timestamp.
    pub describes_snapshot: bool,
    /// True if the statement asks for the ID of its transaction, or for an age relative to it.
    pub asks_for_id: bool,
    /// True if triggers run between the statement's rows.
    pub has_early_triggers: bool,
    /// True if the statement updates or deletes rows that it has scanned.
    pub changes_scanned_rows: bool,
    /// True if a scan may start after the statement has called a routine.
    pub may_scan_again: bool,
    /// True if a scan may start after a change has locked its rows or fired its first row trigger.
    pub may_scan_after_input: bool,
    /// True if a view's check option applies to updated rows. It must not reject a row that is computed from an
    /// outdated version.
    checks_updates_of_view: bool,
    /// True if the statement's writes need [`RowRules`](atoll_ports::cluster::RowRules).
    needs_row_rules: bool,
    updates_referenced_key: bool,
    /// True if foreign keys are checked after the last table is written, because any order could violate them.
    pub postpones_foreign_keys: bool,
}

impl Summary {
    pub fn of(root: &Relation, rules: RuleCache) -> Summary {
        let mut summary = Summary {
            rules,
            scanned: BTreeSet::new(),
            referencing: BTreeSet::new(),
            versioned: BTreeSet::new(),
            triggered: Vec::new(),
            calls_routines: false,
            routines: BTreeSet::new(),
            calls_volatile_routines: false,
            calls_stable_routines: false,
            describes_snapshot: false,
            asks_for_id: false,
            has_early_triggers: false,
            changes_scanned_rows: false,
            may_scan_again: false,
            may_scan_after_input: false,
            checks_updates_of_view: false,
            needs_row_rules: false,
            updates_referenced_key: false,
            postpones_foreign_keys: false,
        };
        root.operators().into_iter().for_each(|operator| summary.add_operator(operator));
        summary.may_scan_again &= !summary.scanned.is_empty();
        summary.may_scan_again |= summary.calls_stable_routines;
        summary.may_scan_after_input = !summary.rules.targets.is_empty()
            && (summary.calls_stable_routines || summary.describes_snapshot || scans_outside_input(root));
        let changed: BTreeSet<RelationId> = summary.rules.targets.iter().map(|(id, ..)| *id).collect();
        summary.postpones_foreign_keys = changed.len() > 1
            && (summary.updates_referenced_key || has_reference_cycle(summary.rules.catalog(), changed));
        summary
    }

    /// Returns the indexes of the columns that the triggers of an update or a delete may use, or `None` for all.
    pub fn triggered_columns(&self, modify: &Modify) -> Option<Vec<usize>> {
        let id = RelationId(modify.table.oid);
        let mut columns = Vec::new();
        for (_, event, _) in
            self.triggered.iter().filter(|(own, event, _)| *own == id && *event != TriggerEvent::Insert)
        {
            for trigger in self.rules.triggers(id).filter(|trigger| trigger.may_fire_for(*event)) {
                columns.extend(used_columns(self.rules.catalog(), trigger, &modify.table)?);
                // RETURN OLD restores these values.
                columns.extend(modify.all_updated_columns());
            }
        }
        Some(columns)
    }

    pub fn needs_frame(&self) -> bool {
        self.locks_ahead() || self.needs_row_rules || self.postpones_foreign_keys
    }

    /// Returns true if the statement may need its snapshot again after a routine or a trigger has taken a newer one.
    pub fn outlasts_routines(&self) -> bool {
        self.may_scan_again && (self.calls_volatile_routines || (self.has_early_triggers && self.may_scan_after_input))
    }

    /// Returns true if a change locks all its rows before it computes the first.
    pub fn locks_ahead(&self) -> bool {
        self.calls_routines || !self.triggered.is_empty() || self.checks_updates_of_view
    }

    /// Returns true if parts of the statement can run on the batch executor, whose scans ignore nested writes.
    pub fn allows_batches(&self) -> bool {
        !(self.calls_volatile_routines || self.has_early_triggers || (self.changes_scanned_rows && self.locks_ahead()))
    }

    fn add_operator(&mut self, operator: &Relation) {
        match operator {
            Relation::Scan(scan) => {
                let id = RelationId(scan.table.oid);
                self.scanned.extend(self.rules.catalog().tables().contains_key(&id).then_some(id));
            }
            Relation::Modify(_, modify) => self.add_change(modify),
            Relation::Aggregate(_, aggregate) => aggregate.calls.iter().for_each(|(_, call)| self.add_call(&call.call)),
            Relation::Window(_, window) => window.calls.iter().for_each(|(_, call)| self.add_call(&call.call)),
            Relation::Join(_) | Relation::SetOperation(_) | Relation::With(..) => self.may_scan_again = true,
            _ => {}
        }
        operator.for_each_expr(&mut |root| {
            root.walk(&mut |expr| match &expr.kind {
                ExprKind::Call(call) => self.add_call(call),
                ExprKind::Subquery(_) => self.may_scan_again = true,
                _ => {}
            });
        });
    }

    fn add_call(&mut self, call: &FunctionCall) {
        // A scan in the order of a distance consists of several searches.
        self.may_scan_again |= Metric::exists(call.function.implementation);
        self.describes_snapshot |= call.function.implementation == "pg_current_snapshot";
        self.asks_for_id |= matches!(call.function.implementation, "pg_current_xact_id" | "xid_age");
        if let Some(called) = &call.routine {
            self.routines.insert(RelationId(called.routine.oid));
            self.calls_routines = true;
            self.calls_stable_routines |=
                call.function.volatility == Volatility::Stable || reads_as_stable(called.routine.oid);
            self.calls_volatile_routines |= call.function.volatility == Volatility::Volatile;
        }
    }

    fn add_change(&mut self, modify: &Modify) {
        let id = RelationId(modify.table.oid);
        let catalog = self.rules.catalog().clone();
        self.changes_scanned_rows |= modify.old_row.is_some();
        self.checks_updates_of_view |=
            modify.old_row.is_some() && modify.row_checks.iter().any(|check| check.row == CheckedRow::Written);
        self.needs_row_rules |= self.rules.skips_foreign_keys(id);
        self.add_versions_for_triggers(id);
        for (event, columns) in operations(modify) {
            if event != TriggerEvent::Insert {
                self.add_referential_actions(&catalog, id, event);
                self.updates_referenced_key |= columns.iter().any(|index| is_referenced(&catalog, id, *index));
            }
            self.rules.targets.push((id, modify.table.name.clone(), event));
            let triggers: Vec<_> = self.rules.triggers(id).filter(|trigger| trigger.may_fire_for(event)).collect();
            self.has_early_triggers |= triggers.iter().any(|t| t.for_each_row && t.timing != TriggerTiming::After);
            match self.triggered.iter_mut().find(|(table, own, _)| (*table, *own) == (id, event)) {
                Some((.., known)) => known.extend(columns),
                None if triggers.is_empty() => {}
                None => self.triggered.push((id, event, columns)),
            }
        }
    }

    fn add_versions_for_triggers(&mut self, table: RelationId) {
        let has_triggers = self.rules.triggers(table).next().is_some();
        if has_triggers && triggers_read_version(self.rules.catalog(), table) {
            self.versioned.insert(table);
        }
    }

    fn add_referential_actions(&mut self, catalog: &Catalog, table: RelationId, event: TriggerEvent) {
        let mut pending = vec![(table, event == TriggerEvent::Delete)];
        let mut seen = BTreeSet::new();
        while let Some((parent, deletes_parent)) = pending.pop() {
            for (child, key) in catalog.tags().references_to(parent) {
                self.referencing.insert(child.id);
                let action = if deletes_parent { key.on_delete } else { key.on_update };
                if action == ReferentialAction::NoAction {
                    continue;
                }
                self.add_versions_for_triggers(child.id);
                let deletes = deletes_parent && action == ReferentialAction::Cascade;
                self.needs_row_rules |= action == ReferentialAction::SetDefault
                    || self.rules.triggers(child.id).next().is_some()
                    || (!deletes && RuleCache::has_expressions(child));
                pending.extend(seen.insert((child.id, deletes)).then_some((child.id, deletes)));
            }
        }
    }
}

/// Returns true if a statement has a scan other than those that its first change finishes before any row trigger.
fn scans_outside_input(root: &Relation) -> bool {
    let in_input = root.operators().into_iter().find_map(|operator| match operator {
        Relation::Modify(input, modify) if modify.old_row.is_some() => Some(count_scans(input)),
        Relation::Modify(input, modify) if matches!(**input, Relation::Unit) => Some(count_scans_of_new_row(modify)),
        _ => None,
    });
    count_scans(root) > in_input.unwrap_or(0)
}

fn count_scans(relation: &Relation) -> usize {
    relation.operators().iter().filter(|operator| matches!(operator, Relation::Scan(_))).count()
}

fn count_scans_of_new_row(modify: &Modify) -> usize {
    let [(_, Action::Insert(values, _))] = modify.actions.as_slice() else { return 0 };
    let mut count = 0;
    for value in values {
        value.walk(&mut |expr| {
            if let ExprKind::Subquery(subquery) = &expr.kind {
                count += count_scans(&subquery.relation);
            }
        });
    }
    count
}

/// Returns true if a foreign key references a column, given by its index among the table's visible columns.
fn is_referenced(catalog: &Catalog, table: RelationId, index: usize) -> bool {
    let Some(table) = catalog.tables().get(&table) else { return false };
    let Some(column) = table.columns.iter().filter(|column| !column.hidden).nth(index) else { return false };
    catalog.tags().references_to(table.id).any(|(_, key)| key.parent_columns.contains(&column.id))
}

/// Returns true if the foreign keys between two or more of the tables form a cycle.
fn has_reference_cycle(catalog: &Catalog, mut tables: BTreeSet<RelationId>) -> bool {
    let has_child_in = |parent: RelationId, tables: &BTreeSet<RelationId>| {
        catalog.tags().references_to(parent).any(|(child, _)| child.id != parent && tables.contains(&child.id))
    };
    while let Some(leaf) = tables.iter().copied().find(|table| !has_child_in(*table, &tables)) {
        tables.remove(&leaf);
    }
    !tables.is_empty()
}

/// Returns the operations of a change in the order INSERT, UPDATE, DELETE.
fn operations(modify: &Modify) -> Vec<(TriggerEvent, Vec<usize>)> {
    let mut operations = Vec::new();
    for (_, action) in &modify.actions {
        match action {
            Action::Insert(_, on_conflict) => {
                operations.push((TriggerEvent::Insert, Vec::new()));
                let update = on_conflict.as_ref().and_then(|clause| clause.update.as_ref());
                operations.extend(update.map(|set| (TriggerEvent::Update, modify.updated_columns(&set.assignments))));
            }
            Action::Update(assignments) => operations.push((TriggerEvent::Update, modify.updated_columns(assignments))),
            Action::Delete => operations.push((TriggerEvent::Delete, Vec::new())),
            Action::Nothing => {}
        }
    }
    operations.sort_by_key(|(event, _)| (*event == TriggerEvent::Delete, *event));
    operations
}
