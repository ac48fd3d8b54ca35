//! Sends a statement to the host of the replica group that has its tables (see [`atoll_ports::calls`]), if that saves
//! round trips. It does for routines and triggers, for a change that the host can also commit, and for the queries and
//! changes that [the relay](is_relayed) chooses.
//!
//! Invariant: a statement is shipped only if the call carries all state of the session that could affect it unnoticed.

use super::block::TransactionBlock;
use super::bound::{Bound, Portal};
use crate::commands::large_load;
use crate::settings::{Forwarding, Relay};
use crate::shared::MAX_STATEMENT_BYTES;
use crate::shared::forecast::Forecast;
use crate::statement::SessionState;
use atoll_model::{Catalog, CompleteError, Result, SiteId, Value};
use atoll_ports::calls::{CallAnswer, CallCommit, CallNotice, CallOutcome, CallOutput, CallStatement};
use atoll_ports::cluster::{Release, Transaction};
use atoll_ports::session::{Execution, Notice};
use atoll_ports::site::Isolation;
use atoll_query::read::{DistributionMode, ExplainOptions};
use atoll_query::row::{self, AuthorizedPlan, RowPlan};
use atoll_sql::syntax::tree::Statement;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The maximum size of a call's text and parameters, and that of its result.
pub(super) const MAX_CALL_BYTES: usize = 4 << 20;

/// The maximum number of `currval` values that a call carries.
const MAX_SEQUENCES: usize = 1024;

const SEVERITIES: [&str; 5] = ["DEBUG", "LOG", "INFO", "NOTICE", "WARNING"];

/// The maximum length of a change without routines. Binding a longer one twice costs more than its round trips.
const MAX_CHANGE_TEXT_BYTES: usize = 8 << 10;

/// The number of a transaction's changes that are shipped without a commit. Each needs a savepoint on the host, which
/// keeps its rows in memory.
const MAX_SHIPPED_CHANGES: u64 = 1000;

/// The longest statement that its host commits. A cancel request takes effect only after this time.
const MAX_TIME_TO_COMMIT: Duration = Duration::from_millis(250);

/// Where and how a statement is shipped.
pub(super) struct Destination {
    pub(super) group: SiteId,
    forecast: Arc<Forecast>,
    commit: Option<CallCommit>,
    is_relayed: bool,
}

/// Returns true if a session has state that cannot move between nodes.
pub(super) fn has_local_state(state: &SessionState) -> bool {
    has_state_that_queries_see(state) || has_cursors(state)
}

fn has_state_that_queries_see(state: &SessionState) -> bool {
    state.temporary.get().is_some()
        || state.random.is_seeded()
        || state.sequences.lock().by_sequence.len() > MAX_SEQUENCES
}

fn has_cursors(state: &SessionState) -> bool {
    state.cursors.is_used_and(|cursors| !cursors.is_empty()) || !state.nesting.trackers.is_empty()
}

/// Returns the destination of a statement that should run on another node now. For EXPLAIN, it is that of the explained
/// statement. Nothing is counted until the statement [runs](run).
pub(super) fn destination(
    block: &TransactionBlock,
    txn: &Arc<dyn Transaction>,
    portal: Portal<'_>,
    is_first: bool,
) -> Option<Destination> {
    let plan = portal.bound.plan.as_deref();
    let statement = match &portal.bound.syntax.statement {
        Statement::Explain { statement, .. } => &**statement,
        statement => statement,
    };
    let destination = match statement {
        Statement::Dml(_) if !plan?.locks_ahead() => without_routines(block, txn, portal, plan?, is_first)?,
        Statement::Dml(_) | Statement::Call(_) | Statement::Do { .. } => {
            with_routines(block, &**txn, portal, is_first)?
        }
        _ => return None,
    };
    // A host cannot count a statement against the role's bulk statements on this node.
    let may_become_bulk = !plan.is_some_and(RowPlan::is_point);
    if may_become_bulk && block.state.account.as_ref().is_some_and(|account| account.limits_bulk_statements()) {
        return None;
    }
    let cluster = &*block.shared().cluster;
    let is_possible = cluster.sites().supports_query_pushdown(destination.group) && txn.can_ship_call();
    // Only the session's node spreads a table before a large load.
    (is_possible && plan.is_none_or(|plan| large_load::table_to_spread(plan, &**txn, cluster).is_none()))
        .then_some(destination)
}

/// Returns true for an EXPLAIN that runs its statement by the usual route, and so is shipped in its place.
pub(super) fn is_analysis(block: &TransactionBlock, statement: &Statement) -> bool {
    let Statement::Explain { options, .. } = statement else { return false };
    let options = ExplainOptions::parse(options, block.settings().explains_internally());
    // An earlier host would answer with an internal error.
    options.is_ok_and(|options| options.analyze && !options.internal)
        && block.shared().cluster.maintenance().all_nodes_run(Release::V0_6)
}

/// Decides for CALL, DO and a statement with functions or triggers, whose routines would need a request for each step.
fn with_routines(
    block: &TransactionBlock,
    txn: &dyn Transaction,
    portal: Portal<'_>,
    is_first: bool,
) -> Option<Destination> {
    // Only the session's node writes the audit records of routines.
    if has_cursors(&block.state) || block.settings().audit().watches_routines() || !can_carry(block, txn, portal) {
        return None;
    }
    let forecast = forecast_routines(block, txn, portal.bound)?;
    let may_commit = is_first && !forecast.relations.is_empty();
    let commit = if may_commit { commit_terms(block, txn, portal.bound) } else { None };
    Some(Destination { group: forecast.group?, forecast, commit, is_relayed: false })
}

/// Decides for any other query or change.
fn without_routines(
    block: &TransactionBlock,
    txn: &Arc<dyn Transaction>,
    portal: Portal<'_>,
    plan: &RowPlan,
    is_first: bool,
) -> Option<Destination> {
    let is_relayed = is_relayed(block, plan);
    if !is_relayed && !plan.changes_remote_table(&*block.shared().cluster) {
        return None;
    }
    // A cursor must learn of the changes to its rows.
    if (plan.writes() && has_cursors(&block.state)) || !can_carry(block, &**txn, portal) {
        return None;
    }
    let commit = if is_first && plan.writes() { commit_terms(block, &**txn, portal.bound) } else { None };
    if commit.is_none() {
        // Such an insert takes its values at the group's host, which is usually the coordinator that has the sequences.
        let is_wanted = is_relayed || plan.is_short_insert_with_sequence();
        let is_over_limit = plan.writes() && block.shipped_changes.load(Ordering::Relaxed) >= MAX_SHIPPED_CHANGES;
        if !is_wanted || is_over_limit {
            return None;
        }
    }
    let forecast = forecast_plain(block, &**txn, portal, plan)?;
    let has_any_size = commit.is_some() || block.settings().relay() == Relay::On;
    let group = match forecast.group {
        Some(group) if has_any_size || plan.is_likely_short() => group,
        known => predict_group(block, txn, portal, plan, known)?,
    };
    Some(Destination { group, forecast, commit, is_relayed })
}

/// The relay: returns true if a statement without routines should be shipped even if its host does not commit it.
fn is_relayed(block: &TransactionBlock, plan: &RowPlan) -> bool {
    let settings = block.settings();
    let cluster = &*block.shared().cluster;
    let is_chosen = match settings.relay() {
        // Outside a block, a change that searches no table sends its rows with the commit.
        Relay::Auto if !(plan.searches_tables() || (block.is_open() && plan.is_likely_short())) => false,
        // A call costs the host more than an access by key, so it must save requests.
        Relay::Auto => !plan.needs_at_most_one_request(block.current.savepoints() > 0),
        Relay::On => true,
        Relay::Off => false,
    };
    is_chosen
        && !matches!(settings.distribution(), DistributionMode::On | DistributionMode::Shuffle)
        && (plan.reads_remote_site(cluster) || plan.changes_remote_table(cluster))
}

/// Returns the only group that a run needs with its parameters, unless the run is too large for a call. `known` is the
/// group of all its tables, if they have one.
fn predict_group(
    block: &TransactionBlock,
    txn: &Arc<dyn Transaction>,
    portal: Portal<'_>,
    plan: &RowPlan,
    known: Option<SiteId>,
) -> Option<SiteId> {
    // Planning is not worth it for a statement that would stay on this node anyway.
    if known.is_some_and(|group| !txn.is_remote(group)) {
        return None;
    }
    let now = block.transaction_start();
    let parameters = plan.parameters(portal.values, portal.types, now).ok()?;
    if plan.changes_one_fragment() {
        return plan.site_of_changed_row(&parameters, now, &block.state.interrupt);
    }
    plan.site_of_small_run(&block.context(txn.clone(), Vec::new()).run_context(), &parameters, known)
}

/// Returns true if a call can carry all that the statement depends on, apart from cursors.
fn can_carry(block: &TransactionBlock, txn: &dyn Transaction, portal: Portal<'_>) -> bool {
    let bytes = portal.prepared.sql.len() + portal.values.iter().map(Value::size).sum::<usize>();
    // The host reads the literals of the text again.
    let is_portable = |plan: &Arc<RowPlan>| !plan.needs_own_node() && plan.earlier_literals().is_none();
    block.state.process_id >= 0
        && block.settings().request_id().is_none()
        && !has_state_that_queries_see(&block.state)
        && bytes <= MAX_CALL_BYTES
        && portal.bound.plan.as_ref().is_none_or(is_portable)
        && Arc::ptr_eq(&txn.catalog(), &block.shared().cluster.catalog())
}

/// Returns the terms on which the host may commit the first statement of a transaction, if it is also the last.
fn commit_terms(block: &TransactionBlock, txn: &dyn Transaction, bound: &Bound) -> Option<CallCommit> {
    let settings = block.settings();
    // With forwarding off, the statement is rejected after it has run.
    let is_final = block.expects_sync && !block.is_open() && settings.forwarding() != Forwarding::Off;
    let can_vote = txn.options().isolation != Isolation::Serializable && !needs_stamp(&txn.catalog(), bound);
    let timeout = settings.statement_timeout();
    let time_limit = if timeout.is_zero() { MAX_TIME_TO_COMMIT } else { MAX_TIME_TO_COMMIT.min(timeout / 2) };
    let is_short = bound.plan.as_ref().is_some_and(|plan| plan.is_point());
    (is_final && can_vote).then_some(CallCommit { time_limit, is_short })
}

/// Returns true if a statement is known to write changes that the change log captures.
fn needs_stamp(catalog: &Catalog, bound: &Bound) -> bool {
    let logging = catalog.logging();
    let is_streamed = |plan: &Arc<RowPlan>| plan.targets.iter().any(|table| logging.is_streamed(table));
    logging.archive().is_some() || (logging.id().is_some() && bound.plan.as_ref().is_some_and(is_streamed))
}

/// Returns the forecast for a query or a change without routines.
fn forecast_plain(
    block: &TransactionBlock,
    txn: &dyn Transaction,
    portal: Portal<'_>,
    plan: &RowPlan,
) -> Option<Arc<Forecast>> {
    let forecast = portal.bound.forecast.get_or_init(|| {
        if plan.calls_session_functions() {
            None
        } else if !plan.writes() {
            Forecast::of_query(&txn.catalog(), block.identity(), plan)
        } else if portal.prepared.sql.len() <= MAX_CHANGE_TEXT_BYTES {
            Forecast::of_change(&txn.catalog(), block.identity(), plan)
        } else {
            None
        }
    });
    forecast.clone().filter(|own| own.relations.is_empty() || !txn.options().read_only)
}

fn forecast_routines(block: &TransactionBlock, txn: &dyn Transaction, bound: &Bound) -> Option<Arc<Forecast>> {
    let catalog = txn.catalog();
    if let Statement::Do { code, .. } = &bound.syntax.statement {
        return Forecast::of_block(&catalog, block.identity(), code);
    }
    let plan = bound.plan.as_ref()?;
    let may_write = !txn.options().read_only && (plan.writes_or_locks() || plan.algebra.procedure.is_some());
    let shared = block.shared().forecasts.get(&catalog, block.identity(), plan.objects(), may_write);
    let forecast = shared.current(&catalog, block.identity());
    *block.state.forecast.lock() = Some(shared);
    forecast
}

/// Ships a statement. Returns `None` if it must begin again on this node.
pub(super) async fn run(
    block: &TransactionBlock,
    txn: &dyn Transaction,
    portal: Portal<'_>,
    plan: Option<AuthorizedPlan<'_>>,
    Destination { group, forecast, commit, is_relayed }: Destination,
) -> Result<Option<Execution>> {
    if !forecast.begin_run() {
        return Ok(None);
    }
    if commit.is_none() && plan.is_some_and(|plan| plan.writes() && !plan.locks_ahead()) {
        block.shipped_changes.fetch_add(1, Ordering::Relaxed);
    }
    let state = &block.state;
    let statement = CallStatement {
        sql: portal.prepared.sql.to_string(),
        declared_types: plan.map(|plan| plan.declared_types.clone()).unwrap_or_default(),
        values: portal.values.to_vec(),
        types: portal.types.to_vec(),
        settings: block.settings().for_call(&*block.shared().cluster),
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
    let Some(outcome) = txn.ship_call(group, &forecast.relations, &forecast.reads, statement, commit).await? else {
        return Ok(None);
    };
    let is_answered = matches!(outcome, CallOutcome::Answered(..));
    row::record_shipped(is_answered);
    if is_relayed {
        row::record_relayed(is_answered);
    }
    match outcome {
        CallOutcome::Answered(answer, _) => {
            let plain = portal.bound.dml_plan().filter(|plan| !plan.locks_ahead());
            if let (Some(plan), Ok(output)) = (plain, &answer.result) {
                plan.record_shipped_run(output.row_count());
            }
            accept(state, portal, *answer).map(Some)
        }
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
    let (tag, columns) = match (portal.bound.dml_plan(), &portal.bound.syntax.statement) {
        (Some(plan), _) => (row::tag(plan.algebra.command), &plan.columns),
        (None, Statement::Explain { .. }) => ("EXPLAIN", &portal.prepared.columns),
        (None, Statement::Call(_)) => ("CALL", &portal.prepared.columns),
        (None, _) => ("DO", &portal.prepared.columns),
    };
    Ok(match answer.result.map_err(CompleteError::into_error)? {
        CallOutput::Rows(rows) => Execution::Rows { columns: columns.clone(), rows, tag },
        CallOutput::Done(rows) => Execution::Done { tag, rows },
    })
}
