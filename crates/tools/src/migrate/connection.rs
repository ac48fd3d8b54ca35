//! The connections of a migration, and its errors.
//!
//! Invariant: both servers print values with the same settings, whatever the defaults of their roles and databases.

use atoll_cli::client::{Client, ClientError, Event, Row, SYSTEM_SEARCH_PATH, Target, quote_literal};

pub(super) const SOURCE: &str = "source";
pub(super) const TARGET: &str = "target";

/// Without row security, a query fails instead of omitting rows. Older servers lack some of the timeouts.
const SETTINGS: &str = "SET datestyle = ISO; SET intervalstyle = postgres; SET timezone = UTC; \
    SET extra_float_digits = 3; SET bytea_output = hex; SET standard_conforming_strings = on; SET row_security = off; \
    SET synchronous_commit = on; SET default_transaction_isolation = 'read committed'; \
    SET default_transaction_read_only = off; \
    SELECT set_config(name, '0', false) FROM pg_settings WHERE name IN ('statement_timeout', 'lock_timeout', \
        'transaction_timeout', 'idle_session_timeout', 'idle_in_transaction_session_timeout')";

const RUN_LOCK: &str = "SET LOCAL lock_timeout = '20s'; SELECT pg_advisory_lock(1096044364, 2)";

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// A request to the source or to the target has failed.
    #[error("{0}: {1}")]
    Client(&'static str, ClientError),
    /// The migration cannot continue.
    #[error("{0}")]
    Stopped(String),
}

pub(super) type Result<T> = std::result::Result<T, Error>;

pub(super) struct Connection {
    pub(super) address: Target,
    side: &'static str,
    client: Client,
}

impl Connection {
    pub(super) async fn open(side: &'static str, address: &Target) -> Result<Self> {
        let client = address.connect().await.map_err(|error| Error::Client(side, error))?;
        let mut connection = Self { address: address.clone(), side, client };
        connection.run(&format!("SET search_path = {SYSTEM_SEARCH_PATH}; {SETTINGS}")).await?;
        Ok(connection)
    }

    /// Like [`Self::open`], but excludes other runs of the command for as long as the connection lasts. This also waits
    /// for the last statement of a killed run.
    pub(super) async fn open_exclusive(side: &'static str, address: &Target) -> Result<Self> {
        let mut connection = Self::open(side, address).await?;
        if connection.run_unless_locked(RUN_LOCK).await? {
            return Ok(connection);
        }
        Err(Error::Stopped(format!("another atoll migrate is connected to the {side}")))
    }

    /// Connects to the target's default database.
    pub(super) async fn open_default(address: &Target) -> Result<Self> {
        Self::open(TARGET, &address.clone().with_database("atoll")).await
    }

    /// Connects to the target, or returns `None` if its database does not exist.
    pub(super) async fn open_if_exists(address: &Target) -> Result<Option<Self>> {
        let error = match Self::open_exclusive(TARGET, address).await {
            Ok(connection) => return Ok(Some(connection)),
            Err(error) => error,
        };
        let Ok(mut default) = Self::open_default(address).await else { return Err(error) };
        let sql = format!("SELECT 1 FROM pg_database WHERE datname = {}", quote_literal(address.database()));
        if default.has_rows(&sql).await? { Err(error) } else { Ok(None) }
    }

    /// Returns the first `N` columns of the last result. NULL becomes the empty string.
    pub(super) async fn rows<const N: usize>(&mut self, sql: &str) -> Result<Vec<[String; N]>> {
        let side = self.side;
        let result = self.client.query(sql).await.map_err(|error| Error::Client(side, error))?;
        let mut rows = Vec::with_capacity(result.rows.len());
        for row in &result.rows {
            rows.push(std::array::from_fn(|column| row.get(column).unwrap_or_default().into_owned()));
        }
        Ok(rows)
    }

    pub(super) async fn column(&mut self, sql: &str) -> Result<Vec<String>> {
        Ok(self.rows::<1>(sql).await?.into_iter().flatten().collect())
    }

    pub(super) async fn value(&mut self, sql: &str) -> Result<String> {
        Ok(self.column(sql).await?.pop().unwrap_or_default())
    }

    pub(super) async fn has_rows(&mut self, sql: &str) -> Result<bool> {
        Ok(!self.column(sql).await?.is_empty())
    }

    pub(super) async fn run(&mut self, sql: &str) -> Result<()> {
        self.column(sql).await.map(drop)
    }

    /// Runs statements, and returns false if they have exceeded `lock_timeout`.
    pub(super) async fn run_unless_locked(&mut self, sql: &str) -> Result<bool> {
        match self.run(sql).await {
            Err(Error::Client(_, error)) if matches!(error.sqlstate(), Some("55P03" | "40P01")) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Runs statements, and returns the SQLSTATE of their error if they have failed.
    pub(super) async fn failure(&mut self, sql: &str) -> Result<Option<String>> {
        match self.run(sql).await {
            Err(Error::Client(_, ClientError::Server(error))) => Ok(Some(error.code)),
            result => result.map(|()| None),
        }
    }

    /// Passes each row of a query to `visit`, without buffering the result.
    pub(super) async fn scan(&mut self, sql: &str, mut visit: impl FnMut(&Row)) -> Result<()> {
        let side = self.side;
        let convert = move |error: ClientError| Error::Client(side, error);
        self.client.send(sql).await.map_err(convert)?;
        let mut result = Ok(());
        loop {
            match self.client.next().await.map_err(convert)? {
                Event::Row(row) => visit(&row),
                Event::Error(error) => result = Err(convert(error.into())),
                Event::Ready => return result,
                _ => {}
            }
        }
    }
}
