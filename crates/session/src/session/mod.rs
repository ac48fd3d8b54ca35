//! SQL sessions, which run a client's statements in order.
//!
//! A statement is parsed once, bound when it is prepared, and can then run any number of times. [`SqlSession`] owns the
//! [`TransactionBlock`] and the [`Cursors`], and lends them to a [`Preparer`] or a [`Runner`] for each statement.
//!
//! Invariant: any error inside a transaction block marks the block as failed.

mod auditing;
mod block;
mod bound;
mod caching;
mod call;
mod control;
mod cursor;
mod forwarding;
mod guest;
mod parse;
mod prepare;
mod replay;
mod replication;
mod routing;
mod run;
mod set;
mod shipping;
mod show;
mod snapshot;
mod suspended;
mod template;
mod timer;
mod transaction;
mod utility;

pub(crate) use guest::CallHost;
pub(crate) use parse::generated;

use crate::services::{blobs, idempotency};
use crate::settings::{self, Settings};
use crate::shared::EngineShared;
use crate::statement::audit_state::AuditedClient;
use crate::statement::{SessionState, StatementContext, audit, interrupted};
use crate::stats::{CallPlan, ReplicaUsage, StatementRun};
use atoll_macros::dyn_async;
use atoll_model::{Blob, Error, ErrorKind, Privileges, RelationId, Result, Site, Value, Zone, clock};
use atoll_ports::audit::Protocol;
use atoll_ports::cluster::Transaction;
use atoll_ports::connection::ClientConnection;
use atoll_ports::counters::Event;
use atoll_ports::interrupt::{interruptible, uninterruptible};
use atoll_ports::mailbox::Mailbox;
use atoll_ports::scheduler::{Owner, OwnerHandle};
use atoll_ports::session::{
    BatchStream, Canceller, Execution, Notice, ParameterType, Parsed, Prepared, ReplicationReply, RequestKey,
    ResultColumn, RowSink, Session, StoredResponse, TransactionStatus, Usage,
};
use atoll_ports::site::ReadConsistency;
use atoll_query::authorization::SuperuserCache;
use atoll_query::row::RowPlan;
use atoll_sql::syntax::tree::Statement;
use atoll_sql::syntax::{quote_literal, redact_error};
use auditing::ClientAudit;
use block::{Replay, TransactionBlock};
use bound::{Bound, Portal, Syntax};
use cursor::Cursors;
use forwarding::ForwardingPolicy;
use prepare::Preparer;
use run::Runner;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// One client's session.
pub(crate) struct SqlSession {
    state: Arc<SessionState>,
    /// Makes `state` the current owner while a statement or a commit runs.
    owner: OwnerHandle,
    block: TransactionBlock,
    cursors: Cursors,
    superuser_cache: SuperuserCache,
    replica_usage: ReplicaUsage,
    forwarding: ForwardingPolicy,
    /// The statement, table and columns of the latest COPY, if it may start again.
    restartable_copy: Option<(Arc<Prepared>, RelationId, Vec<ResultColumn>)>,
    /// The transaction that keeps the snapshot which a new slot has exported.
    exporter: Option<Arc<dyn Transaction>>,
    reported_role: settings::ReportedRole,
}

impl SqlSession {
    pub(crate) fn new(
        shared: &Arc<EngineShared>,
        process_id: i32,
        settings: Arc<Settings>,
        notices: Vec<Notice>,
    ) -> Self {
        let block = TransactionBlock::new(SessionState::new(shared, process_id, notices), settings);
        SqlSession {
            state: block.state.clone(),
            owner: OwnerHandle::new(block.state.clone()),
            cursors: Cursors::new(block.state.clone()),
            block,
            superuser_cache: SuperuserCache::default(),
            replica_usage: ReplicaUsage::default(),
            forwarding: ForwardingPolicy::default(),
            restartable_copy: None,
            exporter: None,
            reported_role: settings::ReportedRole::new(&*shared.cluster),
        }
    }

    /// Records the client's connection, and counts its session.
    pub(crate) fn with_client(self, client: Option<ClientConnection>, protocol: Protocol) -> Self {
        if let Some(client) = &client {
            let address = client.addresses.client;
            self.state.audit.client.get_or_init(|| AuditedClient { address, protocol, connected_at: Instant::now() });
        }
        *self.state.addresses.lock() = client.as_ref().map(|client| client.addresses);
        self.block.activity.set_client(client);
        self.block.count(Event::Session);
        self
    }

    /// Records an audit setting that the client has sent when it connected.
    pub(crate) fn record_startup_setting(&self, name: &str, value: &str) -> Result<()> {
        auditing::record_indirect_change(&self.block, "SET", &format!("SET {name} = {}", quote_literal(value)))
    }

    /// Opens an internal session with the privileges of `role`. `relation` and `name` identify it in
    /// `pg_stat_activity`.
    pub(crate) fn internal(shared: &Arc<EngineShared>, role: &str, relation: RelationId, name: &str) -> Result<Self> {
        SqlSession::internal_with(shared, role, relation, name, |_| Ok(()))
    }

    /// Like [`SqlSession::internal`], with further settings.
    pub(crate) fn internal_with(
        shared: &Arc<EngineShared>,
        role: &str,
        relation: RelationId,
        name: &str,
        configure: impl FnOnce(&mut Settings) -> Result<()>,
    ) -> Result<Self> {
        let mut settings = shared.default_settings(role, shared.cluster.catalog().roles().is_superuser(role));
        settings.set("application_name", Some(name))?;
        let catalog = shared.cluster.catalog();
        if let Some(object) = catalog.objects().securable(relation) {
            settings.set_database(catalog.objects().location_of(object).0);
        }
        settings.use_stored_path();
        settings.apply_audit_defaults(&catalog)?;
        configure(&mut settings)?;
        settings.save_as_defaults();
        // Internal sessions have negative process IDs, so they cannot collide with the positive IDs of client sessions.
        let process_id = i32::try_from(relation.0).unwrap_or(i32::MAX);
        Ok(SqlSession::new(shared, -process_id, Arc::new(settings), vec![]))
    }

    /// Begins a statement that the caller runs itself. [`Session::sync`] ends its transaction.
    pub(crate) async fn begin_statement(&mut self) -> Result<StatementContext> {
        self.state.canceller.set_timeout(Duration::ZERO);
        let txn = self.block.transaction()?;
        txn.begin_statement().await?;
        Ok(self.block.context(txn, self.cursors.rows()))
    }

    /// Like [`SqlSession::begin_statement`], for one of many statements. `pg_stat_activity` shows `sql`.
    pub(crate) async fn begin_next_statement(&mut self, sql: &Arc<str>) -> Result<StatementContext> {
        self.state.draws.if_used(|draws| draws.clear());
        self.cursors.materialize().await?;
        let cx = self.begin_statement().await?;
        self.block.activity.set_active(sql, cx.settings(), cx.view.transaction_start, cx.view.execution_start);
        Ok(cx)
    }

    /// Returns the plan of a statement that returns rows, if `LOCK` blocks the readers of one of its tables.
    fn blocked_plan(&self, prepared: &Prepared) -> Option<Arc<RowPlan>> {
        let plan = Portal::new(prepared, &[]).ok()?.bound.plan.as_ref()?;
        let cluster = &self.state.shared.cluster;
        let is_blocked = !prepared.columns.is_empty()
            && plan.accesses().iter().any(|access| cluster.blocks_readers(RelationId(access.table.oid)));
        is_blocked.then(|| plan.clone())
    }

    /// Waits until the tables of a plan can be read. Leaves no new transaction open, so the statement can still retry.
    async fn wait_for_tables(&mut self, sql: &Arc<str>, plan: &RowPlan) -> Result<()> {
        let SqlSession { state, block, .. } = self;
        block.activity.set_active(sql, block.settings(), block.transaction_start(), clock::now());
        block.start_timer();
        let is_first = block.current.txn().is_none();
        let timeout = block.settings().statement_timeout();
        let txn = block.transaction()?;
        let waiting = async {
            // As in PostgreSQL, the transaction's snapshot precedes the wait. But a table must first gain `xmin`.
            if !is_first && plan.table_without_versions(&*txn).is_none() {
                txn.fix_snapshot().await?;
            }
            plan.lock_for_reading(&*txn).await
        };
        interruptible(pin!(waiting), interrupted(&state.canceller, timeout)).await?;
        if is_first {
            block.current.rollback();
        }
        Ok(())
    }

    /// Takes the snapshot, and prepares a statement again with its catalog. `result` is that of the stale catalog.
    async fn prepare_in_snapshot(
        &mut self,
        result: Result<Arc<Prepared>>,
        statement: Parsed,
        param_types: &[Option<ParameterType>],
    ) -> Result<Arc<Prepared>> {
        // Commands take the snapshot after their locks, if at all.
        if statement.tree.downcast_ref().is_some_and(|tree| !Syntax::is_dml(tree)) {
            return result;
        }
        let txn = self.block.transaction()?;
        // A table must gain `xmin` before the snapshot is taken.
        if let Ok(prepared) = &result
            && let Some(plan) = &Portal::new(prepared, &[])?.bound.plan
            && plan.table_without_versions(&*txn).is_some()
        {
            return Ok(prepared.clone());
        }
        let timeout = self.block.settings().statement_timeout();
        interruptible(pin!(txn.fix_snapshot()), interrupted(&self.state.canceller, timeout)).await?;
        Preparer::new(&self.block, &self.cursors).prepare(statement, param_types)
    }

    /// Waits for the graphs of the vector indexes that the session has committed. A cancel request or the statement
    /// timeout ends only the wait.
    async fn wait_for_graphs(&mut self) {
        let SqlSession { state, block, .. } = self;
        let settings = block.settings().clone();
        let waiting = pin!(state.new_graphs.wait(&*state.shared.cluster, &state.commands));
        let warnings = interruptible(waiting, interrupted(&state.canceller, settings.statement_timeout())).await;
        let unfinished = |_| vec!["the index is created, and its build continues in the background".to_owned()];
        for message in warnings.unwrap_or_else(unfinished) {
            state.notice(&settings, Notice::new("WARNING", "01000", message));
        }
    }

    /// Records that a statement has failed to parse or bind.
    fn reject(&mut self) {
        if self.block.current.txn().is_none() {
            self.block.count(Event::Rollback);
        }
        self.state.shared.statement_stats.record_rejected();
        self.fail();
    }

    fn count_deadlock(&self, error: &Error) {
        if error.kind() == ErrorKind::Deadlock {
            self.block.count(Event::Deadlock);
        }
    }

    /// Counts a client's failed command or commit in the history.
    fn record_failure(&self) {
        if self.state.process_id >= 0 {
            self.state.shared.statement_stats.record_rejected();
        }
    }

    /// Counts a client's query or change in the statistics, and applies `atoll.forwarding` to it.
    fn finish(&self, portal: Portal<'_>, started_at: Instant, result: Result<Execution>) -> Result<Execution> {
        let is_internal = self.state.process_id < 0;
        let Some(plan) = portal.bound.dml_plan().filter(|_| !is_internal) else { return result };
        let run = StatementRun {
            slot: &portal.bound.stats,
            sql: &portal.prepared.sql,
            plan: CallPlan { plan, values: portal.values, types: portal.types },
            identity: &portal.bound.identity,
            txn: self.block.current.txn(),
            replica_usage: Some(&self.replica_usage),
            started_at,
            lock_wait: self.state.lock_waits.take(),
        };
        let execution = self.state.shared.statement_stats.record(run, result)?;
        self.forwarding.apply(&self.block, &self.replica_usage, execution)
    }
}

#[dyn_async]
impl Session for SqlSession {
    fn parse(&mut self, sql: &str) -> Result<Vec<Parsed>> {
        let statements = parse::parse(sql, &self.state, self.block.settings()).inspect_err(|_| self.reject());
        let statements = statements
            .map_err(|error| redact_error(error, sql))
            .inspect_err(|error| audit::record_syntax_error(&self.state, self.block.settings(), sql, error))?;
        self.block.is_implicit |= statements.len() > 1;
        Ok(statements)
    }

    fn cached_prepared(&self, statement: &Parsed, param_types: &[Option<ParameterType>]) -> Option<Arc<Prepared>> {
        let cached = Preparer::new(&self.block, &self.cursors).cached(statement, param_types);
        cached.filter(|prepared| !self.block.has_stale_catalog() && self.blocked_plan(prepared).is_none())
    }

    fn can_prepare_inline(&self, statement: &Parsed) -> bool {
        let needs_no_plan = |syntax: &Syntax| {
            control::is_short(&syntax.statement)
                || matches!(syntax.statement, Statement::Fetch { .. } | Statement::Move { .. })
        };
        self.block.current.is_failed() || statement.tree.downcast_ref::<Syntax>().is_some_and(needs_no_plan)
    }

    fn can_execute_inline(&self, prepared: &Prepared) -> bool {
        let Ok(Portal { bound, .. }) = Portal::new(prepared, &[]) else { return true };
        let is_short = |bound: &Bound| match bound.dml_plan() {
            Some(plan) => plan.is_likely_short(),
            None => control::is_short(&bound.syntax.statement),
        };
        let catalog = self.block.catalog();
        let identity = self.block.identity();
        if !self.cursors.is_empty() {
            match &bound.syntax.statement {
                Statement::Fetch { direction, cursor } | Statement::Move { direction, cursor } => {
                    return self.cursors.lock().is_short_move(cursor, *direction);
                }
                Statement::Dml(_) if !self.cursors.has_running_query() => {}
                // It may have to read or to free the rows of a cursor.
                _ => return false,
            }
        }
        if bound.is_valid_for(&catalog, identity) {
            is_short(bound)
        } else {
            bound.replacement(&catalog, identity).is_some_and(|bound| is_short(&bound))
        }
    }

    fn name_statement(&mut self, name: &str, prepared: Option<&Arc<Prepared>>) {
        let parameters = prepared.map(|prepared| bound::parameter_types(prepared)).unwrap_or_default();
        self.state.statements.lock().insert_parsed(name, prepared.cloned(), parameters);
    }

    fn close_statement(&mut self, name: &str) {
        self.state.statements.lock().remove(name);
    }

    fn sql_statement(&self, name: &str) -> Option<Arc<Prepared>> {
        self.state.statements.lock().sql_statement(name)
    }

    fn take_deallocated(&mut self) -> Option<String> {
        self.state.statements.lock().deallocated.take()
    }

    async fn prepare(&mut self, statement: Parsed, param_types: &[Option<ParameterType>]) -> Result<Arc<Prepared>> {
        self.block.apply_pending_settings();
        self.block.follow_roles();
        let mut result = Preparer::new(&self.block, &self.cursors).prepare(statement.clone(), param_types);
        // The lock's holder may change the result columns, which are fixed once the statement is prepared.
        if let Some(plan) = result.as_ref().ok().and_then(|prepared| self.blocked_plan(prepared)) {
            let waited = Box::pin(self.wait_for_tables(&statement.sql, &plan)).await;
            waited.inspect_err(|error| self.count_deadlock(error)).inspect_err(|_| self.reject())?;
            result = Preparer::new(&self.block, &self.cursors).prepare(statement.clone(), param_types);
        }
        if self.block.has_stale_catalog() {
            result = Box::pin(self.prepare_in_snapshot(result, statement.clone(), param_types)).await;
        }
        let result = result.inspect_err(|error| auditing::record_unbound(&self.block, &statement, error));
        let prepared = result.inspect_err(|_| self.reject())?;
        if self.block.current.txn().is_none()
            && let Some(now) = Portal::new(&prepared, &[])?.bound.literals().and_then(|literals| literals.now)
        {
            // The transaction must start at the time that `'now'` stands for.
            self.block.received_at = Some(now);
        }
        Ok(prepared)
    }

    fn expect_sync(&mut self) {
        self.block.expects_sync = true;
    }

    fn accept_any_columns(&mut self) {
        self.block.accepts_any_columns = true;
    }

    fn suspend_result(&mut self, prepared: &Prepared, rows: BatchStream) -> BatchStream {
        let Some(txn) = self.block.current.txn() else { return rows };
        let plan = Portal::new(prepared, &[]).ok().and_then(|portal| portal.bound.dml_plan());
        let has_effects = plan.is_none_or(|plan| plan.has_effects || plan.writes_or_locks());
        self.cursors.suspend(rows, &**txn, self.block.current.savepoints(), has_effects)
    }

    fn resume_statement(&mut self, prepared: &Prepared) -> Result<()> {
        let block = &self.block;
        if block.current.is_failed() {
            return Err(transaction::failed());
        }
        self.state.canceller.set_timeout(block.settings().statement_timeout());
        block.activity.set_active(&prepared.sql, block.settings(), block.transaction_start(), clock::now());
        Ok(())
    }

    async fn execute(&mut self, prepared: &Arc<Prepared>, params: Vec<Value>) -> Result<Execution> {
        let portal = Portal::new(prepared, &params)?;
        let audited = ClientAudit::begin(&mut self.block, portal, prepared, &params).inspect_err(|_| self.reject())?;
        let started_at = Instant::now();
        let SqlSession { state, owner, block, cursors, superuser_cache, .. } = &mut *self;
        // The previous statement may have changed the timeout with `set_config`.
        block.apply_pending_settings();
        let timeout = block.settings().statement_timeout();
        state.canceller.set_timeout(timeout);
        let now = clock::now();
        block.received_at.get_or_insert(now);
        block.activity.set_active(&prepared.sql, block.settings(), block.transaction_start(), now);
        block.replay = None;
        // The statement that EXECUTE runs has fixed columns.
        block.accepts_any_columns &= portal.bound.dml_plan().is_some();
        // A rollback does not undo a routine's FETCH from a cursor WITH HOLD.
        let is_alone = block.current.txn().is_none() && cursors.is_empty();
        let can_replay = block.is_clustered && is_alone && portal.bound.dml_plan().is_some();
        block.start_timer();
        // Discard the waits of statements that were not counted.
        state.lock_waits.take();
        let mut runner = Runner { block, cursors, superuser_cache, rebound: None };
        let interrupt = interrupted(&state.canceller, timeout);
        let result = interruptible(pin!(owner.run(pin!(runner.run(portal)))), interrupt).await;
        // The statistics need the role and the plan with which a query or a change has run.
        let rebound = runner.rebound.filter(|_| portal.bound.dml_plan().is_some());
        let portal = Portal { bound: rebound.as_deref().unwrap_or(portal.bound), ..portal };
        self.block.expects_sync = false;
        self.block.accepts_any_columns = false;
        self.block.received_at = self.block.received_at.filter(|_| self.block.is_implicit);
        if result.is_err() && portal.bound.dml_plan().is_none() {
            self.record_failure();
        }
        if result.is_err() && control::is_commit(&portal.bound.syntax.statement) {
            // COMMIT ends the block even if it is interrupted.
            Box::pin(control::end_transaction(&mut self.block, &mut self.cursors, false)).await?;
        }
        let result = result.map_err(|error| redact_error(error, &prepared.sql));
        let result = self.finish(portal, started_at, result);
        let mut execution = ClientAudit::finish(audited, &self.block, result).inspect_err(|error| {
            tracing::debug!(sqlstate = error.kind().sqlstate(), error = %error, "statement failed");
            self.count_deadlock(error);
            self.fail();
        })?;
        if let Execution::Done { rows, .. } = execution
            && can_replay
            && self.cursors.is_empty()
            && self.block.can_repeat_statement()
        {
            self.block.replay = Some(Replay { prepared: prepared.clone(), params, rows });
        }
        if let Execution::CopyIn(copy) = &mut execution {
            copy.spread_after = copy.spread_after.filter(|_| is_alone && self.block.can_repeat_statement());
            self.restartable_copy = copy.spread_after.map(|(table, _)| (prepared.clone(), table, copy.columns.clone()));
        }
        Ok(execution)
    }

    async fn restart_copy(&mut self) -> Result<Box<dyn RowSink>> {
        let (prepared, table, columns) =
            self.restartable_copy.take().ok_or_else(|| Error::internal("there is no COPY to restart"))?;
        self.block.current.rollback();
        self.state.shared.cluster.splitter().spread_before_load(table).await;
        match self.execute(&prepared, Vec::new()).await? {
            Execution::CopyIn(copy) if copy.columns == columns => Ok(copy.sink),
            _ => Err(Error::new(ErrorKind::SerializationFailure, "the columns of the table have changed during COPY")),
        }
    }

    async fn replicate(&mut self, text: &str) -> Result<Option<ReplicationReply>> {
        replication::run(&mut self.block, &mut self.exporter, text).await
    }

    async fn sync(&mut self, failed: bool) -> Result<()> {
        self.state.canceller.set_timeout(Duration::ZERO);
        self.block.is_implicit = false;
        self.block.expects_sync = false;
        self.block.accepts_any_columns = false;
        self.block.received_at = None;
        if self.block.current.is_explicit() {
            self.block.start_timer()
        } else {
            self.block.timer.stop()
        }
        let result = if self.block.current.is_explicit() {
            // Other writers must not obey the constraints of a failed change until the client sends ROLLBACK.
            if self.block.current.is_failed() && self.state.preparation_count() > 0 {
                uninterruptible(self.block.discard_preparations()).await;
            }
            Ok(())
        } else if let Some(replay) = self.block.replay.take().filter(|_| !failed && !self.block.current.is_failed()) {
            let SqlSession { block, cursors, superuser_cache, .. } = &mut *self;
            let committed = Box::pin(replay.commit(Runner { block, cursors, superuser_cache, rebound: None })).await;
            block.record_end(committed.as_ref().map(|()| true));
            control::end_transaction(block, cursors, committed.is_ok()).await.and(committed)
        } else {
            let ending = pin!(control::end_transaction(&mut self.block, &mut self.cursors, !failed));
            self.owner.run(ending).await.map(drop)
        };
        if self.state.new_graphs.has_any() && !self.block.current.is_explicit() {
            Box::pin(self.wait_for_graphs()).await;
        }
        self.block.activity.set_idle(self.status(), self.block.settings());
        result.inspect_err(|error| {
            self.count_deadlock(error);
            self.record_failure();
        })
    }

    fn needs_stored_response(&self, sql: &str) -> Result<bool> {
        idempotency::needs_stored_response(sql, &self.block.catalog())
    }

    async fn find_stored_response(&mut self, key: &RequestKey) -> Result<Option<StoredResponse>> {
        idempotency::find(&mut self.block, key).await
    }

    async fn store_response(&mut self, key: &RequestKey, response: StoredResponse) -> Result<()> {
        idempotency::store(&mut self.block, &self.state.shared.external, key, response).await
    }

    async fn add_blob(&mut self, blob: &Blob, site: Option<&Site>, lost: Option<&Blob>) -> Result<Option<Blob>> {
        self.state.shared.cluster.catalog().check_primary("upload a blob")?;
        let txn = self.block.transaction()?;
        let written = blobs::write(&txn, blob, site, lost);
        audit::record_blob_access(&self.state, self.block.settings(), Privileges::INSERT, &blob.id, written).await
    }

    async fn find_blob(&mut self, id: &str) -> Result<Option<Blob>> {
        let txn = self.block.transaction()?;
        audit::record_blob_access(&self.state, self.block.settings(), Privileges::SELECT, id, blobs::read(&txn, id))
            .await
    }

    fn fail(&mut self) {
        self.block.current.fail(&self.block.state.nesting.trackers);
    }

    fn status(&self) -> TransactionStatus {
        self.block.current.status()
    }

    fn idle_timeout(&self) -> Option<Duration> {
        self.block.settings().idle_timeout(self.status() != TransactionStatus::Idle)
    }

    fn zone(&self) -> Zone {
        self.block.identity().zone.clone()
    }

    fn setting(&self, name: &str) -> Option<String> {
        let clock_value = settings::clock_setting(name, &self.state.clock, &*self.state.shared.cluster);
        clock_value.or_else(|| self.block.settings().get(name).ok().map(str::to_owned))
    }

    fn set_setting(&mut self, name: &str, value: &str) -> Result<()> {
        set::set_value(&mut self.block, name, Some(value), false).map(|()| self.block.apply_clock_changes())
    }

    fn reported_settings(&self) -> Vec<(String, String)> {
        self.reported_role.fill_in(self.block.settings().reported())
    }

    fn changed_settings(&mut self) -> Vec<(String, String)> {
        self.block.apply_pending_settings();
        // Check first, because `settings_mut` copies the settings if they are shared.
        let mut changed =
            if self.block.settings().has_changed() { self.block.settings_mut().take_changed() } else { vec![] };
        changed.extend(self.reported_role.take_change(&*self.state.shared.cluster));
        changed
    }

    fn notices(&mut self) -> Vec<Notice> {
        self.state.raised_bytes.store(0, std::sync::atomic::Ordering::Relaxed);
        self.state.take_notices()
    }

    fn take_usage(&mut self) -> Usage {
        let mut replicas = std::mem::take(&mut *self.replica_usage.lock());
        // For statements that are excluded from the statistics, the replica accesses are still recorded in the
        // transaction, so collect them too.
        replicas.extend(self.block.current.txn().into_iter().flat_map(|txn| txn.take_replica_accesses()));
        Usage { replicas, reads_followers: self.block.settings().read_consistency() == ReadConsistency::Follower }
    }

    fn cursor_columns(&self, name: &str) -> Option<Vec<ResultColumn>> {
        self.cursors.columns(name)
    }

    fn mailbox(&self) -> Arc<Mailbox> {
        self.state.mailbox.clone()
    }

    fn owner(&self) -> Arc<dyn Owner> {
        self.state.clone()
    }

    fn canceller(&self) -> Arc<Canceller> {
        self.state.canceller.clone()
    }
}
