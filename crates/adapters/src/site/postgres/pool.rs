//! Connections to a PostgreSQL server, for the pool.

use super::connection::Connection;
use super::options::PostgresOptions;
use super::tls::Tls;
use crate::site::name::SiteName;
use crate::site::pool;
use atoll_model::Result;
use atoll_ports::site::BranchOptions;
use std::sync::Arc;
use tokio_postgres::{Client, SimpleQueryMessage};

/// Connections of a site.
pub(super) type Pool = pool::Pool<Connector>;

/// A connection on loan. Dropping it gives it back.
pub(super) type Lease = pool::Lease<Connector>;

/// A pool of so many connections at most; none is made yet.
pub(super) fn new(options: &PostgresOptions, site: &SiteName, size: usize) -> Arc<Pool> {
    let connector = Connector { options: options.clone(), site: site.clone() };
    Pool::new(connector, options.limits, site.clone(), size)
}

/// Makes connections.
pub(super) struct Connector {
    options: PostgresOptions,
    site: SiteName,
}

impl Connector {
    /// Sets what correctness rests on, whatever the server and the site's URL say, and tells the server's process. It is no option of the connection's
    /// beginning, since poolers drop those or refuse them.
    async fn settle(&self, client: &Client) -> Result<u64> {
        // Cursors are read to their end, so the plan for all rows is the one wanted. Every `synchronous_commit` but `off` waits for the server's disk;
        // it is set even if it stays what it is, lest a reload of the configuration turn it off.
        let sql = format!(
            "SELECT pg_backend_pid(), set_config('standard_conforming_strings', 'on', false), \
             set_config('TimeZone', 'UTC', false), set_config('default_transaction_isolation', 'read committed', false), \
             set_config('lock_timeout', '{}', false), set_config('cursor_tuple_fraction', '1', false), \
             set_config('synchronous_commit', COALESCE(NULLIF(current_setting('synchronous_commit'), 'off'), 'local'), false)",
            BranchOptions::LOCK_TIMEOUT.as_millis()
        );
        let answer = client.simple_query(&sql).await.map_err(|e| self.site.error(&e))?;
        let row = answer.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        let process = row.and_then(|row| row.get(0)).and_then(|process| process.parse().ok());
        process.ok_or_else(|| self.site.unavailable("it does not take settings of a session"))
    }
}

impl pool::Connector for Connector {
    type Connection = Connection;

    async fn connect(&self) -> Result<Connection> {
        let tls = Tls::new(&self.options.tls).map_err(|why| self.site.unavailable(why))?;
        let (client, connection) = self.options.config.connect(tls.clone()).await.map_err(|e| self.site.refused(&e))?;
        if connection.parameter("server_encoding") != Some("UTF8") {
            return Err(self
                .site
                .unavailable("its database is not encoded in UTF8")
                .hint("CREATE DATABASE … ENCODING 'UTF8' TEMPLATE template0"));
        }
        let site = self.site.clone();
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(site = site.0, %error, "a connection has ended");
            }
        });
        let process = self.settle(&client).await?;
        Ok(Connection::new(client, process, tls))
    }

    fn is_closed(&self, connection: &Connection) -> bool {
        connection.client.is_closed()
    }

    async fn try_out(&self, connection: &mut Connection) -> bool {
        connection.client.check_connection().await.is_ok()
    }
}
