//! Dispatches a prepared statement, and retries it after a catalog change, a site failure or a coordinator change.
//!
//! Invariants:
//! - A statement is retried only if it has had no lasting effect and the client has received no results.
//! - A plan's privileges are checked after the transaction has begun the statement, which may switch it to a newer
//!   catalog.
//!
//! The futures of everything except accesses by key are boxed. The future of [`Runner::run`] is created for every
//! statement, and would otherwise be as large as the largest one that it contains.

use super::block::TransactionBlock;
use super::bound::{Bound, Portal};
use super::cursor::Cursors;
use super::prepare::Preparer;
use super::routing::Client;
use super::{auditing, call, control, shipping, utility};
use crate::admission;
use crate::commands::online::concurrently;
use crate::commands::{large_load, row_versions};
use crate::statement::{StatementContext, cancelled_error, execute, large_tables};
use atoll_model::{Catalog, Error, ErrorKind, FIRST_USER_OID, Outcome, Result, SqlType, Value, Zone};
use atoll_ports::cluster::{OnlyStatement, Transaction};
use atoll_ports::session::Execution;
use atoll_ports::site::Isolation;
use atoll_query::authorization::SuperuserCache;
use atoll_query::row::{self, AuthorizedPlan, Principal, RouteKind, RouteSet, RowPlan};
use atoll_sql::syntax::tree::{Execute, Statement};
use atoll_sql::types::{self, Datum};
use futures::{StreamExt, stream};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of retries after concurrent DDL or a site failure.
const MAX_ATTEMPTS: u32 = 10;

/// The delay before a retry. After a site failure, it is multiplied by the number of attempts.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Maximum time that a statement waits for a new coordinator.
const TERM_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs one statement of a session.
pub(super) struct Runner<'a> {
    pub(super) block: &'a mut TransactionBlock,
    pub(super) cursors: &'a mut Cursors,
    pub(super) superuser_cache: &'a mut SuperuserCache,
    /// The statement as it has run, if it had to be bound again.
    pub(super) rebound: Option<Arc<Bound>>,
}

impl Runner<'_> {
    pub(super) async fn run(&mut self, portal: Portal<'_>) -> Result<Execution> {
        if self.block.state.canceller.is_cancelled() {
            return Err(cancelled_error());
        }
        let statement = &portal.bound.syntax.statement;
        self.block.apply_pending_settings();
        self.block.follow_roles();
        self.block.check_allows(statement)?;
        self.block.state.draws.if_used(|draws| draws.clear());
        self.block.state.forecast.if_used(|forecast| *forecast = None);
        if portal.bound.plan.is_none()
            && let Some(execution) = Box::pin(control::run(self.block, self.cursors, portal)).await?
        {
            return Ok(execution);
        }
        if !self.block.current.is_used() && admission::must_wait() && self.needs_admission(portal) {
            Box::pin(admission::wait_for_turn()).await?;
        }
        self.cursors.materialize().await?;
        if self.block.state.advisory.has_any() {
            Box::pin(self.block.state.advisory.revalidate()).await?;
        }
        let is_first = self.block.current.txn().is_none();
        match execute::find(statement) {
            Some(execute) => Box::pin(self.run_named(execute, portal, is_first)).await,
            None => self.run_with_retries(portal, is_first, RouteSet::default()).await,
        }
    }

    /// Returns false for the statements of jobs, and for those with which an operator watches and cancels others.
    fn needs_admission(&self, portal: Portal<'_>) -> bool {
        let uses_only_system = |plan: &Arc<RowPlan>| {
            !plan.may_call_routines() && plan.accesses().iter().all(|access| access.table.oid < FIRST_USER_OID)
        };
        self.block.state.process_id >= 0 && !portal.bound.dml_plan().is_some_and(uses_only_system)
    }

    /// Runs a statement with EXECUTE.
    async fn run_named(&mut self, execute: &Execute, portal: Portal<'_>, is_first: bool) -> Result<Execution> {
        let declared: Vec<_> =
            portal.types.iter().cloned().map(atoll_ports::session::ParameterType::Stored).map(Some).collect();
        let (target, arguments) =
            Preparer::new(self.block, self.cursors).bind_arguments(execute, &portal.bound.syntax.text, &declared)?;
        let target = Preparer::new(self.block, self.cursors).current_target(target)?;
        let statement = Preparer::new(self.block, self.cursors).embed(target.clone(), portal)?;
        let values =
            if execute.arguments.is_empty() { vec![] } else { self.text_arguments(&arguments, portal).await? };
        let text_types = vec![SqlType::Text; values.len()];
        // A statement without parameters may be an instance of a template, which has values of its own.
        let own = Portal::new(&target, &values)?;
        if own.bound.changes_auditing && !self.block.settings().audit().is_on() {
            auditing::record_indirect_change(self.block, "EXECUTE", &target.sql)?;
        }
        let types = if values.is_empty() { own.types } else { text_types.as_slice() };
        let portal = Portal { values: own.values, types, ..Portal::new(&statement, &[])? };
        if portal.bound.plan.is_none()
            && let Some(execution) = Box::pin(control::run(self.block, self.cursors, portal)).await?
        {
            return Ok(execution);
        }
        // A host can bind the text of the target, but not that of a statement which only names it.
        let is_target = Arc::ptr_eq(&statement, &target);
        let declined = if is_target { RouteSet::default() } else { RouteSet::default().with(RouteKind::Call) };
        self.run_with_retries(portal, is_first, declined).await
    }

    /// Computes the arguments of EXECUTE as text, which can carry every value of every type.
    async fn text_arguments(&mut self, arguments: &Arc<RowPlan>, portal: Portal<'_>) -> Result<Vec<Value>> {
        let txn = self.block.transaction()?;
        let cx = self.context(&txn);
        let parameters = arguments.parameters(portal.values, portal.types, self.block.transaction_start())?;
        let arguments = self.authorize(arguments, txn.catalog())?;
        let rows = cx.rows(arguments, &parameters).await?;
        let settings = types::Settings::with_zone(&Zone::UTC);
        let as_text = |value: &Datum| {
            if value.is_null() { Ok(Value::Null) } else { value.try_to_text(&settings).map(Value::Text) }
        };
        rows.iter().flatten().map(as_text).collect()
    }

    /// Runs a statement in the transaction. If it `is_first` there, a rollback loses no earlier work.
    async fn run_with_retries(
        &mut self,
        portal: Portal<'_>,
        is_first: bool,
        mut declined: RouteSet,
    ) -> Result<Execution> {
        let plan = portal.bound.dml_plan();
        if portal.bound.plan.as_ref().is_some_and(|plan| plan.locks_rows) {
            self.block.shared().cluster.catalog().check_primary("lock rows")?;
        }
        let is_single_read = is_first && plan.is_some_and(|plan| !plan.writes_or_locks() && !plan.is_point());
        let is_single_write = self.block.is_clustered
            && is_first
            && self.block.expects_sync
            && !self.block.is_open()
            && plan.is_some_and(|plan| plan.writes() && !plan.may_call_routines());
        let can_restart = is_single_read
            || plan.is_some_and(|plan| plan.writes() || plan.is_point())
            || portal.bound.plan.as_ref().is_some_and(|plan| plan.locks_rows)
            || matches!(portal.bound.syntax.statement, Statement::Copy(_));
        let is_ddl = matches!(
            portal.bound.syntax.statement,
            Statement::AlterTable(_)
                | Statement::CreateIndex(_)
                | Statement::Drop(_)
                | Statement::Truncate { .. }
                | Statement::Publication(..)
        );
        let mut retries = Retries { is_first, is_ddl, can_restart, attempts: 0, waiting_since: None };
        let may_use_cursors = !self.cursors.is_empty() || plan.is_none_or(|plan| plan.may_call_routines());
        let mark = may_use_cursors.then(|| self.cursors.lock().mark());
        let may_wait = plan.is_some_and(|plan| plan.writes_or_locks() || plan.has_effects);
        let state = self.block.state.clone();
        loop {
            let txn = self.block.transaction()?;
            if is_single_read {
                txn.set_only_statement(OnlyStatement::Read);
            }
            if let Some(staleness) = self.block.staleness()
                && is_first
                && !self.block.current.is_explicit()
                && portal.bound.only_reads()
            {
                txn.set_staleness(Some(staleness));
            }
            if is_single_write {
                txn.set_only_statement(OnlyStatement::Write);
            }
            let streamed_plan = plan.filter(|_| is_single_read && self.block.is_clustered);
            let was_short = streamed_plan.is_some_and(|plan| plan.is_likely_short());
            let is_waiting = || may_wait && (state.advisory.is_waiting() || txn.is_waiting_for_lock());
            let result =
                state.lock_waits.measure(pin!(self.attempt(&txn, portal, is_first, declined)), is_waiting).await;
            let Some(result) = result.transpose() else {
                declined = declined.with(RouteKind::Call);
                continue;
            };
            match result {
                // A query that has turned out to be long must leave the connection's thread before it continues.
                Ok(execution @ Execution::Batches { .. })
                    if streamed_plan.is_some_and(|plan| !was_short || plan.is_likely_short()) =>
                {
                    if let Some(execution) = Box::pin(retries.start_stream(self.block, &*txn, execution)).await? {
                        return Ok(execution);
                    }
                }
                // A procedure has ended the transaction.
                Err(error) if !self.block.current.txn().is_some_and(|current| Arc::ptr_eq(current, &txn)) => {
                    return Err(error);
                }
                Err(error) => Box::pin(retries.recover(self.block, &*txn, error)).await?,
                result => return result,
            }
            if let Some(mark) = &mark {
                self.cursors.lock().rewind(mark)?;
            }
        }
    }

    /// Returns `None` if the statement must begin again: it has waited for a table, it could not be shipped, or its
    /// table has gained `xmin`.
    async fn attempt(
        &mut self,
        txn: &Arc<dyn Transaction>,
        portal: Portal<'_>,
        is_first: bool,
        declined: RouteSet,
    ) -> Result<Option<Execution>> {
        txn.begin_statement().await?;
        if self.ensure_row_versions(txn, portal, is_first).await? {
            return Ok(None);
        }
        // Other statements take the snapshot when they first need it, which is after their locks.
        if portal.bound.dml_plan().is_some() && txn.options().isolation != Isolation::ReadCommitted {
            txn.fix_snapshot().await?;
        }
        let catalog = txn.catalog();
        let rebound;
        let mut portal = portal;
        if !portal.bound.is_valid_for(&catalog, self.block.identity()) {
            rebound = Preparer { block: self.block, cursors: self.cursors, catalog: catalog.clone() }.rebind(portal)?;
            self.rebound = Some(rebound.bound.clone());
            portal = match &rebound.as_written {
                Some(as_written) => Portal::new(as_written, &[])?,
                None => Portal { bound: &rebound.bound, ..portal },
            };
            if self.ensure_row_versions(txn, portal, is_first).await? {
                return Ok(None);
            }
        }
        let plan = portal.bound.plan.as_ref().map(|plan| self.authorize(plan, catalog)).transpose()?;
        if let Some(plan) = plan
            && plan.lock_for_reading(&**txn).await?
        {
            return Ok(None);
        }
        let Some(plan) = plan.filter(|_| portal.bound.syntax.is_dml()) else {
            return Box::pin(self.run_other(txn, portal, plan, is_first, declined)).await;
        };
        if is_first
            && self.block.is_clustered
            && let Some(table) = large_load::table_to_spread(&plan, &**txn, &*self.block.shared().cluster)
        {
            self.block.shared().cluster.splitter().spread_before_load(table).await;
        }
        let result = Client::new(self.block, self.cursors, txn, portal, is_first).run(plan, declined).await;
        // The first statement follows no DDL, and may have committed.
        if !is_first && plan.writes() {
            let rows = known_row_count(&result);
            if self.block.state.changed_rows.add(rows) {
                let check = large_tables::check_changed_rows(self.context(txn), rows);
                check.await?;
            }
        }
        result
    }

    /// Makes the next table whose `xmin` a statement reads store that column. Returns false if all of them do.
    async fn ensure_row_versions(
        &mut self,
        txn: &Arc<dyn Transaction>,
        portal: Portal<'_>,
        is_first: bool,
    ) -> Result<bool> {
        let Some(plan) = &portal.bound.plan else { return Ok(false) };
        let Some(table) = plan.table_without_versions(&**txn) else { return Ok(false) };
        self.authorize(plan, txn.catalog())?;
        let cx = self.context(txn);
        if is_first {
            Box::pin(row_versions::add_separately(&cx, table.id, txn.options().lock_timeout)).await?;
            self.block.current.rollback();
        } else {
            Box::pin(row_versions::add_in_block(&cx, &table)).await?;
        }
        Ok(true)
    }

    /// Runs a statement that is neither a query nor a change. Returns `None` if a host declines it.
    async fn run_other(
        &mut self,
        txn: &Arc<dyn Transaction>,
        portal: Portal<'_>,
        plan: Option<AuthorizedPlan<'_>>,
        is_first: bool,
        declined: RouteSet,
    ) -> Result<Option<Execution>> {
        let syntax = &portal.bound.syntax;
        let is_routine = matches!(syntax.statement, Statement::Call(_) | Statement::Do { .. });
        if is_routine || shipping::is_analysis(self.block, &syntax.statement) {
            let client = Client::new(self.block, self.cursors, txn, portal, is_first);
            if let Some(destination) = client.destination_of_command(declined) {
                return Box::pin(client.ship(plan, destination)).await;
            }
        }
        // EXPLAIN reads only for its plan, which declares that itself. A timestamp would add to its round trips.
        if !matches!(syntax.statement, Statement::Explain { .. }) {
            txn.set_reads_announced(false);
        }
        let cx = self.context(txn);
        if is_routine {
            return Box::pin(call::run(&cx, self.block, self.cursors, portal, plan, is_first)).await.map(Some);
        }
        let is_alone = is_first && !self.block.is_open() && !txn.options().read_only;
        if is_alone && concurrently::applies(&syntax.statement) {
            // The statement commits transactions of its own, so it cannot be retried as a whole.
            self.block.current.rollback();
            return Box::pin(concurrently::run(&cx, &syntax.statement, &syntax.text)).await.map(Some);
        }
        Box::pin(utility::run(&cx, self.block, self.cursors, portal, plan, is_first)).await.map(Some)
    }

    /// Checks that the session's role may run a statement's plan. Other privileges are checked by each command.
    fn authorize<'p>(&mut self, plan: &'p Arc<RowPlan>, catalog: Arc<Catalog>) -> Result<AuthorizedPlan<'p>> {
        let context = &self.block.authorization(catalog).with_isolation(self.block.options().isolation);
        self.block.check_roles(context.current())?;
        let role = &self.block.identity().current_user;
        let authorized =
            row::authorize(plan, Principal::Client { role, context, superuser_cache: self.superuser_cache });
        auditing::note_plan(self.block, plan, authorized.is_ok())?;
        authorized
    }

    fn context(&self, txn: &Arc<dyn Transaction>) -> StatementContext {
        self.block.context(txn.clone(), self.cursors.rows())
    }
}

/// Returns the number of rows that a statement has changed or returned, or 0 if they are streamed.
fn known_row_count(result: &Result<Option<Execution>>) -> u64 {
    match result {
        Ok(Some(Execution::Done { rows: Some(rows), .. })) => *rows,
        Ok(Some(Execution::Rows { rows, .. })) => rows.len() as u64,
        _ => 0,
    }
}

/// Returns true if an error may come from a node that has gone away, and a statement that was alone in its transaction
/// can run again. Above READ COMMITTED, serialization failures are left to the client.
pub(super) fn is_failover(block: &TransactionBlock, error: &Error) -> bool {
    let is_transient = match error.kind() {
        ErrorKind::CoordinatorChanged | ErrorKind::SiteUnavailable => true,
        ErrorKind::SerializationFailure => block.options().isolation == Isolation::ReadCommitted,
        _ => false,
    };
    is_transient && error.outcome() == Outcome::Determinate && block.is_clustered && block.can_repeat_statement()
}

/// The retries of one statement.
struct Retries {
    /// True if the statement is the first in its transaction.
    is_first: bool,
    /// True if the statement may start again with a newer catalog, provided that it has had no effect.
    can_restart: bool,
    /// True if the statement waits for a table's writers while it holds the catalog lock.
    is_ddl: bool,
    attempts: u32,
    /// The time at which the statement began to wait for a new coordinator.
    waiting_since: Option<Instant>,
}

impl Retries {
    /// Waits for the first batch of a result. Returns `None` if the statement must run again.
    async fn start_stream(
        &mut self,
        block: &mut TransactionBlock,
        txn: &dyn Transaction,
        execution: Execution,
    ) -> Result<Option<Execution>> {
        let Execution::Batches { columns, schema, stream, tag } = execution else { return Ok(Some(execution)) };
        let mut rest = stream.fuse();
        let error = match rest.next().await {
            Some(Err(error)) if is_failover(block, &error) => error,
            first => {
                let stream = stream::iter(first).chain(rest).boxed();
                return Ok(Some(Execution::Batches { columns, schema, stream, tag }));
            }
        };
        drop(rest);
        if self.attempts == 0 && error.kind() == ErrorKind::SiteUnavailable {
            // The next attempt chooses another replica, if there is one.
            self.attempts += 1;
            block.current.rollback();
            tokio::time::sleep(RETRY_DELAY).await;
            return Ok(None);
        }
        self.recover(block, txn, error).await.map(|()| None)
    }

    /// Prepares the next attempt, or returns `error` if there is none.
    async fn recover(&mut self, block: &mut TransactionBlock, txn: &dyn Transaction, error: Error) -> Result<()> {
        // A shipped statement may have committed.
        if error.kind() == ErrorKind::StatementCompletionUnknown {
            return Err(error);
        }
        if self.is_first && block.state.slots.has_consumed(txn) {
            return Err(error);
        }
        let has_attempts = self.attempts < MAX_ATTEMPTS;
        let can_restart = self.can_restart && txn.options().isolation == Isolation::ReadCommitted;
        if has_attempts && can_restart && error.is_before_any_effect() {
            // DDL committed before the statement acquired its table lock. The transaction keeps the lock.
            self.attempts += 1;
        } else if has_attempts
            && self.is_first
            && let Some(site) = txn.failed_replica_site()
        {
            // A replica's site is down. The statement has had no effect, so retry it without that replica.
            self.attempts += 1;
            block.current.rollback();
            block.shared().cluster.maintenance().wait_until_marked_stale(site).await?;
            if self.attempts > 1 {
                // The site failed again although it passed the health check after the previous attempt. This happens
                // when its node is about to stop, so back off.
                tokio::time::sleep(self.attempts * RETRY_DELAY).await;
            }
        } else if has_attempts && self.is_first && self.is_ddl && error.kind() == ErrorKind::Deadlock {
            // A writer needs the catalog lock, for example to commit a temporary table. Let it go first.
            self.attempts += 1;
            block.current.rollback();
            tokio::time::sleep(RETRY_DELAY).await;
        } else if has_attempts
            && self.is_first
            && can_restart
            && error.kind() == ErrorKind::SerializationFailure
            && is_failover(block, &error)
        {
            // A replica group has changed its leader, or a node has left during the read.
            self.attempts += 1;
            block.current.rollback();
            tokio::time::sleep(self.attempts * RETRY_DELAY).await;
        } else if self.is_first
            && error.kind() == ErrorKind::CoordinatorChanged
            && error.outcome() == Outcome::Determinate
            && self.waiting_since.get_or_insert_with(Instant::now).elapsed() < TERM_WAIT_TIMEOUT
        {
            // The coordinator is changing and the statement had no effect, so retry it in the next term.
            block.current.rollback();
            tokio::time::sleep(RETRY_DELAY).await;
        } else {
            return Err(error);
        }
        Ok(())
    }
}
