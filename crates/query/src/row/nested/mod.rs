//! Nested statements, which routines and triggers run while other statements wait for them.
//!
//! Invariants:
//! - A statement of a volatile routine sees the rows that the enclosing statements have changed so far. Their buffered
//!   changes are written when a nested statement could observe them, and before a savepoint.
//! - The scans of an enclosing statement see no write that happens while it waits. Nor do its STABLE functions.
//! - In READ COMMITTED, they also see no later commit to embedded data: the statement returns to its own snapshot.

mod comparison;
mod frame;
mod inserts;
mod locks;
mod stable_reads;

pub(crate) use comparison::is_same_row;
pub(crate) use frame::{Frame, modified_by_trigger};
pub use inserts::{InsertScope, postpone_insert};
pub(crate) use locks::LockedRows;

use super::authorized::AuthorizedPlan;
use super::bound::history;
use super::bound::plan::RowPlan;
use super::execution::attempts;
use super::execution::backend::TransactionBackend;
use super::execution::progress::{self, QueryProgress};
use super::execution::query;
use super::execution::size_check;
use super::output::Outcome;
use super::point::{PointContext, run_nested_point};
use super::route_kind::RouteSet;
use super::routing::route::{self, Operators, Purpose, Route};
use super::state::context::RunContext;
use super::state::environment::StatementEnvironment;
use super::state::nesting::Nesting;
use atoll_model::{Error, ErrorKind, Result, Table};
use atoll_ports::work;
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use std::pin::pin;
use std::sync::Arc;

/// How a nested statement runs.
#[derive(Clone, Copy)]
pub struct NestedOptions {
    /// False for a statement of a STABLE or IMMUTABLE function, which shares the snapshot of its caller.
    pub is_volatile: bool,
    /// The number of rows after which a query stops. A change always runs to completion.
    pub max_rows: Option<usize>,
}

/// The result of a nested statement.
pub type NestedResult = Outcome;

impl Nesting {
    /// Writes the buffered changes of the waiting statements, so that a rollback to a later savepoint keeps them.
    ///
    /// # Errors
    /// Those of the writes, which belong to the waiting statements.
    pub async fn settle(&self, cx: &RunContext) -> Result<()> {
        cx.interrupt.check()?;
        self.write_postponed().await?;
        self.prepare(false, &|_| true).await
    }

    /// Starts a nested statement that is neither a query nor a change.
    ///
    /// # Errors
    /// As for [`Nesting::settle`], and those of taking a snapshot.
    pub async fn begin_utility(&self, cx: &RunContext) -> Result<()> {
        // A series of DDL statements may never wait, and must not delay the tasks that renew the node's lease.
        tokio::task::yield_now().await;
        self.write_postponed().await?;
        self.prepare(true, &|_| true).await?;
        self.count_write();
        cx.txn.begin_statement().await
    }

    async fn begin(&self, plan: &RowPlan, cx: &RunContext, is_volatile: bool) -> Result<()> {
        if plan.only_inserts() {
            self.write_batches().await?;
        } else if plan.sources.scans > 0 || plan.writes() || plan.has_effects || plan.may_call_routines() {
            self.write_postponed().await?;
        }
        if plan.has_effects || plan.writes_or_locks() {
            self.frames.lock().iter().for_each(|frame| frame.release_snapshot());
        }
        if !plan.needs_snapshot_at_start() {
            return Ok(());
        }
        let renews = is_volatile && self.may_renew_snapshot();
        if is_volatile {
            // A write for a STABLE function would keep the statement from starting again.
            let observes_all = plan.summary.calls_stable_routines && plan.writes_or_locks();
            self.prepare(renews || plan.writes(), &|table| observes_all || plan.observes(table)).await?;
        } else {
            self.begin_stable(plan, cx).await?;
        }
        if renews {
            cx.txn.begin_statement().await?;
        }
        if !renews || self.frames.lock().iter().any(|frame| frame.inherits_snapshot()) {
            // Other statements read in the same snapshot.
            cx.txn.set_reads_announced(false);
        }
        Ok(())
    }

    fn may_renew_snapshot(&self) -> bool {
        !self.frames.lock().iter().any(|frame| frame.holds_snapshot())
    }
}

impl RowPlan {
    /// Returns false if a nested statement reads no table, except through STABLE functions that no wait can precede.
    fn needs_snapshot_at_start(&self) -> bool {
        self.sources.scans > 0 || self.writes() || (self.summary.calls_stable_routines && self.has_effects)
    }

    /// Returns true if the outcome of the statement can depend on the rows of a table.
    fn observes(&self, table: &Table) -> bool {
        let refers = |from: &Table, to: &Table| from.foreign_keys.iter().any(|key| key.parent == to.id);
        self.summary.scanned.contains(&table.id)
            || self.summary.referencing.contains(&table.id)
            || self.targets.iter().any(|target| target.id == table.id || refers(target, table))
    }
}

/// Runs a query or a change within a routine. In READ COMMITTED, that of a volatile routine gets a new snapshot.
///
/// # Errors
/// Those of the statement. After an error that is marked as before any effect, a volatile routine can bind the
/// statement again and retry it.
pub fn run_nested<'a>(
    authorized: AuthorizedPlan<'a>,
    cx: &'a RunContext,
    parameters: &'a [Datum],
    options: NestedOptions,
) -> BoxFuture<'a, Result<NestedResult>> {
    Box::pin(async move {
        let plan: &RowPlan = authorized.as_arc();
        let nesting = &*cx.nesting;
        let waited_with = plan.lock_for_reading(&*cx.txn).await?.then(|| cx.txn.catalog().version());
        nesting.begin(plan, cx, options.is_volatile).await?;
        if waited_with.is_some_and(|version| version != cx.txn.catalog().version()) {
            let message = "the catalog has changed while the statement waited for a table lock";
            return Err(Error::new(ErrorKind::SerializationFailure, message).before_any_effect());
        }
        let mark = cx.mark_cursors(plan);
        let calls_stable_routines = options.is_volatile && plan.summary.calls_stable_routines;
        let listed = calls_stable_routines.then(|| nesting.list_stable_caller(!plan.needs_snapshot_at_start()));
        let max_rows = options.max_rows.filter(|_| !plan.writes());
        let result = work::aside(pin!(run(authorized, cx, parameters, max_rows))).await;
        drop(listed);
        if plan.writes() || plan.has_effects {
            nesting.count_write();
        }
        let rows = result.as_ref().map_or(0, |outcome| outcome.count);
        if let Some(check) = size_check::count_nested(plan, cx, rows) {
            check.await?;
        }
        if options.is_volatile && result.as_ref().is_err_and(Error::is_before_any_effect) {
            nesting.frames.lock().iter().for_each(|frame| frame.release_snapshot());
            cx.rewind_cursors(mark.as_ref())?;
            nesting.begin(plan, cx, true).await?;
        }
        result
    })
}

async fn run(
    authorized: AuthorizedPlan<'_>,
    cx: &RunContext,
    parameters: &[Datum],
    max_rows: Option<usize>,
) -> Result<Outcome> {
    let plan = authorized.as_arc();
    let mut declined = RouteSet::default();
    let mut origin = route::local(cx);
    let route = loop {
        let route = route::begin(authorized, &mut origin, parameters, Purpose::Nested(max_rows), declined).await?;
        match route {
            Route::Point(kind) => {
                match run_nested_point(authorized, kind, PointContext::of(cx), parameters, max_rows).await? {
                    Some(outcome) => return Ok(outcome),
                    None => declined = declined.with(kind),
                }
            }
            Route::Operators(route) => break route,
        }
    };
    let past = cx.at_system_times(plan, parameters).await?;
    let cx = past.as_ref().unwrap_or(cx);
    // The steps predict whether the next run is worth counting.
    let (result, steps) = history::measure(pin!(run_operators(plan, route, cx, parameters, max_rows))).await;
    plan.history.record_steps(steps);
    result
}

async fn run_operators(
    plan: &Arc<RowPlan>,
    route: Operators,
    cx: &RunContext,
    parameters: &[Datum],
    max_rows: Option<usize>,
) -> Result<Outcome> {
    if plan.writes_or_locks() {
        return attempts::run(plan, route, cx, parameters).await;
    }
    let reading = QueryProgress::start(plan, &route.program, cx);
    if route.program.uses_batches {
        let rows = progress::count(reading.as_deref(), query::collect(plan, route, cx, parameters)).await;
        return rows.map(Outcome::of);
    }
    let mut backend = TransactionBackend::new(plan, cx, false);
    let environment = StatementEnvironment::new(plan, cx);
    let evaluation = attempts::evaluate(&route.program, parameters, &mut backend, &environment, max_rows);
    let result = progress::count(reading.as_deref(), pin!(evaluation)).await;
    backend.abandon();
    result
}
