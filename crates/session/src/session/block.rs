//! A session's transaction, together with the settings and advisory locks whose lifetime depends on it.
//!
//! Invariant: a rollback restores the settings of the point that it returns to.

use super::timer::TransactionTimer;
use super::transaction::{self, CurrentTransaction};
use crate::commands::online;
use crate::routines::Routines;
use crate::services::idempotency::Transactions;
use crate::settings::Settings;
use crate::shared::{ActivityHandle, EngineShared};
use crate::statement::{SessionState, SessionView, StatementContext, audit};
use atoll_model::{Catalog, CatalogVersion, Error, ErrorKind, Result, Row, Value};
use atoll_ports::cluster::{Staleness, Transaction};
use atoll_ports::counters::{self, Event, Subject};
use atoll_ports::interrupt::uninterruptible;
use atoll_ports::scheduler::{self, RoleTerms};
use atoll_ports::session::{Notice, Prepared};
use atoll_ports::site::{BranchOptions, Isolation};
use atoll_ports::waits::Waits;
use atoll_query::access::Identity;
use atoll_query::authorization::AuthorizationContext;
use atoll_query::broker::OutgoingEvents;
use atoll_sql::syntax::tree::{Statement, TransactionControl};
use futures::future::BoxFuture;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::time::Instant;

/// The only statement of an implicit transaction, and its row count.
pub(super) struct Replay {
    pub(super) prepared: Arc<Prepared>,
    pub(super) params: Vec<Value>,
    pub(super) rows: Option<u64>,
}

/// The transaction and the settings of a session.
pub(super) struct TransactionBlock {
    pub(super) state: Arc<SessionState>,
    pub(super) current: CurrentTransaction,
    pub(super) activity: ActivityHandle,
    /// True if several statements arrived in one query string, and so form an implicit transaction block.
    pub(super) is_implicit: bool,
    /// True if the transaction ends after the current statement, unless it is a block.
    pub(super) expects_sync: bool,
    /// True if the client has not been told the result columns of the current statement.
    pub(super) accepts_any_columns: bool,
    /// The number of the transaction's changes that were shipped without a commit.
    pub(super) shipped_changes: AtomicU64,
    /// The time at which the current statement or query string arrived. A transaction that it begins starts then.
    pub(super) received_at: Option<i64>,
    /// Set while the transaction consists of one statement that can be repeated.
    pub(super) replay: Option<Replay>,
    pub(super) timer: TransactionTimer,
    /// True on a node of a cluster.
    pub(super) is_clustered: bool,
    /// The end of the last commit that may have written, on a node of a cluster.
    last_commit_at: Option<Instant>,
    /// The options of the transaction block, if BEGIN or SET TRANSACTION has chosen them.
    options: Option<BranchOptions>,
    settings: Arc<Settings>,
    /// The settings at the start of the transaction, which are restored on rollback.
    settings_at_begin: Option<Arc<Settings>>,
    /// The committed catalog and the current role with which [`TransactionBlock::follow_roles`] has last run.
    followed: (CatalogVersion, Arc<str>),
}

impl TransactionBlock {
    pub(super) fn new(mut state: SessionState, settings: Arc<Settings>) -> Self {
        let catalog = state.shared.cluster.catalog();
        let user = catalog.roles().key_of(settings.authenticated_user());
        let waits = Arc::new(Waits::default());
        state.account = RoleTerms::of(&catalog, user).map(scheduler::account_for);
        state.waits = Some(waits.clone());
        state.roles.record(catalog.roles(), settings.role_names());
        TransactionBlock {
            followed: (catalog.version(), settings.identity().current_user.clone()),
            activity: state.shared.sessions.register(
                state.process_id,
                user,
                &settings,
                &state.canceller,
                &state.mailbox,
                &state.commands,
                waits,
                Box::new(state.advisory.lister()),
            ),
            replay: None,
            timer: TransactionTimer::default(),
            is_clustered: state.shared.cluster.term() != 0,
            state: Arc::new(state),
            current: CurrentTransaction::default(),
            is_implicit: false,
            expects_sync: false,
            accepts_any_columns: false,
            shipped_changes: AtomicU64::new(0),
            received_at: None,
            last_commit_at: None,
            options: None,
            settings,
            settings_at_begin: None,
        }
    }

    pub(super) fn shared(&self) -> &Arc<EngineShared> {
        &self.state.shared
    }

    pub(super) fn settings(&self) -> &Arc<Settings> {
        &self.settings
    }

    /// Returns the settings for a change. This copies them if they are shared.
    pub(super) fn settings_mut(&mut self) -> &mut Settings {
        Arc::make_mut(&mut self.settings)
    }

    /// Makes a rollback undo the changes to the settings that follow.
    pub(super) fn save_settings(&mut self) {
        self.settings_at_begin.get_or_insert_with(|| self.settings.clone());
    }

    /// Applies the changes that earlier statements made through `set_config`.
    pub(super) fn apply_pending_settings(&mut self) {
        self.state.add_temporary_schema(&mut self.settings);
        if self.state.has_pending_settings() {
            self.save_settings();
            let mut pending = self.state.pending_settings.lock();
            let settings = Arc::make_mut(&mut self.settings);
            pending.apply_since(0, settings);
            pending.clear();
            if settings.take_read_only() {
                self.current.make_read_only();
            }
        }
    }

    /// Updates the settings and the limits if the session's roles have been renamed, dropped or altered.
    pub(super) fn follow_roles(&mut self) {
        let version = self.shared().cluster.catalog_version();
        // Each change of the session user or the role, also by a rollback, replaces this pointer.
        if self.followed.0 == version && Arc::ptr_eq(&self.followed.1, &self.identity().current_user) {
            return;
        }
        if let Some(account) = &self.state.account {
            account.follow(&self.shared().cluster.catalog());
        }
        let catalog = self.latest_catalog();
        let settings = self.settings.clone();
        let names = settings.role_names().map(|name| self.state.roles.current_name(catalog.roles(), name));
        let [_, _, current] = names;
        let superuser = catalog.roles().is_superuser(current);
        if names != settings.role_names() || superuser != settings.is_superuser() {
            self.settings_mut().rename_roles(names, superuser);
        }
        if self.current.txn().is_none() && self.settings_at_begin.is_none() {
            self.state.roles.clear();
        }
        self.state.roles.record(catalog.roles(), names);
        self.followed = (version, self.identity().current_user.clone());
    }

    /// Checks that the names of the session's roles still stand for them in a catalog.
    pub(super) fn check_roles(&self, catalog: &Catalog) -> Result<()> {
        if self.followed.0 == catalog.version() {
            Ok(())
        } else {
            self.state.roles.check(catalog.roles(), self.settings())
        }
    }

    /// Applies the changes of `atoll.session_clock` to the session's clock.
    pub(super) fn apply_clock_changes(&mut self) {
        if !self.settings.clock.is_empty() {
            std::mem::take(&mut self.settings_mut().clock).apply(&self.state.clock, &*self.shared().cluster);
        }
    }

    pub(super) fn identity(&self) -> &Identity {
        self.settings.identity()
    }

    /// Returns the catalog that the next statement is expected to see. In READ COMMITTED, that includes the DDL that
    /// other sessions have committed since the last statement.
    pub(super) fn catalog(&self) -> Arc<Catalog> {
        let latest = self.latest_catalog();
        let Some(txn) = self.current.txn() else { return latest };
        let own = txn.catalog();
        if own.version() < latest.version() && txn.options().isolation == Isolation::ReadCommitted {
            latest
        } else {
            own
        }
    }

    /// Returns true if taking the transaction's snapshot may replace [`TransactionBlock::catalog`] with a newer one.
    pub(super) fn has_stale_catalog(&self) -> bool {
        let Some(txn) = self.current.txn() else { return false };
        txn.options().isolation != Isolation::ReadCommitted
            && !self.current.is_failed()
            && !txn.has_fixed_snapshot()
            && txn.catalog().version() < txn.latest_catalog().version()
    }

    /// Returns the latest committed catalog, with the session's private objects and the transaction's changes.
    fn latest_catalog(&self) -> Arc<Catalog> {
        self.current.txn().map_or_else(|| self.state.committed_catalog(), |txn| txn.latest_catalog())
    }

    /// Returns the authorization context for a transaction that sees `catalog`.
    pub(super) fn authorization(&self, catalog: Arc<Catalog>) -> AuthorizationContext {
        AuthorizationContext::new(catalog, self.latest_catalog())
    }

    /// Returns true if the transaction outlasts the statement: after BEGIN, or in a query string with several
    /// statements.
    pub(super) fn is_open(&self) -> bool {
        self.is_implicit || self.current.is_explicit()
    }

    /// Sends a WARNING to the client.
    pub(super) fn warn(&self, sqlstate: &'static str, message: &str) {
        self.state.notice(&self.settings, Notice::new("WARNING", sqlstate, message));
    }

    /// Returns true if a block is open. Otherwise warns the client that `command` has no effect.
    pub(super) fn is_open_or_warn(&self, command: &str) -> bool {
        if !self.is_open() {
            self.warn("25P01", transaction::outside_block(command).message());
        }
        self.is_open()
    }

    /// Rejects everything but COMMIT and ROLLBACK in a failed transaction.
    pub(super) fn check_allows(&self, statement: &Statement) -> Result<()> {
        use TransactionControl::{Commit, Prepare, Rollback, RollbackTo};
        let ends_failure =
            matches!(statement, Statement::Transaction(Commit { .. } | Prepare(_) | Rollback { .. } | RollbackTo(_)));
        if self.current.is_failed() && !ends_failure { Err(transaction::failed()) } else { Ok(()) }
    }

    /// Returns the options of a new transaction, with the modes of the block if there is one.
    pub(super) fn options(&self) -> BranchOptions {
        let defaults = self.settings.transaction_options();
        let BranchOptions { lock_timeout, synchronous_commit, .. } = defaults;
        let modes = self.options.unwrap_or(defaults);
        let read_only = modes.read_only || self.current.has_become_read_only();
        BranchOptions { lock_timeout, synchronous_commit, read_only, ..modes }
    }

    /// Runs SET or RESET. A transaction gets its `synchronous_commit` when it begins, so one that has done nothing yet
    /// begins again if that changes.
    pub(super) fn change_settings(&mut self, change: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let before = self.options();
        change(self)?;
        let (after, Some(active)) = (self.options(), self.current.txn().map(|txn| txn.options())) else {
            return Ok(());
        };
        if [before.synchronous_commit, active.synchronous_commit].contains(&after.synchronous_commit) {
            return Ok(());
        }
        if self.current.is_used() || self.current.savepoints() > 0 {
            let message = "synchronous_commit affects a transaction only if it is set before any query or savepoint";
            self.warn("25001", message);
        } else {
            self.current.rollback();
            self.begin(after);
        }
        Ok(())
    }

    /// Changes the options of a block that has not run a statement yet. READ ONLY can be set at any time.
    pub(super) fn set_options(&mut self, options: BranchOptions) -> Result<()> {
        let before = self.options();
        let setting = if options.read_consistency != before.read_consistency {
            "atoll.read_consistency"
        } else if options.isolation != before.isolation {
            "TRANSACTION ISOLATION LEVEL"
        } else if options.read_only != before.read_only {
            if options.read_only && (self.current.is_used() || self.current.savepoints() > 0) {
                self.current.make_read_only();
                return Ok(());
            }
            "TRANSACTION READ WRITE"
        } else {
            return Ok(());
        };
        let reject = |rule| Err(Error::new(ErrorKind::ActiveTransaction, format!("SET {setting} {rule}")));
        if self.current.is_used() {
            return reject("must be called before any query");
        }
        if self.current.savepoints() > 0 {
            return reject("must not be called in a subtransaction");
        }
        self.options = Some(options);
        // An implicit block has no transaction before its first query.
        if self.current.is_explicit() {
            self.current.rollback();
            self.begin(options);
        }
        Ok(())
    }

    /// Returns the transaction for the next statement, beginning one if necessary.
    pub(super) fn transaction(&mut self) -> Result<Arc<dyn Transaction>> {
        self.replay = None;
        self.apply_clock_changes();
        let options = self.options();
        let txn = self.current.get_or_begin(self.received_at, || self.state.begin(options))?;
        self.state.check_private()?;
        txn.counters().set_database(self.settings.identity().database);
        txn.set_author(&self.settings.identity().current_user, &self.settings.identity().session_user);
        txn.attach_session(&self.state.clock, self.settings.request_id());
        self.activity.set_transaction(txn.id());
        txn.set_lock_timeout(options.lock_timeout);
        let txn = txn.clone();
        if self.is_clustered {
            // In READ COMMITTED, each statement that only reads asks for it itself.
            txn.set_staleness(self.staleness().filter(|_| options.isolation != Isolation::ReadCommitted));
        }
        Ok(txn)
    }

    /// Returns how old a reader's snapshot may be, if the session accepts an old one.
    pub(super) fn staleness(&self) -> Option<Staleness> {
        self.settings.max_staleness().map(|max_age| Staleness { max_age, after: self.last_commit_at })
    }

    /// Keeps the session from reading a snapshot that lacks the commit that has just ended.
    pub(super) fn record_commit(&mut self) {
        self.last_commit_at = self.is_clustered.then(Instant::now);
    }

    /// Returns the value of `statement_timestamp()`, in microseconds since the Unix epoch.
    pub(super) fn statement_start(&self) -> i64 {
        self.received_at.unwrap_or_else(atoll_model::clock::now)
    }

    /// Returns the value of `now()` in the open transaction, or else in one that the statement begins.
    pub(super) fn transaction_start(&self) -> i64 {
        if self.current.txn().is_some() { self.current.start_time() } else { self.statement_start() }
    }

    /// Returns the context of a statement. `cursors` has the rows of `pg_cursors`.
    pub(super) fn context(&self, txn: Arc<dyn Transaction>, cursors: Vec<Row>) -> StatementContext {
        StatementContext::new(SessionView {
            routines: &Routines,
            session: self.state.clone(),
            settings: self.settings.clone(),
            txn,
            transaction_start: self.transaction_start(),
            statement_start: self.statement_start(),
            execution_start: atoll_model::clock::now(),
            settings_version: 0,
            routine_depth: 0,
            savepoints: self.current.savepoints(),
            cursors,
        })
    }

    /// Opens a transaction block, or converts an implicit transaction into one.
    pub(super) fn begin(&mut self, options: BranchOptions) {
        self.save_settings();
        self.options = Some(options);
        // AND CHAIN keeps the modes of the previous transaction, but not its local settings.
        let options = self.options();
        self.current.begin_block(self.received_at, || self.state.begin(options));
    }

    /// Applies `transaction_timeout` to the current or next transaction.
    pub(super) fn start_timer(&mut self) {
        let timeout = self.settings().transaction_timeout();
        self.timer.ensure(&self.state, timeout);
    }

    /// Commits or rolls back the transaction. Returns true if it has committed, which a failed one does not.
    pub(super) async fn end(&mut self, commit: bool) -> Result<bool> {
        self.timer.stop();
        self.apply_pending_settings();
        let committed = if commit {
            self.commit().await
        } else {
            self.count_rollback();
            self.current.rollback();
            Ok(false)
        };
        self.record_end(committed.as_ref().copied());
        self.options = None;
        *self.shipped_changes.get_mut() = 0;
        if let Some(addresses) = self.state.short_addresses.get() {
            addresses.end_transaction();
        }
        // The next transaction starts after this one, even in the same query string or procedure.
        self.received_at = None;
        if let Some(before) = self.settings_at_begin.take()
            && !matches!(committed, Ok(true))
        {
            self.settings_mut().restore(&before);
        }
        if self.settings.has_local() {
            self.settings_mut().end_local();
        }
        uninterruptible(pin!(self.state.advisory.end_transaction())).await;
        if self.state.preparation_count() > 0 {
            uninterruptible(self.discard_preparations()).await;
        }
        committed
    }

    /// Tells the audit log whether the transaction has committed the changes that it has recorded.
    pub(super) fn record_end(&self, committed: Result<bool, &Error>) {
        if self.state.audit.has_changes() {
            audit::record_transaction_end(&self.state, &self.settings, committed);
        }
    }

    /// Removes the hidden parts of the schema changes that have failed or have been rolled back.
    pub(super) fn discard_preparations(&self) -> BoxFuture<'static, ()> {
        // A failure without a savepoint has rolled the transaction back.
        let open = self.current.txn().filter(|_| !self.current.is_failed() || self.current.savepoints() > 0).cloned();
        let has_ended = open.is_none();
        let cx = self.context(open.unwrap_or_else(|| self.state.begin(BranchOptions::default())), vec![]);
        Box::pin(async move {
            online::discard_leftovers(&cx, 0).await;
            if has_ended {
                cx.txn.rollback();
                cx.view.session.preparations.lock().clear();
            }
        })
    }

    /// Returns true if a rollback undoes everything that the last statement may have changed in the session.
    pub(super) fn can_repeat_statement(&self) -> bool {
        !self.state.advisory.has_any()
            && !self.state.has_pending_settings()
            && !self.current.txn().is_some_and(|txn| self.state.slots.has_consumed(&**txn))
    }

    /// Commits the transaction, but keeps the settings and advisory locks that end with it.
    pub(super) async fn commit(&mut self) -> Result<bool> {
        if self.current.txn().is_none() {
            return Ok(true);
        }
        // Temporary tables have their ON COMMIT actions even after a read.
        let has_ended = self.state.temporary.get().is_none() && self.current.end_if_read_only();
        let committed = if has_ended { Ok(true) } else { self.complete_and_commit().await };
        self.count_outcome(committed)
    }

    /// Counts an event of a client's session in `pg_stat_database`.
    pub(super) fn count(&self, event: Event) {
        if self.state.process_id >= 0 {
            counters::record(Subject::Database(self.identity().database), event);
        }
    }

    fn count_outcome(&self, committed: Result<bool>) -> Result<bool> {
        self.count(if matches!(committed, Ok(true)) { Event::Commit } else { Event::Rollback });
        committed
    }

    fn count_rollback(&self) {
        if self.current.txn().is_some() {
            self.count(Event::Rollback);
        }
    }

    async fn complete_and_commit(&mut self) -> Result<bool> {
        if let Some(txn) = self.current.txn() {
            txn.set_lock_timeout(self.settings.lock_timeout());
        }
        self.fire_deferred_triggers().await?;
        let Some(txn) = self.current.txn() else { return Ok(true) };
        if !self.current.is_failed()
            && let Some(outgoing) = OutgoingEvents::take_from(&**txn)
        {
            // The transaction only sends events to a broker and has no other writes, so there is nothing to commit.
            // Roll it back instead, because a commit could fail.
            txn.mark_outcome_unknown().await.inspect_err(|_| self.current.rollback())?;
            self.current.rollback();
            return uninterruptible(Box::pin(self.shared().external.send(outgoing?))).await.map(|()| true);
        }
        // The commit completes the writes that preceded SET TRANSACTION READ ONLY, as for ON COMMIT DROP.
        txn.set_read_only(false);
        let has_events = txn.has_events();
        let reports_write = self.settings.reports_writes() && txn.has_writes();
        if self.state.temporary.get().is_some() && !self.current.is_failed() {
            let cx = self.context(txn.clone(), vec![]);
            let result = Box::pin(crate::commands::temporary::before_commit(&cx)).await;
            result.inspect_err(|_| self.current.rollback())?;
        }
        if !self.commit_transaction().await? {
            return Ok(false);
        }
        if reports_write && let Some(achieved) = self.state.clock.ack_count() {
            self.state.requested_notice("00000", format!("written to replicas: {achieved}"));
        }
        if has_events {
            self.shared().jobs.wake();
        }
        Ok(true)
    }

    async fn fire_deferred_triggers(&mut self) -> Result<()> {
        if let Some(txn) = self.current.txn().filter(|txn| !self.current.is_failed() && txn.has_deferred_triggers()) {
            let cx = Box::new(self.context(txn.clone(), Vec::new()).run_context());
            let fired = Box::pin(atoll_query::row::fire_deferred_triggers(&cx, true)).await;
            self.apply_pending_settings();
            fired.inspect_err(|_| self.current.rollback())?;
        }
        Ok(())
    }

    /// Prepares the transaction, and detaches it from the session. The caller must then end the block.
    pub(super) async fn prepare(&mut self, gid: &str) -> Result<()> {
        let txn = self.transaction()?;
        self.timer.stop();
        self.fire_deferred_triggers().await?;
        if self.state.advisory.has_transaction_locks() {
            return Err(Error::unsupported("cannot PREPARE a transaction that holds transaction-level advisory locks"));
        }
        let identity = self.identity().clone();
        let prepared = txn.prepare(gid, &identity.current_user, identity.database).await;
        self.current.rollback();
        prepared.map_err(|error| atoll_query::row::redact_violation(error, &*txn, &identity, &[]))
    }

    /// Commits the transaction itself, which checks its deferred constraints.
    async fn commit_transaction(&mut self) -> Result<bool> {
        let txn = self.current.txn().cloned();
        let committed = self.current.commit().await;
        self.record_commit();
        committed.map_err(|error| match txn {
            Some(txn) => atoll_query::row::redact_violation(error, &*txn, self.identity(), &[]),
            None => error,
        })
    }

    pub(super) fn savepoint(&mut self, name: &str) -> Result<()> {
        self.current.savepoint(name.to_owned(), self.settings.clone(), &self.state.nesting.trackers)
    }

    /// Rolls back to a savepoint.
    pub(super) async fn rollback_to(&mut self, name: &str) -> Result<()> {
        let (index, settings) = self.current.rollback_to(name, &self.state.nesting.trackers)?;
        if self.state.audit.has_changes() {
            audit::record_savepoint_rollback(&self.state, &self.settings, name);
        }
        self.state.pending_settings.lock().clear();
        self.settings_mut().restore(&settings);
        self.state.advisory.rollback_to_savepoint(index).await;
        if self.state.preparation_count() > 0 {
            self.discard_preparations().await;
        }
        Ok(())
    }
}

impl Drop for TransactionBlock {
    fn drop(&mut self) {
        self.count_rollback();
        self.record_end(Ok(false));
        audit::record_logout(&self.state, &self.settings);
    }
}

impl Transactions for TransactionBlock {
    fn current(&mut self) -> Result<Arc<dyn Transaction>> {
        self.transaction()
    }

    async fn commit_current(&mut self) -> Result<()> {
        let committed = self.commit_transaction().await;
        self.count_outcome(committed).map(drop)
    }

    fn rollback_current(&mut self) {
        self.current.rollback();
    }
}
