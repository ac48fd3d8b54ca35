//! The session state that functions such as `now()` and `current_setting(…)` can access.

use super::activity::Sessions;
use super::advisory::Advisory;
use super::context::SequenceValues;
use super::engine::Shared;
use super::listed::{self, Statements};
use super::locate::locate;
use super::settings::{self, Settings};
use super::tallies::Tallies;
use super::{StatementTotals, Totals};
use crate::pg::{AdvisoryCall, SessionAccess};
use crate::privileges::{self, Footing, Identity};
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
pub(crate) struct Access {
    pub(super) who: Identity,
    pub(super) process_id: i32,
    /// The transaction's start time, in microseconds since the Unix epoch.
    pub(super) began: i64,
    pub(super) txn: Arc<dyn Transaction>,
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) settings: Arc<Settings>,
    pub(super) clock: Arc<atoll_ports::leaderless::SessionClock>,
    pub(super) pending: PendingSettings,
    pub(super) sequences: Arc<Mutex<SequenceValues>>,
    pub(super) advisory: Arc<Advisory>,
    /// The number of savepoints in the transaction.
    pub(super) savepoints: usize,
    pub(super) named: Statements,
    pub(super) sent: Statements,
    /// Rows of `pg_cursors`.
    pub(super) cursors: Vec<Row>,
    pub(super) sessions: Sessions,
    pub(super) tallies: Arc<Tallies>,
    pub(super) engine: Arc<Shared>,
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").field("process_id", &self.process_id).finish_non_exhaustive()
    }
}

impl Access {
    fn footing(&self) -> Footing {
        Footing::of(self.txn.catalog(), self.cluster.catalog())
    }

    /// Returns a setting's effective value, which the session clock or the transaction's mode can override.
    fn in_force(&self, name: &str, value: &str) -> String {
        let told = super::leaderless::shown(name, &self.clock, &*self.cluster);
        told.unwrap_or_else(|| settings::mode(&self.txn.options(), name).unwrap_or(value).to_owned())
    }

    /// Returns true if the current role may view and cancel the statements of `user`.
    fn oversees(&self, user: &str) -> bool {
        let footing = self.footing();
        let (catalog, role) = (footing.in_force(), &*self.who.current_user);
        catalog.is_administrator(role) || catalog.acts_for(role, user)
    }

    fn may_use(&self, sequence: &Sequence, any_of: Privileges) -> Result<()> {
        privileges::may_use_sequence(&self.footing(), &self.who.current_user, sequence, any_of)
    }
}

/// Blocks on a future inside a SQL function. The runtime moves the thread's other tasks elsewhere in the meantime.
///
/// # Errors
/// `SerializationFailure` on a thread that must not block. This happens if a statement was classified as brief, but a
/// schema change has made it call such a function.
fn wait<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return Err(Error::new(ErrorKind::SerializationFailure, "table definition was changed concurrently")
            .hint("Retry the transaction."));
    }
    tokio::task::block_in_place(|| futures::executor::block_on(future))
}

impl SessionAccess for Access {
    fn process_id(&self) -> i32 {
        self.process_id
    }

    fn transaction_id(&self) -> u64 {
        self.txn.id()
    }

    fn transaction_start(&self) -> i64 {
        self.began
    }

    fn setting(&self, name: &str) -> Option<String> {
        if let Some((_, value, _)) = self.pending.lock().iter().rev().find(|(n, ..)| n == name) {
            return Some(value.clone());
        }
        self.settings.get(name).ok().map(|value| self.in_force(name, value))
    }

    fn set_setting(&self, name: &str, value: &str, local: bool) -> Result<String> {
        let mut trial = self.settings.as_ref().clone();
        trial.set(name, Some(value))?;
        // The session clock is not stored with the settings.
        let is_clock = name.eq_ignore_ascii_case(super::leaderless::SESSION_CLOCK);
        let value = if is_clock { value } else { trial.get(name)? }.to_owned();
        self.pending.lock().push((name.to_owned(), value.clone(), local));
        Ok(value)
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        self.settings.all().map(|(name, value)| (name, self.in_force(name, value))).collect()
    }

    fn may_select(&self, table: RelationId) -> bool {
        let footing = self.footing();
        let held = footing.in_force().privileges_of(&self.who.current_user, Securable::Relation(table));
        held.contain(Privileges::SELECT)
    }

    fn prepared_statements(&self) -> Vec<Row> {
        listed::statements(&self.named, true).chain(listed::statements(&self.sent, false)).collect()
    }

    fn cursors(&self) -> Vec<Row> {
        self.cursors.clone()
    }

    fn sessions(&self) -> Vec<Row> {
        self.sessions.rows(|user| self.oversees(user))
    }

    fn cancel(&self, process_id: i32) -> Result<bool> {
        match self.sessions.cancel(process_id, |user| self.oversees(user)) {
            Some(false) => Err(Error::new(
                ErrorKind::InsufficientPrivilege,
                "must be a member of the role whose query is being canceled",
            )),
            found => Ok(found.is_some()),
        }
    }

    fn statements(&self) -> Vec<StatementTotals> {
        self.tallies.statements(|user| self.oversees(user))
    }

    fn history(&self) -> Vec<Row> {
        self.tallies.history.rows()
    }

    fn requests_to(&self, endpoint: RelationId) -> Totals {
        self.tallies.of_endpoint(endpoint)
    }

    fn uses_of(&self, fragment: FragmentId, site: SiteId) -> [u64; 2] {
        self.tallies.of_copy(fragment, site)
    }

    fn cached_answers(&self) -> Vec<Row> {
        self.engine.cache.answers(|user| self.oversees(user))
    }

    fn locate(&self, name: &str, key: &[&str]) -> Result<Option<String>> {
        let catalog = self.txn.catalog();
        let table = catalog
            .table(name)
            .ok_or_else(|| Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist")))?;
        // The result reveals whether the row exists, so SELECT is required.
        privileges::may_read(
            &format!("SELECT 1 FROM {}", crate::ddl::quoted(name)),
            &self.footing(),
            &self.who.current_user,
        )?;
        Ok(wait(locate(&*self.txn, table, key, &self.who.zone))?.map(|at| table.fragments[at].name.clone()))
    }

    fn forget_statements(&self) -> Result<()> {
        privileges::administrator(self.footing().in_force(), &self.who.current_user, "reset statistics")?;
        self.tallies.clear();
        Ok(())
    }

    fn cache(&self) -> Row {
        self.engine.cache.row()
    }

    fn clear_cache(&self) -> Result<()> {
        privileges::administrator(self.footing().in_force(), &self.who.current_user, "clear the cache")?;
        self.engine.cache.clear();
        Ok(())
    }

    fn trouble_of(&self, table: RelationId) -> Option<String> {
        let footing = self.footing();
        let owner = footing.in_force().owner_of(table);
        self.engine.jobs.trouble(table).filter(|_| self.oversees(owner))
    }

    fn fragment_bytes(&self, table: &Table, fragment: FragmentId) -> u64 {
        self.cluster.sites().statistics(table, fragment).bytes
    }

    fn next_value(&self, sequence: &Sequence) -> Result<i64> {
        self.may_use(sequence, Privileges::USAGE.and(Privileges::UPDATE))?;
        let value = wait(self.cluster.sequences().next_values(sequence.id, 1))?;
        let mut last = self.sequences.lock();
        last.by_sequence.insert(sequence.id, value);
        last.last = Some(value);
        Ok(value)
    }

    fn current_value(&self, sequence: &Sequence) -> Result<i64> {
        self.may_use(sequence, Privileges::USAGE.and(Privileges::SELECT))?;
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
        self.may_use(sequence, Privileges::UPDATE)?;
        wait(self.cluster.sequences().set_sequence(sequence.id, value, called))?;
        if called {
            self.sequences.lock().by_sequence.insert(sequence.id, value);
        }
        Ok(())
    }

    fn resolve_transaction(&self, name: &str, commit: bool) -> Result<u64> {
        privileges::administrator(self.footing().in_force(), &self.who.current_user, "resolve transactions")?;
        wait(self.cluster.maintenance().resolve(name, commit))
    }

    fn advisory(&self, call: AdvisoryCall) -> BoxFuture<'_, Result<bool>> {
        self.advisory.call(call, self.savepoints, self.settings.lock_timeout()).boxed()
    }
}
