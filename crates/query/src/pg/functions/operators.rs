//! Operators, planned by the SQL types of their operands.
//!
//! Invariant: a string literal without a type takes its type from the other operand and is read as PostgreSQL reads it, or the
//! statement fails with PostgreSQL's error; operands that no operator of PostgreSQL takes together are refused (42883) instead of
//! being turned into text or numbers silently.

use super::numeric::{product_exceeds_max_scale, scale_of_small_quotient};
use super::regexp::translate as regular_expression;
use super::scalar::Scalar;
use crate::pg::{casts, unknown};
use atoll_model::{Error, ErrorKind, SqlType};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{DFSchema, DataFusionError, Result, ScalarValue};
use datafusion::logical_expr::expr::{Cast, Placeholder, ScalarFunction};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable, Operator, ScalarUDF, cast, lit};
use datafusion::sql::sqlparser::ast::BinaryOperator as Op;
use std::sync::{Arc, OnceLock};

/// Plans PostgreSQL's operators.
#[derive(Debug)]
pub struct Operators;

/// The families of types that compare with each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Family {
    Number,
    Text,
    Bool,
    Moment,
    Time,
    Interval,
    Bytes,
    Array,
}

fn family(ty: &SqlType) -> Family {
    match ty {
        SqlType::Int2 | SqlType::Int4 | SqlType::Int8 | SqlType::Float4 | SqlType::Float8 | SqlType::Numeric(_) => {
            Family::Number
        }
        // What functions give of uuid and json columns may have lost its type: all that is carried as text compares.
        SqlType::Text
        | SqlType::Varchar(_)
        | SqlType::Char(_)
        | SqlType::Uuid
        | SqlType::Json
        | SqlType::Jsonb
        | SqlType::Inet => Family::Text,
        SqlType::Bool => Family::Bool,
        SqlType::Date | SqlType::Timestamp(_) | SqlType::TimestampTz(_) => Family::Moment,
        SqlType::Time(_) => Family::Time,
        SqlType::Interval => Family::Interval,
        SqlType::Bytea => Family::Bytes,
        SqlType::Array(_) => Family::Array,
    }
}

/// The function that gives what values of a type are compared by, where that is not what carries them.
pub(crate) fn order_key(ty: &SqlType) -> Option<&'static str> {
    Some(match ty {
        SqlType::Interval => "atoll_interval_length",
        SqlType::Jsonb => "atoll_jsonb_key",
        SqlType::Inet => "atoll_inet_key",
        _ => return None,
    })
}

/// Whether values of two types compare, and fit into one column.
pub(crate) fn alike(a: &SqlType, b: &SqlType) -> bool {
    family(a) == family(b)
}

fn is_float(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Float4 | SqlType::Float8)
}

fn is_int(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8)
}

/// The error for operands that no operator takes.
pub(crate) fn undefined(left: &SqlType, op: &str, right: &SqlType) -> DataFusionError {
    let plain = |ty: &SqlType| match ty {
        SqlType::Numeric(_) => "numeric".to_owned(),
        SqlType::Varchar(_) => "character varying".to_owned(),
        SqlType::Char(_) => "character".to_owned(),
        ty => ty.without_second_digits().to_string(),
    };
    DataFusionError::External(Box::new(
        Error::new(
            ErrorKind::UndefinedFunction,
            format!("operator does not exist: {} {op} {}", plain(left), plain(right)),
        )
        .hint("No operator matches the given name and argument types. You might need to add explicit type casts."),
    ))
}

fn is_comparison(op: &Op) -> bool {
    matches!(op, Op::Eq | Op::NotEq | Op::Lt | Op::LtEq | Op::Gt | Op::GtEq)
}

impl ExprPlanner for Operators {
    fn plan_binary_op(&self, expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        let RawBinaryExpr { op, mut left, mut right } = expr;
        if matches!(op, Op::Plus | Op::Minus) {
            left = null_beside(left, &op, &right, true, schema)?;
            right = null_beside(right, &op, &left, false, schema)?;
        }
        let (Some(mut l), Some(mut r)) = (unknown::sql_type(&left, schema), unknown::sql_type(&right, schema)) else {
            return with_parameter(RawBinaryExpr { op, left, right }, schema).map(PlannerResult::Original);
        };
        match (unknown::literal(&left).is_some(), unknown::literal(&right).is_some()) {
            (false, true) => {
                if let Some(wanted) = wanted(&op, &l, false) {
                    right = unknown::resolve(right, &wanted)?;
                    r = wanted;
                }
            }
            (true, false) => {
                if let Some(wanted) = wanted(&op, &r, true) {
                    left = unknown::resolve(left, &wanted)?;
                    l = wanted;
                }
            }
            _ => {}
        }
        typed(op, left, l, right, r, schema)
    }

    /// Arrays of types that Arrow does not have: the planner's would be arrays of text.
    fn plan_array_literal(&self, items: Vec<Expr>, schema: &DFSchema) -> Result<PlannerResult<Vec<Expr>>> {
        let given = items.iter().filter(|e| !matches!(e, Expr::Literal(ScalarValue::Null, _)));
        let mut types = given.map(|e| unknown::sql_type(e, schema));
        let Some(Some(ty @ (SqlType::Json | SqlType::Jsonb | SqlType::Inet))) = types.next() else {
            return Ok(PlannerResult::Original(items));
        };
        if types.any(|other| other.as_ref() != Some(&ty)) {
            return Ok(PlannerResult::Original(items));
        }
        let field = SqlType::Array(Box::new(ty)).field("", true);
        let array = Box::new(datafusion::functions_nested::expr_fn::make_array(items));
        Ok(PlannerResult::Planned(Expr::Cast(Cast::new_from_field(array, Arc::new(field)))))
    }

    fn plan_extract(&self, args: Vec<Expr>) -> Result<PlannerResult<Vec<Expr>>> {
        Ok(PlannerResult::Original(args))
    }
}

/// A NULL beside a date, a time or an interval has the type that a literal would have there.
fn null_beside(expr: Expr, op: &Op, other: &Expr, is_left: bool, schema: &DFSchema) -> Result<Expr> {
    if !matches!(expr, Expr::Literal(ScalarValue::Null, _)) {
        return Ok(expr);
    }
    let ty = unknown::sql_type(other, schema)
        .filter(|ty| matches!(family(ty), Family::Moment | Family::Time | Family::Interval));
    match ty.and_then(|ty| wanted(op, &ty, is_left)) {
        Some(ty) => Ok(Expr::Literal(ScalarValue::try_from(&ty.arrow())?, None)),
        None => Ok(expr),
    }
}

/// A comparison with a parameter, whose type is the other side's: by their keys, where values that are equal are carried in several ways.
fn with_parameter(expr: RawBinaryExpr, schema: &DFSchema) -> Result<RawBinaryExpr> {
    let RawBinaryExpr { op, left, right } = expr;
    let other = match (&left, &right) {
        (Expr::Placeholder(_), other) | (other, Expr::Placeholder(_)) => other,
        _ => return Ok(RawBinaryExpr { op, left, right }),
    };
    let key = unknown::sql_type(other, schema).and_then(|ty| match order_key(&ty) {
        // Equal addresses are carried alike, and found by an index.
        Some(_) if ty == SqlType::Inet && matches!(op, Op::Eq | Op::NotEq) => None,
        key => key,
    });
    let Some(key) = key.filter(|_| is_comparison(&op)) else { return Ok(RawBinaryExpr { op, left, right }) };
    let field = Arc::new(other.to_field(schema)?.1.as_ref().clone().with_nullable(true));
    let keyed = |e: Expr| match e {
        Expr::Placeholder(p) => {
            call(key, vec![Expr::Placeholder(Placeholder::new_with_field(p.id, Some(field.clone())))])
        }
        other => call(key, vec![other]),
    };
    Ok(RawBinaryExpr { op, left: keyed(left), right: keyed(right) })
}

/// The type that a literal without one takes beside an operand of type `other`; `None`: it stays text.
fn wanted(op: &Op, other: &SqlType, is_left: bool) -> Option<SqlType> {
    let kind = family(other);
    match op {
        op if is_comparison(op) => match other {
            SqlType::Numeric(_) => Some(SqlType::Numeric(None)),
            SqlType::Text | SqlType::Varchar(_) | SqlType::Json => None,
            other => Some(other.clone()),
        },
        Op::Plus | Op::Minus | Op::Multiply | Op::Divide | Op::Modulo => match kind {
            Family::Number => Some(match other {
                SqlType::Numeric(_) => SqlType::Numeric(None),
                other => other.clone(),
            }),
            Family::Interval if matches!(op, Op::Plus | Op::Minus) => Some(SqlType::Interval),
            Family::Time if *op == Op::Minus => Some(SqlType::Time(None)),
            Family::Time if *op == Op::Plus => Some(SqlType::Interval),
            Family::Moment if *op == Op::Minus && *other != SqlType::Date => Some(other.clone()),
            Family::Moment if *op == Op::Minus => Some(SqlType::Date),
            Family::Moment if *op == Op::Plus && *other != SqlType::Date && !is_left => Some(SqlType::Interval),
            _ => None,
        },
        Op::StringConcat | Op::AtArrow | Op::ArrowAt | Op::PGOverlap => match other {
            SqlType::Array(_) | SqlType::Jsonb | SqlType::Bytea => Some(other.clone()),
            _ => None,
        },
        _ => None,
    }
}

fn typed(
    op: Op,
    left: Expr,
    l: SqlType,
    right: Expr,
    r: SqlType,
    schema: &DFSchema,
) -> Result<PlannerResult<RawBinaryExpr>> {
    let binary = |l: Expr, op: Operator, r: Expr| Expr::BinaryExpr(BinaryExpr::new(Box::new(l), op, Box::new(r)));
    let planned = |e: Expr| Ok(PlannerResult::Planned(e));
    let int = |e: Expr, ty: &SqlType| match ty {
        SqlType::Date => casts::days(e, DataType::Int32),
        _ => cast(e, DataType::Int32),
    };
    let date = |e: Expr| casts::days(e, DataType::Date32);
    let (a, b) = (family(&l), family(&r));
    let null = |e: &Expr| matches!(e.get_type(schema), Ok(DataType::Null)) || matches!(e, Expr::Placeholder(_));
    let known = !null(&left) && !null(&right);
    let original = |left, op, right| Ok(PlannerResult::Original(RawBinaryExpr { op, left, right }));
    if is_comparison(&op) {
        if known && a != b {
            return Err(undefined(&l, &op.to_string(), &r));
        }
        let of_items = matches!(&l, SqlType::Array(item) if **item == SqlType::Jsonb).then_some("atoll_jsonb_keys");
        return match order_key(&l).or_else(|| order_key(&r)).or(of_items) {
            Some(key) if a == b => original(call(key, vec![left]), op, call(key, vec![right])),
            _ => original(left, op, right),
        };
    }
    match &op {
        Op::Plus | Op::Minus | Op::Multiply | Op::Divide | Op::Modulo => {
            let sign = if op == Op::Plus { Operator::Plus } else { Operator::Minus };
            let additive = matches!(op, Op::Plus | Op::Minus);
            match (&l, &r) {
                _ if !known => original(left, op, right),
                _ if a == Family::Number && b == Family::Number => {
                    let decimal = matches!(l, SqlType::Numeric(_)) || matches!(r, SqlType::Numeric(_));
                    if op == Op::Divide && decimal && !is_float(&l) && !is_float(&r) {
                        let scale =
                            left.as_literal().zip(right.as_literal()).and_then(|(a, b)| scale_of_small_quotient(a, b));
                        let scale = scale.map(|scale| lit(i16::from(scale)));
                        return planned(call("atoll_div", [left, right].into_iter().chain(scale).collect()));
                    }
                    if op == Op::Multiply && product_exceeds_max_scale(&l, &r) {
                        return planned(call("atoll_mul", vec![left, right]));
                    }
                    if op == Op::Modulo && (is_float(&l) || is_float(&r)) {
                        return Err(undefined(&l, "%", &r));
                    }
                    original(left, op, right)
                }
                (SqlType::Date, SqlType::Date) if op == Op::Minus => {
                    planned(binary(int(left, &l), sign, int(right, &r)))
                }
                (SqlType::Date, n) if additive && is_int(n) => {
                    planned(date(binary(int(left, &l), sign, int(right, &r))))
                }
                (n, SqlType::Date) if op == Op::Plus && is_int(n) => {
                    planned(date(binary(int(left, &l), sign, int(right, &r))))
                }
                (SqlType::Date, SqlType::Time(_)) if op == Op::Plus => {
                    planned(call("atoll_date_time", vec![left, right]))
                }
                (SqlType::Time(_), SqlType::Date) if op == Op::Plus => {
                    planned(call("atoll_date_time", vec![right, left]))
                }
                (SqlType::Time(_), SqlType::Time(_)) if op == Op::Minus => {
                    planned(call("atoll_time_diff", vec![left, right]))
                }
                (SqlType::Time(_), SqlType::Interval) if additive => {
                    let name = if op == Op::Plus { "atoll_time_add" } else { "atoll_time_sub" };
                    planned(call(name, vec![left, right]))
                }
                _ if a == Family::Moment && b == Family::Moment && op == Op::Minus => {
                    planned(call("atoll_timestamp_diff", vec![left, right]))
                }
                _ if a == Family::Moment && b == Family::Interval && additive => {
                    let name = if op == Op::Plus { "atoll_moment_add" } else { "atoll_moment_sub" };
                    planned(call(name, vec![left, right]))
                }
                _ if a == Family::Interval && b == Family::Moment && op == Op::Plus => {
                    planned(call("atoll_moment_add", vec![right, left]))
                }
                (SqlType::Interval, SqlType::Time(_)) if op == Op::Plus => {
                    planned(call("atoll_time_add", vec![right, left]))
                }
                (SqlType::Interval, SqlType::Interval) if additive => {
                    let name = if op == Op::Plus { "atoll_interval_add" } else { "atoll_interval_sub" };
                    planned(call(name, vec![left, right]))
                }
                _ if a == Family::Interval && b == Family::Number && op == Op::Multiply => {
                    planned(call("atoll_interval_mul", vec![left, right]))
                }
                _ if a == Family::Number && b == Family::Interval && op == Op::Multiply => {
                    planned(call("atoll_interval_mul", vec![right, left]))
                }
                _ if a == Family::Interval && b == Family::Number && op == Op::Divide => {
                    planned(call("atoll_interval_div", vec![left, right]))
                }
                (SqlType::Jsonb, _) if op == Op::Minus => planned(call("atoll_json_delete", vec![left, right])),
                _ => Err(undefined(&l, &op.to_string(), &r)),
            }
        }
        Op::PGExp => {
            if known && a == Family::Number && b == Family::Number {
                return planned(call("power", vec![left, right]));
            }
            original(left, op, right)
        }
        Op::PGOverlap if a == Family::Array && b == Family::Array => {
            planned(datafusion::functions_nested::expr_fn::array_has_any(left, right))
        }
        Op::StringConcat => match (&l, &r) {
            (SqlType::Jsonb, SqlType::Jsonb) => planned(call("atoll_json_concat", vec![left, right])),
            _ if a == Family::Array || b == Family::Array || !known => original(left, op, right),
            _ if a == Family::Text && b == Family::Text => original(left, op, right),
            _ if a == Family::Text => original(left, op, cast(right, DataType::Utf8)),
            _ if b == Family::Text => original(cast(left, DataType::Utf8), op, right),
            (SqlType::Bytea, SqlType::Bytea) => original(left, op, right),
            _ => Err(undefined(&l, "||", &r)),
        },
        Op::PGRegexMatch | Op::PGRegexIMatch | Op::PGRegexNotMatch | Op::PGRegexNotIMatch if known => {
            if a != Family::Text || b != Family::Text {
                return Err(undefined(&l, &op.to_string(), &r));
            }
            let right = match unknown::literal(&right) {
                Some(pattern) => {
                    let pattern =
                        regular_expression(pattern, "").map_err(|e| DataFusionError::External(Box::new(e)))?;
                    lit(pattern)
                }
                // SIMILAR TO has made one already.
                None if matches!(&right, Expr::ScalarFunction(f) if f.name() == "atoll_similar_pattern") => right,
                None => call("atoll_pattern", vec![right]),
            };
            original(left, op, right)
        }
        op_ => match json_function(op_) {
            Some(name) if a == Family::Text => planned(call(name, vec![left, right])),
            _ => original(left, op, right),
        },
    }
}

fn json_function(op: &Op) -> Option<&'static str> {
    Some(match op {
        Op::Arrow => "atoll_json_get",
        Op::LongArrow => "atoll_json_get_text",
        Op::HashArrow => "atoll_json_path",
        Op::HashLongArrow => "atoll_json_path_text",
        Op::AtArrow => "atoll_json_contains",
        Op::ArrowAt => "atoll_json_contained",
        Op::Question => "atoll_json_exists",
        Op::QuestionPipe => "atoll_json_exists_any",
        Op::QuestionAnd => "atoll_json_exists_all",
        Op::HashMinus => "atoll_json_delete_path",
        _ => return None,
    })
}

/// A call of one of the functions behind operators.
pub(crate) fn call(name: &'static str, args: Vec<Expr>) -> Expr {
    Expr::ScalarFunction(ScalarFunction::new_udf(function(name), args))
}

pub(super) fn function(name: &'static str) -> Arc<ScalarUDF> {
    static FUNCTIONS: OnceLock<Vec<Arc<ScalarUDF>>> = OnceLock::new();
    let functions = FUNCTIONS.get_or_init(|| {
        let all: Vec<Scalar> = super::json::functions()
            .into_iter()
            .chain(super::datetime::functions())
            .chain(super::numeric::functions())
            .chain(super::regexp::functions())
            .chain(super::inet::functions())
            .collect();
        all.into_iter().map(|f| Arc::new(f.into())).collect()
    });
    functions.iter().find(|f| f.name() == name).expect("the names used here are defined in those modules").clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operators_of_json_have_their_functions() {
        let all = [
            Op::Arrow,
            Op::LongArrow,
            Op::HashArrow,
            Op::HashLongArrow,
            Op::AtArrow,
            Op::ArrowAt,
            Op::Question,
            Op::QuestionPipe,
            Op::QuestionAnd,
            Op::HashMinus,
        ];
        for name in all.iter().filter_map(json_function) {
            assert!(matches!(call(name, vec![]), Expr::ScalarFunction(f) if f.name() == name));
        }
    }
}
