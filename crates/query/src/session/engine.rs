//! The SQL engine that the listeners connect to.

use super::activity::Sessions;
use super::advisory::AdvisoryLocks;
use super::cache::ResultCache;
use super::partials::PartialAggregateCache;
use super::plans::PlanCache;
use super::settings::Settings;
use super::statement_stats::StatementStats;
use super::transaction::CurrentTransaction;
use super::{SequenceValues, SqlSession};
use crate::broker::ExternalServices;
use crate::jobs::{self, Jobs};
use crate::privileges::{Identity, SuperuserCache};
use crate::read::{Engine, Workspace};
use crate::row::Definitions;
use atoll_macros::dyn_async;
use atoll_model::{Blob, Catalog, CatalogVersion, Error, ErrorKind, RelationId, Result};
use atoll_ports::cluster::Cluster;
use atoll_ports::objects::ObjectStore;
use atoll_ports::services::Services;
use atoll_ports::session::{
    Canceller, ConsumerMetrics, Credentials, Database, Notice, ObjectStoreRef, Session, Startup,
};
use datafusion::execution::SessionState;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;

/// Maximum number of entries in the cache of planner states, and in the cache of initial settings. Each combination of
/// catalog and session identity needs one entry.
const MAX_STATES: u64 = 64;

/// Configuration of the SQL engine.
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// The default for `lock_timeout`.
    pub lock_timeout: Duration,
    /// The default for `synchronous_commit`.
    pub synchronous_commit: bool,
    /// Maximum number of bound statements in the shared plan cache.
    pub plan_cache_size: usize,
    /// Capacity of the result cache in bytes.
    pub result_cache_bytes: u64,
    /// True if statement statistics are collected.
    pub statistics: bool,
}

/// The key of a cached planner state: the catalog's address, whether hidden columns are visible, and the session's
/// identity.
type StateKey = (usize, bool, Identity);

/// The key of cached initial settings: the catalog version, user, role, and the settings that the client requested.
type StartupKey = (CatalogVersion, String, Option<String>, Vec<(String, String)>);

/// State shared by all sessions.
pub(crate) struct EngineShared {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) jobs: Jobs,
    pub(crate) external: ExternalServices,
    /// The runtime for long-running work.
    pub(super) workers: OnceLock<Handle>,
    pub(super) partial_aggregates: PartialAggregateCache,
    pub(super) read_engine: Arc<Engine>,
    pub(super) plans: PlanCache,
    pub(super) result_cache: ResultCache,
    pub(super) sessions: Sessions,
    pub(crate) statement_stats: Arc<StatementStats>,
    options: EngineOptions,
    /// Cached initial settings for sessions, because every HTTP request opens one.
    initial_settings: moka::sync::Cache<StartupKey, Arc<Settings>>,
    /// Cached planner states. The value keeps the catalog alive, so that its address stays unique as a key.
    states: moka::sync::Cache<StateKey, (Arc<Catalog>, Arc<SessionState>)>,
    /// The row executor's view of each catalog, by the catalog's address.
    definitions: moka::sync::Cache<usize, Arc<Definitions>>,
}

impl EngineShared {
    /// Returns the object store that holds blob data.
    ///
    /// # Errors
    /// `NotSupported`, `InvalidParameterValue`, `UndefinedObject`.
    pub(crate) fn objects(&self, location: ObjectStoreRef<'_>) -> Result<Arc<dyn ObjectStore>> {
        let services = self.external.services()?;
        let catalog = self.cluster.catalog();
        let object_site = catalog.object_store();
        match location {
            ObjectStoreRef::Site(None) if !self.cluster.nodes().is_empty() => {
                // Blobs in local files would not be accessible to the other nodes.
                Err(Error::unsupported("storing blobs in a cluster requires an object store").hint(
                    "Create one with CREATE SITE media ENGINE s3 OPTIONS (url 'https://host/bucket', access_key '...', \
secret_key '...').",
                ))
            }
            ObjectStoreRef::Site(site) => services.objects(site),
            ObjectStoreRef::Blob(Blob { site: None, .. }) => services.objects(None),
            ObjectStoreRef::Blob(Blob { site: Some(name), .. }) => {
                match object_site.filter(|site| site.name == *name) {
                    Some(site) => services.objects(Some(site)),
                    None => Err(Error::new(ErrorKind::UndefinedObject, format!("site \"{name}\" does not exist"))
                        .detail("The blob's data is stored at that site.")),
                }
            }
        }
    }

    pub(super) fn definitions(&self, catalog: &Arc<Catalog>) -> Arc<Definitions> {
        self.definitions.get_with(Arc::as_ptr(catalog).addr(), || Arc::new(Definitions::new(catalog.clone())))
    }

    pub(super) fn state(
        &self,
        catalog: &Arc<Catalog>,
        show_hidden: bool,
        session: &SqlSession,
    ) -> Result<Arc<SessionState>> {
        let key = (Arc::as_ptr(catalog) as usize, show_hidden, session.identity().clone());
        if let Some((_, state)) = self.states.get(&key) {
            return Ok(state);
        }
        let mut state = self.read_engine.session_state(catalog, show_hidden, session.identity())?;
        state.config_mut().set_extension(Arc::new(self.external.clone()));
        let state = Arc::new(state);
        self.states.insert(key, (catalog.clone(), state.clone()));
        Ok(state)
    }
}

impl EngineShared {
    fn default_settings_for(&self, user: &str, superuser: bool) -> Settings {
        let mut settings = Settings::new(self.options.lock_timeout, self.options.synchronous_commit);
        settings.set_session_user(user, superuser);
        settings
    }

    fn session(
        self: &Arc<Self>,
        process_id: i32,
        user: &str,
        settings: Arc<Settings>,
        notices: Vec<Notice>,
    ) -> Box<SqlSession> {
        let canceller = Arc::new(Canceller::default());
        let activity = self.sessions.register(process_id, user, &settings, &canceller);
        Box::new(SqlSession {
            clock: Arc::default(),
            engine: self.clone(),
            superuser_cache: SuperuserCache::default(),
            process_id,
            settings,
            pending_settings: Arc::default(),
            settings_at_begin: None,
            current: CurrentTransaction::default(),
            block_options: None,
            is_implicit_block: false,
            last_parsed: None,
            sql_prepared: Arc::default(),
            protocol_prepared: Arc::default(),
            cursors: HashMap::new(),
            sequences: Arc::new(Mutex::new(SequenceValues::default())),
            advisory: Arc::new(AdvisoryLocks::new(self.cluster.clone())),
            canceller,
            activity,
            notices,
            replica_usage: Arc::default(),
            forwarded: Default::default(),
        })
    }

    /// Opens an internal session with the privileges of `role`. `relation` identifies it in `pg_stat_activity`.
    ///
    /// # Errors
    /// `Internal`.
    pub(crate) fn internal_session(
        self: &Arc<Self>,
        role: &str,
        relation: RelationId,
        name: &str,
    ) -> Result<Box<SqlSession>> {
        let mut settings = self.default_settings_for(role, self.cluster.catalog().is_superuser(role));
        settings.set("application_name", Some(name))?;
        // Internal sessions have negative process IDs, so they cannot collide with the positive IDs of client sessions.
        let process_id = i32::try_from(relation.0).unwrap_or(i32::MAX);
        settings.save_as_defaults();
        Ok(self.session(-process_id, role, Arc::new(settings), vec![]))
    }
}

/// The SQL engine.
pub struct SqlEngine(Arc<EngineShared>);

impl SqlEngine {
    /// Creates an engine for a node, without external services.
    pub fn new(cluster: Arc<dyn Cluster>, workspace: Workspace, options: EngineOptions) -> Self {
        Self::with_services(cluster, workspace, options, None)
    }

    /// Creates an engine for a node, with the external services that store blobs, topics and cached results.
    pub fn with_services(
        cluster: Arc<dyn Cluster>,
        workspace: Workspace,
        options: EngineOptions,
        services: Option<Arc<dyn Services>>,
    ) -> Self {
        let read_engine = Arc::new(Engine::new(cluster.clone(), workspace));
        let states = moka::sync::Cache::new(MAX_STATES);
        let (sessions, statement_stats) = (Sessions::default(), StatementStats::new(options.statistics));
        let (plans, result_cache) =
            (PlanCache::new(options.plan_cache_size), ResultCache::new(options.result_cache_bytes));
        let jobs = Jobs::default();
        SqlEngine(Arc::new(EngineShared {
            cluster,
            jobs,
            external: ExternalServices(services),
            initial_settings: moka::sync::Cache::new(MAX_STATES),
            workers: OnceLock::new(),
            partial_aggregates: PartialAggregateCache::new(options.result_cache_bytes),
            read_engine,
            plans,
            result_cache,
            sessions,
            statement_stats,
            options,
            states,
            definitions: moka::sync::Cache::new(MAX_STATES),
        }))
    }

    /// Starts the engine's background jobs, which stop when it is dropped. Requires a tokio runtime.
    pub fn start_background_jobs(&self) {
        self.0.workers.get_or_init(Handle::current);
        tokio::spawn(jobs::run(Arc::downgrade(&self.0)));
    }
}

#[dyn_async]
impl Database for SqlEngine {
    async fn connect(&self, startup: Startup) -> Result<Box<dyn Session>> {
        if !matches!(startup.database.as_str(), "atoll" | "") {
            return Err(Error::new(
                ErrorKind::InvalidCatalog,
                format!("database \"{}\" does not exist", startup.database),
            )
            .hint("The only database is named \"atoll\"."));
        }
        let catalog = self.0.cluster.catalog();
        let Some(role) = catalog.roles.get(&startup.user).filter(|r| r.login) else {
            return Err(Error::new(
                ErrorKind::InvalidAuthorization,
                format!("role \"{}\" is not permitted to log in", startup.user),
            ));
        };
        let key = (catalog.version, startup.user.clone(), startup.role.clone(), startup.settings.clone());
        if let Some(settings) = self.0.initial_settings.get(&key) {
            return Ok(self.0.session(startup.process_id, &startup.user, settings, vec![]));
        }
        let mut settings = self.0.default_settings_for(&startup.user, role.superuser);
        let mut notices = vec![];
        for (name, value) in &startup.settings {
            match settings.set(name, Some(value)) {
                // Drivers send their machine's time zone automatically, so an invalid one only causes a warning. The
                // effective zone is reported to the client and included in every time value.
                Err(error) if name.eq_ignore_ascii_case("timezone") => notices.push(Notice {
                    severity: "WARNING",
                    sqlstate: error.kind().sqlstate(),
                    message: format!("{}: using UTC for this session", error.message()),
                    hint: None,
                }),
                result => result?,
            }
        }
        if let Some(role) = &startup.role {
            settings.set_role(Some(role), catalog.is_superuser(role), false);
        }
        settings.save_as_defaults();
        let settings = Arc::new(settings);
        if notices.is_empty() {
            self.0.initial_settings.insert(key, settings.clone());
        }
        Ok(self.0.session(startup.process_id, &startup.user, settings, notices))
    }

    fn catalog(&self) -> Arc<Catalog> {
        self.0.cluster.catalog()
    }

    fn credentials(&self, user: &str) -> Option<Credentials> {
        let catalog = self.0.cluster.catalog();
        let role = catalog.roles.get(user).filter(|r| r.login)?;
        // Treat the user as unknown, so that the client cannot learn whether the expired password was correct.
        if role.password.is_some() && role.valid_until.is_some_and(|until| until <= crate::clock::now()) {
            return None;
        }
        Some(role.password.clone().map_or(Credentials::NoPassword, Credentials::Scram))
    }

    fn record_endpoint_request(&self, endpoint: RelationId, duration: Duration, failed: bool) {
        self.0.statement_stats.record_request(endpoint, duration, failed);
    }

    fn consumer_metrics(&self) -> Vec<ConsumerMetrics> {
        // A former coordinator must not keep reporting its last values.
        if self.0.cluster.is_cluster_coordinator() {
            self.0.jobs.consumers.snapshot(&self.0.cluster.catalog())
        } else {
            vec![]
        }
    }

    fn has_password(&self) -> bool {
        self.0.cluster.catalog().has_password()
    }

    fn objects(&self, location: ObjectStoreRef<'_>) -> Result<Arc<dyn ObjectStore>> {
        self.0.objects(location)
    }
}
