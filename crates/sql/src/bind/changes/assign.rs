//! Storing values in columns: assignment casts, subscripts on the target, and the SET clause.

use super::target_table::TargetTable;
use crate::algebra::{Assignments, Column, ColumnDefault, ColumnId, Expr, ExprKind, Subscripts};
use crate::bind::binder::{Binder, error_at};
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::{constructor, expr, indirection, subquery};
use crate::bind::lenient;
use crate::bind::typing::{coerce, domain};
use crate::catalog::{CastContext, TypeId};
use crate::syntax::tree::{self, Assignment, ExprKind as Syntax, PathStep, TargetColumn};
use crate::types::Type;
use atoll_model::{Error, ErrorKind, Result};

/// The value for a column. `None` stands for DEFAULT.
pub(crate) type Value = Option<Expr>;

/// Binds a list of values in which `*` is expanded and DEFAULT is allowed.
pub(super) fn values(b: &mut Binder<'_>, list: &[tree::Expr]) -> Result<Vec<Value>> {
    let mut values = Vec::with_capacity(list.len());
    for item in list {
        match constructor::expand_star(b, item)? {
            Some(columns) => values.extend(columns.into_iter().map(|column| Some(column.expr))),
            None => values.push(value(b, item)?),
        }
    }
    Ok(values)
}

fn value(b: &mut Binder<'_>, syntax: &tree::Expr) -> Result<Value> {
    if syntax.kind == Syntax::Default { Ok(None) } else { expr::bind(b, syntax).map(Some) }
}

/// Converts a value for storage in a column.
pub(crate) fn to_column(b: &mut Binder<'_>, value: Expr, name: &str, ty: &Type) -> Result<Expr> {
    let converted = convert(b, value, ty, |source| {
        format!("column \"{name}\" is of type {} but expression is of type {source}", ty.name())
    });
    // postgres.js prepares a statement again after an error of this routine, because the column may have changed.
    converted.map_err(|error| match error.kind() {
        ErrorKind::DatatypeMismatch => error.routine("transformAssignedExpr"),
        _ => error,
    })
}

/// Converts an argument of EXECUTE for the parameter `$number`.
pub(crate) fn to_parameter(b: &mut Binder<'_>, value: Expr, number: usize, ty: &Type) -> Result<Expr> {
    convert(b, value, ty, |source| {
        format!("parameter ${number} of type {source} cannot be coerced to the expected type {}", ty.name())
    })
}

fn convert(b: &mut Binder<'_>, value: Expr, ty: &Type, mismatch: impl FnOnce(String) -> String) -> Result<Expr> {
    let source = value.ty.clone();
    let position = value.position;
    let value = lenient::assignable(b, value, ty)?;
    coerce::convert(b, value, ty, CastContext::Assignment)?.ok_or_else(|| {
        error_at(position, ErrorKind::DatatypeMismatch, mismatch(source.name()))
            .hint("You will need to rewrite or cast the expression.")
    })
}

/// A part of a value that can be assigned.
enum Part {
    Field(usize),
    Elements(Subscripts),
}

/// Binds the path of `target`. Returns each step with the type of the part that it selects.
fn parts(b: &mut Binder<'_>, target: &TargetColumn, column: &Column) -> Result<Vec<(Part, Type)>> {
    let position = target.name.position;
    let name = &column.name;
    let mut parts = Vec::<(Part, Type)>::new();
    for steps in indirection::operations(&target.path) {
        let ty = parts.last().map_or(&column.ty, |(_, ty)| ty);
        let part = match steps {
            [PathStep::Field(field)] => {
                let error = |kind, reason: String| {
                    let message = format!("cannot assign to field \"{field}\" of column \"{name}\" because {reason}");
                    error_at(position, kind, message)
                };
                let row = ty.row.as_ref().filter(|_| ty.id == TypeId::RECORD).ok_or_else(|| {
                    error(ErrorKind::DatatypeMismatch, format!("its type {} is not a composite type", ty.name()))
                })?;
                let index = row.fields.iter().position(|own| own.name == *field).ok_or_else(|| {
                    error(ErrorKind::UndefinedColumn, format!("there is no such column in data type {ty}"))
                })?;
                (Part::Field(index), row.fields[index].ty.clone())
            }
            [PathStep::Star] => return Err(indirection::misplaced_star(position)),
            _ => indirection::subscripts(b, ty, steps, position).map(|(list, ty)| (Part::Elements(list), ty))?,
        };
        parts.push(part);
    }
    Ok(parts)
}

/// Converts a value for the part of `column` that `target` selects.
pub(super) fn to_part(b: &mut Binder<'_>, target: &TargetColumn, column: &Column, value: Expr) -> Result<Expr> {
    let parts = parts(b, target, column)?;
    to_column(b, value, &column.name, parts.last().map_or(&column.ty, |(_, ty)| ty))
}

/// Returns the new value of `column` after `value` is assigned to `target`. `base` is its value before.
pub(super) fn store(
    b: &mut Binder<'_>,
    target: &TargetColumn,
    column: &Column,
    base: Expr,
    value: Expr,
) -> Result<Expr> {
    let parts = parts(b, target, column)?;
    let value = to_column(b, value, &column.name, parts.last().map_or(&column.ty, |(_, ty)| ty))?;
    // After several assignments to its parts, only the final value must satisfy the column's domain.
    replace(b, domain::unenforced(base), &column.ty, &parts, value)
}

/// Returns `whole`, a value of type `ty`, with `value` in the place that `parts` select.
fn replace(b: &mut Binder<'_>, whole: Expr, ty: &Type, parts: &[(Part, Type)], value: Expr) -> Result<Expr> {
    let Some(((part, part_type), rest)) = parts.split_first() else { return Ok(value) };
    let position = value.position;
    let node = |kind| Box::new(Expr::new(kind, ty.base().clone(), position));
    let kind = match part {
        Part::Elements(list) if rest.is_empty() => ExprKind::Assign(Box::new(whole), list.clone(), Box::new(value)),
        Part::Elements(list) => {
            let old =
                Expr::new(ExprKind::Subscript(node(ExprKind::Operand), list.clone()), part_type.clone(), position);
            let new = Box::new(replace(b, old, part_type, rest, value)?);
            ExprKind::Let(Box::new(whole), node(ExprKind::Assign(node(ExprKind::Operand), list.clone(), new)))
        }
        Part::Field(index) => {
            let fields = indirection::all_fields(b, &node(ExprKind::Operand))?;
            let mut fields: Vec<Expr> = fields.into_iter().map(|field| field.expr).collect();
            fields[*index] = replace(b, std::mem::take(&mut fields[*index]), part_type, rest, value)?;
            ExprKind::Let(Box::new(whole), node(ExprKind::Row(fields)))
        }
    };
    domain::enforce(b, *node(kind), ty)
}

/// Returns the error for a value that is given for a generated column.
pub(super) fn generated_always(column: &Column, message: String) -> Error {
    let kind = match column.default {
        Some(ColumnDefault::Identity { .. }) => "an identity column defined as GENERATED ALWAYS",
        _ => "a generated column",
    };
    Error::new(ErrorKind::GeneratedAlways, message).detail(format!("Column \"{}\" is {kind}.", column.name))
}

/// Checks that DEFAULT is assigned to a whole column.
pub(super) fn check_default(target: &TargetColumn) -> Result<()> {
    let Some(step) = target.path.first() else { return Ok(()) };
    let part = if matches!(step, PathStep::Field(_)) { "a subfield" } else { "an array element" };
    Err(error_at(target.name.position, ErrorKind::NotSupported, format!("cannot set {part} to DEFAULT")))
}

/// Binds a SET clause. `old_row` has the columns of the row before the update.
pub(super) fn assignments(
    b: &mut Binder<'_>,
    table: &TargetTable,
    list: &[Assignment],
    old_row: &[ColumnId],
) -> Result<Assignments> {
    let mut set = SetClause { table, old_row, bound: Assignments::default(), whole: Vec::new() };
    clause::within(b, Clause::Update, |b| {
        b.nested(list.len(), |b| {
            list.iter().try_for_each(|assignment| match assignment {
                Assignment::Single(target, syntax) => {
                    let value = value(b, syntax)?;
                    set.assign(b, target, value)
                }
                Assignment::Multiple(targets, source) => {
                    let values = set.row_values(b, source)?;
                    if values.len() != targets.len() {
                        let message = "number of columns does not match number of values";
                        return Err(error_at(source.position, ErrorKind::Syntax, message));
                    }
                    targets.iter().zip(values).try_for_each(|(target, value)| set.assign(b, target, value))
                }
            })
        })
    })?;
    let updated = set.bound.values.iter().map(|(index, _)| *index);
    b.accesses[table.access].update.get_or_insert_default().extend(updated);
    // Volatile functions are called in the order of the table's columns, as in PostgreSQL.
    set.bound.values.sort_by_key(|(index, _)| *index);
    Ok(set.bound)
}

struct SetClause<'a> {
    table: &'a TargetTable,
    old_row: &'a [ColumnId],
    bound: Assignments,
    /// The columns that have been assigned as a whole.
    whole: Vec<usize>,
}

impl SetClause<'_> {
    /// Binds the source of `SET (a, b) = source`.
    fn row_values(&mut self, b: &mut Binder<'_>, source: &tree::Expr) -> Result<Vec<Value>> {
        match &source.kind {
            Syntax::Row { fields, .. } => values(b, fields),
            Syntax::Subquery(query) => {
                let row = subquery::row(b, query, source.position)?;
                let column = b.new_column(row.ty.clone());
                self.bound.shared.push((column, row));
                let fields = indirection::all_fields(b, &b.columns.reference(column, source.position))?;
                Ok(fields.into_iter().map(|field| Some(field.expr)).collect())
            }
            _ => {
                let message = "source for a multiple-column UPDATE item must be a sub-SELECT or ROW() expression";
                Err(error_at(source.position, ErrorKind::NotSupported, message))
            }
        }
    }

    fn assign(&mut self, b: &mut Binder<'_>, target: &TargetColumn, value: Value) -> Result<()> {
        let index = self.table.column_index(&target.name)?;
        let column = &self.table.table.columns[index];
        let earlier = self.bound.values.extract_if(.., |(other, _)| *other == index).next();
        if earlier.is_some() && (target.path.is_empty() || self.whole.contains(&index)) {
            return Err(Error::new(
                ErrorKind::Syntax,
                format!("multiple assignments to same column \"{}\"", column.name),
            ));
        }
        let is_generated = match column.default {
            Some(ColumnDefault::Generated(_)) => true,
            Some(ColumnDefault::Identity { always: true, .. }) => {
                !b.schema.rules().is_some_and(|rules| rules.can_update_identities())
            }
            _ => false,
        };
        let value = match value {
            None if is_generated => check_default(target).and_then(|()| self.table.default_value(b, index))?,
            None => check_default(target).and_then(|()| self.table.updated_default(b, &target.name.name, index))?,
            Some(_) if is_generated => {
                let message = format!("column \"{}\" can only be updated to DEFAULT", column.name);
                return Err(generated_always(column, message));
            }
            Some(value) => {
                let base = earlier
                    .map_or_else(|| b.columns.reference(self.old_row[index], target.name.position), |(_, base)| base);
                store(b, target, column, base, value)?
            }
        };
        self.whole.extend(target.path.is_empty().then_some(index));
        self.bound.values.push((index, value));
        Ok(())
    }
}
