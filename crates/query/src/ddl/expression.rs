//! Expressions in table definitions: defaults, CHECK constraints and partition bounds. They are stored as SQL text and
//! planned again at each use.
//!
//! Invariant: every stored expression has been planned once against the table's columns, so a later use cannot fail on
//! a name or type.

use super::Binder;
use crate::pg::{rewrite, zones};
use crate::syntax::{self, fold};
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, text};
use datafusion::arrow::array::{Array, RecordBatch, RecordBatchOptions};
use datafusion::arrow::datatypes::{DataType, Schema};
use datafusion::common::{DFSchema, DataFusionError, SchemaError};
use datafusion::execution::SessionState;
use datafusion::logical_expr::{Expr, ExprSchemable, Volatility};
use datafusion::sql::sqlparser::ast::{self, ExprWithAlias, UnaryOperator, ValueWithSpan};
use std::sync::Arc;

impl Binder<'_> {
    /// Plans an expression over `columns`.
    pub(super) fn plan(&self, expr: &ast::Expr, columns: &[(String, SqlType)]) -> Result<(Expr, DFSchema)> {
        let fields: Vec<_> = columns.iter().map(|(name, ty)| ty.field(name, true)).collect();
        let schema = DFSchema::try_from(Schema::new(fields)).map_err(plan_error)?;
        let planned = plan(self.state, expr, &schema)?;
        Ok((planned, schema))
    }

    /// Validates the expression of a CHECK constraint.
    ///
    /// # Errors
    /// `UndefinedColumn`, `DatatypeMismatch`, or `NotSupported` for subqueries and volatile functions.
    pub(super) fn validate_check(&self, expr: &ast::Expr, columns: &[(String, SqlType)]) -> Result<()> {
        reject_subqueries(expr, "check constraint")?;
        let (planned, schema) = self.plan(expr, columns)?;
        reject_aggregates(&planned, "check constraints")?;
        zones::check_definition(&planned, zones::of(self.state.config_options()))?;
        match planned.get_type(&schema).map_err(plan_error)? {
            DataType::Boolean | DataType::Null => {}
            other => {
                let ty = SqlType::of_arrow(&other).map_or_else(|| other.to_string(), |t| t.to_string());
                return Err(Error::new(
                    ErrorKind::DatatypeMismatch,
                    format!("argument of CHECK must be type boolean, not type {ty}"),
                ));
            }
        }
        if planned.is_volatile() {
            return Err(Error::unsupported("cannot use volatile functions in check constraint"));
        }
        Ok(())
    }

    /// Validates a DEFAULT expression and returns the SQL text to store. Sequence values are not fetched until the
    /// default is used.
    ///
    /// # Errors
    /// `DatatypeMismatch`, or any error from planning or evaluating the expression.
    pub(super) fn validate_default(&self, column: &str, ty: &SqlType, expr: &ast::Expr) -> Result<String> {
        reject_subqueries(expr, "DEFAULT expression")?;
        if references_column(expr) {
            return Err(Error::unsupported("cannot use column reference in DEFAULT expression"));
        }
        if !matches!(literal(expr), Some(Literal::Text(_))) {
            let (planned, schema) = self.plan(expr, &[])?;
            reject_aggregates(&planned, "DEFAULT expressions")?;
            zones::check_definition(&planned, zones::of(self.state.config_options()))?;
            let given = planned.get_type(&schema).map_err(plan_error)?;
            if !is_assignable(&given, ty) {
                let name = SqlType::of_arrow(&given).map_or_else(|| given.to_string(), |t| t.to_string());
                return Err(Error::new(
                    ErrorKind::DatatypeMismatch,
                    format!("column \"{column}\" is of type {ty} but default expression is of type {name}"),
                ));
            }
        }
        if !is_volatile(self.state, expr) && !depends_on_session(self.state, expr) {
            // If the default cannot be converted to the column type, fail now rather than at the first INSERT.
            let value = evaluate_constant(self.state, expr, ty)?;
            if let Some(Literal::Text(given)) = literal(expr)
                && zones::is_session_dependent(ty, &given)
                && text::parse(ty, &given).ok().as_ref() != Some(&value)
            {
                // Store the normalized literal, because stored definitions are parsed in UTC with MDY date order.
                return Ok(ast::Value::SingleQuotedString(text::to_text(ty, &value)).to_string());
            }
        }
        Ok(expr.to_string())
    }
}

/// Returns true if the expression is volatile, such as `random()` or `nextval(…)`.
pub(super) fn is_volatile(state: &SessionState, expr: &ast::Expr) -> bool {
    plan(state, expr, &DFSchema::empty()).map_or(true, |planned| {
        let mut has_volatile_call = false;
        let _ = datafusion::common::tree_node::TreeNode::apply(&planned, |node| {
            if let Expr::ScalarFunction(call) = node {
                has_volatile_call |= call.func.signature().volatility == Volatility::Volatile;
            }
            Ok(datafusion::common::tree_node::TreeNodeRecursion::Continue)
        });
        has_volatile_call
    })
}

/// Returns true if the expression depends on the session or the current time, such as `now()` or `current_setting(…)`.
pub(super) fn depends_on_session(state: &SessionState, expr: &ast::Expr) -> bool {
    plan(state, expr, &DFSchema::empty()).is_ok_and(|planned| crate::pg::expression_depends_on_session(&planned))
}

fn plan(state: &SessionState, expr: &ast::Expr, schema: &DFSchema) -> Result<Expr> {
    let mut expr = expr.clone();
    rewrite::expression(&mut expr)?;
    state.create_logical_expr_from_sql_expr(ExprWithAlias { expr, alias: None }, schema).map_err(plan_error)
}

/// Evaluates a constant expression as a value of type `ty`.
///
/// # Errors
/// Any parse error of the type, or `InvalidTableDefinition` if the expression is not constant.
pub fn evaluate_constant(state: &SessionState, expr: &ast::Expr, ty: &SqlType) -> Result<Value> {
    let zone = zones::of(state.config_options());
    match literal(expr) {
        Some(Literal::Null) => return Ok(Value::Null),
        Some(Literal::Text(s)) => return text::parse_in(ty, &s, zone),
        Some(Literal::Number(n)) if !matches!(ty, SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_)) => {
            return match ty {
                // A fractional number is rounded when assigned to an integer.
                SqlType::Int2 | SqlType::Int4 | SqlType::Int8 if n.contains(['.', 'e', 'E']) => {
                    let (whole, _) = text::parse_numeric(&n, Some((38, 0)))?;
                    text::parse(ty, &whole.to_string())
                }
                SqlType::Bool
                | SqlType::Bytea
                | SqlType::Date
                | SqlType::Timestamp(_)
                | SqlType::TimestampTz(_)
                | SqlType::Uuid => Err(Error::new(
                    ErrorKind::DatatypeMismatch,
                    format!("cannot use the number {n} as a value of type {ty}"),
                )),
                _ => text::parse(ty, &n),
            };
        }
        _ => {}
    }
    if references_column(expr) {
        return Err(Error::new(
            ErrorKind::InvalidTableDefinition,
            "cannot use column reference in constant expression",
        )
        .detail(expr.to_string()));
    }
    let schema = DFSchema::empty();
    let planned = plan(state, expr, &schema)?;
    let physical = state.create_physical_expr(planned, &schema).map_err(plan_error)?;
    let row = RecordBatch::try_new_with_options(
        Arc::new(Schema::empty()),
        vec![],
        &RecordBatchOptions::new().with_row_count(Some(1)),
    )
    .map_err(|e| Error::internal(e.to_string()))?;
    let value = physical.evaluate(&row).and_then(|v| v.into_array(1)).map_err(plan_error)?;
    if value.is_null(0) {
        return Ok(Value::Null);
    }
    let from = SqlType::of_arrow(value.data_type())
        .ok_or_else(|| Error::internal("constant has no corresponding SQL type"))?;
    let batch = RecordBatch::try_from_iter([("v", value)]).map_err(|e| Error::internal(e.to_string()))?;
    let rows = crate::rows::from_batch(&batch, std::slice::from_ref(&from))?;
    let value = rows.into_iter().next().and_then(|r| r.into_iter().next()).unwrap_or(Value::Null);
    crate::dml::assign::convert(value, &from, ty, zone)
}

enum Literal {
    Null,
    Text(String),
    Number(String),
}

fn literal(expr: &ast::Expr) -> Option<Literal> {
    match expr {
        ast::Expr::Value(ValueWithSpan { value, .. }) => match value {
            ast::Value::Null => Some(Literal::Null),
            ast::Value::SingleQuotedString(s) | ast::Value::EscapedStringLiteral(s) => Some(Literal::Text(s.clone())),
            ast::Value::Number(n, _) => Some(Literal::Number(n.clone())),
            _ => None,
        },
        ast::Expr::Nested(inner) => literal(inner),
        ast::Expr::UnaryOp { op: UnaryOperator::Minus, expr } => match literal(expr)? {
            Literal::Number(n) => Some(Literal::Number(match n.strip_prefix('-') {
                Some(positive) => positive.to_owned(),
                None => format!("-{n}"),
            })),
            _ => None,
        },
        // A cast of NULL is still NULL. Other casts, such as `'x'::text`, are evaluated as expressions.
        ast::Expr::Cast { expr, .. } => match literal(expr)? {
            Literal::Null => Some(Literal::Null),
            _ => None,
        },
        _ => None,
    }
}

/// Approximates PostgreSQL's assignment casts by type category.
fn is_assignable(from: &DataType, to: &SqlType) -> bool {
    let Some(from) = SqlType::of_arrow(from) else { return false };
    let numeric = |t: &SqlType| {
        matches!(
            t,
            SqlType::Int2 | SqlType::Int4 | SqlType::Int8 | SqlType::Float4 | SqlType::Float8 | SqlType::Numeric(_)
        )
    };
    let is_datetime = |t: &SqlType| matches!(t, SqlType::Date | SqlType::Timestamp(_) | SqlType::TimestampTz(_));
    from == to.without_second_digits()
        || from == SqlType::Text
        || matches!(to, SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_))
        || (numeric(&from) && numeric(to))
        || (is_datetime(&from) && is_datetime(to))
        || (matches!(from, SqlType::TimestampTz(_) | SqlType::Timestamp(_)) && matches!(to, SqlType::Time(_)))
        || matches!((&from, to), (SqlType::Array(_), SqlType::Array(_)))
}

fn references_column(expr: &ast::Expr) -> bool {
    syntax::any_expression(expr, |e| match e {
        // These are function calls, although they have no parentheses.
        ast::Expr::Identifier(ident)
            if matches!(
                ident.value.to_lowercase().as_str(),
                "current_date"
                    | "current_timestamp"
                    | "localtimestamp"
                    | "current_user"
                    | "session_user"
                    | "user"
                    | "localtime"
                    | "current_time"
            ) =>
        {
            false
        }
        ast::Expr::Identifier(_) | ast::Expr::CompoundIdentifier(_) => true,
        _ => false,
    })
}

/// Rejects subqueries in `expr`. `clause` names the enclosing clause in the error message.
///
/// # Errors
/// `NotSupported` if there is a subquery.
pub(crate) fn reject_subqueries(expr: &ast::Expr, clause: &str) -> Result<()> {
    if syntax::has_query(expr) { Err(Error::unsupported(format!("cannot use subquery in {clause}"))) } else { Ok(()) }
}

fn reject_aggregates(expr: &Expr, clause: &str) -> Result<()> {
    use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
    let mut disallowed_call = None;
    let _ = expr.apply(|e| {
        match e {
            Expr::AggregateFunction(_) => disallowed_call = Some((ErrorKind::Grouping, "aggregate")),
            Expr::WindowFunction(_) => disallowed_call = Some((ErrorKind::Windowing, "window")),
            _ => {}
        }
        Ok(TreeNodeRecursion::Continue)
    });
    match disallowed_call {
        Some((kind, name)) => Err(Error::new(kind, format!("{name} functions are not allowed in {clause}"))),
        None => Ok(()),
    }
}

/// Returns the distinct columns that an expression references, in order of appearance.
pub fn referenced_columns(expr: &ast::Expr) -> Vec<String> {
    let mut names: Vec<String> = vec![];
    let _ = syntax::expressions(expr, |e| {
        let name = match e {
            ast::Expr::Identifier(ident) => Some(fold(ident)),
            ast::Expr::CompoundIdentifier(path) => path.last().map(fold),
            _ => None,
        };
        if let Some(name) = name.filter(|n| !names.contains(n)) {
            names.push(name);
        }
        std::ops::ControlFlow::Continue(())
    });
    names
}

/// Converts a DataFusion planning error to an Atoll error.
pub(super) fn plan_error(error: DataFusionError) -> Error {
    match error.find_root() {
        DataFusionError::SchemaError(schema, _) => match schema.as_ref() {
            SchemaError::FieldNotFound { field, .. } => {
                Error::new(ErrorKind::UndefinedColumn, format!("column \"{}\" does not exist", field.name))
            }
            SchemaError::AmbiguousReference { field } => {
                Error::new(ErrorKind::AmbiguousColumn, format!("column reference \"{}\" is ambiguous", field.name))
            }
            other => Error::new(ErrorKind::DuplicateColumn, other.to_string()),
        },
        DataFusionError::External(inner) if inner.is::<Error>() => {
            inner.downcast_ref::<Error>().cloned().unwrap_or_else(|| Error::internal(inner.to_string()))
        }
        DataFusionError::Plan(m) if m.contains("nvalid function") => {
            Error::new(ErrorKind::UndefinedFunction, m.clone())
        }
        DataFusionError::NotImplemented(m) => Error::unsupported(m.clone()),
        DataFusionError::ArrowError(e, _) => match e.as_ref() {
            datafusion::arrow::error::ArrowError::DivideByZero => {
                Error::new(ErrorKind::DivisionByZero, "division by zero")
            }
            other => Error::new(ErrorKind::InvalidText, other.to_string()),
        },
        other => Error::new(ErrorKind::DatatypeMismatch, other.strip_backtrace()),
    }
}
