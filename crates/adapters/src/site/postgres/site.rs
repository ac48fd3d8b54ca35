//! A PostgreSQL site: its connection pools, cached table layouts and prepared transactions.
//!
//! Invariant: opening a site does not connect, so a site that is down affects only the operations that need it.

use super::connection::SiteConnection;
use super::layout::{quote, table_name};
use super::options::PostgresOptions;
use super::pool;
use super::query::Statement;
use super::requests::PostgresBranch;
use super::shared::SharedSite;
use super::{fencing, introspect, member, ownership_markers, reads};
use crate::site::clock::Clock;
use crate::site::external::{common_database_methods, common_site_methods, estimation_methods};
use crate::site::name::SiteName;
use crate::site::owner::Owner;
use crate::site::rollbacks::PendingRollbacks;
use crate::site::sampling;
use crate::site::schema_claim;
use crate::site::statistics::StatisticsCache;
use atoll_macros::dyn_async;
use atoll_model::{
    ClusterId, CommitTime, Error, ErrorKind, FragmentId, Result, Row, Site as Definition, SiteEngine, SiteId, Value,
};
use atoll_ports::query::SiteQuery;
use atoll_ports::site::{
    Branch, BranchOptions, Capacity, EmbeddedStore, Estimation, ExternalDatabase, FenceTarget, FinishOutcome,
    FragmentStatistics, Introspection, LocalStore, ParticipantId, PreparedBranch, PreparedName, Pushdown, Replica,
    ReplicaGroup, ScanAdvisor, Site, SiteTable, StoredOwnershipMarker,
};
use atoll_ports::statistics::{ReplicaSample, SampleEffort};
use futures::future::BoxFuture;
use parking_lot::RwLock;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio_postgres::types::Type;

/// How long, in milliseconds, a purge waits for readers before it is postponed.
const PURGE_LOCK_TIMEOUT_MS: u32 = 500;

/// The size of the control pool. The pool serves operations that must not wait for transactions, and operations that
/// transactions wait for.
const CONTROL_CONNECTIONS: usize = 2;

/// The lock timeout for listing a site's tables in milliseconds.
const INTROSPECT_LOCK_TIMEOUT_MS: u32 = 2000;

/// A PostgreSQL database as a site.
pub struct PostgresSite {
    id: SiteId,
    participant: ParticipantId,
    shared: Arc<SharedSite>,
}

impl PostgresSite {
    /// Creates the site without connecting. The site is a separate participant. In a cluster, `owner` identifies the
    /// node incarnation that owns its connections.
    ///
    /// # Errors
    /// `InvalidParameterValue` for invalid options.
    pub fn open(site: &Definition, participant: ParticipantId, owner: Option<Owner>) -> Result<Arc<Self>> {
        let mut options = PostgresOptions::from_site(site)?;
        fencing::record_first_use();
        if let Some(owner) = &owner {
            options.set_owner_marker(&owner.own_marker());
        }
        let name = SiteName(site.name.clone());
        let shared = Arc::new(SharedSite {
            pool: pool::new(&options, &name, options.limits.pool_size),
            control: pool::new(&options, &name, CONTROL_CONNECTIONS),
            name,
            options,
            owner,
            cluster: OnceLock::new(),
            rollbacks: PendingRollbacks::default(),
            clock: Clock::default(),
            layouts: RwLock::default(),
            statistics: StatisticsCache::default(),
        });
        Ok(Arc::new(PostgresSite { id: site.id, participant, shared }))
    }
}

impl fmt::Debug for PostgresSite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresSite")
            .field("name", &self.shared.name.0)
            .field("options", &self.shared.options)
            .finish()
    }
}

#[dyn_async]
impl Site for PostgresSite {
    common_site_methods!();

    fn engine(&self) -> SiteEngine {
        SiteEngine::Postgres
    }

    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>> {
        // The connection is acquired by the first statement, which determines the kind of transaction.
        Ok(Arc::new(PostgresBranch::new(self.shared.clone(), options)))
    }

    async fn read(&self, replica: &Replica, key: &[Value], requested_columns: &[usize]) -> Result<Option<Row>> {
        reads::read(&self.shared, &*self.shared.layout(replica)?, key, requested_columns).await
    }

    async fn purge(&self, fragment: FragmentId) -> Result<()> {
        if schema_claim::is_foreign(&*self.shared).await? {
            return Ok(());
        }
        let table = format!("{}.{}", quote(&self.shared.options.schema), quote(&table_name(fragment)));
        // Adopted tables have other names and are never dropped. Wait only briefly for readers, because other
        // statements would queue behind the DROP.
        let conn = self.shared.control(&format!("BEGIN; SET LOCAL lock_timeout = {PURGE_LOCK_TIMEOUT_MS}")).await?;
        conn.execute(&format!("DROP TABLE IF EXISTS {table}")).await?;
        // Commit separately. A statement that arrives after a repeated purge then cannot drop a new replica.
        conn.execute("COMMIT").await?;
        conn.mark_ended();
        self.shared.layouts.write().remove(&fragment);
        self.shared.statistics.remove(fragment);
        Ok(())
    }

    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        let conn = self.shared.control("BEGIN READ ONLY").await?;
        // A standby lists prepared transactions only after it is promoted. Check for recovery before reading the list:
        // if recovery has ended by then, the list is complete.
        let in_recovery =
            self.shared.control.with_control_timeout(conn.query("SELECT pg_is_in_recovery()", &[])).await?;
        if !in_recovery.first().is_some_and(|row| matches!(row.try_get(0), Ok(false))) {
            return Err(self
                .shared
                .name
                .unavailable("the server is a standby, which cannot list prepared transactions"));
        }
        let sql = "SELECT gid, (EXTRACT(EPOCH FROM prepared) * 1000000)::bigint FROM pg_prepared_xacts \
                   WHERE database = current_database() AND starts_with(gid, $1) ORDER BY gid";
        let listing = conn.query(sql, &[(&PreparedName::PREFIX, Type::TEXT)]);
        let rows = self.shared.control.with_control_timeout(listing).await?;
        // Skip invalid names, which Atoll cannot have written.
        let parse_branch = |row: &tokio_postgres::Row| {
            let name = PreparedName::new(row.try_get::<_, String>(0).ok()?).ok()?;
            Some(PreparedBranch { name, prepared_at: row.try_get(1).ok() })
        };
        Ok(rows.iter().filter_map(parse_branch).collect())
    }

    async fn finish(&self, name: &PreparedName, commit: bool) -> Result<FinishOutcome> {
        // Prefer the main pool, to which the preparing branch has just returned its connection.
        let conn = match SiteConnection::try_autocommit(&self.shared.pool).await {
            Some(conn) => conn,
            None => SiteConnection::autocommit(&self.shared.control).await?,
        };
        let verb = if commit { "COMMIT" } else { "ROLLBACK" };
        match self.shared.control.with_control_timeout(conn.execute(&format!("{verb} PREPARED '{name}'"))).await {
            Ok(()) => Ok(FinishOutcome::Resolved),
            Err(error) if error.kind() == ErrorKind::UndefinedObject => Ok(FinishOutcome::Missing),
            Err(error) => Err(error),
        }
    }

    async fn fence_incarnations(&self, target: FenceTarget) -> Result<()> {
        fencing::terminate(&self.shared, target).await
    }
}

impl Estimation for PostgresSite {
    estimation_methods!();
}

impl Pushdown for PostgresSite {
    fn statement(&self, query: &SiteQuery) -> Result<String> {
        Ok(Statement::new(query, |replica| self.shared.layout(replica))?.sql)
    }
}

#[dyn_async]
impl Introspection for PostgresSite {
    async fn tables(&self, schema: &str) -> Result<Vec<SiteTable>> {
        let site = &self.shared.name.0;
        if schema == self.shared.options.schema {
            return Err(Error::new(
                ErrorKind::InvalidSchema,
                format!("schema \"{schema}\" of site \"{site}\" is reserved for the tables that Atoll creates"),
            ));
        }
        let begin = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL lock_timeout = {INTROSPECT_LOCK_TIMEOUT_MS}"
        );
        let conn = self.shared.control(&begin).await?;
        let schema_exists_sql = "SELECT to_regnamespace($1) IS NOT NULL";
        let rows = conn.query(schema_exists_sql, &[(&quote(schema), Type::TEXT)]).await?;
        if !rows.first().is_some_and(|row| row.try_get(0).unwrap_or(false)) {
            return Err(Error::new(
                ErrorKind::InvalidSchema,
                format!("schema \"{schema}\" does not exist at site \"{site}\""),
            ));
        }
        introspect::tables(&conn, &quote(schema)).await
    }

    async fn waits(&self) -> Result<Vec<(u64, u64)>> {
        let sql = "SELECT DISTINCT l.pid::bigint, b.pid::bigint FROM pg_locks l, unnest(pg_blocking_pids(l.pid)) b(pid) \
                   WHERE NOT l.granted";
        let conn = SiteConnection::autocommit(&self.shared.control).await?;
        let rows = self.shared.control.with_control_timeout(conn.query(sql, &[])).await?;
        // Skip blockers without a process. They are prepared transactions, which never wait.
        let backend_pid = |row: &tokio_postgres::Row, column| u64::try_from(row.try_get::<_, i64>(column).ok()?).ok();
        Ok(rows
            .iter()
            .filter_map(|row| Some((backend_pid(row, 0)?, backend_pid(row, 1).filter(|pid| *pid > 0)?)))
            .collect())
    }
}

#[dyn_async]
impl ExternalDatabase for PostgresSite {
    common_database_methods!();

    async fn statement_limit(&self) -> Result<Option<usize>> {
        Ok(None)
    }
}
