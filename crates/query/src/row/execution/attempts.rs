//! Runs a statement that writes, locks or calls volatile routines, and starts it again if its snapshot proves stale.
//!
//! Invariant: no write or notification of an abandoned attempt remains. Statement triggers and AFTER triggers fire only
//! once.

use super::backend::TransactionBackend;
use super::batch::{self, Parts, better_error};
use super::overrun::{self, Watch};
use super::progress::{self, QueryProgress};
use super::recheck::{self, LatestVersions, MissedTables};
use super::size_check::SizeCheck;
use crate::row::bound::history;
use crate::row::bound::plan::RowPlan;
use crate::row::bound::program::Program;
use crate::row::nested::Frame;
use crate::row::output::Outcome;
use crate::row::restarts::Restarts;
use crate::row::route_kind::{RouteKind, RouteSet};
use crate::row::routing::route::Operators;
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::row_spool::RowSpool;
use atoll_model::{Error, Result, TriggerTiming};
use atoll_ports::cluster::TableLock;
use atoll_ports::site::Isolation;
use atoll_sql::eval;
use atoll_sql::planner::Executors;
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use std::pin::pin;
use std::sync::Arc;

/// Runs a statement with its triggers.
pub(crate) fn run<'a>(
    plan: &'a Arc<RowPlan>,
    route: Operators,
    cx: &'a RunContext,
    parameters: &'a [Datum],
) -> BoxFuture<'a, Result<Outcome>> {
    Box::pin(async move {
        let writes = cx.nesting.writes();
        let channel_commands = plan.has_effects.then(|| cx.txn.channel_command_count());
        run_with_triggers(plan, route, cx, parameters).await.map_err(|error| {
            // The caller may start the statement again.
            if let Some(count) = channel_commands {
                cx.txn.truncate_channel_commands(count);
            }
            let error = plan.redact(error, &*cx.txn);
            if cx.nesting.writes() == writes { error } else { error.after_effects() }
        })
    })
}

async fn run_with_triggers(
    plan: &Arc<RowPlan>,
    route: Operators,
    cx: &RunContext,
    parameters: &[Datum],
) -> Result<Outcome> {
    if plan.compares_versions_with_id() && !plan.targets.is_empty() {
        // The locks below would assign an ID that other nodes may have passed.
        cx.txn.require_own_node()?;
        cx.session.transaction_id().await?;
    }
    for table in &plan.targets {
        cx.txn.check_writable(table)?;
        cx.txn.lock_table(table, TableLock::Write).await?;
    }
    plan.summary.rules.check_current(&plan.targets, &*cx.txn)?;
    for (relation, event, columns) in &plan.summary.triggered {
        let rules = plan.summary.rules.table(*relation)?;
        rules.fire_for_statement(cx, TriggerTiming::Before, *event, columns, None).await?;
    }
    let mut savepoint = None;
    if may_write_before_locking(plan) && cx.txn.options().isolation == Isolation::ReadCommitted {
        cx.nesting.settle(cx).await?;
        savepoint = Some(cx.nesting.trackers.savepoint(&*cx.txn));
    }
    let (outcome, frame) = repeat(plan, route, cx, parameters, savepoint).await?;
    if let Some(savepoint) = savepoint {
        cx.txn.release(savepoint);
    }
    if let Some(frame) = frame {
        let scope = plan.may_call_routines().then(|| cx.nesting.statement_scope(true));
        let mut fired = frame.events.fire(cx).await;
        if let Some(scope) = scope {
            fired = scope.finish(fired).await;
        }
        fired.map_err(Error::after_effects)?;
    }
    Ok(outcome)
}

/// Returns true if a nested statement may write before the statement has locked all its rows.
fn may_write_before_locking(plan: &RowPlan) -> bool {
    let summary = &plan.summary;
    let locks_late = plan.locks_rows || plan.writing.is_in_with;
    (summary.calls_volatile_routines && summary.changes_scanned_rows)
        || (locks_late && (summary.calls_volatile_routines || summary.has_early_triggers))
}

/// Returns true if the statement does nothing between its rows that postponed inserts would have to precede.
fn collects_inserts(plan: &RowPlan) -> bool {
    plan.writing.updates_on_conflict.is_none() && !plan.locks_rows && !plan.reads_system_view()
}

/// Makes attempts until one finds its rows unchanged. Also returns the frame of that attempt.
async fn repeat(
    plan: &Arc<RowPlan>,
    mut route: Operators,
    cx: &RunContext,
    parameters: &[Datum],
    savepoint: Option<u64>,
) -> Result<(Outcome, Option<Arc<Frame>>)> {
    let environment = StatementEnvironment::new(plan, cx);
    let mut declined = RouteSet::default();
    let mut batch_error = None;
    let mut restarts = Restarts::default();
    let mut matched_rows = None;
    let mut missed_tables: Option<Box<MissedTables>> = None;
    let mut latest_versions = None;
    let mark = cx.mark_cursors(plan);
    let channel_commands = plan.has_effects.then(|| cx.txn.channel_command_count());
    loop {
        let mut backend = TransactionBackend::new(plan, cx, false);
        let writes = cx.nesting.writes();
        backend.can_restart = true;
        backend.must_converge = restarts.must_converge();
        backend.matched_rows = matched_rows.take();
        backend.missed_tables = missed_tables.take();
        backend.latest_versions = latest_versions.take();
        let uses_batches = route.program.uses_batches;
        let mut may_have_had_effects = false;
        let attempt = async {
            if plan.summary.outlasts_routines() && cx.txn.options().isolation == Isolation::ReadCommitted {
                Box::pin(backend.keep_snapshot()).await?;
            }
            backend.watch = Watch::new(plan, &route.program, parameters, None);
            if uses_batches {
                backend.set_parts(Box::pin(Parts::prepare(plan, &route.program, cx, parameters)).await?);
            } else if route.executors != Executors::Rows {
                backend.set_parts(Parts::default());
            }
            may_have_had_effects = plan.has_effects;
            evaluate(&route.program, parameters, &mut backend, &environment, route.purpose.max_rows()).await
        };
        let scope = plan.locks_ahead().then(|| cx.nesting.statement_scope(collects_inserts(plan)));
        let reading = QueryProgress::start(plan, &route.program, cx);
        let mut attempt = progress::count(reading.as_deref(), pin!(attempt)).await;
        if let Some(scope) = scope {
            attempt = scope.finish(attempt).await;
        }
        let result = match attempt {
            Ok(outcome) => backend.finish().await.map(|frame| (outcome, frame)),
            Err(error) if overrun::is_overrun(&error) => {
                declined = declined.with(RouteKind::Rows);
                route = route.again(plan, cx, parameters, declined);
                matched_rows = backend.matched_rows.take();
                missed_tables = backend.missed_tables.take();
                continue;
            }
            Err(error) if backend.has_flushed || !uses_batches || may_have_had_effects => Err(error),
            Err(error) if cx.nesting.writes() != writes => Err(error),
            Err(error) if batch::may_be_own_limit(plan, &error) => {
                (batch_error, matched_rows) = (Some(error), backend.matched_rows.take());
                missed_tables = backend.missed_tables.take();
                cx.rewind_cursors(mark.as_ref())?;
                declined = declined.with(RouteKind::Batches);
                route = route.again(plan, cx, parameters, declined);
                continue;
            }
            Err(error) => Err(error),
        };
        if backend.has_flushed {
            return result.map_err(Error::after_effects);
        }
        if !backend.has_stale_snapshot {
            return result
                .map_err(|error| batch_error.into_iter().fold(error, |second, first| better_error(first, second)));
        }
        if cx.nesting.writes() != writes {
            let Some(savepoint) = savepoint else { return result };
            cx.nesting.trackers.rollback_to(&*cx.txn, savepoint);
        }
        matched_rows = backend.matched_rows.take();
        missed_tables = backend.missed_tables.take();
        for changes in backend.stale_changes.iter().filter(|changes| changes.lacks_old_rows()) {
            missed_tables.get_or_insert_default().add(&changes.table);
        }
        cx.rewind_cursors(mark.as_ref())?;
        if let Some(count) = channel_commands {
            cx.txn.truncate_channel_commands(count);
        }
        restarts.count().await?;
        if backend.has_locked_many_rows() {
            restarts.count_large()?;
        }
        let is_overrun = declined.contains(RouteKind::Rows);
        let mut keeps_snapshot = matched_rows.is_none()
            && backend.latest_versions.as_ref().is_none_or(|known| known.lack_tables_of(&backend.stale_changes))
            && cx.nesting.writes() == writes
            && recheck::may_keep_snapshot(plan, &*cx.txn, backend.has_saved_snapshot())
            && (!uses_batches
                || backend.must_converge
                || (!is_overrun && recheck::has_small_tables(plan, &*cx.cluster, &*cx.txn)));
        if keeps_snapshot && !backend.stale_changes.is_empty() {
            let locked = std::mem::take(&mut backend.stale_changes);
            let missed = missed_tables.as_deref().filter(|_| backend.must_converge);
            latest_versions = Box::pin(LatestVersions::of(locked, backend.latest_versions.take(), missed, cx)).await?;
        }
        keeps_snapshot &= latest_versions.is_some();
        if !keeps_snapshot {
            if let Some(missed) = missed_tables.as_mut().filter(|_| restarts.must_converge()) {
                Box::pin(missed.freeze(cx)).await?;
            }
            cx.txn.begin_statement().await?;
        }
        // Only the row executor can continue on a stale snapshot.
        let excluded = if keeps_snapshot { declined.with(RouteKind::Batches) } else { declined };
        route = route.again(plan, cx, parameters, excluded);
    }
}

/// Runs the operators of a program once.
pub(crate) async fn evaluate(
    program: &Program,
    parameters: &[Datum],
    backend: &mut TransactionBackend<'_>,
    environment: &StatementEnvironment,
    max_rows: Option<usize>,
) -> Result<Outcome> {
    let evaluation = pin!(async {
        let cx = backend.context();
        let mut size_check = SizeCheck::new(backend.plan());
        let mut execution = eval::Execution::new(&program.algebra, parameters, backend, environment)?;
        let mut count = 0;
        let mut rows = RowSpool::default();
        while max_rows.is_none_or(|limit| rows.len() < limit) && execution.advance().await? {
            count += 1;
            if size_check.is_due(count) {
                size_check.run(cx, count).await?;
            }
            if program.algebra.output.is_some() {
                rows.push(execution.values().cloned().collect(), cx)?;
            }
        }
        Ok::<_, Error>(Outcome { count, rows })
    });
    let (result, steps) = history::measure(evaluation).await;
    program.check_estimate(steps);
    result
}
