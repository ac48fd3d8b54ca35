//! Sends a statement with routines or triggers to the node that has its tables (see [`atoll_ports::calls`]).
//!
//! Invariant: a statement is shipped only if the call carries all state of the session that could affect it unnoticed.

use super::block::TransactionBlock;
use super::bound::{Bound, Portal};
use super::caching;
use crate::commands::large_load;
use crate::shared::MAX_STATEMENT_BYTES;
use crate::shared::forecast::Forecast;
use crate::statement::SessionState;
use atoll_model::{CompleteError, Result, Value};
use atoll_ports::calls::{CallAnswer, CallNotice, CallOutcome, CallOutput, CallStatement};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{Execution, Notice};
use atoll_query::row;
use atoll_sql::syntax::tree::Statement;
use std::sync::Arc;

/// The maximum size of a call's text and parameters, and that of its result.
pub(super) const MAX_CALL_BYTES: usize = 4 << 20;

/// The maximum number of `currval` values that a call carries.
const MAX_SEQUENCES: usize = 1024;

const SEVERITIES: [&str; 5] = ["DEBUG", "LOG", "INFO", "NOTICE", "WARNING"];

/// Returns true if a statement runs routines, in a session that could ship it.
pub(super) fn is_candidate(block: &TransactionBlock, bound: &Bound) -> bool {
    let runs_routines = match &bound.syntax.statement {
        Statement::Dml(_) => bound.plan.as_ref().is_some_and(|plan| plan.runs_routines()),
        statement => matches!(statement, Statement::Call(_) | Statement::Do { .. }),
    };
    block.is_clustered
        && runs_routines
        && block.state.process_id >= 0
        && block.settings().small_plans()
        && block.settings().request_id().is_none()
        && !has_local_state(&block.state)
}

/// Returns true if a session has state that cannot move between nodes.
pub(super) fn has_local_state(state: &SessionState) -> bool {
    state.temporary.get().is_some()
        || state.random.is_seeded()
        || !state.cursors.lock().is_empty()
        || !state.nesting.trackers.is_empty()
        || state.sequences.lock().by_sequence.len() > MAX_SEQUENCES
}

/// Returns the forecast for a statement that should run on another node now.
pub(super) fn choose(block: &TransactionBlock, txn: &dyn Transaction, portal: Portal<'_>) -> Option<Arc<Forecast>> {
    let shared = block.shared();
    let catalog = txn.catalog();
    let identity = block.identity();
    let bytes = portal.prepared.sql.len() + portal.values.iter().map(Value::size).sum::<usize>();
    if bytes > MAX_CALL_BYTES || !Arc::ptr_eq(&catalog, &shared.cluster.catalog()) {
        return None;
    }
    let forecast = if let Statement::Do { code, .. } = &portal.bound.syntax.statement {
        Forecast::of_block(&catalog, identity, code)?
    } else {
        let plan = portal.bound.plan.as_ref().filter(|plan| !plan.needs_own_node())?;
        // The host reads the literals of the text again.
        if plan.earlier_literals().is_some() {
            return None;
        }
        let may_write = !txn.options().read_only && (plan.writes_or_locks() || plan.algebra.procedure.is_some());
        shared.forecasts.get(&catalog, identity, plan.objects(), may_write)?
    };
    let has_better_path = || {
        portal.bound.dml_plan().is_some_and(|plan| {
            !matches!(caching::lookup(block, txn, portal, plan), Ok(None))
                || large_load::table_to_spread(plan, txn, &*shared.cluster).is_some()
        })
    };
    let is_remote = shared.cluster.sites().supports_query_pushdown(forecast.group);
    (is_remote && !has_better_path() && forecast.begin_run()).then_some(forecast)
}

/// Ships a statement. Returns `None` if it must begin again on this node.
pub(super) async fn run(
    block: &TransactionBlock,
    txn: &dyn Transaction,
    portal: Portal<'_>,
    forecast: &Forecast,
) -> Result<Option<Execution>> {
    let state = &block.state;
    let plan = portal.bound.plan.as_ref();
    let statement = CallStatement {
        sql: portal.prepared.sql.to_string(),
        declared_types: plan.map(|plan| plan.declared_types.clone()).unwrap_or_default(),
        values: portal.values.to_vec(),
        types: portal.types.to_vec(),
        settings: block.settings().for_call(),
        process_id: state.process_id,
        addresses: *state.addresses.lock(),
        transaction_start: block.transaction_start(),
        statement_start: block.statement_start(),
        sequences: state.sequences.lock().clone(),
    };
    if statement.settings.values.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
        > MAX_STATEMENT_BYTES
    {
        return Ok(None);
    }
    if !forecast.reads.iter().all(|relation| txn.try_lock_for_reading(*relation)) {
        return Ok(None);
    }
    let Some(outcome) = txn.ship_call(forecast.group, &forecast.relations, statement).await? else { return Ok(None) };
    row::record_shipped(matches!(outcome, CallOutcome::Answered(..)));
    match outcome {
        CallOutcome::Answered(answer, _) => accept(state, portal, *answer).map(Some),
        CallOutcome::Declined(draws) => {
            forecast.record_declined();
            *state.draws.lock() = draws;
            Ok(None)
        }
    }
}

fn accept(state: &SessionState, portal: Portal<'_>, answer: CallAnswer) -> Result<Execution> {
    *state.sequences.lock() = answer.sequences;
    for CallNotice { severity, sqlstate, message, hint, detail } in answer.notices {
        let severity = SEVERITIES.into_iter().find(|known| *known == severity).unwrap_or("NOTICE");
        state.notices.lock().push(Notice { severity, sqlstate, message, hint, detail });
    }
    let (tag, columns) = match portal.bound.dml_plan() {
        Some(plan) => (row::tag(plan.algebra.command), &plan.columns),
        None => (if portal.bound.plan.is_some() { "CALL" } else { "DO" }, &portal.prepared.columns),
    };
    Ok(match answer.result.map_err(CompleteError::into_error)? {
        CallOutput::Rows(rows) => Execution::Rows { columns: columns.clone(), rows, tag },
        CallOutput::Done(rows) => Execution::Done { tag, rows },
    })
}
