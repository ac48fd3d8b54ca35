//! The session state that functions such as `now()` and `current_setting(…)` can access.

use super::activity::Sessions;
use super::advisory::AdvisoryLocks;
use super::context::SequenceValues;
use super::engine::EngineShared;
use super::locate::locate;
use super::session_views::{self, NamedStatements};
use super::settings::{self, Settings};
use super::statement_stats::StatementStats;
use super::{StatementTotals, Totals};
use crate::pg::{AdvisoryCall, SessionAccess};
use crate::privileges::{self, AuthorizationContext, Identity};
use atoll_model::{
    Error, ErrorKind, FragmentId, Privileges, RelationId, Result, Row, Securable, Sequence, SiteId, Table,
};
use atoll_ports::cluster::{Cluster, Transaction};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::fmt;
use std::future::Future;
use std::sync::Arc;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Changes made by `set_config(…)`: name, value, and whether the change is transaction-local. The session applies them
/// after the statement.
pub(crate) type PendingSettings = Arc<Mutex<Vec<(String, String, bool)>>>;

/// One statement's view of its session.
pub(crate) struct SessionView {
    pub(super) identity: Identity,
    pub(super) process_id: i32,
    /// The transaction's start time, in microseconds since the Unix epoch.
    pub(super) transaction_start: i64,
    pub(super) txn: Arc<dyn Transaction>,
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) settings: Arc<Settings>,
    pub(super) clock: Arc<atoll_ports::leaderless::SessionClock>,
    pub(super) pending: PendingSettings,
    pub(super) sequences: Arc<Mutex<SequenceValues>>,
    pub(super) advisory: Arc<AdvisoryLocks>,
    /// The number of savepoints in the transaction.
    pub(super) savepoints: usize,
    pub(super) sql_prepared: NamedStatements,
    pub(super) protocol_prepared: NamedStatements,
    /// Rows of `pg_cursors`.
    pub(super) cursors: Vec<Row>,
    pub(super) sessions: Sessions,
    pub(super) statement_stats: Arc<StatementStats>,
    pub(super) engine: Arc<EngineShared>,
}

impl fmt::Debug for SessionView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionView").field("process_id", &self.process_id).finish_non_exhaustive()
    }
}

impl SessionView {
    fn authorization_context(&self) -> AuthorizationContext {
        AuthorizationContext::new(self.txn.catalog(), self.cluster.catalog())
    }

    /// Returns a setting's effective value. For some settings, this comes from the session clock (used for leaderless
    /// tables) or the transaction's mode instead of the stored value.
    fn effective_setting(&self, name: &str, value: &str) -> String {
        let clock_value = super::leaderless::clock_setting(name, &self.clock, &*self.cluster);
        clock_value.unwrap_or_else(|| settings::mode(&self.txn.options(), name).unwrap_or(value).to_owned())
    }

    /// Returns true if the current role may view and cancel the statements of `user`.
    fn can_monitor(&self, user: &str) -> bool {
        let auth = self.authorization_context();
        let (catalog, role) = (auth.current(), &*self.identity.current_user);
        catalog.is_administrator(role) || catalog.has_privileges_of_role(role, user)
    }

    fn check_sequence_privilege(&self, sequence: &Sequence, any_of: Privileges) -> Result<()> {
        privileges::check_sequence_access(&self.authorization_context(), &self.identity.current_user, sequence, any_of)
    }
}

/// Blocks on a future inside a SQL function. The runtime moves the thread's other tasks to another thread in the
/// meantime.
///
/// # Errors
/// `SerializationFailure` on a thread that must not block. This happens if a statement was classified as safe to run
/// inline on the event loop, but a schema change has made it call a blocking function.
fn block_on_in_function<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return Err(Error::new(ErrorKind::SerializationFailure, "table definition was changed concurrently")
            .hint("Retry the transaction."));
    }
    tokio::task::block_in_place(|| futures::executor::block_on(future))
}

impl SessionAccess for SessionView {
    fn process_id(&self) -> i32 {
        self.process_id
    }

    fn transaction_id(&self) -> u64 {
        self.txn.id()
    }

    fn transaction_start(&self) -> i64 {
        self.transaction_start
    }

    fn setting(&self, name: &str) -> Option<String> {
        if let Some((_, value, _)) = self.pending.lock().iter().rev().find(|(n, ..)| n == name) {
            return Some(value.clone());
        }
        self.settings.get(name).ok().map(|value| self.effective_setting(name, value))
    }

    fn set_setting(&self, name: &str, value: &str, local: bool) -> Result<String> {
        let mut validated = self.settings.as_ref().clone();
        validated.set(name, Some(value))?;
        // The session clock is not stored with the settings.
        let is_clock = name.eq_ignore_ascii_case(super::leaderless::SESSION_CLOCK);
        let value = if is_clock { value } else { validated.get(name)? }.to_owned();
        self.pending.lock().push((name.to_owned(), value.clone(), local));
        Ok(value)
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        self.settings.all().map(|(name, value)| (name, self.effective_setting(name, value))).collect()
    }

    fn may_select(&self, table: RelationId) -> bool {
        let auth = self.authorization_context();
        let granted = auth.current().privileges_of(&self.identity.current_user, Securable::Relation(table));
        granted.contains(Privileges::SELECT)
    }

    fn prepared_statements(&self) -> Vec<Row> {
        session_views::statements(&self.sql_prepared, true)
            .chain(session_views::statements(&self.protocol_prepared, false))
            .collect()
    }

    fn cursors(&self) -> Vec<Row> {
        self.cursors.clone()
    }

    fn sessions(&self) -> Vec<Row> {
        self.sessions.rows(|user| self.can_monitor(user))
    }

    fn cancel(&self, process_id: i32) -> Result<bool> {
        match self.sessions.cancel(process_id, |user| self.can_monitor(user)) {
            Some(false) => Err(Error::new(
                ErrorKind::InsufficientPrivilege,
                "must be a member of the role whose query is being canceled",
            )),
            cancelled => Ok(cancelled.is_some()),
        }
    }

    fn statements(&self) -> Vec<StatementTotals> {
        self.statement_stats.statements(|user| self.can_monitor(user))
    }

    fn history(&self) -> Vec<Row> {
        self.statement_stats.history.rows()
    }

    fn endpoint_stats(&self, endpoint: RelationId) -> Totals {
        self.statement_stats.endpoint_totals(endpoint)
    }

    fn replica_usage(&self, fragment: FragmentId, site: SiteId) -> [u64; 2] {
        self.statement_stats.replica_totals(fragment, site)
    }

    fn cached_results(&self) -> Vec<Row> {
        self.engine.result_cache.entries(|user| self.can_monitor(user))
    }

    fn locate(&self, name: &str, key: &[&str]) -> Result<Option<String>> {
        let catalog = self.txn.catalog();
        let table = catalog
            .table(name)
            .ok_or_else(|| Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist")))?;
        // The result reveals whether the row exists, so SELECT is required.
        privileges::check_read_access(
            &format!("SELECT 1 FROM {}", crate::ddl::quoted(name)),
            &self.authorization_context(),
            &self.identity.current_user,
        )?;
        Ok(block_on_in_function(locate(&*self.txn, table, key, &self.identity.zone))?
            .map(|fragment_index| table.fragments[fragment_index].name.clone()))
    }

    fn reset_statement_stats(&self) -> Result<()> {
        privileges::check_administrator(
            self.authorization_context().current(),
            &self.identity.current_user,
            "reset statistics",
        )?;
        self.statement_stats.clear();
        Ok(())
    }

    fn cache(&self) -> Row {
        self.engine.result_cache.stats_row()
    }

    fn clear_cache(&self) -> Result<()> {
        privileges::check_administrator(
            self.authorization_context().current(),
            &self.identity.current_user,
            "clear the cache",
        )?;
        self.engine.result_cache.clear();
        Ok(())
    }

    fn job_error(&self, table: RelationId) -> Option<String> {
        let auth = self.authorization_context();
        let owner = auth.current().owner_of(table);
        self.engine.jobs.last_error(table).filter(|_| self.can_monitor(owner))
    }

    fn fragment_bytes(&self, table: &Table, fragment: FragmentId) -> u64 {
        self.cluster.sites().statistics(table, fragment).bytes
    }

    fn next_value(&self, sequence: &Sequence) -> Result<i64> {
        block_on_in_function(self.advance_sequence(sequence))
    }

    fn advance_sequence<'a>(&'a self, sequence: &'a Sequence) -> BoxFuture<'a, Result<i64>> {
        Box::pin(async move {
            self.check_sequence_privilege(sequence, Privileges::USAGE.union(Privileges::UPDATE))?;
            let value = self.cluster.sequences().next_values(sequence.id, 1).await?;
            self.record_sequence_value(sequence.id, value);
            Ok(value)
        })
    }

    fn record_sequence_value(&self, sequence: RelationId, value: i64) {
        let mut values = self.sequences.lock();
        values.by_sequence.insert(sequence, value);
        values.last = Some(value);
    }

    fn current_value(&self, sequence: &Sequence) -> Result<i64> {
        self.check_sequence_privilege(sequence, Privileges::USAGE.union(Privileges::SELECT))?;
        self.sequences.lock().by_sequence.get(&sequence.id).copied().ok_or_else(|| {
            Error::new(
                ErrorKind::NotInPrerequisiteState,
                format!("currval of sequence \"{}\" is not yet defined in this session", sequence.name),
            )
        })
    }

    fn last_value(&self) -> Result<i64> {
        self.sequences
            .lock()
            .last
            .ok_or_else(|| Error::new(ErrorKind::NotInPrerequisiteState, "lastval is not yet defined in this session"))
    }

    fn set_value(&self, sequence: &Sequence, value: i64, called: bool) -> Result<()> {
        block_on_in_function(self.position_sequence(sequence, value, called))
    }

    fn position_sequence<'a>(&'a self, sequence: &'a Sequence, value: i64, called: bool) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check_sequence_privilege(sequence, Privileges::UPDATE)?;
            self.cluster.sequences().set_sequence(sequence.id, value, called).await?;
            if called {
                self.sequences.lock().by_sequence.insert(sequence.id, value);
            }
            Ok(())
        })
    }

    fn resolve_transaction(&self, name: &str, commit: bool) -> Result<u64> {
        privileges::check_administrator(
            self.authorization_context().current(),
            &self.identity.current_user,
            "resolve transactions",
        )?;
        block_on_in_function(self.cluster.maintenance().resolve(name, commit))
    }

    fn advisory(&self, call: AdvisoryCall) -> BoxFuture<'_, Result<bool>> {
        self.advisory.call(call, self.savepoints, self.settings.lock_timeout()).boxed()
    }
}
