//! Dispatches a prepared statement by its kind, and retries it after a catalog change, a site failure or a coordinator
//! change.
//!
//! Invariant: a statement is retried only if it has had no lasting effect and the client has received no results.

use super::SqlSession;
use super::bound::{Bound, Kind};
use super::constants::Instance;
use super::operands;
use crate::dml::params::{exceed_scale, with_fixed_scale};
use crate::keyed;
use crate::pg::parse::Statement;
use atoll_model::{Error, ErrorKind, Outcome, Result, Value};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{Execution, Prepared};
use atoll_ports::site::Isolation;
use datafusion::sql::sqlparser::ast::Statement as Ast;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of retries after concurrent DDL or a site failure.
const MAX_ATTEMPTS: u32 = 10;

/// The delay before a retry. After a site failure, it is multiplied by the number of attempts.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Maximum time that a statement waits for a new coordinator.
const TERM_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

impl SqlSession {
    pub(super) async fn run(&mut self, prepared: &Arc<Prepared>, params: Vec<Value>) -> Result<Execution> {
        let (prepared, mut params) = match prepared.plan.downcast_ref::<Instance>() {
            Some(instance) => (&instance.of, instance.constants.clone()),
            None => (prepared, params),
        };
        let bound = prepared
            .plan
            .clone()
            .downcast::<Bound>()
            .map_err(|_| Error::internal("statement was prepared by a different engine"))?;
        self.apply_pending_settings();
        // Box the futures of everything except primary key lookups, here and in `run_bound`. This function's future is
        // created for every statement, and would otherwise be as large as the largest future that it contains.
        if matches!(bound.kind, Kind::Control) {
            return Box::pin(self.control(&bound, &prepared.sql, &params)).await;
        }
        if !self.cursors.is_empty() {
            Box::pin(self.materialize_cursors()).await?;
        }
        if self.advisory.has_any() {
            Box::pin(self.advisory.revalidate()).await?;
        }
        // True if the statement is the first in its transaction, so a rollback loses no earlier work.
        let is_first_statement = self.current.txn().is_none();
        let is_standalone_read = is_first_statement
            && match &bound.kind {
                Kind::Rows(plan) => !plan.writes_or_locks(),
                kind => matches!(kind, Kind::Query) && !bound.has_locking_clause,
            };
        let mut txn = self.statement_transaction(is_standalone_read)?;
        let mut begin_result = txn.begin_statement().await;
        if !matches!(bound.kind, Kind::Rows(_)) && exceed_scale(&bound.param_types, &params) {
            operands::truncate_operands(&bound, &txn.catalog(), &mut params);
        }
        let (mut attempt, mut waiting_since) = (0, None);
        loop {
            let result = match begin_result {
                Ok(()) => self.run_bound(&txn, &bound, prepared, &params).await,
                Err(error) => Err(error),
            };
            // If DDL committed before the statement acquired its table lock, restart the statement. The transaction
            // keeps the lock for the restart.
            match result {
                Err(e)
                    if e.is_before_any_effect()
                        && attempt < MAX_ATTEMPTS
                        && can_restart(&txn, &bound, is_standalone_read) =>
                {
                    attempt += 1;
                    begin_result = txn.begin_statement().await;
                }
                // A replica's site is down. The statement has had no effect, so retry it without that replica.
                Err(_) if is_first_statement && attempt < MAX_ATTEMPTS && txn.failed_replica_site().is_some() => {
                    attempt += 1;
                    let site = txn.failed_replica_site();
                    self.current.rollback();
                    if let Some(site) = site {
                        self.engine.cluster.maintenance().wait_until_marked_stale(site).await?;
                    }
                    if attempt > 1 {
                        // The site failed again although it passed the health check after the previous attempt. This
                        // happens when its node is about to stop, so back off.
                        tokio::time::sleep(attempt * RETRY_DELAY).await;
                    }
                    txn = self.statement_transaction(is_standalone_read)?;
                    begin_result = txn.begin_statement().await;
                }
                // The coordinator is changing and the statement had no effect, so retry it in the next term.
                Err(e)
                    if is_first_statement
                        && is_coordinator_change_error(&e)
                        && waiting_since.get_or_insert_with(Instant::now).elapsed() < TERM_WAIT_TIMEOUT =>
                {
                    self.current.rollback();
                    tokio::time::sleep(RETRY_DELAY).await;
                    txn = self.statement_transaction(is_standalone_read)?;
                    begin_result = txn.begin_statement().await;
                }
                result => return result,
            }
        }
    }

    async fn run_bound(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Arc<Bound>,
        prepared: &Arc<Prepared>,
        params: &[Value],
    ) -> Result<Execution> {
        let catalog = txn.catalog();
        let uses_result_cache = self.settings.cache_ttl().is_some() || !catalog.cache_ttls.is_empty();
        let is_outdated = match &bound.kind {
            Kind::Rows(plan) => !plan.is_valid_for(&catalog, self.identity()),
            kind => matches!(kind, Kind::Query | Kind::Keyed(_)) && bound.identity != *self.identity(),
        };
        let rebound;
        let mut bound = bound;
        if is_outdated {
            rebound = Box::pin(self.rebind(txn, prepared, bound)).await?;
            bound = &rebound;
        } else {
            self.authorize(bound, catalog)?;
        }
        if uses_result_cache && let Some(lookup) = self.cache_lookup(&**txn, bound, prepared, params)? {
            let engine = self.engine.clone();
            return Box::pin(async move {
                match engine.result_cache.find(&lookup, &**txn, &prepared.columns).await? {
                    Some(cached) => Ok(cached),
                    None => {
                        let execution = self.dispatch(txn, bound, prepared, params).await?;
                        engine.result_cache.store(lookup, &**txn, execution).await
                    }
                }
            })
            .await;
        }
        self.dispatch(txn, bound, prepared, params).await
    }

    async fn dispatch(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Arc<Bound>,
        prepared: &Arc<Prepared>,
        params: &[Value],
    ) -> Result<Execution> {
        match &bound.kind {
            Kind::Keyed(plan) => {
                let fixed = with_fixed_scale(&bound.param_types, params);
                if !exceed_scale(&bound.param_types, &fixed) {
                    match keyed::run(plan, txn, &bound.param_types, &fixed, &bound.identity.zone).await? {
                        Some(result) => Ok(result),
                        None => Box::pin(self.rebind_and_run(txn, bound, prepared, params)).await,
                    }
                } else if plan.is_read_only() {
                    Box::pin(self.query(txn, bound, prepared, params.to_vec())).await
                } else {
                    Box::pin(self.execute_dml(txn, bound, prepared, params.to_vec())).await
                }
            }
            Kind::Query | Kind::Dml => Box::pin(self.run_planned(txn, bound, prepared, params)).await,
            Kind::Rows(plan) => match Box::pin(self.run_rows(txn, plan, prepared, params)).await {
                Err(error)
                    if error.kind() == ErrorKind::OutOfMemory && self.may_be_large_query(plan) && !plan.has_effects =>
                {
                    Box::pin(self.retry_with_planner(txn, bound, prepared, params)).await.map_err(|_| error)
                }
                result => result,
            },
            Kind::Explain => Box::pin(self.explain_any(txn, bound, prepared, params)).await,
            Kind::Copy => Box::pin(self.copy(txn, bound, prepared, params.to_vec())).await,
            Kind::Ddl => Box::pin(self.run_ddl(txn, bound, params.to_vec())).await,
            Kind::Control => Err(Error::internal("control statement reached the query executor")),
        }
    }

    /// Rebinds and runs a keyed statement whose catalog has changed.
    async fn rebind_and_run(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Arc<Bound>,
        prepared: &Arc<Prepared>,
        params: &[Value],
    ) -> Result<Execution> {
        let bound = self.rebind(txn, prepared, bound).await?;
        match &bound.kind {
            Kind::Keyed(plan) => {
                let params = with_fixed_scale(&bound.param_types, params);
                keyed::run(plan, txn, &bound.param_types, &params, &bound.identity.zone).await?.ok_or_else(|| {
                    Error::new(
                        ErrorKind::SerializationFailure,
                        "could not complete statement due to repeated concurrent changes of the table definition",
                    )
                    .before_any_effect()
                })
            }
            Kind::Rows(plan) => self.run_rows(txn, plan, prepared, params).await,
            _ => self.run_planned(txn, &bound, prepared, params).await,
        }
    }

    /// Runs a query or a change through the planner.
    async fn run_planned(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Arc<Bound>,
        prepared: &Arc<Prepared>,
        params: &[Value],
    ) -> Result<Execution> {
        let result = match bound.kind {
            Kind::Query => self.query(txn, bound, prepared, params.to_vec()).await,
            _ => self.execute_dml(txn, bound, prepared, params.to_vec()).await,
        };
        match result {
            Err(error) => Box::pin(self.retry_with_rows(txn, bound, prepared, params, error)).await,
            result => result,
        }
    }
}

/// Returns true if a statement failed without effect because of a coordinator change.
fn is_coordinator_change_error(error: &Error) -> bool {
    error.kind() == ErrorKind::CoordinatorChanged && error.outcome() == Outcome::Determinate
}

/// Returns true if a statement that has had no effect may restart with a newer catalog. A query with DML in WITH may
/// not, because another part of it may have changed rows.
fn can_restart(txn: &Arc<dyn Transaction>, bound: &Bound, is_standalone_read: bool) -> bool {
    let is_single_step = match (&bound.kind, bound.statement.as_ref()) {
        (Kind::Keyed(_) | Kind::Copy, _) => true,
        (Kind::Rows(plan), _) if plan.writes() => true,
        (Kind::Dml, Statement::Sql(ast)) => !matches!(ast.as_ref(), Ast::Query(_)),
        _ => is_standalone_read,
    };
    is_single_step && txn.options().isolation == Isolation::ReadCommitted
}
