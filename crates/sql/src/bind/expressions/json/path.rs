//! `JSON_EXISTS`, `JSON_VALUE` and `JSON_QUERY`.
//!
//! Invariant: a call is immutable only if neither its path nor its result type can depend on the session's settings.

use super::arguments::{decoded, flag, formatted, invoke};
use crate::algebra::Expr;
use crate::bind::binder::{Binder, error_at};
use crate::bind::expressions::expr;
use crate::bind::typing::{coerce, domain};
use crate::catalog::{CastContext, TypeId};
use crate::syntax::tree::{JsonBehavior as B, JsonFunction as F, JsonHandling, JsonVariable, JsonWrapper, Position};
use crate::types::json::path::tree::DatetimeType;
use crate::types::{Datum, Jsonb, Type};
use atoll_model::{Error, ErrorKind, Result};

/// A path, the `jsonb` value to which it is applied, and a `jsonb` object with its variables.
pub(super) struct Search {
    pub document: Expr,
    pub path: Expr,
    pub variables: Expr,
}

impl Search {
    pub fn new(b: &mut Binder<'_>, document: Expr, path: Expr, passing: &[JsonVariable]) -> Result<Search> {
        let document = decoded(document)?;
        Ok(Search {
            document: cast(b, document, &TypeId::JSONB.into())?,
            path: cast(b, path, &TypeId::JSONPATH.into())?,
            variables: variables(b, passing)?,
        })
    }

    /// Returns the result of `function`, which has the type `returning` if that is given.
    pub fn result(
        self,
        b: &mut Binder<'_>,
        function: F,
        returning: Option<Type>,
        handling: &JsonHandling,
    ) -> Result<Expr> {
        let (mode, default) = match (function, handling.wrapper, handling.omits_quotes == Some(true)) {
            (F::Exists, ..) => ("exists", TypeId::BOOL),
            (F::Value, ..) => ("value", TypeId::TEXT),
            (_, None | Some(JsonWrapper::Without), false) => ("query", TypeId::JSONB),
            (_, None | Some(JsonWrapper::Without), true) => ("unquoted", TypeId::JSONB),
            (_, Some(JsonWrapper::Conditional), false) => ("conditional", TypeId::JSONB),
            (_, Some(JsonWrapper::Unconditional), false) => ("wrapped", TypeId::JSONB),
            _ => {
                let message = "SQL/JSON QUOTES behavior must not be specified when WITH WRAPPER is used";
                return Err(Error::new(ErrorKind::Syntax, message));
            }
        };
        let ty = returning.unwrap_or_else(|| default.into());
        if ty.user.is_none() && ty.id.info().pseudo {
            return Err(Error::unsupported("returning pseudo-types is not supported in SQL/JSON functions"));
        }
        if ty.has_constraints() && handling.on_error != Some(B::Error) {
            return Err(Error::unsupported(
                "returning a domain with constraints is supported only with ERROR ON ERROR",
            ));
        }
        let is_immutable = !ty.any(&is_datetime)
            && self.path.as_constant().is_some_and(|path| !has_datetime_method(&path.to_text(b.settings)));
        let mut arguments = vec![self.document, self.path, self.variables, Expr::constant(mode, TypeId::TEXT)];
        for (behavior, clause) in [(&handling.on_empty, "EMPTY"), (&handling.on_error, "ERROR")] {
            arguments.push(flag(*behavior == Some(B::Error)));
            arguments.push(fallback(b, function, behavior.as_ref(), clause, ty.base())?);
        }
        let value = invoke(if is_immutable { "sql_json_find" } else { "sql_json_find_tz" }, arguments, ty)?;
        domain::validate(b, value)
    }
}

fn has_datetime_method(path: &str) -> bool {
    let mut methods = DatetimeType::ALL.into_iter().map(DatetimeType::name).chain(["datetime"]);
    methods.any(|method| path.contains(&format!(".{method}(")))
}

fn is_datetime(ty: &Type) -> bool {
    ty.id.info().category == TypeId::DATE.info().category
}

pub(super) fn cast(b: &mut Binder<'_>, value: Expr, ty: &Type) -> Result<Expr> {
    let position = value.position;
    coerce::explicitly(b, value, ty, position)
}

fn variables(b: &mut Binder<'_>, passing: &[JsonVariable]) -> Result<Expr> {
    if passing.is_empty() {
        return Ok(Expr::constant(Jsonb::object(Vec::new())?, TypeId::JSONB));
    }
    let mut arguments = vec![flag(false), flag(false)];
    // The first variable with a name applies, but an object keeps the last member with a key.
    for variable in passing.iter().rev() {
        let mut value = expr::bind(b, &variable.value)?;
        if variable.is_formatted {
            value = formatted(b, value)?;
        }
        coerce::resolve_unknown(b, &mut value)?;
        if is_datetime(&value.ty) {
            return Err(error_at(value.position, ErrorKind::NotSupported, "PASSING a date or time is not supported")
                .hint("Pass to_jsonb(value), and apply .datetime() to the variable."));
        }
        arguments.extend([Expr::constant(variable.name.clone(), TypeId::TEXT), value]);
    }
    let object = invoke("sql_json_object", arguments, TypeId::JSON)?;
    cast(b, object, &TypeId::JSONB.into())
}

/// Returns the value for ON EMPTY or ON ERROR.
fn fallback(b: &mut Binder<'_>, function: F, behavior: Option<&B>, clause: &str, ty: &Type) -> Result<Expr> {
    let mut value = match (function, behavior) {
        (F::Exists, None | Some(B::False)) => flag(false),
        (F::Exists, Some(B::True)) => flag(true),
        (_, None | Some(B::Error)) | (F::Exists, Some(B::Unknown)) | (F::Value | F::Query, Some(B::Null)) => {
            return Ok(Expr::constant(Datum::Null, ty.clone()));
        }
        (F::Query, Some(B::EmptyArray)) if ty.element().is_none() => Expr::constant("[]", TypeId::UNKNOWN),
        (F::Query, Some(B::EmptyArray | B::EmptyObject)) => Expr::constant("{}", TypeId::UNKNOWN),
        (F::Value | F::Query, Some(B::Default(value))) => expr::bind(b, value)?,
        _ => return Err(Error::new(ErrorKind::Syntax, format!("invalid ON {clause} behavior"))),
    };
    if value.reads(|_| true) {
        let message = "can only specify a constant, non-aggregate function, or operator expression for DEFAULT";
        return Err(error_at(value.position, ErrorKind::DatatypeMismatch, message));
    }
    // The value is computed even for the rows that do not need it.
    if value.is_volatile() {
        return Err(Error::unsupported(format!("a volatile DEFAULT ON {clause} is not supported")));
    }
    value = cast(b, value, &ty.without_modifier())?;
    value.position = Position::default();
    coerce::convert(b, value, ty, CastContext::Assignment)?
        .ok_or_else(|| Error::internal("cannot apply a type modifier"))
}
