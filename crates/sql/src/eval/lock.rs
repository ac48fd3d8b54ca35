//! FOR UPDATE and the other locking clauses.
//!
//! Invariant: a returned row shows the latest version of each locked table row, and satisfies the query's conditions
//! with that version. As in PostgreSQL, a changed row keeps its place in the order.

use super::backend::{LockRequest, Locked};
use super::expression::{compute, is_true};
use super::machine::Machine;
use crate::algebra::{JoinKind, Relation, RowLock};
use atoll_model::{ColumnMask, Result};

pub(super) struct RowLocks<'a> {
    locks: &'a [RowLock],
    /// The operators of the input, with each one after its own inputs. `None` if they cannot be repeated for one row.
    operators: Option<Vec<&'a Relation>>,
}

impl<'a> RowLocks<'a> {
    pub fn new(input: &'a Relation, locks: &'a [RowLock]) -> Self {
        let mut operators = Vec::new();
        let mut pending = vec![input];
        while let Some(operator) = pending.pop() {
            operators.push(operator);
            operator.for_each_input(&mut |input| pending.push(input));
        }
        operators.reverse();
        // These operators keep all columns of their inputs in the registers, and combine no rows.
        let is_repeatable = |operator: &&Relation| match operator {
            Relation::Scan(_) | Relation::Filter(..) | Relation::Map(..) | Relation::Sort(..) => true,
            Relation::Join(join) => join.kind == JoinKind::Inner,
            _ => false,
        };
        RowLocks { locks, operators: operators.iter().all(is_repeatable).then_some(operators) }
    }

    /// Locks the table rows behind the current row. Returns false if the row is skipped.
    pub async fn acquire(&self, m: &mut Machine<'a>) -> Result<bool> {
        let mut has_changed = false;
        for RowLock { table, row_id, strength, wait } in self.locks {
            let Some(id) = m.row_id(*row_id) else { continue };
            if m.changed.contains(&(table.oid, id.clone())) {
                return Ok(false);
            }
            let needed = self.operators.iter().flatten().find_map(|operator| match operator {
                Relation::Scan(scan) if scan.row_id == *row_id => Some(scan.needed),
                _ => None,
            });
            let needed = needed.unwrap_or(ColumnMask::NONE);
            let request =
                LockRequest { strength: *strength, wait: *wait, accepts_change: self.operators.is_some(), needed };
            let values = match m.backend.lock(table, &id, request).await? {
                Locked::Unchanged => continue,
                Locked::Skipped => return Ok(false),
                Locked::Changed(values) => values,
            };
            for operator in self.operators.iter().flatten() {
                if let Relation::Scan(scan) = operator
                    && scan.row_id == *row_id
                {
                    has_changed |= scan.read.iter().any(|index| *m.get(scan.columns[*index]) != values[*index]);
                    m.set_row(&scan.columns, &values);
                }
            }
        }
        if has_changed { self.recheck(m).await } else { Ok(true) }
    }

    /// Computes the current row again from the registers of its scans. Returns false if it no longer qualifies.
    async fn recheck(&self, m: &mut Machine<'a>) -> Result<bool> {
        for operator in self.operators.iter().flatten().copied() {
            let qualifies = match operator {
                Relation::Filter(_, condition) => is_true(m, condition).await?,
                Relation::Join(join) => is_true(m, &join.condition).await?,
                Relation::Map(_, columns) => compute(m, columns).await.map(|()| true)?,
                _ => true,
            };
            if !qualifies {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
