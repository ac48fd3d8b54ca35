//! Atoll's system tables at a site, in the database where it creates its tables.
//!
//! * `atoll_branches`, called the *ledger*, maps the names of prepared transactions to XIDs. A transaction writes its
//!   own row just before it is prepared, and the ledger is read at READ UNCOMMITTED, so the row exists exactly while
//!   the transaction does. Rows of committed transactions are deleted later.
//! * `atoll_locks` has one row for each lock ID, and a transaction takes a lock by locking that row. There are lock IDs
//!   for values ([`VALUE_LOCK_ROWS`]) and for whole indexes ([`INDEX_LOCK_ROWS`]). Unlike `GET_LOCK` locks, row locks
//!   last until the transaction ends, even if it is prepared. Values that hash to the same lock ID only cause extra
//!   waiting.
//! * `atoll_parts` registers each table and index that a committed transaction has created. The server cannot roll DDL
//!   back, so a table or index without a row here is left over from a rollback and is ignored.
//!
//! Invariant: these tables are complete before the first transaction locks or writes.

use super::layout::quote;
use super::site_connection::SiteConnection;
use atoll_model::{Error, ErrorKind, Result};
use std::time::Duration;

/// The number of lock rows for values.
pub(super) const VALUE_LOCK_ROWS: u64 = 65_536;

/// The number of lock rows for whole indexes. They follow those for values.
pub(super) const INDEX_LOCK_ROWS: u64 = 1024;

/// The maximum number of retries if another Atoll process is creating the tables concurrently.
const MAX_RETRIES: u32 = 5;

/// The quoted, qualified names of the system tables.
#[derive(Debug)]
pub(super) struct SystemTables {
    schema: String,
    pub(super) branches: String,
    pub(super) locks: String,
    pub(super) parts: String,
}

impl SystemTables {
    pub(super) fn new(schema: &str) -> Self {
        let qualify = |name: &str| format!("{}.{}", quote(schema), quote(name));
        SystemTables {
            schema: quote(schema),
            branches: qualify("atoll_branches"),
            locks: qualify("atoll_locks"),
            parts: qualify("atoll_parts"),
        }
    }

    /// Creates and fills any missing system tables.
    pub(super) async fn ensure(&self, conn: &SiteConnection) -> Result<()> {
        for attempt in 0.. {
            let outcome = if self.is_complete(conn).await? { Ok(()) } else { self.create_tables(conn).await };
            match outcome {
                Err(e) if attempt < MAX_RETRIES && matches!(e.kind(), ErrorKind::Deadlock | ErrorKind::LockTimeout) => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                outcome => return outcome,
            }
        }
        Ok(())
    }

    async fn is_complete(&self, conn: &SiteConnection) -> Result<bool> {
        // `atoll_parts` is created last.
        let sql = format!("SELECT (SELECT COUNT(*) FROM {}), (SELECT COUNT(*) FROM {})", self.locks, self.parts);
        match conn.query_text(&sql).await {
            Ok(rows) => Ok(rows
                .first()
                .is_some_and(|row| super::values::column_u64(row, 0) == VALUE_LOCK_ROWS + INDEX_LOCK_ROWS)),
            Err(e) if matches!(e.kind(), ErrorKind::UndefinedTable | ErrorKind::InvalidCatalog) => Ok(false),
            Err(e) => Err(e),
        }
    }

    async fn create_tables(&self, conn: &SiteConnection) -> Result<()> {
        // A user who may not create the database can still use an existing one.
        match conn.execute(&format!("CREATE DATABASE IF NOT EXISTS {}", self.schema)).await {
            Err(e) if e.kind() != ErrorKind::InsufficientPrivilege => return Err(e),
            _ => {}
        }
        let digits = (0..16).map(|d| format!("SELECT {d}{}", if d == 0 { " AS d" } else { "" }));
        let digits = digits.collect::<Vec<_>>().join(" UNION ALL ");
        let numbers = format!(
            "SELECT a.d + 16 * b.d + 256 * c.d + 4096 * e.d FROM ({digits}) a, ({digits}) b, ({digits}) c, ({digits}) e"
        );
        let index_lock_numbers = format!(
            "SELECT {VALUE_LOCK_ROWS} + a.d + 16 * b.d + 256 * c.d FROM ({digits}) a, ({digits}) b, ({digits}) c"
        );
        for command in [
            format!(
                "CREATE TABLE IF NOT EXISTS {} (name VARCHAR(200) CHARACTER SET ascii COLLATE ascii_bin PRIMARY KEY, \
                 xid VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL, session BIGINT NOT NULL, \
                 made DATETIME NOT NULL) ENGINE=InnoDB COMMENT='Atoll: prepared transactions'",
                self.branches
            ),
            format!(
                "CREATE TABLE IF NOT EXISTS {} (k INT UNSIGNED PRIMARY KEY) ENGINE=InnoDB \
                 COMMENT='Atoll: locks of values'",
                self.locks
            ),
            format!("INSERT IGNORE INTO {} (k) {numbers}", self.locks),
            format!("INSERT IGNORE INTO {} (k) {index_lock_numbers} WHERE c.d < {}", self.locks, INDEX_LOCK_ROWS / 256),
            format!(
                "CREATE TABLE IF NOT EXISTS {} (fragment BIGINT UNSIGNED, \
                 part VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin, PRIMARY KEY (fragment, part)) ENGINE=InnoDB \
                 COMMENT='Atoll: tables and indexes that count'",
                self.parts
            ),
        ] {
            conn.execute(&command).await?;
        }
        if self.is_complete(conn).await? {
            return Ok(());
        }
        Err(Error::unclassified(format!("lock table {} has an unexpected number of rows", self.locks)))
    }
}
