//! The state that all branches of a MySQL site share.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_model::{ClusterId, ErrorKind, FragmentId, IndexId, Result, Timestamp};
use atoll_ports::site::{FenceTarget, FinishOutcome, PreparedBranch, PreparedName, Replica};
use parking_lot::{Mutex, RwLock};
use tokio::sync::OnceCell;

use super::connection::{self, Pool};
use super::layout::{Layout, literal, table_name};
use super::options::MysqlOptions;
use super::site_connection::{SiteConnection, TransactionKind};
use super::system::SystemTables;
use super::values::{column_string, column_u64};
use crate::site::clock::Clock;
use crate::site::name::SiteName;
use crate::site::owner::Owner;
use crate::site::rollbacks::PendingRollbacks;
use crate::site::statistics::StatisticsCache;

/// The age in seconds after which a ledger row is deleted if its transaction has ended.
const LEDGER_RETENTION_SECONDS: u32 = 60;

/// How many times to try finishing a prepared transaction while the server closes its connection.
const MAX_FINISH_ATTEMPTS: u32 = 20;

pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Indexes to be dropped when the transaction has ended.
#[derive(Default)]
pub(super) struct PendingIndexDrops {
    pub(super) after_commit: Vec<DropCandidate>,
    pub(super) after_rollback: Vec<DropCandidate>,
    /// The columns that the transaction has removed from definitions. A rollback needs them and their indexes.
    pub(super) removed_columns: Vec<(FragmentId, String)>,
}

/// An index that is dropped if it turns out not to be registered.
#[derive(Clone)]
pub(super) struct DropCandidate {
    pub(super) fragment: FragmentId,
    pub(super) relation: String,
    pub(super) name: String,
    /// The index's uniqueness, id and columns, if this transaction created the index. Empty otherwise.
    pub(super) signature: String,
}

/// The state that all branches of a site share.
pub(super) struct SharedSite {
    pub(super) name: SiteName,
    pub(super) pool: Arc<Pool>,
    pub(super) control: Arc<Pool>,
    pub(super) rollbacks: PendingRollbacks,
    pub(super) system: SystemTables,
    pub(super) options: MysqlOptions,
    pub(super) owner: Option<Owner>,
    pub(super) cluster: OnceLock<ClusterId>,
    pub(super) system_tables_ready: OnceCell<()>,
    pub(super) clock: Clock,
    /// The prefix of this process's XIDs. A sequence number is appended to it.
    pub(super) xid_prefix: String,
    pub(super) next_sequence_number: AtomicU64,
    /// This process's prepared transactions and their connections. The pool size bounds their number.
    pub(super) prepared_transactions: Mutex<HashMap<PreparedName, PreparedTransaction>>,
    /// The layout of each replica at the site, for the latest definition seen.
    pub(super) layouts: RwLock<HashMap<FragmentId, Arc<Layout>>>,
    pub(super) statistics: StatisticsCache,
}

impl SharedSite {
    /// Returns a unique timestamp.
    pub(super) fn clock(&self) -> Timestamp {
        self.clock.now()
    }

    /// Returns a globally unique XID.
    pub(super) fn generate_xid(&self) -> String {
        format!("{}-{}", self.xid_prefix, self.next_sequence_number.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the layout of a replica.
    pub(super) fn layout(&self, replica: &Replica) -> Result<Arc<Layout>> {
        if let Some(layout) = self.layouts.read().get(&replica.fragment)
            && Arc::ptr_eq(&layout.table, &replica.table)
        {
            return Ok(layout.clone());
        }
        let layout = Arc::new(Layout::new(replica, &self.options.schema)?);
        self.layouts.write().insert(replica.fragment, layout.clone());
        Ok(layout)
    }

    /// Returns a control connection in autocommit mode. The `begin` commands run before its first statement.
    pub(super) async fn control(&self, begin: &str) -> Result<SiteConnection> {
        let lease = self.control.get().await?;
        Ok(SiteConnection::begin(lease, self.name.clone(), self.control.clone(), TransactionKind::Autocommit, begin))
    }

    /// Creates Atoll's system tables if they do not exist.
    pub(super) async fn ensure_system_tables(&self) -> Result<()> {
        self.system_tables_ready
            .get_or_try_init(async || self.system.ensure(&self.control("").await?).await)
            .await
            .map(|_| ())
    }

    /// Returns an index name that has never been used, so that a leftover index is never mistaken for a new one.
    pub(super) fn generate_index_name(&self, index: IndexId) -> String {
        let process_suffix = &self.xid_prefix[self.xid_prefix.len() - 12..];
        format!("i{index}_{process_suffix}{}", self.next_sequence_number.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns true if an index is registered in Atoll's system table of schema objects, including when an uncommitted
    /// transaction is adding or removing its registration.
    pub(super) async fn is_index_registered(&self, fragment: FragmentId, index: &str) -> Result<bool> {
        if index == "PRIMARY" {
            return Ok(true);
        }
        let sql = format!(
            "SELECT part FROM {} WHERE fragment = {} AND part = {}",
            self.system.parts,
            fragment.0,
            literal(index)
        );
        let conn = self.control("").await?;
        for level in ["READ UNCOMMITTED", "READ COMMITTED"] {
            conn.execute(&format!("SET TRANSACTION ISOLATION LEVEL {level}")).await?;
            if !conn.query_text(&sql).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Keeps a prepared transaction on its connection until it is finished.
    pub(super) fn hold_prepared(
        &self,
        name: PreparedName,
        conn: Arc<SiteConnection>,
        xid: String,
        index_drops: PendingIndexDrops,
    ) {
        self.prepared_transactions.lock().insert(name, PreparedTransaction { conn, xid, index_drops });
    }

    pub(super) async fn fetch_statistics(&self, fragment: FragmentId) -> Result<()> {
        let (schema, name) = match self.layouts.read().get(&fragment) {
            Some(layout) => (layout.schema.clone(), layout.name.clone()),
            None => (self.options.schema.clone(), table_name(fragment)),
        };
        let sql = format!(
            "SELECT TABLE_ROWS, DATA_LENGTH FROM information_schema.TABLES WHERE TABLE_SCHEMA = {} AND TABLE_NAME = {}",
            literal(&schema),
            literal(&name)
        );
        let rows = self.control("").await?.query_text(&sql).await?;
        let (rows, bytes) = rows.first().map_or((0, 0), |row| (column_u64(row, 0), column_u64(row, 1)));
        self.statistics.update(fragment, rows, bytes);
        Ok(())
    }

    /// Returns the XIDs of the prepared XA transactions.
    async fn prepared_xids(&self, conn: &SiteConnection) -> Result<HashSet<String>> {
        // The columns are `formatID`, `gtrid_length`, `bqual_length` and `data`.
        Ok(conn.query_text("XA RECOVER").await?.iter().map(|row| column_string(row, 3)).collect())
    }

    /// Reads the ledger, ordered by name.
    async fn read_ledger(&self, conn: &SiteConnection) -> Result<Vec<LedgerEntry>> {
        let branches = &self.system.branches;
        let sql = format!(
            "SELECT name, xid, session, made < UTC_TIMESTAMP() - INTERVAL {LEDGER_RETENTION_SECONDS} SECOND, \
             TIMESTAMPDIFF(MICROSECOND, '1970-01-01', made) FROM {branches} ORDER BY name"
        );
        // Read uncommitted rows, because a prepared transaction's ledger row is written by that transaction and is not
        // committed yet.
        conn.execute("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED").await?;
        match conn.query_text(&sql).await {
            Ok(rows) => {
                let parse_entry = |row: &_| LedgerEntry {
                    name: column_string(row, 0),
                    xid: column_string(row, 1),
                    session: column_u64(row, 2),
                    is_expired: column_u64(row, 3) == 1,
                    prepared_at: i64::try_from(column_u64(row, 4)).ok(),
                };
                Ok(rows.iter().map(parse_entry).collect())
            }
            // No transaction has ever been prepared at this site.
            Err(e) if matches!(e.kind(), ErrorKind::UndefinedTable | ErrorKind::InvalidCatalog) => Ok(vec![]),
            Err(e) => Err(e),
        }
    }

    /// Deletes the ledger rows of finished transactions.
    async fn delete_ledger_rows(&self, conn: &SiteConnection, names: &[String]) -> Result<()> {
        for names in names.chunks(1000) {
            // A row that is still uncommitted is locked. Time out quickly and leave it for a later call.
            let sql = format!(
                "SET SESSION innodb_lock_wait_timeout = 1; SET TRANSACTION ISOLATION LEVEL READ COMMITTED; \
                 DELETE FROM {} WHERE name IN ({})",
                self.system.branches,
                names.iter().map(|name| literal(name)).collect::<Vec<_>>().join(", ")
            );
            conn.execute(&sql).await?;
        }
        Ok(())
    }

    /// Lists the prepared branches from the ledger, and deletes old rows of finished ones.
    pub(super) async fn list_prepared_branches(&self) -> Result<Vec<PreparedBranch>> {
        let conn = self.control("").await?;
        // A standby may not have replayed the primary's prepared transactions yet. It becomes writable only after it
        // has done so and is promoted.
        if conn.query_text("SELECT @@global.read_only + 0").await?.first().is_some_and(|row| column_u64(row, 0) != 0) {
            return Err(self.name.unavailable(
                "the server is read-only and may be a standby, which cannot list prepared transactions reliably",
            ));
        }
        let held_names: Vec<PreparedName> = self.prepared_transactions.lock().keys().cloned().collect();
        let ledger = self.read_ledger(&conn).await?;
        let prepared = self.prepared_xids(&conn).await?;
        let (still_prepared, ended): (Vec<_>, Vec<_>) =
            ledger.into_iter().partition(|entry| prepared.contains(&entry.xid));
        let expired_names: Vec<String> =
            ended.into_iter().filter(|entry| entry.is_expired).map(|entry| entry.name).collect();
        if !expired_names.is_empty()
            && let Err(error) = self.delete_ledger_rows(&conn, &expired_names).await
        {
            tracing::debug!(site = self.name.0, %error, "could not delete old rows from the prepared transaction ledger");
        }
        // Release the connections of transactions that another process has finished.
        self.prepared_transactions
            .lock()
            .retain(|name, transaction| prepared.contains(&transaction.xid) || !held_names.contains(name));
        // Skip invalid names, which Atoll cannot have written.
        let branch = |entry: LedgerEntry| {
            Some(PreparedBranch { name: PreparedName::new(entry.name).ok()?, prepared_at: entry.prepared_at })
        };
        Ok(still_prepared.into_iter().filter_map(branch).collect())
    }

    /// Returns the ids of the connections that belong to ended node incarnations.
    pub(super) async fn sessions_to_fence(
        &self,
        conn: &SiteConnection,
        owner: &Owner,
        target: FenceTarget,
    ) -> Result<Vec<u64>> {
        let holds_lock = |prefix: String| format!("IS_USED_LOCK(CONCAT({}, ID)) = ID", literal(&prefix));
        let condition = match target {
            FenceTarget::Incarnation(incarnation) => {
                holds_lock(connection::owner_lock_prefix(&owner.marker_of(incarnation)))
            }
            FenceTarget::AllOthers => {
                let is_own_connection = holds_lock(connection::owner_lock_prefix(&owner.own_marker()));
                format!("{} AND NOT COALESCE({is_own_connection}, FALSE)", holds_lock(owner.cluster_prefix()))
            }
        };
        let rows = conn.query_text(&format!("SELECT ID FROM information_schema.PROCESSLIST WHERE {condition}")).await?;
        Ok(rows.iter().map(|row| column_u64(row, 0)).collect())
    }

    /// Finishes a prepared transaction that is not on one of this process's connections.
    pub(super) async fn finish_by_name(&self, name: &PreparedName, verb: &str) -> Result<FinishOutcome> {
        let conn = self.control("").await?;
        for _ in 0..MAX_FINISH_ATTEMPTS {
            let ledger = self.read_ledger(&conn).await?;
            let Some(LedgerEntry { xid, session, .. }) = ledger.into_iter().find(|entry| entry.name == name.as_str())
            else {
                return Ok(FinishOutcome::Missing);
            };
            // Check this after reading the ledger, so that a transaction that has just finished is not listed.
            if !self.prepared_xids(&conn).await?.contains(&xid) {
                return Ok(FinishOutcome::Missing);
            }
            match conn.query_text(&format!("XA {verb} {}", literal(&xid))).await {
                Ok(_) => return Ok(FinishOutcome::Resolved),
                Err(e) if e.kind() == ErrorKind::UndefinedObject => {}
                Err(e) => return Err(e),
            }
            // The transaction's connection is still open. Killing it leaves the transaction prepared.
            match conn.query_text(&format!("KILL {session}")).await {
                Err(e) if e.kind() == ErrorKind::InsufficientPrivilege => return Err(e),
                // The connection may already be closed.
                _ => {}
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Err(self.name.unavailable(format!("prepared transaction {name} is still held by another connection")))
    }
}

/// A prepared transaction, its connection, and the cleanup to run when it is finished.
pub(super) struct PreparedTransaction {
    pub(super) conn: Arc<SiteConnection>,
    pub(super) xid: String,
    pub(super) index_drops: PendingIndexDrops,
}

/// A row of the ledger.
struct LedgerEntry {
    name: String,
    xid: String,
    /// The id of the connection that prepared the transaction.
    session: u64,
    /// True if the row is older than [`LEDGER_RETENTION_SECONDS`].
    is_expired: bool,
    /// The time at which the row was written, in microseconds since the Unix epoch.
    prepared_at: Option<i64>,
}
