//! Terms: one node is the coordinator at a time, and all nodes that can reach it run transactions together
//! ([`atoll_node`]).
//!
//! A term begins like the restart of a standalone server. The catalog is read from the consensus state, and the
//! coordinator resolves the in-doubt transactions at the sites. On each node, a term ends when another begins or when
//! the node can no longer confirm that the term is current. Sessions lose their open transactions and wait for the next
//! term.
//!
//! A node that is elected while it is a member continues the term. Any other coordinator begins a new one. It does so
//! only once in each epoch, because its earlier operations may commit until they are fenced.
//!
//! Invariant: a node accepts no statement in a term before it has applied everything that was decided in earlier terms.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::site::remote::SiteServer;
use atoll_front::Unavailable;
use atoll_model::{Error, ErrorKind, NodeId};
use atoll_node::Node;
use atoll_peers::consensus::Consensus;
use atoll_peers::coordinator::Coordination;
use atoll_peers::disks::DiskMonitor;
use atoll_peers::marks::HighWaterMarks;
use atoll_peers::membership::{IncarnationRecord, Members};
use atoll_peers::timestamps::ClusterTimestamps;
use atoll_ports::session::Database;
use atoll_ports::transport::Transport;
use atoll_query::Workspace;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::catch_up::CatchUp;
use super::current::CurrentNode;
use super::services::Services;
use crate::components;
use crate::config::ServeConfig;

/// The delay before retrying to begin a term.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The current node handle, and the database on which sessions are opened.
type Sessions = (Arc<CurrentNode>, Arc<dyn Database>);

/// The timeout for leaving a term gracefully.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of this node that is shared by all terms.
pub struct TermManager {
    pub(super) config: ServeConfig,
    pub(super) me: NodeId,
    pub(super) run: IncarnationRecord,
    pub(super) engine: Arc<EmbeddedEngine>,
    pub(super) replicator: Arc<atoll_node::Replicator>,
    pub(super) workspace: Workspace,
    /// The runtime for statements.
    pub(super) statements: tokio::runtime::Handle,
    /// The runtime for background jobs that handle rows.
    pub(super) background: tokio::runtime::Handle,
    /// The runtime that serves the requests of other nodes.
    pub(super) event_loop: tokio::runtime::Handle,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) consensus: Arc<Consensus>,
    pub(super) marks: Arc<HighWaterMarks>,
    pub(super) disk: Arc<DiskMonitor>,
    pub(super) members: Arc<Members>,
    pub(super) coordination: Arc<Coordination>,
    pub(super) timestamps: Arc<ClusterTimestamps>,
    /// The server for this node's embedded sites.
    pub(super) sites: Arc<SiteServer>,
    /// The replica groups that this node hosts, and their server.
    pub(super) groups: Arc<super::groups::GroupHost>,
    pub(super) group_sites: Arc<SiteServer>,
    /// The database for sessions. Set from the first term on.
    pub(super) sessions: Mutex<Option<Sessions>>,
    pub(super) services: Services,
    pub(super) catch_up: CatchUp,
    /// The writer ID with which this node last joined a term.
    pub(super) joined_as: watch::Sender<u64>,
    /// The time at which this node started receiving heartbeats.
    pub(super) heartbeats_started_at: Instant,
    /// True if the process is shutting down.
    pub(super) is_shutting_down: AtomicBool,
}

/// Returns the error for clients while the cluster has no coordinator.
pub fn no_coordinator() -> Unavailable {
    let error = Error::new(ErrorKind::CannotConnectNow, "the cluster currently has no coordinator");
    Unavailable::Temporary(error.hint(
        "Electing one requires a majority of the nodes. GET /status on a node's HTTP port shows which are \
alive. A node that was removed must be restarted with an empty data directory.",
    ))
}

/// Returns the error for clients of a node that was removed but is still running.
pub fn removed() -> Unavailable {
    // This SQLSTATE makes drivers with several hosts try the next one.
    let error = Error::new(ErrorKind::CannotConnectNow, "this node is no longer a member of the cluster");
    Unavailable::Indefinite(
        error.hint("Connect to another node. To add this node again, restart it with an empty data directory."),
    )
}

impl TermManager {
    /// Leaves the term gracefully once no session remains, so that the other nodes need not detect a failure. Gives up
    /// after a timeout, for example if there is no majority.
    pub async fn leave(&self) {
        let Some(node) = self.sessions.lock().as_ref().map(|(current, _)| current.node()) else { return };
        let closed = tokio::time::timeout(LEAVE_TIMEOUT, node.close()).await;
        if !matches!(closed, Ok(Ok(()))) {
            tracing::debug!("could not leave the term cleanly; no acknowledged commit is lost");
        }
    }

    /// Abandons this node's remaining work in the last term, and stops its leaderless replication.
    pub fn abandon(&self) {
        self.replicator.stop();
        if let Some((current, _)) = &*self.sessions.lock() {
            current.node().abandon();
        }
    }

    /// Makes `node` current and returns the database for sessions, which is shared by all terms.
    pub(super) fn database(&self, node: &Arc<Node>) -> Arc<dyn Database> {
        node.set_spill_space(self.workspace.spill_space());
        let mut sessions = self.sessions.lock();
        if let Some((current, database)) = &*sessions {
            current.replace(node.clone());
            return database.clone();
        }
        let current = CurrentNode::new(node.clone());
        let engine = || components::sql_engine(current.clone(), self.workspace.clone(), &self.config);
        let database: Arc<dyn Database> = Arc::new(super::statement_runtime::create_on(&self.statements, engine));
        *sessions = Some((current, database.clone()));
        database
    }

    /// Returns true if this process has not joined any term yet. In that case it cannot enter minority mode, in which a
    /// node without a majority keeps serving the data that is stored only on that node.
    pub(super) fn has_never_joined(&self) -> bool {
        self.sessions.lock().is_none()
    }
}
