//! What the query layer sees of the node: the catalog, what it knows of the cluster, and the way to a [`Transaction`].

mod transaction;

pub use transaction::{FragmentRef, TableLock, Transaction, Version};

use crate::advisory::AdvisoryLock;
use crate::group::{GroupElection, GroupInfo};
use crate::leaderless::{CopyInfo, LostUpdate};
use crate::query::SiteQuery;
use crate::repair::Repair;
use crate::site::{BranchOptions, FragmentStatistics, Isolation, PreparedBranch, SiteTable};
use crate::splits::Splitter;
use crate::verify::Verified;
use atoll_macros::dyn_async;
use atoll_model::leaderless::Clock;
use atoll_model::{Catalog, Error, FragmentId, NodeId, RelationId, Result, SiteId, Table, Timestamp};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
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
#[dyn_async]
pub trait Cluster: Send + Sync {
    /// The newest committed catalog.
    fn catalog(&self) -> Arc<Catalog>;

    /// Begins a transaction. Cheap: sites are opened at the first use.
    fn begin(&self, options: BranchOptions) -> Arc<dyn Transaction>;

    /// The next `count` values of a sequence, as the first of them (they are `increment` apart). Never given twice, whatever
    /// crashes; not undone by a rollback.
    ///
    /// # Errors
    /// `SequenceExhausted`, `UndefinedTable`.
    async fn next_values(&self, sequence: RelationId, count: u32) -> Result<i64>;

    /// Sets a sequence's position (`setval`): the next value is `value`, or the one after it when `called`.
    ///
    /// # Errors
    /// `UndefinedTable`, `InvalidParameterValue` outside its bounds.
    async fn set_sequence(&self, sequence: RelationId, value: i64, called: bool) -> Result<()>;

    /// The last value that was given (for `SELECT last_value FROM s`), and whether any was.
    ///
    /// # Errors
    /// `UndefinedTable`.
    async fn sequence_position(&self, sequence: RelationId) -> Result<(i64, bool)>;

    /// `count` fresh hidden keys for rows of tables without a primary key, as the first of consecutive numbers.
    fn row_ids(&self, count: u32) -> i64;

    /// Approximate size of a fragment (of the copy that would be read).
    fn statistics(&self, table: &Table, fragment: FragmentId) -> FragmentStatistics;

    /// As [`Site::answers_queries`](crate::site::Site::answers_queries).
    fn answers_queries(&self, site: SiteId) -> bool;

    /// The statement that a query is at a site.
    ///
    /// # Errors
    /// As [`Site::statement`](crate::site::Site::statement).
    fn statement(&self, site: SiteId, query: &SiteQuery) -> Result<String>;

    /// The tables of a schema of a site, for adopting them.
    ///
    /// # Errors
    /// Those of [`Site::tables`](crate::site::Site::tables).
    async fn site_tables(&self, site: SiteId, schema: &str) -> Result<Vec<SiteTable>> {
        Err(Error::unsupported(format!("tables of schema \"{schema}\" of site {site} are not supported")))
    }

    /// Moves a fragment, with those that correspond to it, to another site while it is used. What was begun goes on without the caller.
    ///
    /// # Errors
    /// Those of [`Catalog::apply`]; what ended the move, if it is waited for.
    async fn move_fragment(&self, order: MoveOrder) -> Result<()> {
        Err(Error::unsupported(format!("moving fragment \"{}\" is not supported", order.fragment)))
    }

    /// Gives a move up: the new copy is dropped.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`: the fragment is not being moved.
    async fn cancel_move(&self, table: &str, fragment: &str) -> Result<()> {
        Err(Error::unsupported(format!("moving fragment \"{fragment}\" of table \"{table}\" is not supported")))
    }

    /// Rebuilds a replica or accepts a loss of data, and returns a sentence about each fragment that it has changed.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`: there is no good replica to rebuild from, or nothing is lost; `SiteUnavailable`.
    async fn repair(&self, _repair: Repair) -> Result<Vec<String>> {
        Err(Error::unsupported("repairing fragments is not supported"))
    }

    /// Copies that are being built, or set aside, and how the last ones have ended, for `atoll.moves`.
    async fn moves(&self) -> Vec<MoveInfo> {
        vec![]
    }

    /// What splits and merges fragments, if anything does.
    fn splitter(&self) -> Option<Arc<dyn Splitter>> {
        None
    }

    /// The replica groups, for `atoll.groups`. One whose driver does not answer is shown with that problem.
    async fn groups(&self) -> Vec<GroupInfo> {
        vec![]
    }

    /// The copies of leaderless tables, and their stand-ins, by fragment.
    async fn leaderless_copies(&self) -> Vec<CopyInfo> {
        vec![]
    }

    /// What conflicts have discarded of a leaderless table.
    async fn lost_updates(&self, _table: RelationId) -> Vec<LostUpdate> {
        vec![]
    }

    /// Whether all copies of a leaderless table's fragment are known to have what a clock covers.
    fn is_everywhere(&self, _fragment: FragmentId, _clock: &Clock) -> bool {
        true
    }

    /// Finds out which member should lead a replica group, by a policy or by the group's own, and returns when that one does.
    ///
    /// # Errors
    /// `UndefinedObject`: there is no such group; `InvalidParameterValue`: no such policy; `SiteUnavailable`: no member can lead.
    async fn elect(&self, group: &str, _policy: Option<&str>) -> Result<GroupElection> {
        Err(Error::new(atoll_model::ErrorKind::UndefinedObject, format!("replica group \"{group}\" does not exist")))
    }

    /// Takes in the node that waits for that at this address (`host:port`), and returns when it has an embedded site.
    ///
    /// # Errors
    /// `DuplicateObject`: there is a node of its number; `NotInPrerequisiteState`: it does not wait, or there is no cluster; `SiteUnavailable`: it is not reached, or takes long.
    async fn add_node(&self, address: &str) -> Result<()> {
        Err(Error::unsupported(format!("adding a node at {address}, where there is one")))
    }

    /// Moves fragments between embedded sites until all nodes have about as much, or a node has none. What was begun goes on without the caller.
    ///
    /// # Errors
    /// `UndefinedObject`: there is no such node; `NotInPrerequisiteState`: what is at the node has no other place to go; what ended a move.
    async fn rebalance(&self, order: RebalanceOrder) -> Result<()> {
        let _ = order;
        Err(Error::unsupported("moving fragments between nodes, where there is one"))
    }

    /// Waits until the copies at a site that is down are set aside.
    ///
    /// # Errors
    /// `SiteUnavailable`: that was not possible in time.
    async fn set_aside(&self, site: SiteId) -> Result<()> {
        Err(Error::new(atoll_model::ErrorKind::SiteUnavailable, format!("site {site} is down")))
    }

    /// Whether this node sees to what is done once for all nodes.
    fn leads(&self) -> bool {
        true
    }

    /// The term of the nodes that run transactions; 0 for a process by itself. Sessions' advisory locks end with it.
    fn term(&self) -> u64 {
        0
    }

    /// The identity of this server's data directory, if it is known.
    fn data_directory(&self) -> Option<DataDirectory> {
        None
    }

    /// Takes an advisory lock for a session of this node, if no other session has one that does not go with it.
    ///
    /// # Errors
    /// Those of asking the node that knows; `OutOfMemory`: there are too many.
    async fn take_advisory(&self, lock: AdvisoryLock) -> Result<bool> {
        let _ = lock;
        Err(Error::unsupported("advisory locks are not supported"))
    }

    /// Gives advisory locks back, whether or not anybody awaits the answer: sessions of all nodes find them free then. What is no session's
    /// any more is given back twice without harm.
    fn give_advisory(&self, locks: Vec<AdvisoryLock>) -> BoxFuture<'static, ()> {
        drop(locks);
        Box::pin(std::future::ready(()))
    }

    /// The nodes of the cluster, for `atoll.nodes`; none, if this process is a database by itself.
    fn nodes(&self) -> Vec<NodeInfo> {
        vec![]
    }

    /// Transactions that are open now, or decided and not yet applied at every site, for `atoll.transactions`.
    async fn transactions(&self) -> Vec<TransactionInfo>;

    /// Whether this node knows a site to be down.
    fn is_down(&self, site: SiteId) -> bool {
        let _ = site;
        false
    }

    /// Which transactions wait for locks of which, for `atoll.waits`. Asks the other nodes, and databases.
    async fn waits(&self) -> Vec<(TransactionAt, TransactionAt)> {
        vec![]
    }

    /// Branches that are prepared at the sites now, for `atoll.in_doubt`. Asks every site.
    async fn in_doubt(&self) -> Vec<InDoubt> {
        vec![]
    }

    /// The last transactions over several sites that have ended, the newest first, for `atoll.transactions_log`.
    async fn transactions_log(&self) -> Vec<EndedTransaction> {
        vec![]
    }

    /// Ends what is prepared at the sites of a transaction whose decision nobody knows any more, as its name and `commit` say: the number of
    /// branches that were ended.
    ///
    /// # Errors
    /// `InvalidParameterValue` for what is no name; `UndefinedObject` when nothing of it is prepared; `NotInPrerequisiteState` when it was decided
    /// otherwise, or will be without help; `SiteUnavailable` when not all sites can be asked.
    async fn resolve(&self, name: &str, commit: bool) -> Result<u64> {
        let _ = commit;
        Err(Error::unsupported(format!("resolving transaction {name} is not supported")))
    }

    /// Compares what lies at the sites with the catalog, and copies with each other: of these tables, or of all. Each table is read
    /// in a read-only transaction of its own, in which its definition cannot change. Dropping the stream ends it.
    ///
    /// # Errors
    /// In the stream: `UndefinedTable`, `LockTimeout`. What concerns a single copy is a finding.
    fn verify(&self, tables: Option<Vec<String>>) -> BoxStream<'static, Result<Verified>> {
        let _ = tables;
        stream::once(async { Err(Error::unsupported("verifying tables is not supported")) }).boxed()
    }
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
