//! SQL sessions: the state that a client's statements share, and their execution in order.
//!
//! A statement is parsed once, bound to a [`bound::Bound`] when it is prepared, and can then run any number of times.
//! Any error inside a transaction block marks the block as failed.

mod access;
mod activity;
mod advisory;
mod binder;
pub(crate) mod blobs;
mod bound;
mod builtin_settings;
mod cache;
mod cache_entry;
mod call_stats;
mod change;
mod constants;
pub(crate) mod context;
mod control;
mod copy;
mod cursor;
mod dependencies;
mod describe;
mod endpoints;
mod engine;
mod events;
mod forwarding;
mod history;
mod idempotency;
mod leaderless;
mod locate;
pub(crate) mod locking;
mod materialized;
mod moves;
pub(crate) mod names;
mod operands;
mod optimized;
mod partials;
mod plans;
mod preparing;
mod query;
mod role;
mod routing;
mod row_statement;
mod running;
mod session_views;
mod set;
pub(crate) mod settings;
mod splits;
pub(crate) mod sql;
mod statement_stats;
mod transaction;
mod unreplicated;
mod utility;
mod verify;
mod volatile_ctes;
mod wildcards;

pub(crate) use call_stats::Totals;
pub(crate) use engine::EngineShared;
pub use engine::{EngineOptions, SqlEngine};
pub(crate) use events::{Event, Events, events_table, scan_rows};
pub(crate) use statement_stats::StatementTotals;

use crate::dml;
use crate::pg::parse::{self, Statement};
use crate::privileges::{Identity, SuperuserCache};
use crate::read::Interrupt;
use atoll_macros::dyn_async;
use atoll_model::{Blob, Catalog, Error, ErrorKind, Result, Site, SqlType, Value, Zone};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{
    Canceller, Execution, Notice, Parsed, Prepared, RequestKey, ResultColumn, Session, StoredResponse,
    TransactionStatus, Usage,
};
use atoll_ports::site::{BranchOptions, ReadConsistency};
use bound::{Bound, Kind};
use constants::{Instance, Templated};
use context::{SequenceValues, StatementContext};
use parking_lot::Mutex;
use session_views::NamedStatement;
use settings::Settings;
use std::sync::Arc;
use std::time::{Duration, Instant};
use transaction::CurrentTransaction;

/// One client's session.
pub(crate) struct SqlSession {
    engine: Arc<EngineShared>,
    superuser_cache: SuperuserCache,
    process_id: i32,
    settings: Arc<Settings>,
    pending_settings: access::PendingSettings,
    /// The settings at the start of the transaction, which are restored on rollback.
    settings_at_begin: Option<Arc<Settings>>,
    current: CurrentTransaction,
    /// The options of the transaction block, until its first statement fixes them.
    block_options: Option<BranchOptions>,
    /// True if several statements arrived in one query string, and so form an implicit transaction block.
    is_implicit_block: bool,
    /// The last statement that was alone in its text, and the number of characters before it.
    last_parsed: Option<(Arc<str>, u32)>,
    /// Statements prepared with PREPARE.
    sql_prepared: session_views::NamedStatements,
    /// Statements prepared through the client protocol.
    protocol_prepared: session_views::NamedStatements,
    cursors: cursor::Cursors,
    sequences: Arc<Mutex<SequenceValues>>,
    advisory: Arc<advisory::AdvisoryLocks>,
    canceller: Arc<Canceller>,
    activity: activity::ActivityHandle,
    notices: Vec<Notice>,
    clock: Arc<atoll_ports::leaderless::SessionClock>,
    replica_usage: statement_stats::ReplicaUsage,
    forwarded: forwarding::ForwardingState,
}

impl SqlSession {
    fn options(&self) -> BranchOptions {
        BranchOptions {
            isolation: self.settings.isolation(),
            read_only: self.settings.read_only(),
            lock_timeout: self.settings.lock_timeout(),
            synchronous_commit: self.settings.synchronous_commit(),
            read_consistency: self.settings.read_consistency(),
        }
    }

    /// Returns the session's current identity.
    fn identity(&self) -> &Identity {
        self.settings.identity()
    }

    /// Returns the transaction for the next statement, beginning one if necessary.
    fn transaction(&mut self) -> Result<Arc<dyn Transaction>> {
        let options = self.block_options.unwrap_or_else(|| self.options());
        let cluster = self.engine.cluster.clone();
        self.apply_clock_changes();
        let txn = self.current.get_or_begin(|| cluster.begin(options))?;
        txn.attach_session(&self.clock, self.settings.request_id());
        self.activity.set_transaction(txn.id());
        Ok(txn.clone())
    }

    /// Returns the transaction for a statement. The flag is true if the statement is read-only and is the only one in
    /// the transaction.
    fn statement_transaction(&mut self, is_single_read: bool) -> Result<Arc<dyn Transaction>> {
        let txn = self.transaction()?;
        if is_single_read {
            txn.set_single_read();
        }
        Ok(txn)
    }

    /// Returns the catalog used to resolve names when a statement is prepared.
    fn catalog(&self) -> Arc<Catalog> {
        self.current.txn().map_or_else(|| self.engine.cluster.catalog(), |txn| txn.catalog())
    }

    fn state(&self, catalog: &Arc<Catalog>, show_hidden: bool) -> Result<Arc<datafusion::execution::SessionState>> {
        self.engine.state(catalog, show_hidden, self)
    }

    fn view(&self, txn: &Arc<dyn Transaction>) -> Arc<access::SessionView> {
        Arc::new(access::SessionView {
            clock: self.clock.clone(),
            identity: self.identity().clone(),
            process_id: self.process_id,
            transaction_start: self.current.start_time(),
            txn: txn.clone(),
            cluster: self.engine.cluster.clone(),
            settings: self.settings.clone(),
            pending: self.pending_settings.clone(),
            sequences: self.sequences.clone(),
            advisory: self.advisory.clone(),
            savepoints: self.current.savepoints(),
            sessions: self.engine.sessions.clone(),
            statement_stats: self.engine.statement_stats.clone(),
            engine: self.engine.clone(),
            sql_prepared: self.sql_prepared.clone(),
            protocol_prepared: self.protocol_prepared.clone(),
            cursors: session_views::cursors(&self.cursors),
        })
    }

    fn context(&self, txn: &Arc<dyn Transaction>, bound: &Bound, params: Vec<Value>) -> Result<StatementContext> {
        let catalog = txn.catalog();
        Ok(StatementContext {
            session_view: self.view(txn),
            engine: self.engine.read_engine.clone(),
            cluster: self.engine.cluster.clone(),
            txn: txn.clone(),
            state: self.state(&catalog, false)?,
            state_with_hidden_columns: self.state(&catalog, true)?,
            param_types: bound.param_types.clone(),
            params: dml::params::with_fixed_scale(&bound.param_types, params).into(),
            canceller: self.canceller.clone(),
            sequences: self.sequences.clone(),
            allows_repeated_upserts: false,
        })
    }

    /// Applies the setting changes that earlier statements made through `set_config`.
    fn apply_pending_settings(&mut self) {
        let pending = std::mem::take(&mut *self.pending_settings.lock());
        if !pending.is_empty() {
            self.settings_at_begin.get_or_insert_with(|| self.settings.clone());
        }
        for (name, value, local) in pending {
            let settings = Arc::make_mut(&mut self.settings);
            let set = if local { settings.set_local(&name, Some(&value)) } else { settings.set(&name, Some(&value)) };
            if let Err(error) = set {
                tracing::error!(%error, name, "could not apply a previously validated setting");
            }
        }
    }

    /// Releases the settings, cursors and advisory locks of a transaction that has ended.
    async fn after_transaction_end(&mut self, committed: bool) {
        self.block_options = None;
        if let Some(before) = self.settings_at_begin.take()
            && !committed
        {
            Arc::make_mut(&mut self.settings).restore(&before);
        }
        if self.settings.has_local() {
            Arc::make_mut(&mut self.settings).end_local();
        }
        if !self.cursors.is_empty() {
            self.end_cursors(committed);
        }
        self.advisory.end_transaction().await;
    }

    fn notice(&mut self, severity: &'static str, sqlstate: &'static str, message: impl Into<String>) {
        self.notices.push(Notice { severity, sqlstate, message: message.into(), hint: None });
    }

    /// Commits the open transaction. Returns false if it had failed and was rolled back instead.
    async fn commit(&mut self) -> Result<bool> {
        if let Some(txn) = self.current.txn().filter(|_| !self.current.is_failed())
            && let Some(outgoing) = crate::broker::OutgoingEvents::take_from(&**txn)
        {
            // The transaction only sends events to a broker and has no other writes, so there is nothing to commit.
            // Roll it back instead, because a commit could fail.
            self.current.rollback();
            return Box::pin(self.engine.external.send(outgoing?)).await.map(|()| true);
        }
        let has_events = self.current.txn().is_some_and(|txn| txn.has_events());
        let reports_write = self.settings.reports_writes() && self.current.txn().is_some_and(|txn| txn.has_writes());
        let committed = self.current.commit().await;
        if reports_write && matches!(committed, Ok(true)) {
            self.report_write();
        }
        if has_events && matches!(committed, Ok(true)) {
            self.engine.jobs.wake();
        }
        committed
    }

    /// Ends the implicit transaction of a statement outside a transaction block.
    async fn end_statement(&mut self, failed: bool) -> Result<()> {
        self.apply_pending_settings();
        if failed {
            self.current.rollback();
            self.after_transaction_end(false).await;
            return Ok(());
        }
        let committed = self.commit().await;
        self.after_transaction_end(matches!(committed, Ok(true))).await;
        committed.map(|_| ())
    }
}

async fn deadline(timeout: Duration) {
    if timeout.is_zero() {
        std::future::pending::<()>().await;
    }
    tokio::time::sleep(timeout).await;
}

fn timed_out() -> Error {
    Error::new(ErrorKind::QueryCanceled, "canceling statement due to statement timeout")
}

#[dyn_async]
impl Session for SqlSession {
    fn parse(&mut self, sql: &str) -> Result<Vec<Parsed>> {
        if let Some(statement) = self.engine.plans.parsed(sql) {
            return Ok(vec![statement]);
        }
        if let Some((statement, offset)) = Templated::parse(sql, &self.engine.plans) {
            self.last_parsed = Some((statement.sql.clone(), sql[..offset].chars().count() as u32));
            return Ok(vec![statement]);
        }
        let parsed = parse::parse(sql);
        if parsed.is_err() {
            self.engine.statement_stats.record_rejected();
            self.current.fail();
        }
        let parsed = parsed?;
        for name in parsed.iter().flat_map(|item| &item.cut) {
            let truncated = parse::cut(name);
            self.notice("NOTICE", "42622", format!("identifier \"{name}\" will be truncated to \"{truncated}\""));
        }
        let offset = parsed.first().map_or(0, |item| sql[..item.text.start].chars().count() as u32);
        let statement = |item: parse::Item| Parsed { sql: sql[item.text].into(), tree: Arc::new(item.statement) };
        self.is_implicit_block |= parsed.len() > 1;
        let is_cacheable = matches!(&parsed[..], [only] if only.cut.is_empty());
        let statements: Vec<Parsed> = parsed.into_iter().map(statement).collect();
        if is_cacheable {
            self.engine.plans.insert_parsed(sql, &statements[0]);
            self.last_parsed = Some((statements[0].sql.clone(), offset));
        }
        Ok(statements)
    }

    fn cached_prepared(&self, statement: &Parsed, param_types: &[Option<SqlType>]) -> Option<Arc<Prepared>> {
        let cached = |sql: &Arc<str>, declared: &[Option<SqlType>]| {
            self.engine.plans.get(&self.plan_key(self.settings.executor(), &self.catalog(), sql, declared)?)
        };
        if self.current.is_failed() {
            return None;
        }
        if let Some(templated) = statement.tree.downcast_ref::<Templated>() {
            let template =
                cached(&templated.template.sql, &templated.declared_types()).filter(|_| param_types.is_empty());
            return template
                .and_then(|template| templated.instance(&statement.sql, template))
                .or_else(|| cached(&statement.sql, param_types));
        }
        let (prepared, tree) = (cached(&statement.sql, param_types)?, statement.tree.downcast_ref()?);
        crate::ddl::types_with_excess_precision(tree).is_empty().then_some(prepared)
    }

    fn can_prepare_inline(&self, statement: &Parsed) -> bool {
        self.current.is_failed() || statement.tree.downcast_ref::<Statement>().is_some_and(control::is_short_control)
    }

    fn can_execute_inline(&self, prepared: &Prepared) -> bool {
        let prepared = prepared.plan.downcast_ref::<Instance>().map_or(prepared, |instance| &*instance.of);
        let Some(bound) = prepared.plan.downcast_ref::<Bound>() else { return true };
        self.cursors.is_empty()
            && match &bound.kind {
                Kind::Keyed(plan) => bound.identity == *self.identity() && plan.is_bound_to(&self.catalog()),
                Kind::Rows(plan) => {
                    plan.history.is_likely_short() && plan.is_valid_for(&self.catalog(), self.identity())
                }
                Kind::Control => control::is_short_control(&bound.statement),
                Kind::Dml => bound.identity == *self.identity() && dml::is_cheap(&bound.statement, &self.catalog()),
                _ => false,
            }
    }

    fn set_statement_name(&mut self, name: &str, prepared: Option<&Arc<Prepared>>) {
        let statements = Arc::make_mut(&mut self.protocol_prepared);
        match prepared {
            Some(prepared) => {
                statements.insert(name.to_owned(), NamedStatement::new(prepared.clone(), prepared.sql.clone()))
            }
            None => statements.remove(name),
        };
    }

    async fn prepare(&mut self, statement: Parsed, param_types: &[Option<SqlType>]) -> Result<Arc<Prepared>> {
        let interrupt = Interrupt::new(self.canceller.clone(), self.settings.statement_timeout());
        let result = interrupt.scope(self.prepare_statement(statement, param_types)).await;
        if result.is_err() {
            self.engine.statement_stats.record_rejected();
            self.current.fail();
        }
        result
    }

    async fn execute(&mut self, prepared: &Arc<Prepared>, params: Vec<Value>) -> Result<Execution> {
        let canceller = self.canceller.clone();
        let timeout = self.settings.statement_timeout();
        let interrupt = Interrupt::new(canceller.clone(), timeout);
        let started_at = Instant::now();
        self.activity.set_active(&prepared.sql, &self.settings, self.current.start_time());
        let result = tokio::select! {
            biased;
            () = canceller.cancelled() => Err(context::cancelled()),
            () = deadline(timeout), if !timeout.is_zero() => Err(timed_out()),
            result = interrupt.scope(self.run(prepared, params)) => result,
        };
        // Internal sessions are not counted in the statistics.
        let is_internal = self.process_id < 0;
        let result = if is_internal {
            result
        } else {
            self.engine.statement_stats.record_statement(
                prepared,
                self.current.txn(),
                &self.replica_usage,
                started_at,
                result,
            )
        };
        let result = self.apply_forwarding_policy(prepared, result);
        if let Err(error) = &result {
            tracing::debug!(sqlstate = error.kind().sqlstate(), error = %error, "statement failed");
            self.current.fail();
        }
        result
    }

    async fn sync(&mut self, failed: bool) -> Result<()> {
        self.is_implicit_block = false;
        let result = if self.current.is_explicit() { Ok(()) } else { self.end_statement(failed).await };
        self.activity.set_idle(self.current.status());
        result
    }

    fn needs_stored_response(&self, sql: &str) -> Result<bool> {
        idempotency::needs_stored_response(sql)
    }

    async fn find_stored_response(&mut self, key: &RequestKey) -> Result<Option<StoredResponse>> {
        SqlSession::find_stored_response(self, key).await
    }

    async fn store_response(&mut self, key: &RequestKey, response: StoredResponse) -> Result<()> {
        SqlSession::store_response(self, key, response).await
    }

    async fn add_blob(&mut self, blob: &Blob, site: Option<&Site>, lost: Option<&Blob>) -> Result<Option<Blob>> {
        self.write_blob(blob, site, lost).await
    }

    async fn find_blob(&mut self, id: &str) -> Result<Option<Blob>> {
        self.read_blob(id).await
    }

    fn fail(&mut self) {
        self.current.fail();
    }

    fn status(&self) -> TransactionStatus {
        self.current.status()
    }

    fn zone(&self) -> Zone {
        self.identity().zone.clone()
    }

    fn setting(&self, name: &str) -> Option<String> {
        let clock_value = leaderless::clock_setting(name, &self.clock, &*self.engine.cluster);
        clock_value.or_else(|| self.settings.get(name).ok().map(str::to_owned))
    }

    fn set_setting(&mut self, name: &str, value: &str) -> Result<()> {
        self.set_one(name, Some(value), false).map(|()| self.apply_clock_changes())
    }

    fn reported_settings(&self) -> Vec<(String, String)> {
        self.settings.reported()
    }

    fn changed_settings(&mut self) -> Vec<(String, String)> {
        self.apply_pending_settings();
        // Check first, because `make_mut` copies the settings if they are shared.
        if self.settings.has_changed() { Arc::make_mut(&mut self.settings).take_changed() } else { vec![] }
    }

    fn notices(&mut self) -> Vec<Notice> {
        self.notices.extend(self.forwarded.take_notice());
        std::mem::take(&mut self.notices)
    }

    fn take_usage(&mut self) -> Usage {
        let mut replicas = std::mem::take(&mut *self.replica_usage.lock());
        // For statements that are excluded from the statistics, the replica accesses are still recorded in the
        // transaction, so collect them too.
        replicas.extend(self.current.txn().into_iter().flat_map(|txn| txn.take_replica_accesses()));
        Usage { replicas, reads_followers: self.settings.read_consistency() == ReadConsistency::Follower }
    }

    fn cursor_columns(&self, name: &str) -> Option<Vec<ResultColumn>> {
        self.cursors.get(name).map(|c| c.columns().to_vec())
    }

    fn canceller(&self) -> Arc<Canceller> {
        self.canceller.clone()
    }
}

/// Returns a result with a single text column.
fn text_rows(name: &str, lines: Vec<String>, tag: &'static str) -> Execution {
    let columns = vec![ResultColumn::new(name, SqlType::Text)];
    Execution::Rows { columns, rows: lines.into_iter().map(|l| vec![Value::Text(l)]).collect(), tag }
}
