//! Finds the route and the plan that a statement would take, for EXPLAIN without ANALYZE.
//!
//! Invariant: no operator runs, and no table is locked.

use crate::row::bound::plan::RowPlan;
use crate::row::execution::batch::{self, Parts};
use crate::row::execution::recursions;
use crate::row::reads::observer::Record;
use crate::row::route_kind::{RouteKind, RouteSet};
use crate::row::routing::route::{self, FixedOrigin, Purpose, Route};
use crate::row::state::context::RunContext;
use atoll_model::{Result, SiteId};
use atoll_sql::planner::Executors;
use atoll_sql::types::Datum;

/// The routes that a client's session would offer an explained statement.
#[derive(Clone, Copy, Default)]
pub struct ClientRoutes {
    /// True if the result may be cached.
    pub is_cacheable: bool,
    /// The replica group whose host could run the statement.
    pub group: Option<SiteId>,
}

pub(super) async fn predict(
    plan: &RowPlan,
    cx: &RunContext,
    parameters: &[Datum],
    client: ClientRoutes,
    purpose: Purpose,
) -> Result<Record> {
    let mut origin = FixedOrigin { cx, lookup: client.is_cacheable.then_some(()), destination: client.group };
    let mut record = Record::default();
    let mut declined = RouteSet::default();
    let operators = loop {
        match route::choose(plan, &mut origin, parameters, purpose, declined)? {
            // The plan is the one that computes a result for the cache.
            Route::Cache(()) => {
                record.route = Some(RouteKind::Cache);
                declined = RouteSet::of(RouteKind::Cache).with(RouteKind::Call);
            }
            Route::Call(group) => {
                let program = Some(plan.hosted_program(cx, parameters, Executors::Rows.into()));
                return Ok(Record { program, route: Some(RouteKind::Call), shipped_to: Some(group), ..record });
            }
            Route::Point(kind) => return Ok(Record { route: record.route.or(Some(kind)), ..record }),
            Route::Operators(operators) => break operators,
        }
    };
    let program = &operators.program;
    if program.uses_batches {
        let tables = recursions::placeholders(plan, program, cx);
        let planned = Parts::plan(plan, program, cx, parameters, tables, true).await;
        match planned {
            Ok(parts) => record.parts = parts.summaries(),
            Err(error) if batch::may_be_own_limit(plan, &error) => return Ok(record),
            Err(error) => return Err(error),
        }
    }
    Ok(Record { program: Some(program.clone()), route: record.route.or(Some(operators.kind())), ..record })
}
