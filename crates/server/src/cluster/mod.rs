//! A cluster node: the mode of a process that has a `node_id`.
//!
//! Every node holds a replica of the consensus state, serves its embedded sites to the other nodes, accepts clients and
//! runs their transactions. One node at a time is the coordinator ([`term`]), which runs the cluster-wide tasks.
//!
//! Invariant: a coordinator acts within one epoch (the number of its term). A participant must admit that epoch, which
//! fences off earlier ones, before it accepts any change from the coordinator.

mod catch_up;
mod current;
mod environment;
mod groups;
mod healing;
mod joining;
mod links;
mod majority_errors;
mod member_sites;
mod minority;
mod participation;
mod process;
mod recovery;
mod regions;
mod releases;
mod services;
#[cfg(test)]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod simulation;
mod site_host;
mod startup;
mod statement_runtime;
mod term;
mod waiting;

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use atoll_adapters::transport::EventLoop;
use atoll_adapters::transport::detour::Detours;
use atoll_adapters::transport::distance::SimulatedDistance;
use atoll_adapters::transport::sockets::{Sockets, Tcp};
use atoll_adapters::transport::tcp::{self, RpcServer, TcpTransport};
use atoll_front::{Availability, FrontConfig, FrontHandle, Unavailable};
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_node::membership;
use atoll_peers::bootstrap::Bootstrap;
use atoll_peers::consensus::{Consensus, StoredState};
use atoll_peers::disks::DiskMonitor;
use atoll_peers::marks::HighWaterMarks;
use atoll_ports::task::{self, Task, TaskScope, spawn_essential};
use atoll_ports::transport::{Service, Transport};
use atoll_storage::Store;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use crate::components::StartError;
use crate::config::ServeConfig;
use crate::gauges::TransactionCounter;
use crate::memory::MemorySizes;
use crate::{components, disk_errors, password};
use healing::{DataDirectory, Healer};
pub(crate) use healing::{OpenOptions, explain_failed_start, open_store};
use process::ThisNode;
use services::Services;
use site_host::participant;
use startup::Startup;
use statement_runtime::Runtimes;

impl RunningNode {
    /// Returns a function that counts this node's open transactions in the current term.
    pub fn transaction_counter(&self) -> TransactionCounter {
        let process = Arc::downgrade(&self.process);
        Box::new(move || {
            let current = process.upgrade().and_then(|process| process.current());
            current.map_or(0, |current| current.node().open_transactions())
        })
    }
}

/// A running node.
pub struct RunningNode {
    rpc_server: RpcServer,
    process: Arc<ThisNode>,
    startup_task: Task<()>,
    /// The task that watches the store.
    healer_task: Task<()>,
    /// Becomes true when the process must start again, because of a damaged store or an error of the disk.
    must_restart: watch::Receiver<bool>,
    /// Receives the outcome of the startup. `None` once it has been received.
    startup_result: Option<oneshot::Receiver<Result<()>>>,
    /// True if the stored catalog had a role with a password when the node started.
    had_password: bool,
    /// The thread that serves requests from other nodes. Dropped last.
    _event_loop: Option<EventLoop>,
}

/// A receiver for the database on which sessions are opened, or for the reason why it is unavailable.
type AvailabilityWatch = watch::Receiver<Availability>;

/// Starts a node. Opens its client listeners as soon as the node has started or can report what it is waiting for.
pub async fn start(
    config: &ServeConfig,
    me: NodeId,
    store: Arc<Store>,
) -> Result<(RunningNode, FrontHandle), StartError> {
    let initial_password = components::initial_password(config)?;
    let runtimes = Runtimes::start()?;
    let statements = TaskScope::on(runtimes.statements.clone());
    let (mut member, availability) = start_without_listeners(config, me, store, sockets(config)?, runtimes).await?;
    tokio::select! {
        biased;
        started = member.until_started() => started?,
        () = wait_for_unavailable_reason(availability.clone()) => {}
    }
    // Check for a password before the node has rejoined, so that remote clients are admitted even if it cannot rejoin.
    let has_initial_password = match member.process.terms.get() {
        Some(terms) => admits_remote_clients(|key| terms.consensus.value(key)),
        // Health probes must reach a waiting node. No client can log in until the password is set.
        None => member.had_password || initial_password.is_some(),
    };
    let password_pending = password::set_in_background(availability.clone(), initial_password);
    let front = FrontConfig { has_password: has_initial_password, password_pending, ..components::front(config)? };
    let listeners = statements.spawn(atoll_front::serve(front, availability, member.process.clone()));
    let front = listeners.await.map_err(task::TaskError::into_error)??;
    Ok((member, front))
}

/// Returns the network that connects the nodes.
fn sockets(config: &ServeConfig) -> Result<Arc<dyn Sockets>> {
    let Some(path) = &config.simulated_network else { return Ok(Arc::new(Tcp)) };
    let invalid = |reason: String| {
        let message = format!("could not simulate the network of \"{}\": {reason}", path.display());
        Error::new(ErrorKind::InvalidParameterValue, message)
    };
    let address = config.cluster.advertised().parse::<SocketAddr>();
    let address = address.map_err(|_| invalid("this node must advertise an IP address".to_owned()))?;
    let network = SimulatedDistance::open(Arc::new(Tcp), address, path.clone());
    let network = network.map_err(|error| invalid(error.to_string()))?;
    tracing::warn!("the network between regions is simulated");
    Ok(Arc::new(network))
}

/// Waits until the node has a reason to reject clients immediately, or has failed.
async fn wait_for_unavailable_reason(mut availability: AvailabilityWatch) {
    let _ = availability.wait_for(|state| matches!(state, Err(Unavailable::Indefinite(_)))).await;
}

/// Rejects an unspecified advertised address, such as `0.0.0.0:7433`, if the node is about to join a cluster. Otherwise
/// only logs a warning, because a single-node cluster works with such an address.
fn check_advertised(config: &ServeConfig, is_member: bool) -> Result<()> {
    let address = config.cluster.advertised();
    if !address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified()) {
        return Ok(());
    }
    let message = format!("other nodes cannot reach this node at {address}");
    let hint = "Set --cluster-advertise to this node's host name and port.";
    if !is_member && (config.spare || !config.join.is_empty()) {
        return Err(Error::new(ErrorKind::InvalidParameterValue, message).hint(hint));
    }
    tracing::warn!(hint, "{message}");
    Ok(())
}

/// Returns true if the catalog that `value` reads from the consensus state has a password or host rules.
fn admits_remote_clients(value: impl Fn(&[u8]) -> Option<Vec<u8>>) -> bool {
    let catalog = membership::catalog(value).ok().flatten();
    catalog.is_some_and(|catalog| catalog.roles().has_password() || catalog.has_host_rules())
}

/// Starts a node without its client listeners, and returns once it listens for other nodes.
async fn start_without_listeners(
    config: &ServeConfig,
    me: NodeId,
    store: Arc<Store>,
    sockets: Arc<dyn Sockets>,
    runtimes: Runtimes,
) -> Result<(RunningNode, AvailabilityWatch), StartError> {
    let address = config.cluster.advertised();
    let listen_address =
        config.cluster.addr.resolve().map_err(|reason| Error::new(ErrorKind::InvalidParameterValue, reason))?;
    let tls = components::peer_tls(config)?;
    let Runtimes { statements, background, event_loop } = runtimes;
    let event_loop_handle = event_loop.as_ref().map(|event_loop| event_loop.handle().clone());
    let create_engine = || components::embedded_engine(&store, participant(me), MemorySizes::of(config).columns.0);
    let engine = statement_runtime::create_on(&statements, create_engine)?;
    crate::gauges::watch_segments(Arc::downgrade(&engine));
    let options = tcp::Options {
        tls,
        sockets,
        event_loop: event_loop_handle.clone(),
        compress: config.cluster.compress,
        ..tcp::Options::new(me, address.clone())
    };
    let direct = Arc::new(TcpTransport::new(options.clone()));
    let detours = Detours::new(direct.clone());
    let transport: Arc<dyn Transport> = Arc::new(detours.clone());
    let stored = StoredState::read(&store).await?;
    let stage = stored.upgrade_stage();
    let marks = HighWaterMarks::open(me, &store, &stored, stage, transport.clone(), config.join.clone())?;
    let services = Services::new();
    let disk = Arc::new(DiskMonitor::default());
    disk.probe().start_on_node(&store, config.data.clone())?;
    let process = Arc::new(ThisNode { me, marks: marks.clone(), terms: OnceLock::new() });
    let scrubbed = Arc::downgrade(&process);
    crate::scrub::start(config, Arc::downgrade(&engine), move || Some(scrubbed.upgrade()?.current()?.node()));
    let this_node = Arc::downgrade(&process);
    let needs_password = config.password_file.is_some();
    let is_ready = move || this_node.upgrade().is_some_and(|node| node.is_set_up(needs_password));
    let bootstrap =
        Bootstrap::new(me, address.clone(), config.join.clone(), transport.clone(), marks.clone(), is_ready);
    let handlers = services.handlers(&marks, &disk).with(Service::Bootstrap, bootstrap.clone());
    let disconnect_signal = options.disconnect_signal.clone();
    let relay = detours.handler(handlers.clone(), move |node| disconnect_signal.disconnect(node));
    let rpc_server = tcp::listen(listen_address, handlers.with(Service::Detours, relay), options).await?;
    check_advertised(config, stored.cluster().is_some())?;
    let marks_handle = marks.clone();
    rpc_server.reject_requests_for(move |to| {
        marks_handle.roster().addresses.iter().any(|(node, node_address)| *node != me && node_address == to)
    });
    let set_listener = rpc_server.cluster_setter();
    let set_cluster = Box::new(move |cluster| {
        direct.set_cluster(cluster);
        set_listener(cluster);
    });
    marks.cluster().inspect(|cluster| set_cluster(*cluster));

    let had_password = admits_remote_clients(|key| stored.value(key));
    let (availability, availability_watch) = watch::channel(Err(term::no_coordinator()));
    let (request_restart, must_restart) = watch::channel(false);
    let directory = DataDirectory::new(&config.data);
    let consensus = Arc::new(OnceLock::<Arc<Consensus>>::new());
    let watched = consensus.clone();
    let has_replica_failed = move || watched.get().is_some_and(|consensus| consensus.has_failed());
    let disk_recovered =
        disk_errors::wait_until_restart_helps(Arc::downgrade(&store), disk.probe().clone(), has_replica_failed);
    let healer = Healer { directory, store, process: process.clone(), transport: transport.clone() };
    let request_reset = request_restart.clone();
    let healer_task = spawn_essential(async move {
        tokio::select! {
            biased;
            () = healer.run() => {}
            () = disk_recovered => {}
        }
        request_reset.send_replace(true);
    });
    let startup = Startup {
        config: config.clone(),
        me,
        address,
        engine,
        transport,
        services,
        marks,
        disk,
        bootstrap,
        set_cluster,
        process: process.clone(),
        availability,
        statements,
        background,
        event_loop: event_loop_handle.unwrap_or_else(Handle::current),
        consensus,
        started_at: tokio::time::Instant::now(),
        request_restart,
    };
    let (started, outcome) = oneshot::channel();
    let startup_task = task::spawn(startup.run(stored, started));
    Ok((
        RunningNode {
            rpc_server,
            process,
            startup_task,
            healer_task,
            must_restart,
            startup_result: Some(outcome),
            had_password,
            _event_loop: event_loop,
        },
        availability_watch,
    ))
}

impl RunningNode {
    /// True until [`RunningNode::until_started`] has returned.
    pub fn is_waiting(&self) -> bool {
        self.startup_result.is_some()
    }

    /// Waits until the node is a member of a cluster, or must wait for other members to check its store. The call is
    /// safe to cancel. After an error, the process must exit.
    pub async fn until_started(&mut self) -> Result<()> {
        let Some(started) = &mut self.startup_result else { return Ok(()) };
        let outcome = started.await;
        self.startup_result = None;
        outcome.map_err(|_| Error::panicked("node startup task panicked"))?
    }

    /// Resolves when the process must start again, because of damage or an error of the disk.
    pub fn restart_requested(&self) -> impl Future<Output = ()> + use<> {
        let mut must_restart = self.must_restart.clone();
        async move {
            if must_restart.wait_for(|must_restart| *must_restart).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Hands this node's replica groups and the coordinator role to other nodes. `clients` lets the open transactions
    /// finish meanwhile.
    pub async fn drain(&self, clients: impl Future<Output = ()>) {
        self.healer_task.abort();
        let Some(terms) = self.process.terms.get() else { return };
        terms.is_shutting_down.store(true, Ordering::Relaxed);
        let node = terms.sessions.lock().as_ref().map(|(current, _)| current.node());
        let groups = async {
            if let Some(node) = node {
                node.hand_over_groups(terms.config.shutdown_grace.0).await;
            }
        };
        tokio::join!(clients, groups);
        // This comes last, because groups cannot move while the coordinator changes.
        terms.coordination.resign().await;
    }

    /// Leaves the cluster gracefully and stops the node.
    pub async fn shutdown(self) {
        let terms = self.process.terms.get();
        if let Some(terms) = terms {
            terms.timestamps.resign();
            terms.leave().await;
        }
        self.startup_task.abort();
        if let Some(terms) = terms {
            terms.abandon();
            terms.consensus.resign().await;
            terms.members.leave().await;
            if let Err(error) = terms.run.end(terms.engine.store()).await {
                tracing::warn!(%error, "could not record clean shutdown; this incarnation will be treated as crashed");
            }
            terms.consensus.close().await;
        }
        self.process.marks.stop().await;
        self.rpc_server.shutdown().await;
    }
}
