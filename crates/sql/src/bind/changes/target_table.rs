//! The table that a statement changes, possibly through views: its defaults, constraints, and RETURNING.
//!
//! Invariant: the statement names the columns of the outermost view, but every index here counts those of the table.

use super::updatable::{self, UpdatableView, ViewRow};
use super::{assign, returning};
use crate::algebra::{
    Action, CheckedRow, Column, ColumnDefault, ColumnId, ExistingRow, Expr, ExprKind, Modify, Relation, RowCheck, Table,
};
use crate::bind::binder::{Binder, error_at};
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::constructor;
use crate::bind::policies::Policies;
use crate::bind::queries::from;
use crate::bind::queries::query::Output;
use crate::bind::rules;
use crate::bind::scope::Item;
use crate::bind::typing::{domain, type_name};
use crate::catalog::TypeId;
use crate::syntax::parse_expression;
use crate::syntax::tree::{self, Alias, Identifier, Position};
use crate::types::Datum;
use atoll_model::{CheckOption, Error, ErrorKind, Result, TriggerEvent};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Columns with their definitions.
pub(crate) type Computed = Vec<(ColumnId, Expr)>;

pub(crate) struct TargetTable {
    /// The table, or a view with an INSTEAD OF trigger.
    pub table: Arc<Table>,
    /// The index of its entry in [`Binder::accesses`].
    pub access: usize,
    /// The views above the table, starting with the one that the statement names.
    views: Vec<UpdatableView>,
    alias: Option<Alias>,
    /// True if the statement, or else the innermost view, names the table with ONLY.
    only: bool,
    /// The row that is updated or deleted, once the table is scanned.
    pub old_row: Option<ExistingRow>,
}

impl TargetTable {
    /// Resolves the target of a statement. `event` is `None` for MERGE.
    pub fn open(b: &mut Binder<'_>, syntax: &tree::TargetTable, event: Option<TriggerEvent>) -> Result<TargetTable> {
        let name = &syntax.table.name;
        if rules::transition_table(b, name).is_some() {
            let message = format!("relation \"{}\" cannot be the target of a modifying statement", name.name);
            return Err(Error::unsupported(message));
        }
        let mut table = b.with_system_columns(type_name::table(b.schema, name)?);
        let mut access = b.new_access(&table);
        let mut views: Vec<UpdatableView> = Vec::new();
        while table.view.is_some() {
            let event = event.map_or_else(|| merge_event(b, &table), Ok)?;
            if b.schema.rules().is_some_and(|rules| rules.has_instead_trigger(&table, event)) {
                break;
            }
            let view = UpdatableView::open(b, access, event)?;
            (table, access) = (view.base.clone(), view.base_access);
            views.push(view);
        }
        let alias = syntax.alias.clone().map(|name| Alias { name, columns: Vec::new() });
        let only = views.last().map_or(syntax.table.only, |view| view.only);
        Ok(TargetTable { table, access, views, alias, only, old_row: None })
    }

    /// Returns the relation that the statement names, and its access.
    pub fn named(&self) -> (&Arc<Table>, usize) {
        self.views.first().map_or((&self.table, self.access), |view| (&view.view, view.access))
    }

    /// Returns the rows that the statement can update or delete.
    pub fn scan(&mut self, b: &mut Binder<'_>) -> Result<(Relation, Item)> {
        let (mut relation, old_row) = if self.table.view.is_some() {
            let source = from::stored(b, &self.table, self.access, &self.table.name)?;
            let columns = source.relation.columns();
            let row_id = b.new_column(TypeId::BYTEA);
            columns.iter().for_each(|column| b.columns.info_mut(*column).level = b.scopes.level());
            let no_id = Expr::constant(Datum::Null, TypeId::BYTEA);
            (source.relation.map(vec![(row_id, no_id)]), ExistingRow { row_id, columns })
        } else {
            rules::supply_old_version(b, &self.table)?;
            let (scan, _) = from::scan(b, &self.table, self.access);
            let old_row = ExistingRow { row_id: scan.row_id, columns: scan.columns.clone() };
            (Relation::Scan(Box::new(scan)).filter(rules::own_rows(b, &self.table, self.only)), old_row)
        };
        let (rows, item) = self.view_rows(b, &old_row.columns)?;
        for ViewRow { filter, columns } in rows {
            relation = relation.filter(filter).map(columns);
        }
        let item = Item { row_id: self.named().0.view.is_none().then_some(old_row.row_id), ..item };
        self.old_row = Some(old_row);
        Ok((relation, from::declare(b, item, self.alias.as_ref())?))
    }

    /// Binds each view over a row of the table, starting with the innermost. Also returns the item of the outermost.
    fn view_rows(&self, b: &mut Binder<'_>, row: &[ColumnId]) -> Result<(Vec<ViewRow>, Item)> {
        let mut rows = Vec::new();
        let mut columns = row.to_vec();
        for view in self.views.iter().rev() {
            let row = view.row(b, &columns)?;
            columns = row.columns.iter().map(|(column, _)| *column).collect();
            rows.push(row);
        }
        let (named, access) = self.named();
        Ok((rows, from::table_item(b, named, Some(access), &columns)))
    }

    /// Returns the item under which the statement refers to a row of the table, and the columns to compute for it.
    pub fn item(&self, b: &mut Binder<'_>, row: &[ColumnId]) -> Result<(Item, Computed)> {
        let (rows, item) = self.view_rows(b, row)?;
        Ok((from::declare(b, item, self.alias.as_ref())?, rows.into_iter().flat_map(|row| row.columns).collect()))
    }

    /// Binds a clause that names the table's own columns instead of those of the views. The named relation counts as
    /// read too, because that decides whether the statement needs the privilege and the policies for SELECT.
    pub fn read_directly<T>(&self, b: &mut Binder<'_>, bind: impl FnOnce(&mut Binder<'_>) -> Result<T>) -> Result<T> {
        // Binding a view has already recorded the columns of its query.
        let earlier = b.accesses[self.access].select.take();
        let result = bind(b);
        if let Some(columns) = std::mem::replace(&mut b.accesses[self.access].select, earlier) {
            let copies = columns.iter().flat_map(|index| self.copies(0, *index));
            b.accesses[self.named().1].select.get_or_insert_default().extend(copies);
            b.accesses[self.access].select.get_or_insert_default().extend(columns);
        }
        result
    }

    /// Resolves the target of an assignment.
    pub fn column_index(&self, Identifier { name, position }: &Identifier) -> Result<usize> {
        let (named, _) = self.named();
        let index = named.column_index(name).ok_or_else(|| {
            let message = format!("column \"{name}\" of relation \"{}\" does not exist", named.name);
            error_at(*position, ErrorKind::UndefinedColumn, message)
        })?;
        self.assigned_column(index)
    }

    /// Returns the column of the table that a column of the named relation stands for.
    pub fn assigned_column(&self, named_index: usize) -> Result<usize> {
        self.views.iter().try_fold(named_index, |index, view| view.assigned_column(index))
    }

    /// Returns the columns of the view at `depth` that copy a column of the table.
    fn copies(&self, depth: usize, index: usize) -> impl Iterator<Item = usize> + '_ {
        let views = &self.views[depth..];
        let count = views.first().map_or(self.table.columns.len(), |view| view.sources.len());
        (0..count).filter(move |own| views.iter().try_fold(*own, |at, view| view.sources[at]) == Some(index))
    }

    /// Returns the value that a column gets for DEFAULT. That of a generated column is computed later.
    pub fn default_value(&self, b: &mut Binder<'_>, index: usize) -> Result<Expr> {
        let column = &self.table.columns[index];
        let relations = self.views.iter().map(|view| &view.view).chain([&self.table]);
        let is_computed = matches!(column.default, Some(ColumnDefault::Generated(_) | ColumnDefault::RowVersion));
        let uses_domain = !is_computed && column.ty.domain().is_some_and(|domain| domain.default.is_some());
        for (depth, view) in relations.filter(|relation| relation.view.is_some()).enumerate() {
            let options = rules::view_options(b, view);
            let text = options.and_then(|options| self.copies(depth, index).find_map(|own| options.defaults.get(&own)));
            if let Some(text) = text {
                return bind_default(b, &parse_expression(text).map_err(Error::without_position)?, column);
            }
            // A view's column has the default of its domain, which precedes those of the relations under the view.
            if uses_domain && self.copies(depth, index).next().is_some() {
                return domain::default_value(b, &column.ty);
            }
        }
        match &column.default {
            Some(ColumnDefault::Identity { sequence, .. }) => {
                let value = Expr::new(ExprKind::NextIdentity(*sequence), TypeId::INT8, Position::default());
                assign::to_column(b, value, &column.name, &column.ty)
            }
            Some(ColumnDefault::Expression(syntax)) => bind_default(b, syntax, column),
            Some(ColumnDefault::Generated(_) | ColumnDefault::RowVersion) => {
                Ok(Expr::constant(Datum::Null, column.ty.clone()))
            }
            None => domain::default_value(b, &column.ty),
        }
    }

    /// Like [`TargetTable::default_value`], for an update of the column `name`. Unlike an insert, that of a view does
    /// not fall back to the defaults of the relations under it.
    pub fn updated_default(&self, b: &mut Binder<'_>, name: &str, index: usize) -> Result<Expr> {
        let Some(named) = self.views.first() else { return self.default_value(b, index) };
        let column = &self.table.columns[index];
        let options = rules::view_options(b, &named.view);
        match options.zip(named.view.column_index(name)).and_then(|(options, own)| options.defaults.get(&own)) {
            Some(text) => bind_default(b, &parse_expression(text).map_err(Error::without_position)?, column),
            None => domain::default_value(b, &column.ty),
        }
    }

    /// Builds the operator that applies `actions` for the rows of `input`.
    pub fn modify(&self, b: &mut Binder<'_>, actions: Vec<(Option<Expr>, Action)>) -> Result<Modify> {
        let table = Arc::clone(&self.table);
        let new_row = from::new_row(b, &self.table);
        let mut generated = Vec::new();
        let mut checks = Vec::new();
        let mut row_checks = Vec::new();
        if actions.iter().any(|(_, action)| matches!(action, Action::Insert(..) | Action::Update(_))) {
            b.in_definition(|b| {
                let item = from::table_item(b, &table, None, &new_row);
                b.scopes.current().items.push(item);
                for (index, column) in table.columns.iter().enumerate() {
                    if let Some(ColumnDefault::Generated(syntax)) = &column.default {
                        let value = clause::bind_in(b, Clause::Default, syntax)?;
                        generated.push((index, assign::to_column(b, value, &column.name, &column.ty)?));
                    }
                }
                for (name, syntax) in &table.checks {
                    checks
                        .extend(clause::condition(b, Clause::Check, Some(syntax))?.map(|check| (name.clone(), check)));
                }
                Ok(())
            })?;
            row_checks = self.check_options(b, &new_row)?;
        }
        let old_row = self.old_row.clone();
        Ok(Modify {
            table,
            old_row,
            new_row,
            xmax: None,
            applied: None,
            actions,
            rejects_second_change: false,
            generated,
            checks,
            row_checks,
        })
    }

    /// Binds the conditions of the views WITH CHECK OPTION, starting with the innermost.
    fn check_options(&self, b: &mut Binder<'_>, new_row: &[ColumnId]) -> Result<Vec<RowCheck>> {
        let mut checks = Vec::new();
        let mut is_cascaded = false;
        for (depth, UpdatableView { view, .. }) in self.views.iter().enumerate() {
            let option = rules::view_options(b, view).and_then(|options| options.check_option);
            is_cascaded |= option == Some(CheckOption::Cascaded);
            if option.is_none() && !is_cascaded {
                continue;
            }
            let (mut rows, _) = self.view_rows(b, new_row)?;
            rows.truncate(self.views.len() - depth);
            let Some(filter) = rows.pop().and_then(|own| own.filter) else { continue };
            let condition =
                updatable::condition_over(b, rows.into_iter().flat_map(|row| row.columns).collect(), filter);
            let message = format!("new row violates check option for view \"{}\"", view.name);
            let error = Error::new(ErrorKind::CheckOptionViolation, message);
            checks.insert(0, RowCheck { row: CheckedRow::Written, condition, error });
        }
        Ok(checks)
    }

    /// Completes a statement with RETURNING, in which the table stands for the changed row. The other items of the
    /// current query stay visible. The table's own item must be the first, if it is there.
    pub fn returning(
        &self,
        b: &mut Binder<'_>,
        mut input: Relation,
        mut modify: Modify,
        aliases: &tree::RowAliases,
        list: &[tree::Target],
    ) -> Result<Output> {
        let (mut item, mut computed) = self.item(b, &modify.new_row)?;
        // Applications tell the inserted rows of an upsert by `xmax = 0`.
        let is_upsert = matches!(modify.actions.as_slice(), [(_, Action::Insert(_, Some(_)))]);
        if is_upsert && item.columns.iter().all(|(name, _)| name != "xmax") {
            item.columns.push(("xmax".into(), *modify.xmax.insert(b.new_column(TypeId::XID))));
            item.hidden_columns += 1;
        }
        let items = &mut b.scopes.current().items;
        items.splice(..items.len().min(1), [item]);
        if modify.rejects_second_change {
            // In MERGE, `*` has the columns of the source first.
            items.rotate_left(1);
        }
        computed.extend(returning::declare_versions(b, self, &mut modify, aliases, list)?);
        let targets = clause::within(b, Clause::Returning, |b| constructor::target_list(b, list))?;
        self.record_view_accesses(b);
        if let Some(policies) = Policies::of(b, self.access)? {
            policies.restrict_change(b, &mut input, &mut modify)?;
        }
        let computed = if list.is_empty() { Vec::new() } else { computed };
        Ok(Output::new(Relation::Modify(input.into(), Box::new(modify)).map(computed), targets))
    }

    /// Makes the views and the table require the same privileges, each for its own columns.
    fn record_view_accesses(&self, b: &mut Binder<'_>) {
        let reads = b.accesses[self.named().1].select.is_some();
        for (depth, view) in self.views.iter().enumerate() {
            let table = b.accesses[self.access].clone();
            let copies = |columns: BTreeSet<usize>| -> BTreeSet<usize> {
                columns.into_iter().flat_map(|index| self.copies(depth, index)).collect()
            };
            let own = &mut b.accesses[view.access];
            (own.insert, own.update, own.delete) = (table.insert.map(copies), table.update.map(copies), table.delete);
            let select = &mut b.accesses[view.base_access].select;
            *select = reads.then_some(select.take().unwrap_or_default());
        }
    }
}

/// Returns the event for which MERGE opens a view.
fn merge_event(b: &Binder<'_>, view: &Table) -> Result<TriggerEvent> {
    let has_trigger = |event| b.schema.rules().is_some_and(|rules| rules.has_instead_trigger(view, event));
    if [TriggerEvent::Insert, TriggerEvent::Update, TriggerEvent::Delete].into_iter().any(has_trigger) {
        return Err(Error::unsupported(format!("cannot execute MERGE on relation \"{}\"", view.name))
            .detail("This operation is not supported for views with INSTEAD OF triggers."));
    }
    Ok(TriggerEvent::Update)
}

fn bind_default(b: &mut Binder<'_>, syntax: &tree::Expr, column: &Column) -> Result<Expr> {
    b.in_definition(|b| {
        let value = clause::bind_in(b, Clause::Default, syntax)?;
        assign::to_column(b, value, &column.name, &column.ty)
    })
}
