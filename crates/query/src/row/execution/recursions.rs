//! Computes recursive common tables before a query is lowered, so that a part can join them with large tables.
//!
//! Invariant: computing a table has no effect. If it proves large or fails on a value, the query runs without it.

use super::backend::TransactionBackend;
use super::batch;
use crate::lower::{self, ComputedTables};
use crate::row::bound::plan::RowPlan;
use crate::row::bound::program::Program;
use crate::row::buffers::usage::Usage;
use crate::row::scan;
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::schema::Source;
use atoll_model::Result;
use atoll_sql::algebra::{CommonTable, Relation};
use atoll_sql::eval::Execution;
use atoll_sql::types::Datum;

/// The maximum size of a statement's computed tables.
const MAX_BYTES: usize = 16 << 20;
/// The size of a table from which joining it in batches repays computing a recursion first.
const MIN_JOINED_ROWS: u64 = 10_000;

/// Returns true for a recursion over stored tables that depends on nothing else in its statement.
pub(crate) fn can_compute(table: &CommonTable) -> bool {
    let Relation::Recursion(recursion) = &*table.relation else { return false };
    let operators = table.relation.operators();
    !(table.correlated || table.relation.is_volatile())
        && operators.iter().any(|own| matches!(own, Relation::Scan(_)))
        && !operators.iter().any(|own| matches!(own, Relation::CommonTableScan { id, .. } if *id != recursion.id))
}

/// Returns the recursive tables that are read once, together with a large table, by an aggregate that ignores the order
/// of its rows. Elsewhere, programs expect the order of the iterations.
fn choose<'p>(plan: &RowPlan, program: &'p Program, cx: &RunContext) -> Vec<&'p CommonTable> {
    if plan.writes() || plan.has_effects || plan.summary.calls_routines || cx.partials.is_some() {
        return Vec::new();
    }
    let all = program.algebra.root.operators();
    let mut tables = Vec::<&CommonTable>::new();
    for operator in all.iter().copied() {
        if let Relation::With(_, own) = operator {
            tables.extend(own.iter().filter(|table| can_compute(table)));
        }
    }
    let is_large = |own: &&Relation| {
        let Relation::Scan(own) = own else { return false };
        matches!(plan.source(&own.table), Ok(Source::Table(table)) if scan::size(cx, table).rows >= MIN_JOINED_ROWS)
    };
    let needs_order = |own: &&Relation| {
        matches!(own, Relation::Limit(..) | Relation::Window(..) | Relation::Distinct(..) | Relation::Aggregate(..))
    };
    tables.retain(|table| {
        let reads =
            |own: &&Relation| matches!(own, Relation::CommonTableScan { id, correlated: false, .. } if *id == table.id);
        let is_reader = |operator: &&Relation| {
            let Relation::Aggregate(input, aggregate) = operator else { return false };
            let below = input.operators();
            aggregate.calls.iter().all(|(_, call)| lower::ignores_order(call))
                && below.iter().any(reads)
                && below.iter().any(is_large)
                && !below.iter().any(needs_order)
        };
        all.iter().copied().filter(reads).count() == 1 && all.iter().any(is_reader)
    });
    tables
}

/// Returns the tables of [`compute`] without their rows, for a plan that does not run.
pub(crate) fn placeholders(plan: &RowPlan, program: &Program, cx: &RunContext) -> ComputedTables {
    let tables = choose(plan, program, cx).into_iter();
    tables.map(|table| (table.id, vec![Vec::new(); table.relation.columns().len()])).collect()
}

pub(crate) async fn compute(
    plan: &RowPlan,
    program: &Program,
    cx: &RunContext,
    parameters: &[Datum],
) -> Result<ComputedTables> {
    let mut computed = ComputedTables::new();
    let mut usage = Usage::up_to(MAX_BYTES);
    for table in choose(plan, program, cx) {
        match Box::pin(read(plan, program, cx, parameters, &table.relation, &mut usage)).await {
            Ok(columns) => _ = computed.insert(table.id, columns),
            Err(error) if batch::may_be_own_limit(plan, &error) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(computed)
}

async fn read(
    plan: &RowPlan,
    program: &Program,
    cx: &RunContext,
    parameters: &[Datum],
    relation: &Relation,
    usage: &mut Usage,
) -> Result<Vec<Vec<Datum>>> {
    let environment = StatementEnvironment::new(plan, cx);
    let mut backend = TransactionBackend::for_expressions(plan, cx);
    // This announces the scans of the whole statement, before the first read takes the snapshots.
    drop(Execution::new(&program.algebra, parameters, &mut backend, &environment)?);
    let mut rows =
        Execution::of_relation(relation, program.algebra.column_types.len(), parameters, &mut backend, &environment)?;
    let mut columns = vec![Vec::<Datum>::new(); relation.columns().len()];
    while rows.advance().await? {
        usage.add_bytes(rows.values().map(Datum::memory_size).sum())?;
        columns.iter_mut().zip(rows.values()).for_each(|(column, value)| column.push(value.clone()));
    }
    Ok(columns)
}
