//! A private MariaDB server, with direct access for tests.

use atoll_e2e::mariadb::MariaDb;
use mysql_async::Conn;
use mysql_async::prelude::Queryable as _;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};

type QueryResult<T> = Result<T, Box<dyn std::error::Error>>;

/// A MariaDB server for one test.
pub struct Maria {
    pub server: MariaDb,
    databases: AtomicU32,
}

impl Maria {
    /// Creates and starts a server.
    pub async fn start() -> io::Result<Self> {
        Self::start_with(&[]).await
    }

    /// Like `start`, with additional settings.
    pub async fn start_with(settings: &[&str]) -> io::Result<Self> {
        let server = tokio::task::block_in_place(|| MariaDb::start(settings))?;
        Ok(Maria { server, databases: AtomicU32::new(0) })
    }

    /// Returns the URL of a database for the test user.
    pub fn url(&self, database: &str) -> String {
        self.server.url(database)
    }

    /// Creates a database and returns its name.
    pub async fn create_database(&self) -> QueryResult<String> {
        let name = format!("test{}", self.databases.fetch_add(1, Ordering::Relaxed));
        self.run("app", &format!("CREATE DATABASE {name}")).await?;
        Ok(name)
    }

    /// Runs statements directly on the server.
    pub async fn run(&self, database: &str, sql: &str) -> QueryResult<()> {
        let mut conn = Conn::from_url(self.url(database)).await?;
        conn.query_drop(sql).await?;
        Ok(conn.disconnect().await?)
    }

    /// Runs a query that returns one number.
    pub async fn query_number(&self, database: &str, sql: &str) -> QueryResult<i64> {
        let mut conn = Conn::from_url(self.url(database)).await?;
        let number = conn.query_first(sql).await?.ok_or("no row")?;
        conn.disconnect().await?;
        Ok(number)
    }
}
