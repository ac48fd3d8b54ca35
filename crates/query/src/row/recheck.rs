//! Limits an UPDATE or DELETE that starts again to the rows that it has first matched. PostgreSQL likewise checks only
//! the new versions of those rows, and ignores rows that have begun to match meanwhile.
//!
//! Invariant: the limit applies only if a row's own values decide whether it matches, and if all matched rows still
//! exist. A missing row may have got another key, under which the statement must find it.

use super::changes::TableChanges;
use super::plan::RowPlan;
use crate::row_id;
use atoll_model::Result;
use atoll_sql::algebra::{Command, ExprKind, Relation};
use atoll_sql::catalog::Volatility;
use atoll_sql::eval::RowId;
use std::collections::HashSet;

/// The rows that an abandoned attempt has matched and locked.
pub(super) struct MatchedRows {
    key_columns: usize,
    keys: HashSet<RowId>,
}

impl MatchedRows {
    /// Returns the rows of locked changes, or `None` if the next attempt must consider all rows.
    pub(super) fn of(plan: &RowPlan, changes: &TableChanges) -> Result<Option<MatchedRows>> {
        if !matches_by_own_values(plan) || changes.changed.iter().any(|change| change.old.is_none()) {
            return Ok(None);
        }
        let key_columns = changes.table.key.len();
        let keys = changes.changed.iter().map(|change| key_of(&change.id, key_columns)).collect::<Result<_>>()?;
        Ok(Some(MatchedRows { key_columns, keys }))
    }

    pub(super) fn contains(&self, id: &RowId) -> Result<bool> {
        Ok(self.keys.contains(&key_of(id, self.key_columns)?))
    }
}

/// Returns the part of an ID that is the same in both executors.
fn key_of(id: &RowId, key_columns: usize) -> Result<RowId> {
    let (_, mut values) = row_id::decode(id)?;
    values.truncate(key_columns);
    row_id::encode(0, &values)
}

fn matches_by_own_values(plan: &RowPlan) -> bool {
    let has_fixed_condition = |operator: &Relation| {
        let Relation::Modify(input, _) = operator else { return true };
        let mut may_read = false;
        input.walk_exprs(&mut |root| {
            may_read |= root.any(&mut |expr| {
                matches!(&expr.kind, ExprKind::Call(call)
                    if call.routine.is_some() && call.function.volatility != Volatility::Immutable)
            });
        });
        !may_read && !input.is_volatile()
    };
    matches!(plan.algebra.command, Command::Update | Command::Delete)
        && plan.sources.scans == 1
        && !plan.algebra.root.operators().iter().any(|operator| matches!(operator, Relation::With(..)))
        && plan.algebra.root.operators().into_iter().all(has_fixed_condition)
}
