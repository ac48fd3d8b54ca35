//! Applies a change for one input row.
//!
//! Invariant: as in PostgreSQL, a new row passes through BEFORE triggers, generated columns, policies, constraints and
//! the check options of views, in this order.

use super::backend::{RowEvent, RowId, StoredRow};
use super::cursor::Cursor;
use super::expression::{allows, compute, evaluate, is_true, is_true_now};
use super::lock;
use super::machine::Machine;
use super::spool::RowBuffer;
use crate::algebra::{
    Action, Assignments, CheckedRow, ConflictUpdate, ExistingRow, Expr, ExprKind, Modify, OnConflict, Relation,
};
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result};

/// Returns the input of a change. If the backend asks for it, the input is first read completely and its rows locked.
pub(super) async fn locking<'a>(
    m: &mut Machine<'a>,
    mut cursor: Cursor<'a>,
    input: &'a Relation,
    modify: &'a Modify,
) -> Result<Cursor<'a>> {
    let Some(old) = &modify.old_row else { return Ok(cursor) };
    let Some(change_targets) = m.backend.change_targets() else { return Ok(cursor) };
    if change_targets.limits_changes() {
        let column = old.row_id;
        cursor = cursor.filter(move |m| match (m.row_id(column), m.backend.change_targets()) {
            (Some(id), Some(change_targets)) => change_targets.may_change(&id),
            _ => Ok(true),
        });
    }
    if change_targets.has_latest_versions() {
        cursor = lock::with_latest_versions(cursor, input, old.row_id);
    }
    if !change_targets.locks_ahead() || modify.table.view.is_some() {
        return Ok(cursor);
    }
    let mut columns = input.columns();
    for column in &old.columns {
        if !columns.contains(column) {
            columns.push(*column);
        }
    }
    let mut rows = RowBuffer::with_readers(m.usage(), 1);
    while cursor.advance(m).await? {
        let row = m.row(&columns);
        rows.push(m, row).await?;
    }
    // The input can have changes of its own, whose targets must not be added between these.
    for index in 0..rows.len() {
        m.step().await?;
        let row = rows.read(index).await?;
        m.set_row(&columns, row);
        let Some(id) = m.row_id(old.row_id) else { continue };
        if !m.has_changed(&modify.table, &id)? && may_change_old_row(m, modify)? {
            let values = m.row(&old.columns);
            if let Some(change_targets) = m.backend.change_targets() {
                change_targets.add_target(modify, id, values)?;
            }
        }
    }
    if let Some(change_targets) = m.backend.change_targets() {
        change_targets.lock_ahead(modify).await?;
    }
    Ok(rows.into_cursor(columns))
}

/// Returns false if no action will update or delete the current row, as can happen in MERGE.
fn may_change_old_row<'a>(m: &mut Machine<'a>, modify: &'a Modify) -> Result<bool> {
    for (condition, action) in &modify.actions {
        match condition {
            // Such a condition must be evaluated only once.
            Some(condition) if condition.may_wait() || condition.is_volatile() => return Ok(true),
            Some(condition) if !is_true_now(m, condition)? => {}
            _ => return Ok(matches!(action, Action::Update(_) | Action::Delete)),
        }
    }
    Ok(false)
}

/// Applies the first action whose condition is true. Returns true if it changed the table.
pub(super) async fn apply<'a>(m: &mut Machine<'a>, modify: &'a Modify) -> Result<bool> {
    for (condition, action) in &modify.actions {
        if !allows(m, condition.as_ref()).await? {
            continue;
        }
        return match action {
            Action::Nothing => Ok(false),
            Action::Insert(values, on_conflict) => {
                let row = new_row(m, values).await?;
                let has_changed = insert(m, modify, row, on_conflict.as_deref()).await?;
                if let Some(batches) = m.backend.write_batches()
                    && batches.needs_flush()
                {
                    batches.flush().await?;
                }
                Ok(has_changed)
            }
            Action::Update(assignments) => match claim_old_row(m, modify)? {
                Some((id, row)) => update(m, modify, &id, row, assignments).await,
                None => Ok(false),
            },
            Action::Delete => match claim_old_row(m, modify)? {
                Some((id, row)) => delete(m, modify, &id, &row).await,
                None => Ok(false),
            },
        };
    }
    Ok(false)
}

/// Computes the values of an inserted row. Calls on constants come first, because PostgreSQL evaluates them while it
/// plans. A literal that does not fit its column therefore takes no value from a sequence.
async fn new_row<'a>(m: &mut Machine<'a>, values: &'a [Expr]) -> Result<Vec<Datum>> {
    let mut row = vec![Datum::Null; values.len()];
    for is_early in [true, false] {
        for (index, value) in values.iter().enumerate() {
            if is_call_on_constants(value) == is_early {
                row[index] = evaluate(m, value).await?;
            }
        }
    }
    Ok(row)
}

fn is_call_on_constants(expr: &Expr) -> bool {
    // A shared plan has parameters in place of the literals.
    let is_given = |own: &Expr| matches!(own.kind, ExprKind::Constant(_) | ExprKind::Parameter(_));
    matches!(&expr.kind, ExprKind::Call(call) if call.arguments.iter().all(is_given)) && expr.is_constant()
}

/// Returns the row to update or delete, unless the statement has already changed it.
fn claim_old_row(m: &mut Machine<'_>, modify: &Modify) -> Result<Option<(RowId, Vec<Datum>)>> {
    let missing = || Error::internal("an update has no old row");
    let ExistingRow { row_id, columns } = modify.old_row.as_ref().ok_or_else(missing)?;
    if modify.table.view.is_some() {
        return Ok(Some((RowId::default(), m.row(columns))));
    }
    let id = m.row_id(*row_id).ok_or_else(missing)?;
    if !m.has_changed(&modify.table, &id)? {
        m.writes()?.mark(&modify.table, &id, true)?;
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
///
/// `update` has the old row and the [updated columns](Modify::updated_columns). Any other generated column keeps its
/// value unless an input has changed, because ALTER COLUMN TYPE can leave a value that the expression does not yield.
pub(super) async fn complete<'a>(
    m: &mut Machine<'a>,
    modify: &'a Modify,
    mut row: Vec<Datum>,
    update: Option<(&[Datum], &[usize])>,
) -> Result<Vec<Datum>> {
    let table = &modify.table;
    // The row from a trigger lacks `xmin`.
    row.resize(table.columns.len(), Datum::Null);
    if table.view.is_none() {
        m.writes()?.normalize(table, &mut row)?;
    }
    m.set_row(&modify.new_row, &row);
    for (index, expr) in &modify.generated {
        let kept = update.filter(|(old, updated)| {
            let has_changed =
                |column| modify.new_row.iter().zip(*old).any(|(own, old)| *own == column && m.get(column) != old);
            // If a value has changed, the plan has read all inputs.
            let is_unread = |column| m.get(column).is_unread();
            !updated.contains(index) && (!expr.reads(has_changed) || expr.reads(is_unread))
        });
        row[*index] = match kept {
            Some((old, _)) => old[*index].clone(),
            None => evaluate(m, expr).await?,
        };
        m.set(modify.new_row[*index], row[*index].clone());
    }
    check_row(m, modify, if update.is_some() { CheckedRow::Updated } else { CheckedRow::Inserted }).await?;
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

async fn check_row<'a>(m: &mut Machine<'a>, modify: &'a Modify, kind: CheckedRow) -> Result<()> {
    for check in &modify.row_checks {
        if check.row == kind && !is_true(m, &check.condition).await? {
            let error = check.error.clone();
            let settings = m.environment.settings();
            return Err(match kind {
                CheckedRow::Written => modify.table.with_failing_row(error, &m.row(&modify.new_row), settings),
                _ => error,
            });
        }
    }
    Ok(())
}

async fn insert<'a>(
    m: &mut Machine<'a>,
    modify: &'a Modify,
    mut row: Vec<Datum>,
    on_conflict: Option<&'a OnConflict>,
) -> Result<bool> {
    let table = &*modify.table;
    let has_triggers = m.backend.triggers(table).is_some();
    if has_triggers {
        let event =
            RowEvent { table, old: None, old_version: None, new: Some(table.without_version(&row)), assigned: &[] };
        let Some(new) = m.triggers(table)?.before_row(event).await? else { return Ok(false) };
        row = new;
    }
    let row = complete(m, modify, row, None).await?;
    if let Some(OnConflict { keys, update }) = on_conflict {
        m.set_row(modify.xmax.as_slice(), &[Datum::Oid(0)]);
        if let Some(batches) = m.backend.write_batches()
            && batches.batches_conflicts(table)
        {
            batches.announce_conflicts(table, keys, std::slice::from_ref(&row)).await?;
        }
        for key in keys {
            let conflict = m.writes()?.find_conflict(table, &table.unique_keys[*key], &row).await?;
            match (conflict, update) {
                (Some(stored), Some(update)) => return resolve_conflict(m, modify, update, stored, &row).await,
                (Some(_), None) => return Ok(false),
                (None, _) => {}
            }
        }
    }
    check_row(m, modify, CheckedRow::Written).await?;
    if has_triggers {
        m.triggers(table)?
            .after_row(RowEvent {
                table,
                old: None,
                old_version: None,
                new: Some(table.without_version(&row)),
                assigned: &[],
            })
            .await?;
    }
    if table.view.is_none() {
        let id = m.writes()?.insert(table, row)?;
        m.writes()?.mark(table, &id, true)?;
    }
    Ok(report(m, modify, "INSERT"))
}

async fn resolve_conflict<'a>(
    m: &mut Machine<'a>,
    modify: &'a Modify,
    conflict: &'a ConflictUpdate,
    stored: StoredRow,
    excluded: &[Datum],
) -> Result<bool> {
    let id = stored.id.ok_or_else(|| Error::internal("a conflicting row has no ID"))?;
    if m.has_changed(&modify.table, &id)? {
        return Err(second_change("ON CONFLICT DO UPDATE").hint(
            "Ensure that no rows proposed for insertion within the same command have duplicate constrained values.",
        ));
    }
    m.set_row(&conflict.existing, &stored.values);
    m.set_row(&conflict.excluded, excluded);
    m.set_row(modify.xmax.as_slice(), &[Datum::Oid(1)]);
    // The policies come first, so that the filter cannot reveal a row that they hide.
    check_row(m, modify, CheckedRow::ToUpdate).await?;
    if !allows(m, conflict.filter.as_ref()).await? {
        return Ok(false);
    }
    m.writes()?.mark(&modify.table, &id, true)?;
    update(m, modify, &id, stored.values, &conflict.assignments).await
}

async fn update<'a>(
    m: &mut Machine<'a>,
    modify: &'a Modify,
    id: &RowId,
    mut row: Vec<Datum>,
    assignments: &'a Assignments,
) -> Result<bool> {
    let table = &*modify.table;
    if modify.old_row.is_some() {
        check_row(m, modify, CheckedRow::ToUpdate).await?;
    }
    let has_triggers = m.backend.triggers(table).is_some();
    let (old, targets) = if has_triggers || !modify.generated.is_empty() {
        (row.clone(), modify.updated_columns(assignments))
    } else {
        (Vec::new(), Vec::new())
    };
    // As in PostgreSQL, each update of a MERGE fires the triggers on the columns of all its actions.
    let trigger_columns = if has_triggers { modify.all_updated_columns() } else { Vec::new() };
    compute(m, &assignments.shared).await?;
    for (index, value) in &assignments.values {
        row[*index] = evaluate(m, value).await?;
    }
    if has_triggers {
        modify.generated.iter().for_each(|(index, _)| row[*index] = Datum::Null);
        let event = RowEvent {
            table,
            old: Some(table.without_version(&old)),
            old_version: table.version_of(&old),
            new: Some(table.without_version(&row)),
            assigned: &trigger_columns,
        };
        let Some(new) = m.triggers(table)?.before_row(event).await? else { return skip(m, modify, id) };
        row = new;
    }
    let row = complete(m, modify, row, Some((old.as_slice(), targets.as_slice()))).await?;
    check_row(m, modify, CheckedRow::Written).await?;
    let is_kept = |index: usize| {
        (!has_triggers || row[index].is_unread()) && !targets.contains(&index) && row[index] == old[index]
    };
    let generated = modify.generated.iter().filter(|(index, _)| !is_kept(*index));
    let mut assigned: Vec<usize> = assignments.values.iter().chain(generated).map(|(index, _)| *index).collect();
    if has_triggers {
        m.triggers(table)?
            .after_row(RowEvent {
                table,
                old: Some(table.without_version(&old)),
                old_version: table.version_of(&old),
                new: Some(table.without_version(&row)),
                assigned: &trigger_columns,
            })
            .await?;
        assigned = (0..row.len()).filter(|index| assigned.contains(index) || row[*index] != old[*index]).collect();
    }
    if table.view.is_none() {
        m.writes()?.update(table, id, row, &assigned)?;
    }
    Ok(report(m, modify, "UPDATE"))
}

async fn delete<'a>(m: &mut Machine<'a>, modify: &'a Modify, id: &RowId, row: &[Datum]) -> Result<bool> {
    let table = &*modify.table;
    check_row(m, modify, CheckedRow::ToDelete).await?;
    if let Some(triggers) = m.backend.triggers(table) {
        let event = RowEvent {
            table,
            old: Some(table.without_version(row)),
            old_version: table.version_of(row),
            new: None,
            assigned: &[],
        };
        if triggers.before_row(event).await?.is_none() {
            return skip(m, modify, id);
        }
        triggers.after_row(event).await?;
    }
    m.set_row(&modify.new_row, row);
    if table.view.is_none() {
        m.writes()?.delete(table, id)?;
    }
    Ok(report(m, modify, "DELETE"))
}

/// Sets [`Modify::applied`]. Returns true.
fn report(m: &mut Machine<'_>, modify: &Modify, action: &str) -> bool {
    if let Some(column) = modify.applied {
        m.set(column, action.into());
    }
    true
}

/// Leaves a row unchanged at a trigger's request, so that a later input row can still change it. Returns false.
fn skip(m: &mut Machine<'_>, modify: &Modify, id: &RowId) -> Result<bool> {
    if let Some(writes) = m.backend.writes() {
        writes.mark(&modify.table, id, false)?;
    }
    Ok(false)
}
