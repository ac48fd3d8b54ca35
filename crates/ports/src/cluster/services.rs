//! The services that a [`Cluster`](super::Cluster) provides, one trait for each kind of caller.
//!
//! Invariant: no method has a default, so an implementation cannot omit one unnoticed.

use super::{EndedTransaction, InDoubt, MoveInfo, MoveOrder, RebalanceOrder, TransactionAt, TransactionInfo};
use crate::advisory::AdvisoryLock;
use crate::group::{GroupElection, GroupInfo};
use crate::leaderless::{CopyInfo, LostUpdate};
use crate::query::SiteQuery;
use crate::repair::Repair;
use crate::site::{FragmentStatistics, SiteTable};
use crate::verify::Verified;
use atoll_macros::dyn_async;
use atoll_model::{FragmentId, RelationId, Result, SiteId, Table};
use futures::future::BoxFuture;
use futures::stream::BoxStream;

/// Properties of sites that the planner and the catalog views need.
#[dyn_async]
pub trait SiteInfo: Send + Sync {
    /// Approximate size of a fragment (of the copy that would be read).
    fn statistics(&self, table: &Table, fragment: FragmentId) -> FragmentStatistics;

    /// Whether this node knows a site to be down.
    fn is_down(&self, site: SiteId) -> bool;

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
    async fn site_tables(&self, site: SiteId, schema: &str) -> Result<Vec<SiteTable>>;
}

/// Sequence values and hidden row ids, for DML and the sequence functions.
#[dyn_async]
pub trait SequenceAllocator: Send + Sync {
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
}

/// The advisory locks of sessions.
#[dyn_async]
pub trait AdvisoryLocks: Send + Sync {
    /// Takes an advisory lock for a session of this node, if no other session has one that does not go with it.
    ///
    /// # Errors
    /// Those of asking the node that knows; `OutOfMemory`: there are too many.
    async fn take_advisory(&self, lock: AdvisoryLock) -> Result<bool>;

    /// Gives advisory locks back, whether or not anybody awaits the answer: sessions of all nodes find them free then. What is no session's
    /// any more is given back twice without harm.
    fn give_advisory(&self, locks: Vec<AdvisoryLock>) -> BoxFuture<'static, ()>;
}

/// Administrative commands that move, repair and verify data.
#[dyn_async]
pub trait Maintenance: Send + Sync {
    /// Moves a fragment, with those that correspond to it, to another site while it is used. What was begun goes on without the caller.
    ///
    /// # Errors
    /// Those of [`Catalog::apply`](atoll_model::Catalog::apply); what ended the move, if it is waited for.
    async fn move_fragment(&self, order: MoveOrder) -> Result<()>;

    /// Gives a move up: the new copy is dropped.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`: the fragment is not being moved.
    async fn cancel_move(&self, table: &str, fragment: &str) -> Result<()>;

    /// Rebuilds a replica or accepts a loss of data, and returns a sentence about each fragment that it has changed.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`: there is no good replica to rebuild from, or nothing is lost; `SiteUnavailable`.
    async fn repair(&self, repair: Repair) -> Result<Vec<String>>;

    /// Takes in the node that waits for that at this address (`host:port`), and returns when it has an embedded site.
    ///
    /// # Errors
    /// `DuplicateObject`: there is a node of its number; `NotInPrerequisiteState`: it does not wait, or there is no cluster; `SiteUnavailable`: it is not reached, or takes long.
    async fn add_node(&self, address: &str) -> Result<()>;

    /// Moves fragments between embedded sites until all nodes have about as much, or a node has none. What was begun goes on without the caller.
    ///
    /// # Errors
    /// `UndefinedObject`: there is no such node; `NotInPrerequisiteState`: what is at the node has no other place to go; what ended a move.
    async fn rebalance(&self, order: RebalanceOrder) -> Result<()>;

    /// Waits until the copies at a site that is down are set aside.
    ///
    /// # Errors
    /// `SiteUnavailable`: that was not possible in time.
    async fn set_aside(&self, site: SiteId) -> Result<()>;

    /// Finds out which member should lead a replica group, by a policy or by the group's own, and returns when that one does.
    ///
    /// # Errors
    /// `UndefinedObject`: there is no such group; `InvalidParameterValue`: no such policy; `SiteUnavailable`: no member can lead.
    async fn elect(&self, group: &str, policy: Option<&str>) -> Result<GroupElection>;

    /// Ends what is prepared at the sites of a transaction whose decision nobody knows any more, as its name and `commit` say: the number of
    /// branches that were ended.
    ///
    /// # Errors
    /// `InvalidParameterValue` for what is no name; `UndefinedObject` when nothing of it is prepared; `NotInPrerequisiteState` when it was decided
    /// otherwise, or will be without help; `SiteUnavailable` when not all sites can be asked.
    async fn resolve(&self, name: &str, commit: bool) -> Result<u64>;

    /// Compares what lies at the sites with the catalog, and copies with each other: of these tables, or of all. Each table is read
    /// in a read-only transaction of its own, in which its definition cannot change. Dropping the stream ends it.
    ///
    /// # Errors
    /// In the stream: `UndefinedTable`, `LockTimeout`. What concerns a single copy is a finding.
    fn verify(&self, tables: Option<Vec<String>>) -> BoxStream<'static, Result<Verified>>;
}

/// The data behind the `atoll.*` system views.
#[dyn_async]
pub trait ClusterViews: Send + Sync {
    /// Copies that are being built, or set aside, and how the last ones have ended, for `atoll.moves`.
    async fn moves(&self) -> Vec<MoveInfo>;

    /// The replica groups, for `atoll.groups`. One whose driver does not answer is shown with that problem.
    async fn groups(&self) -> Vec<GroupInfo>;

    /// The copies of leaderless tables, and their stand-ins, by fragment.
    async fn leaderless_copies(&self) -> Vec<CopyInfo>;

    /// What conflicts have discarded of a leaderless table.
    async fn lost_updates(&self, table: RelationId) -> Vec<LostUpdate>;

    /// Transactions that are open now, or decided and not yet applied at every site, for `atoll.transactions`.
    async fn transactions(&self) -> Vec<TransactionInfo>;

    /// Which transactions wait for locks of which, for `atoll.waits`. Asks the other nodes, and databases.
    async fn waits(&self) -> Vec<(TransactionAt, TransactionAt)>;

    /// Branches that are prepared at the sites now, for `atoll.in_doubt`. Asks every site.
    async fn in_doubt(&self) -> Vec<InDoubt>;

    /// The last transactions over several sites that have ended, the newest first, for `atoll.transactions_log`.
    async fn transactions_log(&self) -> Vec<EndedTransaction>;
}
