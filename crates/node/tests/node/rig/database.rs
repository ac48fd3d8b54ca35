//! A database on a private PostgreSQL or MariaDB server.

use super::TestResult;
use super::maria::Maria;
use super::server::Server;
use atoll_e2e::mariadb;
use mysql_async::Conn;
use mysql_async::prelude::Queryable as _;

/// The kind of server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Engine {
    Postgres,
    Maria,
}

enum Backend {
    Postgres(Server),
    Maria(Box<Maria>),
}

/// A database and its server.
pub struct Database {
    server: Backend,
    name: String,
}

fn to_send_error(error: Box<dyn std::error::Error>) -> Box<dyn std::error::Error + Send + Sync> {
    error.to_string().into()
}

impl Database {
    /// Starts a server and creates a database on it.
    pub async fn start(engine: Engine) -> TestResult<Self> {
        match engine {
            Engine::Postgres => Self::postgres(&["max_prepared_transactions=50"]).await,
            Engine::Maria => {
                let server = Maria::start().await?;
                let name = server.create_database().await.map_err(to_send_error)?;
                Ok(Database { server: Backend::Maria(Box::new(server)), name })
            }
        }
    }

    /// Starts a PostgreSQL server with the given settings.
    pub async fn postgres(settings: &[&str]) -> TestResult<Self> {
        let server = Server::start_with(settings).await?;
        let name = server.create_database().await.map_err(to_send_error)?;
        Ok(Database { server: Backend::Postgres(server), name })
    }

    pub fn url(&self) -> String {
        match &self.server {
            Backend::Postgres(server) => server.url(&self.name),
            Backend::Maria(server) => server.url(&self.name),
        }
    }

    pub fn crash(&mut self) {
        match &mut self.server {
            Backend::Postgres(server) => server.crash(),
            Backend::Maria(server) => server.server.crash(),
        }
    }

    pub async fn restart(&mut self) -> std::io::Result<()> {
        match &mut self.server {
            Backend::Postgres(server) => server.restart().await,
            Backend::Maria(server) => tokio::task::block_in_place(|| server.server.start_again()),
        }
    }

    /// Returns the number of Atoll's prepared transactions.
    pub async fn prepared_count(&self) -> TestResult<i64> {
        match &self.server {
            Backend::Postgres(server) => {
                let sql = "SELECT count(*) FROM pg_prepared_xacts WHERE starts_with(gid, 'atoll_')";
                server.query_number(&self.name, sql).await.map_err(to_send_error)
            }
            Backend::Maria(server) => {
                let mut conn = Conn::from_url(server.url(&self.name)).await?;
                let rows: Vec<mysql_async::Row> = conn.query("XA RECOVER").await?;
                conn.disconnect().await?;
                Ok(i64::try_from(rows.len())?)
            }
        }
    }

    /// Runs SQL statements.
    pub async fn run(&self, sql: &str) -> TestResult {
        match &self.server {
            Backend::Postgres(server) => server.run(&self.name, sql).await.map_err(to_send_error),
            Backend::Maria(server) => server.run(&self.name, sql).await.map_err(to_send_error),
        }
    }

    /// Runs a query that returns a single number.
    pub async fn query_number(&self, sql: &str) -> TestResult<i64> {
        match &self.server {
            Backend::Postgres(server) => server.query_number(&self.name, sql).await.map_err(to_send_error),
            Backend::Maria(server) => server.query_number(&self.name, sql).await.map_err(to_send_error),
        }
    }

    /// Prepares a transaction that does not belong to this cluster.
    pub async fn prepare_foreign(&self, name: &str) -> TestResult {
        match &self.server {
            Backend::Postgres(server) => {
                let sql = format!("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION '{name}'");
                server.run(&self.name, &sql).await.map_err(to_send_error)
            }
            Backend::Maria(server) => {
                let entry = format!(
                    "INSERT INTO atoll_branches (name, xid, session, made) VALUES ('{name}', 'x{name}', 1, NOW())"
                );
                let sql = format!("XA START 'x{name}'; {entry}; XA END 'x{name}'; XA PREPARE 'x{name}'");
                server.run(&self.name, &sql).await.map_err(to_send_error)
            }
        }
    }

    /// Commits the only prepared transaction of a PostgreSQL server, as an operator could.
    pub async fn commit_prepared(&self) -> TestResult {
        let (client, connection) = tokio_postgres::connect(&self.url(), tokio_postgres::NoTls).await?;
        tokio::spawn(connection);
        let name: String = client.query_one("SELECT gid FROM pg_prepared_xacts", &[]).await?.try_get(0)?;
        self.run(&format!("COMMIT PREPARED '{name}'")).await
    }

    /// Returns the number of all prepared transactions, including foreign ones.
    pub async fn total_prepared_count(&self) -> TestResult<i64> {
        match &self.server {
            Backend::Postgres(server) => {
                server.query_number(&self.name, "SELECT count(*) FROM pg_prepared_xacts").await.map_err(to_send_error)
            }
            Backend::Maria(_) => self.prepared_count().await,
        }
    }

    /// Returns the number of committed tables that store replicas.
    pub async fn replica_table_count(&self) -> TestResult<i64> {
        let number = match &self.server {
            Backend::Postgres(server) => {
                let sql =
                    "SELECT count(*) FROM pg_class WHERE relkind = 'r' AND relnamespace = to_regnamespace('atoll')";
                server.query_number(&self.name, sql).await
            }
            Backend::Maria(server) => {
                let sql = "SELECT COUNT(*) FROM information_schema.TABLES JOIN atoll_parts \
                           ON TABLE_NAME = CONCAT('f', fragment) AND part = '' WHERE TABLE_SCHEMA = DATABASE()";
                match server.query_number(&self.name, sql).await {
                    // Atoll has not created anything in this database yet.
                    Err(e) if e.to_string().contains("doesn't exist") => Ok(0),
                    number => number,
                }
            }
        };
        number.map_err(to_send_error)
    }

    /// Returns true if the URL refers to a MariaDB test server.
    pub fn is_maria(url: &str) -> bool {
        url.starts_with("mysql:") && url.contains(mariadb::USER)
    }
}
