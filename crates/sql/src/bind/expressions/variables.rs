//! References to the variables and parameters of the routine that contains a statement.
//!
//! Invariants:
//! - Each variable, or field of one, that a statement reads becomes a parameter of its plan.
//! - Stored definitions, such as views and defaults, do not see the variables.

use crate::algebra::{Expr, ExprKind, Routine, RoutineParameter, VariableUse};
use crate::bind::binder::{Binder, error_at};
use crate::catalog::TypeId;
use crate::syntax::plpgsql::VariableConflict;
use crate::syntax::tree::{Name, Position};
use crate::types::{Collation, Type};
use atoll_model::{Error, ErrorKind, Result};

/// The variables that a statement of a routine can read.
pub trait Variables: Sync {
    /// Returns the index and the current type of a variable. `label` names its block or its routine. The parameters
    /// also have the names `$1`, `$2` and so on.
    fn find(&self, label: Option<&str>, name: &str) -> Option<(usize, Type)>;

    /// Returns what a name means if it also matches a column.
    fn conflict(&self) -> VariableConflict;

    /// Returns the collations of the variables by index. A variable without one has the default.
    fn collations(&self) -> &[Option<Collation>] {
        &[]
    }
}

/// The variables of an SQL function are its input parameters, indexed as in [`Routine::arguments`].
impl Variables for Routine {
    fn find(&self, label: Option<&str>, name: &str) -> Option<(usize, Type)> {
        let number: Option<usize> = name.strip_prefix('$').and_then(|digits| digits.parse().ok());
        let inputs = self.arguments().enumerate().filter(|(_, parameter)| parameter.mode.is_input());
        let ((index, RoutineParameter { ty, .. }), _) =
            inputs.zip(1..).find(|((_, parameter), own)| parameter.name == name || number == Some(*own))?;
        label.is_none_or(|label| self.name == label).then(|| (index, ty.clone()))
    }

    fn conflict(&self) -> VariableConflict {
        VariableConflict::UseColumn
    }
}

/// Returns the index and the type of a field of the variable `record`.
///
/// # Errors
/// 55000 if the variable has no structure yet, and 42703 if it has no such field.
pub fn variable_field<'t>(record: &str, ty: &'t Type, field: &str) -> Result<(usize, &'t Type)> {
    if ty.id == TypeId::RECORD && ty.row.is_none() {
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, format!("record \"{record}\" is not assigned yet"))
            .detail("The tuple structure of a not-yet-assigned record is indeterminate."));
    }
    let fields = ty.row.iter().filter(|_| ty.id == TypeId::RECORD).flat_map(|row| &row.fields);
    let found = fields.enumerate().find(|(_, own)| own.name == field).map(|(index, own)| (index, &own.ty));
    found.ok_or_else(|| Error::new(ErrorKind::UndefinedColumn, format!("record \"{record}\" has no field \"{field}\"")))
}

pub(crate) fn in_scope<'a>(b: &Binder<'a>) -> Option<&'a dyn Variables> {
    b.schema.variables().filter(|_| b.scopes.outwards().all(|(_, scope)| !scope.isolated))
}

/// Returns the variable or field with a dotted name, and the type of its value.
fn lookup(variables: &dyn Variables, names: &[Name]) -> Option<Result<(VariableUse, Type)>> {
    let whole = |(index, ty): (usize, Type)| Ok((VariableUse { index, ty: ty.clone(), field: None }, ty));
    let part = |label: Option<&str>, record: &str, field: &str| {
        let (index, ty) = variables.find(label, record).filter(|(_, ty)| ty.id == TypeId::RECORD)?;
        let found = variable_field(record, &ty, field);
        // A trigger function has the system column of OLD and NEW in variables that no identifier can name.
        if found.is_err() && field == "xmin" {
            let version = variables.find(None, &format!("{record}.xmin")).filter(|(_, ty)| ty.id == TypeId::XID);
            if let Some(version) = version {
                return Some(whole(version));
            }
        }
        Some(found.map(|(field, own)| (VariableUse { index, ty: ty.clone(), field: Some(field) }, own.clone())))
    };
    match names {
        [name] => variables.find(None, name).map(whole),
        [first, name] => variables.find(Some(first), name).map(whole).or_else(|| part(None, first, name)),
        [label, record, field] => part(Some(label), record, field),
        _ => None,
    }
}

fn read(b: &mut Binder<'_>, (variable, ty): (VariableUse, Type), position: Position) -> Expr {
    let index = b.variables.iter().position(|other| *other == variable).unwrap_or_else(|| {
        b.variables.push(variable);
        b.parameters.add(ty.clone())
    });
    Expr::new(ExprKind::Parameter(index), ty, position)
}

/// Binds `$number`.
pub(super) fn parameter(b: &mut Binder<'_>, number: u32, position: Position) -> Result<Expr> {
    let Some(variables) = in_scope(b) else { return b.parameters.reference(number, position) };
    match lookup(variables, &[format!("${number}").into()]) {
        Some(found) => Ok(read(b, found?, position)),
        None => Err(error_at(position, ErrorKind::UndefinedParameter, format!("there is no parameter ${number}"))),
    }
}

/// Binds a name as a variable, or else with `bind_column`.
pub(super) fn or_column(
    b: &mut Binder<'_>,
    names: &[Name],
    position: Position,
    bind_column: fn(&mut Binder<'_>, &[Name], Position) -> Result<Expr>,
) -> Result<Expr> {
    let found = in_scope(b).and_then(|variables| Some((lookup(variables, names)?, variables.conflict())));
    let Some((found, conflict)) = found else { return bind_column(b, names, position) };
    if (conflict == VariableConflict::UseVariable && found.is_ok()) || !is_column(b, names, position)? {
        return Ok(read(b, found?, position));
    }
    if conflict == VariableConflict::Error && found.is_ok() {
        let message = format!("column reference \"{}\" is ambiguous", names.join("."));
        return Err(error_at(position, ErrorKind::AmbiguousColumn, message)
            .detail("It could refer to either a PL/pgSQL variable or a table column."));
    }
    bind_column(b, names, position)
}

fn is_column(b: &Binder<'_>, names: &[Name], position: Position) -> Result<bool> {
    Ok(match names {
        [name] => b.scopes.column(name, position)?.is_some() || b.scopes.item(None, name, position)?.is_some(),
        [schema @ .., table, name] => {
            let item = b.scopes.item(schema.last().map(Name::as_str), table, position)?;
            item.is_some_and(|item| item.columns.iter().any(|(column, _)| column == name))
        }
        [] => false,
    })
}

/// Binds the `r` of `r.*` if it is a variable, and no item of FROM has that name.
pub(super) fn record(b: &mut Binder<'_>, names: &[Name], position: Position) -> Option<Expr> {
    let found = lookup(in_scope(b)?, names)?.ok().filter(|(_, ty)| ty.id == TypeId::RECORD)?;
    matches!(b.scopes.item(None, names.last()?, position), Ok(None)).then(|| read(b, found, position))
}
