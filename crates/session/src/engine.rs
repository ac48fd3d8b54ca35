//! The SQL engine that the listeners connect to.
//!
//! Invariant: a session is opened only for a role that may log in, and within the limits of its role and database.

use crate::commands::login_lock;
use crate::jobs;
use crate::session::{CallHost, SqlSession};
use crate::settings::{AuditClass, AuditLevel, Settings, is_audit_setting};
use crate::shared::{EngineOptions, EngineShared};
use atoll_macros::dyn_async;
use atoll_model::{Catalog, CatalogVersion, DatabaseId, Error, ErrorKind, RelationId, Result, Role, SiteId};
use atoll_ports::audit::{Login, Protocol, RequestedElection};
use atoll_ports::calls::{CallAnswer, CallStatement, SequenceDraws};
use atoll_ports::cluster::{Cluster, Transaction};
use atoll_ports::objects::ObjectStore;
use atoll_ports::services::Services;
use atoll_ports::session::{ConsumerMetrics, Credentials, Database, Notice, ObjectStoreRef, Session, Startup};
use atoll_query::cache::Cache;
use atoll_query::read::Workspace;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

/// Maximum number of entries in the cache of initial settings.
const MAX_INITIAL_SETTINGS: u64 = 64;

/// The delay after which a login tries again, if its database is being dropped or renamed.
const LOGIN_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The key of cached initial settings: the catalog version, user, role, and the settings that the client requested.
type StartupKey = (CatalogVersion, DatabaseId, String, Option<String>, Vec<(String, String)>);

/// The SQL engine.
pub struct SqlEngine {
    shared: Arc<EngineShared>,
    calls: CallHost,
    /// Cached initial settings for sessions, because every HTTP request opens one.
    initial_settings: Cache<StartupKey, Settings>,
}

impl SqlEngine {
    /// Creates an engine for a node, with the external services that store blobs, topics and cached results.
    pub fn with_services(
        cluster: Arc<dyn Cluster>,
        workspace: Workspace,
        options: EngineOptions,
        services: Option<Arc<dyn Services>>,
    ) -> Self {
        let shared = Arc::new(EngineShared::new(cluster, workspace, options, services));
        shared.cluster.monitor().attach(Arc::<EngineShared>::downgrade(&shared));
        SqlEngine { shared, calls: CallHost::default(), initial_settings: Cache::new(MAX_INITIAL_SETTINGS) }
    }

    /// Starts the engine's background jobs, which stop when it is dropped. Requires a tokio runtime.
    pub fn start_background_jobs(&self) {
        self.shared.workers.get_or_init(Handle::current);
        jobs::start(&self.shared);
    }

    /// Checks CONNECTION LIMIT. Call it after the new session has been registered, so that two concurrent clients
    /// cannot both take the last place.
    fn check_connection_limits(&self, catalog: &Catalog, role: &Role, database: DatabaseId) -> Result<()> {
        if role.superuser {
            return Ok(());
        }
        let sessions = &self.shared.sessions;
        let too_many = |kind: &str, name: &str| {
            Error::new(ErrorKind::TooManyConnections, format!("too many connections for {kind} \"{name}\""))
        };
        let limit = role.connection_limit;
        if limit.is_some_and(|limit| sessions.count_clients(|user, _| user == role.key()) > limit as usize) {
            return Err(too_many("role", &role.name));
        }
        let limit = catalog.databases().get(&database).and_then(|database| database.connection_limit);
        if limit.is_some_and(|limit| sessions.count_clients(|_, own| own == database) > limit as usize) {
            return Err(too_many("database", catalog.databases().name_of(database)));
        }
        Ok(())
    }

    /// Records the audit settings of a startup message, and the login if only they ask for that.
    fn record_startup_settings(&self, startup: &Startup, session: &SqlSession, settings: &Settings) -> Result<()> {
        let mut changes = startup.settings.iter().filter(|(name, _)| is_audit_setting(name)).peekable();
        if changes.peek().is_some()
            && settings.audit().covers(AuditClass::Login, AuditLevel::Client)
            && let Some(login) = login_of(startup)
        {
            let log = self.shared.audit();
            if !log.classes_for(&self.shared.cluster.catalog(), login.user, login.database).contains(AuditClass::Login)
            {
                log.write_login(&login, None);
            }
        }
        changes.try_for_each(|(name, value)| session.record_startup_setting(name, value))
    }

    /// Records that an authenticated client has not got a session.
    fn record_failed_start(&self, startup: &Startup, error: &Error) {
        let Some(login) = login_of(startup) else { return };
        let login = Login { reason: Some("the client has authenticated, but its session could not start"), ..login };
        if startup.settings.iter().any(|(name, _)| is_audit_setting(name)) {
            self.shared.audit().write_login(&login, Some(error));
        } else {
            // Only a successful login can be refused.
            _ = self.record_login(&login, Some(error));
        }
    }

    /// Returns true if a transaction is dropping or renaming a database, or has done so since `catalog`.
    fn is_being_removed(&self, catalog: &Catalog, database: DatabaseId) -> bool {
        if database == DatabaseId::DEFAULT {
            return false;
        }
        // The lock is read first, because it is released after the new catalog has arrived.
        if self.shared.cluster.blocks_readers(login_lock(database)) {
            return true;
        }
        let latest = self.shared.cluster.catalog();
        latest.databases().get(&database).map(|own| &own.name)
            != catalog.databases().get(&database).map(|own| &own.name)
    }

    /// Returns `None` if the caller must try again, because the database is being dropped or renamed.
    fn open_session(&self, startup: &Startup) -> Result<Option<Box<dyn Session>>> {
        let catalog = self.shared.cluster.catalog();
        let Some(role) = catalog.roles().get(&startup.user).filter(|r| r.login) else {
            return Err(Error::new(
                ErrorKind::InvalidAuthorization,
                format!("role \"{}\" is not permitted to log in", startup.user),
            ));
        };
        if startup.is_replication {
            crate::privileges::check_replication(&catalog, &startup.user, "start walsender")?;
        }
        let database = crate::privileges::check_connect(&catalog, &startup.user, &startup.database)?;
        // The statement would count even a session that is discarded at once.
        if self.is_being_removed(&catalog, database) {
            return Ok(None);
        }
        let open = |settings: Arc<Settings>, notices: Vec<Notice>| -> Result<Option<Box<dyn Session>>> {
            let session = SqlSession::new(&self.shared, startup.process_id, settings.clone(), notices);
            // A statement that takes the lock after this check finds the session.
            if self.is_being_removed(&catalog, database) {
                return Ok(None);
            }
            self.check_connection_limits(&catalog, role, database)?;
            let session = session.with_client(startup.client.clone(), protocol_of(startup));
            self.record_startup_settings(startup, &session, &settings)?;
            let session: Box<dyn Session> = Box::new(session);
            Ok(Some(session))
        };
        let key = (catalog.version(), database, startup.user.clone(), startup.role.clone(), startup.settings.clone());
        if let Some(settings) = self.initial_settings.get(&key) {
            return open(settings, vec![]);
        }
        let mut settings = self.shared.default_settings(&startup.user, role.superuser);
        settings.set_database(database);
        if let Some(own) = catalog.databases().get(&database) {
            settings.set_locale(own.locale_names());
        }
        // An endpoint runs as its owner, so its caller must not choose how its names are resolved.
        if startup.role.is_some() {
            settings.use_stored_path();
            settings.apply_audit_defaults(&catalog)?;
        } else {
            settings.apply_defaults(&catalog)?;
        }
        let mut notices = vec![];
        for (name, value) in &startup.settings {
            match settings.set_at_startup(name, value) {
                // Drivers send their machine's time zone automatically, so an invalid one only causes a warning. The
                // effective zone is reported to the client and included in every time value.
                Err(error) if name.eq_ignore_ascii_case("timezone") => notices.push(Notice::new(
                    "WARNING",
                    error.kind().sqlstate(),
                    format!("{}: using UTC for this session", error.message()),
                )),
                result => result?,
            }
        }
        if let Some(role) = &startup.role {
            settings.act_as(role, catalog.roles().is_superuser(role));
        }
        settings.save_as_defaults();
        let settings = Arc::new(settings);
        if notices.is_empty() {
            self.initial_settings.insert(key, settings.clone());
        }
        notices.retain(|notice| settings.sends(notice.severity));
        open(settings, notices)
    }
}

fn protocol_of(startup: &Startup) -> Protocol {
    if startup.is_http {
        Protocol::Http
    } else if startup.is_replication {
        Protocol::Replication
    } else {
        Protocol::Sql
    }
}

/// Returns `None` if the server itself opens the session.
fn login_of(startup: &Startup) -> Option<Login<'_>> {
    Some(Login {
        user: &startup.user,
        database: &startup.database,
        address: startup.client.as_ref()?.addresses.client,
        protocol: protocol_of(startup),
        method: "",
        identity: None,
        rule: None,
        reason: None,
    })
}

#[dyn_async]
impl Database for SqlEngine {
    async fn connect(&self, startup: Startup) -> Result<Box<dyn Session>> {
        loop {
            let opened = self.open_session(&startup).inspect_err(|error| self.record_failed_start(&startup, error))?;
            if let Some(session) = opened {
                return Ok(session);
            }
            tokio::time::sleep(LOGIN_RETRY_DELAY).await;
        }
    }

    fn record_login(&self, login: &Login<'_>, error: Option<&Error>) -> Result<()> {
        self.shared.audit().record_login(&self.shared.cluster.catalog(), login, error)
    }

    fn refuses_login(&self, user: &str, database: &str) -> bool {
        self.shared.audit().refuses_login(&self.shared.cluster.catalog(), user, database)
    }

    fn count_unrecorded_login(&self) {
        self.shared.audit().count_lost_record();
    }

    fn check_election(&self, user: &str) -> Result<()> {
        self.shared.audit().check_election(&self.shared.cluster.catalog(), user)
    }

    fn record_election(&self, election: RequestedElection<'_>, error: Option<&Error>) {
        self.shared.audit().record_election(&self.shared.cluster.catalog(), election, error);
    }

    fn record_denied_request(&self, user: &str, address: SocketAddr, request: &str, error: &Error) {
        self.shared.audit().record_denied_request(&self.shared.cluster.catalog(), user, address, request, error);
    }

    fn catalog(&self) -> Arc<Catalog> {
        self.shared.cluster.catalog()
    }

    fn credentials(&self, user: &str) -> Option<Credentials> {
        Credentials::stored_for(&self.shared.cluster.catalog(), user)
    }

    fn record_endpoint_request(&self, endpoint: RelationId, duration: Duration, failed: bool) {
        self.shared.statement_stats.record_request(endpoint, duration, failed);
    }

    fn record_refusal(&self) {
        self.shared.statement_stats.record_rejected();
    }

    fn changefeed_metrics(&self) -> Vec<atoll_ports::changefeed::FeedMetrics> {
        let cluster = &self.shared.cluster;
        if cluster.is_cluster_coordinator() { self.shared.jobs.changefeed_metrics(&cluster.catalog()) } else { vec![] }
    }

    async fn repositories(&self) -> Vec<atoll_ports::backup::RepositoryStatus> {
        crate::backups::repository_statuses(&*self.shared.cluster).await.unwrap_or_default()
    }

    fn consumer_metrics(&self) -> Vec<ConsumerMetrics> {
        // A former coordinator must not keep reporting its last values.
        if self.shared.cluster.is_cluster_coordinator() {
            self.shared.jobs.consumers.snapshot(&self.shared.cluster.catalog())
        } else {
            vec![]
        }
    }

    async fn run_call(
        &self,
        txn: Arc<dyn Transaction>,
        group: SiteId,
        statement: &CallStatement,
    ) -> (Option<CallAnswer>, SequenceDraws) {
        self.calls.run(&self.shared, txn, group, statement).await
    }

    fn is_short_call(&self, statement: &CallStatement) -> bool {
        self.calls.is_short(&self.shared, statement)
    }

    fn has_password(&self) -> bool {
        self.shared.cluster.catalog().roles().has_password()
    }

    fn objects(&self, location: ObjectStoreRef<'_>) -> Result<Arc<dyn ObjectStore>> {
        self.shared.objects(location)
    }
}
