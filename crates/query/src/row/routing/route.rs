//! Chooses a statement's route: where it runs, and on which executor. Sessions, routines, the guests of shipped calls,
//! cursors and commands all start their statements with [`begin`], and EXPLAIN prints what [`choose`] returns.
//!
//! A route can decline a statement once it has started. Its caller then chooses again without that route.
//!
//! Invariants:
//! - The choice changes no result, so a wrong one costs only time.
//! - A physical plan is correct in any snapshot, because the route is chosen before the statement has its own.

use super::location::{self, LocalProgram};
use crate::read::DistributionMode;
use crate::row::authorized::AuthorizedPlan;
use crate::row::bound::plan::{RowPlan, WriteTiming};
use crate::row::bound::point_plan::{Access, Operation, Point};
use crate::row::bound::program::Program;
use crate::row::route_kind::{RouteKind, RouteSet};
use crate::row::scan;
use crate::row::state::context::RunContext;
use crate::row::state::nesting::Nesting;
use crate::schema::is_embedded;
use atoll_model::{Error, Result, SiteEngine, SiteId, Table};
use atoll_ports::cluster::{Cluster, Transaction};
use atoll_sql::algebra::{Action, Expr, Modify, Relation};
use atoll_sql::planner::{Executors, Target};
use atoll_sql::types::Datum;
use std::sync::Arc;

/// The number of bytes that the batch executor reads in the time that it saves on one row.
const BYTES_PER_ROW: u64 = 2048;
/// The share of its rows that a cursor is assumed to fetch, as in PostgreSQL.
const CURSOR_SHARE: f64 = 0.1;

/// Where and how a statement runs. Only a client's session has the first two routes, and supplies their types.
pub enum Route<Lookup, Destination> {
    /// The result cache is asked first.
    Cache(Lookup),
    /// The host of a replica group runs the statement, and chooses its route there.
    Call(Destination),
    /// The statement calls the transaction without operators, as a point plan, a lookup or an update at the site.
    Point(RouteKind),
    /// The executors on this node run a physical plan.
    Operators(Operators),
}

/// A route that needs no snapshot, so that a routine takes it without beginning a statement.
pub(crate) enum Shortcut<'p> {
    /// The query only selects this expression, which does not wait.
    Scalar(&'p Expr),
    /// The statement only inserts one row with these values.
    PostponedInsert(&'p Modify, &'p [Expr]),
}

/// A physical plan for the executors on this node.
pub struct Operators {
    pub(crate) program: Arc<Program>,
    /// The executors from which the planner has chosen.
    pub(crate) executors: Executors,
    pub(crate) purpose: Purpose,
    /// The groups whose members on this node serve the reads in place of their leaders.
    followers: Vec<SiteId>,
}

/// What the caller does with a statement's rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// They are the result of the statement itself.
    Statement,
    /// A routine reads them, up to this number.
    Nested(Option<usize>),
    /// A command such as COPY or CREATE TABLE AS reads all of them.
    Command,
    /// A cursor fetches them, and may be closed early.
    Cursor,
}

/// The session, routine or command that starts a statement.
pub trait Origin {
    /// How a query is found in the result cache.
    type Lookup;
    /// Where and how a statement is shipped.
    type Destination;

    /// Returns the statement's transaction.
    fn transaction(&self) -> &dyn Transaction;
    /// Returns the cluster.
    fn cluster(&self) -> &dyn Cluster;
    /// Returns the statements that wait for this one.
    fn nesting(&self) -> &Nesting;
    /// Returns the routes that the settings turn off.
    fn disabled_routes(&self) -> RouteSet;
    /// Returns `None` unless the result of a query may be cached.
    ///
    /// # Errors
    /// Those of opening a cache server.
    fn cache_lookup(&self, plan: &RowPlan) -> Result<Option<Self::Lookup>>;
    /// Returns `None` unless another node can run the statement in fewer round trips.
    fn destination(&self) -> Option<Self::Destination>;
    /// Returns the context of the executors. A session creates it only now, because a point plan needs none.
    fn context(&mut self) -> &RunContext;
}

/// Chooses a statement's route, and takes the steps that must precede its first read.
///
/// # Errors
/// Those of locking a table, which can be before any effect, and of preparing follower reads.
pub fn begin<O: Origin>(
    plan: AuthorizedPlan<'_>,
    origin: &mut O,
    parameters: &[Datum],
    purpose: Purpose,
    declined: RouteSet,
) -> impl Future<Output = Result<Route<O::Lookup, O::Destination>>> {
    enter(plan.as_arc(), origin, parameters, purpose, declined)
}

/// [`begin`] for the executors, whose entry points have required the proof of the privilege check.
async fn enter<O: Origin>(
    plan: &RowPlan,
    origin: &mut O,
    parameters: &[Datum],
    purpose: Purpose,
    declined: RouteSet,
) -> Result<Route<O::Lookup, O::Destination>> {
    let mut route = choose(plan, origin, parameters, purpose, declined)?;
    // A shipped call passes here again on its host.
    if plan.locks_rows && !matches!(route, Route::Call(_)) {
        let txn = origin.transaction();
        Box::pin(plan.lock_tables_of_locking_clauses(txn)).await?;
    }
    if let Route::Operators(operators) = &mut route {
        let cx = origin.context();
        if !operators.followers.is_empty() && !cx.txn.use_local_replicas(&operators.followers).await? {
            *operators = Operators::new(plan, cx, parameters, purpose, declined.with(RouteKind::FollowerRows));
        }
        operators.record_attempt(plan, cx);
        operators.kind().count();
    }
    Ok(route)
}

/// Like [`begin`], for a [command](Purpose::Command) or a [cursor](Purpose::Cursor), which always need operators.
pub(crate) async fn begin_operators(
    plan: &RowPlan,
    cx: &RunContext,
    parameters: &[Datum],
    purpose: Purpose,
) -> Result<Operators> {
    match enter(plan, &mut local(cx), parameters, purpose, RouteSet::default()).await? {
        Route::Operators(operators) => Ok(operators),
        Route::Point(_) => Err(Error::internal("a command or a cursor cannot run a point plan")),
    }
}

/// Returns the first route that can run a statement, and that is neither disabled nor `declined`. Has no effects.
#[inline]
pub(crate) fn choose<O: Origin>(
    plan: &RowPlan,
    origin: &mut O,
    parameters: &[Datum],
    purpose: Purpose,
    declined: RouteSet,
) -> Result<Route<O::Lookup, O::Destination>> {
    let excluded = origin.disabled_routes().union(declined);
    if !excluded.contains(RouteKind::Cache)
        && let Some(lookup) = origin.cache_lookup(plan)?
    {
        return Ok(Route::Cache(lookup));
    }
    if !excluded.contains(RouteKind::Call)
        && let Some(destination) = origin.destination()
    {
        return Ok(Route::Call(destination));
    }
    if let Some(kind) = plan.point_route(origin.cluster(), purpose, excluded)
        && !origin.nesting().needs_evaluator(plan)
    {
        return Ok(Route::Point(kind));
    }
    Ok(Route::Operators(Operators::new(plan, origin.context(), parameters, purpose, declined)))
}

/// Returns the route that a routine tries before it [begins](begin) a statement, unless that is `disabled`.
#[inline]
pub(crate) fn shortcut(plan: &RowPlan, disabled: RouteSet) -> Option<Shortcut<'_>> {
    let Relation::Project(input, kept) = &plan.algebra.root else { return None };
    match &**input {
        Relation::Map(source, computed) if !disabled.contains(RouteKind::Scalar) => {
            let (Relation::Unit, [(_, expr)], [_]) = (&**source, computed.as_slice(), kept.as_slice()) else {
                return None;
            };
            (!expr.may_wait()).then_some(Shortcut::Scalar(expr))
        }
        Relation::Modify(source, modify) if !disabled.contains(RouteKind::PostponedInsert) => {
            let modify: &Modify = modify;
            let [(None, Action::Insert(values, None))] = modify.actions.as_slice() else { return None };
            let is_plain = matches!(**source, Relation::Unit) && plan.only_inserts();
            is_plain.then_some(Shortcut::PostponedInsert(modify, values.as_slice()))
        }
        _ => None,
    }
}

impl Operators {
    /// Lets the planner choose by cost between the leaders and the followers, and between the two executors.
    fn new(plan: &RowPlan, cx: &RunContext, parameters: &[Datum], purpose: Purpose, declined: RouteSet) -> Self {
        let executors = plan.executors(cx, purpose, declined);
        let target = Target { executors, max_rows: purpose.max_rows() };
        let may_follow = !cx.disabled_routes.union(declined).contains(RouteKind::FollowerRows);
        if matches!(purpose, Purpose::Statement | Purpose::Nested(_))
            && !plan.writes_or_locks()
            && let Some(LocalProgram { program, groups }) = location::choose(plan, cx, parameters, target, may_follow)
        {
            return Operators { program, executors, purpose, followers: groups };
        }
        let program = match purpose {
            Purpose::Cursor => plan.cursor_program(cx, parameters, executors),
            _ => plan.program(cx, parameters, target),
        };
        Operators { program, executors, purpose, followers: Vec::new() }
    }

    /// Chooses for another attempt. The row executor declines if it has far exceeded its estimate, and the batch
    /// executor after an error that the row executor may avoid.
    pub(crate) fn again(&self, plan: &RowPlan, cx: &RunContext, parameters: &[Datum], declined: RouteSet) -> Self {
        // Followers can be prepared only before the first read.
        let next = Operators::new(plan, cx, parameters, self.purpose, declined.with(RouteKind::FollowerRows));
        next.record_attempt(plan, cx);
        if next.kind() != self.kind() {
            next.kind().count();
        }
        next
    }

    pub(crate) fn kind(&self) -> RouteKind {
        if !self.followers.is_empty() {
            RouteKind::FollowerRows
        } else if self.program.uses_batches {
            RouteKind::Batches
        } else {
            RouteKind::Rows
        }
    }

    fn record_attempt(&self, plan: &RowPlan, cx: &RunContext) {
        if let Some(observer) = cx.observer_of(plan) {
            observer.record_attempt(self.program.clone(), self.kind());
        }
    }
}

impl Purpose {
    /// Returns the number of rows after which a query stops.
    pub(crate) fn max_rows(self) -> Option<usize> {
        if let Purpose::Nested(max_rows) = self { max_rows } else { None }
    }
}

impl RowPlan {
    /// Returns the route without operators that the statement has for a purpose.
    #[inline]
    fn point_route(&self, cluster: &dyn Cluster, purpose: Purpose, excluded: RouteSet) -> Option<RouteKind> {
        let point = self.point.as_ref()?;
        let is_possible = match (purpose, &point.access) {
            (Purpose::Command | Purpose::Cursor, _) => false,
            (Purpose::Nested(_), Access::Key) => {
                self.writes() || (point.table.is_placed_by_key() && !self.reads_remote_site(cluster))
            }
            // The query of a routine must read in the snapshot that it shares with its caller.
            (Purpose::Nested(_), _) => false,
            (Purpose::Statement, Access::LocalIndex(_)) => !self.reads_remote_site(cluster),
            (Purpose::Statement, _) => true,
        };
        if is_possible && !excluded.contains(RouteKind::SiteUpdate) && self.may_update_at_site(point) {
            return Some(RouteKind::SiteUpdate);
        }
        Some(point.kind()).filter(|kind| is_possible && !excluded.contains(*kind))
    }

    /// Returns true if PostgreSQL may compute an update. At an embedded site, a lock and a write take one request too.
    fn may_update_at_site(&self, point: &Point) -> bool {
        let Operation::Update(update) = &point.operation else { return false };
        let table = &*point.table.table;
        let is_postgres =
            |site: &SiteId| self.catalog.sites().get(site).is_some_and(|own| own.engine == SiteEngine::Postgres);
        update.formulas.is_some()
            && matches!(point.access, Access::Key)
            && self.sources.sites.iter().any(is_postgres)
            && table
                .fragments
                .iter()
                .any(|fragment| matches!(fragment.replicas.as_slice(), [site] if is_postgres(site)))
            && !update.assigns_constrained_column(table)
    }

    /// Returns the executors from which the planner chooses.
    pub(crate) fn executors(&self, cx: &RunContext, purpose: Purpose, declined: RouteSet) -> Executors {
        // The batch executor would not keep the order of the rows.
        let needs_order = self.writing.timing == WriteTiming::AfterEachRow;
        if declined.contains(RouteKind::Batches) || needs_order || !self.may_use_batches(cx) {
            return Executors::Rows;
        }
        if declined.contains(RouteKind::Rows) {
            return Executors::Batches;
        }
        if matches!(purpose, Purpose::Nested(_)) && !self.writes_or_locks() {
            // The query can run for each row of another, so no setting forces it onto the batch executor, which also
            // cannot hide writes.
            let is_current = |table: &Arc<Table>| matches!(cx.nesting.hidden_writes(None, table), Ok(None));
            let may_use_batches = !self.has_effects && self.scanned_tables().all(is_current);
            return if may_use_batches { Executors::Cheapest } else { Executors::Rows };
        }
        let is_distributed = matches!(cx.distribution, DistributionMode::On | DistributionMode::Shuffle);
        // An external database has its own planner and better statistics, and only parts are pushed down to it. It
        // cannot run a change or a function with effects, so there the rows must come to this node either way.
        let is_external = || self.sources.sites.iter().any(|site| !self.catalog.sites().is_stored_embedded(*site));
        let is_pushed_down = || !self.writes() && !self.has_effects && is_external();
        let needs_batches = !cx.small_plans
            || cx.partials.is_some()
            || (self.reads_remote_site(&*cx.cluster) && (is_distributed || is_pushed_down()));
        if needs_batches { Executors::Batches } else { Executors::Cheapest }
    }

    /// Returns true if the batch executor can take part in a run.
    pub(crate) fn may_use_batches(&self, cx: &RunContext) -> bool {
        self.planning.may_be_large && !cx.disabled_routes.contains(RouteKind::Batches) && !self.skips_large_values(cx)
    }

    /// Returns true if the batch executor would spend most of its time on values that the row executor leaves unread.
    fn skips_large_values(&self, cx: &RunContext) -> bool {
        let tables = &self.large_values.skipping_tables;
        if tables.is_empty() || !cx.small_plans || cx.partials.is_some() {
            return false;
        }
        let sizes = tables.iter().filter(|table| is_embedded(&self.catalog, table)).map(|table| scan::size(cx, table));
        let bytes: u64 = sizes.map(|size| size.bytes.saturating_sub(size.rows * BYTES_PER_ROW)).sum();
        let rows = || self.sources.stored_tables().map(|stored| scan::size(cx, &stored.table).rows).sum::<u64>();
        bytes > 0 && bytes >= rows() * BYTES_PER_ROW
    }

    /// Returns the program for a cursor, which may be closed early. A sort would read all rows before the first.
    fn cursor_program(&self, cx: &RunContext, parameters: &[Datum], executors: Executors) -> Arc<Program> {
        let whole = self.program(cx, parameters, executors);
        let sorts = || whole.algebra.root.operators().into_iter().any(|own| matches!(own, Relation::Sort(..)));
        if executors != Executors::Cheapest || !whole.uses_batches || !sorts() {
            return whole;
        }
        // Rounding lets similar runs share a program.
        let max_rows = 1_usize << (whole.estimate.rows * CURSOR_SHARE).log2().clamp(0.0, 30.0) as u32;
        let early = self.program(cx, parameters, Target { executors, max_rows: Some(max_rows) });
        if early.uses_batches { whole } else { early }
    }
}

/// An origin that already has its context, and knows whether it can offer the result cache and a host.
pub(crate) struct FixedOrigin<'a, Lookup, Destination> {
    pub(crate) cx: &'a RunContext,
    pub(crate) lookup: Option<Lookup>,
    pub(crate) destination: Option<Destination>,
}

/// Returns the origin of routines, guests and commands, whose statements run on this node without the result cache.
pub(crate) fn local(cx: &RunContext) -> FixedOrigin<'_, !, !> {
    FixedOrigin { cx, lookup: None, destination: None }
}

impl<L: Copy, D: Copy> Origin for FixedOrigin<'_, L, D> {
    type Lookup = L;
    type Destination = D;

    fn transaction(&self) -> &dyn Transaction {
        &*self.cx.txn
    }

    fn cluster(&self) -> &dyn Cluster {
        &*self.cx.cluster
    }

    fn nesting(&self) -> &Nesting {
        &self.cx.nesting
    }

    fn disabled_routes(&self) -> RouteSet {
        self.cx.disabled_routes
    }

    fn cache_lookup(&self, _: &RowPlan) -> Result<Option<L>> {
        Ok(self.lookup)
    }

    fn destination(&self) -> Option<D> {
        self.destination
    }

    fn context(&mut self) -> &RunContext {
        self.cx
    }
}
