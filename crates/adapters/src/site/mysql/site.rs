//! A MySQL site: its connection pools, cached table layouts and prepared transactions.
//!
//! A prepared transaction stays on its connection, because the server lets no other connection finish it while that one
//! is open. This process finishes it on that connection. The *ledger*, the table `atoll_branches`, maps each prepared
//! transaction's name to its XID and connection. Another process, or this one after a crash, finds the transaction in
//! the ledger and kills the connection if necessary.
//!
//! Invariant: opening a site does not connect, so a site that is down affects only the operations that need it.

use super::connection::{self, Flavor};
use super::layout::{literal, quote, table_name};
use super::options::MysqlOptions;
use super::query::Statement;
use super::requests::MysqlBranch;
use super::shared::{PreparedTransaction, RETRY_INTERVAL, SharedSite};
use super::system::SystemTables;
use super::values::{Params, column_u64};
use super::{adopt, introspect, member, ownership_markers};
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
use mysql_async::Value as Wire;
use parking_lot::{Mutex, RwLock};
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::OnceCell;

/// How long, in seconds, a purge waits for readers before it is postponed.
const PURGE_LOCK_TIMEOUT_SECONDS: u32 = 1;

/// The size of the control pool. The pool serves operations that must not wait for transactions, and operations that
/// transactions wait for.
const CONTROL_CONNECTIONS: usize = 2;

/// A MySQL or MariaDB database as a site.
pub struct MysqlSite {
    id: SiteId,
    participant: ParticipantId,
    shared: Arc<SharedSite>,
}

impl MysqlSite {
    /// Creates the site without connecting. The site is a separate participant. `owner` identifies the
    /// node incarnation that owns its connections.
    ///
    /// # Errors
    /// `InvalidParameterValue` for invalid options.
    pub fn open(site: &Definition, participant: ParticipantId, owner: Option<Owner>) -> Result<Arc<Self>> {
        let options = MysqlOptions::from_site(site)?;
        let name = SiteName(site.name.clone());
        let packet_limit = connection::PacketLimit::default();
        let shared = Arc::new(SharedSite {
            pool: connection::pool(&options, &name, &owner, packet_limit.clone(), options.limits.pool_size),
            control: connection::pool(&options, &name, &owner, packet_limit, CONTROL_CONNECTIONS),
            owner,
            cluster: OnceLock::new(),
            system: SystemTables::new(&options.schema),
            name,
            options,
            system_tables_ready: OnceCell::new(),
            rollbacks: PendingRollbacks::default(),
            clock: Clock::default(),
            xid_prefix: format!("atoll-{}", random_id()),
            next_sequence_number: AtomicU64::default(),
            prepared_transactions: Mutex::default(),
            layouts: RwLock::default(),
            statistics: StatisticsCache::default(),
        });
        Ok(Arc::new(MysqlSite { id: site.id, participant, shared }))
    }
}

/// Generates a random id that is unique across processes and sites.
fn random_id() -> String {
    use std::hash::{BuildHasher as _, RandomState};
    // Each `RandomState` has different random keys.
    let random = || RandomState::new().hash_one(std::process::id());
    format!("{:016x}{:016x}", random(), random())
}

impl fmt::Debug for MysqlSite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MysqlSite").field("name", &self.shared.name.0).field("options", &self.shared.options).finish()
    }
}

#[dyn_async]
impl Site for MysqlSite {
    common_site_methods!();

    fn engine(&self) -> SiteEngine {
        SiteEngine::Mysql
    }

    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>> {
        // The connection is acquired by the first statement, which determines the kind of transaction.
        Ok(Arc::new(MysqlBranch::new(self.shared.clone(), options)))
    }

    async fn read(&self, replica: &Replica, key: &[Value], _: &[usize]) -> Result<Option<Row>> {
        let options = BranchOptions { read_only: true, ..BranchOptions::default() };
        self.begin(options).await?.get(replica, key).await
    }

    async fn purge(&self, fragment: FragmentId) -> Result<()> {
        if schema_claim::is_foreign(&*self.shared).await? {
            return Ok(());
        }
        let schema = &self.shared.options.schema;
        // Adopted tables have other names and are never dropped. Wait only briefly for readers, because other
        // statements would queue behind the DROP.
        let conn =
            self.shared.control(&format!("SET SESSION lock_wait_timeout = {PURGE_LOCK_TIMEOUT_SECONDS}")).await?;
        let table = format!("{}.{}", quote(schema), quote(&table_name(fragment)));
        conn.execute(&format!("DROP TABLE IF EXISTS {table}")).await?;
        let unregister_sql = format!("DELETE FROM {} WHERE fragment = {}", self.shared.system.parts, fragment.0);
        match conn.execute(&unregister_sql).await {
            Err(e) if !matches!(e.kind(), ErrorKind::UndefinedTable | ErrorKind::InvalidCatalog) => return Err(e),
            // The database was emptied while this process was running. Recreate the system tables, because
            // `ensure_system_tables` checks only once.
            Err(_) if self.shared.system_tables_ready.initialized() => self.shared.system.ensure(&conn).await?,
            _ => {}
        }
        self.shared.layouts.write().remove(&fragment);
        self.shared.statistics.remove(fragment);
        Ok(())
    }

    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        self.shared.control.with_control_timeout(self.shared.list_prepared_branches()).await
    }

    async fn finish(&self, name: &PreparedName, commit: bool) -> Result<FinishOutcome> {
        let verb = if commit { "COMMIT" } else { "ROLLBACK" };
        let held = self.shared.prepared_transactions.lock().remove(name);
        let Some(PreparedTransaction { conn, xid, index_drops }) = held else {
            return self.shared.finish_by_name(name, verb).await;
        };
        match conn.execute(&format!("XA {verb} {}", literal(&xid))).await {
            Ok(()) => {
                conn.mark_ended();
                if commit {
                    index_drops.drop_after_commit(&self.shared).await;
                } else {
                    index_drops.drop_after_rollback(&self.shared).await;
                }
                Ok(FinishOutcome::Resolved)
            }
            // The connection is lost or unusable, so find the transaction by its name.
            Err(error) => {
                tracing::debug!(site = self.shared.name.0, %error, "could not finish prepared transaction on its own connection");
                drop(conn);
                self.shared.finish_by_name(name, verb).await
            }
        }
    }

    async fn fence_incarnations(&self, target: FenceTarget) -> Result<()> {
        let Some(owner) = &self.shared.owner else { return Ok(()) };
        let conn = self.shared.control("").await?;
        let kill_all = async {
            loop {
                // A killed connection stays listed until its transaction has been rolled back.
                let sessions = self.shared.sessions_to_fence(&conn, owner, target).await?;
                if sessions.is_empty() {
                    return Ok(());
                }
                for session in sessions {
                    match conn.query_text(&format!("KILL {session}")).await {
                        Err(error) if error.kind() == ErrorKind::InsufficientPrivilege => return Err(error),
                        // The connection may already be closed.
                        _ => {}
                    }
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        self.shared.control.with_control_timeout(kill_all).await
    }
}

impl Estimation for MysqlSite {
    estimation_methods!();
}

impl Pushdown for MysqlSite {
    fn statement(&self, query: &SiteQuery) -> Result<String> {
        let statement = Statement::new(query, |replica| self.shared.layout(replica))?;
        if statement.is_scan() {
            // The server has no cursors. A scan is read in pages, but a query would be one large result.
            return Err(Error::unsupported("a full scan as a single query is not supported at a MySQL site"));
        }
        statement.sql(false, "")
    }
}

#[dyn_async]
impl Introspection for MysqlSite {
    async fn tables(&self, schema: &str) -> Result<Vec<SiteTable>> {
        let system = ["information_schema", "mysql", "performance_schema", "sys"];
        if system.iter().any(|name| name.eq_ignore_ascii_case(schema)) {
            return Err(Error::new(ErrorKind::InvalidSchema, format!("database \"{schema}\" is a system database")));
        }
        let conn = self.shared.control("").await?;
        let missing = || {
            let site = &self.shared.name.0;
            Error::new(ErrorKind::InvalidSchema, format!("database \"{schema}\" does not exist at site \"{site}\""))
        };
        let tables = introspect::tables(&conn, schema, &self.shared.options.schema).await?.ok_or_else(missing)?;
        let is_user_table =
            |table: &SiteTable| schema != self.shared.options.schema || !adopt::is_reserved_name(&table.name);
        Ok(tables.into_iter().filter(is_user_table).collect())
    }

    async fn waits(&self) -> Result<Vec<(u64, u64)>> {
        let conn = self.shared.control("").await?;
        let (waits, waiting, blocking) = match conn.flavor {
            Flavor::MariaDb => ("information_schema.innodb_lock_waits", "requesting_trx_id", "blocking_trx_id"),
            Flavor::MySql => (
                "performance_schema.data_lock_waits",
                "requesting_engine_transaction_id",
                "blocking_engine_transaction_id",
            ),
        };
        let sql = format!(
            "SELECT DISTINCT r.trx_mysql_thread_id, b.trx_mysql_thread_id FROM {waits} w \
             JOIN information_schema.innodb_trx r ON r.trx_id = w.{waiting} \
             JOIN information_schema.innodb_trx b ON b.trx_id = w.{blocking}"
        );
        let rows = conn.query_text(&sql).await?;
        // Skip blockers without a connection. They are prepared transactions, which never wait.
        Ok(rows
            .iter()
            .map(|row| (column_u64(row, 0), column_u64(row, 1)))
            .filter(|(_, blocker)| *blocker != 0)
            .collect())
    }
}

#[dyn_async]
impl ExternalDatabase for MysqlSite {
    common_database_methods!();

    async fn statement_limit(&self) -> Result<Option<usize>> {
        self.shared.control.with_control_timeout(member::packet_limit(&self.shared)).await
    }
}

/// Converts integers to statement parameters.
pub(super) fn integer_params(values: impl IntoIterator<Item = u64>) -> Params {
    values.into_iter().map(Wire::UInt).collect()
}
