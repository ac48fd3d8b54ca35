//! FOR UPDATE and the other locking clauses.
//!
//! If a locked row has changed, the result row is *rechecked*, as by PostgreSQL's EvalPlanQual. It is computed again
//! from the latest versions of the locked rows, and from the same rows of all other inputs.
//!
//! Invariants:
//!
//! - A returned row shows the latest version of each locked table row, and satisfies the query's conditions with that
//!   version. As in PostgreSQL, a changed row keeps its place in the order.
//! - The input continues with the registers that it has written. A join keeps its left row there for further matches.

use super::backend::{LockRequest, Locked};
use super::cursor::{Cursor, Operator};
use super::expression::{compute, is_true};
use super::machine::Machine;
use super::operators::{self, Hints};
use crate::algebra::{ColumnId, Join, JoinKind, Relation, RowLock, Scan};
use crate::stack;
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{ColumnMask, Error, Result};

pub(super) async fn open<'a>(
    m: &mut Machine<'a>,
    relation: &'a Relation,
    locks: &'a [RowLock],
    expected_rows: Option<usize>,
) -> Result<Cursor<'a>> {
    let input = operators::open(m, relation, Hints { expected_rows, ..Hints::default() }).await?;
    let mut rechecked = Vec::new();
    if !add_rechecked(relation, locks, false, &mut rechecked) {
        rechecked.clear();
    }
    Ok(Cursor::new(RowLocks { input, relation, locks, rechecked, original: None }))
}

/// Appends the operators that depend on a locked row, each after its inputs. Returns false if one of them cannot be
/// repeated for a single row. `is_lateral` is true if the relation may read the columns of a locked row from outside.
fn add_rechecked<'a>(relation: &'a Relation, locks: &[RowLock], is_lateral: bool, out: &mut Vec<&'a Relation>) -> bool {
    if !is_lateral && !has_locked_scan(relation, locks) {
        return true;
    }
    let mut add = |input: &'a Relation, is_lateral: bool| stack::grow(|| add_rechecked(input, locks, is_lateral, out));
    let is_repeatable = match relation {
        Relation::Unit | Relation::Scan(_) => true,
        Relation::Filter(input, _) | Relation::Map(input, _) | Relation::Sort(input, _) => add(input, is_lateral),
        Relation::With(input, _) => !is_lateral && add(input, false),
        // An operator that stores rows would lose the other columns.
        Relation::Project(input, columns) => *columns == input.written_columns() && add(input, is_lateral),
        Relation::Join(join) => match join.kind {
            JoinKind::Inner => add(&join.left, is_lateral) && add(&join.right, is_lateral || join.lateral),
            _ if is_lateral || join.lateral => false,
            JoinKind::Left => !has_locked_scan(&join.right, locks) && add(&join.left, false),
            JoinKind::Right => !has_locked_scan(&join.left, locks) && add(&join.right, false),
            JoinKind::Full => false,
        },
        _ => false,
    };
    out.push(relation);
    is_repeatable
}

fn has_locked_scan(relation: &Relation, locks: &[RowLock]) -> bool {
    let mut is_found = false;
    relation.walk(&mut |operator| {
        is_found |= matches!(operator, Relation::Scan(scan) if locks.iter().any(|lock| lock.row_id == scan.row_id));
    });
    is_found
}

struct RowLocks<'a> {
    input: Cursor<'a>,
    /// The relation of `input`.
    relation: &'a Relation,
    locks: &'a [RowLock],
    /// The operators that a recheck repeats. If there are none, a changed row makes the backend fail.
    rechecked: Vec<&'a Relation>,
    /// The columns and values of the input's current row, if a later version has replaced some of them.
    original: Option<(Vec<ColumnId>, Vec<Datum>)>,
}

#[dyn_async]
impl<'a> Operator<'a> for RowLocks<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        loop {
            if let Some((columns, values)) = self.original.take() {
                m.set_row(&columns, &values);
            }
            if !self.input.advance(m).await? {
                return Ok(false);
            }
            if self.acquire(m).await? && (self.original.is_none() || recheck(m, &self.rechecked).await?) {
                return Ok(true);
            }
        }
    }
}

impl<'a> RowLocks<'a> {
    /// Locks the table rows behind the current row, and loads their latest versions. Returns false if it is skipped.
    async fn acquire(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        for RowLock { table, row_id, strength, wait } in self.locks {
            let Some(id) = m.row_id(*row_id) else { continue };
            if m.changed.contains(&(table.oid, id.clone())) {
                return Ok(false);
            }
            let scan = self.rechecked_scan(*row_id);
            let needed = scan.map_or(ColumnMask::NONE, |scan| scan.needed);
            let request = LockRequest { strength: *strength, wait: *wait, accepts_change: scan.is_some(), needed };
            match (m.backend.lock(table, &id, request).await?, scan) {
                (Locked::Unchanged, _) => {}
                (Locked::Changed(values), Some(scan)) => self.load(m, scan, &values),
                (Locked::Changed(_), None) => return Err(Error::internal("a changed row cannot be rechecked")),
                (Locked::Skipped, _) => return Ok(false),
            }
        }
        Ok(true)
    }

    fn rechecked_scan(&self, row_id: ColumnId) -> Option<&'a Scan> {
        self.rechecked.iter().copied().find_map(|operator| match operator {
            Relation::Scan(scan) if scan.row_id == row_id => Some(&**scan),
            _ => None,
        })
    }

    /// Writes a version of a row to the registers of its scan, unless they have the same values.
    fn load(&mut self, m: &mut Machine<'a>, scan: &Scan, values: &[Datum]) {
        if scan.read.iter().all(|index| *m.get(scan.columns[*index]) == values[*index]) {
            return;
        }
        if self.original.is_none() {
            let columns = self.relation.written_columns();
            let row = m.row(&columns);
            self.original = Some((columns, row));
        }
        for index in &scan.read {
            m.set(scan.columns[*index], values[*index].clone());
        }
    }
}

/// Computes the current row again from the registers of its scans. Returns false if it no longer qualifies.
async fn recheck<'a>(m: &mut Machine<'a>, operators: &[&'a Relation]) -> Result<bool> {
    for operator in operators.iter().copied() {
        let qualifies = match operator {
            Relation::Filter(_, condition) => is_true(m, condition).await?,
            Relation::Join(join) => is_true(m, &join.condition).await? || pad(m, join),
            Relation::Map(_, columns) => compute(m, columns).await.map(|()| true)?,
            _ => true,
        };
        if !qualifies {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Replaces a row that no longer matches with NULLs, if the join is an outer one. As in PostgreSQL, it looks for no
/// other match.
fn pad(m: &mut Machine<'_>, join: &Join) -> bool {
    let nullable = match join.kind {
        JoinKind::Left => &join.right,
        JoinKind::Right => &join.left,
        JoinKind::Inner | JoinKind::Full => return false,
    };
    m.set_row(&nullable.written_columns(), &[]);
    true
}
