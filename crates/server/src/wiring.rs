//! Builds a server from its configuration. This is the only module that names concrete backends.

use nix::sys::stat::Mode;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use atoll_adapters::services::Clients;
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::transport::tcp::PeerTls;
use atoll_front::{Availability, FrontConfig, FrontHandle, Limits, Process, TableMetrics, Tls};
use atoll_macros::dyn_async;
use atoll_model::{Catalog, Error, NodeId, Site as SiteDefinition, Table, Timestamp};
use atoll_node::{Environment, Node, Replicator};
use atoll_peers::disks::DiskProbe;
use atoll_ports::cluster::Cluster;
use atoll_ports::group::{GroupElection, GroupInfo};
use atoll_ports::site::{ParticipantId, Site};
use atoll_query::{Workspace, WorkspaceOptions};
use atoll_session::{EngineOptions, SqlEngine};
use atoll_storage::{SegmentOptions, Store, StoreOptions};
use tokio::sync::watch;

use crate::clock::Clock;
use crate::config::ServeConfig;
use crate::gauges::{self, TransactionCounter};
use crate::memory::MemorySizes;
use crate::{cluster, password, process, reload, resources};

/// The participant ID of this process's embedded sites, which commit together as a single participant.
const LOCAL_PARTICIPANT: ParticipantId = ParticipantId(0);

/// An error in starting a server.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An error from the storage, the catalog or the listeners.
    #[error("{}{}", .0.message(), .0.hint_text().map(|h| format!("\nHINT: {h}")).unwrap_or_default())]
    Engine(#[from] Error),
    /// An error in a certificate, key or password file.
    #[error("{path}: {source}")]
    File {
        /// The file.
        path: String,
        /// The underlying error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// A server that accepts connections until it is shut down.
pub struct RunningServer {
    front: FrontHandle,
    backend: Backend,
    store: Arc<Store>,
}

/// The backend behind the listeners.
enum Backend {
    /// A standalone server.
    Standalone(Arc<Node>),
    /// A node of a cluster.
    Clustered(cluster::RunningNode),
}

impl Backend {
    fn transaction_counter(&self) -> TransactionCounter {
        match self {
            Backend::Standalone(node) => {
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
            member.until_started().await?;
        }
        Ok(())
    }

    /// Returns a watch on whether the server accepts statements, and if not, why.
    pub fn availability(&self) -> watch::Receiver<Availability> {
        self.front.availability()
    }

    /// Stops accepting connections, lets running statements finish, and closes the storage.
    pub async fn shutdown(self) {
        if let Backend::Clustered(member) = &self.backend {
            member.drain(&self.front).await;
        }
        self.front.shutdown().await;
        // The handle keeps the SQL engine alive, which must not outlive the node.
        drop(self.front);
        match self.backend {
            Backend::Standalone(node) => {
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
    fn open(&self, site: &SiteDefinition, _incarnation: u32) -> atoll_model::Result<Arc<dyn Site>> {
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

/// Returns the `sites` section of `/status`.
pub fn sites(catalog: &Catalog) -> Vec<serde_json::Value> {
    let to_json = |site: &Arc<SiteDefinition>| {
        let has_replicas = |table: &&Arc<Table>| table.fragments.iter().any(|f| f.replicas.contains(&site.id));
        let fragments = catalog.tables.values().flat_map(|table| &table.fragments);
        serde_json::json!({
            "name": site.name,
            "engine": site.engine.name(),
            "node": site.node(),
            "tables": catalog.tables.values().filter(has_replicas).count(),
            "fragments": fragments.filter(|f| f.replicas.contains(&site.id)).count(),
        })
    };
    catalog.sites.values().chain(catalog.services.values()).map(to_json).collect()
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
            "catalog_version": catalog.version,
            "sites": sites(&catalog),
            "tables": catalog.tables.len(),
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

/// Starts a standalone server, or a cluster node if `node_id` is set.
pub async fn start(config: &ServeConfig) -> Result<RunningServer, StartError> {
    // Files that the server creates must be private to its user.
    nix::sys::stat::umask(Mode::S_IRWXG | Mode::S_IRWXO);
    atoll_front::init_metrics();
    process::watch();
    atoll_ports::cpu::set_source(crate::cpu::counters);
    let MemorySizes { total, queries, columns, blocks } = MemorySizes::of(config);
    tracing::info!(%total, %queries, %columns, %blocks, "memory sizes");
    resources::lock().memory_total_bytes = Some(total.0);
    if let Some(path) = &config.backup_key_file {
        // Otherwise a mistake would show only when this node becomes the coordinator.
        atoll_backup::KeyFile::read(path).await?;
    }
    let store = open_store(config).await?;
    crate::reclaim::start(Arc::downgrade(&store), MemorySizes::of(config));
    let (backend, front) = match config.node_id {
        Some(id) => {
            let (member, front) = cluster::start(config, NodeId(id), store.clone()).await?;
            (Backend::Clustered(member), front)
        }
        None => {
            let embedded = EmbeddedEngine::new(store.clone(), LOCAL_PARTICIPANT, columns.0)?;
            gauges::watch_segments(Arc::downgrade(&embedded));
            let directory = crate::directory::identity(&config.data);
            let environment = StandaloneEnvironment(embedded.clone(), Replicator::new(embedded, None), directory);
            let node = Node::open(Box::new(environment)).await?;
            let database =
                atoll_front::always_available(Arc::new(sql_engine(node.clone(), workspace(config)?, config)));
            let (first_password, front) = (initial_password(config)?, front(config)?);
            let password_pending = password::set_in_background(database.clone(), first_password);
            let (backend, disk) = (Backend::Standalone(node.clone()), Arc::new(DiskProbe::default()));
            let open_transactions = backend.transaction_counter();
            // An idle server leaves its disk alone.
            disk.start(&store, config.data.clone(), move || open_transactions() > 0)?;
            let process = Arc::new(StandaloneProcess { node, clock: Clock::new(store.clone()), disk });
            let front = atoll_front::serve(FrontConfig { password_pending, ..front }, database, process).await?;
            (backend, front)
        }
    };
    gauges::watch_store(Arc::downgrade(&store), config.data.clone(), backend.transaction_counter());
    Ok(RunningServer { front, backend, store })
}

/// Returns true if tests want small tables to be treated like large ones.
fn uses_tiny_segments() -> bool {
    std::env::var_os("ATOLL_TEST_TINY_SEGMENTS").is_some()
}

async fn open_store(config: &ServeConfig) -> Result<Arc<Store>, StartError> {
    let options = StoreOptions {
        cache_bytes: MemorySizes::of(config).blocks.0,
        memtable_bytes: (config.cache.write_buffer.0 / 2).max(1 << 20),
        transaction_bytes: usize::try_from(config.cache.transaction.0).unwrap_or(usize::MAX),
        segments: if uses_tiny_segments() { SegmentOptions::tiny() } else { SegmentOptions::default() },
        ..StoreOptions::default()
    };
    let data = config.data.clone();
    let store = tokio::task::spawn_blocking(move || Store::open(data, options))
        .await
        .map_err(|e| Error::internal(format!("could not open the store: {e}")))??;
    Ok(Arc::new(store))
}

/// Creates this process's query workspace: the memory limit and spill directory that its queries share.
pub fn workspace(config: &ServeConfig) -> atoll_model::Result<Workspace> {
    Workspace::new(WorkspaceOptions {
        memory_limit: MemorySizes::of(config).queries.as_usize(),
        spill_dir: Some(config.spill_dir()),
        spill_size: config.limits.spill_size.0,
        always_parallel: uses_tiny_segments(),
        ..WorkspaceOptions::default()
    })
}

/// Creates the SQL engine for a node, and starts its background jobs.
pub fn sql_engine(node: Arc<dyn Cluster>, workspace: Workspace, config: &ServeConfig) -> SqlEngine {
    let options = EngineOptions {
        lock_timeout: config.lock_timeout.0,
        synchronous_commit: config.synchronous_commit,
        max_connections: config.limits.connections,
        plan_cache_size: config.cache.plans,
        statistics: config.statistics,
        backup_key_file: config.backup_key_file.clone(),
        resources: resources::latest,
        result_cache_bytes: config.cache.answers.0,
    };
    let services = Clients::new(config.data.join("blobs"));
    let engine = SqlEngine::with_services(node, workspace, options, Some(Arc::new(services)));
    engine.start_background_jobs();
    engine
}

/// Returns the configuration of the listeners.
pub fn front(config: &ServeConfig) -> Result<FrontConfig, StartError> {
    Ok(FrontConfig {
        sql_addr: config.sql_addr,
        http_addrs: config.http_addr.all().to_vec(),
        cors_origins: config.cors_origins.clone(),
        tls: tls(config)?,
        requires_tls: config.tls.required,
        node_id: config.node_id,
        limits: Limits {
            max_connections: config.limits.connections,
            max_message_bytes: config.limits.message_size.as_usize(),
            shutdown_grace: config.shutdown_grace.0,
            ..Limits::default()
        },
        ..FrontConfig::default()
    })
}

/// Returns the initial password for the user `atoll`, if `password_file` is set.
pub fn initial_password(config: &ServeConfig) -> Result<Option<String>, StartError> {
    let Some(path) = &config.password_file else { return Ok(None) };
    password::parse_password_file(&read(path)?)
        .map(Some)
        .map_err(|e| StartError::File { path: path.display().to_string(), source: e.message().into() })
}

/// Returns this node's TLS identity for connections between nodes, if certificates are configured.
pub fn peer_tls(config: &ServeConfig) -> Result<Option<PeerTls>, StartError> {
    let cluster = &config.cluster;
    let (Some(ca), Some(cert), Some(key)) = (&cluster.ca, &cluster.cert, &cluster.key) else { return Ok(None) };
    let contents = [read(ca)?, read(cert)?, read(key)?];
    let tls = PeerTls::from_pem(&contents[0], &contents[1], &contents[2])?;
    if let Some(node) = config.node_id.map(NodeId) {
        let (files, shared) = ([ca.clone(), cert.clone(), key.clone()], tls.clone());
        reload::watch("other nodes", files, contents, move |[ca, cert, key]| shared.reload(node, ca, cert, key));
    }
    Ok(Some(tls))
}

fn read(path: &Path) -> Result<Vec<u8>, StartError> {
    std::fs::read(path).map_err(|e| StartError::File { path: path.display().to_string(), source: Box::new(e) })
}

fn tls(config: &ServeConfig) -> Result<Option<Tls>, StartError> {
    let (Some(cert), Some(key)) = (&config.tls.cert, &config.tls.key) else { return Ok(None) };
    let contents = [read(cert)?, read(key)?];
    let tls = Tls::from_pem(&contents[0], &contents[1])
        .map_err(|e| StartError::File { path: cert.display().to_string(), source: Box::new(e) })?;
    let shared = tls.clone();
    reload::watch("clients", [cert.clone(), key.clone()], contents, move |[cert, key]| shared.reload(cert, key));
    Ok(Some(tls))
}
