//! Runs the [shipped calls](atoll_ports::calls) of other nodes' sessions.
//!
//! Invariant: the statement is bound and authorized with the catalog and the identity that the session's node has used.

use super::shipping::{MAX_CALL_BYTES, has_local_state};
use crate::commands::explain;
use crate::routines::{self, Routines};
use crate::settings::Settings;
use crate::shared::EngineShared;
use crate::statement::routines::RoutineCache;
use crate::statement::{SessionState, SessionView, StatementContext};
use atoll_model::{CompleteError, Error, Result, Row, SiteId, SqlType, Value};
use atoll_ports::calls::{CallAnswer, CallNotice, CallOutput, CallSettings, CallStatement, SequenceDraws};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{Execution, Notice};
use atoll_ports::{scheduler, task, waits};
use atoll_query::access::Identity;
use atoll_query::cache::Cache;
use atoll_query::row::{BindOptions, RowPlan};
use atoll_query::rows;
use atoll_sql::bind::procedural;
use atoll_sql::syntax;
use atoll_sql::syntax::tree::{Dml, Statement, UtilityOption};
use futures::TryStreamExt;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The maximum number of cached settings, and of identities with cached routines.
const MAX_PROFILES: u64 = 64;

/// A call that does not yield for this long is left to the session's node, where it sees a cancel request.
const MAX_POLL_TIME: Duration = Duration::from_secs(2);
/// The limit on an event loop, whose other tasks no thread can take over.
const MAX_INLINE_POLL_TIME: Duration = Duration::from_millis(50);

enum Runnable {
    Plan(Arc<RowPlan>),
    /// EXPLAIN ANALYZE, with its options.
    Analysis(Arc<RowPlan>, Vec<UtilityOption>),
    Block(Box<Statement>),
}

/// What a session would keep between its statements.
pub(crate) struct CallHost {
    settings: Cache<CallSettings, Settings>,
    routines: Cache<Identity, Mutex<RoutineCache>>,
}

impl Default for CallHost {
    fn default() -> Self {
        CallHost { settings: Cache::new(MAX_PROFILES), routines: Cache::new(MAX_PROFILES) }
    }
}

impl CallHost {
    /// Implements [`Database::run_call`](atoll_ports::session::Database::run_call).
    pub(crate) async fn run(
        &self,
        shared: &Arc<EngineShared>,
        txn: Arc<dyn Transaction>,
        group: SiteId,
        call: &CallStatement,
    ) -> (Option<CallAnswer>, SequenceDraws) {
        let started_at = tokio::time::Instant::now();
        let deadline = Arc::new(Mutex::new(None::<Instant>));
        let mut state = SessionState::new(shared, call.process_id, vec![]);
        state.interrupt = state.interrupt.clone().with_poll_deadline(deadline.clone());
        let Some(cx) = self.context(state, txn, call) else { return (None, SequenceDraws::new()) };
        let Some(runnable) = prepare(&cx, call) else { return (None, SequenceDraws::new()) };
        let mut running = Box::pin(execute(&cx, &runnable, group, call));
        let polling = poll_fn(|context| {
            let limit = if task::event_loop().is_some() { MAX_INLINE_POLL_TIME } else { MAX_POLL_TIME };
            *deadline.lock() = Some(Instant::now() + limit);
            let poll = running.as_mut().poll(context);
            *deadline.lock() = None;
            poll
        });
        let result = waits::host(Some(call.process_id), polling).await;
        scheduler::record_statement(started_at.elapsed());
        let draws = std::mem::take(&mut *cx.view.session.draws.lock());
        (result.transpose().and_then(|result| answer(&cx.view.session, result)), draws)
    }

    /// Implements [`Database::is_short_call`](atoll_ports::session::Database::is_short_call).
    pub(crate) fn is_short(&self, shared: &EngineShared, call: &CallStatement) -> bool {
        let Some(settings) = self.settings.get(&call.settings) else { return false };
        let catalog = shared.cluster.catalog();
        let sql = Arc::<str>::from(call.sql.as_str());
        let key = shared.plans.key(&catalog, &catalog, settings.identity(), &sql, &call.declared_types);
        let Some(plan) = key.and_then(|key| shared.plans.hosted(&key)) else { return false };
        plan.is_likely_short() && !plan.may_call_routines() && plan.algebra.procedure.is_none()
    }

    fn context(
        &self,
        mut state: SessionState,
        txn: Arc<dyn Transaction>,
        call: &CallStatement,
    ) -> Option<StatementContext> {
        let settings = self.settings.get(&call.settings).or_else(|| {
            let restored = Arc::new(Settings::of_call(&call.settings).ok()?);
            self.settings.insert(call.settings.clone(), restored.clone());
            Some(restored)
        })?;
        state.routine_cache = self.routines.get_or_insert_with(settings.identity(), Mutex::default);
        state.roles.record(txn.catalog().roles(), settings.role_names());
        state.addresses = Mutex::new(call.addresses);
        state.sequences = Mutex::new(call.sequences.clone());
        Some(StatementContext::new(SessionView {
            routines: &Routines,
            session: Arc::new(state),
            settings,
            txn,
            transaction_start: call.transaction_start,
            statement_start: call.statement_start,
            execution_start: call.statement_start,
            settings_version: 0,
            routine_depth: 0,
            savepoints: 0,
            cursors: vec![],
        }))
    }
}

fn prepare(cx: &StatementContext, call: &CallStatement) -> Option<Runnable> {
    let sql = Arc::<str>::from(call.sql.as_str());
    let declared_types = call.declared_types.as_slice();
    let key = cx.shared.plans.key(&cx.catalog(), &cx.shared.cluster.catalog(), cx.identity(), &sql, declared_types);
    if let Some(plan) = key.as_ref().and_then(|key| cx.shared.plans.hosted(key)) {
        return Some(Runnable::Plan(plan));
    }
    let options = BindOptions { text: &call.sql, declared_types, ..BindOptions::default() };
    let bind = |dml: &Dml| {
        RowPlan::bind(dml, &cx.definitions(), cx.identity(), BindOptions { inlines_functions: true, ..options.clone() })
    };
    let plan = match syntax::parse(&sql).ok()?.pop()?.statement {
        Statement::Dml(dml) => bind(&dml),
        Statement::Explain { options, statement } => {
            // Only the session's node has the target of EXECUTE.
            let Statement::Dml(dml) = *statement else { return None };
            return Some(Runnable::Analysis(Arc::new(bind(&dml).ok()?), options));
        }
        Statement::Call(procedure) => RowPlan::new(&cx.definitions(), cx.identity(), options, &|context, declared| {
            procedural::procedure_call(context, &procedure, declared)
        }),
        other => return Some(Runnable::Block(Box::new(other))),
    };
    let plan = Arc::new(plan.ok()?);
    if let Some(key) = key {
        cx.shared.plans.insert_hosted(key, &plan);
    }
    Some(Runnable::Plan(plan))
}

/// Returns `None` to decline the call.
async fn execute(
    cx: &StatementContext,
    runnable: &Runnable,
    group: SiteId,
    call: &CallStatement,
) -> Result<Option<Execution>> {
    match runnable {
        Runnable::Plan(plan) => {
            // The session's node has passed the same check, and decides again if the catalog has changed since.
            let Ok(plan) = cx.authorize(plan) else { return Ok(None) };
            let parameters = plan.parameters(&call.values, &call.types, call.transaction_start)?;
            if plan.algebra.procedure.is_some() {
                routines::call(cx, plan, &parameters, None).await.map(Some)
            } else {
                collect(cx.execute(plan, parameters).await?).await
            }
        }
        Runnable::Analysis(plan, options) => {
            let Ok(plan) = cx.authorize(plan) else { return Ok(None) };
            let parameters = plan.parameters(&call.values, &call.types, call.transaction_start)?;
            Box::pin(explain::analyze_call(cx, options, plan, &parameters, group)).await.map(Some)
        }
        Runnable::Block(statement) => {
            let Statement::Do { language, code } = &**statement else {
                return Err(Error::internal("unexpected statement in a shipped call"));
            };
            routines::run_block(cx, language.as_deref(), code, None).await?;
            Ok(Some(Execution::Done { tag: "DO", rows: None }))
        }
    }
}

/// Reads a streamed result to its end. Returns `None` if it is too large for an answer.
async fn collect(execution: Execution) -> Result<Option<Execution>> {
    let Execution::Batches { columns, mut stream, tag, .. } = execution else { return Ok(Some(execution)) };
    let mut all_rows = Vec::new();
    let mut bytes = 0;
    while let Some(batch) = stream.try_next().await? {
        // A batch may hold a column as text, which a cast to the column's type could change.
        let types = batch.columns().iter().map(|array| SqlType::of_arrow(array.data_type()));
        let Some(types) = types.collect::<Option<Vec<_>>>() else { return Ok(None) };
        let Ok(batch_rows) = rows::from_batch(&batch, &types) else { return Ok(None) };
        bytes += result_bytes(&batch_rows);
        if bytes > MAX_CALL_BYTES {
            return Ok(None);
        }
        all_rows.extend(batch_rows);
    }
    Ok(Some(Execution::Rows { columns, rows: all_rows, tag }))
}

/// Counts a byte for each row, so that rows without columns also reach the limit.
fn result_bytes(rows: &[Row]) -> usize {
    rows.len() + rows.iter().flatten().map(Value::size).sum::<usize>()
}

/// Returns `None` if the session's node must run the statement again.
fn answer(state: &SessionState, result: Result<Execution>) -> Option<CallAnswer> {
    let result = match result {
        _ if has_local_state(state) => return None,
        Ok(Execution::Done { rows, .. }) => Ok(CallOutput::Done(rows)),
        Ok(Execution::Rows { rows, .. }) if result_bytes(&rows) <= MAX_CALL_BYTES => Ok(CallOutput::Rows(rows)),
        // A position would refer to the statement, and not to the client's query string.
        Err(error) if error.is_caused_by_statement() => Err(CompleteError::from(error.without_position())),
        _ => return None,
    };
    let notices = std::mem::take(&mut *state.notices.lock()).into_iter().map(|notice| {
        let Notice { severity, sqlstate, message, hint, detail } = notice;
        CallNotice { severity: severity.to_owned(), sqlstate, message, hint, detail }
    });
    Some(CallAnswer { result, notices: notices.collect(), sequences: std::mem::take(&mut *state.sequences.lock()) })
}
