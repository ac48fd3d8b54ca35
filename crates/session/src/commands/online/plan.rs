//! Finds the steps of a bound statement that can be prepared.
//!
//! Invariant: a task reads only columns that the earlier steps of its statement have left unchanged, or compares
//! widened ones, so it means the same for the committed table.

use super::column_fill::ColumnWork;
use super::column_plan::{self, PlannedColumns};
use super::kept_keys::have_same_type;
use super::preparation::mentions;
use super::rekey_plan::RekeyPlan;
use super::task::{Task, Work};
use crate::commands::blocking;
use crate::ddl::{self, DdlStep, Validated};
use atoll_model::{
    Catalog, CatalogCommand, Column, NewForeignKey, NewIndex, PartitionMember, ReferentialAction, Result, Table,
    TableChange, choose_name,
};
use atoll_query::schema;

/// The tasks of a statement, in the order of their steps.
pub(super) struct Plan {
    pub(super) tasks: Vec<Task>,
    /// The catalog after the statement.
    pub(super) result: Catalog,
    /// Set if the rows get other keys or fragments.
    pub(super) rekey: Option<RekeyPlan>,
}

impl Plan {
    /// Returns true if the switch reads no rows for any of the `steps`, which begin with `catalog`.
    pub(super) fn covers(&self, catalog: &Catalog, steps: &[DdlStep]) -> bool {
        steps.iter().enumerate().all(|(position, step)| {
            let finds_table_empty = self.rekey.is_some() && step.command().is_some();
            finds_table_empty
                || self.tasks.iter().any(|task| task.steps.contains(&position))
                || blocking::scanned_by(catalog, step).is_none()
        })
    }
}

/// Plans the steps of a statement that alters `table`. Neither that nor its catalog may have hidden parts.
///
/// # Errors
/// Those of the statement's commands.
pub(super) fn plan(catalog: &Catalog, table: &Table, steps: &[DdlStep]) -> Result<Plan> {
    let mut catalogs = vec![catalog.clone()];
    for (position, step) in steps.iter().enumerate() {
        let before = &catalogs[position];
        let after = step.command().map_or_else(|| Ok(before.clone()), |command| before.apply(command))?;
        catalogs.push(after);
    }
    let result = catalogs[steps.len()].clone();
    let Some(PlannedColumns { plan: columns, replaced, rekey }) = column_plan::plan(table, steps, &catalogs) else {
        return Ok(Plan { tasks: vec![], result, rekey: None });
    };
    let shadows: Vec<String> = columns.shadows.columns.iter().map(|column| column.name.clone()).collect();
    let mut fill = (!shadows.is_empty()).then(|| Box::new(ColumnWork::new(columns)));
    let mut tasks = vec![];
    for (range, publication) in replaced {
        let step = steps[range.start].clone();
        tasks.push(Task { work: Work::Columns { fill: fill.take(), publication }, steps: range, step });
    }
    for (position, step) in steps.iter().enumerate() {
        if tasks.iter().any(|task| task.steps.contains(&position)) {
            continue;
        }
        let current = &catalogs[position + 1];
        let Some(altered) = current.tables().get(&table.id) else { continue };
        let planner = Planner { catalog, table, altered, steps, position, shadows: &shadows };
        let work = match step {
            // In a rekey, these steps find the table empty.
            DdlStep::Apply(_) if rekey.is_some() => None,
            DdlStep::Apply(CatalogCommand::CreateIndex { table: name, index }) if *name == table.name => {
                planner.index(index)
            }
            DdlStep::Apply(CatalogCommand::AlterTable { table: name, change: TableChange::SetType(new) })
                if *name == table.name && table.widening_needs_scan(&new.name, &new.ty) =>
            {
                let name = Some(choose_name(name, &new.name, "widening", |_| false));
                Some(Work::Widening { index: NewIndex { name, ..NewIndex::new(vec![new.name.clone()]) } })
            }
            DdlStep::Check { locked_tables, subject, .. } => {
                let checked = locked_tables.first().and_then(|name| current.names().secured_relation(name));
                match subject {
                    _ if checked != Some(table.id) => None,
                    Validated::NotNull(column) => planner.not_null(column),
                    Validated::Constraint(name) => planner.constraint(name),
                    Validated::Rows | Validated::OneRow => None,
                }
            }
            DdlStep::Apply(_) | DdlStep::Cascade(_) | DdlStep::Replace(_) | DdlStep::Restart { .. } => None,
            // The statement changes rows under the table's lock anyway.
            _ => return Ok(Plan { tasks: vec![], result, rekey: None }),
        };
        let task = work.map(|work| Task { work, steps: position..position + 1, step: step.clone() });
        tasks.extend(task);
    }
    tasks.sort_by_key(|task| task.steps.start);
    if let Some((rekey, step)) = rekey.as_ref().zip(steps.first()) {
        let indexes = rekey.indexes.iter().map(|index| Work::CopySource { index: index.clone() });
        let end = steps.len();
        tasks.extend(indexes.chain([Work::Targets]).map(|work| Task { work, steps: end..end, step: step.clone() }));
    }
    Ok(Plan { tasks, result, rekey })
}

/// Examines one step.
struct Planner<'a> {
    catalog: &'a Catalog,
    /// The table before the statement.
    table: &'a Table,
    /// The table after the step.
    altered: &'a Table,
    steps: &'a [DdlStep],
    position: usize,
    /// The columns whose values the statement computes.
    shadows: &'a [String],
}

impl Planner<'_> {
    fn index(&self, new: &NewIndex) -> Option<Work> {
        let stored = self.altered.declared_indexes().last()?;
        let declared = new.declared();
        let is_prepared = declared.columns().all(|name| self.is_unchanged(name))
            && stored.expressions().all(|text| self.reads_unchanged(text));
        let index = NewIndex { name: Some(stored.name.clone()), ..new.clone() };
        is_prepared.then(|| Work::Index { index, member: self.member(&stored.name) })
    }

    fn not_null(&self, column: &str) -> Option<Work> {
        let name = choose_name(&self.table.name, column, "not_null", |_| false);
        let expression = schema::not_null_condition(column);
        let change = Box::new(TableChange::AddCheck { name, expression });
        // A type that is merely wider leaves the NULLs as they are.
        self.versions_of(column).map(|_| Work::Constraint { change, parent: None, member: None })
    }

    fn constraint(&self, name: &str) -> Option<Work> {
        let adds = |change: &&TableChange| match change {
            TableChange::AddCheck { name: own, .. } => own == name,
            TableChange::AddForeignKey(key) => key.name.as_deref() == Some(name),
            _ => false,
        };
        let Some(change) = self.changes(&self.steps[..self.position]).into_iter().rfind(adds) else {
            return self.validation(name);
        };
        let member = self.member(name);
        let TableChange::AddForeignKey(new) = change else {
            let check = self.altered.checks.iter().find(|check| check.name == name)?;
            let work = Work::Constraint { change: Box::new(change.clone()), parent: None, member };
            return self.has_same_result(&check.expression).then_some(work);
        };
        let stored = self.altered.foreign_keys.iter().find(|key| key.name == name)?;
        // An action would change rows, which no rollback of the statement could undo.
        let mut key = new.clone();
        key.on_delete = ReferentialAction::NoAction;
        key.on_update = ReferentialAction::NoAction;
        key.options.delete_columns.clear();
        // The key may need an index that the statement creates.
        let trial = TableChange::AddForeignKey(NewForeignKey { name: None, ..key.clone() });
        let trial = self.catalog.apply(&CatalogCommand::AlterTable { table: self.table.name.clone(), change: trial });
        let trial = trial.ok()?;
        let early = trial.tables().get(&self.table.id)?.foreign_keys.last()?;
        let is_prepared = key.columns.iter().all(|column| self.compares_alike(column))
            && (early.parent, &early.parent_columns) == (stored.parent, &stored.parent_columns)
            && (stored.parent != self.table.id
                || self.altered.column_names(&stored.parent_columns).iter().all(|column| self.compares_alike(column)));
        let parent = Some((stored.parent, stored.parent_columns.clone()));
        is_prepared.then_some(Work::Constraint { change: Box::new(TableChange::AddForeignKey(key)), parent, member })
    }

    /// Plans VALIDATE CONSTRAINT, for a constraint that writers already enforce.
    fn validation(&self, name: &str) -> Option<Work> {
        let next = self.changes(self.steps.get(self.position + 1..self.position + 2)?).pop()?;
        if !matches!(next, TableChange::SetValid { name: own, valid: true } if own == name) {
            return None;
        }
        if let Some(check) = self.table.checks.iter().find(|check| check.name == name) {
            let work = Work::Validation { name: name.to_owned(), expression: Some(check.expression.clone()) };
            return self.has_same_result(&check.expression).then_some(work);
        }
        let key = self.table.foreign_keys.iter().find(|key| key.name == name)?;
        let is_prepared = self.table.column_names(&key.columns).iter().all(|column| self.compares_alike(column));
        is_prepared.then(|| Work::Validation { name: name.to_owned(), expression: None })
    }

    /// Returns the changes of the table among some steps.
    fn changes<'s>(&self, steps: &'s [DdlStep]) -> Vec<&'s TableChange> {
        let mut changes = vec![];
        for command in steps.iter().filter_map(DdlStep::command) {
            if let CatalogCommand::AlterTable { table, change } = command
                && *table == self.table.name
            {
                changes.push(change);
            }
        }
        changes
    }

    /// Returns the partition to which the statement assigns an index or a constraint.
    fn member(&self, name: &str) -> Option<PartitionMember> {
        self.changes(self.steps).into_iter().find_map(|change| match change {
            TableChange::AddPartitionMember(member) if member.name == name => Some(member.clone()),
            _ => None,
        })
    }

    /// Returns a column as it is before the statement and after the step, unless it has got other values.
    fn versions_of(&self, name: &str) -> Option<(&Column, &Column)> {
        let old = &self.table.columns[self.table.position_of(name)?];
        let new = &self.altered.columns[self.altered.position_of(name)?];
        (old.id == new.id && self.shadows.iter().all(|own| own != name)).then_some((old, new))
    }

    /// Returns true if the column with this name has the values and the type that it had before the statement.
    fn is_unchanged(&self, name: &str) -> bool {
        self.versions_of(name).is_some_and(|(old, new)| have_same_type(old, new))
    }

    fn is_widened(&self, name: &str) -> bool {
        self.versions_of(name).is_some_and(|(old, new)| new.is_widened_version_of(old))
    }

    /// Returns true if a foreign key finds the same rows for a column as it did before the statement.
    fn compares_alike(&self, name: &str) -> bool {
        self.is_unchanged(name) || self.is_widened(name)
    }

    /// Returns true if a condition has the result that it had before the statement.
    fn has_same_result(&self, condition: &str) -> bool {
        // A string that is compared with a column takes its type, and may not fit the narrow one.
        let may_ignore_width = !condition.contains('\'') && !mentions(condition, self.table.name.as_str());
        let ignores_change =
            |name: &str| may_ignore_width && self.is_widened(name) && ddl::ignores_width(condition, name);
        self.changed_inputs(condition).into_iter().all(ignores_change)
    }

    fn reads_unchanged(&self, expression: &str) -> bool {
        self.changed_inputs(expression).is_empty()
    }

    /// Returns the changed columns that an expression may read.
    fn changed_inputs(&self, expression: &str) -> Vec<&str> {
        // The table's name stands for the whole row.
        let reads_row = mentions(expression, self.table.name.as_str());
        let visible = self.table.columns.iter().chain(&self.altered.columns).filter(|column| !column.hidden);
        let names = visible.map(|column| column.name.as_str());
        names.filter(|name| !self.is_unchanged(name) && (reads_row || mentions(expression, name))).collect()
    }
}
