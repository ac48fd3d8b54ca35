//! FOR UPDATE and the other locking clauses.
//!
//! If a locked row has changed, the result row is *rechecked*, as by PostgreSQL's EvalPlanQual. It is computed again
//! from the latest versions of the locked rows, and from the same rows of all other inputs. So is the input row of an
//! UPDATE, DELETE or MERGE whose target has changed.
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
    let row_ids: Vec<ColumnId> = locks.iter().map(|lock| lock.row_id).collect();
    let locked = LockedRows { row_ids: &row_ids, have_lateral_readers: true };
    Ok(Cursor::new(RowLocks { input, locks, recheck: Recheck::new(relation, locked) }))
}

/// Rechecks the input rows of a change whose target rows are already locked. `row_id` identifies those. The input is
/// returned as it is if it cannot be rechecked.
pub(super) fn with_latest_versions<'a>(input: Cursor<'a>, relation: &'a Relation, row_id: ColumnId) -> Cursor<'a> {
    let recheck = Recheck::new(relation, LockedRows { row_ids: &[row_id], have_lateral_readers: false });
    match recheck.scan(row_id) {
        Some(scan) => Cursor::new(LatestVersions { input, scan, recheck, owes_source_row: false }),
        None => input,
    }
}

/// The table rows that can have later versions.
#[derive(Clone, Copy)]
struct LockedRows<'r> {
    row_ids: &'r [ColumnId],
    /// False for the target of a change, to which a `LATERAL` item cannot refer.
    have_lateral_readers: bool,
}

impl LockedRows<'_> {
    /// Returns true if the rows of a join's right input can depend on them other than through the join's condition.
    fn may_affect_right_input(self, join: &Join) -> bool {
        self.have_lateral_readers && join.lateral && !join.parameterized
    }

    fn are_scanned_in(self, relation: &Relation) -> bool {
        let mut is_found = false;
        relation.walk(&mut |operator| {
            is_found |= matches!(operator, Relation::Scan(scan) if self.row_ids.contains(&scan.row_id));
        });
        is_found
    }
}

/// Appends the operators that depend on a locked row, each after its inputs. Returns false if one of them cannot be
/// repeated for a single row. `is_lateral` is true if the relation may read the columns of a locked row from outside.
fn add_rechecked<'a>(
    relation: &'a Relation,
    locked: LockedRows<'_>,
    is_lateral: bool,
    out: &mut Vec<&'a Relation>,
) -> bool {
    if !is_lateral && !locked.are_scanned_in(relation) {
        return true;
    }
    let mut add = |input: &'a Relation, is_lateral: bool| stack::grow(|| add_rechecked(input, locked, is_lateral, out));
    let is_repeatable = match relation {
        Relation::Unit | Relation::Scan(_) => true,
        Relation::Filter(input, _) | Relation::Map(input, _) | Relation::Sort(input, _) => add(input, is_lateral),
        Relation::With(input, _) => !is_lateral && add(input, false),
        // An operator that stores rows would lose the other columns.
        Relation::Project(input, columns) => *columns == input.written_columns() && add(input, is_lateral),
        Relation::Join(join) => match join.kind {
            JoinKind::Inner => {
                add(&join.left, is_lateral) && add(&join.right, is_lateral || locked.may_affect_right_input(join))
            }
            _ if is_lateral || locked.may_affect_right_input(join) => false,
            JoinKind::Full if locked.have_lateral_readers => false,
            JoinKind::Left | JoinKind::Right | JoinKind::Full => {
                !(locked.are_scanned_in(&join.left) && locked.are_scanned_in(&join.right))
                    && add(&join.left, false)
                    && add(&join.right, false)
            }
        },
        _ => false,
    };
    out.push(relation);
    is_repeatable
}

struct RowLocks<'a> {
    input: Cursor<'a>,
    locks: &'a [RowLock],
    recheck: Recheck<'a>,
}

#[dyn_async]
impl<'a> Operator<'a> for RowLocks<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        loop {
            self.recheck.restore(m);
            if !self.input.advance(m).await? {
                return Ok(false);
            }
            if self.acquire(m).await? && self.recheck.verdict(m, true).await? != Verdict::Dropped {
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
            if m.has_changed(table, &id)? {
                return Ok(false);
            }
            let scan = self.recheck.scan(*row_id);
            let needed = scan.map_or(ColumnMask::NONE, |scan| scan.needed);
            let request = LockRequest { strength: *strength, wait: *wait, accepts_change: scan.is_some(), needed };
            match (m.backend.lock(table, &id, request).await?, scan) {
                (Locked::Unchanged, _) => {}
                (Locked::Changed(values), Some(scan)) => self.recheck.load(m, scan, &values),
                (Locked::Changed(_), None) => return Err(Error::internal("a changed row cannot be rechecked")),
                (Locked::Skipped, _) => return Ok(false),
            }
        }
        Ok(true)
    }
}

struct LatestVersions<'a> {
    input: Cursor<'a>,
    /// The scan of the target.
    scan: &'a Scan,
    recheck: Recheck<'a>,
    /// True if the current row is the first half of a [split](Verdict::Split) one.
    owes_source_row: bool,
}

#[dyn_async]
impl<'a> Operator<'a> for LatestVersions<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        loop {
            self.recheck.restore(m);
            let latest = if self.owes_source_row {
                Locked::Skipped
            } else if !self.input.advance(m).await? {
                return Ok(false);
            } else if let Some(id) = m.row_id(self.scan.row_id)
                && let Some(targets) = m.backend.change_targets()
            {
                targets.latest_version(&self.scan.table, &id)?
            } else {
                Locked::Unchanged
            };
            match &latest {
                Locked::Unchanged => {}
                Locked::Changed(values) => self.recheck.load(m, self.scan, values),
                Locked::Skipped => self.recheck.save(m),
            }
            let verdict = self.recheck.verdict(m, !matches!(latest, Locked::Skipped)).await?;
            self.owes_source_row = verdict == Verdict::Split;
            if verdict != Verdict::Dropped {
                return Ok(true);
            }
        }
    }
}

/// What a recheck makes of a row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Kept,
    Dropped,
    /// The target and the source row of a MERGE no longer match, and it has actions for both. The row is now the target
    /// alone.
    Split,
}

/// Computes the current row of a relation again, from later versions of its table rows.
struct Recheck<'a> {
    relation: &'a Relation,
    /// The operators to repeat. If there are none, a changed row makes the backend fail.
    operators: Vec<&'a Relation>,
    /// The columns and values of the current row, if a later version has replaced some of them.
    original: Option<(Vec<ColumnId>, Vec<Datum>)>,
}

impl<'a> Recheck<'a> {
    fn new(relation: &'a Relation, locked: LockedRows<'_>) -> Self {
        let mut operators = Vec::new();
        if !add_rechecked(relation, locked, false, &mut operators) {
            operators.clear();
        }
        Recheck { relation, operators, original: None }
    }

    fn scan(&self, row_id: ColumnId) -> Option<&'a Scan> {
        self.operators.iter().copied().find_map(|operator| match operator {
            Relation::Scan(scan) if scan.row_id == row_id => Some(&**scan),
            _ => None,
        })
    }

    /// Writes a version of a row to the registers of its scan, unless they have the same values.
    fn load(&mut self, m: &mut Machine<'a>, scan: &Scan, values: &[Datum]) {
        if scan.read.iter().all(|index| *m.get(scan.columns[*index]) == values[*index]) {
            return;
        }
        self.save(m);
        for index in &scan.read {
            m.set(scan.columns[*index], values[*index].clone());
        }
    }

    /// Keeps the current row for [`Recheck::restore`], and makes it subject to a recheck.
    fn save(&mut self, m: &Machine<'a>) {
        if self.original.is_none() {
            let columns = self.relation.written_columns();
            let row = m.row(&columns);
            self.original = Some((columns, row));
        }
    }

    /// Computes the row again if it has been saved. `exists` is false if the locked row has been deleted.
    async fn verdict(&self, m: &mut Machine<'a>, exists: bool) -> Result<Verdict> {
        if self.original.is_none() {
            return Ok(Verdict::Kept);
        }
        let mut qualifies = exists;
        let mut is_split = false;
        for operator in self.operators.iter().copied() {
            qualifies = match operator {
                Relation::Join(join) if join.kind == JoinKind::Full => {
                    let left = &*join.left;
                    let right = &*join.right;
                    let (target, source) = if self.repeats(left) { (left, right) } else { (right, left) };
                    // The source of such a MERGE has a column that is never NULL.
                    let has_source = source.written_columns().iter().any(|column| !m.get(*column).is_null());
                    if !qualifies {
                        m.set_row(&target.written_columns(), &[]);
                    } else if has_source && !is_true(m, &join.condition).await? {
                        m.set_row(&source.written_columns(), &[]);
                        is_split = true;
                    }
                    qualifies || has_source
                }
                // Only the target of MERGE can be on the nullable side, and its source row then has no match.
                Relation::Join(join) if !qualifies => {
                    nullable_input(join).is_some_and(|input| self.repeats(input)) && pad(m, join)
                }
                _ if !qualifies => false,
                Relation::Filter(_, condition) => is_true(m, condition).await?,
                Relation::Join(join) => is_true(m, &join.condition).await? || pad(m, join),
                Relation::Map(_, columns) => compute(m, columns).await.map(|()| true)?,
                _ => true,
            };
        }
        Ok(match (qualifies, is_split) {
            (false, _) => Verdict::Dropped,
            (true, false) => Verdict::Kept,
            (true, true) => Verdict::Split,
        })
    }

    /// Returns true if an operator depends on a locked row.
    fn repeats(&self, operator: &Relation) -> bool {
        self.operators.iter().any(|own| std::ptr::eq(*own, operator))
    }

    /// Restores the registers that the relation has written, before it moves to its next row.
    fn restore(&mut self, m: &mut Machine<'a>) {
        if let Some((columns, values)) = self.original.take() {
            m.set_row(&columns, &values);
        }
    }
}

/// Replaces a row that no longer matches with NULLs, if the join is an outer one. As in PostgreSQL, it looks for no
/// other match.
fn pad(m: &mut Machine<'_>, join: &Join) -> bool {
    let Some(nullable) = nullable_input(join) else { return false };
    m.set_row(&nullable.written_columns(), &[]);
    true
}

fn nullable_input(join: &Join) -> Option<&Relation> {
    match join.kind {
        JoinKind::Left => Some(&*join.right),
        JoinKind::Right => Some(&*join.left),
        JoinKind::Inner | JoinKind::Full => None,
    }
}
