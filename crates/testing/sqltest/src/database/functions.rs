//! The built-in functions that need the catalog or the session.

use super::catalog::{Definition, Object};
use super::names;
use super::scope::Scope;
use super::sequence::Sequence;
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::algebra::{Expr, ExprKind, Plan};
use atoll_sql::catalog::{Function, TypeId};
use atoll_sql::syntax::tree::{Position, QualifiedName};
use atoll_sql::syntax::{parse_type, quote_identifier};
use atoll_sql::types::Datum;
use std::collections::BTreeSet;

type SessionFunction = fn(&Scope<'_>, &[Datum]) -> Result<Datum>;

/// Returns the code of a function, if this module has it.
pub(super) fn lookup(function: &Function) -> Option<SessionFunction> {
    let code: SessionFunction = match function.implementation {
        "nextval_oid" => |scope, arguments| advance(scope, arguments[0].get()?).map(Datum::Int8),
        "currval_oid" => current_value,
        "setval_oid" | "setval3_oid" => set_value,
        "show_config_by_name" | "show_config_by_name_missing_ok" => current_setting,
        "current_user" | "session_user" => |scope, _| Ok(scope.session.user.clone().into()),
        "current_database" => |scope, _| Ok(scope.session.database.clone().into()),
        "current_schema" => |scope, _| Ok(names::current_schema(scope).into()),
        "regclassin" | "text_regclass" => regclass,
        "regtypein" => regtype,
        _ => return None,
    };
    Some(code)
}

pub(super) fn call(scope: &Scope<'_>, function: &Function, arguments: &[Datum]) -> Result<Datum> {
    let code = lookup(function).ok_or_else(|| super::rejection::unsupported(&format!("function {function:?}")))?;
    code(scope, arguments)
}

/// Returns the objects that the `regclass` constants of a plan refer to.
pub(super) fn named_objects(scope: &Scope<'_>, plan: &Plan) -> Result<BTreeSet<u32>> {
    let mut texts = Vec::new();
    plan.root.walk_exprs(&mut |root| root.walk(&mut |expr| texts.extend(regclass_constant(expr))));
    texts.into_iter().map(|text| relation_oid(scope, text)).collect()
}

fn regclass_constant(expr: &Expr) -> Option<&str> {
    let ExprKind::Call(call) = &expr.kind else { return None };
    let ExprKind::Convert(_, name) = &call.arguments.first()?.kind else { return None };
    match &name.kind {
        ExprKind::Constant(Datum::Text(text)) if call.function.name == "regclassin" => Some(text.as_str()),
        _ => None,
    }
}

fn sequence<'a>(scope: &'a Scope<'_>, oid: u32) -> Result<(&'a Object, &'a Sequence)> {
    let object = scope.catalog.get(oid)?;
    match &object.definition {
        Definition::Sequence(sequence) => Ok((object, sequence.as_ref())),
        _ => Err(object.wrong_kind("a sequence")),
    }
}

/// Returns the next value of a sequence.
pub(super) fn advance(scope: &Scope<'_>, oid: u32) -> Result<i64> {
    let (object, sequence) = sequence(scope, oid)?;
    let value = sequence.advance(&object.name)?;
    scope.session.sequence_values.lock().insert(object.oid, value);
    Ok(value)
}

fn current_value(scope: &Scope<'_>, arguments: &[Datum]) -> Result<Datum> {
    let (object, _) = sequence(scope, arguments[0].get()?)?;
    let value = scope.session.sequence_values.lock().get(&object.oid).copied();
    value.map(Datum::Int8).ok_or_else(|| {
        let message = format!("currval of sequence \"{}\" is not yet defined in this session", object.name);
        Error::new(ErrorKind::NotInPrerequisiteState, message)
    })
}

fn set_value(scope: &Scope<'_>, arguments: &[Datum]) -> Result<Datum> {
    let (object, sequence) = sequence(scope, arguments[0].get()?)?;
    let value: i64 = arguments[1].get()?;
    let is_called = arguments.get(2) != Some(&Datum::Bool(false));
    sequence.set(&object.name, value, is_called)?;
    if is_called {
        scope.session.sequence_values.lock().insert(object.oid, value);
    }
    Ok(Datum::Int8(value))
}

/// An unknown parameter is 0A000 even with `missing_ok`, because PostgreSQL may have it.
fn current_setting(scope: &Scope<'_>, arguments: &[Datum]) -> Result<Datum> {
    let (_, value) = scope.configuration.show(arguments[0].get()?)?;
    Ok(value.into())
}

fn numeric_oid(text: &str) -> Option<u32> {
    if text == "-" { Some(0) } else { text.parse().ok() }
}

/// Returns a value of an alias of `oid`. Without a name, it displays the number.
fn named_oid(oid: u32, name: Option<String>) -> Datum {
    let name = name.unwrap_or_else(|| if oid == 0 { "-".to_owned() } else { oid.to_string() });
    Datum::NamedOid(oid, name.into())
}

fn relation_oid(scope: &Scope<'_>, text: &str) -> Result<u32> {
    if let Some(oid) = numeric_oid(text) {
        return Ok(oid);
    }
    let mut qualifiers = names::split(text)?;
    let name = qualifiers.pop().unwrap_or_default();
    Ok(names::require(scope, &QualifiedName { qualifiers, name, position: Position::default() })?.oid)
}

fn regclass(scope: &Scope<'_>, arguments: &[Datum]) -> Result<Datum> {
    let oid = relation_oid(scope, arguments[0].get()?)?;
    let name = scope.catalog.get(oid).ok().map(|object| {
        let name = quote_identifier(&object.name);
        let is_visible = names::find_unqualified(scope, &object.name).is_some_and(|visible| visible.oid == oid);
        if is_visible { name.into_owned() } else { format!("{}.{name}", quote_identifier(&object.schema)) }
    });
    Ok(named_oid(oid, name))
}

fn regtype(scope: &Scope<'_>, arguments: &[Datum]) -> Result<Datum> {
    let text: &str = arguments[0].get()?;
    let oid = match numeric_oid(text) {
        Some(oid) => oid,
        None => {
            let ty = parse_type(text).and_then(|name| scope.context().type_name(&name));
            ty.map_err(Error::without_position)?.id.oid()
        }
    };
    Ok(named_oid(oid, TypeId::from_oid(oid).map(|id| id.to_string())))
}
