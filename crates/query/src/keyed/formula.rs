//! Update expressions that a site evaluates exactly as the engine would: columns, parameters, integers, and their sums,
//! differences and products.
//!
//! Invariant: every part of a formula has the type of its target column, so no engine needs to convert values, and an
//! overflow raises 22003 everywhere.

use crate::dml::params;
use atoll_model::{Result, SqlType, Table, Value};
use atoll_ports::query::{Arithmetic, SiteExpr};
use datafusion::sql::sqlparser::ast::{BinaryOperator, Expr};

/// An expression over a row and parameters.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Formula {
    Column(usize, SqlType),
    Parameter(usize, SqlType),
    Number(SqlType, Value),
    Arithmetic(Arithmetic, Box<Formula>, Box<Formula>, SqlType),
}

impl Formula {
    /// Converts an expression for a target column of type `ty`. `column` resolves column references. Returns `None` if
    /// the expression is not of this form.
    pub(super) fn of(
        expr: &Expr,
        ty: &SqlType,
        table: &Table,
        parameters: &[SqlType],
        column: &impl Fn(&Expr) -> Option<usize>,
    ) -> Option<Formula> {
        if !matches!(ty, SqlType::Int4 | SqlType::Int8) {
            return None;
        }
        if let Some(position) = column(expr) {
            return (table.columns[position].ty == *ty).then(|| Formula::Column(position, ty.clone()));
        }
        if let Some(position) = params::placeholder(expr) {
            return (parameters.get(position) == Some(ty)).then(|| Formula::Parameter(position, ty.clone()));
        }
        if let Some((SqlType::Int8, Value::Int8(n))) = params::plain_literal(expr) {
            // PostgreSQL types a literal as `integer` if it fits.
            let small = i32::try_from(n).ok()?;
            let value = if *ty == SqlType::Int4 { Value::Int4(small) } else { Value::Int8(n) };
            return Some(Formula::Number(ty.clone(), value));
        }
        match expr {
            Expr::Nested(inner) => Self::of(inner, ty, table, parameters, column),
            Expr::BinaryOp { left, op, right } => {
                let operator = match op {
                    BinaryOperator::Plus => Arithmetic::Add,
                    BinaryOperator::Minus => Arithmetic::Subtract,
                    BinaryOperator::Multiply => Arithmetic::Multiply,
                    _ => return None,
                };
                let side = |e: &Expr| Self::of(e, ty, table, parameters, column).map(Box::new);
                Some(Formula::Arithmetic(operator, side(left)?, side(right)?, ty.clone()))
            }
            _ => None,
        }
    }

    /// Substitutes the parameter values.
    ///
    /// # Errors
    /// Any error from looking up or converting a parameter value.
    pub(super) fn bind_parameters(&self, parameter_value: &impl Fn(usize) -> Result<Value>) -> Result<SiteExpr> {
        Ok(match self {
            Formula::Column(position, ty) => SiteExpr::Column { source: 0, position: *position, ty: ty.clone() },
            Formula::Parameter(position, ty) => SiteExpr::Value(ty.clone(), parameter_value(*position)?),
            Formula::Number(ty, value) => SiteExpr::Value(ty.clone(), value.clone()),
            Formula::Arithmetic(operator, left, right, ty) => SiteExpr::Arithmetic(
                *operator,
                Box::new(left.bind_parameters(parameter_value)?),
                Box::new(right.bind_parameters(parameter_value)?),
                ty.clone(),
            ),
        })
    }
}
