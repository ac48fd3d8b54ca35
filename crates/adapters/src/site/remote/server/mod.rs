//! Serves a node's embedded sites to other nodes.
//!
//! Each request carries its coordinator's epoch. To *admit* an epoch is to record it durably and fence all older
//! epochs.
//!
//! Invariants: the host admits an epoch before any request in that epoch is executed. After that, no request of an
//! older epoch is executed. The older epoch's streams are closed, and their branches are rolled back unless they are
//! prepared. Requests and streams are ended in the same way for a node incarnation that has ended, and for all other
//! nodes while the server is [closed](SiteServer::close).

mod calls;
mod commits;
mod disk_waits;
#[cfg(test)]
mod fixture;
mod inline;
mod requests;
mod scan;
mod session;
mod state;

use self::commits::CommitOutcomes;
use self::session::StreamSession;
pub use self::state::SiteHost;
use self::state::{SharedState, closed};
use super::definitions::{DefinitionCache, random_id};
use super::incarnations::Incarnations;
use super::wire::{self, SenderHeader};
use crate::per_event_loop::current_event_loop;
use atoll_macros::dyn_async;
use atoll_model::{NodeId, Result};
use atoll_ports::scheduler::{self, Work};
use atoll_ports::task::{self, TaskScope};
use atoll_ports::transport::{RpcHandler, RpcStream};
use atoll_ports::waits;
use bytes::Bytes;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The RPC handler of the [`Sites`](atoll_ports::transport::Service::Sites) service. Point reads outside a branch, and
/// small branches in replica groups, run on the caller if it is an event loop. All other work runs on the runtime in
/// which the server was created. While reads and branches often wait for the disk, they run on spare threads instead.
pub struct SiteServer(Arc<SharedState>);

impl SiteServer {
    /// Creates a server for the sites of a host.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn new(host: Arc<dyn SiteHost>) -> Arc<Self> {
        Arc::new(SiteServer(Arc::new(SharedState {
            host,
            workers: TaskScope::current(),
            process_id: random_id(),
            definitions: DefinitionCache::default(),
            commits: CommitOutcomes::default(),
            epoch: watch::Sender::new(0),
            admission: tokio::sync::Mutex::default(),
            incarnations: watch::Sender::default(),
            fenced: tokio::sync::Mutex::default(),
            closed: watch::Sender::default(),
            started_at: Instant::now(),
            last_uses: parking_lot::Mutex::default(),
            offload_reads_until: AtomicU64::new(0),
            offload_branches_until: AtomicU64::new(0),
            disk_debt_until: AtomicU64::new(0),
        })))
    }

    /// Fences the incarnations that have ended. Their prepared transactions remain. `epoch` is this node's current
    /// epoch.
    ///
    /// # Errors
    /// `CoordinatorChanged` if a newer epoch has been admitted, which also fences those incarnations.
    pub async fn fence_incarnations(&self, incarnations: &Incarnations, epoch: u64) -> Result<()> {
        self.0.fence_incarnations(incarnations, epoch).await
    }

    /// Subscribes to the known incarnations, which [clients](super::RemoteNode::new) pass on to other nodes.
    pub fn incarnations(&self) -> watch::Receiver<Incarnations> {
        self.0.incarnations.subscribe()
    }

    /// Rejects requests from all other nodes until the server is [reopened](SiteServer::open). `epoch` is the latest
    /// epoch that this node has seen.
    ///
    /// When this method returns, other nodes' transactions have ended unless they are prepared.
    ///
    /// # Errors
    /// `CoordinatorChanged` if the sites have been used in a newer epoch.
    pub async fn close(&self, epoch: u64) -> Result<()> {
        self.0.closed.send_replace(true);
        self.0.host.admit(epoch).await?;
        Ok(())
    }

    /// Returns the nodes that have used the sites, each with the time at which it last did.
    pub fn last_uses(&self) -> Vec<(NodeId, Instant)> {
        let mut uses = vec![];
        for (node, last_use) in &*self.0.last_uses.lock() {
            let micros = last_use.load(Ordering::Relaxed);
            uses.extend((micros > 0).then(|| (*node, self.0.started_at + Duration::from_micros(micros))));
        }
        uses
    }

    /// Resumes serving other nodes.
    pub fn open(&self) {
        self.0.closed.send_replace(false);
    }
}

impl fmt::Debug for SiteServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SiteServer(epoch {})", *self.0.epoch.borrow())
    }
}

#[dyn_async]
impl RpcHandler for SiteServer {
    /// Handles a probe: admits its epoch, records ended incarnations, and returns this process's id and protocol
    /// version.
    async fn handle_call(&self, _: NodeId, request: Bytes) -> Result<Bytes> {
        let mut request = &request[..];
        let sender: SenderHeader = wire::read(&mut request)?;
        sender.check()?;
        self.0.check_open()?;
        self.0.admit(sender.epoch).await?;
        self.0.fence_incarnations(&wire::read(&mut request)?, sender.epoch).await?;
        let mut response = vec![];
        wire::write(&self.0.process_id, &mut response)?;
        wire::write(&wire::VERSION, &mut response)?;
        Ok(response.into())
    }

    async fn handle_stream(&self, from: NodeId, opening: Bytes, stream: RpcStream) -> Result<()> {
        let (sender, mut session, opening) = StreamSession::open(&self.0, from, opening)?;
        let server = self.0.clone();
        let is_shared = session.is_shared();
        let role = session.take_role();
        let client_process_id = session.client_process_id;
        // A caller that is not an event loop also renews the node's lease, so it must not wait for the disk.
        let is_on_event_loop = current_event_loop().is_some();
        let is_admitted = sender.epoch == *self.0.epoch.borrow();
        let revoked = if is_on_event_loop && is_admitted && !is_shared { session.start_inline() } else { None };
        let mut serving = Box::pin(async move { server.serve_stream(sender, session, opening, stream).await });
        if is_shared && is_on_event_loop {
            return task::assistable(serving).await;
        }
        if let Some(revoked) = revoked
            && let Some(outcome) = inline::serve(&self.0, serving.as_mut(), revoked).await
        {
            return outcome;
        }
        // A shared stream carries the short requests of many statements.
        let task = if is_shared {
            self.0.workers.spawn_unboxed(serving)
        } else {
            let work = Work::remote(role.map(scheduler::account_for));
            disk_waits::spawn(&self.0, work.run(Box::pin(waits::host(client_process_id, serving))))
        };
        task.await.unwrap_or_else(|error| {
            error.resume_panic();
            // The runtime is shutting down.
            Err(closed())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::fixture::{Observed, TestResult};
    use atoll_model::{CatalogVersion, RoleLimits};
    use atoll_ports::scheduler::{self, Group, Owner, OwnerHandle, RoleAccount, RoleTerms, Ticket};
    use atoll_ports::waits::{self, WaitEvent, Waits};
    use futures::future::BoxFuture;
    use std::sync::Arc;

    const PROCESS_ID: i32 = 7;

    struct ClientSession(Arc<RoleAccount>);

    impl Owner for ClientSession {
        fn group(&self) -> Group {
            self.0.group()
        }

        fn admit(self: Arc<Self>) -> Option<BoxFuture<'static, Ticket>> {
            None
        }

        fn blocks_others(&self) -> bool {
            false
        }

        fn account(&self) -> Option<&Arc<RoleAccount>> {
            Some(&self.0)
        }

        fn waits(&self) -> Option<&Arc<Waits>> {
            None
        }

        fn client_process_id(&self) -> Option<i32> {
            Some(PROCESS_ID)
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn waits_of_a_branch_are_reported_for_its_session() -> TestResult {
        let server = Observed::new(|| {
            let _wait = waits::begin(WaitEvent::Compaction);
            waits::hosted().remove(&PROCESS_ID)
        });
        let limits = RoleLimits::of(&[], "client");
        let terms = RoleTerms { key: "client".to_owned(), version: CatalogVersion(1), limits };
        let mut session = OwnerHandle::new(Arc::new(ClientSession(scheduler::account_for(terms))));
        let observed = session.run(Box::pin(server.observe_branch())).await?;
        assert_eq!(observed, [Some(WaitEvent::Compaction)]);
        Ok(())
    }
}
