//! Decides how an UPDATE, DELETE or MERGE continues in `READ COMMITTED` if rows have changed before it locks them.
//!
//! PostgreSQL checks only the new versions of the rows that the statement has matched. It ignores rows that have begun
//! to match meanwhile, and reads all other inputs on the old snapshot. Another attempt gets that result in two ways:
//!
//! - If a row's own values decide whether it matches, it takes a new snapshot and is limited to the [`MatchedRows`].
//! - Otherwise it keeps the snapshot, and the evaluator replaces each matched row with one of the [`LatestVersions`].
//!
//! Invariant: either applies only if all matched rows still exist. A missing row may have got another key, under which
//! the statement must find it, so it starts again without any limit.
//!
//! On a busy table, each attempt of a large statement can meet a change of a row that it is the first to match. After a
//! few attempts, such a statement must *converge*: an UPDATE or DELETE is limited to its matched rows, whatever decides
//! a match, and other statements keep their snapshot. Rows may then also be missing, but only if their table keeps its
//! keys. The statement [freezes](MissedTables) them for that.

use crate::row::bound::plan::RowPlan;
use crate::row::bound::statistics_stamp::TableState;
use crate::row::buffers::changes::TableChanges;
use crate::row::state::context::RunContext;
use crate::row_id;
use atoll_model::{ColumnMask, RelationId, Result, Row, Table, probes};
use atoll_ports::cluster::{Cluster, KeyLock, TransactionActivity, TransactionSettings};
use atoll_ports::site::Isolation;
use atoll_ports::spool::{Flags, Rows, SpillMap};
use atoll_sql::algebra::{self, Command, ExprKind, Relation};
use atoll_sql::catalog::Volatility;
use atoll_sql::eval::RowId;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

/// The most rows in the tables of a change for which the row executor repeats the work of the batch executor.
const MAX_REPEATED_ROWS: u64 = 100_000;
/// The number of locked rows from which a statement must converge. It does not depend on the memory.
pub(super) const LARGE_ROWS: usize = 10_000;

/// The rows that an abandoned attempt has matched and locked.
pub(crate) struct MatchedRows {
    key_columns: usize,
    keys: SpillMap<RowId, Flags>,
}

impl MatchedRows {
    /// Returns the rows of locked changes, or `None` if the next attempt must consider all rows.
    pub(crate) fn of(
        plan: &RowPlan,
        changes: &mut TableChanges,
        must_converge: bool,
        missed: Option<&MissedTables>,
        cx: &RunContext,
    ) -> Result<Option<Box<MatchedRows>>> {
        let is_one_change =
            matches!(plan.algebra.command, Command::Update | Command::Delete) && !plan.writing.is_in_with;
        let may_have_moved = changes.lacks_old_rows() && !(must_converge && keeps_keys(&changes.table, missed));
        if may_have_moved || !(matches_by_own_values(plan) || (must_converge && is_one_change)) {
            return Ok(None);
        }
        let key_columns = changes.table.key.len();
        let mut keys = SpillMap::<RowId, Flags>::default();
        changes.for_each_change(cx, &mut |change| match change.old {
            Some(_) => keys.insert((0, key_of(&change.id, key_columns)?), true, cx),
            None => Ok(()),
        })?;
        keys.compact(cx)?;
        Ok(Some(Box::new(MatchedRows { key_columns, keys })))
    }

    pub(crate) fn contains(&self, id: &RowId) -> Result<bool> {
        Ok(self.keys.get(&(0, key_of(id, self.key_columns)?))?.is_some())
    }
}

/// The rows that an abandoned attempt has matched and locked, as they are now.
pub(crate) struct LatestVersions {
    /// By the OID of their table.
    tables: BTreeMap<u32, LatestRows>,
}

struct LatestRows {
    key_columns: usize,
    /// Of spilled changes, only the rows that differ from the snapshot. The next attempt reads the others again.
    rows: SpillMap<RowId, Rows>,
    deleted: SpillMap<RowId, Flags>,
    /// True once the evaluator has asked for a row. It does not if it cannot recheck the operators of the change.
    is_used: bool,
}

impl LatestVersions {
    /// Returns the rows of locked changes with the `known` ones of other tables, or `None` if a missing row may have
    /// moved. `missed` is present if the statement must converge, and has missed a row.
    pub(crate) async fn of(
        locked: Vec<TableChanges>,
        known: Option<Box<LatestVersions>>,
        missed: Option<&MissedTables>,
        cx: &RunContext,
    ) -> Result<Option<Box<LatestVersions>>> {
        let mut tables = known.map(|known| known.tables).unwrap_or_default();
        for mut changes in locked {
            let accepts_missing = missed.is_some() && keeps_keys(&changes.table, missed);
            if changes.lacks_old_rows() && !accepts_missing {
                return Ok(None);
            }
            // The statement's conditions may read large values that its write does not need.
            if changes.has_unread_values() {
                changes.needed = ColumnMask::ALL;
                changes.read_again(cx).await?;
            }
            let oid = changes.table.id.0;
            let key_columns = changes.table.key.len();
            let keeps_all = !changes.has_spilled();
            let mut rows = SpillMap::<RowId, Rows>::default();
            let mut deleted = SpillMap::<RowId, Flags>::default();
            for change in changes.into_parts(cx)?.0 {
                let change = change?;
                match change.old {
                    Some(row) if keeps_all || change.is_stale => {
                        rows.insert((0, key_of(&change.id, key_columns)?), row, cx)?;
                    }
                    Some(_) => {}
                    None if accepts_missing => deleted.insert((0, key_of(&change.id, key_columns)?), true, cx)?,
                    None => return Ok(None),
                }
                if !keeps_all {
                    cx.interrupt.check()?;
                }
            }
            tables.insert(oid, LatestRows { key_columns, rows, deleted, is_used: false });
        }
        Ok(Some(Box::new(LatestVersions { tables })))
    }

    /// Returns true if there are stale changes, and all are in other tables. A statement that locks ahead finds its
    /// stale tables one at a time, so it needs an attempt for each.
    pub(crate) fn lack_tables_of(&self, stale: &[TableChanges]) -> bool {
        !stale.is_empty() && stale.iter().all(|changes| !self.tables.contains_key(&changes.table.id.0))
    }

    /// Returns a row for the evaluator, which then computes all changes of that table from the latest versions.
    pub(crate) fn recheck(&mut self, table: &algebra::Table, id: &RowId) -> Result<Option<Row>> {
        if let Some(latest) = self.tables.get_mut(&table.oid) {
            latest.is_used = true;
        }
        self.rechecked(table, id)
    }

    /// Returns true if another transaction has deleted a row before the statement could lock it.
    pub(crate) fn is_deleted(&self, table: &algebra::Table, id: &RowId) -> Result<bool> {
        let Some(latest) = self.tables.get(&table.oid) else { return Ok(false) };
        Ok(latest.deleted.get(&(0, key_of(id, latest.key_columns)?))?.is_some())
    }

    /// Returns a row if the evaluator has computed its change from it.
    pub(crate) fn rechecked(&self, table: &algebra::Table, id: &RowId) -> Result<Option<Row>> {
        let Some(latest) = self.tables.get(&table.oid).filter(|latest| latest.is_used) else { return Ok(None) };
        latest.rows.get(&(0, key_of(id, latest.key_columns)?))
    }
}

/// The tables in which rows were missing when a statement locked them.
#[derive(Default)]
pub(crate) struct MissedTables {
    tables: BTreeMap<RelationId, Arc<Table>>,
    /// Those whose keys have been frozen since before the statement's snapshot.
    frozen: Vec<RelationId>,
}

impl MissedTables {
    pub(super) fn add(&mut self, table: &Arc<Table>) {
        self.tables.entry(table.id).or_insert_with(|| table.clone());
    }

    /// Tries to freeze the keys of all tables. The caller must then take a new snapshot.
    pub(super) async fn freeze(&mut self, cx: &RunContext) -> Result<()> {
        // A rollback to a savepoint may have released the earlier locks.
        self.frozen.clear();
        for table in self.tables.values() {
            if !keeps_keys(table, None) && cx.txn.lock_keys(table, KeyLock::Freeze).await? {
                probes::rare("statement: the keys of a table are frozen");
                self.frozen.push(table.id);
            }
        }
        Ok(())
    }
}

/// Returns true if no update can give a row another key or fragment, so that a missing row has been deleted.
pub(super) fn keeps_keys(table: &Table, missed: Option<&MissedTables>) -> bool {
    let key = table.key_positions();
    missed.is_some_and(|missed| missed.frozen.contains(&table.id))
        || (table.has_hidden_key() && table.placement_positions().iter().all(|position| key.contains(position)))
}

/// Returns true if a statement may make another attempt on its snapshot. A routine or a function of the session could
/// have renewed that, and an external database need not keep it. A trigger needs a newer one, which later scans would
/// share unless the snapshot `is_saved`.
pub(crate) fn may_keep_snapshot(plan: &RowPlan, txn: &dyn TransactionSettings, is_saved: bool) -> bool {
    let may_renew = |call: &algebra::FunctionCall| {
        call.code.is_none() && call.function.volatility == Volatility::Volatile && call.function.name != "nextval"
    };
    plan.summary.changes_scanned_rows
        && txn.options().isolation == Isolation::ReadCommitted
        && !(plan.summary.calls_routines || (plan.has_effects && plan.any_call(may_renew)))
        && (is_saved || !plan.summary.outlasts_routines())
        && plan.targets.iter().all(|table| crate::schema::is_embedded(&plan.catalog, table))
        && has_one_change_per_table(plan)
}

/// Returns true if the row executor, which alone can recheck rows, may take over a change from the batch executor. The
/// planner chooses that also for small tables, if they are on other nodes or their sizes are not known yet.
pub(crate) fn has_small_tables(plan: &RowPlan, cluster: &dyn Cluster, txn: &dyn TransactionActivity) -> bool {
    let sizes = plan.scanned_tables().map(|table| TableState::read(table, None, cluster, txn).0.rows);
    sizes.fold(0, u64::saturating_add) <= MAX_REPEATED_ROWS
}

/// Returns false if two changes could meet the same row. The evaluator might recheck only one of them.
fn has_one_change_per_table(plan: &RowPlan) -> bool {
    let mut tables = HashSet::new();
    let is_first = |operator: &Relation| match operator {
        Relation::Modify(_, modify) if modify.old_row.is_some() => tables.insert(modify.table.oid),
        _ => true,
    };
    plan.writing.updates_on_conflict != Some(true) && plan.algebra.root.operators().into_iter().all(is_first)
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
    // A joined input need not be a table. A changed row is still rechecked only with its earlier matches.
    let has_other_rows = |operator: &&Relation| matches!(operator, Relation::With(..) | Relation::Join(_));
    let operators = plan.algebra.root.operators();
    matches!(plan.algebra.command, Command::Update | Command::Delete)
        && plan.sources.scans == 1
        && !operators.iter().any(has_other_rows)
        && operators.into_iter().all(has_fixed_condition)
}
