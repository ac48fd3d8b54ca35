//! What a running statement can access of its session. The crate `session` implements it.
//!
//! Invariant: no method blocks. An operation that may wait returns a future, so that it can be cancelled.

mod advice;
mod advisory;
mod change_log;
mod random;
mod running_query;
mod settings;
mod short_addresses;
mod signals;
mod slots;
mod totals;
mod triggers;

pub use advice::FilterColumns;
pub(crate) use advisory::toggle_database;
pub use advisory::{AdvisoryCall, AdvisoryScope};
pub use change_log::{ChangeLogAccess, History};
pub use random::RandomGenerator;
pub use running_query::{LONG_STATEMENT_SECONDS, RunningQuery};
pub use settings::{SettingDescription, check_reads_setting};
pub use short_addresses::ShortAddresses;
pub use signals::send_signal;
pub use slots::{SlotAccess, SlotRead};
pub use totals::{HIDDEN_TEXT, StatementTotals, Totals};
pub use triggers::{TransitionTable, TriggerCall};

use crate::interrupt::Interrupt;
use crate::row_spool::ValueSpool;
use atoll_model::{Catalog, Consumer, DatabaseId, FragmentId, RelationId, Result, Row, Sequence, SiteId, Table, Zone};
use atoll_ports::cluster::{SnapshotIds, Transaction};
use atoll_ports::connection::Addresses;
use atoll_ports::counters::TransactionCounters;
use atoll_ports::mailbox::Mailbox;
use atoll_ports::monitor::{HistoryPeriod, Monitor};
use atoll_ports::progress::{PhaseReport, RunningCommands};
use atoll_ports::site::FragmentStatistics;
use atoll_sql::algebra::RoutineCall;
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use std::fmt;
use std::sync::{Arc, Weak};

/// Computes the result of a function from its arguments, without the cost of a call.
pub type InlineFunction = Box<dyn Fn(&[Datum]) -> Result<Datum> + Send + Sync>;

/// Identifies a state of the session's cursors and large-object descriptors. The session can return to that state until
/// the mark is dropped or the transaction ends.
pub type CursorMark = Arc<()>;

/// The default of the setting `search_path`.
pub const DEFAULT_SEARCH_PATH: &str = "\"$user\", public";

/// The session's roles, time zone and namespace, on which the names and constants in its plans depend.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    /// The user that connected.
    pub session_user: Arc<str>,
    /// The role whose privileges apply: the session user, or the role chosen by SET ROLE.
    pub current_user: Arc<str>,
    /// The setting `row_security`. If it is false, a statement to which policies would apply fails.
    pub row_security: bool,
    /// True if `session_replication_role` is `replica`.
    pub is_replica: bool,
    /// The setting `quote_all_identifiers`.
    pub quotes_all_identifiers: bool,
    /// True if `restrict_nonsystem_relation_kind` keeps statements from using views.
    pub restricts_views: bool,
    /// The session's time zone.
    pub zone: Zone,
    /// The database that the session is connected to.
    pub database: DatabaseId,
    /// The value of the setting `search_path`.
    pub search_path: Arc<str>,
    /// The name of the session's temporary schema, once the session has needed one.
    pub temporary_schema: Option<Arc<str>>,
}

impl Identity {
    /// Creates the identity of a newly connected user, in UTC.
    pub fn of(user: &str) -> Self {
        let user: Arc<str> = user.into();
        Identity {
            session_user: user.clone(),
            current_user: user,
            row_security: true,
            is_replica: false,
            quotes_all_identifiers: false,
            restricts_views: false,
            zone: Zone::UTC,
            database: DatabaseId::DEFAULT,
            search_path: DEFAULT_SEARCH_PATH.into(),
            temporary_schema: None,
        }
    }
}

/// A system view about backups.
#[derive(Clone, Copy, Debug)]
pub enum BackupView {
    /// `atoll.repositories`
    Repositories,
    /// `atoll.backups`
    Backups,
    /// `atoll.backup_jobs`
    Jobs,
}

/// A backup, a verification or a restore that is running on any node.
#[derive(Clone, Debug)]
pub struct RunningBackup {
    /// Its ID in `atoll.backup_jobs`.
    pub id: String,
    /// Its kind in that view.
    pub kind: String,
    /// The name of its repository.
    pub repository: String,
    /// The role, or `None` for a scheduled backup.
    pub started_by: Option<String>,
    /// The start, in microseconds since the Unix epoch.
    pub started_at: i64,
    /// Its counts.
    pub phase: PhaseReport,
}

/// An index or primary key that is only recorded, or that REINDEX would upgrade.
#[derive(Clone, Debug)]
pub struct OutdatedIndex {
    /// Its table.
    pub table: RelationId,
    /// Its name.
    pub name: String,
    /// What it lacks.
    pub reason: &'static str,
    /// True if REINDEX would upgrade it.
    pub is_upgradable: bool,
}

/// What the functions of an event trigger can learn about its event.
pub struct FiredEvent {
    /// The event.
    pub event: atoll_model::DdlEvent,
    /// The commands that have run, the objects that were dropped, or the table to rewrite with the reason.
    pub rows: Vec<Vec<Datum>>,
}

/// The interface through which functions and system views access the current session.
pub trait SessionAccess: Send + Sync + fmt::Debug {
    /// Returns the addresses of the connection, if the session has a wire protocol client.
    fn addresses(&self) -> Option<Addresses>;
    /// Returns the interrupt of the running statement.
    fn interrupt(&self) -> &Interrupt;
    /// Implements `pg_backend_pid()`.
    fn process_id(&self) -> i32;
    /// Implements `txid_current()`.
    fn transaction_id(&self) -> BoxFuture<'_, Result<u64>>;
    /// Returns true if the transaction has written or has reported its ID.
    fn has_transaction_id(&self) -> bool;
    /// Implements `txid_status(…)`.
    fn transaction_status(&self, id: u64) -> BoxFuture<'_, Result<Option<&'static str>>>;
    /// Implements `pg_current_snapshot()`.
    fn snapshot_ids(&self) -> BoxFuture<'_, Result<Arc<SnapshotIds>>>;
    /// Implements `current_query()`.
    fn current_query(&self) -> Option<Arc<str>>;
    /// Implements `now()`: returns the transaction start time in microseconds since the Unix epoch.
    fn transaction_start(&self) -> i64;
    /// Implements `pg_postmaster_start_time()`: returns the start of this node's process, in the same unit.
    fn server_start(&self) -> Option<i64>;
    /// Implements `current_setting(…)`. Returns `None` for an unknown setting.
    fn setting(&self, name: &str) -> Option<String>;
    /// Implements `set_config(…)`. `None` resets the setting. Returns the new value.
    ///
    /// # Errors
    /// `UndefinedObject` or `InvalidParameterValue`.
    fn set_setting(&self, name: &str, value: Option<&str>, local: bool) -> Result<String>;
    /// Returns the built-in settings, ordered by name.
    fn settings(&self) -> Vec<SettingDescription>;
    /// Returns the session with the owner of a table as its current role.
    fn as_owner_of(&self, table: RelationId) -> Arc<dyn SessionAccess>;
    /// Returns the session with another transaction for its routines.
    fn in_transaction(&self, txn: Arc<dyn Transaction>) -> Arc<dyn SessionAccess>;
    /// Implements `pg_export_snapshot()`.
    ///
    /// # Errors
    /// `ActiveTransaction` in a subtransaction, and those of
    /// [`SnapshotControl::export_snapshot`](atoll_ports::cluster::SnapshotControl::export_snapshot).
    fn export_snapshot(&self) -> BoxFuture<'_, Result<String>>;
    /// Returns true within a security-restricted operation, such as the refresh of a materialized view.
    fn is_restricted(&self) -> bool;
    /// Returns the role that has called the innermost `SECURITY DEFINER` routine.
    fn calling_role(&self) -> Option<Arc<str>>;
    /// Returns the current role, if the session is that of a job which runs the code of each table as its owner.
    fn isolated_role(&self) -> Option<Arc<str>>;
    /// Returns the session within a security-restricted operation of a role.
    fn restricted_to(&self, role: &str) -> Arc<dyn SessionAccess>;
    /// Implements `pg_trigger_depth()`.
    fn trigger_depth(&self) -> usize;
    /// Returns the event whose event triggers are running.
    fn fired_event(&self) -> Option<Arc<FiredEvent>>;
    /// Returns the user-defined objects of text search.
    fn search_objects(&self) -> &dyn atoll_sql::functions::SearchObjects;
    /// Returns the catalog that has the roles and privileges in force. The statement's own catalog can be older.
    fn latest_catalog(&self) -> Arc<Catalog>;
    /// Returns true if the session's role may read all rows of a table.
    fn may_select(&self, table: RelationId) -> bool;
    /// Returns the rows of `pg_prepared_statements`.
    fn prepared_statements(&self) -> Vec<Row>;
    /// Returns the rows of `pg_cursors`.
    fn cursors(&self) -> Vec<Row>;
    /// Marks the state of the cursors before a statement that may start again.
    fn mark_cursors(&self) -> CursorMark;
    /// Undoes what routines have opened, moved and closed since a mark.
    ///
    /// # Errors
    /// 0A000 if they have advanced the query of a declared cursor, and 40001 if changes of a slot have been consumed.
    fn rewind_cursors(&self, mark: &CursorMark) -> Result<()>;
    /// Implements WHERE CURRENT OF: returns the `ctid` that the cursor's row of a table has now, or NULL if that row is
    /// deleted.
    ///
    /// # Errors
    /// 34000 if the cursor does not exist, and 24000 or 0A000 if it identifies no row of the table.
    fn cursor_address(&self, cursor: &str, table: RelationId) -> Result<Datum>;
    /// Returns the service that lists and signals the sessions of all nodes. It checks no privileges.
    fn monitor(&self) -> Arc<dyn Monitor>;
    /// Returns the operations on replication slots.
    fn slots(&self) -> &dyn SlotAccess;
    /// Returns the reader of the archived change log.
    fn change_log(&self) -> &dyn ChangeLogAccess;
    /// Returns the statistics counters of the current transaction.
    fn counters(&self) -> &TransactionCounters;
    /// Returns true if the current role may view all that the sessions and jobs of `user` do, including their values.
    fn can_monitor(&self, user: &str) -> bool;
    /// Like [`SessionAccess::can_monitor`], for activity and statistics without credentials.
    fn sees_activity_of(&self, user: &str) -> bool;
    /// Returns true if the current role may cancel and terminate the sessions of `user`.
    fn can_signal(&self, user: &str) -> bool;
    /// Implements `pg_notify(…)`.
    ///
    /// # Errors
    /// `InvalidParameterValue` or `ProgramLimit`.
    fn notify(&self, channel: &str, payload: &str) -> Result<()>;
    /// Returns the session's channels and queued notifications.
    fn mailbox(&self) -> &Mailbox;
    /// Returns the commands whose progress the session reports.
    fn commands(&self) -> &RunningCommands;
    /// Returns the number of rows from which a change is large.
    fn large_change_rows(&self) -> u64;
    /// Applies `atoll.blocking_ddl` to a large change, during which the locks of earlier DDL remain.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if they block the writers of a large table, and the setting is `error`.
    fn check_large_change(&self) -> BoxFuture<'_, Result<()>>;
    /// Counts the rows that a routine's statement has changed. If a check of their sum is due, returns that check,
    /// which is like [`Self::check_large_change`].
    fn count_change(&self, rows: u64) -> Option<BoxFuture<'static, Result<()>>>;
    /// Reports the progress of a query for as long as it exists.
    fn register_query(&self, query: Weak<dyn RunningQuery>);
    /// Returns the rows of `atoll.statements`.
    fn statements(&self) -> Vec<StatementTotals>;
    /// Returns the rows of `atoll.history`.
    fn history(&self) -> Vec<HistoryPeriod>;
    /// Returns this node's request statistics for an endpoint.
    fn endpoint_stats(&self, endpoint: RelationId) -> Totals;
    /// Returns the numbers of statements on this node that have read and written a replica.
    fn replica_usage(&self, fragment: FragmentId, site: SiteId) -> [u64; 2];
    /// Returns the rows of `atoll.outdated_indexes`.
    fn outdated_indexes(&self) -> Vec<OutdatedIndex>;
    /// Returns the rows of `atoll.cached_answers`.
    fn cached_results(&self) -> Vec<Row>;
    /// Implements `atoll.locate(…)`: returns the name of the fragment for a key whose values are in text format.
    fn locate<'a>(&'a self, table: &'a str, key: &'a [&'a str]) -> BoxFuture<'a, Result<Option<String>>>;
    /// Checks that the current role may reset statistics.
    ///
    /// # Errors
    /// `InsufficientPrivilege`.
    fn authorize_statistics_reset(&self) -> Result<()>;
    /// Implements `pg_stat_statements_reset()`.
    ///
    /// # Errors
    /// `InsufficientPrivilege`.
    fn reset_statement_stats(&self) -> Result<()>;
    /// Returns the ID that the cluster got when it was created.
    fn cluster_id(&self) -> atoll_model::ClusterId;
    /// Returns the regions of the nodes.
    fn regions(&self) -> Arc<atoll_model::Regions>;
    /// Returns the row of `atoll.cache`.
    fn cache(&self) -> Row;
    /// Implements `atoll.clear_cache()`.
    ///
    /// # Errors
    /// `InsufficientPrivilege`.
    fn clear_cache(&self) -> Result<()>;
    /// Returns the rows of a view about backups. Only superusers see any.
    fn backup_view(&self, view: BackupView) -> BoxFuture<'_, Result<Vec<Row>>>;
    /// Returns the running jobs of `atoll.backup_jobs`. Only superusers see any.
    fn running_backups(&self) -> BoxFuture<'_, Result<Vec<RunningBackup>>>;
    /// Implements `pg_promote(…)`. Returns false if the promotion has not ended within `wait`.
    ///
    /// # Errors
    /// `InsufficientPrivilege`, or `NotInPrerequisiteState` if the cluster cannot be promoted.
    fn promote(&self, wait: Option<std::time::Duration>) -> BoxFuture<'_, Result<bool>>;
    /// Returns true if the cluster is a standby now, whatever the statement's catalog says.
    fn is_in_recovery(&self) -> bool;
    /// Returns the time of the last commit that a standby has applied, in microseconds since the Unix epoch.
    ///
    /// # Errors
    /// An error of the home site.
    fn last_replayed_commit(&self) -> BoxFuture<'_, Result<Option<i64>>>;
    /// Implements `atoll.cancel_backup_job(…)`. Returns false if no such job is running.
    ///
    /// # Errors
    /// `InsufficientPrivilege`, or an error of the home site.
    fn cancel_backup_job<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<bool>>;
    /// Implements `atoll.cancel_rebuild(…)` and `atoll.resume_rebuild(…)`. Returns false if there is no such rebuild.
    ///
    /// # Errors
    /// `InsufficientPrivilege`, or an error of the replica group.
    fn cancel_rebuild<'a>(&'a self, group: &'a str, member: &'a str, is_cancelled: bool)
    -> BoxFuture<'a, Result<bool>>;
    /// Returns the size of one replica of a fragment, if it is known.
    fn fragment_size<'a>(&'a self, table: &'a Table, fragment: FragmentId)
    -> BoxFuture<'a, Option<FragmentStatistics>>;
    /// Returns true if a consumer processes many events with each execution of its statements.
    fn consumer_batching(&self, consumer: &Consumer) -> bool;
    /// Runs a user-defined function, and returns one value for each row of its result.
    ///
    /// # Errors
    /// `InsufficientPrivilege`, and those of the function.
    fn call_routine<'a>(&'a self, call: &'a RoutineCall, arguments: Vec<Datum>) -> BoxFuture<'a, Result<ValueSpool>>;
    /// Returns the body of an immutable SQL function that the role may call, if it is one expression that does not
    /// wait. The body is valid during the statement, unless that changes the settings or the catalog.
    fn inline_function(&self, call: &RoutineCall) -> Option<InlineFunction>;
    /// Runs a trigger function. Returns its row if it fires for each row, before the change or instead of it.
    ///
    /// # Errors
    /// Those of the function.
    fn call_trigger<'a>(&'a self, call: TriggerCall<'a>) -> BoxFuture<'a, Result<Option<Vec<Datum>>>>;
    /// Runs a query with one parameter on the database's [tables of large objects](atoll_model::large_object_tables),
    /// which it names as in `@pages`. Privileges are not checked.
    ///
    /// # Errors
    /// Those of the tables' sites.
    fn query_large_objects(&self, sql: &'static str, parameter: i64) -> BoxFuture<'_, Result<Vec<Vec<Datum>>>>;
    /// Returns the values of `ctid` that stand for longer ones.
    ///
    /// # Errors
    /// As [`SessionAccess::require_own_node`].
    fn short_addresses(&self) -> Result<&ShortAddresses>;
    /// Returns the generator of `random()`.
    fn random(&self) -> &Arc<RandomGenerator>;
    /// Implements `nextval(…)`.
    ///
    /// # Errors
    /// `InsufficientPrivilege` or `SequenceExhausted`.
    fn advance_sequence<'a>(&'a self, sequence: &'a Sequence) -> BoxFuture<'a, Result<i64>>;
    /// Implements `setval(…)`.
    ///
    /// # Errors
    /// `InsufficientPrivilege` or `InvalidParameterValue`.
    fn position_sequence<'a>(&'a self, sequence: &'a Sequence, value: i64, called: bool) -> BoxFuture<'a, Result<()>>;
    /// Implements `pg_sequence_last_value(…)`. Returns `None` if the sequence has not been used since its restart.
    ///
    /// # Errors
    /// `InsufficientPrivilege`, and any error from contacting the coordinator.
    fn last_allocated<'a>(&'a self, sequence: &'a Sequence) -> BoxFuture<'a, Result<Option<i64>>>;
    /// Allocates consecutive values of a sequence, and returns the first. Privileges are not checked.
    fn draw_values(&self, sequence: RelationId, count: u32) -> BoxFuture<'_, Result<i64>>;
    /// Declares that the statement needs state that a [shipped call](atoll_ports::calls) does not carry.
    ///
    /// # Errors
    /// In such a call, the error that makes the host decline it.
    fn require_own_node(&self) -> Result<()>;
    /// Records a value that a sequence has generated, for `currval` and `lastval`.
    fn record_sequence_value(&self, sequence: RelationId, value: i64);
    /// Records a value only for `currval`, because the session has used another sequence since.
    fn record_earlier_sequence_value(&self, sequence: RelationId, value: i64);
    /// Implements `currval(…)`.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`.
    fn current_value(&self, sequence: &Sequence) -> Result<i64>;
    /// Implements `lastval()`.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`.
    fn last_value(&self) -> Result<i64>;
    /// Implements `atoll.resolve_transaction(…)`.
    ///
    /// # Errors
    /// `InsufficientPrivilege`, or an error of the sites that hold the transaction.
    fn resolve_transaction<'a>(&'a self, name: &'a str, commit: bool) -> BoxFuture<'a, Result<u64>>;
    /// Implements `pg_advisory_lock(…)` and related functions. Returns true if the operation succeeded.
    ///
    /// # Errors
    /// `LockTimeout`.
    fn advisory(&self, call: AdvisoryCall) -> BoxFuture<'_, Result<bool>>;
}
