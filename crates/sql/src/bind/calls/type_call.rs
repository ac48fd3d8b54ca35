//! Calls whose meaning depends on a user-defined type: constructors, casts in function syntax, and `pg_typeof`.
//!
//! Invariant: the name of a type is tried only if no function matches.

use super::{call, overload, set_calls};
use crate::algebra::{Conversion, Expr, ExprKind, FunctionCall, Relation, Test};
use crate::bind::binder::Binder;
use crate::bind::expressions::{constructor, reference};
use crate::bind::typing::{coerce, domain, type_name};
use crate::catalog::{CastContext, Function, TypeId};
use crate::syntax::{parse_type, tree};
use crate::types::{Datum, NO_MODIFIER, Type};
use atoll_model::{Error, ErrorKind, Result};

/// The input functions whose declared result is a pseudo-type.
pub(super) const INPUT_FUNCTIONS: &[&str] =
    &["array_in", "domain_in", "enum_in", "multirange_in", "range_in", "record_in", "unknownin"];

/// Binds a call that is named after a user-defined type. Takes the arguments if it returns an expression.
pub(super) fn bind(b: &mut Binder<'_>, syntax: &tree::FunctionCall, arguments: &mut Vec<Expr>) -> Result<Option<Expr>> {
    let found = type_name::find_user_type(b.schema, &syntax.name)?;
    let Some(ty) = found.filter(|ty| call::is_simple(syntax) && ty.id != TypeId::RECORD) else { return Ok(None) };
    let position = syntax.name.position;
    let parameters: Vec<Type> = match (ty.subtype(), ty.range(), arguments.len()) {
        (Some(subtype), _, 2 | 3) => vec![subtype.clone(), subtype, TypeId::TEXT.into()],
        (_, Some(range), 1) if syntax.variadic => vec![coerce::array_type(&range, position)?],
        (_, Some(range), count) => vec![range; count],
        (.., 1) if coerce::converts(&arguments[0].ty, &ty, CastContext::Explicit) => {
            return coerce::explicitly(b, arguments.remove(0), &ty, position).map(Some);
        }
        _ => return Ok(None),
    };
    let accepts = |(argument, ty): (&Expr, &Type)| coerce::converts(&argument.ty, ty, CastContext::Implicit);
    if ty.domain().is_some() || !arguments.iter().zip(&parameters).all(accepts) {
        return Ok(None);
    }
    let values = arguments.drain(..).zip(parameters).map(|(value, ty)| coerce::implicitly(b, value, ty, "call"));
    let mut values = values.collect::<Result<Vec<_>>>()?;
    let function = if let Some(range) = ty.range() {
        if !syntax.variadic || values.len() != 1 {
            values = vec![constructor::array_of(values, coerce::array_type(&range, position)?)];
        }
        call::built_in("make_multirange", &[TypeId::ANYARRAY])?
    } else {
        values.resize(3, Expr::constant("[)", TypeId::TEXT));
        call::built_in("make_range", &[TypeId::ANYELEMENT, TypeId::ANYELEMENT, TypeId::TEXT])?
    };
    Ok(Some(Expr::new(ExprKind::Call(FunctionCall::new(function, values)), ty, position)))
}

/// Binds `pg_input_is_valid(text, type)`.
pub(super) fn input_is_valid(b: &mut Binder<'_>, mut arguments: Vec<Expr>, position: tree::Position) -> Result<Expr> {
    let Some(Datum::Text(name)) = arguments.last().and_then(Expr::as_constant) else {
        return Err(Error::unsupported("pg_input_is_valid is supported only with a constant type name"));
    };
    let ty = parse_type(name).and_then(|name| type_name::resolve(b.schema, &name)).map_err(Error::without_position)?;
    // A stored definition would not follow a user-defined type that is renamed or dropped.
    if ty.has_constraints() || (ty.user.is_some() && b.annotations.is_some()) {
        return Err(Error::unsupported(format!("pg_input_is_valid is not supported for type {} here", ty.name())));
    }
    let text = coerce::implicitly(b, arguments.remove(0), TypeId::TEXT, "call")?;
    let operand = Expr::new(ExprKind::Operand, TypeId::TEXT, position);
    let value = coerce::wrap(Conversion::NullOnError, coerce::via_text(b, operand.clone(), &ty)?, ty);
    let is_valid = reference::unless_null(operand, value.test(Test::Null).negated());
    Ok(Expr::new(ExprKind::Let(Box::new(text), Box::new(is_valid)), TypeId::BOOL, position))
}

/// Binds a call of one of the [`INPUT_FUNCTIONS`] as a conversion to the type that its arguments name.
pub(super) fn input(
    b: &mut Binder<'_>,
    function: &Function,
    mut arguments: Vec<Expr>,
    position: tree::Position,
) -> Result<Expr> {
    overload::convert_arguments(b, &mut arguments, &function.arguments, TypeId::TEXT, position)?;
    let name = function.name;
    let text = arguments.remove(0);
    let Some(type_argument) = arguments.first() else { return coerce::via_text(b, text, &TypeId::TEXT.into()) };
    if arguments.iter().any(|argument| argument.as_constant().is_some_and(Datum::is_null)) {
        return Ok(Expr::constant(Datum::Null, TypeId::TEXT));
    }
    let modifier: Option<i32> = arguments.get(1).map_or(Some(NO_MODIFIER), |own| own.as_constant()?.try_get());
    let (Some(mut ty), Some(modifier)) = (constant_type(b, type_argument)?, modifier) else {
        return Err(Error::unsupported(format!("{name} is supported only with a constant type and modifier"))
            .hint("Write the type as 'name'::regtype."));
    };
    // A stored definition would not follow a user-defined type that is renamed or dropped.
    if ty.user.is_some() && b.annotations.is_some() {
        return Err(Error::unsupported(format!("{name} is not supported for type {} here", ty.name())));
    }
    if modifier >= 0 {
        if name != "array_in" || ty.user.is_some() {
            return Err(Error::unsupported(format!("a type modifier is not supported in this call of {name}")));
        }
        ty = Type::with_modifier(ty.id, modifier);
    }
    let (kind, expected) = match name {
        "domain_in" if ty.domain().is_none() => (ErrorKind::DatatypeMismatch, "a domain"),
        "record_in" if ty.id != TypeId::RECORD => (ErrorKind::WrongObjectType, "composite"),
        "enum_in" if ty.id != TypeId::ENUM => (ErrorKind::InvalidText, "an enum type"),
        "range_in" if ty.subtype().is_none() => (ErrorKind::WrongObjectType, "a range type"),
        "multirange_in" if ty.range().is_none() => (ErrorKind::WrongObjectType, "a multirange type"),
        "array_in" => return coerce::via_text(b, text, &coerce::array_type(&ty, position)?),
        _ => return coerce::via_text(b, text, &ty),
    };
    Err(Error::new(kind, format!("type {} is not {expected}", ty.name())))
}

/// Returns the type that a `regtype` literal names, or the built-in type with a constant OID.
fn constant_type(b: &Binder<'_>, mut expr: &Expr) -> Result<Option<Type>> {
    let text = loop {
        expr = match &expr.kind {
            ExprKind::Convert(Conversion::Relabel | Conversion::ViaText, operand) => operand.as_ref(),
            ExprKind::Call(call) if call.function.implementation == "regtypein" => &call.arguments[0],
            ExprKind::Constant(value) => break value.to_text(b.settings),
            _ => return Ok(None),
        };
    };
    if let Ok(oid) = text.parse::<u32>() {
        // The types that carry user-defined values have OIDs below that of `boolean`.
        let id = TypeId::from_oid(oid).filter(|_| oid >= TypeId::BOOL.oid());
        return Ok(id.map(Type::from).filter(Type::is_supported));
    }
    let ty = parse_type(&text).and_then(|name| type_name::resolve(b.schema, &name)).map_err(Error::without_position)?;
    Ok(Some(if ty.user.is_some() { ty } else { ty.without_modifier() }))
}

/// Returns true for the functions that read the fields of a row from a document.
fn populates_row(expr: &Expr) -> bool {
    let ExprKind::Call(call) = &expr.kind else { return false };
    ["populate_record", "to_record"].iter().any(|name| call.function.implementation.contains(name))
}

/// Completes the call of a built-in function that returns one value.
pub(super) fn finish(b: &mut Binder<'_>, expr: Expr) -> Result<Expr> {
    if let ExprKind::Call(call) = &expr.kind
        && call.function.implementation == "pg_typeof"
        && let Some(user) = &call.arguments[0].ty.user
    {
        let is_visible = user.schema == "pg_catalog" || b.schema.search_path().contains(&user.schema);
        let name = Expr::constant(Datum::NamedOid(user.oid, user.sql_name(!is_visible).into()), TypeId::REGTYPE);
        let position = expr.position;
        return Ok(Expr::new(ExprKind::Let(Box::new(expr), Box::new(name)), TypeId::REGTYPE, position));
    }
    if expr.ty.row.is_some() && populates_row(&expr) { domain::validate(b, expr) } else { Ok(expr) }
}

/// Completes the call of a set-returning function. In FROM, it remains a call for [`validate_rows`].
pub(super) fn finish_set(b: &mut Binder<'_>, call: Expr) -> Result<Expr> {
    let is_unchecked = populates_row(&call);
    let value = set_calls::bind(b, call)?;
    if is_unchecked && value.as_column().is_some() { domain::validate(b, value) } else { Ok(value) }
}

/// Checks the domains in the rows that functions in FROM read from documents.
pub(crate) fn validate_rows(b: &mut Binder<'_>, functions: Relation) -> Result<Relation> {
    let mut conditions = Vec::new();
    if let Relation::Functions { calls, .. } = &functions {
        for call in calls.iter().filter(|call| populates_row(&call.expr)) {
            conditions.extend(domain::assertions(b, &call.columns)?);
        }
    }
    Ok(if conditions.is_empty() {
        functions
    } else {
        Relation::Filter(functions.into(), Expr::conjunction(conditions))
    })
}
