//! Statement shipping: runs a query, or the search of an UPDATE or DELETE, on the node that hosts all its fragments.
//!
//! This file is the session's side, `plan` decides what is sent, and `host` runs it.
//!
//! Invariant: shipping changes neither a result nor an error. The host declines whatever it cannot finish, including
//! a query with an error in its data, and the session then runs the statement itself in the same snapshot.

mod backend;
mod environment;
mod host;
mod plan;

pub use host::ShippedPlans;

use super::backend::TransactionBackend;
use super::context::RunContext;
use super::environment::StatementEnvironment;
use super::location;
use super::output;
use super::overrun::TIME_PER_CHECK;
use super::plan::RowPlan;
use super::program::Program;
use super::shipment::Shipment;
use crate::lower::wire::{read_value, write_item, write_value};
use crate::metrics;
use crate::read::DistributionMode;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result, Row, SiteId};
use atoll_ports::group::Blob;
use atoll_ports::shipping::{ShippedOutcome, ShippedQuery, ShippedResult, ShippedTable};
use atoll_sql::algebra::{ColumnId, Graph};
use atoll_sql::eval::{Evaluator, StoredRow, TableRows};
use atoll_sql::planner::{Executors, Target, cost};
use atoll_sql::types::Datum;
use plan::Arguments;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The least number of checks for an interrupt, one every 1,024 steps, after which the host declines a query that the
/// batch executor could run. The session's node cannot see that its estimate was wrong, and the host has no catalog.
const MIN_CHECKS: u32 = 16;
/// The greatest such number, which also applies to a query whose lookups the batch executor cannot take over.
const MAX_CHECKS: u32 = 4096;
/// The estimated cost that allows one more check. A check takes several times as long.
const COST_PER_CHECK: f64 = 25.0;

/// A statement that can be shipped now.
pub(super) struct Shipper<'a> {
    plan: &'a RowPlan,
    cx: &'a RunContext,
    parameters: &'a [Datum],
    max_rows: Option<usize>,
    pub(super) program: Arc<Program>,
    shipment: Arc<Shipment>,
    pub(super) group: SiteId,
    max_checks: Option<u32>,
}

/// The outcome of [`Shipper::run`].
pub(super) enum Shipped {
    Rows(ShippedRows),
    StaleSnapshot,
    Declined,
}

/// The rows of the shipped part of a plan.
pub(super) struct ShippedRows {
    rows: Vec<Vec<Datum>>,
    /// The address of the relation whose rows these are.
    pub(super) relation: usize,
    pub(super) columns: Vec<ColumnId>,
    /// The number of fragments that were read.
    pub(super) fragments: usize,
}

impl<'a> Shipper<'a> {
    /// Returns `None` if the statement must run on the session's node. A query stops after `max_rows`.
    pub(super) fn new(
        plan: &'a RowPlan,
        cx: &'a RunContext,
        parameters: &'a [Datum],
        max_rows: Option<usize>,
    ) -> Option<Self> {
        if !cx.small_plans
            || plan.is_point()
            || matches!(cx.distribution, DistributionMode::On | DistributionMode::Shuffle)
            || !location::is_any_remote(plan, cx)
            || !location::reads_remote_groups(plan, cx)
        {
            return None;
        }
        let target = |executors| Target { executors, max_rows };
        let program = plan.hosted_program(cx, parameters, target(Executors::Rows));
        let sites = location::sites_of_run(plan, cx, &program, parameters);
        let group = *sites.first().filter(|group| sites.len() == 1 && cx.txn.is_remote(**group))?;
        let shipment = program.shipment.get_or_init(|| Shipment::of(plan, &program).map(Arc::new)).clone()?;
        let cost = program.estimate.cost_of_first(max_rows.map_or(f64::INFINITY, |rows| rows as f64));
        let suits_batches = || plan.hosted_program(cx, parameters, target(Executors::Cheapest)).uses_batches;
        let max_checks = if !plan.may_use_batches(cx) {
            None
        } else if shipment.repeats_lookups {
            Some(MAX_CHECKS)
        } else if cost > cost::BATCH_STARTUP && suits_batches() {
            return None;
        } else {
            Some(((cost / COST_PER_CHECK) as u32).clamp(MIN_CHECKS, MAX_CHECKS))
        };
        let sees_all_writes = |own: &ShippedTable| matches!(cx.nesting.hidden_writes(None, &own.table), Ok(None));
        let is_ready = shipment.tables.iter().all(sees_all_writes) && !shipment.pause.skips_run();
        is_ready.then_some(Shipper { plan, cx, parameters, max_rows, program, shipment, group, max_checks })
    }

    /// Runs a client's query that does not lock. Returns `None` if the host declines it.
    pub(super) async fn query(self) -> Result<Option<Vec<Row>>> {
        let plan = self.plan;
        let session = &*self.cx.session;
        plan.declare_reads(&*self.cx.txn, true);
        let Shipped::Rows(ShippedRows { rows, fragments, .. }) = self.run().await? else { return Ok(None) };
        metrics::record_statement(fragments);
        rows.iter().map(|row| output::row(plan, session, row, &plan.settings)).collect::<Result<_>>().map(Some)
    }

    /// Runs the shipped part.
    pub(super) async fn run(self) -> Result<Shipped> {
        let Some(arguments) = self.arguments().await else { return Ok(Shipped::Declined) };
        let ShippedResult { outcome, reads, .. } = self.send(arguments).await?;
        let shipped = match outcome {
            ShippedOutcome::Rows(count, values) => {
                let invalid = || Error::new(ErrorKind::ProtocolViolation, "invalid result of a shipped query");
                let rows = self.decode(count, &values.0).ok_or_else(invalid)?;
                if let Some(observer) = self.cx.observer_of(self.plan) {
                    observer.record_shipment(self.program.clone(), self.group, count, values.0.len());
                }
                let columns = self.shipment.columns.clone();
                Shipped::Rows(ShippedRows { rows, relation: self.shipment.relation, columns, fragments: reads.len() })
            }
            ShippedOutcome::StaleSnapshot => Shipped::StaleSnapshot,
            ShippedOutcome::Declined | ShippedOutcome::UnknownPlan => {
                self.shipment.pause.start();
                // The shipped runs say nothing about the work that now happens on this node.
                self.plan.history.record_steps(u64::MAX);
                if let Some(checks) = self.max_checks.filter(|_| matches!(outcome, ShippedOutcome::Declined)) {
                    let time = f64::from(checks) * TIME_PER_CHECK;
                    self.plan.record_overrun(self.cx, self.parameters, self.max_rows, time);
                }
                Shipped::Declined
            }
        };
        metrics::record_shipped(!matches!(shipped, Shipped::Declined));
        Ok(shipped)
    }

    /// Returns `None` if a value has no encoding or cannot be computed. The statement might never need that value.
    async fn arguments(&self) -> Option<Blob> {
        let Shipper { plan, cx, parameters, max_rows, max_checks, .. } = *self;
        let transaction_start = cx.session.transaction_start();
        let mut bytes = Vec::with_capacity(64);
        let names = [Graph::BREADTH_SETTING, Graph::PROBES_SETTING].into_iter().filter(|_| self.shipment.has_graphs);
        let settings = names.filter_map(|name| Some((name.to_owned(), cx.session.setting(name)?))).collect();
        let statement_start = cx.started_at;
        write_item(&Arguments { transaction_start, statement_start, max_checks, max_rows, settings }, &mut bytes)?;
        for (value, ty) in parameters.iter().zip(&plan.algebra.parameters) {
            write_value(value, ty, &plan.settings, &mut bytes)?;
        }
        for call in &self.shipment.session_calls {
            let environment = StatementEnvironment::new(plan, cx);
            let mut backend = TransactionBackend::for_expressions(plan, cx);
            let mut evaluator = Evaluator::new(&plan.algebra, parameters, &mut backend, &environment);
            let value = evaluator.evaluate(call).await.ok()?;
            write_value(&value, &call.ty, &plan.settings, &mut bytes)?;
        }
        Some(Blob(bytes.into()))
    }

    async fn send(&self, arguments: Blob) -> Result<ShippedResult> {
        let Shipment { id, encoded, tables, lock_wait, is_sent, .. } = &*self.shipment;
        let mut query = ShippedQuery { plan_id: *id, plan: None, arguments, lock_wait: *lock_wait };
        if is_sent.load(Ordering::Relaxed) {
            let result = self.cx.txn.run_shipped(self.group, tables, &query).await?;
            if !matches!(result.outcome, ShippedOutcome::UnknownPlan) {
                return Ok(result);
            }
        }
        query.plan = Some(encoded.clone());
        is_sent.store(true, Ordering::Relaxed);
        self.cx.txn.run_shipped(self.group, tables, &query).await
    }

    fn decode(&self, count: usize, mut bytes: &[u8]) -> Option<Vec<Vec<Datum>>> {
        let types = &self.program.algebra.column_types;
        let mut rows = Vec::with_capacity(count.min(bytes.len()));
        for _ in 0..count {
            let mut row = Vec::with_capacity(self.shipment.columns.len());
            for column in &self.shipment.columns {
                row.push(read_value(&mut bytes, &types[column.index()], &self.plan.settings)?);
            }
            rows.push(row);
        }
        bytes.is_empty().then_some(rows)
    }
}

#[dyn_async]
impl TableRows for ShippedRows {
    fn is_finished(&self) -> bool {
        self.rows.is_empty()
    }

    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        Ok(self.rows.drain(..).map(|values| StoredRow { id: None, values }).collect())
    }
}
