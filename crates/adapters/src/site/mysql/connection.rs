//! Opens pooled connections to a MySQL or MariaDB server.
//!
//! Invariant: every connection has the same session settings, regardless of the server's configuration: UTF-8 text,
//! binary collation without padding, strict mode, no backslash escapes, and UTC.

use super::error::number;
use super::options::{Encryption, MysqlOptions};
use crate::site::name::SiteName;
use crate::site::owner::Owner;
use crate::site::pool;
use atoll_model::{Error, Result};
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, DriverError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The connection pool of a site.
pub(super) type Pool = pool::Pool<Connector>;

/// A connection borrowed from the pool. Dropping it returns it.
pub(super) type Lease = pool::Lease<Connector>;

/// Returns the prefix of the named locks (`GET_LOCK`) that identify the connections of a node incarnation. The
/// connection id is appended to it.
pub(super) fn owner_lock_prefix(incarnation_marker: &str) -> String {
    format!("{incarnation_marker}/")
}

/// The server's `max_allowed_packet` as last read, or 0 if it must be read again. A session keeps the limit that it
/// started with, so the pools discard connections that have a different one.
pub(super) type PacketLimit = Arc<AtomicUsize>;

/// Creates an empty pool of at most `size` connections.
pub(super) fn pool(
    options: &MysqlOptions,
    site: &SiteName,
    owner: &Option<Owner>,
    packet_limit: PacketLimit,
    size: usize,
) -> Arc<Pool> {
    let connector = Connector {
        options: options.clone(),
        site: site.clone(),
        owner: owner.clone(),
        packet_limit,
        skips_name: AtomicBool::new(false),
    };
    Pool::new(connector, options.limits, site.clone(), size)
}

/// The server product: MariaDB or MySQL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Flavor {
    MariaDb,
    MySql,
}

impl Flavor {
    /// Returns the collation for text. It has no padding and sorts by code point, which equals UTF-8 byte order.
    pub(super) fn collation(self) -> &'static str {
        match self {
            Flavor::MariaDb => "utf8mb4_nopad_bin",
            Flavor::MySql => "utf8mb4_0900_bin",
        }
    }

    /// Returns the clause that takes shared row locks.
    pub(super) fn share_lock_clause(self) -> &'static str {
        match self {
            Flavor::MariaDb => "LOCK IN SHARE MODE",
            Flavor::MySql => "FOR SHARE",
        }
    }
}

/// Identifies one run of a server. Connection IDs are unique only within a run.
///
/// The value is a result of `UUID_SHORT()`, which counts up from the server's start time in seconds, times 2^24.
#[derive(Clone, Copy)]
pub(super) struct ServerRun(u64);

impl ServerRun {
    pub(super) fn is_same(self, other: ServerRun) -> bool {
        self.0.abs_diff(other.0) < 1 << 23
    }
}

/// An open connection and the properties of its server.
pub(super) struct Connection {
    pub(super) conn: Conn,
    pub(super) flavor: Flavor,
    pub(super) server_run: ServerRun,
    /// True if a lock timeout rolls back the whole transaction, not just the statement.
    pub(super) rollback_on_timeout: bool,
    /// The maximum size of a statement in bytes, including its parameters.
    pub(super) max_packet: usize,
    pub(super) packet_limit: PacketLimit,
    /// True if the connection must not be reused.
    pub(super) is_broken: bool,
}

/// Opens connections for the pool.
pub(super) struct Connector {
    options: MysqlOptions,
    site: SiteName,
    owner: Option<Owner>,
    packet_limit: PacketLimit,
    /// Set once a certificate has not matched the host name, if `sslmode` allows that. Until then, the handshake
    /// carries the real name, which a proxy may need for routing.
    skips_name: AtomicBool,
}

impl Connector {
    async fn open(&self) -> Result<Conn> {
        let encryption = self.options.encryption;
        if encryption != Encryption::Never {
            atoll_tls::install_provider();
            let options =
                |skips_name| self.options.encrypted(skips_name).map_err(|reason| self.site.unavailable(reason));
            let mut outcome = Conn::new(options(self.skips_name.load(Ordering::Relaxed))?).await;
            let is_name_mismatch =
                outcome.as_ref().is_err_and(|error| error.to_string().contains("not valid for name"));
            if is_name_mismatch && !self.options.verifies_host_name() {
                self.skips_name.store(true, Ordering::Relaxed);
                outcome = Conn::new(options(true)?).await;
            }
            match outcome {
                Err(mysql_async::Error::Driver(DriverError::NoClientSslFlagFromServer))
                    if encryption == Encryption::Preferred => {}
                outcome => return outcome.map_err(|e| self.connect_error(e)),
            }
        }
        Conn::new(self.options.unencrypted()).await.map_err(|e| self.connect_error(e))
    }

    fn connect_error(&self, error: mysql_async::Error) -> Error {
        let hint = match &error {
            mysql_async::Error::Server(e) if e.code == number::NO_SUCH_DATABASE => Some("Create the database first."),
            _ => None,
        };
        let converted = self.site.mysql_connect_error(error);
        match hint {
            Some(hint) => converted.hint(hint),
            None => converted,
        }
    }
}

/// Returns true if the version supports `SKIP LOCKED` and XA transactions that survive a disconnect.
fn is_supported(flavor: Flavor, version: (u16, u16, u16)) -> bool {
    match flavor {
        Flavor::MariaDb => version >= (10, 6, 0),
        Flavor::MySql => version >= (8, 0, 29),
    }
}

/// The number of bytes of a value that the server sorts by (`max_sort_length`). No key or index column is longer.
pub(super) const MAX_SORT_LENGTH: usize = 4096;

fn session_setup_sql(flavor: Flavor) -> String {
    let flavor_settings = match flavor {
        // Otherwise the server converts a long IN list to a join with a table of different types.
        Flavor::MariaDb => ", SESSION in_predicate_conversion_threshold = 0",
        // Otherwise the server reports table statistics that are up to a day old.
        Flavor::MySql => ", SESSION information_schema_stats_expiry = 0",
    };
    format!(
        "SET NAMES utf8mb4 COLLATE {}; SET SESSION sql_mode = 'STRICT_ALL_TABLES,NO_ZERO_DATE,NO_ZERO_IN_DATE,\
         ERROR_FOR_DIVISION_BY_ZERO,NO_ENGINE_SUBSTITUTION,NO_BACKSLASH_ESCAPES,NO_AUTO_VALUE_ON_ZERO', \
         SESSION time_zone = '+00:00', SESSION autocommit = 1, SESSION sql_select_limit = 18446744073709551615, \
         SESSION completion_type = 0, SESSION sql_auto_is_null = 0, SESSION sql_big_selects = 1, \
         SESSION max_sort_length = {MAX_SORT_LENGTH}{flavor_settings}",
        flavor.collation()
    )
}

impl pool::Connector for Connector {
    type Connection = Connection;

    async fn connect(&self) -> Result<Connection> {
        let mut conn = self.open().await?;
        let to_error = |e| self.site.convert_mysql_error(e);
        let settings = "SELECT VERSION(), @@innodb_rollback_on_timeout, @@max_allowed_packet, UUID_SHORT()";
        let settings: Option<(String, bool, usize, u64)> = conn.query_first(settings).await.map_err(to_error)?;
        let (version, rollback_on_timeout, max_packet, uuid) = settings.unwrap_or_default();
        let flavor = if version.contains("MariaDB") { Flavor::MariaDb } else { Flavor::MySql };
        if !is_supported(flavor, conn.server_version()) {
            return Err(self
                .site
                .unavailable(format!("server version {version} is not supported"))
                .hint("Use MariaDB 10.6 or later, or MySQL 8.0.29 or later."));
        }
        conn.query_drop(session_setup_sql(flavor)).await.map_err(to_error)?;
        if let Some(owner) = &self.owner {
            let cluster_prefix = owner.cluster_prefix();
            let incarnation_prefix = owner_lock_prefix(&owner.own_marker());
            let locks = format!(
                "DO GET_LOCK(CONCAT('{cluster_prefix}', CONNECTION_ID()), 0), GET_LOCK(CONCAT('{incarnation_prefix}', CONNECTION_ID()), 0)"
            );
            conn.query_drop(locks).await.map_err(to_error)?;
        }
        self.packet_limit.store(max_packet, Ordering::Relaxed);
        let packet_limit = self.packet_limit.clone();
        let server_run = ServerRun(uuid);
        Ok(Connection { conn, flavor, server_run, rollback_on_timeout, max_packet, packet_limit, is_broken: false })
    }

    fn is_closed(&self, connection: &Connection) -> bool {
        let is_outdated = connection.max_packet != self.packet_limit.load(Ordering::Relaxed);
        connection.is_broken || is_outdated || connection.conn.is_disconnected()
    }

    async fn check_health(&self, connection: &mut Connection) -> bool {
        connection.conn.ping().await.is_ok()
    }
}
