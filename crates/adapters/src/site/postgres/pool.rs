//! Opens pooled connections to a PostgreSQL server.

use super::options::PostgresOptions;
use super::tls::Tls;
use crate::site::name::SiteName;
use crate::site::pool;
use atoll_model::Result;
use atoll_ports::site::BranchOptions;
use atoll_ports::task;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, SimpleQueryMessage, Statement};

/// The maximum number of prepared statements cached per connection. The cache is cleared when it is full.
const MAX_STATEMENTS: usize = 256;

/// An open connection and its prepared statement cache.
pub(super) struct Connection {
    pub(super) client: Client,
    /// The process id of the server's backend.
    pub(super) backend_pid: u64,
    pub(super) tls: Tls,
    pub(super) statements: Mutex<HashMap<String, Statement>>,
}

impl Connection {
    pub(super) fn new(client: Client, backend_pid: u64, tls: Tls) -> Self {
        Connection { client, backend_pid, tls, statements: Mutex::default() }
    }

    /// Returns a cached prepared statement. The parameter types must match too, because replacing a column can change
    /// them without changing the text.
    pub(super) fn cached_statement(&self, sql: &str, types: &[Type]) -> Option<Statement> {
        self.statements.lock().get(sql).filter(|cached| cached.params() == types).cloned()
    }

    /// Prepares a statement, or returns it from the cache.
    pub(super) async fn prepare(&self, sql: &str, types: &[Type]) -> Result<Statement, tokio_postgres::Error> {
        if let Some(cached) = self.cached_statement(sql, types) {
            return Ok(cached);
        }
        let statement = Box::pin(self.client.prepare_typed(sql, types)).await?;
        let mut statements = self.statements.lock();
        if statements.len() >= MAX_STATEMENTS {
            statements.clear();
        }
        statements.insert(sql.to_owned(), statement.clone());
        Ok(statement)
    }
}

/// The connection pool of a site.
pub(super) type Pool = pool::Pool<Connector>;

/// A connection borrowed from the pool. Dropping it returns it.
pub(super) type Lease = pool::Lease<Connector>;

/// Creates an empty pool of at most `size` connections.
pub(super) fn new(options: &PostgresOptions, site: &SiteName, size: usize) -> Arc<Pool> {
    let connector = Connector { options: options.clone(), site: site.clone() };
    Pool::new(connector, options.limits, site.clone(), size)
}

/// Opens connections for the pool.
pub(super) struct Connector {
    options: PostgresOptions,
    site: SiteName,
}

impl Connector {
    /// Applies the session settings that correctness depends on, overriding the server's and the URL's, and returns the
    /// backend's process id. The settings are not sent as startup options, because connection poolers drop or reject
    /// those.
    async fn configure_session(&self, client: &Client) -> Result<u64> {
        // Cursors are read to their end, so `cursor_tuple_fraction` tells the planner to optimize for all rows.
        // `synchronous_commit` is changed only from `off`, because every other value waits for the local flush. It is
        // set for the session even if unchanged, so that a configuration reload cannot turn it off.
        let sql = format!(
            "SELECT pg_backend_pid(), set_config('standard_conforming_strings', 'on', false), \
             set_config('TimeZone', 'UTC', false), set_config('default_transaction_isolation', 'read committed', false), \
             set_config('lock_timeout', '{}', false), set_config('cursor_tuple_fraction', '1', false), \
             set_config('synchronous_commit', COALESCE(NULLIF(current_setting('synchronous_commit'), 'off'), 'local'), false)",
            BranchOptions::LOCK_TIMEOUT.as_millis()
        );
        let response = client.simple_query(&sql).await.map_err(|e| self.site.convert_postgres_error(&e))?;
        let row = response.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        let backend_pid = row.and_then(|row| row.get(0)).and_then(|backend_pid| backend_pid.parse().ok());
        backend_pid.ok_or_else(|| self.site.unavailable("could not apply session settings"))
    }
}

impl pool::Connector for Connector {
    type Connection = Connection;

    async fn connect(&self) -> Result<Connection> {
        let tls = Tls::new(&self.options.tls).map_err(|reason| self.site.unavailable(reason))?;
        let (client, connection) =
            self.options.config.connect(tls.clone()).await.map_err(|e| self.site.connect_error(&e))?;
        if connection.parameter("server_encoding") != Some("UTF8") {
            return Err(self
                .site
                .unavailable("database encoding is not UTF8")
                .hint("Create the database with CREATE DATABASE ... ENCODING 'UTF8' TEMPLATE template0."));
        }
        let site = self.site.clone();
        task::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(site = site.0, %error, "connection to site was closed");
            }
        });
        let backend_pid = self.configure_session(&client).await?;
        Ok(Connection::new(client, backend_pid, tls))
    }

    fn is_closed(&self, connection: &Connection) -> bool {
        connection.client.is_closed()
    }

    async fn check_health(&self, connection: &mut Connection) -> bool {
        connection.client.check_connection().await.is_ok()
    }
}
