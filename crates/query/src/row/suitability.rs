//! Decides which statements may be large, and which can write their rows while they still read.
//!
//! Invariant: the decision depends only on the statement and the definitions of its tables. It does not change with
//! their size or the node.

use super::plan::RowPlan;
use crate::schema::Source;
use atoll_model::Fragmentation;
use atoll_sql::algebra::{self, Action, BoundKind, Command, Expr, ExprKind, Reach, Relation, Scan};
use atoll_sql::types::Datum;

/// Maximum number of values in an IN list that are looked up one by one.
const MAX_LOOKUPS: usize = 32;
/// Maximum product of the lengths of a statement's `generate_series` calls.
const MAX_GENERATED_ROWS: u64 = 10_000;

/// Returns true for an INSERT whose outcome stays the same if it writes some rows before it has computed the others.
pub(super) fn can_write_early(plan: &RowPlan, allows_repeated_upserts: bool) -> bool {
    let ([target], Command::Insert) = (plan.targets.as_slice(), plan.algebra.command) else { return false };
    let is_independent = |operator: &Relation| match operator {
        Relation::Scan(scan) if plan.algebra.system_time_of(&scan.table).is_some() => true,
        // A write to a topic also changes the queues of its consumers.
        Relation::Scan(scan) => plan.table(&scan.table).ok().is_none_or(|read| {
            let is_queue =
                plan.catalog.topics.get(&target.id).is_some_and(|topic| topic.queue_tables.contains(&read.table.id));
            read.table.id != target.id && !is_queue
        }),
        Relation::Modify(_, modify) => {
            let updates =
                matches!(modify.actions.as_slice(), [(_, Action::Insert(_, Some(on)))] if on.update.is_some());
            let refers_to_itself = target.foreign_keys.iter().any(|key| key.parent == target.id);
            allows_repeated_upserts || !(updates || refers_to_itself)
        }
        _ => true,
    };
    !plan.locks_rows && !plan.writes_in_with && plan.algebra.root.operators().into_iter().all(is_independent)
}

/// Returns the scans that the batch executor can run, with their conditions.
fn stored_scans(plan: &RowPlan) -> Vec<(&Scan, Vec<&Expr>)> {
    let mut scans = algebra::scans(&plan.algebra.root);
    scans.retain(|(scan, _)| matches!(plan.source(&scan.table), Ok(Source::Table(_) | Source::Fragment(..))));
    scans
}

/// Returns true if a statement can read more than a few rows, and may read them in batches.
pub(super) fn may_be_large(plan: &RowPlan) -> bool {
    // A statement with effects cannot start again, so it is judged by its form alone.
    let is_small = if plan.has_effects || plan.writes() {
        reach(plan, MAX_LOOKUPS) <= Reach::Prefix
    } else {
        stored_scans(plan).len() <= 1 && reach(plan, 1) == Reach::Key
    };
    // The two executors give a row different IDs, so two changes would not recognize it.
    !plan.locks_rows && !is_small && !plan.writes_in_with && plan.allows_batches()
}

/// Returns true for ORDER BY with LIMIT on the first column of a secondary index of an embedded table, unless an
/// equality narrows the scan. The batch executor would read all rows for it.
pub(super) fn reads_start_of_index(plan: &RowPlan) -> bool {
    let Relation::Limit(input, _) = below_columns(&plan.algebra.root) else { return false };
    let Relation::Sort(input, keys) = below_columns(input) else { return false };
    let Some((scan, _)) = algebra::filtered_scan(below_columns(input)) else { return false };
    let first = keys.first().and_then(|key| key.expr.as_column());
    let is_computed_key = matches!(&**input, Relation::Map(_, columns) if columns.iter().any(|(column, expr)| {
        Some(*column) == first && algebra::indexed_value(scan, &[], expr, &[]).is_some()
    }));
    let mut leading = scan.table.indexes.iter().skip(1).filter_map(|index| index.first());
    (is_computed_key || leading.any(|at| Some(scan.columns[*at]) == first))
        && reach(plan, MAX_LOOKUPS) > Reach::Prefix
        && plan.table(&scan.table).is_ok_and(|stored| crate::schema::is_embedded(&plan.catalog, &stored.table))
}

/// Returns true if a query reads only lookups and closed ranges of embedded tables. Fetching such rows from another node
/// usually costs less than planning the query for the batch executor.
pub(super) fn reads_short_ranges(plan: &RowPlan) -> bool {
    let scans = stored_scans(plan);
    let is_hashed = |scan: &Scan| {
        plan.table(&scan.table).is_ok_and(|stored| matches!(stored.table.fragmentation, Fragmentation::Hash(_)))
    };
    // In other cases, the batch executor may be able to prune more sites.
    let needs_same_sites = plan.sources.sites.len() == 1 || matches!(scans.as_slice(), [(scan, _)] if is_hashed(scan));
    let has_limit = matches!(below_columns(&plan.algebra.root), Relation::Limit(..));
    needs_same_sites
        && plan.sources.sites.iter().all(|site| plan.catalog.is_stored_embedded(*site))
        && scans.iter().all(|(scan, conditions)| has_short_ranges(scan, conditions, has_limit))
}

fn has_short_ranges(scan: &Scan, conditions: &[&Expr], has_limit: bool) -> bool {
    let mut bounds = algebra::bounds(scan, conditions, &mut |_| true);
    let columns_with = |test: fn(&BoundKind<'_>) -> bool| -> Vec<usize> {
        bounds.iter().filter(|bound| test(&bound.kind)).map(|bound| bound.column).collect()
    };
    let with_start = columns_with(|kind| matches!(kind, BoundKind::Above(..)));
    let with_end = columns_with(|kind| matches!(kind, BoundKind::Below(..)));
    bounds.retain(|bound| match &bound.kind {
        BoundKind::Above(..) => has_limit || with_end.contains(&bound.column),
        BoundKind::Below(..) => has_limit || with_start.contains(&bound.column),
        kind => lookups(kind).is_some_and(|count| count <= MAX_LOOKUPS),
    });
    Reach::of(&scan.table, &bounds) < Reach::Table
}

/// Skips the operators that only compute or select columns.
fn below_columns(mut relation: &Relation) -> &Relation {
    while let Relation::Map(input, _) | Relation::Project(input, _) = relation {
        relation = input;
    }
    relation
}

/// Returns the greatest reach of a statement's scans, if each may look up this many values.
fn reach(plan: &RowPlan, max_lookups: usize) -> Reach {
    if generated_rows(&plan.algebra.root.operators()).is_none_or(|rows| rows > MAX_GENERATED_ROWS) {
        return Reach::Table;
    }
    let reaches = stored_scans(plan).into_iter().map(|(scan, conditions)| {
        let mut bounds = algebra::bounds(scan, &conditions, &mut |_| true);
        bounds.retain(|bound| lookups(&bound.kind).is_some_and(|count| count <= max_lookups));
        Reach::of(&scan.table, &bounds)
    });
    reaches.max().unwrap_or(Reach::Key)
}

/// Returns the number of index lookups for a bound, or `None` if that depends on data.
fn lookups(kind: &BoundKind<'_>) -> Option<usize> {
    match kind {
        BoundKind::OneOf(values) => Some(values.len()),
        BoundKind::InArray(Expr { kind: ExprKind::Array(elements), .. }) => Some(elements.len()),
        BoundKind::InArray(_) | BoundKind::InSubquery(..) | BoundKind::Matches(..) => None,
        BoundKind::Is(_) | BoundKind::Above(..) | BoundKind::Below(..) => Some(1),
    }
}

/// Returns an upper bound on the rows that `generate_series` calls produce together, if there is one.
fn generated_rows(operators: &[&Relation]) -> Option<u64> {
    let functions = operators.iter().flat_map(|operator| match operator {
        Relation::Functions { calls, .. } => calls.as_slice(),
        _ => &[],
    });
    let integer = |expr: &Expr| match &expr.kind {
        ExprKind::Constant(value @ (Datum::Int4(_) | Datum::Int8(_))) => value.get::<i64>().ok(),
        _ => None,
    };
    functions.into_iter().try_fold(1_u64, |rows, function| match &function.expr.kind {
        ExprKind::Call(call) if call.function.name == "generate_series" => {
            rows.checked_mul(integer(&call.arguments[0])?.abs_diff(integer(&call.arguments[1])?).checked_add(1)?)
        }
        _ => Some(rows),
    })
}
