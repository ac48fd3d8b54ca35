//! Follows the [route](Route) of a client's statement. Only such a statement can use the result cache or be shipped.
//!
//! The futures of all routes except the point plan are boxed, so that the future of an access by key stays small.

use super::block::TransactionBlock;
use super::bound::Portal;
use super::caching;
use super::cursor::Cursors;
use super::shipping::{self, Destination};
use crate::shared::CacheLookup;
use crate::statement::StatementContext;
use atoll_model::Result;
use atoll_ports::cluster::{Cluster, Transaction};
use atoll_ports::session::Execution;
use atoll_query::row::{
    self, AuthorizedPlan, ClientRoutes, Nesting, Origin, PointContext, Purpose, Route, RouteKind, RouteSet, RowPlan,
    RunContext,
};
use atoll_sql::types::Datum;
use std::sync::Arc;

/// A client's session, as the origin of one statement.
pub(super) struct Client<'a> {
    block: &'a TransactionBlock,
    cursors: &'a Cursors,
    txn: &'a Arc<dyn Transaction>,
    portal: Portal<'a>,
    /// True if the statement is the first in its transaction.
    is_first: bool,
    /// Present once the planner has needed them.
    contexts: Option<(StatementContext, RunContext)>,
}

impl<'a> Client<'a> {
    pub(super) fn new(
        block: &'a TransactionBlock,
        cursors: &'a Cursors,
        txn: &'a Arc<dyn Transaction>,
        portal: Portal<'a>,
        is_first: bool,
    ) -> Self {
        Client { block, cursors, txn, portal, is_first, contexts: None }
    }

    /// Runs a query or a change by a route that has not `declined` it. Returns `None` if a host declines it, because it
    /// must then begin again.
    pub(super) async fn run(&mut self, plan: AuthorizedPlan<'_>, mut declined: RouteSet) -> Result<Option<Execution>> {
        let parameters = plan.parameters(self.portal.values, self.portal.types, self.block.transaction_start())?;
        loop {
            let route = row::begin(plan, self, &parameters, Purpose::Statement, declined).await?;
            match route {
                Route::Cache(lookup) => return Box::pin(self.run_cached(plan, parameters, *lookup)).await.map(Some),
                Route::Call(destination) => return Box::pin(self.ship(Some(plan), destination)).await,
                Route::Point(kind) => match row::run_point(plan, kind, self.point_context(), &parameters).await? {
                    Some(execution) => return Ok(Some(execution)),
                    None => declined = declined.with(kind),
                },
                Route::Operators(operators) => {
                    let (cx, run) = self.contexts.take().unwrap_or_else(|| self.new_contexts());
                    let execution = row::run_operators(plan, operators, run, parameters).await?;
                    return Ok(Some(cx.cancellable_result(execution)));
                }
            }
        }
    }

    /// Returns the destination of CALL, DO or EXPLAIN ANALYZE. Wherever they run, their statements have own routes.
    pub(super) fn destination_of_command(&self, declined: RouteSet) -> Option<Destination> {
        let is_excluded = self.disabled_routes().contains(RouteKind::Call) || declined.contains(RouteKind::Call);
        if is_excluded { None } else { self.destination() }
    }

    /// Returns the routes that the session offers a statement under EXPLAIN.
    pub(super) fn routes(&self, plan: &RowPlan) -> Result<ClientRoutes> {
        let group = self.destination().map(|destination| destination.group);
        Ok(ClientRoutes { is_cacheable: self.cache_lookup(plan)?.is_some(), group })
    }

    /// Returns `None` if the host has declined the statement.
    pub(super) async fn ship(
        &self,
        plan: Option<AuthorizedPlan<'_>>,
        destination: Destination,
    ) -> Result<Option<Execution>> {
        let result = shipping::run(self.block, &**self.txn, self.portal, plan, destination).await;
        if !matches!(result, Ok(None)) {
            RouteKind::Call.count();
        }
        result
    }

    async fn run_cached(
        &self,
        plan: AuthorizedPlan<'_>,
        parameters: Vec<Datum>,
        lookup: CacheLookup,
    ) -> Result<Execution> {
        let txn = &**self.txn;
        let cache = &self.block.shared().result_cache;
        plan.declare_reads(txn, false);
        if let Some(cached) = cache.find(&lookup, txn, plan).await? {
            RouteKind::Cache.count();
            return Ok(cached);
        }
        // The query runs on this node, because the entry needs the versions of the fragments that it reads.
        let cx = self.statement_context();
        let execution = cx.execute(plan, parameters).await?;
        cache.store(lookup, txn, execution).await
    }

    fn point_context(&self) -> PointContext<'a> {
        let block = self.block;
        PointContext {
            txn: &**self.txn,
            cluster: &*block.shared().cluster,
            interrupt: &block.state.interrupt,
            transaction_start: block.transaction_start(),
            statement_start: block.statement_start(),
        }
    }

    fn statement_context(&self) -> StatementContext {
        self.block.context(self.txn.clone(), self.cursors.rows())
    }

    fn new_contexts(&self) -> (StatementContext, RunContext) {
        let cx = self.statement_context();
        let run = cx.run_context();
        (cx, run)
    }
}

impl Origin for Client<'_> {
    type Lookup = Box<CacheLookup>;
    type Destination = Destination;

    fn transaction(&self) -> &dyn Transaction {
        &**self.txn
    }

    fn cluster(&self) -> &dyn Cluster {
        &*self.block.shared().cluster
    }

    fn nesting(&self) -> &Nesting {
        &self.block.state.nesting
    }

    fn disabled_routes(&self) -> RouteSet {
        self.block.settings().disabled_routes()
    }

    fn cache_lookup(&self, plan: &RowPlan) -> Result<Option<Box<CacheLookup>>> {
        Ok(caching::lookup(self.block, &**self.txn, self.portal, plan)?.map(Box::new))
    }

    fn destination(&self) -> Option<Destination> {
        if self.block.is_clustered {
            shipping::destination(self.block, self.txn, self.portal, self.is_first)
        } else {
            None
        }
    }

    fn context(&mut self) -> &RunContext {
        let contexts = self.contexts.take().unwrap_or_else(|| self.new_contexts());
        &self.contexts.insert(contexts).1
    }
}
