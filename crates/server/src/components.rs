//! Builds the components that a standalone server and a node of a cluster both need.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_adapters::identity::Providers;
use atoll_adapters::services::Clients;
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::transport::tcp::PeerTls;
use atoll_front::{FrontConfig, Limits, Tls};
use atoll_model::{Catalog, Error, NodeId, ParticipantId, Site as SiteDefinition, Table};
use atoll_ports::cluster::Cluster;
use atoll_ports::task::join_error;
use atoll_query::{Workspace, WorkspaceOptions};
use atoll_session::{EngineOptions, SqlEngine};
use atoll_storage::{SegmentOptions, Store, StoreOptions};

use crate::config::ServeConfig;
use crate::memory::{MemorySizes, connection_limit};
use crate::{password, reload, resources};

/// An error in starting a server.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An error from the storage, the catalog or the listeners.
    #[error("{}{}", .0.message(), .0.hint_text().map(|h| format!("\nHINT: {h}")).unwrap_or_default())]
    Engine(#[from] Error),
    /// The node has opened its store, but cannot start with it. The process must start again to rebuild the node.
    #[error("{0}")]
    Damaged(Error),
    /// An error in a certificate, key or password file.
    #[error("{path}: {source}")]
    File {
        /// The file.
        path: String,
        /// The underlying error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// Returns the `sites` section of `/status`.
pub fn sites(catalog: &Catalog) -> Vec<serde_json::Value> {
    let to_json = |site: &Arc<SiteDefinition>| {
        let has_replicas = |table: &&Arc<Table>| table.fragments.iter().any(|f| f.replicas.contains(&site.id));
        let fragments = catalog.tables().values().flat_map(|table| &table.fragments);
        serde_json::json!({
            "name": site.name,
            "engine": site.engine.name(),
            "node": site.node(),
            "tables": catalog.tables().values().filter(has_replicas).count(),
            "fragments": fragments.filter(|f| f.replicas.contains(&site.id)).count(),
        })
    };
    catalog.sites().values().chain(catalog.services().values()).map(to_json).collect()
}

/// Returns true if tests want small tables to be treated like large ones.
fn uses_tiny_segments() -> bool {
    std::env::var_os("ATOLL_TEST_TINY_SEGMENTS").is_some()
}

/// Creates the engine of a store's embedded sites. `column_cache` is the size of its cache for segments.
pub(crate) fn embedded_engine(
    store: &Arc<Store>,
    participant: ParticipantId,
    column_cache: u64,
) -> Result<Arc<EmbeddedEngine>, Error> {
    EmbeddedEngine::deriving(store.clone(), participant, column_cache, atoll_query::row::bind_derivation)
}

pub(crate) fn store_options(config: &ServeConfig) -> StoreOptions {
    let sizes = MemorySizes::of(config);
    let defaults = StoreOptions::default();
    let memtable_bytes = (config.cache.write_buffer.0 / 2).max(1 << 20);
    StoreOptions {
        cache_bytes: sizes.blocks.0,
        group_bytes: sizes.commit_round().as_usize(),
        memtable_bytes,
        // A shorter journal would force flushes before large memtables are full.
        journal_bytes: defaults.journal_bytes.max(memtable_bytes.saturating_mul(3)),
        transaction_bytes: usize::try_from(config.cache.transaction.0).unwrap_or(usize::MAX),
        segments: if uses_tiny_segments() { SegmentOptions::tiny() } else { SegmentOptions::default() },
        ..defaults
    }
}

pub(crate) async fn open_store(config: &ServeConfig, options: StoreOptions) -> Result<Arc<Store>, StartError> {
    let data = config.data.clone();
    let store = tokio::task::spawn_blocking(move || Store::open(data, options)).await.map_err(join_error)??;
    Ok(Arc::new(store))
}

/// Creates this process's query workspace: the memory limit and spill directory that its queries share.
pub fn workspace(config: &ServeConfig) -> atoll_model::Result<Workspace> {
    Workspace::new(WorkspaceOptions {
        memory_limit: MemorySizes::of(config).queries.as_usize(),
        spill_dir: Some(config.spill_dir()),
        spill_size: config.limits.spill_size.map_or(u64::MAX, |size| size.0),
        always_parallel: uses_tiny_segments(),
        ..WorkspaceOptions::default()
    })
}

/// Creates the SQL engine for a node, and starts its background jobs.
pub fn sql_engine(node: Arc<dyn Cluster>, workspace: Workspace, config: &ServeConfig) -> SqlEngine {
    let options = EngineOptions {
        lock_timeout: config.lock_timeout.0,
        synchronous_commit: config.synchronous_commit,
        max_connections: connection_limit(config),
        server_settings: server_settings(config),
        plan_cache_size: config.cache.plans,
        statistics: config.statistics,
        audit: crate::audit::log(config),
        backup_key_file: config.backup_key_file.clone(),
        extension_directory: config.extension_directory.clone(),
        resources: resources::latest,
        result_cache_bytes: config.cache.answers.0,
    };
    let services = Clients::new(config.data.join("blobs"));
    let engine = SqlEngine::with_services(node, workspace, options, Some(Arc::new(services)));
    engine.start_background_jobs();
    engine
}

/// Returns the values of PostgreSQL's settings that correspond to a part of the configuration.
fn server_settings(config: &ServeConfig) -> Vec<(&'static str, String)> {
    let data = std::path::absolute(&config.data).unwrap_or_else(|_| config.data.clone());
    vec![
        ("data_directory", data.display().to_string()),
        ("listen_addresses", config.sql_addr.ip().to_string()),
        ("port", config.sql_addr.port().to_string()),
        ("ssl", if config.tls.cert.is_some() { "on" } else { "off" }.to_owned()),
    ]
}

/// Returns the configuration of the listeners.
pub fn front(config: &ServeConfig) -> Result<FrontConfig, StartError> {
    Ok(FrontConfig {
        sql_addr: config.sql_addr,
        http_addrs: config.http_addr.all().to_vec(),
        cors_origins: config.cors_origins.clone(),
        tls: tls(config)?,
        requires_tls: config.tls.required,
        trusted_proxies: config.trusted_proxies.clone(),
        unlocks_superusers: config.unlock_superusers,
        providers: Arc::new(Providers::new(connection_limit(config))),
        node_id: config.node_id,
        limits: Limits {
            max_connections: connection_limit(config),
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
        let files = [ca.clone(), cert.clone(), key.clone()];
        let shared = tls.clone();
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
    match (&config.tls.client_ca, &config.tls.client_crl) {
        (Some(ca), Some(crl)) => trust_clients(&tls, [ca.clone(), crl.clone()])?,
        (Some(ca), None) => trust_clients(&tls, [ca.clone()])?,
        (None, _) => {}
    }
    Ok(Some(tls))
}

/// Asks clients for certificates. `files` has the authorities, and then optionally their revocation lists. They are
/// reloaded separately from the server's certificate, so that a problem with that delays no revocation.
fn trust_clients<const N: usize>(tls: &Tls, files: [PathBuf; N]) -> Result<(), StartError> {
    let mut contents = [const { Vec::new() }; N];
    for (content, file) in contents.iter_mut().zip(&files) {
        *content = read(file)?;
    }
    let tls = tls.clone();
    let apply = move |contents: &[Vec<u8>; N]| tls.trust_clients(&contents[0], contents.get(1).map(Vec::as_slice));
    apply(&contents).map_err(|error| {
        let paths: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
        StartError::File { path: paths.join(" and "), source: Box::new(error) }
    })?;
    reload::watch("verifying clients", files, contents, apply);
    Ok(())
}
