//! Plans the rewrites of a statement as [shadow columns](atoll_model::Shadows): those that add computed columns, and
//! those that convert values. The plan includes the statement's indexes and constraints on these columns. A new column
//! with a constant value is a shadow column too, if such an index or constraint must read it in each row.
//!
//! If the rows keep their keys and fragments, the switch publishes these columns. Otherwise they only supply the values
//! for a [rekey](super::rekey_plan).
//!
//! Invariant: each expression reads only columns that the earlier steps have left unchanged. An index or a constraint
//! may also read the shadow columns that precede it.

use super::kept_keys::{KeptKey, have_same_type};
use super::preparation::mentions;
use super::rekey_plan::{self, RekeyPlan, reads, visible_column};
use crate::ddl::{self, CopyRole, DdlStep, Validated};
use atoll_model::{
    Catalog, CatalogCommand, Column, ColumnId, ForeignKey, Fragmentation, Index, NewColumn, NewForeignKey, NewIndex,
    NewLayout, NewShadows, ObjectCommand, ROW_ID_COLUMN, ShadowStep, SqlType, Table, TableChange, Tag, choose_name,
};
use atoll_query::row::{ShadowCheck, ShadowRules, ShadowSource, ShadowValue};
use atoll_query::user_types::ColumnType;
use atoll_sql::syntax::parse_expression;
use atoll_sql::syntax::tree::{Dml, Expr, ExprKind, Literal};
use std::ops::Range;

/// The number of steps of a rewrite: its beginning, the copy and its end.
const REWRITE_STEPS: usize = 3;

/// The backfill evaluates expressions over the visible columns only.
const SYSTEM_COLUMNS: [&str; 6] = ["tableoid", "ctid", "xmin", "xmax", "cmin", "cmax"];

/// What a statement prepares for its columns.
#[derive(Default, PartialEq)]
pub(super) struct ColumnPlan {
    pub(super) shadows: NewShadows,
    pub(super) rules: ShadowRules,
    /// The final name of each of the foreign keys.
    pub(super) foreign_key_names: Vec<String>,
    /// The foreign keys that need no validation if the compared columns keep their values.
    pub(super) kept_keys: Vec<KeptKey>,
}

/// What the switch does instead of some steps.
#[derive(Default, PartialEq)]
pub(super) struct Publication {
    pub(super) columns: Vec<NewColumn>,
    pub(super) replaced_indexes: Vec<String>,
    pub(super) new_indexes: Vec<NewIndex>,
    /// True if the steps rewrite the table.
    pub(super) is_rewrite: bool,
}

/// A plan, with the steps that it makes unnecessary.
#[derive(Default)]
pub(super) struct PlannedColumns {
    pub(super) plan: ColumnPlan,
    pub(super) replaced: Vec<(Range<usize>, Publication)>,
    pub(super) rekey: Option<RekeyPlan>,
}

/// Returns `None` if a statement rewrites `table` in a way that cannot be prepared. `catalogs` has the catalog before
/// each step, and the one after the last.
pub(super) fn plan(table: &Table, steps: &[DdlStep], catalogs: &[Catalog]) -> Option<PlannedColumns> {
    plan_as(table, steps, catalogs, false).or_else(|| plan_as(table, steps, catalogs, true))
}

fn plan_as(table: &Table, steps: &[DdlStep], catalogs: &[Catalog], is_rekey: bool) -> Option<PlannedColumns> {
    let planned = PlannedColumns::default();
    let mut planner = Planner { catalog: &catalogs[0], table, is_rekey, converted: vec![], planned };
    let result = catalogs.last()?.tables().get(&table.id)?;
    for (position, step) in steps.iter().enumerate() {
        let Some(before) = catalogs[position].tables().get(&table.id) else { continue };
        let (count, publication) = match step {
            DdlStep::Cascade(CatalogCommand::Object(ObjectCommand::BeginRebuild { table: name, layout, .. })) => {
                let Some(DdlStep::Copy { statement, role, .. }) =
                    steps.get(position + 1).filter(|_| *name == table.name)
                else {
                    return None;
                };
                let after = catalogs.get(position + REWRITE_STEPS)?;
                let rewrite =
                    Rewrite { before, after: after.tables().get(&table.id)?, layout, copy: statement, role: *role };
                planner.add_values(&rewrite)?;
                if is_rekey {
                    // The other steps of the rewrite find the table empty.
                    planner.planned.replaced.push((position + 1..position + 2, Publication::default()));
                    continue;
                }
                (REWRITE_STEPS, Some(planner.publication(&rewrite)?))
            }
            DdlStep::Apply(CatalogCommand::AlterTable { table: name, change: TableChange::AddColumn(column) })
                if *name == table.name && planner.is_scanned(&column.name, result, &steps[position..]) =>
            {
                (1, planner.add_constant(column, result).filter(|_| !is_rekey))
            }
            DdlStep::Apply(CatalogCommand::CreateIndex { table: name, .. }) if *name == table.name && !is_rekey => {
                (1, planner.index(catalogs[position + 1].tables().get(&table.id)?))
            }
            DdlStep::Check { locked_tables, subject, .. } => {
                let relation = locked_tables.first()?;
                let is_own = catalogs[position].names().secured_relation(relation) == Some(table.id);
                let is_checked_by_copy = match subject {
                    Validated::NotNull(name) if is_rekey && *relation == table.name => {
                        visible_column(result, name).is_some_and(|column| column.not_null)
                    }
                    Validated::Rows | Validated::OneRow if is_rekey => return None,
                    _ => false,
                };
                let is_covered =
                    is_checked_by_copy || (is_own && planner.validation(before, relation.as_str(), subject).is_some());
                if !is_covered
                    && let Some((key, columns)) = KeptKey::of(step, steps, table.id, &catalogs[0], &catalogs[position])
                {
                    planner.keep_key(key, columns);
                }
                (1, is_covered.then(Publication::default))
            }
            _ => continue,
        };
        planner.planned.replaced.extend(publication.map(|publication| (position..position + count, publication)));
    }
    if is_rekey {
        planner.planned.rekey = Some(planner.rekey(result, catalogs)?);
    }
    let planned = planner.planned;
    if !planned.plan.shadows.columns.is_empty() {
        let change = TableChange::Shadows(ShadowStep::Declare(planned.plan.shadows.clone()));
        catalogs[0].apply(&CatalogCommand::AlterTable { table: table.name.clone(), change }).ok()?;
    }
    Some(planned)
}

/// One rewrite, with the definitions around it.
struct Rewrite<'a> {
    before: &'a Table,
    after: &'a Table,
    layout: &'a NewLayout,
    copy: &'a Dml,
    role: CopyRole,
}

struct Planner<'a> {
    catalog: &'a Catalog,
    /// The table before the statement.
    table: &'a Table,
    /// True if the rows are copied to new fragments.
    is_rekey: bool,
    /// The ID that each shadow column has after its rewrite.
    converted: Vec<ColumnId>,
    planned: PlannedColumns,
}

impl Planner<'_> {
    /// Plans the shadow columns of a rewrite.
    fn add_values(&mut self, rewrite: &Rewrite<'_>) -> Option<()> {
        let columns = &rewrite.layout.columns;
        let mut values = vec![];
        for column in columns {
            values.push(self.value(rewrite, column)?);
            self.converted.push(visible_column(rewrite.after, &column.name)?.id);
        }
        self.planned.plan.rules.values.extend(values);
        self.planned.plan.shadows.columns.extend(columns.iter().cloned());
        Some(())
    }

    /// Returns true if an index of `result`, or a validation among the `later` steps, reads a new column in each row.
    fn is_scanned(&self, column: &str, result: &Table, later: &[DdlStep]) -> bool {
        let is_validated = |step: &DdlStep| match step {
            DdlStep::Check { subject: Validated::NotNull(name), .. } => name == column && !self.is_rekey,
            DdlStep::Check { subject: Validated::Constraint(name), .. } => {
                let check = result.checks.iter().find(|check| check.name == *name);
                let key = result.foreign_keys.iter().find(|key| key.name == *name);
                check.is_some_and(|check| mentions_column(result, &check.expression, column))
                    || key.is_some_and(|key| result.column_names(&key.columns).contains(&column))
            }
            _ => false,
        };
        // The copy of a rekey builds the other indexes.
        let indexes = if self.is_rekey {
            rekey_plan::required_indexes(self.table, result, &self.converted)
        } else {
            result.declared_indexes().cloned().collect()
        };
        indexes.iter().any(|index| reads(result, index, column)) || later.iter().any(is_validated)
    }

    /// Plans the shadow column of a new column that has the same value in all rows.
    fn add_constant(&mut self, column: &NewColumn, result: &Table) -> Option<Publication> {
        let stored = visible_column(result, &column.name).filter(|stored| !stored.holds_object_ids())?;
        // Such a column can be added only to an empty table.
        let lacks_values =
            column.identity.is_some() || column.expression.is_some() || (column.not_null && column.missing.is_null());
        if lacks_values || self.table.position_of(&column.name).is_some() {
            return None;
        }
        let source = ShadowSource::Constant(column.missing.clone());
        self.converted.push(stored.id);
        self.planned.plan.rules.values.push(ShadowValue { source, runs_as_caller: false, not_null: column.not_null });
        self.planned.plan.shadows.columns.push(column.clone());
        Some(Publication { columns: vec![column.clone()], ..Publication::default() })
    }

    /// Plans the indexes of a rewrite. Returns `None` if it changes the keys or the fragments of rows.
    fn publication(&mut self, rewrite: &Rewrite<'_>) -> Option<Publication> {
        let Rewrite { before, after, layout, .. } = *rewrite;
        let primary_key = |table: &Table| table.primary_key.as_ref().map(|_| table.key.clone());
        if layout.columns.is_empty() || layout.resets_shard_key || primary_key(before) != primary_key(after) {
            return None;
        }
        let mut publication =
            Publication { columns: layout.columns.clone(), is_rewrite: true, ..Publication::default() };
        for index in after.declared_indexes() {
            let is_new = before.indexes.iter().all(|old| old.name != index.name);
            if !is_new && !layout.columns.iter().any(|column| reads(after, index, &column.name)) {
                continue;
            }
            let new = self.add_index(after, index)?;
            if is_new {
                publication.new_indexes.push(new);
            } else {
                publication.replaced_indexes.push(index.name.clone());
            }
        }
        Some(publication)
    }

    /// Returns the rule for a column that a rewrite adds or converts.
    fn value(&mut self, rewrite: &Rewrite<'_>, column: &NewColumn) -> Option<ShadowValue> {
        let Rewrite { before, after, copy, role, .. } = *rewrite;
        let stored = visible_column(after, &column.name)?;
        let is_replaceable = match visible_column(before, &column.name) {
            Some(old) => self.is_unchanged(before, &old.name) && (self.is_rekey || !self.places_rows(old)),
            // The statement may have dropped a column of that name.
            None if self.is_rekey => !self.is_shadow(&column.name),
            None => self.table.position_of(&column.name).is_none(),
        };
        // Other DDL updates object IDs only in visible columns.
        if !is_replaceable || stored.holds_object_ids() {
            return None;
        }
        let source = match (ddl::copied_value(copy, &column.name), &column.identity) {
            (Some(value), _) => ShadowSource::Written(value.clone()),
            (None, Some((_, sequence))) => ShadowSource::Sequence(sequence.clone()),
            (None, None) => ShadowSource::Stored(self.stored_expression(column)?),
        };
        if let ShadowSource::Written(expr) | ShadowSource::Stored(expr) = &source {
            let text = expr.to_string();
            if SYSTEM_COLUMNS.iter().any(|name| mentions(&text, name)) {
                return None;
            }
            let inputs = self.unchanged_inputs(before, |name| mentions_column(before, &text, name))?;
            self.add_inputs(inputs);
        }
        Some(ShadowValue { source, runs_as_caller: role == CopyRole::Caller, not_null: stored.not_null })
    }

    /// Returns the generation expression or the default of a new column.
    fn stored_expression(&self, column: &NewColumn) -> Option<Expr> {
        if let Some(text) = column.expression.as_ref().or(column.default.as_ref()) {
            return parse_expression(text).ok();
        }
        let ty = ColumnType::of(self.catalog, &column.ty, column.declared).ok()?;
        let default = ty.ty.domain().and_then(|domain| domain.default.clone());
        Some(default.unwrap_or_else(|| ExprKind::Literal(Literal::Null).into()))
    }

    /// Plans the copy to `result`, which is the table after the statement, and the indexes that it needs.
    fn rekey(&mut self, result: &Table, catalogs: &[Catalog]) -> Option<RekeyPlan> {
        let ColumnPlan { shadows, rules, .. } = &mut self.planned.plan;
        for ((column, id), rule) in shadows.columns.iter().zip(&self.converted).zip(&mut rules.values) {
            rule.not_null |= visible_column(result, &column.name).filter(|own| own.id == *id)?.not_null;
        }
        if result.has_hidden_key() && !self.table.has_hidden_key() {
            shadows.columns.push(NewColumn::new(ROW_ID_COLUMN, SqlType::Int8));
            rules.values.push(ShadowValue { source: ShadowSource::RowId, runs_as_caller: false, not_null: true });
        }
        let names = shadows.columns.iter().map(|column| column.name.clone()).collect();
        let plan = RekeyPlan::new(self.table, result, catalogs, names)?;
        for index in rekey_plan::required_indexes(self.table, result, &self.converted) {
            if plan.reads_shadow(result, &index) {
                self.add_index(result, &index)?;
            }
        }
        plan.with_indexes(self.table, result, &self.converted)
    }

    /// Returns true if replacing a column would change the storage keys or the fragments of rows, in any table.
    fn places_rows(&self, column: &Column) -> bool {
        let mut children = self.catalog.tags().tables(Tag::DerivedFrom(self.table.id));
        let follows_column = |child: &Table| match child.fragmentation {
            Fragmentation::Derived { parent_column, .. } => parent_column == column.id,
            _ => false,
        };
        self.table.key.contains(&column.id)
            || self.table.fragmentation.columns().contains(&column.id)
            || children.any(|child| follows_column(child))
    }

    /// Plans the index that a step has added to `altered`, if it reads a shadow column.
    fn index(&mut self, altered: &Table) -> Option<Publication> {
        let index = altered.declared_indexes().last()?;
        let shadows = &self.planned.plan.shadows.columns;
        shadows.iter().find(|column| reads(altered, index, &column.name))?;
        Some(Publication { new_indexes: vec![self.add_index(altered, index)?], ..Publication::default() })
    }

    fn add_index(&mut self, altered: &Table, index: &Index) -> Option<NewIndex> {
        // An index that two rewrites replace would be needed in two forms.
        if self.planned.plan.shadows.indexes.iter().any(|other| other.name.as_ref() == Some(&index.name)) {
            return None;
        }
        let inputs = self.unchanged_inputs(altered, |name| !self.is_shadow(name) && reads(altered, index, name))?;
        // Writers maintain the entries for plain columns themselves.
        if !index.hidden.is_empty() {
            self.add_inputs(inputs);
        }
        let new = altered.new_index(index);
        self.planned.plan.shadows.indexes.push(new.clone());
        Some(new)
    }

    /// Lets the backfill make a check of a shadow column. Returns `None` if the step remains necessary.
    fn validation(&mut self, altered: &Table, relation: &str, subject: &Validated) -> Option<()> {
        let name = match subject {
            Validated::NotNull(name) => {
                let number = self.planned.plan.shadows.columns.iter().position(|column| column.name == *name)?;
                self.planned.plan.rules.values[number].not_null = true;
                return Some(());
            }
            Validated::Constraint(name) => name,
            Validated::Rows | Validated::OneRow => return None,
        };
        let Some(check) = altered.checks.iter().find(|check| check.name == *name) else {
            return self.foreign_key(altered, altered.foreign_keys.iter().find(|key| key.name == *name)?);
        };
        let is_read = |name: &str| mentions_column(altered, &check.expression, name);
        self.planned.plan.shadows.columns.iter().find(|column| is_read(&column.name))?;
        let inputs = self.unchanged_inputs(altered, |name| !self.is_shadow(name) && is_read(name))?;
        let condition = parse_expression(&check.expression).ok()?;
        self.add_inputs(inputs);
        self.planned.plan.rules.checks.push(ShadowCheck {
            name: name.clone(),
            relation: relation.to_owned(),
            condition,
        });
        Some(())
    }

    /// Plans a hidden foreign key without actions, which the writes of the backfill must satisfy.
    fn foreign_key(&mut self, altered: &Table, key: &ForeignKey) -> Option<()> {
        let columns = altered.column_names(&key.columns);
        let parent = self.catalog.tables().get(&key.parent)?;
        let parent_columns = parent.column_names(&key.parent_columns);
        let is_prepared = columns.iter().any(|name| self.is_shadow(name))
            && columns.iter().all(|name| self.is_shadow(name) || self.is_unchanged(altered, name))
            && parent_columns.len() == columns.len()
            && parent.keys_on(&key.parent_columns).next().is_some()
            && (parent.id != self.table.id || parent_columns.iter().all(|name| self.is_unchanged(altered, name)))
            // The NULL in an outdated row must satisfy the key.
            && !(key.options.match_full && columns.len() > 1)
            && key.options.compared.is_none()
            && altered.partition_member(&key.name).is_none();
        if !is_prepared {
            return None;
        }
        let is_taken = |name: &str| self.table.has_constraint(name);
        let name = if is_taken(&key.name) { choose_name(&key.name, "", "new", is_taken) } else { key.name.clone() };
        let hidden = NewForeignKey {
            name: Some(name),
            parent_columns: parent_columns.into_iter().map(str::to_owned).collect(),
            deferral: key.deferral,
            ..NewForeignKey::new(columns.into_iter().map(str::to_owned).collect(), parent.name.clone())
        };
        self.planned.plan.shadows.foreign_keys.push(hidden);
        self.planned.plan.foreign_key_names.push(key.name.clone());
        Some(())
    }

    /// Lets the backfill compare the converted `columns` of a foreign key with their old values.
    fn keep_key(&mut self, key: KeptKey, mut columns: Vec<String>) {
        columns.retain(|name| self.is_shadow(name));
        self.planned.plan.rules.compared.extend(columns.iter().cloned());
        self.add_inputs(columns);
        self.planned.plan.kept_keys.push(key);
    }

    fn is_shadow(&self, name: &str) -> bool {
        self.planned.plan.shadows.columns.iter().any(|column| column.name == name)
    }

    /// Returns true if a column of `altered` has the values and the type that it had before the statement.
    fn is_unchanged(&self, altered: &Table, name: &str) -> bool {
        let (Some(old), Some(new)) = (visible_column(self.table, name), visible_column(altered, name)) else {
            return false;
        };
        !self.is_shadow(name) && old.id == new.id && have_same_type(old, new)
    }

    /// Returns the columns that an expression over `altered` reads, unless the statement has changed one of them. The
    /// backfill cannot read object IDs either, because it would take their numbers for their names.
    fn unchanged_inputs(&self, altered: &Table, is_read: impl Fn(&str) -> bool) -> Option<Vec<String>> {
        let visible = altered.columns.iter().chain(&self.table.columns).filter(|column| !column.hidden);
        let read = visible.filter(|column| is_read(&column.name));
        let is_input = |column: &Column| self.is_unchanged(altered, &column.name) && !column.holds_object_ids();
        read.map(|column| is_input(column).then(|| column.name.clone())).collect()
    }

    fn add_inputs(&mut self, names: Vec<String>) {
        let inputs = &mut self.planned.plan.shadows.inputs;
        inputs.extend(names);
        inputs.sort_unstable();
        inputs.dedup();
    }
}

/// Returns false if an expression certainly does not read a column. The table's name can stand for the whole row.
fn mentions_column(table: &Table, expression: &str, column: &str) -> bool {
    mentions(expression, column) || mentions(expression, table.name.as_str())
}
