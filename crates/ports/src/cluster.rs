//! What the query layer sees of the node: the catalog, what it knows of the cluster, and the way to a [`Transaction`].

mod services;
mod transaction;

pub use services::{AdvisoryLocks, ClusterViews, Maintenance, SequenceAllocator, SiteInfo};
pub use transaction::{FragmentRef, TableLock, Transaction, Version};

use crate::site::{BranchOptions, Isolation, PreparedBranch};
use crate::splits::Splitter;
use atoll_model::leaderless::Clock;
use atoll_model::{Catalog, FragmentId, NodeId, SiteId, Timestamp};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

/// Tells a data directory from its copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DataDirectory {
    /// Differs between directories that are in use at the same time. Changes when the machine restarts.
    pub id: u64,
    /// When a standalone server last started with a changed `id`, in microseconds since 1970.
    pub relocated_at: Option<i64>,
}

/// The node, as the query layer sees it.
///
/// The services belong to the current term. Request one for each operation instead of storing it.
pub trait Cluster: Send + Sync {
    /// The newest committed catalog.
    fn catalog(&self) -> Arc<Catalog>;

    /// Begins a transaction. Cheap: sites are opened at the first use.
    fn begin(&self, options: BranchOptions) -> Arc<dyn Transaction>;

    /// Whether this node sees to what is done once for all nodes.
    fn leads(&self) -> bool;

    /// The term of the nodes that run transactions; 0 for a process by itself. Sessions' advisory locks end with it.
    fn term(&self) -> u64;

    /// The nodes of the cluster, for `atoll.nodes`; none, if this process is a database by itself.
    fn nodes(&self) -> Vec<NodeInfo>;

    /// The identity of this server's data directory, if it is known.
    fn data_directory(&self) -> Option<DataDirectory>;

    /// Whether all copies of a leaderless table's fragment are known to have what a clock covers.
    fn is_everywhere(&self, fragment: FragmentId, clock: &Clock) -> bool;

    /// Returns the properties of sites.
    fn sites(&self) -> Arc<dyn SiteInfo>;

    /// Returns the allocator of sequence values.
    fn sequences(&self) -> Arc<dyn SequenceAllocator>;

    /// Returns the advisory lock service.
    fn advisory_locks(&self) -> Arc<dyn AdvisoryLocks>;

    /// Returns the administrative commands.
    fn maintenance(&self) -> Arc<dyn Maintenance>;

    /// Returns the source of the system views.
    fn views(&self) -> Arc<dyn ClusterViews>;

    /// Returns the service that splits and merges fragments.
    fn splitter(&self) -> Arc<dyn Splitter>;
}

/// A node of the cluster, as another one knows it.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    /// Its number.
    pub node: NodeId,
    /// Whether it is the one that was asked.
    pub is_this: bool,
    /// Where other nodes reach it.
    pub address: String,
    /// What the failure detector says: `alive`, `suspect`, `down` or `left`.
    pub state: &'static str,
    /// In which epoch it is the one that sees to what concerns all nodes: locks between them, recovery, copies that are built. `None`: it is another one.
    pub coordinates: Option<u64>,
    /// Whether it leads the replicated catalog.
    pub leads: bool,
    /// How many entries of the catalog's log it has yet to get, as the node that leads has said of late. `None`: it does not reach that node.
    pub lag: Option<u64>,
    /// How long a question to it and the answer take, where that was measured.
    pub round_trip: Option<Duration>,
    /// For how long it has been up.
    pub uptime: Duration,
    /// How many of its runs ended without leaving.
    pub crashes: u32,
}

impl NodeInfo {
    /// The state of a node that is heard.
    pub const ALIVE: &'static str = "alive";
    /// That of one that was not heard for long.
    pub const DOWN: &'static str = "down";
    /// That of one that has said goodbye.
    pub const LEFT: &'static str = "left";
}

/// A fragment that is to be moved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveOrder {
    /// Its table.
    pub table: String,
    /// Its name.
    pub fragment: String,
    /// The site of the copy that moves; `None`: the only one.
    pub from: Option<String>,
    /// Where it goes.
    pub to: String,
    /// Whether the caller waits until it is there.
    pub wait: bool,
}

/// Fragments that are to be moved between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RebalanceOrder {
    /// The node that is to be left with nothing; `None`: all are to have their part.
    pub leaving: Option<NodeId>,
    /// Whether it is no member of the cluster afterwards.
    pub remove: bool,
    /// Whether the caller waits until that is so.
    pub wait: bool,
}

/// A copy that is being built, or was of late.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MoveInfo {
    /// The table.
    pub table: String,
    /// The fragment.
    pub fragment: String,
    /// The copy in whose place it comes; `None`: it was set aside, and catches up.
    pub source: Option<String>,
    /// Where it is.
    pub target: String,
    /// How far it is.
    pub state: Cow<'static, str>,
    /// Rows looked at so far, in this pass.
    pub rows: u64,
    /// About how many rows there are.
    pub rows_estimated: u64,
    /// Rows that had to be written.
    pub rows_written: u64,
    /// When it began: microseconds since 1970.
    pub began: Option<i64>,
    /// What has held it up last, or ended it.
    pub last_error: Option<String>,
}

/// One transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TransactionInfo {
    /// Its number in this process, if it began there.
    pub id: Option<u64>,
    /// The name under which its branches are prepared, once it is being committed over several participants.
    pub name: Option<String>,
    /// How far it is.
    pub state: TransactionState,
    /// The sites (the embedded ones as one) at which it takes part.
    pub participants: Vec<String>,
    /// Those that have yet to apply what was decided.
    pub pending: Vec<String>,
    /// When it began, or its commit did where only that is known: microseconds since 1970.
    pub began: Option<i64>,
    /// Its isolation.
    pub isolation: Option<Isolation>,
    /// Whether it has written.
    pub has_writes: bool,
}

/// A transaction's node, unless that is this one, and its number there.
pub type TransactionAt = (Option<NodeId>, u64);

/// A copy that a statement has read or written.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Use {
    /// Its fragment.
    pub fragment: FragmentId,
    /// Its site.
    pub site: SiteId,
    /// Whether it was written.
    pub writes: bool,
}

/// How far a transaction is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TransactionState {
    /// It is open.
    Active,
    /// Its participants are asked whether they can commit.
    Preparing,
    /// It is decided to commit, and not yet applied everywhere.
    Committed,
    /// It is being rolled back.
    RollingBack,
}

impl TransactionState {
    /// As views show it.
    pub fn name(self) -> &'static str {
        match self {
            TransactionState::Active => "active",
            TransactionState::Preparing => "preparing",
            TransactionState::Committed => "committed",
            TransactionState::RollingBack => "rolling back",
        }
    }
}

/// A branch that is prepared at a site, or a site that cannot be asked.
#[derive(Clone, Debug)]
pub struct InDoubt {
    /// The site.
    pub site: String,
    /// The branch; `None`: the site could not be asked.
    pub branch: Option<PreparedBranch>,
    /// The transaction that it is part of, if the name is one of Atoll's.
    pub transaction: Option<String>,
    /// Who prepared it.
    pub owner: Option<&'static str>,
    /// What is to become of it, or was decided; `None`: that is not known here.
    pub decision: Option<&'static str>,
    /// Why the site could not be asked.
    pub problem: Option<String>,
}

/// A transaction over several sites that has ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EndedTransaction {
    /// Its name.
    pub name: String,
    /// Whether it has committed.
    pub committed: bool,
    /// The sites (the embedded ones as one) at which it took part.
    pub participants: Vec<String>,
    /// When its commit began: microseconds since 1970.
    pub began: Option<i64>,
    /// When the last participant had applied it.
    pub ended: i64,
    /// Why it was rolled back, or who has ended it.
    pub reason: Option<String>,
    /// When it has committed, as a cluster counts time: of two commits of which one had ended before the other began, or which have written the same row, the later one has the greater
    /// timestamp. `None`: there were none to be had, or the process is a database by itself.
    #[serde(skip)]
    pub timestamp: Option<Timestamp>,
}
