//! Chooses the unique keys and exclusion constraints whose conflicts ON CONFLICT handles.
//!
//! Invariant: a partial index is inferred only if the target's condition implies its predicate.

use crate::algebra::{ColumnId, ComputedIndex, Expr, Prover, Table, UniqueKey};
use crate::bind::binder::{Binder, error_at};
use crate::bind::clause::{self, Clause};
use crate::syntax::tree::{self, ConflictAction, ConflictTarget, IndexElement, Position};
use atoll_model::{Error, ErrorKind, Result};

/// Returns positions in [`Table::unique_keys`]. `row` has the columns of the stored row, which must be in scope.
pub(super) fn keys(
    b: &mut Binder<'_>,
    table: &Table,
    row: &[ColumnId],
    clause: &tree::OnConflict,
) -> Result<Vec<usize>> {
    let (updates, position) = (matches!(clause.action, ConflictAction::Update { .. }), clause.position);
    let keys = match &clause.target {
        Some(ConflictTarget::Constraint(name)) => vec![named(b, table, row, name)?],
        Some(ConflictTarget::Index { elements, filter }) => {
            let targets = elements.iter().map(|element| target(b, element, position)).collect::<Result<Vec<_>>>()?;
            let filter = clause::condition(b, Clause::IndexPredicate, filter.as_ref())?;
            inferred(table, Prover { row, parameters: &[] }, &targets, filter.as_ref())?
        }
        None if updates => {
            let message = "ON CONFLICT DO UPDATE requires inference specification or constraint name";
            return Err(error_at(position, ErrorKind::Syntax, message).hint("For example, ON CONFLICT (column_name)."));
        }
        None => (0..table.unique_keys.len()).collect(),
    };
    for index in keys.iter().filter_map(|key| table.computed.index(&table.unique_keys[*key].name)) {
        if index.is_exclusion && updates {
            let message = "ON CONFLICT DO UPDATE not supported with exclusion constraints";
            return Err(Error::new(ErrorKind::WrongObjectType, message));
        }
        if index.is_deferred {
            let message =
                "ON CONFLICT does not support deferrable unique constraints/exclusion constraints as arbiters";
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
        }
    }
    Ok(keys)
}

fn named(b: &mut Binder<'_>, table: &Table, row: &[ColumnId], name: &str) -> Result<usize> {
    let found = table.unique_keys.iter().position(|key| key.name == name).ok_or_else(|| {
        let message = format!("constraint \"{name}\" for table \"{}\" does not exist", table.name);
        Error::new(ErrorKind::UndefinedObject, message)
    })?;
    for expr in key_exprs(table, &table.unique_keys[found]) {
        expr.for_each_column(&mut |column| drop(b.read(row[column.index()], Position::default())));
    }
    Ok(found)
}

fn target(b: &mut Binder<'_>, element: &IndexElement, position: Position) -> Result<Expr> {
    if element.descending.is_some() || element.nulls_first.is_some() {
        let message = "ASC/DESC and NULLS FIRST/LAST are not allowed in ON CONFLICT clause";
        return Err(error_at(position, ErrorKind::InvalidColumnReference, message));
    }
    clause::bind_in(b, Clause::IndexKey, &element.expr)
}

fn inferred(table: &Table, prover: Prover<'_>, targets: &[Expr], filter: Option<&Expr>) -> Result<Vec<usize>> {
    let is_eligible = |index: &ComputedIndex| {
        !index.is_exclusion
            && index.predicate.as_ref().is_none_or(|own| index.has_all_rows || prover.implies(filter.as_slice(), own))
    };
    let matches = |key: &UniqueKey| {
        let exprs = key_exprs(table, key);
        exprs.iter().all(|expr| targets.iter().any(|target| prover.is_same(expr, target)))
            && targets.iter().all(|target| exprs.iter().any(|expr| prover.is_same(expr, target)))
            && table.computed.index(&key.name).is_none_or(is_eligible)
    };
    let matching: Vec<usize> = (0..table.unique_keys.len()).filter(|at| matches(&table.unique_keys[*at])).collect();
    if matching.is_empty() {
        let message = "there is no unique or exclusion constraint matching the ON CONFLICT specification";
        return Err(Error::new(ErrorKind::InvalidColumnReference, message));
    }
    Ok(matching)
}

fn key_exprs(table: &Table, key: &UniqueKey) -> Vec<Expr> {
    match table.computed.index(&key.name) {
        Some(index) => index.keys.iter().map(|key| key.expr.clone()).collect(),
        None => {
            key.columns.iter().map(|at| Expr::column(ColumnId(*at as u32), table.columns[*at].ty.clone())).collect()
        }
    }
}
