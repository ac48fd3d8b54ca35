//! The new values of an update that an external database can compute itself: sums, differences and products of integers.
//!
//! Invariant: every part of a formula has the type of its target column, so no site needs to convert a value, and an
//! overflow raises 22003 everywhere.

use crate::row::tables::stored_table::StoredTable;
use atoll_model::{Result, SqlType, Value};
use atoll_ports::query::{Arithmetic, SiteExpr};
use atoll_sql::algebra::{ColumnId, Expr, ExprKind};
use atoll_sql::catalog::TypeId;

/// Maximum nesting depth of a formula.
const MAX_DEPTH: usize = 32;

pub(crate) enum Formula {
    /// The old value at this position.
    Column(usize),
    /// An integer that is computed beforehand. Its type is no wider than that of the target column.
    Value(Expr),
    Arithmetic(Arithmetic, Box<Formula>, Box<Formula>),
}

impl Formula {
    /// Converts the new value of a column. `old_row` has the columns of the row before the update.
    pub(crate) fn of(expr: &Expr, old_row: &[ColumnId], table: &StoredTable) -> Option<Formula> {
        let is_integer = matches!(expr.ty.id, TypeId::INT4 | TypeId::INT8);
        is_integer.then(|| Formula::part(expr, expr.ty.id, old_row, table, MAX_DEPTH))?
    }

    fn part(expr: &Expr, ty: TypeId, old_row: &[ColumnId], table: &StoredTable, depth: usize) -> Option<Formula> {
        match &expr.kind {
            _ if !expr.reads(|_| true) => Some(Formula::Value(expr.clone())),
            _ if expr.ty.id != ty || depth == 0 => None,
            ExprKind::Column(column) => {
                Some(Formula::Column(table.visible[old_row.iter().position(|own| own == column)?]))
            }
            ExprKind::Call(call) => {
                let operator = match call.function.name.strip_prefix("int")?.trim_start_matches(['2', '4', '8']) {
                    "pl" => Arithmetic::Add,
                    "mi" => Arithmetic::Subtract,
                    "mul" => Arithmetic::Multiply,
                    _ => return None,
                };
                let operand = |nth: usize| Formula::part(call.arguments.get(nth)?, ty, old_row, table, depth - 1);
                Some(Formula::Arithmetic(operator, Box::new(operand(0)?), Box::new(operand(1)?)))
            }
            _ => None,
        }
    }

    /// Returns the expression for one execution. `ty` is the type of the target column.
    pub(crate) fn bind(&self, ty: &SqlType, evaluate: &dyn Fn(&Expr) -> Result<Value>) -> Result<SiteExpr> {
        Ok(match self {
            Formula::Column(position) => SiteExpr::Column { source: 0, position: *position, ty: ty.clone() },
            Formula::Value(expr) => SiteExpr::Value(ty.clone(), evaluate(expr)?),
            Formula::Arithmetic(operator, left, right) => {
                let left = left.bind(ty, evaluate)?;
                let right = right.bind(ty, evaluate)?;
                SiteExpr::Arithmetic(*operator, Box::new(left), Box::new(right), ty.clone())
            }
        })
    }
}
