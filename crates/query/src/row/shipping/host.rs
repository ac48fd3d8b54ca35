//! Runs the queries that other nodes ship to this node's replica groups.
//!
//! A query runs in the task of its branch's stream. That is on the runtime for statements, unless the query's recent
//! runs were short.
//!
//! Invariant: only the errors of locks and of the site are returned. Any other declines the query, because a message
//! does not carry all fields of an error.

use super::backend::BranchBackend;
use super::environment::HostEnvironment;
use super::plan::{Arguments, HostedPlan};
use crate::lower::wire::{DecodedRelation, read_item, read_value, write_value};
use crate::row::history;
use crate::row::row_source::BranchReader;
use crate::row::usage::Usage;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::group::Blob;
use atoll_ports::pacing;
use atoll_ports::shipping::{MAX_CACHED_ROWS, PlanId, ShippedOutcome, ShippedQuery, ShippedResult};
use atoll_ports::site::{Branch, Replica, Site};
use atoll_sql::eval::Execution;
use atoll_sql::types::Datum;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use tokio::time::Instant;

/// The size of a result beyond which a query is declined.
const MAX_RESULT_BYTES: usize = 4 << 20;
/// The maximum encoded size of the cached plans. A decoded plan is tens of times larger.
const MAX_CACHE_BYTES: usize = 1 << 20;
/// What each column and fragment adds to that size, because a plan keeps the definitions of its tables.
const DEFINITION_ITEM_BYTES: usize = 8;

/// The plans that other nodes have shipped most recently.
#[derive(Default)]
pub struct ShippedPlans(RwLock<PlanCache>);

#[derive(Default)]
struct PlanCache {
    plans: BTreeMap<PlanId, Arc<HostedPlan>>,
    /// The identities and sizes, oldest first.
    order: VecDeque<(PlanId, usize)>,
    bytes: usize,
}

impl ShippedPlans {
    /// Returns true if the recent runs of a query were short.
    pub fn is_likely_short(&self, query: &ShippedQuery) -> bool {
        query.plan.is_none()
            && self.0.read().plans.get(&query.plan_id).is_some_and(|plan| plan.history.is_likely_short())
    }

    /// Runs a query in a branch at `group`. See [`Shipping::run_shipped`](atoll_ports::site::Shipping::run_shipped).
    ///
    /// # Errors
    /// Those of the query's locks, and the loss of the group's leader.
    pub async fn run(
        &self,
        group: Arc<dyn Site>,
        branch: Arc<dyn Branch>,
        tables: Vec<Replica>,
        query: &ShippedQuery,
    ) -> Result<ShippedResult> {
        let Some(plan) = self.find_or_decode(query, &tables) else {
            return Ok(ShippedResult { outcome: ShippedOutcome::UnknownPlan, ..ShippedResult::default() });
        };
        let Some((arguments, parameters)) = read_arguments(&plan, &query.arguments.0) else {
            return Ok(ShippedResult::default());
        };
        let started_at = Instant::now();
        let environment = HostEnvironment::new(&plan.settings, &arguments);
        let reader = BranchReader { group, branch, tables, reads: Mutex::default(), counters: Default::default() };
        let mut backend = BranchBackend::new(&plan, reader);
        let (result, steps) = {
            let mut evaluation = pin!(evaluate(&plan, &parameters, &mut backend, &environment, arguments.max_rows));
            let run = poll_fn(|context| {
                environment.begin_poll();
                evaluation.as_mut().poll(context)
            });
            let run = pin!(run);
            history::measure(run).await
        };
        plan.history.record_steps(steps);
        pacing::record_statement(started_at.elapsed());
        let outcome = match result {
            Ok(rows) => rows,
            Err(_) if backend.has_stale_snapshot => ShippedOutcome::StaleSnapshot,
            Err(error) if backend.has_failed_lock || is_site_failure(&error) => return Err(error),
            Err(_) => return Ok(ShippedResult::default()),
        };
        Ok(backend.into_result(outcome))
    }

    fn find_or_decode(&self, query: &ShippedQuery, tables: &[Replica]) -> Option<Arc<HostedPlan>> {
        let Some(Blob(bytes)) = &query.plan else { return self.0.read().plans.get(&query.plan_id).cloned() };
        let plan = Arc::new(HostedPlan::decode(bytes, tables)?);
        let items: usize = tables.iter().map(|own| own.table.columns.len() + own.table.fragments.len()).sum();
        let size = bytes.len() + items * DEFINITION_ITEM_BYTES;
        let mut cache = self.0.write();
        if cache.plans.insert(query.plan_id, plan.clone()).is_none() {
            cache.order.push_back((query.plan_id, size));
            cache.bytes += size;
        }
        while cache.bytes > MAX_CACHE_BYTES
            && let Some((oldest, size)) = cache.order.pop_front()
        {
            cache.plans.remove(&oldest);
            cache.bytes -= size;
        }
        Some(plan)
    }
}

fn is_site_failure(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::SiteUnavailable | ErrorKind::CoordinatorChanged | ErrorKind::SerializationFailure)
}

fn read_arguments(plan: &HostedPlan, mut bytes: &[u8]) -> Option<(Arguments, Vec<Datum>)> {
    let arguments: Arguments = read_item(&mut bytes)?;
    let parameters = plan.relation.parameters.iter().map(|ty| read_value(&mut bytes, ty, &plan.settings));
    Some((arguments, parameters.collect::<Option<_>>()?))
}

async fn evaluate(
    plan: &HostedPlan,
    parameters: &[Datum],
    backend: &mut BranchBackend<'_>,
    environment: &HostEnvironment,
    max_rows: Option<usize>,
) -> Result<ShippedOutcome> {
    let DecodedRelation { root, output, columns, .. } = &plan.relation;
    let mut count = 0;
    let mut bytes = Vec::new();
    let mut ids = Vec::new();
    let mut usage = Usage::up_to(MAX_RESULT_BYTES);
    let mut execution = Execution::of_relation(root, *columns, parameters, &mut *backend, environment)?;
    while max_rows.is_none_or(|limit| count < limit) && execution.advance().await? {
        count += 1;
        usage.add_bytes(execution.values().map(Datum::memory_size).sum())?;
        for (value, ty) in execution.values().zip(output) {
            write_value(value, ty, &plan.settings, &mut bytes)
                .ok_or_else(|| Error::unsupported("a value of a shipped query has no encoding"))?;
        }
        if let Some(Datum::Bytea(id)) = plan.target.and_then(|target| execution.values().nth(target.column)) {
            ids.push(id.clone());
        }
    }
    drop(execution);
    // The session locks more rows itself, in chunks of bounded size.
    if let Some(target) = plan.target.filter(|_| count <= MAX_CACHED_ROWS) {
        backend.lock_targets(target, &ids).await?;
    }
    Ok(ShippedOutcome::Rows(count, Blob(bytes.into())))
}
