//! The context in which a cluster operation runs.

use crate::commands::{blocking, steps};
use crate::ddl::{Binder, BoundDdl, user_relation_name};
use crate::settings::Settings;
use crate::shared::EngineShared;
use crate::statement::{RoutineRunner, SessionState, SessionView, StatementContext};
use atoll_model::{RelationName, Result, clock};
use atoll_ports::cluster::Transaction;
use atoll_ports::mailbox::Mailbox;
use atoll_ports::session::Notice;
use atoll_ports::site::BranchOptions;
use atoll_query::access::Identity;
use atoll_query::interrupt::Interrupt;
use atoll_query::names::SearchPath;
use atoll_query::schema::Definitions;
use atoll_sql::syntax::tree::QualifiedName;
use std::sync::Arc;
use std::time::Duration;

/// The state of the session that a cluster operation depends on.
pub(crate) struct ClusterContext<'a> {
    /// The state that all sessions share.
    pub(crate) shared: &'a Arc<EngineShared>,
    /// The session's role and time zone.
    pub(crate) identity: &'a Identity,
    /// True inside an explicit transaction block.
    pub(crate) is_in_block: bool,
    /// The session's open transaction, if any.
    pub(crate) txn: Option<&'a dyn Transaction>,
    pub(crate) ddl: DdlOptions,
}

/// What an operation needs to run DDL, even after its session has ended.
#[derive(Clone)]
pub(crate) struct DdlOptions {
    pub(crate) settings: Arc<Settings>,
    pub(crate) routines: &'static dyn RoutineRunner,
    pub(crate) process_id: i32,
    pub(crate) lock_timeout: Duration,
    pub(crate) interrupt: Interrupt,
    pub(crate) mailbox: Arc<Mailbox>,
}

impl ClusterContext<'_> {
    /// Runs DDL in a transaction of its own, and returns its notices.
    pub(super) async fn run_ddl(&self, bind: impl Fn(&Binder<'_>) -> Result<BoundDdl> + Sync) -> Result<Vec<Notice>> {
        let cx = self.begin(Arc::default());
        cx.txn.begin_statement().await?;
        let bound = steps::bind_with(&cx, "", &bind).await?;
        Box::pin(steps::execute(&cx, bound)).await?;
        cx.txn.commit().await?;
        Ok(cx.view.session.take_notices())
    }

    /// Applies `atoll.blocking_ddl` to tables whose writers the operation is about to block.
    pub(super) async fn check_blocking(&self, tables: &[RelationName]) -> Result<()> {
        let cx = self.begin(self.ddl.mailbox.clone());
        cx.txn.begin_statement().await?;
        blocking::check(&cx, tables).await
    }

    /// Begins a transaction in a session of its own, which sends its urgent notices to `mailbox`.
    fn begin(&self, mailbox: Arc<Mailbox>) -> StatementContext {
        let DdlOptions { settings, routines, process_id, lock_timeout, interrupt, .. } = self.ddl.clone();
        let mut session = SessionState::new(self.shared, process_id, vec![]);
        session.interrupt = interrupt;
        session.mailbox = mailbox;
        let session = Arc::new(session);
        let now = clock::now();
        StatementContext::new(SessionView {
            txn: session.begin(BranchOptions { lock_timeout, ..BranchOptions::default() }),
            session,
            settings,
            routines,
            transaction_start: now,
            statement_start: now,
            execution_start: now,
            settings_version: 0,
            routine_depth: 0,
            savepoints: 0,
            cursors: vec![],
        })
    }

    pub(super) fn relation_name(&self, name: &QualifiedName) -> Result<RelationName> {
        let definitions = self.shared.definitions(&self.shared.cluster.catalog());
        user_relation_name(&self.binder(&definitions), name)
    }

    pub(super) fn binder<'b>(&'b self, definitions: &'b Arc<Definitions>) -> Binder<'b> {
        Binder::new(definitions, self.identity, "", &self.ddl.interrupt)
    }

    /// Resolves a table in the search path, or else by the name that the `atoll.*` views show for it.
    pub(super) fn table_name(&self, name: &str) -> RelationName {
        let catalog = self.shared.cluster.catalog();
        SearchPath::new(&catalog, self.identity).displayed(&catalog, name)
    }
}
