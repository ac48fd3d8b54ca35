//! EXPLAIN in PostgreSQL's layout: finds the program that runs a statement, and describes its operators.
//!
//! Invariants:
//! - With ANALYZE, the statement takes its usual path, and the plan is that of the attempt that has finished.
//! - Without ANALYZE, no operator runs.

mod operators;
mod scans;

use super::authorized::AuthorizedPlan;
use super::batch::{self, Parts};
use super::choices::Choices;
use super::context::RunContext;
use super::environment::StatementEnvironment;
use super::location::{self, LocalProgram};
use super::observer::{Observer, Record};
use super::plan::RowPlan;
use super::program::Program;
use super::recursions;
use crate::LoweredFunctions;
use crate::explain::{Actual, ExplainOptions, Explanation, Reads, Tree};
use crate::node_address::address;
use crate::read::DescribeOptions;
use atoll_model::Result;
use atoll_ports::cluster::FragmentRef;
use atoll_ports::session::Execution;
use atoll_ports::work::{self, Chain};
use atoll_sql::algebra::Relation;
use atoll_sql::planner::Executors;
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use operators::{DescribedPart, Describer, State};
use scans::Statement;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Runs a command whose query is explained. The command must run that query in the given context.
pub type ExplainedCommand<'a> = Box<dyn FnOnce(RunContext) -> BoxFuture<'a, Result<()>> + Send + 'a>;

/// Returns the rows of an EXPLAIN.
pub(super) async fn explain(
    authorized: AuthorizedPlan<'_>,
    cx: RunContext,
    parameters: &[Datum],
    options: &ExplainOptions,
    command: Option<ExplainedCommand<'_>>,
) -> Result<Vec<String>> {
    let plan = authorized.as_arc();
    let started_at = Instant::now();
    if plan.choices == Choices::Several {
        // Other statements leave this to the background. With it, the plan is the one that will last.
        plan.load_statistics(&*cx.cluster).boxed().await;
        cx.interrupt.check()?;
    }
    let observer = Arc::new(Observer::new(plan));
    let cx = RunContext { observer: Some(observer.clone()), ..cx };
    let chain = options.analyze.then(Chain::default);
    let past = work::within(chain.as_ref(), cx.at_system_times(plan, parameters)).await?;
    let cx = past.unwrap_or(cx);

    let (mut record, outcome) = if options.analyze {
        let outcome =
            work::within(chain.as_ref(), run(authorized, cx.clone(), parameters.to_vec(), command).boxed()).await?;
        (observer.take_record(), Some(outcome))
    } else {
        (predict(plan, &cx, parameters).boxed().await?, None)
    };
    let program = record.program.take().unwrap_or_else(|| plan.program(&cx, parameters, Executors::Rows));
    if let Some((duration, count)) = outcome {
        add_point_run(plan, &program, &mut record, duration, count);
    }
    let execution = outcome.map(|(duration, _)| duration.saturating_sub(record.planning));
    let work = chain.map(|chain| chain.finish());

    let environment = StatementEnvironment::new(plan, &cx);
    let qualifies = options.verbose || count_sources(plan) > 1;
    let statement = Statement { plan, algebra: &program.algebra, parameters, environment: &environment, qualifies };
    let (tree, reads) = describe(statement, &program, &cx, record, options).boxed().await?;
    let planning = started_at.elapsed().saturating_sub(execution.unwrap_or_default());
    Ok(Explanation { tree, reads, planning, execution, work }.lines(options, &plan.catalog))
}

/// Counts the tables and the other sources of rows. The columns of a single one need no alias.
fn count_sources(plan: &RowPlan) -> usize {
    use Relation::{CommonTableScan, Functions, Scan, Values};
    let operators = plan.algebra.root.operators();
    operators
        .iter()
        .filter(|own| matches!(own, Scan(_) | Values { .. } | Functions { .. } | CommonTableScan { .. }))
        .count()
}

/// Runs a statement to its end, and returns how long that took and the number of changed or returned rows.
async fn run(
    plan: AuthorizedPlan<'_>,
    cx: RunContext,
    parameters: Vec<Datum>,
    command: Option<ExplainedCommand<'_>>,
) -> Result<(Duration, u64)> {
    let started_at = Instant::now();
    if let Some(command) = command {
        command(cx).await?;
        return Ok((started_at.elapsed(), 0));
    }
    // A point plan has no operators to measure. The evaluator makes the same lookup, but a change in more requests.
    let execution = if plan.is_point() && !plan.writes() {
        super::run_query(plan.as_arc(), cx, parameters).boxed().await?
    } else {
        super::run(plan, cx, parameters).await?
    };
    let mut count = 0;
    match execution {
        Execution::Batches { mut stream, .. } => while stream.try_next().await?.is_some() {},
        Execution::Done { rows: Some(rows), .. } => count = rows,
        Execution::Rows { rows, .. } => count = rows.len() as u64,
        _ => {}
    }
    Ok((started_at.elapsed(), count))
}

/// Measures a change that has run as a point plan, or a lookup in an index. Each operator that reads stands for
/// its `count` rows.
fn add_point_run(plan: &RowPlan, program: &Program, record: &mut Record, duration: Duration, count: u64) {
    let is_change = plan.is_point() && plan.writes();
    let is_lookup = plan.point.is_some() && !plan.is_point() && record.parts.is_empty();
    if !(is_change || is_lookup) || !record.actuals.is_empty() {
        return;
    }
    record.point_rows = is_change.then_some(count as usize);
    for operator in program.algebra.root.operators() {
        let rows = if matches!(operator, Relation::Modify(..)) { 0 } else { count };
        let actual = Actual { loops: 1, rows, startup: duration, total: duration, ..Actual::default() };
        record.actuals.insert(address(operator), actual);
    }
}

/// Makes the choices of [`super::run`].
async fn predict(plan: &RowPlan, cx: &RunContext, parameters: &[Datum]) -> Result<Record> {
    let executors = plan.executors(cx);
    if !plan.writes_or_locks()
        && let Some(LocalProgram { program, groups }) = location::choose(plan, cx, parameters, executors.into())
    {
        return Ok(Record { program: Some(program), uses_local_replicas: !groups.is_empty(), ..Record::default() });
    }
    let program = plan.program(cx, parameters, executors);
    if !program.uses_batches {
        return Ok(Record { program: Some(program), ..Record::default() });
    }
    let tables = recursions::placeholders(plan, &program, cx);
    let planned = Parts::plan(plan, &program, cx, parameters, tables, true).await;
    match planned {
        Ok(parts) => Ok(Record { program: Some(program), parts: parts.summaries(), ..Record::default() }),
        Err(error) if batch::may_be_own_limit(plan, &error) => Ok(Record::default()),
        Err(error) => Err(error),
    }
}

async fn describe(
    statement: Statement<'_>,
    program: &Program,
    cx: &RunContext,
    record: Record,
    options: &ExplainOptions,
) -> Result<(Tree, Reads)> {
    let plan = statement.plan;
    let Record { mut parts, actuals, sites, point_rows, uses_local_replicas, .. } = record;
    let mut tree = Tree::default();
    let mut reads = Reads { tables: Vec::new(), sites, uses_local_replicas };
    let part_options = DescribeOptions {
        qualifies: statement.qualifies,
        combines_tasks: !options.verbose,
        functions: &LoweredFunctions,
    };
    let mut described = HashMap::new();
    for relation in program.algebra.root.operators() {
        let Some(part) = parts.remove(&address(relation)) else { continue };
        let (node, names) = part.plan.describe(part_options, &mut tree, &mut reads).await?;
        described.insert(address(relation), DescribedPart::new(node, &names, &part));
    }
    let describer = Describer {
        statement,
        tree,
        parts: described,
        actuals: options.analyze.then_some(&actuals),
        lists_outputs: options.verbose,
        state: State::default(),
    };
    let (tree, scans) = describer.describe(program.estimate);
    for (table, fragments) in scans {
        // The scans that have run on this node have recorded their sites.
        if !options.analyze || point_rows.is_some() {
            let reader = cx.reader_of(plan, table)?;
            let mut rows = point_rows.unwrap_or(0);
            for &position in &fragments.kept {
                let site = reader.txn.site_for_read(&FragmentRef { table: fragments.table.clone(), position });
                let site_reads = reads.sites.entry(site).or_default();
                site_reads.add_fragment(&fragments.table.fragments[position].name);
                site_reads.rows += std::mem::take(&mut rows);
            }
        }
        reads.tables.push(fragments);
    }
    // The sizes include the rows that a policy or a view hides.
    if plan.algebra.accesses.iter().any(|access| access.is_barrier) {
        reads.sites.values_mut().for_each(|site| site.bytes = 0);
    }
    Ok((tree, reads))
}
