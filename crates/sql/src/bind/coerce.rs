//! Conversions between types, and the choice of a common type for several expressions.
//!
//! Invariant: only a literal or a parameter has the type `unknown`. Converting it gives it a type and adds no node.

use super::binder::{Binder, error_at, located};
use super::{call, lenient, type_name};
use crate::algebra::{Conversion, Expr, ExprKind, FunctionCall};
use crate::catalog::{self, CastContext, CastMethod, Category, TypeId};
use crate::syntax::tree::Position;
use crate::types::{Datum, NO_MODIFIER, RowType, Type};
use atoll_model::{Error, ErrorKind, Result};

/// The way from one type to another.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Path {
    Cast(CastMethod),
    /// Both types are arrays, and each element is converted.
    Elements,
}

/// Finds the conversion between two different types.
pub(super) fn path(source: TypeId, target: TypeId, context: CastContext) -> Option<Path> {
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
pub(super) fn is_implicit(source: TypeId, target: TypeId) -> bool {
    source == target || source == TypeId::UNKNOWN || path(source, target, CastContext::Implicit).is_some()
}

/// Converts `expr` to `target` and applies the target's modifier. Returns `None` if `context` has no such conversion.
pub(super) fn convert(b: &mut Binder<'_>, expr: Expr, target: &Type, context: CastContext) -> Result<Option<Expr>> {
    let (source, position) = (expr.ty.id, expr.position);
    let converted = if source == TypeId::UNKNOWN {
        Some(give_type(b, expr, target).map_err(located(position))?)
    } else if source != target.id {
        match path(source, target.id, context) {
            Some(Path::Cast(method)) => Some(cast(b, expr, target, method, context)?),
            Some(Path::Elements) => convert_elements(b, expr, target, context)?,
            None => lenient::cast_method(b, source, target.id)
                .map(|method| cast(b, expr, target, method, context))
                .transpose()?,
        }
    } else {
        match &target.row {
            Some(row) if expr.ty.row != target.row && source == TypeId::RECORD => {
                convert_fields(b, expr, row, context)?
            }
            Some(_) if expr.ty.row != target.row => convert_elements(b, expr, target, context)?,
            _ => Some(expr),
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

fn wrap(conversion: Conversion, expr: Expr, ty: impl Into<Type>) -> Expr {
    let position = expr.position;
    Expr::new(ExprKind::Convert(conversion, Box::new(expr)), ty, position)
}

fn without_modifier(ty: &Type) -> Type {
    Type { modifier: NO_MODIFIER, ..ty.clone() }
}

/// Returns true for `regclass` and the other types whose values name an object.
fn names_object(ty: TypeId) -> bool {
    ty.info().category == Category::NUMERIC && ty.info().name.starts_with("reg")
}

/// Returns true if the value of a literal depends on the current time. It is then read again by each execution.
fn is_relative_time(text: &str, ty: TypeId) -> bool {
    let has_word = |word| text.split(|c: char| !c.is_ascii_alphabetic()).any(|part| part.eq_ignore_ascii_case(word));
    match ty.element().unwrap_or(ty) {
        // The offset of a zone depends on the date.
        TypeId::TIMETZ => true,
        TypeId::DATE | TypeId::TIME | TypeId::TIMESTAMP | TypeId::TIMESTAMPTZ => {
            ["now", "today", "tomorrow", "yesterday"].into_iter().any(has_word)
        }
        _ => false,
    }
}

/// Gives an untyped literal or parameter the type `target`.
fn give_type(b: &mut Binder<'_>, expr: Expr, target: &Type) -> Result<Expr> {
    type_name::check_supported(target)?;
    let mut ty = without_modifier(target);
    let kind = match &expr.kind {
        ExprKind::Constant(Datum::Text(_)) | ExprKind::Parameter(_) if names_object(ty.id) => {
            let name = give_type(b, expr, &TypeId::TEXT.into())?;
            return find_object(b, name, ty.id);
        }
        ExprKind::Constant(Datum::Text(_)) | ExprKind::Parameter(_) if ty.id.element().is_some_and(names_object) => {
            let position = expr.position;
            let names = give_type(b, expr, &TypeId::TEXT_ARRAY.into())?;
            return explicitly(b, names, &ty, position);
        }
        ExprKind::Constant(Datum::Text(text)) => {
            // The fields of an interval type decide what a number without a unit means.
            if ty.id == TypeId::INTERVAL {
                ty = target.clone();
            }
            let value = Datum::parse(text, &ty, b.settings)?;
            if is_relative_time(text, ty.id) {
                let text = Expr::constant(text.clone(), TypeId::TEXT);
                ExprKind::Convert(Conversion::ViaText, Box::new(text))
            } else {
                ExprKind::Constant(value)
            }
        }
        ExprKind::Constant(_) => ExprKind::Constant(Datum::Null),
        ExprKind::Parameter(index) => match b.parameters.infer(*index, ty.id) {
            Ok(()) => ExprKind::Parameter(*index),
            Err(error) => return lenient::second_use(b, &expr, &ty)?.ok_or(error),
        },
        _ => return Err(Error::internal("an expression that is not a literal has no type")),
    };
    Ok(Expr::new(kind, ty, expr.position))
}

/// Looks up the object with the name or OID that `name` prints as. The session does that at execution.
fn find_object(b: &Binder<'_>, name: Expr, ty: TypeId) -> Result<Expr> {
    let position = name.position;
    let function = call::built_in(&format!("{}in", ty.info().name), &[TypeId::CSTRING])?;
    call::check_implemented(b, function, position)?;
    let argument = wrap(Conversion::ViaText, name, TypeId::CSTRING);
    Ok(Expr::new(ExprKind::Call(FunctionCall::new(function, vec![argument])), ty, position))
}

fn cast(b: &Binder<'_>, expr: Expr, target: &Type, method: CastMethod, context: CastContext) -> Result<Expr> {
    let position = expr.position;
    type_name::check_supported(target).map_err(located(position))?;
    if names_object(target.id) {
        return find_object(b, expr, target.id);
    }
    let function = match method {
        CastMethod::Function(function) => function,
        CastMethod::Relabel => return Ok(wrap(Conversion::Relabel, expr, target.id)),
        CastMethod::ViaText => return Ok(wrap(Conversion::ViaText, expr, without_modifier(target))),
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
pub(super) fn element_type(array: &Type) -> Option<Type> {
    array.id.element().map(|id| Type { id, ..array.clone() })
}

/// Returns the type of an array with elements of type `element`.
pub(super) fn array_type(element: &Type, position: Position) -> Result<Type> {
    let id = element.id.array().ok_or_else(|| {
        let message = format!("could not find array type for data type {}", element.id);
        error_at(position, ErrorKind::UndefinedObject, message)
    })?;
    Ok(Type { id, ..element.clone() })
}

fn convert_elements(b: &mut Binder<'_>, array: Expr, target: &Type, context: CastContext) -> Result<Option<Expr>> {
    let position = array.position;
    let (Some(from), Some(to)) = (element_type(&array.ty), element_type(target)) else { return Ok(None) };
    let element = convert(b, Expr::new(ExprKind::Operand, from, position), &to, context)?;
    let map = |element| ExprKind::MapArray(Box::new(array), Box::new(element));
    Ok(element.map(map).map(|kind| Expr::new(kind, target.clone(), position)))
}

/// Converts a row value to the row type of a table, field by field.
fn convert_fields(
    b: &mut Binder<'_>,
    mut record: Expr,
    target: &std::sync::Arc<RowType>,
    context: CastContext,
) -> Result<Option<Expr>> {
    let (position, ty) = (record.position, Type::record(target.clone()));
    let operand = Expr::new(ExprKind::Operand, record.ty.clone(), position);
    let (fields, is_constructor) = match (&mut record.kind, &record.ty.row) {
        (ExprKind::Row(fields), _) => (std::mem::take(fields), true),
        (_, Some(row)) => {
            let field = |(index, field): (usize, &crate::types::Field)| {
                Expr::new(ExprKind::Field(Box::new(operand.clone()), index), field.ty.clone(), position)
            };
            (row.fields.iter().enumerate().map(field).collect(), false)
        }
        _ => return Ok(None),
    };
    if fields.len() != target.fields.len() {
        return Ok(None);
    }
    let converted = fields.into_iter().zip(&target.fields).map(|(field, to)| convert(b, field, &to.ty, context));
    let Some(fields) = converted.collect::<Result<Option<Vec<_>>>>()? else { return Ok(None) };
    let row = Expr::new(ExprKind::Row(fields), ty.clone(), position);
    if is_constructor {
        return Ok(Some(row));
    }
    let body = super::reference::unless_null(operand, row);
    Ok(Some(Expr::new(ExprKind::Let(Box::new(record), Box::new(body)), ty, position)))
}

/// Applies an explicit cast.
pub(super) fn explicitly(b: &mut Binder<'_>, expr: Expr, target: &Type, position: Position) -> Result<Expr> {
    let source = expr.ty.id;
    convert(b, expr, target, CastContext::Explicit)?.ok_or_else(|| {
        error_at(position, ErrorKind::CannotCoerce, format!("cannot cast type {source} to {}", target.id))
    })
}

/// Applies an explicit cast to each expression that does not have its target type yet.
pub(super) fn cast_all<'e>(b: &mut Binder<'_>, casts: impl IntoIterator<Item = (&'e mut Expr, TypeId)>) -> Result<()> {
    for (expr, target) in casts.into_iter().filter(|(expr, target)| expr.ty.id != *target) {
        let position = expr.position;
        *expr = match (expr.ty.id, target) {
            // The explicit cast would append the netmask to a host address.
            (TypeId::INET, TypeId::TEXT) => wrap(Conversion::ViaText, std::mem::take(expr), target),
            _ => explicitly(b, std::mem::take(expr), &target.into(), position)?,
        };
    }
    Ok(())
}

/// Converts `expr` to a type that was chosen for it, such as a common type. `construct` names the syntax in errors.
pub(super) fn implicitly(b: &mut Binder<'_>, expr: Expr, target: TypeId, construct: &str) -> Result<Expr> {
    let (source, position) = (expr.ty.id, expr.position);
    convert(b, expr, &target.into(), CastContext::Implicit)?.ok_or_else(|| {
        error_at(position, ErrorKind::CannotCoerce, format!("{construct} could not convert type {source} to {target}"))
    })
}

/// Converts the argument of a construct that requires a specific type.
pub(super) fn to_required(b: &mut Binder<'_>, expr: Expr, target: TypeId, construct: &str) -> Result<Expr> {
    let (source, position) = (expr.ty.id, expr.position);
    let expr = if lenient::is_string_parameter(b, &expr) { lenient::assignable(b, expr, target)? } else { expr };
    convert(b, expr, &target.into(), CastContext::Assignment)?.ok_or_else(|| {
        let message = format!("argument of {construct} must be type {target}, not type {source}");
        error_at(position, ErrorKind::DatatypeMismatch, message)
    })
}

pub(super) fn to_boolean(b: &mut Binder<'_>, expr: Expr, construct: &str) -> Result<Expr> {
    to_required(b, expr, TypeId::BOOL, construct)
}

/// Gives an untyped literal or parameter the type `text`.
pub(super) fn resolve_unknown(b: &mut Binder<'_>, expr: &mut Expr) -> Result<()> {
    if expr.ty.id == TypeId::UNKNOWN {
        *expr = give_type(b, std::mem::take(expr), &TypeId::TEXT.into())?;
    }
    Ok(())
}

/// Chooses the type that all `types` should be converted to. If two are in different categories, returns the type so
/// far and the index of the other.
pub(super) fn common_type(types: impl IntoIterator<Item = TypeId>) -> Result<TypeId, (TypeId, usize)> {
    let mut chosen = TypeId::UNKNOWN;
    for (index, next) in types.into_iter().enumerate() {
        if next == TypeId::UNKNOWN || next == chosen {
            continue;
        }
        if chosen != TypeId::UNKNOWN && chosen.info().category != next.info().category {
            return Err((chosen, index));
        }
        if chosen == TypeId::UNKNOWN
            || (!chosen.info().preferred && is_implicit(chosen, next) && !is_implicit(next, chosen))
        {
            chosen = next;
        }
    }
    Ok(if chosen == TypeId::UNKNOWN { TypeId::TEXT } else { chosen })
}

/// Converts the expressions to their common type, and returns it.
pub(super) fn unify(b: &mut Binder<'_>, exprs: &mut [&mut Expr], construct: &str) -> Result<Type> {
    lenient::unify(b, exprs)?;
    let id = common_type(exprs.iter().map(|expr| expr.ty.id)).map_err(|(chosen, index)| {
        let message = format!("{construct} types {chosen} and {} cannot be matched", exprs[index].ty.id);
        error_at(exprs[index].position, ErrorKind::DatatypeMismatch, message)
    })?;
    let row = common_row(exprs.iter().map(|expr| &expr.ty));
    for expr in exprs.iter_mut() {
        **expr = match expr.ty.id {
            TypeId::UNKNOWN => explicitly(
                b,
                std::mem::take(*expr),
                &Type { id, modifier: NO_MODIFIER, row: row.clone() },
                expr.position,
            )?,
            _ => implicitly(b, std::mem::take(*expr), id, construct)?,
        };
    }
    let modifier = exprs.first().map_or(NO_MODIFIER, |first| first.ty.modifier);
    let same_modifier = exprs.iter().all(|expr| expr.ty.modifier == modifier);
    Ok(Type { id, modifier: if same_modifier { modifier } else { NO_MODIFIER }, row })
}

/// Returns the fields that all typed values share, if they are row values or arrays of them.
pub(super) fn common_row<'a>(types: impl Iterator<Item = &'a Type>) -> Option<std::sync::Arc<RowType>> {
    let mut rows = types.filter(|ty| ty.id != TypeId::UNKNOWN).map(|ty| &ty.row);
    let first = rows.next()?;
    if rows.all(|row| row == first) { first.clone() } else { None }
}

/// Checks that values of the expression's type can be compared. `operator` is "an ordering" or "an equality".
pub(super) fn check_comparable(ty: &Type, operator: &str, position: Position) -> Result<()> {
    if ty.id.is_ordered() {
        return Ok(());
    }
    let message = format!("could not identify {operator} operator for type {}", ty.id);
    Err(error_at(position, ErrorKind::UndefinedFunction, message))
}
