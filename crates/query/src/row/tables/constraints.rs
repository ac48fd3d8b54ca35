//! Checks NOT NULL and CHECK constraints on rows in their stored form.
//!
//! Invariant: a value is converted only if an expression reads it, or for an error message.

use super::stored_table::StoredTable;
use crate::interrupt::Interrupt;
use atoll_model::{Result, Row};
use atoll_sql::algebra::{self, ColumnId, Expr, Modify};
use atoll_sql::eval::Evaluator;
use atoll_sql::syntax::tree::Name;
use atoll_sql::types::Datum;
use std::sync::Arc;

/// The columns of a table's row that some expressions read, each with its index.
pub(crate) struct ReadColumns(Vec<(usize, ColumnId)>);

impl ReadColumns {
    pub(crate) fn new<'e>(row: &[ColumnId], exprs: impl Iterator<Item = &'e Expr>) -> Self {
        let mut read = Vec::new();
        exprs.for_each(|expr| expr.for_each_column(&mut |column| read.push(column)));
        ReadColumns(row.iter().copied().enumerate().filter(|(_, column)| read.contains(column)).collect())
    }

    /// Passes the values of a row to an evaluator.
    pub(crate) fn load(&self, evaluator: &mut Evaluator<'_>, table: &StoredTable, row: &Row) -> Result<()> {
        for (index, column) in &self.0 {
            evaluator.set(*column, table.datum(*index, row[table.visible[*index]].clone())?);
        }
        Ok(())
    }
}

/// The constraints on the new rows of a change.
pub(crate) struct Constraints {
    table: Arc<algebra::Table>,
    /// The indexes of the NOT NULL columns.
    not_null: Vec<usize>,
    checks: Vec<(Name, Expr)>,
    read: ReadColumns,
}

impl Constraints {
    pub(crate) fn of(modify: &Modify) -> Self {
        let Modify { table, checks, new_row, .. } = modify;
        Constraints {
            table: table.clone(),
            not_null: (0..table.columns.len()).filter(|index| table.columns[*index].not_null).collect(),
            checks: checks.clone(),
            read: ReadColumns::new(new_row, checks.iter().map(|(_, check)| check)),
        }
    }

    /// Keeps only the NOT NULL constraints.
    pub(crate) fn remove_checks(&mut self) {
        self.checks.clear();
        self.read.0.clear();
    }

    pub(crate) async fn check<'a>(
        &'a self,
        evaluator: &mut Evaluator<'a>,
        table: &StoredTable,
        rows: &[Row],
        interrupt: &Interrupt,
    ) -> Result<()> {
        let settings = evaluator.environment().settings();
        for row in rows {
            if let Some(index) = self.not_null.iter().find(|index| row[table.visible[**index]].is_null()) {
                return Err(self.table.not_null_violation(*index, &table.to_datums(row.clone())?, settings));
            }
            table.check_bounds(row, interrupt)?;
            self.read.load(evaluator, table, row)?;
            for (name, check) in &self.checks {
                if evaluator.evaluate(check).await? == Datum::Bool(false) {
                    return Err(self.table.check_violation(name, &table.to_datums(row.clone())?, settings));
                }
            }
        }
        Ok(())
    }
}
