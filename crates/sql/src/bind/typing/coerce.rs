//! Conversions between types, and the choice of a common type for several expressions.
//!
//! Invariant: only a literal or a parameter has the type `unknown`, with or without COLLATE. Converting it gives it a
//! type and adds no node.

use super::{domain, literal, type_name};
use crate::algebra::{Conversion, Expr, ExprKind, FunctionCall};
use crate::bind::binder::{Binder, error_at, located};
use crate::bind::calls::{call, user_operators};
use crate::bind::expressions::{indirection, reference};
use crate::bind::{annotations, lenient};
use crate::catalog::{self, CastContext, CastMethod, Category, TypeId};
use crate::stack;
use crate::syntax::tree::Position;
use crate::types::{Datum, NO_MODIFIER, Type};
use atoll_model::{Error, ErrorKind, Result};

/// The way from one type to another.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Path {
    Cast(CastMethod),
    /// Both types are arrays, and each element is converted.
    Elements,
    /// Both types are row types, and each field is converted.
    Fields,
    /// Both types have the columns of one table, in different orders.
    Reordered,
    Unchanged,
}

/// Finds the conversion between two different built-in types.
pub(crate) fn path(source: TypeId, target: TypeId, context: CastContext) -> Option<Path> {
    if let Some(cast) = catalog::cast(source, target) {
        return (cast.context <= context).then_some(Path::Cast(cast.method));
    }
    if let (Some(from), Some(to)) = (source.element(), target.element())
        && to.array() == Some(target)
        && (from == to || path(from, to, context).is_some())
    {
        return Some(Path::Elements);
    }
    let is_string = |ty: TypeId| ty.info().category == Category::STRING;
    let via_text = match context {
        CastContext::Implicit => false,
        CastContext::Assignment => is_string(target),
        CastContext::Explicit => is_string(target) || is_string(source),
    };
    via_text.then_some(Path::Cast(CastMethod::ViaText))
}

/// Returns true if a value of `source` can be used as `target` without a cast.
pub(crate) fn is_implicit(source: TypeId, target: TypeId) -> bool {
    source == target || source == TypeId::UNKNOWN || path(source, target, CastContext::Implicit).is_some()
}

/// Like [`path`], for any two types that are not domains.
fn type_path(source: &Type, target: &Type, context: CastContext) -> Option<Path> {
    // A composite value is also a `record`, and an array of a domain is also an array of its base type.
    if source.is_same(target) || (target.user.is_none() && target.id == source.id) {
        return Some(match &target.row {
            Some(_) if source.row != target.row && source.id == TypeId::RECORD => Path::Fields,
            Some(_) if source.row != target.row => Path::Elements,
            _ if source.id.element().is_some() && !source.is_same(target) => Path::Cast(CastMethod::Relabel),
            _ => Path::Unchanged,
        });
    }
    if source.user.is_none() && target.user.is_none() {
        return path(source.id, target.id, context);
    }
    let explicit = context == CastContext::Explicit;
    match (source.element(), target.element()) {
        (Some(from), Some(to)) => converts(&from, &to, context).then_some(Path::Elements),
        _ if have_same_table(source, target) => Some(Path::Reordered),
        _ if source.id == TypeId::RECORD && target.id == TypeId::RECORD => {
            (source.user.is_none() || explicit).then_some(Path::Fields)
        }
        _ if explicit && target.range().is_some_and(|range| range.is_same(source)) => {
            Some(Path::Cast(CastMethod::Relabel))
        }
        _ => path(source.id, target.id, context),
    }
}

/// Returns true for the row types of a table and of its partitions.
fn have_same_table(first: &Type, second: &Type) -> bool {
    let table = |ty: &Type| {
        let row = ty.row.as_ref().filter(|_| ty.id == TypeId::RECORD && ty.user.is_some())?;
        Some(row.partition_of.unwrap_or(ty.oid()))
    };
    table(first).is_some() && table(first) == table(second)
}

/// Returns true if `context` has a conversion between two types.
pub(crate) fn converts(source: &Type, target: &Type, context: CastContext) -> bool {
    source.id == TypeId::UNKNOWN || type_path(source.base(), target.base(), context).is_some()
}

/// Converts `expr` to `target`, and applies the target's modifier and constraints. Returns `None` if `context` has no
/// such conversion. Unless the cast is explicit, a value of a domain keeps that type where its base type is required.
pub(crate) fn convert(b: &mut Binder<'_>, expr: Expr, target: &Type, context: CastContext) -> Result<Option<Expr>> {
    annotations::conversion(b, &expr, target);
    if target.domain().is_none() {
        convert_to_base(b, expr, target, context)
    } else if expr.ty.is_same(target) {
        Ok(Some(expr))
    } else {
        convert_to_base(b, expr, target.base(), context)?.map(|value| domain::enforce(b, value, target)).transpose()
    }
}

fn convert_to_base(b: &mut Binder<'_>, expr: Expr, target: &Type, context: CastContext) -> Result<Option<Expr>> {
    let source = expr.ty.id;
    let position = expr.position;
    let converted = if source == TypeId::UNKNOWN {
        let value = give_type(b, expr, target).map_err(located(position))?;
        Some(domain::validate(b, value)?)
    } else if let Some(defined) = user_operators::find_cast(b.schema, &expr.ty, target, context) {
        Some(user_operators::cast(b, defined, expr, target, context)?)
    } else {
        let lenient = || lenient::cast_method(b, source, target.id).map(Path::Cast);
        match type_path(expr.ty.base(), target, context).or_else(lenient) {
            Some(Path::Unchanged) if context == CastContext::Explicit && expr.ty.domain().is_some() => {
                let base = expr.ty.base().clone();
                Some(wrap(Conversion::Relabel, expr, base))
            }
            Some(Path::Unchanged) => Some(expr),
            Some(Path::Cast(method)) => Some(cast(b, expr, target, method, context)?),
            Some(Path::Elements) => convert_elements(b, expr, target, context)?,
            Some(Path::Fields) => convert_fields(b, expr, target, context)?,
            Some(Path::Reordered) => Some(reorder_fields(b, expr, target)?),
            None => None,
        }
    };
    let explicit = context == CastContext::Explicit;
    Ok(converted.map(|expr| match target.modifier {
        modifier if modifier == expr.ty.modifier => expr,
        NO_MODIFIER if explicit => wrap(Conversion::Relabel, expr, target.clone()),
        NO_MODIFIER => expr,
        _ => wrap(Conversion::Modifier { explicit }, expr, target.clone()),
    }))
}

pub(crate) fn wrap(conversion: Conversion, expr: Expr, ty: impl Into<Type>) -> Expr {
    let position = expr.position;
    Expr::new(ExprKind::Convert(conversion, Box::new(expr)), ty, position)
}

/// Converts a value of any type by printing it and reading the text.
pub(crate) fn via_text(b: &mut Binder<'_>, mut expr: Expr, target: &Type) -> Result<Expr> {
    resolve_unknown(b, &mut expr)?;
    domain::validate(b, wrap(Conversion::ViaText, expr, target.clone()))
}

/// Gives an untyped literal or parameter the type `target`.
fn give_type(b: &mut Binder<'_>, expr: Expr, target: &Type) -> Result<Expr> {
    type_name::check_supported(target)?;
    let mut ty = target.without_modifier();
    let kind = match &expr.kind {
        ExprKind::Call(call) if call.function.implementation == "collate" => {
            return stack::grow(|| give_collated_type(b, call.clone(), expr.position, target));
        }
        // A text search configuration is resolved here, so that a call with one can be immutable.
        ExprKind::Constant(Datum::Text(name)) if matches!(ty.id, TypeId::REGCONFIG | TypeId::REGDICTIONARY) => {
            let defined = b.schema.search_object(ty.id, name);
            ExprKind::Constant(defined.map_or_else(|| Datum::parse(name, &ty, b.settings), Ok)?)
        }
        ExprKind::Constant(Datum::Text(name))
            if ty.id.is_oid_alias()
                && let Some(oid) = b.schema.stored_object(ty.id, name) =>
        {
            return find_object(b, Expr::constant(oid.to_string(), TypeId::TEXT), ty.id);
        }
        ExprKind::Constant(Datum::Text(_)) | ExprKind::Parameter(_) if ty.id.is_oid_alias() => {
            let name = give_type(b, expr, &TypeId::TEXT.into())?;
            return find_object(b, name, ty.id);
        }
        ExprKind::Constant(Datum::Text(_)) | ExprKind::Parameter(_)
            if ty.id.element().is_some_and(TypeId::is_oid_alias) =>
        {
            let position = expr.position;
            let mut names = give_type(b, expr, &TypeId::TEXT_ARRAY.into())?;
            if let ExprKind::Constant(Datum::Array(array)) = &mut names.kind {
                let oid = |name: &Datum| b.schema.stored_object(ty.id.element()?, name.try_get()?);
                *array =
                    array.map(TypeId::TEXT, |name| Ok(oid(name).map_or(name.clone(), |oid| oid.to_string().into())))?;
            }
            return explicitly(b, names, &ty, position);
        }
        ExprKind::Constant(Datum::Text(text)) => {
            // The fields of an interval type decide what a number without a unit means.
            if ty.id == TypeId::INTERVAL {
                ty = target.clone();
            }
            let value = literal::bind(b, text, &ty)?;
            annotations::literal(b, expr.position, &ty);
            value
        }
        ExprKind::Constant(_) => ExprKind::Constant(Datum::Null),
        ExprKind::Parameter(index) => match b.parameters.infer(*index, &ty) {
            Ok(()) => ExprKind::Parameter(*index),
            Err(error) => return lenient::second_use(b, &expr, &ty)?.ok_or(error),
        },
        _ => return Err(Error::internal("an expression that is not a literal has no type")),
    };
    Ok(Expr::new(kind, ty, expr.position))
}

/// Gives the untyped operand of COLLATE the type `target`. A type without collations drops the clause.
fn give_collated_type(
    b: &mut Binder<'_>,
    mut collate: FunctionCall,
    position: Position,
    target: &Type,
) -> Result<Expr> {
    let operand = std::mem::take(&mut collate.arguments[0]);
    if !target.id.info().collatable {
        return give_type(b, operand, target);
    }
    annotations::conversion(b, &operand, target);
    let operand = give_type(b, operand, target)?;
    let ty = operand.ty.clone();
    collate.argument_types[0] = ty.id;
    collate.arguments[0] = operand;
    annotations::operand_typed(b, position, &ty);
    Ok(Expr::new(ExprKind::Call(collate), ty, position))
}

/// Looks up the object with the name or OID that `name` prints as. The session does that at execution.
fn find_object(b: &Binder<'_>, name: Expr, ty: TypeId) -> Result<Expr> {
    let position = name.position;
    let is_defined = matches!(ty, TypeId::REGCONFIG | TypeId::REGDICTIONARY) && b.schema.has_search_objects();
    let input = if is_defined { format!("find_{}", ty.info().name) } else { format!("{}in", ty.info().name) };
    let function = call::built_in(&input, &[TypeId::CSTRING])?;
    call::check_implemented(b, function, position)?;
    let argument = wrap(Conversion::ViaText, name, TypeId::CSTRING);
    Ok(Expr::new(ExprKind::Call(FunctionCall::new(function, vec![argument])), ty, position))
}

fn cast(b: &mut Binder<'_>, expr: Expr, target: &Type, method: CastMethod, context: CastContext) -> Result<Expr> {
    let position = expr.position;
    type_name::check_supported(target).map_err(located(position))?;
    if target.id.is_oid_alias() {
        // The name that `regproc` prints is not valid input for `regprocedure`.
        let expr = if expr.ty.id.is_oid_alias() { wrap(Conversion::Relabel, expr, TypeId::OID) } else { expr };
        return find_object(b, expr, target.id);
    }
    let function = match method {
        CastMethod::Function(function) => function,
        CastMethod::Relabel => return Ok(wrap(Conversion::Relabel, expr, target.without_modifier())),
        CastMethod::ViaText => return via_text(b, expr, &target.without_modifier()),
    };
    call::check_implemented(b, function, position)?;
    let declared = function.arguments[0];
    let mut arguments = vec![
        if expr.ty.id == declared { expr } else { wrap(Conversion::Relabel, expr, declared) },
        Expr::constant(target.modifier, TypeId::INT4),
        Expr::constant(context == CastContext::Explicit, TypeId::BOOL),
    ];
    arguments.truncate(function.arguments.len());
    let modifier = if arguments.len() > 1 { target.modifier } else { NO_MODIFIER };
    let result = Type::with_modifier(function.result, modifier);
    let call = Expr::new(ExprKind::Call(FunctionCall::new(function, arguments)), result, position);
    Ok(if function.result == target.id { call } else { wrap(Conversion::Relabel, call, target.id) })
}

/// Returns the type of the elements of an array type, with its modifier and fields.
pub(crate) fn element_type(array: &Type) -> Option<Type> {
    array.element()
}

/// Returns the type of an array with elements of type `element`.
pub(crate) fn array_type(element: &Type, position: Position) -> Result<Type> {
    element.array().ok_or_else(|| {
        if element.domain().is_some() {
            return error_at(position, ErrorKind::NotSupported, "arrays of domains over arrays are not supported");
        }
        let message = format!("could not find array type for data type {}", element.name());
        error_at(position, ErrorKind::UndefinedObject, message)
    })
}

fn convert_elements(b: &mut Binder<'_>, array: Expr, target: &Type, context: CastContext) -> Result<Option<Expr>> {
    let position = array.position;
    let (Some(from), Some(to)) = (element_type(&array.ty), element_type(target)) else { return Ok(None) };
    let element = convert(b, Expr::new(ExprKind::Operand, from, position), &to, context)?;
    let map = |element| ExprKind::MapArray(Box::new(array), Box::new(element));
    Ok(element.map(map).map(|kind| Expr::new(kind, target.clone(), position)))
}

/// Converts a row value to another row type, field by field.
fn convert_fields(b: &mut Binder<'_>, mut record: Expr, target: &Type, context: CastContext) -> Result<Option<Expr>> {
    let position = record.position;
    let source = record.ty.clone();
    let (Some(from), Some(to)) = (&source.row, &target.row) else { return Ok(None) };
    if from.fields.len() != to.fields.len() {
        let amount = if from.fields.len() < to.fields.len() { "few" } else { "many" };
        return Err(cannot_cast(&source, target, position).detail(format!("Input has too {amount} columns.")));
    }
    let convert_field = |b: &mut Binder<'_>, index: usize, value: Expr| -> Result<Expr> {
        let from = &from.fields[index].ty;
        let to = &to.fields[index].ty;
        convert(b, value, to, context)?.ok_or_else(|| {
            let detail = format!("Cannot cast type {} to {} in column {}.", from.name(), to.name(), index + 1);
            cannot_cast(&source, target, position).detail(detail)
        })
    };
    let ExprKind::Row(fields) = &mut record.kind else {
        return map_fields(b, record, target, &convert_field).map(Some);
    };
    let fields = fields.drain(..).enumerate().map(|(index, value)| convert_field(b, index, value));
    Ok(Some(Expr::new(ExprKind::Row(fields.collect::<Result<_>>()?), target.clone(), position)))
}

/// Converts a row value to a row type that has the same fields in another order.
fn reorder_fields(b: &mut Binder<'_>, record: Expr, target: &Type) -> Result<Expr> {
    let fields = indirection::all_fields(b, &Expr::new(ExprKind::Operand, record.ty.clone(), record.position))?;
    map_fields(b, record, target, &|_, index, _| {
        let name = target.row.as_ref().and_then(|row| row.fields.get(index)).map(|field| &field.name);
        let field = fields.iter().find(|field| Some(&field.name) == name);
        field.map(|field| field.expr.clone()).ok_or_else(|| Error::internal("a partition lacks a column of its table"))
    })
}

/// Returns the row value of type `target` that `change` makes of each field of `record`. NULL stays NULL.
pub(super) fn map_fields(
    b: &mut Binder<'_>,
    record: Expr,
    target: &Type,
    change: &dyn Fn(&mut Binder<'_>, usize, Expr) -> Result<Expr>,
) -> Result<Expr> {
    let position = record.position;
    let operand = Expr::new(ExprKind::Operand, record.ty.clone(), position);
    let fields = indirection::all_fields(b, &operand)?.into_iter().enumerate();
    let fields = fields.map(|(index, field)| change(b, index, field.expr)).collect::<Result<_>>()?;
    let body = reference::unless_null(operand, Expr::new(ExprKind::Row(fields), target.clone(), position));
    Ok(Expr::new(ExprKind::Let(Box::new(record), Box::new(body)), target.clone(), position))
}

fn cannot_cast(source: &Type, target: &Type, position: Position) -> Error {
    // PostgreSQL 18 has casts between integers and `bytea`.
    let kind = match (source.id, target.id) {
        (TypeId::BYTEA, TypeId::INT2 | TypeId::INT4 | TypeId::INT8)
        | (TypeId::INT2 | TypeId::INT4 | TypeId::INT8, TypeId::BYTEA) => ErrorKind::NotSupported,
        _ => ErrorKind::CannotCoerce,
    };
    error_at(position, kind, format!("cannot cast type {} to {}", source.name(), target.name()))
}

/// Applies an explicit cast.
pub(crate) fn explicitly(b: &mut Binder<'_>, expr: Expr, target: &Type, position: Position) -> Result<Expr> {
    let source = expr.ty.clone();
    convert(b, expr, target, CastContext::Explicit)?.ok_or_else(|| cannot_cast(&source, target, position))
}

/// Applies an explicit cast to each expression that does not have its target type yet.
pub(crate) fn cast_all<'e, T: Into<Type>>(
    b: &mut Binder<'_>,
    casts: impl IntoIterator<Item = (&'e mut Expr, T)>,
) -> Result<()> {
    for (expr, target) in casts {
        let target: Type = target.into();
        let position = expr.position;
        *expr = match (expr.ty.id, target.id) {
            _ if expr.ty.is_same(&target) => continue,
            // The explicit cast would append the netmask to a host address.
            (TypeId::INET, TypeId::TEXT) => via_text(b, std::mem::take(expr), &target)?,
            _ => explicitly(b, std::mem::take(expr), &target, position)?,
        };
    }
    Ok(())
}

/// Converts `expr` to a type that was chosen for it, such as a common type. `construct` names the syntax in errors.
pub(crate) fn implicitly(b: &mut Binder<'_>, expr: Expr, target: impl Into<Type>, construct: &str) -> Result<Expr> {
    let source = expr.ty.clone();
    let target: Type = target.into();
    let position = expr.position;
    convert(b, expr, &target, CastContext::Implicit)?.ok_or_else(|| {
        let message = format!("{construct} could not convert type {} to {}", source.name(), target.name());
        error_at(position, ErrorKind::CannotCoerce, message)
    })
}

/// Converts the argument of a construct that requires a specific type.
pub(crate) fn to_required(b: &mut Binder<'_>, expr: Expr, target: TypeId, construct: &str) -> Result<Expr> {
    let source = expr.ty.clone();
    let position = expr.position;
    let expr =
        if lenient::is_string_parameter(b, &expr) { lenient::assignable(b, expr, &target.into())? } else { expr };
    convert(b, expr, &target.into(), CastContext::Assignment)?.ok_or_else(|| {
        let message = format!("argument of {construct} must be type {target}, not type {}", source.name());
        error_at(position, ErrorKind::DatatypeMismatch, message)
    })
}

pub(crate) fn to_boolean(b: &mut Binder<'_>, expr: Expr, construct: &str) -> Result<Expr> {
    to_required(b, expr, TypeId::BOOL, construct)
}

/// Gives an untyped literal or parameter the type `text`.
pub(crate) fn resolve_unknown(b: &mut Binder<'_>, expr: &mut Expr) -> Result<()> {
    if expr.ty.id == TypeId::UNKNOWN {
        annotations::conversion(b, expr, &TypeId::TEXT.into());
        *expr = give_type(b, std::mem::take(expr), &TypeId::TEXT.into())?;
    }
    Ok(())
}

/// Chooses the type that all `types` should be converted to. If two are in different categories, returns the type so
/// far and the index of the other.
pub(super) fn common_type<'a>(types: impl Iterator<Item = &'a Type> + Clone) -> Result<Type, (Type, usize)> {
    let first_domain = types.clone().next().filter(|first| first.domain().is_some());
    if let Some(domain) = first_domain.filter(|first| types.clone().all(|ty| ty.is_same(first))) {
        return Ok(domain.clone());
    }
    let mut typed = types.map(Type::base).enumerate().filter(|(_, ty)| ty.id != TypeId::UNKNOWN);
    let Some(mut chosen) = typed.next().map(|(_, first)| first.without_modifier()) else {
        return Ok(TypeId::TEXT.into());
    };
    let widens = |from: &Type, to: &Type| converts(from, to, CastContext::Implicit);
    for (index, next) in typed {
        if chosen.id.info().category != next.id.info().category {
            return Err((chosen, index));
        }
        if have_same_table(&chosen, next) {
            // The row type of a table is preferred to those of its partitions.
            if next.row.as_ref().is_some_and(|row| row.partition_of.is_none()) {
                chosen = next.clone();
            }
        } else if chosen.id == next.id && matches!(next.id, TypeId::RECORD | TypeId::RECORD_ARRAY) {
            // A row constructor can become a composite value. Other rows have at most their fields in common.
            if chosen.user.is_none() || (next.user.is_some() && !chosen.is_same(next)) {
                chosen = Type { row: next.row.clone().filter(|_| chosen.row == next.row), ..Type::from(next.id) };
            }
        } else if !chosen.id.info().preferred && widens(&chosen, next) && !widens(next, &chosen) {
            chosen = next.without_modifier();
        }
    }
    Ok(chosen)
}

/// Returns the common type, provided that all `types` convert to it implicitly.
pub(crate) fn reachable_type<'a>(mut types: impl Iterator<Item = &'a Type> + Clone) -> Option<Type> {
    common_type(types.clone()).ok().filter(|common| types.all(|ty| converts(ty, common, CastContext::Implicit)))
}

/// Converts the expressions to their common type, and returns it.
pub(crate) fn unify(b: &mut Binder<'_>, exprs: &mut [&mut Expr], construct: &str) -> Result<Type> {
    lenient::unify(b, exprs)?;
    let common = common_type(exprs.iter().map(|expr| &expr.ty)).map_err(|(chosen, index)| {
        let other = exprs[index].ty.base().name();
        let message = format!("{construct} types {} and {other} cannot be matched", chosen.name());
        error_at(exprs[index].position, ErrorKind::DatatypeMismatch, message)
    })?;
    for expr in exprs.iter_mut() {
        **expr = implicitly(b, std::mem::take(*expr), common.clone(), construct)?;
    }
    let modifier = exprs.first().map_or(NO_MODIFIER, |first| first.ty.modifier);
    let same_modifier = exprs.iter().all(|expr| expr.ty.modifier == modifier);
    Ok(if same_modifier { Type { modifier, ..common } } else { common })
}

/// Checks that values of the expression's type can be compared. `operator` is "an ordering" or "an equality".
pub(crate) fn check_comparable(ty: &Type, operator: &str, position: Position) -> Result<()> {
    if ty.id.is_ordered() || (ty.id.has_equality() && operator == "an equality") {
        return Ok(());
    }
    let message = format!("could not identify {operator} operator for type {}", ty.name());
    Err(error_at(position, ErrorKind::UndefinedFunction, message))
}
