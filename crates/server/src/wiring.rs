//! Builds a server from its configuration.

use nix::sys::stat::Mode;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;

use atoll_adapters::site::Owner;
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_front::{Availability, FrontConfig, FrontHandle, Process, TableMetrics};
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Site as SiteDefinition, SiteEngine, Timestamp};
use atoll_node::{Environment, Node, Replicator};
use atoll_peers::disks::DiskProbe;
use atoll_ports::cluster::Cluster as _;
use atoll_ports::group::{GroupElection, GroupInfo};
use atoll_ports::scheduler;
use atoll_ports::session::STACK_BYTES;
use atoll_ports::site::{ParticipantId, Site};
use atoll_storage::Store;
use futures::future::Either;
use tokio::sync::watch;

use crate::clock::Clock;
pub use crate::components::{StartError, front, initial_password, peer_tls, sites, sql_engine, workspace};
use crate::components::{open_store, store_options};
use crate::config::ServeConfig;
use crate::gauges::{self, TransactionCounter};
use crate::memory::MemorySizes;
use crate::{cluster, disk_errors, password, process, resources, scrub};

/// The participant ID of this process's embedded sites, which commit together as a single participant.
const LOCAL_PARTICIPANT: ParticipantId = ParticipantId(0);

/// A server that accepts connections until it is shut down.
pub struct RunningServer {
    front: FrontHandle,
    backend: Backend,
    store: Arc<Store>,
    data: PathBuf,
}

/// The backend behind the listeners.
enum Backend {
    /// A standalone server.
    Standalone(Arc<Node>, Arc<DiskProbe>),
    /// A node of a cluster.
    Clustered(cluster::RunningNode),
}

impl Backend {
    fn transaction_counter(&self) -> TransactionCounter {
        match self {
            Backend::Standalone(node, _) => {
                let node = Arc::downgrade(node);
                Box::new(move || node.upgrade().map_or(0, |node| node.open_transactions()))
            }
            Backend::Clustered(member) => member.transaction_counter(),
        }
    }
}

impl RunningServer {
    /// Returns the bound address for PostgreSQL clients.
    pub fn sql_addr(&self) -> SocketAddr {
        self.front.sql_addr()
    }

    /// Returns the first bound address for HTTP clients.
    pub fn http_addr(&self) -> SocketAddr {
        self.front.http_addr()
    }

    /// Returns all bound addresses for HTTP clients.
    pub fn http_addrs(&self) -> &[SocketAddr] {
        self.front.http_addrs()
    }

    /// Returns true if this node has opened its listeners but is still waiting to join a cluster.
    pub fn is_waiting(&self) -> bool {
        matches!(&self.backend, Backend::Clustered(member) if member.is_waiting())
    }

    /// Waits until the server is no longer [waiting](Self::is_waiting) to join a cluster. Fails if it cannot start.
    pub async fn until_started(&mut self) -> Result<(), StartError> {
        if let Backend::Clustered(member) = &mut self.backend {
            let started = member.until_started().await;
            started.map_err(|error| cluster::explain_failed_start(&self.data, &self.store, error.into()))?;
        }
        Ok(())
    }

    /// Resolves when the process must shut down and start again, because of a damaged store or an error of the disk.
    pub fn restart_requested(&self) -> impl Future<Output = ()> + use<> {
        match &self.backend {
            Backend::Standalone(_, disk) => Either::Left(Standalone::restart_requested(&self.store, disk)),
            Backend::Clustered(member) => Either::Right(member.restart_requested()),
        }
    }

    /// Returns a watch on whether the server accepts statements, and if not, why.
    pub fn availability(&self) -> watch::Receiver<Availability> {
        self.front.availability()
    }

    /// Stops accepting connections, lets running statements finish, and closes the storage.
    pub async fn shutdown(self) {
        if let Backend::Clustered(member) = &self.backend {
            member.drain(self.front.drain()).await;
        }
        self.front.shutdown().await;
        // The handle keeps the SQL engine alive, which must not outlive the node.
        drop(self.front);
        match self.backend {
            Backend::Standalone(node, _) => {
                if let Err(error) = node.close().await {
                    tracing::warn!(%error, "could not close the node cleanly; no acknowledged commit is lost");
                }
            }
            Backend::Clustered(member) => member.shutdown().await,
        }
        if let Err(error) = self.store.close() {
            tracing::warn!(%error, "could not close the storage; no acknowledged commit is lost");
        }
    }
}

/// The `Environment` of a standalone server, which opens embedded and external sites. The last field is the identity of
/// the data directory.
struct StandaloneEnvironment(Arc<EmbeddedEngine>, Arc<Replicator>, u64);

impl Environment for StandaloneEnvironment {
    fn derivations(&self) -> atoll_model::derived_values::BindDerivation {
        atoll_query::row::bind_derivation
    }

    fn open(&self, site: &SiteDefinition, incarnation: u32) -> atoll_model::Result<Arc<dyn Site>> {
        if site.engine == SiteEngine::Mysql {
            // MySQL shows the connections of the previous run only by their marker. A copy of the directory has its own.
            return atoll_adapters::site::open_database(site, Some(Owner::new(ClusterId(self.2), incarnation)));
        }
        atoll_adapters::site::open(&self.0, site)
    }

    fn validate_site(&self, site: &SiteDefinition) -> atoll_model::Result<()> {
        atoll_adapters::site::check_tls_files(site)
    }

    fn directory_id(&self) -> Option<u64> {
        Some(self.2)
    }

    fn replicator(&self) -> Option<Arc<Replicator>> {
        Some(self.1.clone())
    }
}

/// The `Process` implementation of a standalone server.
struct StandaloneProcess {
    node: Arc<Node>,
    clock: Clock,
    disk: Arc<DiskProbe>,
}

#[dyn_async]
impl Process for StandaloneProcess {
    async fn status(&self) -> serde_json::Value {
        let catalog = self.node.catalog();
        serde_json::json!({
            "version": env!("CARGO_PKG_VERSION"),
            "catalog_version": catalog.version(),
            "sites": sites(&catalog),
            "tables": catalog.tables().len(),
            "transactions": self.node.open_transactions(),
        })
    }

    fn check_ready(&self) -> atoll_model::Result<()> {
        self.disk.check()
    }

    fn tables(&self, groups: &[GroupInfo]) -> Vec<TableMetrics> {
        gauges::tables(&*self.node, groups)
    }

    async fn groups(&self) -> Vec<GroupInfo> {
        self.node.views().groups().await
    }

    async fn elect_leader(&self, group: &str, policy: Option<&str>) -> atoll_model::Result<GroupElection> {
        self.node.maintenance().elect(group, policy).await
    }

    async fn timestamps(&self, count: u16) -> atoll_model::Result<Vec<Timestamp>> {
        self.clock.allocate(count).await
    }
}

/// A standalone server without its listeners.
pub(crate) struct Standalone {
    pub(crate) node: Arc<Node>,
    pub(crate) database: watch::Receiver<Availability>,
    /// The disk is measured until this is dropped.
    pub(crate) disk: Arc<DiskProbe>,
}

impl Standalone {
    pub(crate) async fn open(config: &ServeConfig, store: &Arc<Store>) -> atoll_model::Result<Standalone> {
        let embedded = crate::components::embedded_engine(store, LOCAL_PARTICIPANT, MemorySizes::of(config).columns.0)?;
        gauges::watch_segments(Arc::downgrade(&embedded));
        let directory = crate::directory::identity(&config.data);
        let engine = Arc::downgrade(&embedded);
        let environment = StandaloneEnvironment(embedded.clone(), Replicator::new(embedded, None), directory);
        let node = Node::open(Box::new(environment)).await?;
        let scrubbed = Arc::downgrade(&node);
        scrub::start(config, engine, move || scrubbed.upgrade());
        let workspace = workspace(config)?;
        node.set_spill_space(workspace.spill_space());
        let database = atoll_front::always_available(Arc::new(sql_engine(node.clone(), workspace, config)));
        let disk = Arc::new(DiskProbe::default());
        let open_transactions = Backend::Standalone(node.clone(), disk.clone()).transaction_counter();
        // An idle server leaves its disk alone.
        disk.start(store, config.data.clone(), move || open_transactions() > 0)?;
        Ok(Standalone { node, database, disk })
    }

    /// Resolves when the process must start again, because of an error of the disk.
    pub(crate) fn restart_requested(store: &Arc<Store>, disk: &Arc<DiskProbe>) -> impl Future<Output = ()> + use<> {
        disk_errors::wait_until_restart_helps(Arc::downgrade(store), disk.clone(), || false)
    }
}

/// Starts a standalone server, or a cluster node if `node_id` is set.
pub async fn start(config: &ServeConfig) -> Result<RunningServer, StartError> {
    // Files that the server creates must be private to its user.
    nix::sys::stat::umask(Mode::S_IRWXG | Mode::S_IRWXO);
    atoll_front::init_metrics();
    crate::audit::start(config).await?;
    process::watch();
    atoll_ports::cpu::set_source(crate::cpu::counters);
    let cores = std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
    scheduler::start(cores, crate::cpu::binding_quota(), STACK_BYTES)
        .map_err(|error| Error::new(ErrorKind::Io, format!("could not start the threads for bulk work: {error}")))?;
    let MemorySizes { total, queries, columns, blocks } = MemorySizes::of(config);
    tracing::info!(%total, %queries, %columns, %blocks, "memory sizes");
    resources::lock().memory_total_bytes = Some(total.0);
    crate::allocator::configure();
    // The recovery of the store already allocates much.
    crate::allocator::adapt(0, MemorySizes::of(config).budget().as_usize());
    if let Some(path) = &config.backup_key_file {
        // Otherwise a mistake would show only when this node becomes the coordinator.
        atoll_backup::KeyFile::read(path).await?;
    }
    let store = match config.node_id {
        Some(id) => cluster::open_store(config, NodeId(id), cluster::OpenOptions::of(config)).await?,
        None => open_store(config, store_options(config)).await?,
    };
    crate::reclaim::start(Arc::downgrade(&store), MemorySizes::of(config));
    let (backend, front) = match config.node_id {
        Some(id) => {
            let started = cluster::start(config, NodeId(id), store.clone()).await;
            let (member, front) =
                started.map_err(|error| cluster::explain_failed_start(&config.data, &store, error))?;
            (Backend::Clustered(member), front)
        }
        None => {
            let Standalone { node, database, disk } = Standalone::open(config, &store).await?;
            let first_password = initial_password(config)?;
            let front = front(config)?;
            let password_pending = password::set_in_background(database.clone(), first_password);
            let backend = Backend::Standalone(node.clone(), disk.clone());
            let process = Arc::new(StandaloneProcess { node, clock: Clock::new(store.clone()), disk });
            let front = atoll_front::serve(FrontConfig { password_pending, ..front }, database, process).await?;
            (backend, front)
        }
    };
    gauges::watch_store(Arc::downgrade(&store), config.data.clone(), backend.transaction_counter());
    Ok(RunningServer { front, backend, store, data: config.data.clone() })
}
