//! The context of one running routine: its settings, its transaction and its subtransactions.
//!
//! Invariant: a setting that a routine changes applies from its next statement on, and then to its callers.

use super::read_only::ReadOnlyGuard;
use super::valid_plans::ValidPlans;
use crate::settings::modes::READ_ONLY;
use crate::settings::{Settings, is_audit_setting};
use crate::statement::audit;
use crate::statement::{PendingSettings, SessionView, StatementContext};
use atoll_model::{Error, ErrorKind, Result, Routine, effort};
use atoll_ports::scheduler;
use atoll_query::authorization::check_definer_current;
use atoll_query::row::{self, AuthorizedPlan, NestedOptions, NestedResult, RowSpool, RunContext};
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of routines that run within each other.
const MAX_DEPTH: usize = 1000;

/// The [effort] between two checks for an interrupt, while a routine does not wait.
const STEPS_PER_CHECK: u64 = 32;

/// The session's side of COMMIT and ROLLBACK in a procedure or a DO block.
pub(crate) trait TransactionControl: Sync {
    /// Ends the transaction. With `chain`, the next one has the same modes.
    fn end(&self, commit: bool, chain: bool) -> BoxFuture<'_, Result<()>>;

    /// Returns a context in the current transaction, which it begins if necessary.
    fn context(&self) -> BoxFuture<'_, Result<StatementContext>>;
}

pub(super) struct Frame<'a> {
    pub cx: StatementContext,
    pub run: RunContext,
    /// True if the routine may write, and each of its statements takes a snapshot.
    pub is_volatile: bool,
    /// False while an INSERT must write its row at once, for an exception handler or for a timeout of the routine.
    pub may_postpone_inserts: bool,
    /// Present if the routine may end the transaction.
    pub control: Option<&'a dyn TransactionControl>,
    /// Call [`Frame::revalidate`] before each use.
    pub valid_plans: ValidPlans,
    /// True if the catalog or the settings may have changed since `valid_plans` was checked.
    may_be_stale: bool,
    /// The thread's effort at the last check for an interrupt, unless the routine may have waited since.
    checked_at: Option<u64>,
}

/// The state at the start of a block with exception handlers.
pub(super) struct Subtransaction {
    savepoint: u64,
    view: Arc<SessionView>,
    pending_settings: PendingSettings,
    lock_timeout: Duration,
    may_postpone_inserts: bool,
    /// The number of preparations that the transaction had begun.
    preparations: usize,
}

impl<'a> Frame<'a> {
    pub fn new(caller: &StatementContext, control: Option<&'a dyn TransactionControl>) -> Result<Self> {
        let routine_depth = caller.view.routine_depth + 1;
        if routine_depth > MAX_DEPTH {
            return Err(Error::new(ErrorKind::StatementTooComplex, "stack depth limit exceeded")
                .detail(format!("Routines can be nested at most {MAX_DEPTH} levels deep.")));
        }
        let cx = StatementContext::new(SessionView { routine_depth, ..SessionView::clone(&caller.view) });
        let mut frame = Frame {
            run: cx.run_context(),
            cx,
            is_volatile: true,
            may_postpone_inserts: true,
            control,
            valid_plans: ValidPlans::default(),
            may_be_stale: true,
            checked_at: None,
        };
        frame.apply_pending_settings();
        Ok(frame)
    }

    fn set_view(&mut self, view: SessionView) {
        if view.settings.lock_timeout() != self.cx.settings().lock_timeout() {
            view.txn.set_lock_timeout(view.settings.lock_timeout());
        }
        self.cx = StatementContext::new(view);
        let transition_tables = std::mem::take(&mut self.run.transition_tables);
        self.run = RunContext { transition_tables, interrupt: self.run.interrupt.clone(), ..self.cx.run_context() };
        self.valid_plans = ValidPlans::default();
        self.note_wait();
    }

    /// Like [`Frame::set_view`], for a view that differs only in its savepoints. The plans stay valid.
    fn set_similar_view(&mut self, view: Arc<SessionView>) {
        self.run.session = view.clone();
        self.cx.view = view;
        self.note_wait();
    }

    /// Records a step that may take long, or change the catalog or the settings.
    pub fn note_wait(&mut self) {
        self.may_be_stale = true;
        self.checked_at = None;
    }

    /// Brings the settings and the valid plans up to date, if the routine may have waited.
    #[inline]
    pub fn revalidate(&mut self) {
        if self.may_be_stale {
            self.apply_pending_settings();
            self.valid_plans.keep_for(self.cx.catalog());
            self.may_be_stale = false;
        }
    }

    fn view(&self) -> SessionView {
        SessionView::clone(&self.cx.view)
    }

    /// Applies the changes of settings so far. A new context also learns of a new temporary schema.
    pub fn apply_pending_settings(&mut self) {
        let pending = self.cx.view.session.pending_settings.lock();
        let version = self.cx.view.settings_version;
        let has_temporary_schema = self.cx.view.session.temporary.get().is_some();
        if pending.has_changes_since(version) || (has_temporary_schema && self.cx.identity().temporary_schema.is_none())
        {
            let mut settings = Settings::clone(self.cx.settings());
            let settings_version = pending.apply_since(version, &mut settings);
            drop(pending);
            self.set_view(SessionView { settings: Arc::new(settings), settings_version, ..self.view() });
        }
    }

    /// Applies a routine's SET and SECURITY DEFINER clauses.
    pub fn adopt_settings_of(&mut self, routine: &Routine) -> Result<()> {
        let mut settings = Settings::clone(self.cx.settings());
        if routine.security_definer {
            let auth = self.cx.authorization();
            check_definer_current(&auth, &self.cx.identity().current_user, routine.id)?;
            let owner = auth.catalog_for(routine.id).security().owner_of(routine.id);
            settings.enter_definer(owner, auth.current().roles().is_superuser(owner));
        }
        let options = self.cx.txn.options();
        for (name, value) in &routine.settings {
            if is_audit_setting(name) {
                audit::record_setting(&self.cx.view, name, Some(value), settings.set(name, Some(value)))?;
            } else if settings.mode(&options, name).is_none() {
                settings.set(name, Some(value))?;
            } else if settings.check_mode_change(&options, name, Some(value))? {
                settings.set_local(name, Some(value))?;
            }
        }
        if settings.lock_timeout() != self.cx.settings().lock_timeout() {
            self.cx.txn.require_own_node()?;
            self.may_postpone_inserts = false;
        }
        self.set_view(SessionView { settings: Arc::new(settings), ..self.view() });
        Ok(())
    }

    /// Counts a step. Returns true if it is time to call [`Frame::check_interrupt`].
    #[inline]
    pub fn step(&self) -> bool {
        effort::add_steps(1);
        self.checked_at.is_none_or(|steps| effort::steps().wrapping_sub(steps) >= STEPS_PER_CHECK)
    }

    /// Occasionally lets other tasks run, and fails if the statement was cancelled or has timed out.
    pub async fn check_interrupt(&mut self) -> Result<()> {
        tokio::task::coop::consume_budget().await;
        scheduler::admitted().await;
        self.run.interrupt.check()?;
        self.checked_at = Some(effort::steps());
        Ok(())
    }

    /// Runs a query or a change.
    pub async fn run_plan(
        &mut self,
        plan: AuthorizedPlan<'_>,
        parameters: &[Datum],
        max_rows: Option<usize>,
    ) -> Result<NestedResult> {
        if let Some(value) = row::evaluate_scalar(plan, &self.run, parameters) {
            return Ok(NestedResult::of(RowSpool::of(vec![vec![value?]])));
        }
        self.note_wait();
        if plan.needs_own_node() {
            self.cx.txn.require_own_node()?;
        }
        let is_restricted = self.cx.settings().has_become_read_only() && (plan.writes_or_locks() || plan.has_effects);
        let _read_only = if is_restricted { Box::pin(ReadOnlyGuard::enter(&self.run)).await? } else { None };
        let options = NestedOptions { is_volatile: self.is_volatile, max_rows };
        row::run_nested(plan, &self.run, parameters, options).await
    }

    pub async fn begin_subtransaction(&mut self) -> Result<Subtransaction> {
        // Otherwise a rollback could undo rows of the enclosing statements.
        self.run.nesting.settle(&self.run).await?;
        let view = self.cx.view.clone();
        let pending_settings = view.session.pending_settings.lock().clone();
        self.set_similar_view(Arc::new(SessionView { savepoints: view.savepoints + 1, ..self.view() }));
        let savepoint = self.run.nesting.trackers.savepoint(&*self.cx.txn);
        let lock_timeout = self.cx.txn.options().lock_timeout;
        let may_postpone_inserts = std::mem::take(&mut self.may_postpone_inserts);
        let preparations = view.session.preparation_count();
        Ok(Subtransaction { savepoint, view, pending_settings, lock_timeout, may_postpone_inserts, preparations })
    }

    pub async fn end_subtransaction(&mut self, subtransaction: Subtransaction, commit: bool) {
        let Subtransaction { savepoint, view, pending_settings, lock_timeout, may_postpone_inserts, preparations } =
            subtransaction;
        self.may_postpone_inserts = may_postpone_inserts;
        let session = &view.session;
        let index = view.savepoints;
        if commit {
            // As in PostgreSQL, READ ONLY ends with the subtransaction in either case.
            session.pending_settings.lock().restore_local(&pending_settings, READ_ONLY);
        } else {
            session.nesting.trackers.rollback_to(&*self.cx.txn, savepoint);
            session.pending_settings.lock().restore(pending_settings);
            self.cx.txn.set_lock_timeout(lock_timeout);
            session.cursors.lock().close_since(index);
            Box::pin(session.advisory.rollback_to_savepoint(index)).await;
            if session.preparation_count() > preparations {
                Box::pin(crate::commands::online::discard_leftovers(&self.cx, preparations)).await;
            }
        }
        self.cx.txn.release(savepoint);
        session.cursors.lock().release_savepoints(index);
        session.advisory.release_savepoints(index);
        let inner = &self.cx.view;
        if Arc::ptr_eq(&inner.settings, &view.settings) && inner.settings_version == view.settings_version {
            self.set_similar_view(view);
        } else {
            self.set_view(SessionView::clone(&view));
        }
    }

    /// Runs COMMIT or ROLLBACK.
    pub async fn end_transaction(&mut self, commit: bool, chain: bool) -> Result<()> {
        self.run.nesting.write_postponed().await?;
        self.cx.txn.require_own_node()?;
        let message = match self.control {
            None => "invalid transaction termination",
            Some(control) if self.cx.view.savepoints == 0 => {
                control.end(commit, chain).await?;
                return self.follow_transaction().await;
            }
            Some(_) if commit => "cannot commit while a subtransaction is active",
            Some(_) => "cannot roll back while a subtransaction is active",
        };
        Err(Error::with_sqlstate("2D000", message))
    }

    /// Moves to the session's current transaction, after a statement that may have ended this one.
    pub async fn follow_transaction(&mut self) -> Result<()> {
        if let Some(control) = self.control.filter(|_| self.cx.view.savepoints == 0) {
            let SessionView { routine_depth, statement_start, execution_start, .. } = *self.cx.view;
            let current = control.context().await?;
            self.set_view(SessionView {
                routine_depth,
                statement_start,
                execution_start,
                ..SessionView::clone(&current.view)
            });
        }
        Ok(())
    }
}
