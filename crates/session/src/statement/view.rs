//! The session state that functions such as `now()` and `current_setting(…)` can access.
//!
//! Invariant: an operation on a sequence, a table or another session checks the privileges of the current role.

use super::SessionState;
use super::locate::locate;
use crate::batch_plan;
use crate::privileges::{self, AuthorizationContext};
use crate::settings::{self, Settings};
use crate::shared::EngineShared;
use atoll_model::{
    Consumer, Error, ErrorKind, FragmentId, Privileges, RelationId, RelationName, Result, Row, Securable, Sequence,
    SiteId, Table,
};
use atoll_ports::cluster::Transaction;
use atoll_query::access::{AdvisoryCall, RandomGenerator, SessionAccess, StatementTotals, Totals};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::fmt;
use std::sync::Arc;

/// One statement's view of its session.
#[derive(Clone)]
pub(crate) struct SessionView {
    pub(crate) session: Arc<SessionState>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) txn: Arc<dyn Transaction>,
    /// The transaction's start time, in microseconds since the Unix epoch.
    pub(crate) transaction_start: i64,
    /// The number of savepoints in the transaction.
    pub(crate) savepoints: usize,
    /// Rows of `pg_cursors`.
    pub(crate) cursors: Vec<Row>,
}

impl fmt::Debug for SessionView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionView").field("process_id", &self.session.process_id).finish_non_exhaustive()
    }
}

impl SessionView {
    fn shared(&self) -> &EngineShared {
        &self.session.shared
    }

    fn role(&self) -> &str {
        &self.settings.identity().current_user
    }

    pub(super) fn authorization_context(&self) -> AuthorizationContext {
        AuthorizationContext::new(self.txn.catalog(), self.shared().cluster.catalog())
    }

    /// Returns a setting's effective value. For some settings, this comes from the session clock (used for leaderless
    /// tables) or the transaction's mode instead of the stored value.
    fn effective_setting(&self, name: &str, value: &str) -> String {
        let clock_value = settings::clock_setting(name, &self.session.clock, &*self.shared().cluster);
        clock_value.unwrap_or_else(|| settings::mode(&self.txn.options(), name).unwrap_or(value).to_owned())
    }

    /// Returns true if the current role may view and cancel the statements of `user`.
    fn can_monitor(&self, user: &str) -> bool {
        let auth = self.authorization_context();
        let (catalog, role) = (auth.current(), self.role());
        catalog.is_administrator(role) || catalog.has_privileges_of_role(role, user)
    }

    fn check_sequence_privilege(&self, sequence: &Sequence, any_of: Privileges) -> Result<()> {
        privileges::check_sequence_access(&self.authorization_context(), self.role(), sequence, any_of)
    }
}

impl SessionAccess for SessionView {
    fn process_id(&self) -> i32 {
        self.session.process_id
    }

    fn transaction_id(&self) -> u64 {
        self.txn.id()
    }

    fn transaction_start(&self) -> i64 {
        self.transaction_start
    }

    fn setting(&self, name: &str) -> Option<String> {
        if let Some((_, value, _)) = self.session.pending_settings.lock().iter().rev().find(|(n, ..)| n == name) {
            return Some(value.clone().unwrap_or_default());
        }
        self.settings.get(name).ok().map(|value| self.effective_setting(name, value))
    }

    fn set_setting(&self, name: &str, value: Option<&str>, local: bool) -> Result<String> {
        let mut validated = self.settings.as_ref().clone();
        validated.set(name, value)?;
        // The session clock is not stored with the settings.
        let value = if name.eq_ignore_ascii_case(settings::SESSION_CLOCK) {
            value.map(str::to_owned)
        } else {
            // A default is validated like any other value, so that a function cannot reset the role.
            let value = validated.get(name)?.to_owned();
            validated.set(name, Some(&value))?;
            Some(value)
        };
        self.session.pending_settings.lock().push((name.to_owned(), value.clone(), local));
        Ok(value.unwrap_or_default())
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        self.settings.all().map(|(name, value)| (name, self.effective_setting(name, value))).collect()
    }

    fn may_select(&self, table: RelationId) -> bool {
        let auth = self.authorization_context();
        let granted = auth.current().privileges_of(self.role(), Securable::Relation(table));
        granted.contains(Privileges::SELECT)
    }

    fn prepared_statements(&self) -> Vec<Row> {
        self.session.statements.lock().rows()
    }

    fn cursors(&self) -> Vec<Row> {
        self.cursors.clone()
    }

    fn sessions(&self) -> Vec<Row> {
        self.shared().sessions.rows(|user| self.can_monitor(user))
    }

    fn cancel(&self, process_id: i32) -> Result<bool> {
        match self.shared().sessions.cancel(process_id, |user| self.can_monitor(user)) {
            Some(false) => Err(Error::new(
                ErrorKind::InsufficientPrivilege,
                "must be a member of the role whose query is being canceled",
            )),
            cancelled => Ok(cancelled.is_some()),
        }
    }

    fn statements(&self) -> Vec<StatementTotals> {
        self.shared().statement_stats.statements(|user| self.can_monitor(user))
    }

    fn history(&self) -> Vec<Row> {
        self.shared().statement_stats.history.rows()
    }

    fn endpoint_stats(&self, endpoint: RelationId) -> Totals {
        self.shared().statement_stats.endpoint_totals(endpoint)
    }

    fn replica_usage(&self, fragment: FragmentId, site: SiteId) -> [u64; 2] {
        self.shared().statement_stats.replica_totals(fragment, site)
    }

    fn cached_results(&self) -> Vec<Row> {
        self.shared().result_cache.entries(|user| self.can_monitor(user))
    }

    fn locate<'a>(&'a self, name: &'a str, key: &'a [&'a str]) -> BoxFuture<'a, Result<Option<String>>> {
        Box::pin(async move {
            let catalog = self.txn.catalog();
            let table = catalog
                .table(RelationName::public(name))
                .ok_or_else(|| Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist")))?;
            // The result reveals whether the row exists, so SELECT is required.
            privileges::check_relation(&self.authorization_context(), self.role(), &table.name, Privileges::SELECT)?;
            let position = locate(&*self.txn, table, key, &self.settings.identity().zone).await?;
            Ok(position.map(|position| table.fragments[position].name.clone()))
        })
    }

    fn reset_statement_stats(&self) -> Result<()> {
        privileges::check_administrator(self.authorization_context().current(), self.role(), "reset statistics")?;
        self.shared().statement_stats.clear();
        Ok(())
    }

    fn cache(&self) -> Row {
        self.shared().result_cache.stats_row()
    }

    fn clear_cache(&self) -> Result<()> {
        privileges::check_administrator(self.authorization_context().current(), self.role(), "clear the cache")?;
        self.shared().result_cache.clear();
        Ok(())
    }

    fn job_error(&self, table: RelationId) -> Option<String> {
        let auth = self.authorization_context();
        let owner = auth.current().owner_of(table);
        self.shared().jobs.last_error(table).filter(|_| self.can_monitor(owner))
    }

    fn fragment_bytes(&self, table: &Table, fragment: FragmentId) -> u64 {
        self.shared().cluster.sites().statistics(table, fragment).bytes
    }

    fn consumer_batching(&self, consumer: &Consumer) -> bool {
        batch_plan::is_batched(&self.shared().definitions(&self.txn.catalog()), consumer)
    }

    fn random(&self) -> &Arc<RandomGenerator> {
        &self.session.random
    }

    fn advance_sequence<'a>(&'a self, sequence: &'a Sequence) -> BoxFuture<'a, Result<i64>> {
        Box::pin(async move {
            self.check_sequence_privilege(sequence, Privileges::USAGE.union(Privileges::UPDATE))?;
            let value = self.shared().cluster.sequences().next_values(sequence.id, 1).await?;
            self.record_sequence_value(sequence.id, value);
            Ok(value)
        })
    }

    fn record_sequence_value(&self, sequence: RelationId, value: i64) {
        let mut values = self.session.sequences.lock();
        values.by_sequence.insert(sequence, value);
        values.last = Some(sequence);
    }

    fn current_value(&self, sequence: &Sequence) -> Result<i64> {
        self.check_sequence_privilege(sequence, Privileges::USAGE.union(Privileges::SELECT))?;
        self.session.sequences.lock().by_sequence.get(&sequence.id).copied().ok_or_else(|| {
            Error::new(
                ErrorKind::NotInPrerequisiteState,
                format!("currval of sequence \"{}\" is not yet defined in this session", sequence.name),
            )
        })
    }

    fn last_value(&self) -> Result<i64> {
        let values = self.session.sequences.lock();
        values
            .last
            .and_then(|sequence| values.by_sequence.get(&sequence).copied())
            .ok_or_else(|| Error::new(ErrorKind::NotInPrerequisiteState, "lastval is not yet defined in this session"))
    }

    fn position_sequence<'a>(&'a self, sequence: &'a Sequence, value: i64, called: bool) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check_sequence_privilege(sequence, Privileges::UPDATE)?;
            self.shared().cluster.sequences().set_sequence(sequence.id, value, called).await?;
            if called {
                self.session.sequences.lock().by_sequence.insert(sequence.id, value);
            }
            Ok(())
        })
    }

    fn resolve_transaction<'a>(&'a self, name: &'a str, commit: bool) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            privileges::check_administrator(
                self.authorization_context().current(),
                self.role(),
                "resolve transactions",
            )?;
            self.shared().cluster.maintenance().resolve(name, commit).await
        })
    }

    fn advisory(&self, call: AdvisoryCall) -> BoxFuture<'_, Result<bool>> {
        self.session.advisory.call(call, self.savepoints, self.settings.lock_timeout()).boxed()
    }
}
