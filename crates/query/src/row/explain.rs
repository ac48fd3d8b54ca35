//! The entry point of EXPLAIN, and the row executor's part of EXPLAIN (INTERNAL). That format has one line for each
//! operator that does more than compute or select columns.

use super::authorized::AuthorizedPlan;
use super::bound::outline::{self, Reaches};
use super::bound::plan::RowPlan;
use super::bound::program::Program;
use super::describe::Explained;
use super::execution::attempts;
use super::execution::batch::Parts;
use super::execution::query;
use super::execution::recursions;
use super::route_kind::RouteKind;
use super::routing::route::{self, Purpose};
use super::state::context::RunContext;
use crate::read::{ExplainOptions, Report, Step};
use atoll_model::{Error, Result};
use atoll_ports::work::Chain;
use atoll_sql::algebra::{Action, Reach, Relation};
use atoll_sql::planner::Executors;
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use std::sync::Arc;
use std::time::Instant;

/// The depth beyond which lines are not indented further, so that the text stays linear in the size of the plan.
const MAX_INDENT: usize = 64;

/// Explains a statement. The internal format shows it as it runs if it is large, whatever its route is.
pub fn explain<'a>(
    plan: AuthorizedPlan<'a>,
    cx: RunContext,
    parameters: &'a [Datum],
    options: &'a ExplainOptions,
    explained: Explained<'a>,
) -> BoxFuture<'a, Result<Vec<String>>> {
    async move {
        let interrupt = cx.interrupt.clone();
        let lines = explain_in_format(plan, cx, parameters, options, explained).await?;
        // The planner discards the errors of its estimates.
        interrupt.check().map(|()| lines)
    }
    .boxed()
}

async fn explain_in_format(
    plan: AuthorizedPlan<'_>,
    cx: RunContext,
    parameters: &[Datum],
    options: &ExplainOptions,
    explained: Explained<'_>,
) -> Result<Vec<String>> {
    if !options.internal {
        return super::describe::explain(plan, cx, parameters, options, explained).boxed().await;
    }
    if !options.analyze {
        return internal_report(plan.as_arc(), cx, parameters, options).boxed().await?.lines().boxed().await;
    }
    if matches!(explained, Explained::Command(_)) {
        return Err(Error::unsupported(
            "EXPLAIN options ANALYZE and INTERNAL cannot be used together for this statement",
        ));
    }
    let chain = Chain::default();
    let mut report = chain.count(internal_report(plan.as_arc(), cx, parameters, options).boxed()).await?;
    report.work = Some(chain.finish());
    report.lines().boxed().await
}

/// Plans a statement, and runs it for ANALYZE.
async fn internal_report<'a>(
    plan: &'a Arc<RowPlan>,
    cx: RunContext,
    parameters: &[Datum],
    options: &'a ExplainOptions,
) -> Result<Report<'a>> {
    let started_at = Instant::now();
    let cx = cx.at_system_times(plan, parameters).await?.unwrap_or(cx);
    // A small change runs on the row executor, but only the parts show its fragments and sites.
    let uses_batches = !cx.disabled_routes.contains(RouteKind::Batches)
        && plan.allows_batches()
        && (!options.analyze || plan.planning.may_be_large || !plan.writes_or_locks());
    let program = plan.program(&cx, parameters, if uses_batches { Executors::Batches } else { Executors::Rows });
    let mut parts = if uses_batches {
        let tables = if options.analyze {
            recursions::compute(plan, &program, &cx, parameters).await?
        } else {
            recursions::placeholders(plan, &program, &cx)
        };
        Parts::plan(plan, &program, &cx, parameters, tables, true).await?
    } else {
        Parts::default()
    };
    if options.costs {
        parts.add_estimates();
    }
    let steps = steps(&program, &parts, parameters);
    let planning = started_at.elapsed();
    let mut report = Report::new(options, &plan.catalog, steps, planning);
    if options.analyze {
        let rows = if plan.writes_or_locks() {
            let route = route::begin_operators(plan, &cx, parameters, Purpose::Command).await?;
            attempts::run(plan, route, &cx, parameters).await?.count as usize
        } else {
            let batches = query::start(plan, program, &cx, parameters, parts);
            batches.try_fold(0, |rows, batch| std::future::ready(Ok(rows + batch.num_rows()))).await?
        };
        report.execution = Some((started_at.elapsed() - planning, rows));
    }
    Ok(report)
}

fn steps(program: &Program, parts: &Parts, parameters: &[Datum]) -> Vec<(usize, Step)> {
    if let Some(whole) = parts.get(&program.algebra.root) {
        return vec![(0, Step::Batches(whole.clone()))];
    }
    let reaches = outline::reaches(&program.algebra.root, parameters);
    let mut lines = vec![(0, Step::Rows("Row executor".to_owned()))];
    let mut pending = vec![(&program.algebra.root, 1, "")];
    while let Some((relation, depth, role)) = pending.pop() {
        if let Some(part) = parts.get(relation) {
            lines.push((depth.min(MAX_INDENT), Step::Batches(part.clone())));
            continue;
        }
        let mut inputs = Vec::new();
        relation.for_each_input(&mut |input| inputs.push((input, "")));
        relation.for_each_subquery(&mut |subquery| inputs.push((&*subquery.relation, "Subquery: ")));
        let line = describe(relation, &reaches);
        for (index, (input, own_role)) in inputs.into_iter().enumerate().rev() {
            let inherits_role = line.is_none() && index == 0;
            pending.push((input, depth + usize::from(line.is_some()), if inherits_role { role } else { own_role }));
        }
        lines.extend(line.map(|line| (depth.min(MAX_INDENT), Step::Rows(format!("{role}{line}")))));
    }
    lines
}

/// Returns the line of an operator. For most operators, it is that of the plan's outline.
fn describe(relation: &Relation, reaches: &Reaches) -> Option<String> {
    match relation {
        Relation::Map(..) | Relation::Project(..) => None,
        Relation::Scan(scan) if matches!(reaches.get(&std::ptr::from_ref(&**scan)), Some(Reach::Table) | None) => {
            Some(format!("Scan on {} (all rows)", scan.table.name))
        }
        Relation::Join(join) => {
            let method = match (join.lateral, join.lookup) {
                (true, _) => "lateral",
                (_, true) => "lookup",
                _ if join.merge.is_some() => "merge",
                _ => "hash",
            };
            Some(format!("{:?} join ({method})", join.kind))
        }
        Relation::Modify(_, modify) => {
            let verb = match modify.actions.as_slice() {
                [(None, Action::Insert(..))] => "Insert",
                [(None, Action::Update(_))] => "Update",
                [(None, Action::Delete)] => "Delete",
                _ => "Merge",
            };
            Some(format!("{verb} on {}", modify.table.name))
        }
        _ => outline::label(relation, reaches),
    }
}
