//! The state that all sessions of a node share: the cluster, the caches, the statistics and the session registry.
//!
//! Invariant: a cache entry that is keyed by a catalog's address keeps that catalog alive, so the address stays unique.

mod activity;
pub(crate) mod audit_log;
mod blob_file;
mod blockers;
mod extension_directory;
pub(crate) mod forecast;
mod monitor;
mod plans;
mod result_encoding;
mod results;
mod running_queries;
mod steady_clock;
pub(crate) mod temporary;

pub(crate) use activity::ActivityHandle;
pub(crate) use plans::{CachedPattern, MAX_STATEMENT_BYTES, PlanCache, PlanKey};
pub(crate) use results::{CacheLookup, ResultKey};
pub(crate) use steady_clock::MAX_CLOCK_SKEW_MICROS;

use crate::job_state::Jobs;
use crate::settings::Settings;
use crate::stats::StatementStats;
use activity::Sessions;
use atoll_backup::RepositoryStore;
use atoll_model::{Blob, Catalog, Error, ErrorKind, Repository, Result};
use atoll_ports::cluster::Cluster;
use atoll_ports::objects::ObjectStore;
use atoll_ports::services::Services;
use atoll_ports::session::ObjectStoreRef;
use atoll_query::broker::ExternalServices;
use atoll_query::cache::Cache;
use atoll_query::read::{Engine, PartialAggregateCache, Workspace};
use atoll_query::schema::Definitions;
use audit_log::AuditLog;
use blockers::Blockers;
use extension_directory::LocalDirectory;
use results::ResultCache;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use steady_clock::SteadyClock;
use tokio::runtime::Handle;

/// Maximum number of catalogs whose definitions are cached.
const MAX_CATALOGS: u64 = 64;

/// Configuration of the SQL engine.
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// The default for `lock_timeout`.
    pub lock_timeout: Duration,
    /// The default for `synchronous_commit`.
    pub synchronous_commit: bool,
    /// The listeners' limit on sessions, which `max_connections` shows.
    pub max_connections: usize,
    /// The values of the read-only settings that describe this server, such as `port`.
    pub server_settings: Vec<(&'static str, String)>,
    /// Maximum number of bound statements in the shared plan cache.
    pub plan_cache_size: usize,
    /// Capacity of the result cache in bytes.
    pub result_cache_bytes: u64,
    /// True if statement statistics are collected.
    pub statistics: bool,
    /// The audit log.
    pub audit: AuditLog,
    /// The file with the keys for encrypted repositories. It is read at each use.
    pub backup_key_file: Option<PathBuf>,
    /// The directory with the control and script files of extensions. It is read at each use.
    pub extension_directory: Option<PathBuf>,
    /// Returns the latest sample of the server's resource usage.
    pub resources: fn() -> atoll_ports::monitor::Resources,
}

/// State shared by all sessions.
pub(crate) struct EngineShared {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) jobs: Jobs,
    pub(crate) clock: SteadyClock,
    pub(crate) external: ExternalServices,
    /// The runtime for long-running work.
    pub(crate) workers: OnceLock<Handle>,
    pub(crate) partial_aggregates: Arc<PartialAggregateCache>,
    pub(crate) read_engine: Arc<Engine>,
    pub(crate) plans: PlanCache,
    pub(crate) forecasts: forecast::Forecasts,
    pub(crate) result_cache: ResultCache,
    pub(crate) sessions: Sessions,
    pub(crate) queries: running_queries::RunningQueries,
    pub(crate) blockers: Blockers,
    pub(crate) temporary_schemas: Arc<temporary::TemporarySchemas>,
    pub(crate) statement_stats: Arc<StatementStats>,
    extension_directory: LocalDirectory,
    options: EngineOptions,
    /// The binder's view of each catalog, by the catalog's address.
    definitions: Cache<usize, Definitions>,
}

impl EngineShared {
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        workspace: Workspace,
        options: EngineOptions,
        services: Option<Arc<dyn Services>>,
    ) -> Self {
        EngineShared {
            jobs: Jobs::default(),
            clock: SteadyClock::new(),
            external: ExternalServices(services),
            workers: OnceLock::new(),
            partial_aggregates: Arc::new(PartialAggregateCache::new(options.result_cache_bytes)),
            read_engine: Arc::new(Engine::new(cluster.clone(), workspace)),
            plans: PlanCache::new(options.plan_cache_size),
            result_cache: ResultCache::new(options.result_cache_bytes),
            sessions: Sessions::default(),
            queries: running_queries::RunningQueries::default(),
            blockers: Blockers::default(),
            forecasts: forecast::Forecasts::default(),
            temporary_schemas: Arc::default(),
            statement_stats: StatementStats::new(options.statistics),
            extension_directory: LocalDirectory(options.extension_directory.clone()),
            definitions: Cache::new(MAX_CATALOGS),
            cluster,
            options,
        }
    }

    /// Returns the object store that holds blob data.
    ///
    /// # Errors
    /// `NotSupported`, `InvalidParameterValue`, `UndefinedObject`.
    pub(crate) fn objects(&self, location: ObjectStoreRef<'_>) -> Result<Arc<dyn ObjectStore>> {
        let services = self.external.services()?;
        let catalog = self.cluster.catalog();
        let object_site = catalog.services().object_store();
        match location {
            ObjectStoreRef::Site(None) if !self.cluster.nodes().is_empty() => {
                // Blobs in local files would not be accessible to the other nodes.
                Err(Error::unsupported("storing blobs in a cluster requires an object store").hint(
                    "Create one with CREATE SITE media ENGINE s3 OPTIONS (url 'https://host/bucket', access_key '...', \
secret_key '...').",
                ))
            }
            ObjectStoreRef::Site(site) => services.objects(site),
            ObjectStoreRef::Blob(blob @ Blob { site: None, .. }) => {
                Ok(Arc::new(blob_file::BlobFile::new(services.objects(None)?, blob.clone())))
            }
            ObjectStoreRef::Blob(Blob { site: Some(name), .. }) => {
                match object_site.filter(|site| site.name == *name) {
                    Some(site) => services.objects(Some(site)),
                    None => Err(Error::new(ErrorKind::UndefinedObject, format!("site \"{name}\" does not exist"))
                        .detail("The blob's data is stored at that site.")),
                }
            }
        }
    }

    /// Returns a function that finds the store of a blob.
    pub(crate) fn blob_stores(self: &Arc<Self>) -> Box<atoll_backup::BlobStores> {
        let engine = self.clone();
        Box::new(move |blob: &Blob| engine.objects(ObjectStoreRef::Blob(blob)))
    }

    /// Checks that a repository's bucket is reachable and accepts the credentials.
    pub(crate) async fn check_repository(&self, repository: &Repository) -> Result<()> {
        let objects = self.external.services()?.repository(repository)?;
        objects.check().await
    }

    /// Opens a repository, with this node's keys if it is encrypted.
    pub(crate) async fn repository(&self, repository: &Repository) -> Result<RepositoryStore> {
        let objects = self.external.services()?.repository(repository)?;
        Box::pin(RepositoryStore::open(repository, objects, self.options.backup_key_file.as_deref())).await
    }

    /// Returns true if this node has keys for encrypted repositories.
    pub(crate) fn has_backup_keys(&self) -> bool {
        self.options.backup_key_file.is_some()
    }

    pub(crate) fn audit(&self) -> &AuditLog {
        &self.options.audit
    }

    /// Returns the binder's view of a catalog.
    pub(crate) fn definitions(&self, catalog: &Arc<Catalog>) -> Arc<Definitions> {
        self.definitions.get_or_insert_with(&Arc::as_ptr(catalog).addr(), || Definitions::new(catalog.clone()))
    }

    /// Returns the value of a setting that describes this server, or `None` for any other setting.
    pub(crate) fn server_setting(&self, name: &str) -> Option<String> {
        let mut settings = self.options.server_settings.iter();
        settings.find(|(own, _)| own.eq_ignore_ascii_case(name)).map(|(_, value)| value.clone())
    }

    /// Returns the settings of a new session, before those that the client requests.
    pub(crate) fn default_settings(&self, user: &str, superuser: bool) -> Settings {
        let mut settings = Settings::new(self.options.lock_timeout, self.options.synchronous_commit);
        settings.set_max_connections(self.options.max_connections);
        settings.set_server_audit_classes(&self.options.audit.classes);
        settings.set_session_user(user, superuser);
        settings
    }
}
