//! The transaction, the session and the services that a statement runs with.

use super::nesting::Nesting;
use super::tracking::RowTracker;
use crate::access::{CursorMark, SessionAccess, TransitionTable};
use crate::broker::ExternalServices;
use crate::interrupt::Interrupt;
use crate::read::{DistributionMode, Engine, PartialAggregateCache};
use crate::row::bound::plan::RowPlan;
use crate::row::buffers::changes::LockContext;
use crate::row::reads::observer::Observer;
use crate::row::reads::row_source::{RowSource, ScanContext};
use crate::row::route_kind::RouteSet;
use crate::row_spool::RowSpool;
use crate::system::functions::CallContext;
use atoll_model::{DatabaseId, IndexId, RelationId, Result, Row, Table};
use atoll_ports::cluster::{Cluster, FragmentRef, Transaction};
use atoll_ports::progress::{Progress, WorkKind};
use atoll_ports::site::FragmentStatistics;
use atoll_ports::spool::{SpillFile, SpillSpace};
use atoll_sql::planner::Switches;
use atoll_sql::types::Settings;
use std::sync::{Arc, LazyLock};
use tokio::runtime::Handle;

/// What a statement runs in.
#[derive(Clone)]
pub struct RunContext {
    /// The batch executor.
    pub engine: Arc<Engine>,
    /// The transaction.
    pub txn: Arc<dyn Transaction>,
    /// The cluster.
    pub cluster: Arc<dyn Cluster>,
    /// The session.
    pub session: Arc<dyn SessionAccess>,
    /// The session for index expressions, domain constraints and casts, if they need another role than the statement.
    pub owner_session: Option<Arc<dyn SessionAccess>>,
    /// The connections to brokers.
    pub external: ExternalServices,
    /// The cancel request and the timeout.
    pub interrupt: Interrupt,
    /// The value of `statement_timestamp()`, in microseconds since the Unix epoch.
    pub started_at: i64,
    /// The time from which AS OF SYSTEM TIME counts back. Unlike `started_at`, it advances within a query string.
    pub execution_start: i64,
    /// The routes that the session has turned off.
    pub disabled_routes: RouteSet,
    /// False if a query that may be large goes straight to the batch executor.
    pub small_plans: bool,
    /// The access paths and methods that the session lets the planner choose.
    pub switches: Switches,
    /// When the batch executor runs a query on several nodes.
    pub distribution: DistributionMode,
    /// True if a query reads this node's members of replica groups whenever it may, and not only if that is cheaper.
    pub prefers_followers: bool,
    /// True if results have the default text formats, which mean the same in any session. Expressions, such as casts
    /// to text, still follow the session's settings.
    pub has_portable_results: bool,
    /// The rows of `BindOptions::input`, with their values in stored form.
    pub input: Option<Arc<[Row]>>,
    /// The rows of `BindOptions::transition_tables`.
    pub transition_tables: Vec<TransitionTable>,
    /// The session's statements that wait for this one.
    pub nesting: Arc<Nesting>,
    /// The threads to which a query moves if it has started on a connection's thread and needs the batch executor.
    pub workers: Option<Handle>,
    /// The cache with which `query_rows` aggregates only the fragments that have changed.
    pub partials: Option<Arc<PartialAggregateCache>>,
    /// One context for each AS OF SYSTEM TIME clause. Empty until the statement starts.
    pub past: Vec<RunContext>,
    /// Present under EXPLAIN ANALYZE.
    pub observer: Option<Arc<Observer>>,
}

impl SpillSpace for RunContext {
    fn max_buffer_bytes(&self) -> usize {
        self.engine.max_spool_bytes()
    }

    fn create_file(&self) -> Result<Arc<dyn SpillFile>> {
        self.engine.create_spool_file(self.txn.counters().database())
    }

    fn check_interrupt(&self) -> Result<()> {
        self.interrupt.check()
    }
}

/// The spill space of a cursor. It refers to neither the session nor the transaction, so the session can own it.
struct CursorSpace {
    engine: Arc<Engine>,
    database: DatabaseId,
}

/// Returns a spill space that can outlive the statements of `txn`.
pub fn cursor_spill_space(engine: &Arc<Engine>, txn: &dyn Transaction) -> Arc<dyn SpillSpace> {
    Arc::new(CursorSpace { engine: engine.clone(), database: txn.counters().database() })
}

impl SpillSpace for CursorSpace {
    fn max_buffer_bytes(&self) -> usize {
        self.engine.max_spool_bytes()
    }

    fn create_file(&self) -> Result<Arc<dyn SpillFile>> {
        self.engine.create_spool_file(self.database)
    }

    fn check_interrupt(&self) -> Result<()> {
        // A cursor must also follow the rollback of a cancelled statement.
        Ok(())
    }
}

impl LockContext for RunContext {
    fn transaction(&self) -> &dyn Transaction {
        &*self.txn
    }

    fn report_work(&self, table: &Table) -> Progress {
        self.start_work(table.id)
    }
}

impl RunContext {
    /// Returns the session for a call, given its [`is_implicit`](atoll_sql::algebra::FunctionCall::is_implicit).
    pub(crate) fn session_for(&self, is_implicit: bool) -> &dyn SessionAccess {
        &**self.owner_session.as_ref().filter(|_| is_implicit).unwrap_or(&self.session)
    }

    /// Returns a spill space that can outlive the statement.
    pub fn spill_space(&self) -> Arc<dyn SpillSpace> {
        cursor_spill_space(&self.engine, &*self.txn)
    }

    /// Removes the row IDs from the result of a plan, and tracks their rows. Returns `None` if the plan has no IDs.
    ///
    /// # Errors
    /// 22023 if `result` is not that of the plan, those of spilling, and those of an interrupt.
    pub fn track_rows(&self, plan: &RowPlan, result: &mut RowSpool) -> Result<Option<Arc<RowTracker>>> {
        if plan.addresses.row_ids.is_empty() {
            return Ok(None);
        }
        self.nesting.trackers.track(plan, result, self.spill_space(), &self.interrupt).map(Some)
    }

    /// Reports work on a table in `atoll.progress`, until the handle and its clones are dropped.
    #[must_use]
    pub fn start_work(&self, table: RelationId) -> Progress {
        self.session.commands().start_work(WorkKind::Statement, table.0)
    }

    /// Returns the settings with which a result becomes text, given those of the statement.
    pub(crate) fn result_settings<'a>(&self, statement: &'a Settings) -> &'a Settings {
        static DEFAULTS: LazyLock<Settings> = LazyLock::new(Settings::default);
        if self.has_portable_results { &DEFAULTS } else { statement }
    }

    pub(crate) fn call_context<'a>(&'a self, plan: &'a RowPlan, settings: &'a Settings) -> CallContext<'a> {
        let RowPlan { catalog, identity, definitions, .. } = plan;
        CallContext { catalog, identity, settings, session: &*self.session, relations: &**definitions }
    }

    /// Marks the session's cursors, if a statement can use them.
    pub(crate) fn mark_cursors(&self, plan: &RowPlan) -> Option<CursorMark> {
        (plan.may_call_routines() || plan.consumes_changes).then(|| self.session.mark_cursors())
    }

    /// Call this before a statement starts again, or its routines would skip the rows that they have already fetched.
    pub(crate) fn rewind_cursors(&self, mark: Option<&CursorMark>) -> Result<()> {
        mark.map_or(Ok(()), |mark| self.session.rewind_cursors(mark))
    }

    /// Returns the observer, if it watches this plan.
    pub(crate) fn observer_of(&self, plan: &RowPlan) -> Option<&Arc<Observer>> {
        self.observer.as_ref().filter(|observer| observer.watches(plan))
    }
}

impl ScanContext for RunContext {
    fn source(&self) -> RowSource {
        RowSource { txn: self.txn.clone(), observer: self.observer.clone() }
    }

    fn statistics(&self, table: &Table, position: usize) -> FragmentStatistics {
        self.cluster.sites().statistics(table, table.fragments[position].id)
    }

    fn is_external(&self, table: &Table) -> bool {
        !crate::schema::is_embedded(&self.txn.catalog(), table)
    }

    fn can_use_index(&self, table: &Table, index: IndexId) -> bool {
        self.txn.can_use_index(table.id, index)
    }

    fn announce(&self, fragment: &FragmentRef) {
        self.txn.site_for_read(fragment);
    }

    fn is_remote(&self, fragment: &FragmentRef) -> bool {
        self.txn.is_remote(self.txn.site_for_read(fragment))
    }

    fn fragments_in_region(&self, table: &Table, fragments: &[usize]) -> Vec<usize> {
        let regions = self.cluster.regions();
        let Some(local) = regions.local() else { return Vec::new() };
        let catalog = self.txn.catalog();
        let is_local = |position: &usize| catalog.placement().region_of(&table.fragments[*position]) == Some(local);
        fragments.iter().copied().filter(is_local).collect()
    }

    fn is_sharded(&self, table: &Table) -> bool {
        table.fragments.len() > 1
            && table.fragments[0].replicas.iter().any(|site| self.txn.catalog().sites().is_group(*site))
    }

    fn can_combine_ranges(&self, table: &Table) -> bool {
        table.leaderless().is_none() && !self.is_external(table)
    }
}
