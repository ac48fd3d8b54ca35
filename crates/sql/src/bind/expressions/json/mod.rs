//! The SQL/JSON constructors, and IS JSON. All SQL/JSON syntax becomes calls of built-in functions.
//!
//! Invariant: those calls are not annotated, so a stored definition keeps the syntax in which it was written.

mod arguments;
mod path;
pub(crate) mod table;

use super::expr;
use crate::algebra::{Expr, ExprKind, FunctionCall};
use crate::bind::binder::{Binder, error_at};
use crate::bind::calls::call;
use crate::bind::typing::{coerce, type_name};
use crate::catalog::{CastContext, Category, TypeId};
use crate::syntax::build;
use crate::syntax::tree::{self, JsonClauses, JsonFunction as F, JsonShape, Position};
use crate::types::{Datum, Jsonb, Type};
use arguments::{decoded, flag, formatted, invoke, is_json};
use atoll_model::{Error, ErrorKind, Result};

/// Returns the SQL/JSON function that an ordinary call stands for, if no other function has its name.
pub(crate) fn without_clauses(syntax: &tree::FunctionCall) -> Option<F> {
    let is_positional = !syntax.variadic && syntax.arguments.iter().all(|argument| argument.name.is_none());
    F::named(&syntax.name).filter(|function| match function {
        F::Parse | F::ObjectAgg | F::Table => false,
        F::Object => syntax.arguments.is_empty(),
        _ => is_positional,
    })
}

pub(crate) fn bind(
    b: &mut Binder<'_>,
    function: F,
    syntax: &tree::FunctionCall,
    mut arguments: Vec<Expr>,
) -> Result<Expr> {
    let none = JsonClauses::default();
    let clauses = syntax.json.as_deref().unwrap_or(&none);
    let is_valid = match function {
        F::Parse | F::Scalar | F::Serialize | F::ArrayAgg => arguments.len() == 1,
        F::Exists | F::Value | F::Query => arguments.len() == 2,
        F::ObjectAgg => clauses.has_pairs && arguments.len() == 2,
        F::Object => clauses.has_pairs || arguments.is_empty(),
        F::Array => true,
        F::Table => false,
    };
    let is_aggregate = matches!(function, F::ArrayAgg | F::ObjectAgg) && !syntax.distinct && !syntax.within_group;
    if !is_valid || !(is_aggregate || call::is_simple(syntax)) {
        return Err(invalid_call(syntax));
    }
    let returning = clauses.returning.as_ref().map(|ty| type_name::resolve(b.schema, ty)).transpose()?;
    if matches!(function, F::Exists | F::Value | F::Query) {
        let search = path::Search::new(b, arguments.remove(0), arguments.remove(0), &clauses.passing)?;
        return search.result(b, function, returning, &clauses.handling);
    }
    for (index, argument) in arguments.iter_mut().enumerate() {
        if matches!(function, F::Parse | F::Serialize) || clauses.formatted.binary_search(&index).is_ok() {
            *argument = formatted(b, std::mem::take(argument))?;
        }
        coerce::resolve_unknown(b, argument)?;
    }
    let is_jsonb = |value: &Expr| {
        value.ty.id == TypeId::JSONB || (clauses.has_query && value.ty.id.element() == Some(TypeId::JSONB))
    };
    let default = match function {
        F::Serialize => TypeId::TEXT,
        F::Parse | F::Scalar => TypeId::JSON,
        _ if arguments.iter().any(is_jsonb) => TypeId::JSONB,
        _ => TypeId::JSON,
    };
    let ty = returning.unwrap_or_else(|| default.into());
    if ty.id == TypeId::JSONB && clauses.has_pairs && clauses.absent_on_null == Some(true) {
        for value in arguments.iter_mut().skip(1).step_by(2).filter(|value| is_json(&value.ty)) {
            *value = without_json_null(b, std::mem::take(value))?;
        }
    }
    let value = construct(b, function, syntax, clauses, arguments)?;
    output(b, value, &ty, syntax.name.position)
}

/// Replaces JSON's `null` with NULL. ABSENT ON NULL omits both from a `jsonb` object, but not from any other result.
fn without_json_null(b: &mut Binder<'_>, value: Expr) -> Result<Expr> {
    let position = value.position;
    let value = coerce::explicitly(b, value, &TypeId::JSONB.into(), position)?;
    let null = Expr::constant(Datum::Jsonb(Jsonb::Null), TypeId::JSONB);
    let equality = FunctionCall::new(call::built_in("jsonb_eq", &[TypeId::JSONB; 2])?, vec![value, null]);
    Ok(Expr::new(ExprKind::NullIf(equality), TypeId::JSONB, position))
}

fn invalid_call(syntax: &tree::FunctionCall) -> Error {
    error_at(syntax.name.position, ErrorKind::Syntax, format!("invalid use of {}", syntax.name.name.to_uppercase()))
}

/// Returns the `json` value of a constructor.
fn construct(
    b: &mut Binder<'_>,
    function: F,
    syntax: &tree::FunctionCall,
    clauses: &JsonClauses,
    mut arguments: Vec<Expr>,
) -> Result<Expr> {
    let skips_nulls = clauses.absent_on_null.unwrap_or(!clauses.has_pairs);
    let (name, flags) = match function {
        F::ArrayAgg | F::ObjectAgg => {
            let base = if clauses.has_pairs { "json_object_agg" } else { "json_agg" };
            let unique = if clauses.unique_keys { "_unique" } else { "" };
            let strict = if skips_nulls { "_strict" } else { "" };
            let mut name = build::qualified_name("pg_catalog", &format!("{base}{unique}{strict}"));
            if b.annotations.is_none() {
                name.position = syntax.name.position;
            }
            return call::apply(b, &tree::FunctionCall { name, json: None, ..syntax.clone() }, arguments);
        }
        F::Array if clauses.has_query => {
            if matches!(&arguments[0].kind, ExprKind::Subquery(rows) if rows.value.ty.id.element().is_some()) {
                return Err(Error::unsupported("JSON_ARRAY of a query that returns arrays is not supported")
                    .hint("Use JSON_ARRAYAGG."));
            }
            ("sql_json_elements", vec![])
        }
        F::Array => ("sql_json_array", vec![skips_nulls]),
        F::Object => ("sql_json_object", vec![skips_nulls, clauses.unique_keys]),
        F::Parse if clauses.unique_keys && arguments[0].ty.id == TypeId::JSON => ("sql_json_unique", vec![]),
        _ => ("to_json", vec![]),
    };
    arguments.splice(..0, flags.into_iter().map(flag));
    invoke(name, arguments, TypeId::JSON)
}

/// Converts a `json` value to the type after RETURNING.
fn output(b: &mut Binder<'_>, mut value: Expr, ty: &Type, position: Position) -> Result<Expr> {
    if ty.id == TypeId::BYTEA {
        let text = coerce::via_text(b, value, &TypeId::TEXT.into())?;
        value = invoke("convert_to", vec![text, Expr::constant("UTF8", TypeId::NAME)], TypeId::BYTEA)?;
    }
    coerce::convert(b, value, ty, CastContext::Assignment)?
        .ok_or_else(|| error_at(position, ErrorKind::CannotCoerce, format!("cannot cast type json to {}", ty.name())))
}

/// Binds `operand IS JSON`.
pub(super) fn test(b: &mut Binder<'_>, operand: &tree::Expr, shape: JsonShape, unique_keys: bool) -> Result<Expr> {
    let mut value = expr::bind(b, operand)?;
    coerce::resolve_unknown(b, &mut value)?;
    let value = decoded(value)?;
    if !is_json(&value.ty) && value.ty.id.info().category != Category::STRING {
        let message = format!("cannot use type {} in IS JSON predicate", value.ty.name());
        return Err(error_at(operand.position, ErrorKind::DatatypeMismatch, message));
    }
    invoke("sql_json_test", vec![value, Expr::constant(shape.keyword(), TypeId::TEXT), flag(unique_keys)], TypeId::BOOL)
}
