//! The context of a running statement: its transaction, and its view of the session.
//!
//! Invariant: names are resolved in the transaction's current catalog, so a statement sees its own DDL.

mod access;
mod advisory;
mod assumed_roles;
pub(crate) mod audit;
pub(crate) mod audit_state;
mod cancel;
mod changed_rows;
pub(crate) mod channels;
pub(crate) mod current_row;
pub(crate) mod cursor_rows;
pub(crate) mod cursors;
pub(crate) mod ddl_events;
pub(crate) mod descriptors;
pub(crate) mod execute;
mod extension_script;
pub(crate) mod large_objects;
pub(crate) mod large_tables;
mod locate;
pub(crate) mod logged_changes;
pub(crate) mod named;
pub(crate) mod new_graphs;
mod owner;
mod pending;
pub(crate) mod routine_rows;
pub(crate) mod routines;
mod slot_functions;
pub(crate) mod slots;
mod spooled_rows;
mod state;
mod undo_log;
mod view;

pub(crate) use cancel::{cancellable, cancelled_error, interrupted};
pub(crate) use pending::PendingSettings;
pub(crate) use state::SessionState;
pub(crate) use view::{RoutineRunner, Script, SessionView};

use crate::ddl::Binder;
use crate::settings::{AuditLevel, Settings};
use crate::shared::EngineShared;
use atoll_model::{Catalog, RelationId, Result};
use atoll_ports::cluster::Transaction;
use atoll_ports::scheduler::{self, OwnerHandle};
use atoll_ports::session::{BatchStream, Execution, Notice};
use atoll_query::access::Identity;
use atoll_query::authorization::AuthorizationContext;
use atoll_query::row::{self, AuthorizedPlan, BindOptions, CurrentRole, Principal, RowPlan, RunContext};
use atoll_query::schema::Definitions;
use atoll_sql::syntax::tree::Dml;
use atoll_sql::types::Datum;
use futures::StreamExt as _;
use std::sync::Arc;

/// The context of a running statement.
#[derive(Clone)]
pub(crate) struct StatementContext {
    pub(crate) shared: Arc<EngineShared>,
    pub(crate) txn: Arc<dyn Transaction>,
    pub(crate) view: Arc<SessionView>,
}

impl StatementContext {
    pub(crate) fn new(mut view: SessionView) -> Self {
        view.session.add_temporary_schema(&mut view.settings);
        StatementContext { shared: view.session.shared.clone(), txn: view.txn.clone(), view: Arc::new(view) }
    }

    pub(crate) fn identity(&self) -> &Identity {
        self.view.settings.identity()
    }

    pub(crate) fn settings(&self) -> &Arc<Settings> {
        &self.view.settings
    }

    /// Returns the transaction's current catalog.
    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        self.txn.catalog()
    }

    /// Returns the binder's view of the transaction's current catalog.
    pub(crate) fn definitions(&self) -> Arc<Definitions> {
        self.shared.definitions(&self.catalog())
    }

    /// Runs `resolve` with a binder, to resolve names as DDL does.
    pub(crate) fn with_binder<T>(&self, resolve: impl FnOnce(&Binder<'_>) -> T) -> T {
        resolve(&Binder::new(&self.definitions(), self.identity(), "", &self.view.session.interrupt))
    }

    /// Returns the catalogs against which privileges are checked.
    pub(crate) fn authorization(&self) -> AuthorizationContext {
        self.view.authorization_context()
    }

    /// Sends a notice to the client.
    pub(crate) fn notice(&self, notice: Notice) {
        self.view.session.notice(self.settings(), notice);
    }

    /// Returns a context with other settings, which may include another role.
    pub(crate) fn with_settings(&self, settings: Arc<Settings>) -> StatementContext {
        StatementContext::new(SessionView { settings, ..SessionView::clone(&self.view) })
    }

    /// Returns the context of a security-restricted operation, in which routines run as `owner`.
    pub(crate) fn restricted_to(&self, owner: &str) -> StatementContext {
        let mut settings = Settings::clone(self.settings());
        settings.restrict_to(owner, self.authorization().current().roles().is_superuser(owner));
        self.with_settings(Arc::new(settings))
    }

    /// Returns the context in which a table's triggers and expressions run. It differs only for the own statements of a
    /// job that [isolates owners](Settings::isolates_owners).
    pub(crate) fn for_table(&self, table: RelationId) -> StatementContext {
        let catalog = self.catalog();
        let owner = catalog.security().owner_of(table);
        let is_job = self.settings().isolates_owners() && !self.settings().has_fixed_role();
        if is_job && owner != &*self.identity().current_user { self.restricted_to(owner) } else { self.clone() }
    }

    /// Returns the context for the executors.
    pub(crate) fn run_context(&self) -> RunContext {
        let settings = self.settings();
        RunContext {
            engine: self.shared.read_engine.clone(),
            txn: self.txn.clone(),
            cluster: self.shared.cluster.clone(),
            session: self.view.clone(),
            owner_session: None,
            interrupt: self.view.session.interrupt.clone().with_timeout(settings.statement_timeout()),
            started_at: self.view.statement_start,
            execution_start: self.view.execution_start,
            disabled_routes: settings.disabled_routes(),
            external: self.shared.external.clone(),
            has_portable_results: false,
            input: None,
            transition_tables: Vec::new(),
            nesting: self.view.session.nesting.clone(),
            small_plans: settings.small_plans(),
            switches: settings.switches(),
            distribution: settings.distribution(),
            prefers_followers: settings.prefers_followers(),
            workers: self.shared.workers.get().cloned(),
            partials: None,
            past: Vec::new(),
            observer: None,
        }
    }

    /// Binds a query or a change.
    pub(crate) fn bind(&self, statement: &Dml, options: BindOptions<'_>) -> Result<Arc<RowPlan>> {
        RowPlan::bind(statement, &self.definitions(), self.identity(), options).map(Arc::new)
    }

    /// Checks that the names of the session's roles have not passed to other roles since the statement began.
    pub(crate) fn check_roles(&self) -> Result<()> {
        self.check_names(self.authorization().current())
    }

    /// Checks that the current role may run a plan.
    ///
    /// # Errors
    /// `InsufficientPrivilege`, or `Io` if the audit log cannot record it.
    #[inline]
    pub(crate) fn authorize<'p>(&self, plan: &'p Arc<RowPlan>) -> Result<AuthorizedPlan<'p>> {
        let authorized = row::authorize(plan, Principal::Role(self));
        if !plan.accesses().is_empty() && self.settings().audit().is_on() {
            let is_client = self.view.routine_depth == 0 && self.view.session.process_id >= 0;
            let level = if is_client { AuditLevel::Client } else { AuditLevel::Routine };
            audit::note_plan(&self.view.session, self.settings(), level, plan, authorized.is_ok())?;
        }
        authorized
    }

    /// Runs a plan on this node, by [`row::run`].
    pub(crate) async fn execute(&self, plan: AuthorizedPlan<'_>, parameters: Vec<Datum>) -> Result<Execution> {
        row::run(plan, self.run_context(), parameters).await.map(|execution| self.cancellable_result(execution))
    }

    /// Makes a result [cancellable](Self::cancellable) if it is a stream.
    pub(crate) fn cancellable_result(&self, execution: Execution) -> Execution {
        match execution {
            Execution::Batches { columns, schema, stream, tag } => {
                Execution::Batches { columns, schema, stream: self.cancellable(stream), tag }
            }
            other => other,
        }
    }

    /// Runs a read-only query and collects its rows.
    pub(crate) async fn rows(&self, plan: AuthorizedPlan<'_>, parameters: &[Datum]) -> Result<Vec<Vec<Datum>>> {
        row::query_rows(plan, &self.run_context(), parameters).await
    }

    /// Wraps a stream so that it fails on a cancel request or when `statement_timeout` expires. Its work counts
    /// for the statement's role, whichever task reads it.
    pub(crate) fn cancellable(&self, mut stream: BatchStream) -> BatchStream {
        if let Some(mut owner) = scheduler::current_owner().map(OwnerHandle::new) {
            let mut inner = stream;
            stream = futures::stream::poll_fn(move |context| owner.enter(|| inner.poll_next_unpin(context))).boxed();
        }
        cancellable(stream, self.view.session.canceller.clone())
    }

    /// Copies the session's `currval` of a sequence to the sequence that replaces it.
    pub(crate) fn carry_over_currval(&self, old: RelationId, new: RelationId) {
        let mut values = self.view.session.sequences.lock();
        let current = values.by_sequence.get(&old).copied();
        values.by_sequence.extend(current.map(|value| (new, value)));
        values.last = values.last.map(|last| if last == old { new } else { last });
    }
}

impl CurrentRole for StatementContext {
    fn role(&self) -> &Arc<str> {
        &self.identity().current_user
    }

    fn authorization(&self) -> AuthorizationContext {
        self.view.authorization_context()
    }

    fn check_names(&self, latest: &Catalog) -> Result<()> {
        self.view.session.roles.check(latest.roles(), self.settings())
    }
}
