//! The costs of the executors' steps, in microseconds on a typical processor. Only their ratios matter.

use crate::algebra::{Cost, Estimate, Expr, ExprKind, Subquery, SubqueryKind};

/// Starting to read a range of a table or an index.
pub const SEEK: f64 = 3.0;
/// Reading and decoding the next row of a range of the primary key.
pub const SCANNED_ROW: f64 = 0.35;
/// Reading the next entry of an index.
pub const INDEX_ENTRY: f64 = 0.25;
/// Reading and decoding one row by its primary key.
pub const FETCHED_ROW: f64 = 1.4;
/// Searching a graph of vectors.
pub const GRAPH_SEARCH: f64 = 150.0;
/// Finding one further row in a graph.
pub const GRAPH_ROW: f64 = 8.0;
/// Reading one byte of a stored row.
pub const ROW_BYTE: f64 = 0.0002;
/// Passing a row through an operator.
pub const ROW: f64 = 0.03;
/// Evaluating a built-in function or operator.
pub const OPERATION: f64 = 0.03;
/// Calling a user-defined routine.
pub const ROUTINE_CALL: f64 = 5.0;
/// Rebinding the operators of a relation that runs repeatedly.
pub const REOPEN: f64 = 0.5;
/// Copying a row into a hash table, a sort or a buffer.
pub const STORED_ROW: f64 = 0.2;
/// Searching a hash table.
pub const HASH_PROBE: f64 = 0.08;
/// Encoding the key of a row in a merge join, and comparing it with the last one.
pub const MERGED_ROW: f64 = 0.05;
/// Comparing two sort keys.
pub const COMPARISON: f64 = 0.015;
/// Locking a row.
pub const LOCKED_ROW: f64 = 2.0;
/// Locking and writing a row.
pub const WRITTEN_ROW: f64 = 5.0;
/// A request to another server.
pub const ROUND_TRIP: f64 = 200.0;
/// Reading a further fragment on another node, in the same round trip.
pub const SHARED_REQUEST: f64 = 15.0;
/// Waiting until a follower has applied the latest commits.
pub const CATCH_UP: f64 = 3000.0;
/// Sending a row to another server.
pub const TRANSFERRED_ROW: f64 = 0.6;
/// Lowering, planning and starting a part for the batch executor, apart from its operators.
pub const BATCH_STARTUP: f64 = 700.0;
/// Preparing a scan of a part for other nodes, which plan it again.
pub const REMOTE_SCAN: f64 = 1000.0;
/// Sending one row of a batch to another node.
pub const BATCH_TRANSFERRED_ROW: f64 = 0.1;
/// Planning one operator of a part.
pub const BATCH_OPERATOR: f64 = 60.0;
/// Planning a join or a subquery of a part.
pub const BATCH_JOIN: f64 = 300.0;
/// Planning one value of a list in a part.
pub const BATCH_LIST_VALUE: f64 = 6.0;
/// Reading one value from column segments.
pub const COLUMN_VALUE: f64 = 0.003;
/// Starting a scan of a fragment's segments that the keys of a join filter.
const KEYED_SEGMENT_SCAN: f64 = 400.0;
/// Reading a stored row into a batch.
pub const BATCHED_ROW: f64 = 0.15;
/// Evaluating an operator for one row of a batch.
pub const BATCH_OPERATION: f64 = 0.003;
/// Testing a pair of rows in batches against the ends of a range.
pub const BATCH_RANGE_TEST: f64 = 0.015;
/// Testing a pair of rows in batches with an operator such as `&&` or LIKE, which decodes its operands each time.
pub const BATCH_PREDICATE: f64 = 0.5;
/// Joining or grouping one row of a batch.
pub const BATCH_HASHED_ROW: f64 = 0.015;
/// Sorting one row of a batch.
pub const BATCH_SORTED_ROW: f64 = 0.04;
/// Converting a row of a batch for the row executor, or the other way round.
pub const CONVERTED_ROW: f64 = 0.1;
/// Using something that has been [switched off](super::Switches).
pub const DISABLED: f64 = 1e10;

/// The number of rows up to which a table counts as small. Plans are compared as if it had reached this size.
pub const SMALL_ROWS: f64 = 1000.0;
/// The size from which a table gets column segments without ANALYZE.
const MIN_SEGMENT_ROWS: f64 = 20_000.0;

/// Returns the cost of reading some columns of one row into a batch, in a scan of a table with this many rows.
pub fn batch_row(table_rows: f64, columns: usize) -> f64 {
    if table_rows >= MIN_SEGMENT_ROWS { COLUMN_VALUE * (1 + columns) as f64 } else { BATCHED_ROW }
}

/// Returns the fixed cost of filtering a fragment by the keys of a join, in a table with this many rows.
pub fn keyed_scan(table_rows: f64) -> f64 {
    if table_rows >= MIN_SEGMENT_ROWS { KEYED_SEGMENT_SCAN } else { 0.0 }
}

/// Returns the extra cost of a path or method that may be switched off.
pub fn penalty(is_enabled: bool) -> Cost {
    Cost::before_rows(if is_enabled { 0.0 } else { DISABLED })
}

/// Returns the cost of evaluating a planned expression for some rows.
pub fn evaluation(expr: &Expr, rows: f64) -> Cost {
    repeated_evaluation(expr, rows, 1.0)
}

/// Like [`evaluation`], for one of several runs of an operator. They share the cost of uncorrelated subqueries.
pub fn repeated_evaluation(expr: &Expr, rows: f64, runs: f64) -> Cost {
    let mut once = 0.0;
    let mut each = 0.0;
    expr.walk(&mut |part| match &part.kind {
        ExprKind::Constant(_) | ExprKind::Column(_) | ExprKind::Parameter(_) | ExprKind::Operand => {}
        ExprKind::Call(call) if call.routine.is_some() => each += ROUTINE_CALL,
        ExprKind::Subquery(subquery) if subquery.correlated => each += REOPEN + subquery_run(subquery),
        ExprKind::Subquery(subquery) => {
            once += subquery_run(subquery);
            let compares_rows = matches!(subquery.kind, SubqueryKind::Any | SubqueryKind::All);
            let is_hashed = !compares_rows || subquery.as_membership().is_some();
            each += if is_hashed { HASH_PROBE } else { subquery.relation.estimate().rows * (ROW + OPERATION) };
        }
        _ => each += OPERATION,
    });
    Cost::before_rows(once / runs.max(1.0)) + Cost::during_rows(each * rows)
}

fn subquery_run(subquery: &Subquery) -> f64 {
    let estimate = subquery.relation.estimate();
    match subquery.kind {
        SubqueryKind::Exists => estimate.cost_of_first(1.0),
        _ => estimate.cost.total + estimate.rows * STORED_ROW,
    }
}

/// Returns the cost of an input together with that of sorting each of its groups. Only the first `kept` rows are needed.
pub fn sort(input: Estimate, groups: f64, kept: Option<f64>) -> Cost {
    let groups = groups.max(1.0);
    let group_rows = input.rows / groups;
    let held_rows = kept.map_or(group_rows, |kept| group_rows.min(2.0 * kept));
    let sorting = input.rows * (STORED_ROW + COMPARISON * held_rows.max(2.0).log2());
    Cost { startup: input.cost_of_first(group_rows) + sorting / groups, total: input.cost.total + sorting }
}
