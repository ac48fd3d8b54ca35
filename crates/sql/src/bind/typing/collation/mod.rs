//! COLLATE, and the pass that applies collations to a bound plan.
//!
//! Invariant: after [`apply`], a plan has no collations. It compares collation keys bytewise where a collation applies,
//! so executors, indexes and sites need not know about them.

mod derive;
mod derived;
mod marker;
mod operators;

use super::{coerce, type_name};
use crate::algebra::{Expr, Relation};
use crate::bind::binder::{Binder, error_at};
use crate::bind::{Schema, lenient};
use crate::catalog::TypeId;
use crate::syntax::tree::QualifiedName;
use crate::types::Collation;
use atoll_model::{ErrorKind, Result};
use marker::{MARKER, wrap};

/// Resolves a COLLATE clause on a value of type `ty`.
pub(crate) fn resolve(schema: &dyn Schema, name: &QualifiedName, ty: TypeId) -> Result<Collation> {
    if !ty.info().collatable && ty != TypeId::UNKNOWN {
        let message = format!("collations are not supported by type {ty}");
        return Err(error_at(name.position, ErrorKind::DatatypeMismatch, message));
    }
    let standard = if lenient::is_bytewise_collation(schema, &name.name) { "C" } else { name.name.as_str() };
    let mut found = if type_name::is_built_in(schema, name)? { Collation::named(standard) } else { None };
    for entry in name.qualifiers.last().map_or(schema.search_path(), std::slice::from_ref) {
        found = found.or(schema.collation(entry, &name.name)?);
    }
    if found.as_ref().is_some_and(Collation::is_default) {
        found = schema.default_collation().or(found);
    }
    found
        .ok_or_else(|| Collation::undefined(&type_name::dotted(&name.qualifiers, &name.name)).position(name.position.0))
}

/// Checks the COLLATE clause in the column definition list of a function.
pub(crate) fn check_default(schema: &dyn Schema, name: &QualifiedName, ty: TypeId) -> Result<()> {
    let own = resolve(schema, name, ty)?;
    if schema.default_collation().map_or(own.is_plain(), |default| default.locale == own.locale) {
        return Ok(());
    }
    Err(error_at(
        name.position,
        ErrorKind::NotSupported,
        "only the default collation is supported in a column definition list",
    ))
}

/// Binds `operand COLLATE name`. An untyped operand still gets its type from the context.
pub(crate) fn bind(b: &mut Binder<'_>, mut operand: Expr, name: &QualifiedName) -> Result<Expr> {
    let mut collation = resolve(b.schema, name, operand.ty.id)?;
    if b.reports_collations && collation == Collation::bytewise() {
        // `resolve` can replace `POSIX` with `C`.
        collation = Collation::named(&name.name).unwrap_or(collation);
    }
    if collation.is_plain() && !is_used(b) {
        return Ok(operand);
    }
    if b.is_row_expression {
        coerce::resolve_unknown(b, &mut operand)?;
    }
    assign(b, operand, collation)
}

/// Makes a string compare bytewise, whatever its collation is.
pub(crate) fn bytewise(b: &mut Binder<'_>, operand: Expr) -> Result<Expr> {
    if is_used(b) { assign(b, operand, Collation::bytewise()) } else { Ok(operand) }
}

/// Gives a value a collation.
pub(crate) fn assign(b: &mut Binder<'_>, mut operand: Expr, collation: Collation) -> Result<Expr> {
    let index = b.collations.iter().position(|other| *other == collation).unwrap_or_else(|| {
        b.collations.push(collation);
        b.collations.len() - 1
    });
    wrap(&mut operand, MARKER, vec![Expr::constant(index as i32, TypeId::INT4)]).map(|()| operand)
}

/// Returns true if the statement so far reports collations or names one that is not plain, or if the database, a
/// column or a variable has one.
fn is_used(b: &Binder<'_>) -> bool {
    let mut columns = b.accesses.iter().flat_map(|access| &access.table.columns);
    let matters = |collation: &Option<Collation>| collation.as_ref().is_some_and(|own| !own.is_plain());
    !b.collations.is_empty()
        || b.reports_collations
        || b.schema.default_collation().is_some()
        || b.schema.variables().is_some_and(|variables| variables.collations().iter().any(matters))
        || b.variables.iter().flat_map(|variable| &variable.ty.row).any(|row| !row.collations.is_empty())
        || b.schema.has_collated_columns()
        || columns.any(|column| matters(&column.collation))
}

/// Derives the collation of each operation of a plan, and makes the operation follow it. Returns the collations of the
/// output columns, or an empty list if none can have one.
pub(crate) fn apply(b: &mut Binder<'_>, root: &mut Relation) -> Result<Vec<Option<Collation>>> {
    if !is_used(b) {
        return Ok(Vec::new());
    }
    let mut deriver = derive::Deriver::new(b);
    deriver.relation(root)?;
    root.columns().into_iter().map(|column| Ok(deriver.column(column)?.declared().cloned())).collect()
}
