//! Array and row constructors, and the expansion of `*` in lists of expressions.

use super::{column_name, expr, indirection, reference};
use crate::algebra::{Conversion, Expr, ExprKind, FunctionCall};
use crate::bind::binder::{Binder, error_at};
use crate::bind::calls::call;
use crate::bind::lenient;
use crate::bind::queries::query::Target;
use crate::bind::typing::coerce;
use crate::catalog::TypeId;
use crate::syntax::tree::{self, ExprKind as Syntax, PathStep, Position};
use crate::types::{Array, Field, RowType, Type};
use atoll_model::{Error, ErrorKind, Result};
use std::sync::Arc;

/// The maximum number of columns in a result or a row value, as in PostgreSQL.
const MAX_COLUMNS: usize = 1664;
/// The maximum number of fields in a row type, including those of nested rows. Types can share their fields, so without
/// this limit a short statement could have a type of exponential size.
const MAX_NESTED_FIELDS: usize = 10 * MAX_COLUMNS;
const MAX_ROW_DEPTH: usize = 100;

/// Binds `ARRAY[…]`. If it is the operand of a cast to the array type `target`, each element is cast.
pub(super) fn array(
    b: &mut Binder<'_>,
    elements: &[tree::Expr],
    target: Option<&Type>,
    position: Position,
) -> Result<Expr> {
    let element = |element: &tree::Expr| match &element.kind {
        Syntax::Array(inner) => b.nested(1, |b| array(b, inner, target, element.position)),
        _ => expr::bind(b, element),
    };
    let mut elements = elements.iter().map(element).collect::<Result<Vec<_>>>()?;
    let nested = elements.iter().any(|element| element.ty.id.element().is_some());
    let ty = match target.map(Type::base) {
        Some(target) => {
            let ty = coerce::element_type(target).filter(|_| !nested).unwrap_or_else(|| target.clone());
            for element in &mut elements {
                *element = coerce::explicitly(b, std::mem::take(element), &ty, position)?;
            }
            ty
        }
        None if elements.is_empty() => {
            return lenient::empty_array(b, position).ok_or_else(|| {
                error_at(position, ErrorKind::IndeterminateDatatype, "cannot determine type of empty array")
                    .hint("Explicitly cast to the desired type, for example ARRAY[]::integer[].")
            });
        }
        None => coerce::unify(b, &mut elements.iter_mut().collect::<Vec<_>>(), "ARRAY")?,
    };
    let mut array = array_of(elements, if nested { ty.base().clone() } else { coerce::array_type(&ty, position)? });
    array.position = position;
    Ok(array)
}

/// Binds `ARRAY[…]` as the operand of a cast to `int2vector` or `oidvector`. The value is read from the text of the
/// elements, which rejects a NULL among them.
pub(super) fn vector(b: &mut Binder<'_>, elements: &[tree::Expr], target: TypeId, position: Position) -> Result<Expr> {
    let element_type = Type::from(if target == TypeId::OIDVECTOR { TypeId::OID } else { TypeId::INT2 });
    let mut values = Vec::with_capacity(elements.len());
    for element in elements {
        let value = expr::bind(b, element)?;
        values.push(coerce::explicitly(b, value, &element_type, position)?);
    }
    let mut arguments = vec![array_of(values, coerce::array_type(&element_type, position)?)];
    arguments.extend([" ", "NULL"].map(|text| Expr::constant(text, TypeId::TEXT)));
    let join = call::built_in("array_to_string", &[TypeId::ANYARRAY, TypeId::TEXT, TypeId::TEXT])?;
    let text = Expr::new(ExprKind::Call(FunctionCall::new(join, arguments)), TypeId::TEXT, position);
    Ok(coerce::wrap(Conversion::ViaText, text, target))
}

/// Returns an array of converted elements. If all are constants, so is the array.
pub(crate) fn array_of(elements: Vec<Expr>, ty: Type) -> Expr {
    let constant = |element: &Expr| match &element.kind {
        ExprKind::Constant(value) if element.ty.id != ty.id => Some(value.clone()),
        _ => None,
    };
    match (elements.iter().map(constant).collect(), ty.id.element()) {
        (Some(values), Some(element_type)) => Expr::constant(Array::from_elements(element_type, values), ty),
        _ => Expr::new(ExprKind::Array(elements), ty, Position::default()),
    }
}

pub(super) fn row(b: &mut Binder<'_>, fields: &[tree::Expr], position: Position) -> Result<Expr> {
    row_of(expand_list(b, fields)?, position)
}

/// Returns a row value whose fields are named `f1`, `f2` and so on.
pub(crate) fn row_of(fields: Vec<Expr>, position: Position) -> Result<Expr> {
    let named = fields.into_iter().zip(1..).map(|(expr, n): (Expr, u32)| Target { name: format!("f{n}").into(), expr });
    named_row(named.collect(), position)
}

pub(super) fn named_row(fields: Vec<Target>, position: Position) -> Result<Expr> {
    check_width(fields.len(), "ROW expressions")?;
    let (fields, values) = fields
        .into_iter()
        .map(|Target { name, expr }| {
            // A row value stores an untyped literal as text.
            let ty = if expr.ty.id == TypeId::UNKNOWN { TypeId::TEXT.into() } else { expr.ty.clone() };
            (Field { name, ty }, expr)
        })
        .unzip();
    let row = RowType::new(fields);
    if !fits(&row, MAX_ROW_DEPTH, &mut { MAX_NESTED_FIELDS }) {
        return Err(error_at(position, ErrorKind::StatementTooComplex, "row value has too many nested fields"));
    }
    Ok(Expr::new(ExprKind::Row(values), Type::record(Arc::new(row)), position))
}

fn fits(row: &RowType, depth: usize, remaining: &mut usize) -> bool {
    let Some(rest) = remaining.checked_sub(row.fields.len()).filter(|_| depth > 0) else { return false };
    *remaining = rest;
    row.fields.iter().filter_map(|field| field.ty.row.as_ref()).all(|inner| fits(inner, depth - 1, remaining))
}

pub(crate) fn check_width(columns: usize, what: &str) -> Result<()> {
    if columns > MAX_COLUMNS {
        return Err(Error::new(ErrorKind::TooManyColumns, format!("{what} can have at most {MAX_COLUMNS} entries")));
    }
    Ok(())
}

/// Returns the columns that `expr` stands for, if it ends in `*`.
pub(crate) fn expand_star(b: &mut Binder<'_>, expr: &tree::Expr) -> Result<Option<Vec<Target>>> {
    match &expr.kind {
        Syntax::Star(qualifiers) => reference::star(b, qualifiers, expr.position).map(Some),
        Syntax::Indirection { base, path } => match path.split_last() {
            Some((PathStep::Star, path)) => {
                let record = indirection::bind(b, base, path, expr.position)?;
                indirection::all_fields(b, &record).map(Some)
            }
            _ => Ok(None),
        },
        _ => Ok(None),
    }
}

/// Binds a list of expressions in which `*` is expanded.
pub(crate) fn expand_list(b: &mut Binder<'_>, list: &[tree::Expr]) -> Result<Vec<Expr>> {
    let mut bound = Vec::with_capacity(list.len());
    for item in list {
        match expand_star(b, item)? {
            Some(columns) => bound.extend(columns.into_iter().map(|column| column.expr)),
            None => bound.push(expr::bind(b, item)?),
        }
        check_width(bound.len(), "ROW expressions")?;
    }
    Ok(bound)
}

/// Binds a select list or RETURNING.
pub(crate) fn target_list(b: &mut Binder<'_>, list: &[tree::Target]) -> Result<Vec<Target>> {
    let mut targets = Vec::with_capacity(list.len());
    for tree::Target { expr, alias } in list {
        match expand_star(b, expr)? {
            Some(columns) => targets.extend(columns),
            None => {
                let bound = expr::bind(b, expr)?;
                let name = alias.clone().unwrap_or_else(|| column_name::of(b, expr, &bound));
                targets.push(Target { name, expr: bound });
            }
        }
        check_width(targets.len(), "target lists")?;
    }
    Ok(targets)
}
