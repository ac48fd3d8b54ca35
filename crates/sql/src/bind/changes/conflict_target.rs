//! Chooses the unique keys and exclusion constraints whose conflicts ON CONFLICT handles.
//!
//! Invariant: a partial index is inferred only if the target's condition implies its predicate.

use crate::algebra::{ColumnId, ComputedIndex, Expr, ExprKind, Prover, Table, UniqueKey};
use crate::bind::binder::{Binder, error_at};
use crate::bind::clause::{self, Clause};
use crate::bind::typing::collation;
use crate::syntax::tree::{self, ConflictAction, ConflictTarget, IndexElement, Position};
use crate::types::{Collation, Datum};
use atoll_model::{Error, ErrorKind, Result};

/// Returns positions in [`Table::unique_keys`]. `row` has the columns of the stored row, which must be in scope.
pub(super) fn keys(
    b: &mut Binder<'_>,
    table: &Table,
    row: &[ColumnId],
    clause: &tree::OnConflict,
) -> Result<Vec<usize>> {
    let updates = matches!(clause.action, ConflictAction::Update { .. });
    let position = clause.position;
    let keys = match &clause.target {
        Some(ConflictTarget::Constraint(name)) => vec![named(b, table, row, name)?],
        Some(ConflictTarget::Index { elements, filter }) => {
            let targets = elements.iter().map(|element| target(b, element, position)).collect::<Result<Vec<_>>>()?;
            let filter = clause::condition(b, Clause::IndexPredicate, filter.as_ref())?;
            // A dump creates the indexes after the routines, so only a statement that runs needs one.
            if b.annotations.is_some() || b.schema.is_check_only() {
                return Ok(Vec::new());
            }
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
    for Key { expr, .. } in keys_of(table, &table.unique_keys[found]) {
        expr.for_each_column(&mut |column| drop(b.read(row[column.index()], Position::default())));
    }
    Ok(found)
}

/// A key that the index must have. Its operator class is not needed, because those of a type agree on equality.
struct Target {
    expr: Expr,
    collation: Option<Collation>,
}

impl Target {
    /// Returns true if an index key finds the same strings equal as the target's collation does.
    fn accepts_collation(&self, key: &Key<'_>) -> bool {
        let Some(collation) = &self.collation else { return true };
        let required = collation.locale.clone().filter(|_| !collation.deterministic).map(Datum::from);
        let mut actual = None;
        if let Some(collation_key) = key.collation_key {
            collation_key.any(&mut |part| match &part.kind {
                ExprKind::Call(call) if call.function.name == "collation_key" => {
                    actual = call.arguments[1].as_constant().cloned();
                    true
                }
                _ => false,
            });
        }
        actual == required
    }
}

/// A key of a unique index.
struct Key<'t> {
    expr: Expr,
    /// See [`ComputedKey::collation_key`](crate::algebra::ComputedKey::collation_key).
    collation_key: Option<&'t Expr>,
}

fn target(b: &mut Binder<'_>, element: &IndexElement, position: Position) -> Result<Target> {
    if element.descending.is_some() || element.nulls_first.is_some() {
        let message = "ASC/DESC and NULLS FIRST/LAST are not allowed in ON CONFLICT clause";
        return Err(error_at(position, ErrorKind::InvalidColumnReference, message));
    }
    let (syntax, name) = match (&element.expr.kind, &element.collation) {
        (tree::ExprKind::Collate { operand, collation }, None) => (&**operand, Some(&**collation)),
        (_, name) => (&element.expr, name.as_ref()),
    };
    let expr = clause::bind_in(b, Clause::IndexKey, syntax)?;
    let collation = name.map(|name| collation::resolve(b.schema, name, expr.ty.id)).transpose()?;
    Ok(Target { expr, collation })
}

fn inferred(table: &Table, prover: Prover<'_>, targets: &[Target], filter: Option<&Expr>) -> Result<Vec<usize>> {
    let is_eligible = |index: &ComputedIndex| {
        !index.is_exclusion
            && index.predicate.as_ref().is_none_or(|own| index.has_all_rows || prover.implies(filter.as_slice(), own))
    };
    let is_same =
        |key: &Key<'_>, target: &Target| prover.is_same(&key.expr, &target.expr) && target.accepts_collation(key);
    let matches = |key: &UniqueKey| {
        let parts = keys_of(table, key);
        parts.iter().all(|part| targets.iter().any(|target| is_same(part, target)))
            && targets.iter().all(|target| parts.iter().any(|part| is_same(part, target)))
            && table.computed.index(&key.name).is_none_or(is_eligible)
    };
    let matching: Vec<usize> = (0..table.unique_keys.len()).filter(|at| matches(&table.unique_keys[*at])).collect();
    if matching.is_empty() {
        let message = "there is no unique or exclusion constraint matching the ON CONFLICT specification";
        return Err(Error::new(ErrorKind::InvalidColumnReference, message));
    }
    Ok(matching)
}

fn keys_of<'t>(table: &'t Table, key: &UniqueKey) -> Vec<Key<'t>> {
    let Some(index) = table.computed.index(&key.name) else {
        let column = |at: &usize| Expr::column(ColumnId(*at as u32), table.columns[*at].ty.clone());
        return key.columns.iter().map(|at| Key { expr: column(at), collation_key: None }).collect();
    };
    index.keys.iter().map(|key| Key { expr: key.expr.clone(), collation_key: key.collation_key.as_ref() }).collect()
}
