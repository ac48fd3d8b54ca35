//! EXPLAIN in PostgreSQL's layout: finds the program that runs a statement, and describes its operators.
//!
//! Invariants:
//! - With ANALYZE, the route and the plan are those of the attempt that has finished.
//! - Without ANALYZE, no operator runs.

mod operators;
mod prediction;
mod scans;

pub use prediction::ClientRoutes;

use super::authorized::AuthorizedPlan;
use super::bound::choices::Choices;
use super::bound::plan::RowPlan;
use super::bound::program::Program;
use super::reads::observer::{Observer, Record};
use super::route_kind::RouteKind;
use super::routing::route::Purpose;
use super::state::context::RunContext;
use super::state::environment::StatementEnvironment;
use crate::LoweredFunctions;
use crate::explain::{Actual, ExplainOptions, Explanation, Property, Reads, SiteReads, Tree};
use crate::node_address::address;
use crate::read::DescribeOptions;
use atoll_model::{Result, SiteId, Value};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::session::Execution;
use atoll_ports::work::{self, Chain};
use atoll_sql::algebra::Relation;
use atoll_sql::planner::Executors;
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use operators::{DescribedPart, Describer, State};
use prediction::predict;
use scans::Statement;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Runs a command whose query is explained. The command must run that query in the given context.
pub type ExplainedCommand<'a> = Box<dyn FnOnce(RunContext) -> BoxFuture<'a, Result<()>> + Send + 'a>;

/// The kind of statement that EXPLAIN describes.
pub enum Explained<'a> {
    /// A query or a change.
    Statement(ClientRoutes),
    /// A query or a change that another node has shipped to this host of a group, for ANALYZE.
    Call(SiteId),
    /// The query of DECLARE.
    Cursor,
    /// The query of a command, which ANALYZE runs in place of the query.
    Command(ExplainedCommand<'a>),
}

/// What ANALYZE has measured from outside the executors.
struct Measurement {
    duration: Duration,
    /// The number of changed or returned rows, and the size of the latter.
    count: u64,
    bytes: usize,
}

/// Returns the rows of an EXPLAIN.
pub(crate) async fn explain(
    authorized: AuthorizedPlan<'_>,
    cx: RunContext,
    parameters: &[Datum],
    options: &ExplainOptions,
    explained: Explained<'_>,
) -> Result<Vec<String>> {
    let plan = authorized.as_arc();
    let started_at = Instant::now();
    if plan.planning.choices == Choices::Several {
        // Other statements leave this to the background. With it, the plan is the one that will last.
        plan.load_statistics(&*cx.cluster).boxed().await;
        cx.interrupt.check()?;
    }
    let observer = Arc::new(Observer::new(plan));
    let cx = RunContext { observer: Some(observer.clone()), ..cx };
    let chain = options.analyze.then(Chain::default);
    let past = work::within(chain.as_ref(), cx.at_system_times(plan, parameters)).await?;
    let cx = past.unwrap_or(cx);

    let (client, purpose) = match &explained {
        Explained::Statement(client) => (*client, Purpose::Statement),
        Explained::Call(_) => (ClientRoutes::default(), Purpose::Statement),
        Explained::Cursor => (ClientRoutes::default(), Purpose::Cursor),
        Explained::Command(_) => (ClientRoutes::default(), Purpose::Command),
    };
    let host_of = if let Explained::Call(group) = &explained { Some(*group) } else { None };
    let (mut record, measured) = if options.analyze {
        let running = run(authorized, cx.clone(), parameters.to_vec(), explained).boxed();
        let measured = work::within(chain.as_ref(), running).await?;
        (observer.take_record(), Some(measured))
    } else {
        (predict(plan, &cx, parameters, client, purpose).boxed().await?, None)
    };
    let regions = if options.analyze { cx.txn.used_regions().names } else { Vec::new() };
    let is_point = record.route.is_some() && record.program.is_none();
    let program = record.program.take().unwrap_or_else(|| plan.program(&cx, parameters, Executors::Rows));
    if let Some(measured) = measured.as_ref().filter(|_| is_point) {
        add_point_run(&program, &mut record, measured);
    }
    let execution = measured.map(|measured| measured.duration.saturating_sub(record.planning));
    let mut work = chain.map(|chain| chain.finish());
    if let (Some(group), Some(work)) = (host_of, &mut work) {
        record.route = Some(RouteKind::Call);
        record.shipped_to = Some(group);
        // The call itself has left the session's node before this count began.
        work.requests += 1;
        work.round_trips += 1;
    }
    let route = record.route.unwrap_or(RouteKind::Rows).name();

    let environment = StatementEnvironment::new(plan, &cx);
    let qualifies = options.verbose || count_sources(plan) > 1;
    let statement = Statement { plan, algebra: &program.algebra, parameters, environment: &environment, qualifies };
    let (tree, reads) = describe(statement, &program, &cx, record, options).boxed().await?;
    let planning = started_at.elapsed().saturating_sub(execution.unwrap_or_default());
    Ok(Explanation { tree, reads, route, planning, execution, work, regions }.lines(options, &plan.catalog))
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

/// Runs a statement to its end.
async fn run(
    plan: AuthorizedPlan<'_>,
    cx: RunContext,
    parameters: Vec<Datum>,
    explained: Explained<'_>,
) -> Result<Measurement> {
    let started_at = Instant::now();
    let mut count = 0;
    let mut bytes = 0;
    if let Explained::Command(command) = explained {
        command(cx).await?;
        return Ok(Measurement { duration: started_at.elapsed(), count, bytes });
    }
    let execution = super::run(plan, cx, parameters).await?;
    match execution {
        Execution::Batches { mut stream, .. } => while stream.try_next().await?.is_some() {},
        Execution::Done { rows: Some(rows), .. } => count = rows,
        Execution::Rows { rows, .. } => {
            count = rows.len() as u64;
            bytes = rows.iter().flatten().map(Value::size).sum();
        }
        _ => {}
    }
    Ok(Measurement { duration: started_at.elapsed(), count, bytes })
}

/// Records the run of a point plan, which has no operators to measure. Each one that reads stands for all its rows.
fn add_point_run(program: &Program, record: &mut Record, measured: &Measurement) {
    let Measurement { duration, count, bytes } = *measured;
    record.point_reads = Some(SiteReads { rows: count as usize, bytes, ..SiteReads::default() });
    for operator in program.algebra.root.operators() {
        let rows = if matches!(operator, Relation::Modify(..)) { 0 } else { count };
        let actual = Actual { loops: 1, rows, startup: duration, total: duration, ..Actual::default() };
        record.actuals.insert(address(operator), actual);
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
    let Record { mut parts, route, shipped_to, actuals, sites, mut point_reads, .. } = record;
    let uses_local_replicas = route == Some(RouteKind::FollowerRows);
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
    let (mut tree, scans) = describer.describe(program.estimate);
    if let (Some(root), Some(group)) = (tree.nodes.last_mut(), shipped_to) {
        root.set(Property::ShippedTo, plan.catalog.sites().name_of(group));
    }
    for (table, fragments) in scans {
        // Operators that have run have recorded their sites. A global index reads only one of the fragments.
        if !options.analyze || (point_reads.is_some() && fragments.global_index.is_none()) {
            let reader = cx.reader_of(plan, table)?;
            for &position in &fragments.kept {
                let site = reader.txn.site_for_read(&FragmentRef { table: fragments.table.clone(), position });
                let site_reads = reads.sites.entry(site).or_insert_with(|| point_reads.take().unwrap_or_default());
                site_reads.add_fragment(&fragments.table.fragments[position].name);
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
