//! The RPC services of a node. The node starts listening before its store has been validated.
//!
//! Nodes validate their stores by comparing high-water marks, which record how far each store has advanced. A store
//! that is behind the mark that its peers recorded was erased or restored from a backup.
//!
//! Invariant: apart from heartbeats and reports on disks and damage, a request is served only if high-water marks were
//! recently compared with its sender, and this node's disk is not hung.

use std::sync::Arc;

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_peers::disks::DiskMonitor;
use atoll_peers::marks::HighWaterMarks;
use atoll_ports::task::TaskScope;
use atoll_ports::transport::{RpcHandler, RpcHandlers, RpcStream, Service};
use bytes::Bytes;
use parking_lot::RwLock;
use tokio::runtime::Handle;

/// One slot for each service that starts later than the listener.
#[derive(Clone)]
pub(super) struct Services {
    pub(super) membership: Arc<Slot>,
    pub(super) consensus: Arc<Slot>,
    pub(super) transactions: Arc<Slot>,
    pub(super) timestamps: Arc<Slot>,
    pub(super) sites: Arc<Slot>,
    pub(super) groups: Arc<Slot>,
    pub(super) leaderless: Arc<Slot>,
    pub(super) exchange: Arc<Slot>,
    pub(super) resets: Arc<Slot>,
}

impl Services {
    pub(super) fn new() -> Services {
        let slot = |kind| Arc::new(Slot { handler: RwLock::default(), kind });
        Services {
            membership: slot(ErrorKind::CannotConnectNow),
            consensus: slot(ErrorKind::SiteUnavailable),
            transactions: slot(ErrorKind::CannotConnectNow),
            timestamps: slot(ErrorKind::CannotConnectNow),
            sites: slot(ErrorKind::SiteUnavailable),
            groups: slot(ErrorKind::SiteUnavailable),
            leaderless: slot(ErrorKind::SiteUnavailable),
            exchange: slot(ErrorKind::SiteUnavailable),
            resets: slot(ErrorKind::SiteUnavailable),
        }
    }

    /// Returns the RPC handlers for the listener.
    pub(super) fn handlers(&self, marks: &Arc<HighWaterMarks>, disk: &Arc<DiskMonitor>) -> RpcHandlers {
        let guarded =
            |slot: &Arc<Slot>| Arc::new(GuardedSlot { marks: marks.clone(), disk: disk.clone(), slot: slot.clone() });
        RpcHandlers::default()
            .with(Service::HighWaterMarks, marks.clone())
            .with(Service::Disks, disk.clone())
            // Heartbeats are not guarded. They discover routes around a network partition, which the exchange of
            // high-water marks needs.
            .with(Service::Membership, self.membership.clone())
            // A node whose store does not open has no high-water marks.
            .with(Service::Resets, self.resets.clone())
            .with(Service::Consensus, guarded(&self.consensus))
            .with(Service::Transactions, guarded(&self.transactions))
            .with(Service::Timestamps, guarded(&self.timestamps))
            .with(Service::Sites, guarded(&self.sites))
            .with(Service::Groups, guarded(&self.groups))
            .with(Service::Leaderless, guarded(&self.leaderless))
            .with(Service::Exchange, guarded(&self.exchange))
    }
}

/// Holds the handler of a service, and rejects requests while there is none.
pub(super) struct Slot {
    handler: RwLock<Option<Arc<dyn RpcHandler>>>,
    /// The kind of error that this service's callers expect from an unavailable node.
    kind: ErrorKind,
}

impl Slot {
    pub(super) fn set(&self, handler: Arc<dyn RpcHandler>) {
        *self.handler.write() = Some(handler);
    }

    /// Sets a handler whose requests run on another runtime.
    pub(super) fn set_on(&self, runtime: Handle, handler: Arc<dyn RpcHandler>) {
        self.set(Arc::new(OnRuntime { tasks: TaskScope::on(runtime), handler }));
    }

    /// Starts a handler that sends messages at once. Their replies wait until it is set, instead of being rejected.
    pub(super) fn start<H: RpcHandler + 'static>(&self, start: impl FnOnce() -> Arc<H>) -> Arc<H> {
        let mut slot = self.handler.write();
        let handler = start();
        *slot = Some(handler.clone());
        handler
    }

    pub(super) fn clear(&self) {
        *self.handler.write() = None;
    }

    fn get(&self) -> Result<Arc<dyn RpcHandler>> {
        self.handler.read().clone().ok_or_else(|| Error::new(self.kind, "this node is not ready to serve requests yet"))
    }
}

#[dyn_async]
impl RpcHandler for Slot {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        self.get()?.handle_call(from, request).await
    }

    async fn handle_stream(&self, from: NodeId, opening: Bytes, stream: RpcStream) -> Result<()> {
        self.get()?.handle_stream(from, opening, stream).await
    }
}

/// Runs a handler on other threads than those that receive its requests.
struct OnRuntime {
    tasks: TaskScope,
    handler: Arc<dyn RpcHandler>,
}

#[dyn_async]
impl RpcHandler for OnRuntime {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        let handler = self.handler.clone();
        let task = self.tasks.spawn_unboxed(async move { handler.handle_call(from, request).await });
        task.write_result().await
    }

    async fn handle_stream(&self, from: NodeId, opening: Bytes, stream: RpcStream) -> Result<()> {
        let handler = self.handler.clone();
        let task = self.tasks.spawn_unboxed(async move { handler.handle_stream(from, opening, stream).await });
        task.write_result().await
    }
}

/// A slot that only serves the peers that [`HighWaterMarks::admit`] accepts, and none while the disk is hung.
struct GuardedSlot {
    marks: Arc<HighWaterMarks>,
    disk: Arc<DiskMonitor>,
    slot: Arc<Slot>,
}

impl GuardedSlot {
    async fn handler_for(&self, from: NodeId) -> Result<Arc<dyn RpcHandler>> {
        let handler = self.slot.get()?;
        let unavailable = |error: Error| Error::new(self.slot.kind, error.message().to_owned());
        self.disk.check().map_err(unavailable)?;
        self.marks.admit(from).await.map_err(unavailable)?;
        Ok(handler)
    }
}

#[dyn_async]
impl RpcHandler for GuardedSlot {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        self.handler_for(from).await?.handle_call(from, request).await
    }

    async fn handle_stream(&self, from: NodeId, opening: Bytes, stream: RpcStream) -> Result<()> {
        self.handler_for(from).await?.handle_stream(from, opening, stream).await
    }
}
