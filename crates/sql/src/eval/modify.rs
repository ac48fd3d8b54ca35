//! Applies a change for one input row.

use super::machine::Machine;
use super::operators::compute;
use super::scalar::{evaluate, evaluate_all, is_true};
use super::{RowId, StoredRow};
use crate::algebra::{Action, Assignments, ConflictUpdate, Modify, OnConflict};
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result};

/// Applies the first action whose condition is true. Returns true if it changed the table.
pub(super) fn apply<'a>(m: &mut Machine<'a>, modify: &'a Modify) -> Result<bool> {
    for (condition, action) in &modify.actions {
        if !condition.as_ref().map_or(Ok(true), |condition| is_true(m, condition))? {
            continue;
        }
        return match action {
            Action::Nothing => Ok(false),
            Action::Insert(values, on_conflict) => {
                let row = evaluate_all(m, values)?;
                insert(m, modify, &row, on_conflict.as_deref())
            }
            Action::Update(assignments) => match claim_old_row(m, modify)? {
                Some((id, row)) => update(m, modify, id, row, assignments).map(|()| true),
                None => Ok(false),
            },
            Action::Delete => match claim_old_row(m, modify)? {
                Some((id, row)) => {
                    m.set_row(&modify.new_row, &row);
                    m.storage.delete(&modify.table, id).map(|()| true)
                }
                None => Ok(false),
            },
        };
    }
    Ok(false)
}

/// Returns the row to update or delete, unless the statement has already changed it.
fn claim_old_row(m: &mut Machine<'_>, modify: &Modify) -> Result<Option<(RowId, Vec<Datum>)>> {
    let old = modify.old_row.as_ref().ok_or_else(|| Error::internal("an update has no old row"))?;
    let id = m.get(old.row_id).get()?;
    if m.changed.insert((modify.table.oid, id)) {
        Ok(Some((id, m.row(&old.columns))))
    } else if modify.rejects_second_change {
        Err(second_change("MERGE").hint("Ensure that not more than one source row matches any one target row."))
    } else {
        Ok(None)
    }
}

fn second_change(command: &str) -> Error {
    Error::new(ErrorKind::Cardinality, format!("{command} command cannot affect row a second time"))
}

/// Writes a row to the output columns, computes its generated columns, and checks it. Returns the complete row.
fn complete<'a>(m: &mut Machine<'a>, modify: &'a Modify, row: &[Datum]) -> Result<Vec<Datum>> {
    m.set_row(&modify.new_row, row);
    for (index, expr) in &modify.generated {
        let value = evaluate(m, expr)?;
        m.set(modify.new_row[*index], value);
    }
    let (row, table) = (m.row(&modify.new_row), &modify.table.name);
    if let Some((column, _)) =
        modify.table.columns.iter().zip(&row).find(|(column, value)| column.not_null && value.is_null())
    {
        let message =
            format!("null value in column \"{}\" of relation \"{table}\" violates not-null constraint", column.name);
        return Err(Error::new(ErrorKind::NotNullViolation, message).table(table.as_str()));
    }
    for (name, check) in &modify.checks {
        if evaluate(m, check)? == Datum::Bool(false) {
            let message = format!("new row for relation \"{table}\" violates check constraint \"{name}\"");
            return Err(Error::new(ErrorKind::CheckViolation, message).table(table.as_str()).constraint(name.as_str()));
        }
    }
    Ok(row)
}

fn insert<'a>(
    m: &mut Machine<'a>,
    modify: &'a Modify,
    row: &[Datum],
    on_conflict: Option<&'a OnConflict>,
) -> Result<bool> {
    let (row, table) = (complete(m, modify, row)?, &modify.table);
    if let Some(OnConflict { keys, update }) = on_conflict {
        for key in keys {
            if let Some(stored) = m.storage.find_conflict(table, &table.unique_keys[*key], &row)? {
                return update.as_ref().map_or(Ok(false), |update| resolve_conflict(m, modify, update, &stored, &row));
            }
        }
    }
    let id = m.storage.insert(table, row)?;
    m.changed.insert((table.oid, id));
    Ok(true)
}

fn resolve_conflict<'a>(
    m: &mut Machine<'a>,
    modify: &'a Modify,
    conflict: &'a ConflictUpdate,
    stored: &StoredRow,
    excluded: &[Datum],
) -> Result<bool> {
    if m.changed.contains(&(modify.table.oid, stored.id)) {
        return Err(second_change("ON CONFLICT DO UPDATE").hint(
            "Ensure that no rows proposed for insertion within the same command have duplicate constrained values.",
        ));
    }
    m.set_row(&conflict.existing, &stored.values);
    m.set_row(&conflict.excluded, excluded);
    if !conflict.filter.as_ref().map_or(Ok(true), |filter| is_true(m, filter))? {
        return Ok(false);
    }
    m.changed.insert((modify.table.oid, stored.id));
    update(m, modify, stored.id, stored.values.to_vec(), &conflict.assignments).map(|()| true)
}

fn update<'a>(
    m: &mut Machine<'a>,
    modify: &'a Modify,
    id: RowId,
    mut row: Vec<Datum>,
    assignments: &'a Assignments,
) -> Result<()> {
    compute(m, &assignments.shared)?;
    for (index, value) in &assignments.values {
        row[*index] = evaluate(m, value)?;
    }
    let row = complete(m, modify, &row)?;
    m.storage.update(&modify.table, id, row)
}
