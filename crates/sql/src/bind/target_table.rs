//! The table that a statement changes: its defaults, constraints, and RETURNING.

use super::binder::{Binder, error_at};
use super::clause::{self, Clause};
use super::query::Output;
use super::scope::Item;
use super::{assign, constructor, from, type_name};
use crate::algebra::ExprKind;
use crate::algebra::{Action, ColumnDefault, ColumnId, ExistingRow, Expr, Modify, Relation, Table};
use crate::catalog::TypeId;
use crate::syntax::tree::Position;
use crate::syntax::tree::{self, Alias, Identifier};
use crate::types::Datum;
use atoll_model::{ErrorKind, Result};
use std::sync::Arc;

pub(super) struct TargetTable {
    pub table: Arc<Table>,
    /// The index of the entry in [`Binder::accesses`].
    pub access: usize,
    alias: Option<Alias>,
    /// The row that is updated or deleted, once the table is scanned.
    pub old_row: Option<ExistingRow>,
}

impl TargetTable {
    pub fn open(b: &mut Binder<'_>, syntax: &tree::TargetTable) -> Result<TargetTable> {
        let name = &syntax.table.name;
        let table = type_name::table(b.schema, name)?;
        if table.view.is_some() {
            let message = format!("cannot change view \"{}\"", table.name);
            return Err(error_at(name.position, ErrorKind::WrongObjectType, message)
                .hint("Write to the underlying tables instead."));
        }
        let alias = syntax.alias.clone().map(|name| Alias { name, columns: Vec::new() });
        Ok(TargetTable { access: b.new_access(&table), table, alias, old_row: None })
    }

    /// Returns a scan of the rows that the statement can update or delete.
    pub fn scan(&mut self, b: &mut Binder<'_>) -> Result<(Relation, Item)> {
        let (scan, item) = from::scan(b, &self.table, self.access);
        self.old_row = Some(ExistingRow { row_id: scan.row_id, columns: scan.columns.clone() });
        Ok((Relation::Scan(Box::new(scan)), from::declare(b, item, self.alias.as_ref())?))
    }

    /// Returns the item under which the statement refers to a row in the given columns.
    pub fn item(&self, b: &mut Binder<'_>, columns: &[ColumnId]) -> Result<Item> {
        let item = from::table_item(b, &self.table, Some(self.access), columns);
        from::declare(b, item, self.alias.as_ref())
    }

    pub fn column_index(&self, Identifier { name, position }: &Identifier) -> Result<usize> {
        self.table.column_index(name).ok_or_else(|| {
            let message = format!("column \"{name}\" of relation \"{}\" does not exist", self.table.name);
            error_at(*position, ErrorKind::UndefinedColumn, message)
        })
    }

    /// Returns the value that a column gets for DEFAULT. That of a generated column is computed later.
    pub fn default_value(&self, b: &mut Binder<'_>, index: usize) -> Result<Expr> {
        let column = &self.table.columns[index];
        match &column.default {
            Some(ColumnDefault::Identity { sequence, .. }) => {
                let value = Expr::new(ExprKind::NextIdentity(*sequence), TypeId::INT8, Position::default());
                assign::to_column(b, value, &column.name, &column.ty)
            }
            Some(ColumnDefault::Expression(syntax)) => b.in_definition(|b| {
                let value = clause::bind_in(b, Clause::Default, syntax)?;
                assign::to_column(b, value, &column.name, &column.ty)
            }),
            Some(ColumnDefault::Generated(_)) | None => Ok(Expr::constant(Datum::Null, column.ty.clone())),
        }
    }

    /// Builds the operator that applies `actions` for the rows of `input`.
    pub fn modify(&self, b: &mut Binder<'_>, actions: Vec<(Option<Expr>, Action)>) -> Result<Modify> {
        let (table, new_row) = (Arc::clone(&self.table), from::new_row(b, &self.table));
        let (mut generated, mut checks) = (Vec::new(), Vec::new());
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
        }
        let old_row = self.old_row.clone();
        Ok(Modify { table, old_row, new_row, actions, rejects_second_change: false, generated, checks })
    }

    /// Completes a statement with RETURNING, in which the table stands for the changed row. The other items of the
    /// current query stay visible. The table's own item must be the first, if it is there.
    pub fn returning(
        &self,
        b: &mut Binder<'_>,
        input: Relation,
        modify: Modify,
        list: &[tree::Target],
    ) -> Result<Output> {
        let item = self.item(b, &modify.new_row)?;
        let items = &mut b.scopes.current().items;
        items.splice(..items.len().min(1), [item]);
        let targets = clause::within(b, Clause::Returning, |b| constructor::target_list(b, list))?;
        Ok(Output::new(Relation::Modify(input.into(), Box::new(modify)), targets))
    }
}
