//! Translates expressions that have the same semantics at every site.
//!
//! Invariant: a translated expression has the same value in every engine. This covers comparisons of types that all
//! engines order identically (text by bytes), exact arithmetic, and three-valued logic. Anything else is evaluated
//! locally, with a recorded reason.

use crate::read::numeric;
use crate::rows;
use arrow::datatypes::DataType;
use atoll_model::{SqlType, Value};
use atoll_ports::query::{Aggregate, Arithmetic, Comparison, SiteExpr, SortKey, WindowFunction};
use datafusion_common::{DFSchema, ScalarValue};
use datafusion_expr::expr::{AggregateFunction, InList, Like, Sort};
use datafusion_expr::{
    BinaryExpr, Case, Cast, Expr, ExprSchemable, Operator, WindowFrame, WindowFrameBound, WindowFrameUnits,
};

/// The reason why an operation is not pushed down.
pub(super) type Reason = String;

/// The input columns of an expression, each mapped to an expression over the query's sources.
pub(super) struct Scope<'a> {
    pub(super) schema: &'a DFSchema,
    pub(super) columns: &'a [SiteExpr],
}

/// Returns true if all engines compare values of this type identically.
pub(super) fn is_comparable(ty: &SqlType) -> bool {
    match ty {
        SqlType::Bool
        | SqlType::Int2
        | SqlType::Int4
        | SqlType::Int8
        | SqlType::Float4
        | SqlType::Float8
        | SqlType::Numeric(_)
        | SqlType::Text
        | SqlType::Varchar(_)
        | SqlType::Bytea
        | SqlType::Date
        | SqlType::Time(_)
        | SqlType::Timestamp(_)
        | SqlType::TimestampTz(_)
        | SqlType::Uuid => true,
        // Comparison of these types depends on padding, normalization or element order.
        SqlType::Char(_)
        | SqlType::Json
        | SqlType::Jsonb
        | SqlType::Array(_)
        | SqlType::Interval
        | SqlType::Inet
        | SqlType::Exact(_) => false,
    }
}

/// Returns true if all engines group and partition rows identically by this expression.
pub(super) fn is_key(expr: &SiteExpr) -> bool {
    let float = matches!(expr.ty(), SqlType::Float4 | SqlType::Float8);
    is_comparable(&expr.ty()) && !float && !matches!(expr, SiteExpr::Value(..))
}

fn is_number(ty: &SqlType) -> bool {
    matches!(
        ty,
        SqlType::Int2 | SqlType::Int4 | SqlType::Int8 | SqlType::Float4 | SqlType::Float8 | SqlType::Numeric(_)
    )
}

fn is_integer(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8)
}

pub(super) fn is_text(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Text | SqlType::Varchar(_))
}

impl Scope<'_> {
    /// Translates an expression that contains no aggregates.
    pub(super) fn expr(&self, expr: &Expr) -> Result<SiteExpr, Reason> {
        let boxed = |e: &Expr| self.expr(e).map(Box::new);
        Ok(match expr {
            // A site compares the numbers themselves.
            _ if let Some(number) = numeric::key_argument(expr) => self.exact_numeric(number)?,
            _ if let Some(number) = numeric::key_constant(expr) => constant(&number, Some(numeric::TYPE))?,
            Expr::Alias(alias) => self.expr(&alias.expr)?,
            Expr::Column(column) => {
                let column_index = self.schema.index_of_column(column).map_err(|e| e.to_string())?;
                self.columns[column_index].clone()
            }
            Expr::Literal(value, metadata) => {
                let field = metadata.as_ref().map(|m| m.add_to_field(value_field(value)));
                constant(value, field.as_ref().and_then(SqlType::of_field))?
            }
            Expr::BinaryExpr(BinaryExpr { left, op, right }) => self.binary(left, *op, right)?,
            Expr::Not(inner) => SiteExpr::Not(boxed(inner)?),
            Expr::IsNull(inner) => SiteExpr::IsNull(boxed(inner)?),
            Expr::IsNotNull(inner) => SiteExpr::Not(Box::new(SiteExpr::IsNull(boxed(inner)?))),
            Expr::InList(InList { expr, list, negated }) => {
                let list = list.iter().map(|item| self.expr(item)).collect::<Result<_, _>>()?;
                let in_list = build_in_list(self.expr(expr)?, list)?;
                if *negated { SiteExpr::Not(Box::new(in_list)) } else { in_list }
            }
            Expr::Like(Like { negated, expr: value, pattern, escape_char: None, case_insensitive: false }) => {
                let value = boxed(value)?;
                let pattern = boxed(pattern)?;
                if !is_text(&value.ty()) || !is_text(&pattern.ty()) {
                    return Err(format!("LIKE on type {}", value.ty()));
                }
                let like = SiteExpr::Like(value, pattern);
                if *negated { SiteExpr::Not(Box::new(like)) } else { like }
            }
            Expr::Case(case) => self.case(case, expr)?,
            Expr::Cast(Cast { expr: inner, field }) => {
                let value = self.expr(inner)?;
                let ty = SqlType::of_field(field).ok_or_else(|| format!("cast to {}", field.data_type()))?;
                widening_cast(value, ty)?
            }
            Expr::ScalarFunction(call) => {
                let arithmetic = match call.func.name() {
                    "int_add" => Some(Arithmetic::Add),
                    "int_sub" => Some(Arithmetic::Subtract),
                    "int_mul" => Some(Arithmetic::Multiply),
                    _ => None,
                };
                match (arithmetic, call.func.name(), call.args.as_slice()) {
                    (Some(op_kind), _, [left, right]) => self.arithmetic(op_kind, left, right, expr)?,
                    (_, name, _) => return Err(format!("function {name}")),
                }
            }
            other => return Err(format!("{} expression", other.variant_name())),
        })
    }

    /// Translates an exact numeric. The site would take a computed or constant one for text.
    fn exact_numeric(&self, expr: &Expr) -> Result<SiteExpr, Reason> {
        Some(self.expr(expr)?).filter(|number| numeric::is_exact(&number.ty())).ok_or_else(|| "computed numeric".into())
    }

    fn binary(&self, left: &Expr, op: Operator, right: &Expr) -> Result<SiteExpr, Reason> {
        let comparison = match op {
            Operator::And => return Ok(SiteExpr::And(vec![self.expr(left)?, self.expr(right)?])),
            Operator::Or => return Ok(SiteExpr::Or(vec![self.expr(left)?, self.expr(right)?])),
            Operator::Plus => return self.arithmetic(Arithmetic::Add, left, right, &binary(left, op, right)),
            Operator::Minus => return self.arithmetic(Arithmetic::Subtract, left, right, &binary(left, op, right)),
            Operator::Multiply => return self.arithmetic(Arithmetic::Multiply, left, right, &binary(left, op, right)),
            Operator::Eq => Comparison::Equal,
            Operator::NotEq => Comparison::NotEqual,
            Operator::Lt => Comparison::Less,
            Operator::LtEq => Comparison::LessOrEqual,
            Operator::Gt => Comparison::Greater,
            Operator::GtEq => Comparison::GreaterOrEqual,
            op => return Err(format!("operator {op}")),
        };
        compare(comparison, self.expr(left)?, self.expr(right)?)
    }

    fn arithmetic(&self, op_kind: Arithmetic, left: &Expr, right: &Expr, full_expr: &Expr) -> Result<SiteExpr, Reason> {
        let left = self.expr(left)?;
        let right = self.expr(right)?;
        let ty = self.ty(full_expr)?;
        let exact = |ty: &SqlType| matches!(ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8 | SqlType::Numeric(_));
        // Engines round timestamps, intervals and floating-point numbers differently.
        if !exact(&left.ty()) || !exact(&right.ty()) || !exact(&ty) {
            return Err(format!("arithmetic on types {} and {}", left.ty(), right.ty()));
        }
        if left.ty().arrow() != right.ty().arrow() && !matches!(ty, SqlType::Numeric(_)) {
            return Err("arithmetic on mixed types".into());
        }
        Ok(SiteExpr::Arithmetic(op_kind, Box::new(left), Box::new(right), ty))
    }

    fn case(&self, case: &Case, full_expr: &Expr) -> Result<SiteExpr, Reason> {
        let ty = self.ty(full_expr)?;
        let of_type = |value: SiteExpr| {
            if matches!(value.ty(), SqlType::Jsonb | SqlType::Inet | SqlType::Exact(_)) {
                return Err(format!("CASE with a result of type {}", value.ty()));
            }
            if value.ty().arrow() == ty.arrow() { Ok(value) } else { Err("CASE with mixed result types".to_owned()) }
        };
        let operand = case.expr.as_deref().map(|e| self.expr(e)).transpose()?;
        let mut branches = vec![];
        for (when, then) in &case.when_then_expr {
            let when = self.expr(when)?;
            let when = match &operand {
                Some(operand) => compare(Comparison::Equal, operand.clone(), when)?,
                None => when,
            };
            branches.push((when, of_type(self.expr(then)?)?));
        }
        let otherwise = case.else_expr.as_deref().map(|e| self.expr(e).and_then(of_type)).transpose()?.map(Box::new);
        Ok(SiteExpr::Case { branches, otherwise, ty })
    }

    fn ty(&self, expr: &Expr) -> Result<SqlType, Reason> {
        let field = expr.to_field(self.schema).map_err(|e| e.to_string())?.1;
        SqlType::of_field(&field).ok_or_else(|| format!("value of type {}", field.data_type()))
    }

    /// Translates an aggregate call.
    pub(super) fn aggregate(&self, expr: &Expr) -> Result<SiteExpr, Reason> {
        let Expr::AggregateFunction(AggregateFunction { func, params }) = unaliased(expr) else {
            return Err("unsupported form of aggregate call".into());
        };
        if params.filter.is_some() || !params.order_by.is_empty() || params.null_treatment.is_some() {
            return Err(format!("{} with FILTER, ORDER BY or IGNORE NULLS", func.name()));
        }
        let distinct = params.distinct;
        let (function, argument) = self.aggregate_parts(func.name(), &params.args, distinct)?;
        let ty = if numeric::aggregate_named(func.name()).is_some() { numeric::TYPE } else { self.ty(expr)? };
        Ok(SiteExpr::Aggregate { function, argument, distinct, ty })
    }

    /// Translates an aggregate's function name and argument.
    fn aggregate_parts(
        &self,
        name: &str,
        args: &[Expr],
        distinct: bool,
    ) -> Result<(Aggregate, Option<Box<SiteExpr>>), Reason> {
        let shown = name.split_once('#').map_or(name, |(name, _)| name);
        let function = aggregate_by_name(name).ok_or_else(|| format!("aggregate function {shown}"))?;
        let argument = match (function, args) {
            (Aggregate::Count, [Expr::Literal(value, _)]) if !value.is_null() && !distinct => None,
            (_, [argument]) if numeric::aggregate_named(name).is_some() => {
                return Ok((function, Some(Box::new(self.exact_numeric(argument)?))));
            }
            (_, [argument]) => Some(self.expr(argument)?),
            _ => return Err(format!("{name} with several arguments")),
        };
        let supported = match (function, argument.as_ref().map(SiteExpr::ty)) {
            (_, None) => true,
            (Aggregate::Count, Some(ty)) => !distinct || is_comparable(&ty),
            // Floating-point sums may be pushed down although engines can round them differently, because their result
            // depends on row order even within one engine.
            (Aggregate::Sum, Some(ty)) => is_number(&ty) && !distinct,
            (Aggregate::Min | Aggregate::Max, Some(ty)) => {
                is_comparable(&ty) && !matches!(ty, SqlType::Bool | SqlType::Uuid | SqlType::Bytea)
            }
            (Aggregate::Every | Aggregate::Any, Some(ty)) => ty == SqlType::Bool,
        };
        if !supported {
            return Err(format!("{name} with this argument type"));
        }
        let argument = match (function, argument) {
            // An integer argument does not need its cast to numeric.
            (Aggregate::Sum | Aggregate::Count, Some(SiteExpr::Widen(inner, SqlType::Numeric(_))))
                if is_integer(&inner.ty()) =>
            {
                Some(inner)
            }
            (_, argument) => argument.map(Box::new),
        };
        Ok((function, argument))
    }

    /// Translates a window function call.
    pub(super) fn window(&self, expr: &Expr) -> Result<SiteExpr, Reason> {
        let Expr::WindowFunction(call) = unaliased(expr) else {
            return Err("unsupported form of window function call".into());
        };
        let name = call.fun.name();
        let params = &call.params;
        if params.filter.is_some() || params.null_treatment.is_some() || params.distinct {
            return Err(format!("{name} with FILTER, DISTINCT or IGNORE NULLS"));
        }
        let partition = params.partition_by.iter().map(|e| self.expr(e)).collect::<Result<Vec<_>, _>>()?;
        if let Some(key) = partition.iter().find(|key| !is_key(key)) {
            return Err(format!("window partitioning by a value of type {}", key.ty()));
        }
        let order = self.order(&params.order_by)?;
        let function = match name {
            "row_number" => WindowFunction::RowNumber,
            "rank" | "dense_rank" if order.is_empty() => return Err(format!("{name} over an unordered window")),
            "rank" => WindowFunction::Rank,
            "dense_rank" => WindowFunction::DenseRank,
            _ if !is_default_frame(&params.window_frame, order.is_empty()) => {
                return Err("non-default window frame".into());
            }
            _ => {
                let (function, argument) = self.aggregate_parts(name, &params.args, false)?;
                let exact = match (function, argument.as_ref().map(|a| a.ty())) {
                    (Aggregate::Count, _) => true,
                    (_, None) | (Aggregate::Every | Aggregate::Any, _) => false,
                    // A running sum of floats may be rounded differently, and the minimum or maximum of text depends on
                    // the collation.
                    (Aggregate::Sum | Aggregate::Min | Aggregate::Max, Some(ty)) => {
                        is_integer(&ty) || matches!(ty, SqlType::Numeric(_))
                    }
                };
                if !exact {
                    return Err(format!("{name} as a window function with this argument type"));
                }
                WindowFunction::Aggregate(function, argument)
            }
        };
        Ok(SiteExpr::Window { function, partition, order, ty: self.ty(expr)? })
    }

    /// Translates sort keys. Constant keys are dropped.
    pub(super) fn order(&self, keys: &[Sort]) -> Result<Vec<SortKey>, Reason> {
        let mut order = vec![];
        for key in keys {
            let expr = self.expr(&key.expr)?;
            if !is_comparable(&expr.ty()) {
                return Err(format!("sorting by a value of type {}", expr.ty()));
            }
            if !matches!(expr, SiteExpr::Value(..)) {
                order.push(SortKey { expr, descending: !key.asc, nulls_first: key.nulls_first });
            }
        }
        Ok(order)
    }
}

/// Returns true if `frame` is the default frame for a window with or without ORDER BY.
fn is_default_frame(frame: &WindowFrame, unordered: bool) -> bool {
    let ends_unbounded = matches!(&frame.end_bound, WindowFrameBound::Following(by) if by.is_null());
    let ends_at_last_peer =
        frame.units == WindowFrameUnits::Range && matches!(frame.end_bound, WindowFrameBound::CurrentRow);
    let starts_unbounded = matches!(&frame.start_bound, WindowFrameBound::Preceding(by) if by.is_null());
    starts_unbounded && if unordered { ends_unbounded || ends_at_last_peer } else { ends_at_last_peer }
}

/// Returns the site aggregate for a DataFusion function name.
pub(in crate::read) fn aggregate_by_name(name: &str) -> Option<Aggregate> {
    Some(match name {
        "count" => Aggregate::Count,
        "sum" | "exact_sum" => Aggregate::Sum,
        "min" => Aggregate::Min,
        "max" => Aggregate::Max,
        "bool_and" => Aggregate::Every,
        "bool_or" => Aggregate::Any,
        _ => return numeric::aggregate_named(name),
    })
}

/// Strips aliases from an expression.
pub(super) fn unaliased(expr: &Expr) -> &Expr {
    match expr {
        Expr::Alias(alias) => unaliased(&alias.expr),
        expr => expr,
    }
}

fn binary(left: &Expr, op: Operator, right: &Expr) -> Expr {
    datafusion_expr::binary_expr(left.clone(), op, right.clone())
}

fn value_field(value: &ScalarValue) -> arrow::datatypes::Field {
    arrow::datatypes::Field::new("", value.data_type(), true)
}

/// Translates a constant. `ty` is its SQL type, if known.
pub(super) fn constant(value: &ScalarValue, ty: Option<SqlType>) -> Result<SiteExpr, Reason> {
    let arrow_type = value.data_type();
    if arrow_type == DataType::Null {
        return Err("untyped NULL".into());
    }
    let ty = ty.or_else(|| SqlType::of_arrow(&arrow_type)).ok_or_else(|| format!("constant of type {arrow_type}"))?;
    // Drop the fractional-seconds precision, so that the site does not round the constant.
    let ty = ty.without_second_digits();
    let array = value.to_array().map_err(|e| e.to_string())?;
    let value = rows::value_at(&array, 0, &ty).map_err(|e| e.to_string())?;
    if !is_finite(&value) {
        return Err("infinite or NaN constant".into());
    }
    Ok(SiteExpr::Value(ty, value))
}

fn is_finite(value: &Value) -> bool {
    match value {
        Value::Float4(f) => f.is_finite(),
        Value::Float8(f) => f.is_finite(),
        Value::Date(i32::MIN | i32::MAX) => false,
        Value::Timestamp(i64::MIN | i64::MAX) | Value::TimestampTz(i64::MIN | i64::MAX) => false,
        _ => true,
    }
}

/// Builds a comparison, if the operand types are comparable at every site.
pub(super) fn compare(op_kind: Comparison, left: SiteExpr, right: SiteExpr) -> Result<SiteExpr, Reason> {
    let right = coerce_operand(&left, right)?;
    let left = coerce_operand(&right, left)?;
    Ok(SiteExpr::Compare(op_kind, Box::new(left), Box::new(right)))
}

/// Builds an IN list, if the items are comparable with `left` at every site.
pub(super) fn build_in_list(left: SiteExpr, list: Vec<SiteExpr>) -> Result<SiteExpr, Reason> {
    let list = list.into_iter().map(|item| coerce_operand(&left, item)).collect::<Result<_, _>>()?;
    Ok(SiteExpr::In(Box::new(left), list))
}

/// Checks that `expr` is comparable with the other operand. A text constant compared with a `uuid` is converted to
/// `uuid`.
fn coerce_operand(other_operand: &SiteExpr, expr: SiteExpr) -> Result<SiteExpr, Reason> {
    let operand_type = other_operand.ty();
    let other = expr.ty();
    if numeric::is_exact(&operand_type) && numeric::is_exact(&other) {
        return Ok(expr);
    }
    if !is_comparable(&operand_type) || !is_comparable(&other) {
        return Err(format!("comparison of types {operand_type} and {other}"));
    }
    if let (SqlType::Uuid, SiteExpr::Value(SqlType::Text, value)) = (&operand_type, &expr) {
        return Ok(SiteExpr::Value(SqlType::Uuid, value.clone()));
    }
    let is_same_type =
        operand_type.arrow() == other.arrow() && (operand_type == SqlType::Uuid) == (other == SqlType::Uuid);
    let exact = |ty: &SqlType| is_number(ty) && !matches!(ty, SqlType::Float4 | SqlType::Float8);
    if is_same_type || (exact(&operand_type) && exact(&other)) {
        Ok(expr)
    } else {
        Err(format!("comparison of types {operand_type} and {other}"))
    }
}

/// Translates a cast. Only lossless, widening casts are accepted.
fn widening_cast(value: SiteExpr, to: SqlType) -> Result<SiteExpr, Reason> {
    let from = value.ty();
    if from.arrow() == to.arrow() && (is_text(&from) || from == to) && (is_text(&to) || from == to) {
        return Ok(value);
    }
    // Dropping the fractional-seconds precision does not change the value.
    if from.without_second_digits() == to {
        return Ok(value);
    }
    let is_widening = match (&from, &to) {
        (SqlType::Int2, SqlType::Int4 | SqlType::Int8) | (SqlType::Int4, SqlType::Int8) => true,
        (SqlType::Int2 | SqlType::Int4, SqlType::Numeric(Some((p, s)))) => i16::from(*p) - i16::from(*s) >= 10,
        (SqlType::Int8, SqlType::Numeric(Some((p, s)))) => i16::from(*p) - i16::from(*s) >= 19,
        (SqlType::Numeric(Some((p, s))), SqlType::Numeric(Some((q, t)))) => {
            t >= s && i16::from(*q) - i16::from(*t) >= i16::from(*p) - i16::from(*s)
        }
        (SqlType::Float4, SqlType::Float8) => true,
        _ => false,
    };
    if is_widening { Ok(SiteExpr::Widen(Box::new(value), to)) } else { Err(format!("cast from {from} to {to}")) }
}
