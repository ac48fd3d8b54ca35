//! A simulated node: the lifecycle of a server process as in `atoll serve`, without client listeners.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_adapters::transport::EventLoop;
use atoll_model::{DefaultReplication, ErrorKind, NodeId};
use atoll_storage::{Store, StoreOptions};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::client::Client;
use super::operator;
use super::world::{self, World};
use crate::cluster::process::ThisNode;
use crate::cluster::statement_runtime::Runtimes;
use crate::cluster::{self, AvailabilityWatch, OpenOptions, RunningNode};
use crate::components::{self, StartError};
use crate::config::{ClusterConfig, ServeConfig};
use crate::memory::MemorySizes;
use crate::reclaim;
use crate::units::{ByteSize, Span};
use crate::wiring::Standalone;

/// The number of nodes in the simulations with a fixed scenario. Nodes are numbered from 1.
pub const NODES: u16 = 3;

/// The time for which clients continue after a shutdown has begun.
const DRAIN_TIME: Duration = Duration::from_millis(500);
/// The time after which a process exits without completing its shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The stop signal of each node's latest process.
static STOP_SIGNALS: Mutex<BTreeMap<u16, Arc<Notify>>> = Mutex::new(BTreeMap::new());

/// The nodes whose latest process has begun to shut down.
static STOPPING_NODES: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Returns a node's data directory. The path is relative, so that it is the same in every run.
pub fn directory(node: u16) -> PathBuf {
    format!("node{node}").into()
}

#[derive(Clone)]
pub struct NodeOptions {
    pub config: ServeConfig,
    pub store: StoreOptions,
    /// True if a thread of its own serves the requests of other nodes, as in a real process.
    pub has_event_loop: bool,
}

impl NodeOptions {
    /// Returns the options of a node in the cluster that node 1 founds.
    pub fn member(node: u16) -> NodeOptions {
        let standalone = NodeOptions::standalone();
        let config = ServeConfig {
            data: directory(node),
            node_id: Some(node),
            default_replication: DefaultReplication::None,
            join: if node == 1 { vec![] } else { vec![world::address(1).to_string()] },
            cluster: ClusterConfig { addr: world::address(node).into(), ..ClusterConfig::default() },
            ..standalone.config
        };
        NodeOptions { config, ..standalone }
    }

    /// Returns the options of a standalone server on the machine of node 1.
    pub fn standalone() -> NodeOptions {
        let config = ServeConfig { data: directory(1), lock_timeout: Span::seconds(5), ..ServeConfig::default() };
        // With several workers, the first one spins.
        let store = StoreOptions { workers: 1, ..StoreOptions::default() };
        NodeOptions { config: config.with_memory_sizes(), store, has_event_loop: false }
    }
}

/// What the clients of a process can reach.
#[derive(Clone)]
pub struct NodeHandle {
    pub node: u16,
    pub availability: AvailabilityWatch,
    pub store: Weak<Store>,
    /// Empty on a standalone server.
    pub process: Weak<ThisNode>,
}

impl NodeHandle {
    pub fn client(&self) -> Client {
        Client::new(self.availability.clone())
    }
}

/// Starts one process. It ends when the node exits by itself, but not when `clients` ends. The clients begin once the
/// node has started, and are dropped during its shutdown.
pub fn start<F: Future<Output = ()> + 'static>(
    world: &mut World,
    node: u16,
    options: NodeOptions,
    clients: impl FnOnce(NodeHandle) -> F + Send + 'static,
) {
    let stop = Arc::new(Notify::new());
    STOP_SIGNALS.lock().insert(node, stop.clone());
    STOPPING_NODES.lock().remove(&node);
    world.start(node, move || run(node, options, stop, Box::new(move |handle| clients(handle).boxed_local())));
}

/// Makes the node's process drain and shut down, like SIGTERM.
pub fn request_shutdown(node: u16) {
    if let Some(stop) = STOP_SIGNALS.lock().get(&node) {
        stop.notify_one();
    }
}

/// Returns true if the node's latest process has begun to shut down, for whatever reason.
pub fn is_stopping(node: u16) -> bool {
    STOPPING_NODES.lock().contains(&node)
}

type Clients = LocalBoxFuture<'static, ()>;

async fn run(node: u16, options: NodeOptions, stop: Arc<Notify>, clients: Box<dyn FnOnce(NodeHandle) -> Clients>) {
    let data = &options.config.data;
    let started = tokio::select! {
        biased;
        started = Box::pin(Server::start(node, &options)) => started,
        () = stop.notified() => return,
        () = operator::wait_for_stuck_start() => return operator::clear_damage(data),
    };
    let server = match started {
        Ok(server) => server,
        Err(error) => return handle_failed_start(data, &error),
    };
    let mut clients = clients(server.handle(node)).then(|()| pending::<()>()).boxed_local();
    let stays_damaged = tokio::select! {
        biased;
        () = stop.notified() => false,
        () = server.restart_requested() => false,
        () = operator::wait_for_lasting_damage(node, &server.store) => true,
        () = &mut clients => false,
    };
    tracing::info!(node, stays_damaged, "stopping");
    STOPPING_NODES.lock().insert(node);
    if timeout(SHUTDOWN_TIMEOUT, Box::pin(server.shutdown(clients))).await.is_err() {
        tracing::info!(node, "exiting before the shutdown is complete");
    }
    if stays_damaged {
        operator::clear_damage(data);
    }
}

fn handle_failed_start(data: &Path, error: &StartError) {
    tracing::info!("could not start node: {error}");
    match error {
        StartError::Damaged(_) => operator::report_damage(),
        StartError::Engine(error) if error.kind() == ErrorKind::DataCorrupted => {
            operator::report_damage();
            operator::clear_damage(data);
        }
        _ => {}
    }
}

/// The counterpart of [`RunningServer`](crate::wiring::RunningServer).
struct Server {
    backend: Backend,
    store: Arc<Store>,
}

enum Backend {
    Standalone(Standalone),
    Clustered(RunningNode, AvailabilityWatch),
}

impl Server {
    async fn start(node: u16, options: &NodeOptions) -> Result<Server, StartError> {
        let config = &options.config;
        let Some(me) = config.node_id.map(NodeId) else {
            let store = components::open_store(config, options.store.clone()).await?;
            start_reclaiming(config, &store);
            return Ok(Server { backend: Backend::Standalone(Standalone::open(config, &store).await?), store });
        };
        let opening = OpenOptions { store: options.store.clone(), sockets: world::sockets(node), has_listeners: false };
        let store = cluster::open_store(config, me, opening).await?;
        if config.data.join("damaged").exists() {
            operator::report_damage();
        }
        start_reclaiming(config, &store);
        let joining = async {
            let sockets = world::sockets(node);
            let started = cluster::start_without_listeners(config, me, store.clone(), sockets, runtimes(options));
            let (mut member, availability) = started.await?;
            member.until_started().await?;
            Ok::<_, StartError>(Backend::Clustered(member, availability))
        };
        let backend = joining.await.map_err(|error| cluster::explain_failed_start(&config.data, &store, error))?;
        Ok(Server { backend, store })
    }

    fn handle(&self, node: u16) -> NodeHandle {
        let (availability, process) = match &self.backend {
            Backend::Standalone(standalone) => (standalone.database.clone(), Weak::new()),
            Backend::Clustered(member, availability) => (availability.clone(), Arc::downgrade(&member.process)),
        };
        NodeHandle { node, availability, store: Arc::downgrade(&self.store), process }
    }

    async fn restart_requested(&self) {
        match &self.backend {
            Backend::Standalone(standalone) => Standalone::restart_requested(&self.store, &standalone.disk).await,
            Backend::Clustered(member, _) => member.restart_requested().await,
        }
    }

    async fn shutdown(self, clients: Clients) {
        let drained = timeout(DRAIN_TIME, clients).map(drop);
        match self.backend {
            Backend::Standalone(Standalone { node, database, disk }) => {
                drained.await;
                drop((database, disk));
                if let Err(error) = node.close().await {
                    tracing::info!(%error, "could not close the node cleanly");
                }
            }
            Backend::Clustered(member, availability) => {
                member.drain(drained).await;
                drop(availability);
                member.shutdown().await;
            }
        }
        if let Err(error) = self.store.close() {
            tracing::info!(%error, "could not close the storage");
        }
    }
}

fn start_reclaiming(config: &ServeConfig, store: &Arc<Store>) {
    // All nodes share one budget, and a killed process never returns its part.
    let total = ByteSize::mib(64 << 10);
    reclaim::start(Arc::downgrade(store), MemorySizes { total, ..MemorySizes::of(config) });
}

/// The runtimes have no I/O driver, which would block the whole simulation.
fn runtimes(options: &NodeOptions) -> Runtimes {
    let start_event_loop = || {
        let runtime = Builder::new_current_thread().enable_time().build();
        runtime.and_then(|runtime| EventLoop::drive("atoll-nodes", runtime)).expect("a simulated thread should start")
    };
    let event_loop = options.has_event_loop.then(start_event_loop);
    Runtimes { statements: Handle::current(), background: Handle::current(), event_loop }
}
