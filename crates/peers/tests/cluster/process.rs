//! A simulated node process that can be killed or paused as a whole.

use atoll_adapters::transport::memory::Network;
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, NodeId};
use atoll_peers::membership::{Identity, IncarnationRecord, Members};
use atoll_ports::transport::{RpcHandler, RpcHandlers, Service, Transport};
use atoll_protocol::membership::Options;
use atoll_storage::{Store, StoreOptions};
use bytes::Bytes;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};

pub const CLUSTER: ClusterId = ClusterId(7);

/// One incarnation of a node. Dropping it kills the node.
pub struct Process {
    network: Network,
    pub node: NodeId,
    pub members: Arc<Members>,
    pub transport: Arc<dyn Transport>,
    pub store: Arc<Store>,
    handlers: RpcHandlers,
    runtime: Option<Runtime>,
}

pub fn address(node: u16) -> String {
    format!("n{node}:1")
}

impl Process {
    /// Starts a node from its data directory, with node 1 as its seed.
    pub fn start(network: &Network, node: u16, dir: &Path) -> Result<Process, Error> {
        Self::start_in(CLUSTER, network, node, dir)
    }

    pub fn start_in(cluster: ClusterId, network: &Network, node: u16, dir: &Path) -> Result<Process, Error> {
        // Use one worker thread, so that blocking it pauses the whole process.
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|error| Error::internal(error.to_string()))?;
        let store = Arc::new(Store::open(dir.join(node.to_string()), StoreOptions::default())?);
        let record = runtime.block_on(IncarnationRecord::begin(&store, None))?;
        let identity = Identity { cluster, node: NodeId(node), incarnation_record: record, address: address(node) };
        let transport = network.transport(NodeId(node), &address(node));
        let options = Options::new(Duration::from_millis(250), Duration::from_secs(1));
        let options = options.map_err(|error| Error::internal(error.to_string()))?;
        let members = {
            let _runtime_guard = runtime.enter();
            Members::begin(options, transport.clone(), identity, [address(1)])
        };
        let mut process = Process {
            network: network.clone(),
            node: NodeId(node),
            members: members.clone(),
            transport,
            store,
            handlers: RpcHandlers::default(),
            runtime: Some(runtime),
        };
        process.register_handler(Service::Membership, members);
        Ok(process)
    }

    /// Registers the handler for a service.
    pub fn register_handler(&mut self, service: Service, handler: Arc<dyn RpcHandler>) {
        let bound_handler = RuntimeBoundHandler { process: self.handle(), handler };
        self.handlers = std::mem::take(&mut self.handlers).with(service, Arc::new(bound_handler));
        self.network.listen(&address(self.node.0), self.handlers.clone());
    }

    pub fn handle(&self) -> Handle {
        self.runtime.as_ref().expect("the runtime exists until the process is dropped").handle().clone()
    }

    /// Pauses the process until the returned sender is dropped.
    pub fn pause(&self) -> Result<mpsc::Sender<()>, mpsc::RecvError> {
        let (resume, stopped) = mpsc::channel::<()>();
        let (sender, is_stopped) = mpsc::channel();
        self.handle().spawn(async move {
            let _ = sender.send(());
            let _ = stopped.recv();
        });
        is_stopped.recv()?;
        Ok(resume)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.network.kill(&address(self.node.0));
        if let Some(runtime) = self.runtime.take() {
            // This ends all tasks, and with them the last references to the store.
            runtime.shutdown_timeout(Duration::from_secs(10));
        }
    }
}

/// Runs a handler on the node's own runtime, which may be paused.
struct RuntimeBoundHandler {
    process: Handle,
    handler: Arc<dyn RpcHandler>,
}

#[dyn_async]
impl RpcHandler for RuntimeBoundHandler {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes, Error> {
        let handler = self.handler.clone();
        let response = self.process.spawn(async move { handler.handle_call(from, request).await });
        response.await.unwrap_or_else(|_| Err(Error::internal("the process has exited")))
    }
}
