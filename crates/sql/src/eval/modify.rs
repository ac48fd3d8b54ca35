//! Applies a change for one input row.

use super::backend::{RowId, StoredRow};
use super::expression::{allows, compute, evaluate, evaluate_all};
use super::machine::Machine;
use crate::algebra::{Action, Assignments, ConflictUpdate, Modify, OnConflict};
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result};

/// Applies the first action whose condition is true. Returns true if it changed the table.
pub(super) async fn apply<'a>(m: &mut Machine<'a>, modify: &'a Modify) -> Result<bool> {
    for (condition, action) in &modify.actions {
        if !allows(m, condition.as_ref()).await? {
            continue;
        }
        return match action {
            Action::Nothing => Ok(false),
            Action::Insert(values, on_conflict) => {
                let row = evaluate_all(m, values).await?;
                let has_changed = insert(m, modify, row, on_conflict.as_deref()).await?;
                if m.backend.needs_flush() {
                    m.backend.flush().await?;
                    m.changed.clear();
                }
                Ok(has_changed)
            }
            Action::Update(assignments) => match claim_old_row(m, modify)? {
                Some((id, row)) => update(m, modify, &id, row, assignments).await.map(|()| true),
                None => Ok(false),
            },
            Action::Delete => match claim_old_row(m, modify)? {
                Some((id, row)) => {
                    m.set_row(&modify.new_row, &row);
                    m.backend.delete(&modify.table, &id).map(|()| true)
                }
                None => Ok(false),
            },
        };
    }
    Ok(false)
}

/// Returns the row to update or delete, unless the statement has already changed it.
fn claim_old_row(m: &mut Machine<'_>, modify: &Modify) -> Result<Option<(RowId, Vec<Datum>)>> {
    let old = modify.old_row.as_ref().and_then(|old| Some((m.row_id(old.row_id)?, &old.columns)));
    let (id, columns) = old.ok_or_else(|| Error::internal("an update has no old row"))?;
    if m.changed.insert((modify.table.oid, id.clone())) {
        Ok(Some((id, m.row(columns))))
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
async fn complete<'a>(m: &mut Machine<'a>, modify: &'a Modify, mut row: Vec<Datum>) -> Result<Vec<Datum>> {
    let table = &modify.table;
    m.backend.normalize(table, &mut row)?;
    m.set_row(&modify.new_row, &row);
    for (index, expr) in &modify.generated {
        row[*index] = evaluate(m, expr).await?;
        m.set(modify.new_row[*index], row[*index].clone());
    }
    if let Some(index) = table.columns.iter().zip(&row).position(|(column, value)| column.not_null && value.is_null()) {
        return Err(table.not_null_violation(index, &row, m.environment.settings()));
    }
    for (name, check) in &modify.checks {
        if evaluate(m, check).await? == Datum::Bool(false) {
            return Err(table.check_violation(name, &row, m.environment.settings()));
        }
    }
    Ok(row)
}

async fn insert<'a>(
    m: &mut Machine<'a>,
    modify: &'a Modify,
    row: Vec<Datum>,
    on_conflict: Option<&'a OnConflict>,
) -> Result<bool> {
    let (row, table) = (complete(m, modify, row).await?, &modify.table);
    if let Some(OnConflict { keys, update }) = on_conflict {
        for key in keys {
            match (m.backend.find_conflict(table, &table.unique_keys[*key], &row).await?, update) {
                (Some(stored), Some(update)) => return resolve_conflict(m, modify, update, stored, &row).await,
                (Some(_), None) => return Ok(false),
                (None, _) => {}
            }
        }
    }
    let id = m.backend.insert(table, row)?;
    m.changed.insert((table.oid, id));
    Ok(true)
}

async fn resolve_conflict<'a>(
    m: &mut Machine<'a>,
    modify: &'a Modify,
    conflict: &'a ConflictUpdate,
    stored: StoredRow,
    excluded: &[Datum],
) -> Result<bool> {
    let id = stored.id.ok_or_else(|| Error::internal("a conflicting row has no ID"))?;
    if m.changed.contains(&(modify.table.oid, id.clone())) {
        return Err(second_change("ON CONFLICT DO UPDATE").hint(
            "Ensure that no rows proposed for insertion within the same command have duplicate constrained values.",
        ));
    }
    m.set_row(&conflict.existing, &stored.values);
    m.set_row(&conflict.excluded, excluded);
    if !allows(m, conflict.filter.as_ref()).await? {
        return Ok(false);
    }
    m.changed.insert((modify.table.oid, id.clone()));
    update(m, modify, &id, stored.values, &conflict.assignments).await.map(|()| true)
}

async fn update<'a>(
    m: &mut Machine<'a>,
    modify: &'a Modify,
    id: &RowId,
    mut row: Vec<Datum>,
    assignments: &'a Assignments,
) -> Result<()> {
    compute(m, &assignments.shared).await?;
    for (index, value) in &assignments.values {
        row[*index] = evaluate(m, value).await?;
    }
    let row = complete(m, modify, row).await?;
    let assigned: Vec<usize> = assignments.values.iter().chain(&modify.generated).map(|(index, _)| *index).collect();
    m.backend.update(&modify.table, id, row, &assigned)
}
