//! Runs a prepared statement by its kind, and again where a change of the catalog, a lost site or a new term came between.
//!
//! Invariant: a statement is run again only if nothing of it lasts, and its client has seen nothing.

use super::SqlSession;
use super::bound::{Bound, Kind};
use super::constants::Instance;
use super::operands;
use crate::dml::params::exceed_scale;
use crate::keyed;
use crate::pg::parse::Statement;
use atoll_model::{Error, ErrorKind, Outcome, Result, Value};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{Execution, Prepared};
use atoll_ports::site::Isolation;
use datafusion::sql::sqlparser::ast::Statement as Ast;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often a statement begins anew because of DDL, or of a site that is lost.
const MAX_ATTEMPTS: u32 = 10;

/// Before a statement is run once more because of a site that is lost and found: as often as it was run.
const PAUSE: Duration = Duration::from_millis(20);

/// For how long a statement waits for the next term at most.
const TERM: Duration = Duration::from_secs(5);

impl SqlSession {
    pub(super) async fn run(&mut self, prepared: &Arc<Prepared>, params: Vec<Value>) -> Result<Execution> {
        let (prepared, mut params) = match prepared.plan.downcast_ref::<Instance>() {
            Some(instance) => (&instance.of, instance.constants.clone()),
            None => (prepared, params),
        };
        let bound =
            prepared.plan.clone().downcast::<Bound>().map_err(|_| Error::internal("a plan of another engine"))?;
        self.take_over_settings();
        // What is not on the way of a keyed statement is boxed here and in `run_bound`: this future is made for every statement, and as large as the largest that it holds.
        if matches!(bound.kind, Kind::Control) {
            return Box::pin(self.control(&bound, &prepared.sql, &params)).await;
        }
        if !self.cursors.is_empty() {
            Box::pin(self.keep_cursors()).await?;
        }
        if self.advisory.has_any() {
            Box::pin(self.advisory.confirm()).await?;
        }
        // Nothing has come before it that has to last as long.
        let alone = self.current.txn().is_none();
        let reads_once = alone && matches!(bound.kind, Kind::Query) && !bound.locks;
        let mut txn = self.transaction_of(reads_once)?;
        let mut begun = txn.begin_statement().await;
        if exceed_scale(&bound.param_types, &params) {
            operands::shorten(&bound, &txn.catalog(), &mut params);
        }
        let (mut attempt, mut since) = (0, None);
        loop {
            let done = match begun {
                Ok(()) => self.run_bound(&txn, &bound, prepared, &params).await,
                Err(error) => Err(error),
            };
            // DDL came between the statement's beginning and its lock on the table, which it now has.
            match done {
                Err(e)
                    if e.is_before_any_effect()
                        && attempt < MAX_ATTEMPTS
                        && may_begin_anew(&txn, &bound, reads_once) =>
                {
                    attempt += 1;
                    begun = txn.begin_statement().await;
                }
                // A copy's site is down. Nothing is done yet, and without that copy it can be.
                Err(_) if alone && attempt < MAX_ATTEMPTS && txn.lost_copy().is_some() => {
                    attempt += 1;
                    let site = txn.lost_copy();
                    self.current.rollback();
                    if let Some(site) = site {
                        self.engine.cluster.maintenance().set_aside(site).await?;
                    }
                    if attempt > 1 {
                        // Whoever has looked has found the site, as a node is still found that is about to stop.
                        tokio::time::sleep(attempt * PAUSE).await;
                    }
                    txn = self.transaction_of(reads_once)?;
                    begun = txn.begin_statement().await;
                }
                // The node takes part in no term, and nothing of the statement lasts: it belongs to the next one.
                Err(e) if alone && is_between_terms(&e) && since.get_or_insert_with(Instant::now).elapsed() < TERM => {
                    self.current.rollback();
                    tokio::time::sleep(PAUSE).await;
                    txn = self.transaction_of(reads_once)?;
                    begun = txn.begin_statement().await;
                }
                done => return done,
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
        let keeps_answers = self.settings.cache_ttl().is_some() || !catalog.cache_ttls.is_empty();
        self.authorize(bound, catalog)?;
        let again;
        let mut bound = bound;
        if bound.who != *self.identity() && matches!(bound.kind, Kind::Query | Kind::Keyed(_)) {
            again = Box::pin(self.bind_again(txn, prepared, bound)).await?;
            bound = &again;
        }
        if keeps_answers && let Some(question) = self.question(&**txn, bound, prepared, params)? {
            let engine = self.engine.clone();
            return Box::pin(async move {
                match engine.cache.find(&question, &**txn, &prepared.columns).await? {
                    Some(answer) => Ok(answer),
                    None => {
                        let found = self.run_kind(txn, bound, prepared, params).await?;
                        engine.cache.keep(question, &**txn, found).await
                    }
                }
            })
            .await;
        }
        self.run_kind(txn, bound, prepared, params).await
    }

    async fn run_kind(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Arc<Bound>,
        prepared: &Arc<Prepared>,
        params: &[Value],
    ) -> Result<Execution> {
        match &bound.kind {
            Kind::Keyed(plan) if exceed_scale(&bound.param_types, params) => {
                if plan.reads() {
                    Box::pin(self.query(txn, bound, prepared, params.to_vec())).await
                } else {
                    Box::pin(self.change(txn, bound, prepared, params.to_vec())).await
                }
            }
            Kind::Keyed(plan) => match keyed::run(plan, txn, &bound.param_types, params, &bound.who.zone).await? {
                Some(done) => Ok(done),
                None => Box::pin(self.run_anew(txn, bound, prepared, params)).await,
            },
            Kind::Query => Box::pin(self.query(txn, bound, prepared, params.to_vec())).await,
            Kind::Change => Box::pin(self.change(txn, bound, prepared, params.to_vec())).await,
            Kind::Explain => Box::pin(self.explain(txn, bound, params.to_vec())).await,
            Kind::Copy => Box::pin(self.copy(txn, bound, params.to_vec())).await,
            Kind::Ddl => Box::pin(self.define(txn, bound, params.to_vec())).await,
            Kind::Control => Err(Error::internal("a control statement was not run")),
        }
    }

    /// Runs a keyed statement whose catalog has moved on: binds it again.
    async fn run_anew(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Arc<Bound>,
        prepared: &Arc<Prepared>,
        params: &[Value],
    ) -> Result<Execution> {
        let bound = self.bind_again(txn, prepared, bound).await?;
        match &bound.kind {
            Kind::Keyed(plan) => {
                keyed::run(plan, txn, &bound.param_types, params, &bound.who.zone).await?.ok_or_else(|| {
                    Error::new(ErrorKind::SerializationFailure, "the table's definition keeps changing")
                        .before_any_effect()
                })
            }
            Kind::Query => self.query(txn, &bound, prepared, params.to_vec()).await,
            _ => self.change(txn, &bound, prepared, params.to_vec()).await,
        }
    }
}

/// Whether a statement has failed because its node does not take part in the term any more, and has changed nothing.
fn is_between_terms(error: &Error) -> bool {
    error.kind() == ErrorKind::CoordinatorChanged && error.outcome() == Outcome::Determinate
}

/// Whether a statement that has done nothing yet may look at a newer catalog. A WITH may have changed rows in another part.
fn may_begin_anew(txn: &Arc<dyn Transaction>, bound: &Bound, reads_once: bool) -> bool {
    let one = match (&bound.kind, bound.statement.as_ref()) {
        (Kind::Keyed(_) | Kind::Copy, _) => true,
        (Kind::Change, Statement::Sql(ast)) => !matches!(ast.as_ref(), Ast::Query(_)),
        _ => reads_once,
    };
    one && txn.options().isolation == Isolation::ReadCommitted
}
