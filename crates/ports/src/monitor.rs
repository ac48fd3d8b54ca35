//! The sessions, resource usage and recent activity of all nodes.
//!
//! Invariant: nodes exchange these types in an encoding that is not self-describing, so their fields never change.

use crate::advisory::AdvisoryKey;
use crate::connection::{ClientCertificate, ClientConnection};
use crate::counters::{CounterReport, ResetTarget};
use crate::extensions::{ExtensionDirectory, ExtensionFiles};
use crate::progress::{Command, NodeWork, ProgressState, WorkReport};
use crate::replication::SenderState;
use crate::scheduler::RoleUsage;
use crate::supervisor::JobStatus;
use crate::waits::WaitEvent;
use atoll_macros::dyn_async;
use atoll_model::{DatabaseId, NodeId, RelationId, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

/// Observes and signals all nodes. A node that does not respond is omitted, except from [`NodeReports`]. A standalone
/// server has no node ID.
#[dyn_async]
pub trait Monitor: Send + Sync {
    /// Registers the source of this node's reports, which also serves later terms.
    fn attach(&self, local: Weak<dyn LocalMonitor>);

    /// Returns all sessions, without [`SessionInfo::blocked_by`] and the fields after it.
    async fn sessions(&self) -> Vec<SessionInfo>;

    /// Returns all sessions with their blockers and waits. This also queries external databases.
    async fn sessions_with_blockers(&self) -> Vec<SessionInfo>;

    /// Returns the connections and the progress of each node's sessions.
    async fn session_details(&self) -> NodeReports<Vec<SessionDetails>>;

    /// Returns each node's [`LocalMonitor::certificates`].
    async fn certificates(&self) -> NodeReports<BTreeMap<i32, ClientCertificate>>;

    /// Returns the long work that each node has reported.
    async fn work(&self) -> NodeReports<NodeWork>;

    /// Returns each node's [`LocalMonitor::senders`].
    async fn senders(&self) -> NodeReports<BTreeMap<i32, SenderState>>;

    /// Returns the sessions that have this process ID, or all.
    ///
    /// # Errors
    /// The error from a member of the term that does not respond, unless another node has the process ID.
    async fn find_sessions(&self, process_id: Option<i32>) -> Result<Vec<SessionInfo>>;

    /// Sends a signal. Returns false if the session has ended.
    ///
    /// # Errors
    /// Any error from contacting the session's node.
    async fn signal(&self, session: &SessionInfo, signal: Signal) -> Result<bool>;

    /// Returns each node's current resource usage.
    async fn resources(&self) -> Vec<(Option<NodeId>, Resources)>;

    /// Returns what each role uses on each node.
    async fn role_usage(&self) -> Vec<(Option<NodeId>, Vec<RoleUsage>)>;

    /// Returns each node's recent activity.
    async fn history(&self) -> Vec<(Option<NodeId>, Vec<HistoryPeriod>)>;

    /// Returns each node's [`LocalMonitor::statement_history`].
    async fn statement_history(&self) -> NodeReports<Option<StatementHistory>>;

    /// Returns each node's statistics counters.
    async fn counters(&self) -> NodeReports<CounterReport>;

    /// Calls [`LocalMonitor::reset_counters`] on each node.
    async fn reset_counters(&self, target: ResetTarget) -> NodeReports<()>;

    /// Returns each node's background jobs.
    async fn jobs(&self) -> Vec<(Option<NodeId>, Vec<JobStatus>)>;

    /// Returns the coordinator's background jobs, without waiting for any other node.
    async fn coordinator_jobs(&self) -> Vec<JobStatus>;

    /// Returns each node's [`ExtensionDirectory::list`].
    async fn extension_files(&self, extension: Option<&str>) -> NodeReports<Result<Vec<ExtensionFiles>>>;

    /// Returns one node's [`ExtensionDirectory::script`].
    ///
    /// # Errors
    /// Any error from contacting the node, or from reading the file.
    async fn extension_script(&self, node: Option<NodeId>, extension: &str, versions: &str) -> Result<Vec<u8>>;
}

/// The reports of one node's SQL engine.
pub trait LocalMonitor: Send + Sync {
    /// Returns one session or all, with their advisory locks.
    fn sessions(&self, process_id: Option<i32>) -> Vec<SessionInfo>;

    /// Returns the connections and the progress of all sessions.
    fn session_details(&self) -> Vec<SessionDetails>;

    /// Returns the certificates that clients have presented, by process ID.
    fn certificates(&self) -> BTreeMap<i32, ClientCertificate>;

    /// Returns the sessions that are sending the changes of a slot, by process ID.
    fn senders(&self) -> BTreeMap<i32, SenderState>;

    /// Returns the long work that sessions have reported, by process ID.
    fn work(&self) -> BTreeMap<i32, WorkReport>;

    /// Returns the waits of sessions, and of the work that this node does for those of other nodes, by process ID.
    fn waits(&self) -> BTreeMap<i32, WaitEvent>;

    /// Signals a session. Its start time distinguishes it from a later session with the same process ID.
    fn signal(&self, process_id: i32, started_at: i64, signal: Signal) -> bool;

    /// Returns the current resource usage.
    fn resources(&self) -> Resources;

    /// Returns the activity of the last day, oldest first.
    fn history(&self) -> Vec<HistoryPeriod>;

    /// Returns the statements of the last day, or `None` if statistics are turned off.
    fn statement_history(&self) -> Option<StatementHistory>;

    /// Returns the statistics counters.
    fn counters(&self) -> CounterReport;

    /// Resets statistics counters.
    fn reset_counters(&self, target: ResetTarget);

    /// Returns the directory with the files of extensions.
    fn extension_directory(&self) -> &dyn ExtensionDirectory;
}

/// An entry for every node of the cluster, including those that are down.
pub type NodeReports<T> = BTreeMap<Option<NodeId>, Result<T, NoReport>>;

/// The reason why a node has sent no report.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoReport {
    /// The node is down or unreachable.
    NoResponse,
    /// The node's release does not know the request.
    NotUpgraded,
}

impl NoReport {
    /// Returns the name shown in system views.
    pub fn name(self) -> &'static str {
        match self {
            NoReport::NoResponse => "no response",
            NoReport::NotUpgraded => "not upgraded",
        }
    }
}

/// A request to another session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Signal {
    /// Cancels the running statement.
    Cancel,
    /// Also rolls back the transaction and closes the connection.
    Terminate,
}

/// The state of a session. Times are in microseconds since the Unix epoch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SessionInfo {
    /// The node that runs the session.
    pub node: Option<NodeId>,
    /// The process ID, which is negative for a background job.
    pub process_id: i32,
    /// The user that connected.
    pub user: String,
    /// The database.
    pub database: DatabaseId,
    /// The setting `application_name`.
    pub application: String,
    /// The address of a wire protocol client.
    pub client: Option<SocketAddr>,
    /// The state, as in `pg_stat_activity`.
    pub state: String,
    /// The start of the text of the current or most recent statement, without credentials.
    pub query: String,
    /// The ID of the open transaction on the session's node.
    pub transaction_id: Option<u64>,
    /// The start of the session.
    pub started_at: i64,
    /// The start of the open transaction.
    pub transaction_started_at: Option<i64>,
    /// The start of the statement.
    pub query_started_at: Option<i64>,
    /// The last change of the state.
    pub state_changed_at: i64,
    /// The locks that the session holds or waits for.
    pub locks: Vec<LockInfo>,
    /// The process IDs of the sessions that this one waits for. Zero stands for a transaction without a session.
    pub blocked_by: Vec<i32>,
    /// The names of the participants at which the session waits for the outcome of another transaction's commit.
    #[serde(skip)]
    pub commit_wait_sites: Vec<String>,
    /// The wait that the session's statement has [reported](crate::waits).
    #[serde(skip)]
    pub wait: Option<WaitEvent>,
    /// The wait for a lock or for the outcome of a commit, except during its first moments.
    #[serde(skip)]
    pub lock_wait: Option<LockWaitInfo>,
}

/// A session's wait for another transaction.
#[derive(Clone, Copy, Debug)]
pub struct LockWaitInfo {
    /// The start, in microseconds since the Unix epoch.
    pub started_at: i64,
    /// The relation whose lock, rows or definition the session waits for, if that is known.
    pub table: Option<RelationId>,
}

impl SessionInfo {
    /// The state of a session that is running a statement.
    pub const ACTIVE: &'static str = "active";

    /// Returns the lock that the session waits for.
    pub fn awaited_lock(&self) -> Option<LockInfo> {
        self.locks.iter().find(|lock| !lock.is_granted).copied()
    }
}

/// The state of a session that its [`SessionInfo`] lacks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SessionDetails {
    /// The process ID.
    pub process_id: i32,
    /// The user that connected.
    pub user: String,
    /// The database.
    pub database: DatabaseId,
    /// The connection of the client.
    pub client: Option<ClientConnection>,
    /// The running command, if it reports its progress.
    pub progress: Option<(Command, ProgressState)>,
}

/// A lock that is held or awaited.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct LockInfo {
    /// The locked object.
    pub target: LockTarget,
    /// False if other sessions can hold the lock too.
    pub is_exclusive: bool,
    /// False while the session waits.
    pub is_granted: bool,
}

/// The object of a lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum LockTarget {
    /// A table.
    Table(RelationId),
    /// A transaction. It stands for that transaction's row locks and its catalog lock.
    Transaction(u64),
    /// An advisory key.
    Advisory(AdvisoryKey),
}

/// The version and resource usage of a server. Values that the system does not provide are `None`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Resources {
    /// The release and its commit.
    pub version: String,
    /// The start of the process, in microseconds since the Unix epoch.
    pub started_at: Option<i64>,
    /// The number of processors that the process may use.
    pub cpus: Option<u64>,
    /// The share of those processors that it used recently.
    pub cpu_percent: Option<f64>,
    /// The resident memory.
    pub memory_bytes: Option<u64>,
    /// The memory that is available to the process.
    pub memory_total_bytes: Option<u64>,
    /// The size of the embedded store.
    pub data_bytes: Option<u64>,
    /// The free space of the file system that has the data directory.
    pub disk_free_bytes: Option<u64>,
    /// The size of that file system.
    pub disk_total_bytes: Option<u64>,
    /// True if the store rejects writes, for example because the disk is full.
    pub refuses_writes: bool,
}

/// A node's activity during a period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HistoryPeriod {
    /// The start, in microseconds since the Unix epoch.
    pub started_at: i64,
    /// The length.
    pub seconds: f64,
    /// The number of statements that used a table or failed.
    pub statements: u64,
    /// The number of those that failed.
    pub failed: u64,
    /// The number of rows returned or changed.
    pub rows: u64,
    /// The total duration of the statements.
    pub total_ms: f64,
    /// The 95th percentile of their durations.
    pub p95_ms: Option<f64>,
    /// The longest time that an event waited for a consumer.
    pub lag_seconds: Option<f64>,
    /// See [`Resources::cpu_percent`].
    pub cpu_percent: Option<f64>,
    /// The resident memory.
    pub memory_bytes: Option<u64>,
}

/// The statements that a node's clients have run. Times are in microseconds since the Unix epoch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StatementHistory {
    /// The time at which the node began to record.
    pub since: i64,
    /// The intervals, oldest first. Idle ones may be missing.
    pub intervals: Vec<StatementInterval>,
}

impl StatementHistory {
    /// The time for which an interval is kept after its end.
    pub const RETENTION_MICROS: i64 = 24 * 3_600_000_000;
}

/// The calls that have ended during an interval.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StatementInterval {
    /// The start.
    pub began: i64,
    /// The end, which is in the future for the current interval.
    pub ended: i64,
    /// The calls of the most expensive statements.
    pub statements: BTreeMap<Arc<StatementKey>, CallTotals>,
    /// All other calls, without a plan.
    pub rest: CallTotals,
}

/// A statement of one role in one database.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct StatementKey {
    /// A hash of the role and of the whole normalized text.
    pub id: i64,
    /// The database.
    pub database: DatabaseId,
    /// The [key](atoll_model::Role::key) of the role.
    pub user: String,
    /// The start of the normalized text.
    pub text: String,
}

/// The sum of one or more calls.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CallTotals {
    /// The number of calls.
    pub calls: u64,
    /// The number of those that failed.
    pub failed: u64,
    /// The number of rows returned or changed.
    pub rows: u64,
    /// The number of fragments accessed.
    pub fragments: u64,
    /// The total duration, including lock waits.
    pub total_micros: u64,
    /// The number of calls that waited for a lock.
    pub lock_waits: u64,
    /// The total duration of their waits.
    pub lock_wait_micros: u64,
    /// The duration of the slowest call.
    pub max_micros: u64,
    /// The end of that call.
    pub slowest_at: i64,
    /// The outline of that call's plan.
    pub plan: Option<Arc<str>>,
}
