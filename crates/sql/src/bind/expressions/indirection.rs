//! Subscripts and field selections.

use super::expr;
use crate::algebra::{Expr, ExprKind, Subscripts};
use crate::bind::binder::{Binder, error_at};
use crate::bind::calls::call;
use crate::bind::queries::query::Target;
use crate::bind::typing::coerce;
use crate::catalog::{CastContext, TypeId};
use crate::syntax::tree::{self, PathStep, Position};
use crate::types::{Field, MAX_DIMENSIONS, Type};
use atoll_model::{Error, ErrorKind, Result};

pub(crate) fn is_subscript(step: &PathStep) -> bool {
    matches!(step, PathStep::Index(_) | PathStep::Slice(..))
}

/// Splits a path into operations. Adjacent subscripts form one.
pub(crate) fn operations(path: &[PathStep]) -> impl Iterator<Item = &[PathStep]> {
    path.chunk_by(|first, second| is_subscript(first) && is_subscript(second))
}

pub(crate) fn misplaced_star(position: Position) -> Error {
    error_at(position, ErrorKind::NotSupported, "row expansion via \"*\" is not supported here")
}

/// Binds `base` followed by `path`.
pub(super) fn bind(b: &mut Binder<'_>, base: &tree::Expr, path: &[PathStep], position: Position) -> Result<Expr> {
    let base = expr::bind(b, base)?;
    b.nested(path.len(), |b| {
        operations(path).try_fold(base, |base, steps| match steps {
            [PathStep::Field(name)] => select_field(b, base, name, position),
            [PathStep::Index(index)] if base.ty.id == TypeId::NAME => {
                super::system_column::name_character(b, base, index)
            }
            [PathStep::Star] => Err(misplaced_star(position)),
            _ => {
                let (subscripts, ty) = subscripts(b, &base.ty, steps, position)?;
                Ok(Expr::new(ExprKind::Subscript(Box::new(base), subscripts), ty, position))
            }
        })
    })
}

fn fields(record: &Expr) -> Option<&[Field]> {
    record.ty.row.as_ref().filter(|_| record.ty.id == TypeId::RECORD).map(|row| row.fields.as_slice())
}

pub(crate) fn field_index(record: &Expr, name: &str) -> Option<usize> {
    fields(record)?.iter().position(|field| field.name == name)
}

/// Selects the field of `record` at an index that its type has.
pub(crate) fn field(mut record: Expr, index: usize) -> Expr {
    let ty = fields(&record).map_or(TypeId::UNKNOWN.into(), |fields| fields[index].ty.clone());
    let position = record.position;
    match &mut record.kind {
        ExprKind::Row(values) => values.swap_remove(index),

        _ => Expr::new(ExprKind::Field(Box::new(record), index), ty, position),
    }
}

fn select_field(b: &mut Binder<'_>, record: Expr, name: &str, position: Position) -> Result<Expr> {
    if let Some(index) = field_index(&record, name) {
        return Ok(field(record, index));
    }
    let ty = record.ty.without_modifier();
    as_function(b, record, name)?.ok_or_else(|| {
        if ty.id == TypeId::RECORD {
            let message = match ty.user {
                Some(_) => format!("column \"{name}\" not found in data type {ty}"),
                None => format!("could not identify column \"{name}\" in record data type"),
            };
            return error_at(position, ErrorKind::UndefinedColumn, message);
        }
        let message = format!("column notation .{name} applied to type {ty}, which is not a composite type");
        error_at(position, ErrorKind::WrongObjectType, message)
    })
}

/// Binds `value.name` as the call `name(value)`, if there is such a function.
pub(super) fn as_function(b: &mut Binder<'_>, value: Expr, name: &str) -> Result<Option<Expr>> {
    match call::apply(b, &call::plain(name, value.position), vec![value]) {
        Err(error) if matches!(error.kind(), ErrorKind::UndefinedFunction | ErrorKind::AmbiguousFunction) => Ok(None),
        result => result.map(Some),
    }
}

/// Expands `(record).*`.
pub(crate) fn all_fields(b: &mut Binder<'_>, record: &Expr) -> Result<Vec<Target>> {
    let fields = fields(record).ok_or_else(|| match record.ty.id {
        TypeId::RECORD => Error::new(ErrorKind::WrongObjectType, "record type has not been registered"),
        _ => Error::new(ErrorKind::WrongObjectType, format!("type {} is not composite", record.ty.name())),
    })?;
    let target = |(index, named): (usize, &Field)| {
        Ok(Target { name: named.name.clone(), expr: field(b.duplicate(record)?, index) })
    };
    fields.iter().enumerate().map(target).collect()
}

/// Binds the subscripts of a value of type `base`, and returns them with the type of the selected part.
pub(crate) fn subscripts(
    b: &mut Binder<'_>,
    base: &Type,
    steps: &[PathStep],
    position: Position,
) -> Result<(Subscripts, Type)> {
    let base = base.base();
    if let (TypeId::POINT | TypeId::LINE | TypeId::LSEG | TypeId::BOX, [PathStep::Index(index)]) = (base.id, steps) {
        let element = if matches!(base.id, TypeId::LSEG | TypeId::BOX) { TypeId::POINT } else { TypeId::FLOAT8 };
        return Ok((Subscripts::Element(vec![array_index(b, index)?]), element.into()));
    }
    if base.id == TypeId::HSTORE {
        let [PathStep::Index(key)] = steps else {
            return Err(error_at(position, ErrorKind::NotSupported, "hstore allows only one subscript"));
        };
        let key = expr::bind(b, key)?;
        return Ok((
            Subscripts::Element(vec![coerce::to_required(b, key, TypeId::TEXT, "subscript")?]),
            TypeId::TEXT.into(),
        ));
    }
    if base.id == TypeId::JSONB {
        let path = steps.iter().map(|step| jsonb_step(b, step, position)).collect::<Result<_>>()?;
        return Ok((Subscripts::Element(path), base.clone()));
    }
    let element = coerce::element_type(base).ok_or_else(|| {
        let message = format!("cannot subscript type {} because it does not support subscripting", base.name());
        error_at(position, ErrorKind::DatatypeMismatch, message)
    })?;
    if steps.len() > MAX_DIMENSIONS {
        let message =
            format!("number of array dimensions ({}) exceeds the maximum allowed ({MAX_DIMENSIONS})", steps.len());
        return Err(Error::new(ErrorKind::ProgramLimit, message));
    }
    let mut bounds = Vec::with_capacity(steps.len());
    for step in steps {
        let mut bound = |index: Option<&tree::Expr>| index.map(|index| array_index(b, index)).transpose();
        bounds.push(match step {
            PathStep::Slice(lower, upper) => (bound(lower.as_ref())?, bound(upper.as_ref())?),
            // Among slices, a single index means the range from 1 to it.
            PathStep::Index(index) => (Some(Expr::constant(1, TypeId::INT4)), bound(Some(index))?),
            PathStep::Field(_) | PathStep::Star => return Err(Error::internal("a field is used as a subscript")),
        });
    }
    Ok(if steps.iter().any(|step| matches!(step, PathStep::Slice(..))) {
        (Subscripts::Slice(bounds), base.clone())
    } else {
        (Subscripts::Element(bounds.into_iter().filter_map(|(_, index)| index).collect()), element)
    })
}

fn array_index(b: &mut Binder<'_>, index: &tree::Expr) -> Result<Expr> {
    let bound = expr::bind(b, index)?;
    coerce::convert(b, bound, &TypeId::INT4.into(), CastContext::Assignment)?
        .ok_or_else(|| error_at(index.position, ErrorKind::DatatypeMismatch, "array subscript must have type integer"))
}

fn jsonb_step(b: &mut Binder<'_>, step: &PathStep, position: Position) -> Result<Expr> {
    let PathStep::Index(index) = step else {
        return Err(error_at(position, ErrorKind::DatatypeMismatch, "jsonb subscript does not support slices"));
    };
    let step = expr::bind(b, index)?;
    let target = [TypeId::TEXT, TypeId::INT4].into_iter().find(|target| coerce::is_implicit(step.ty.id, *target));
    let target = target.ok_or_else(|| {
        error_at(index.position, ErrorKind::DatatypeMismatch, format!("subscript type {} is not supported", step.ty.id))
            .hint("jsonb subscript must be coercible to either integer or text.")
    })?;
    coerce::implicitly(b, step, target, "subscript")
}
