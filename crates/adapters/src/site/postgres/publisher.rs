//! A PostgreSQL server as the publisher of a subscription. Tables are copied and slots are managed through SQL. Changes
//! arrive on a replication connection.
//!
//! Invariants:
//! - No error quotes the connection string.
//! - Rows and changes are streamed.
//! - Every wait for the server ends.

use super::change_stream;
use super::layout::quote;
use super::options::PostgresOptions;
use super::tls::Tls;
use super::walsender::{self, WalSender};
use crate::site::name::SiteName;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::publisher::{
    Changes, CopySnapshot, Field, Lsn, PublishedTable, Publisher, SlotState, TableCopy, Tuple,
};
use atoll_ports::task::{self, Task};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _, future};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_postgres::types::{FromSql, PgLsn, ToSql};
use tokio_postgres::{Client, Config, Row, SimpleQueryMessage};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum duration of a request that waits for no transaction. TCP keepalives do not detect a server that hangs.
const SHORT_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum wait for any other response or row. A filter may reject rows or changes for a long time.
const LONG_REQUEST_TIMEOUT: Duration = Duration::from_secs(3600);

/// The interval at which a long wait checks that the server answers a new connection.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum number of times that a slot is found in use before taking or dropping it fails.
const MAX_SLOT_ATTEMPTS: u32 = 200;

/// Makes the text of values exact and unambiguous. Without row security, a copy fails instead of omitting rows.
const SETTINGS: &str = "SET search_path = ''; SET datestyle = ISO; SET intervalstyle = postgres; SET timezone = UTC; \
    SET extra_float_digits = 3; SET bytea_output = hex; SET row_security = off; SET synchronous_commit = local; \
    SET default_transaction_isolation = 'read committed'; SET default_transaction_read_only = off; \
    SELECT set_config(name, '0', false) FROM pg_settings WHERE name IN ('statement_timeout', 'lock_timeout', \
        'transaction_timeout', 'idle_session_timeout', 'idle_in_transaction_session_timeout')";

/// Column lists and row filters are read through JSON, because servers before version 15 lack them. The changes of a
/// partition are published as those of its topmost published ancestor.
const TABLES: &str = "WITH listed AS ( \
        SELECT c.oid, c.relkind, p.schemaname, p.tablename, to_jsonb(p) AS entry FROM pg_publication_tables p \
        JOIN pg_namespace n ON n.nspname = p.schemaname \
        JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = p.tablename \
        WHERE p.pubname::text = ANY ($1::text[])) \
    SELECT oid, schemaname::text, tablename::text, \
        ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = listed.oid AND attnum > 0 AND NOT attisdropped \
            AND (attgenerated = '' OR current_setting('server_version_num')::int >= 180000) \
            AND coalesce(entry -> 'attnames' ? attname::text, true) ORDER BY attnum), \
        relkind = 'p', string_agg(coalesce(entry ->> 'rowfilter', 'true'), ' OR ') \
    FROM listed WHERE NOT EXISTS (SELECT FROM pg_partition_ancestors(listed.oid) a \
        JOIN listed other ON other.oid = a.relid WHERE other.oid <> listed.oid) \
    GROUP BY 1, 2, 3, 4, 5 ORDER BY 1";

const SNAPSHOT: &str = "SELECT txid_snapshot_xmax(s), ARRAY(SELECT txid_snapshot_xip(s)), pg_current_wal_insert_lsn() \
    FROM txid_current_snapshot() s";

/// Connects to a publisher.
///
/// # Errors
/// `InvalidParameterValue` for an invalid connection string, and `SiteUnavailable`.
pub(crate) async fn connect(connection: String) -> Result<Box<dyn Publisher>> {
    let options = PostgresOptions::parse(&BTreeMap::from([("url".to_owned(), connection)])).map_err(|_| {
        Error::new(ErrorKind::InvalidParameterValue, "invalid connection string")
            .hint("Name at least the host and the user, as in postgres://user:password@host/database.")
    })?;
    let site = SiteName(options.address());
    let tls = Tls::new(&options.tls).map_err(|reason| site.unavailable(reason))?;
    let connected = tokio::time::timeout(options.limits.connect_timeout, options.config.connect(tls.clone())).await;
    let (client, driver) =
        connected.map_err(|_| site.unavailable("timed out"))?.map_err(|error| site.connect_error(&error))?;
    // The client's calls report the errors of the connection.
    let driver = task::spawn(async move { driver.await.unwrap_or_default() });
    let user = options.config.get_user().unwrap_or_default().to_owned();
    let watchdog = Arc::new(Watchdog { config: options.config.clone(), tls, site: site.clone() });
    let publisher = PostgresPublisher { client, driver, site, user, watchdog };
    publisher.with_timeout(publisher.execute(SETTINGS)).await?;
    Ok(Box::new(publisher))
}

struct PostgresPublisher {
    client: Client,
    driver: Task<()>,
    site: SiteName,
    user: String,
    watchdog: Arc<Watchdog>,
}

/// Tells a publisher that hangs from one that is busy.
struct Watchdog {
    config: Config,
    tls: Tls,
    site: SiteName,
}

impl Watchdog {
    async fn watch<T>(&self, request: impl Future<Output = Result<T, tokio_postgres::Error>>) -> Result<T> {
        self.unless_hung(async { request.await.map_err(|error| self.site.convert_postgres_error(&error)) }).await
    }

    async fn unless_hung<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let hang = async { tokio::time::timeout(LONG_REQUEST_TIMEOUT, self.wait_for_hang()).await };
        tokio::select! {
            biased;
            result = request => result,
            _ = hang => Err(self.site.unavailable("timed out")),
        }
    }

    fn watch_rows<T: Send + 'static>(
        self: Arc<Self>,
        rows: BoxStream<'static, Result<T>>,
    ) -> BoxStream<'static, Result<T>> {
        let watched = stream::try_unfold((self, rows), |(watchdog, mut rows)| async move {
            let row = watchdog.unless_hung(rows.try_next()).await?;
            Ok::<_, Error>(row.map(|row| (row, (watchdog, rows))))
        });
        watched.boxed()
    }

    async fn wait_for_hang(&self) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            // A rejection, as for too many connections, is an answer too.
            let probe = Box::pin(self.config.connect(self.tls.clone()));
            if tokio::time::timeout(SHORT_REQUEST_TIMEOUT, probe).await.is_err() {
                return;
            }
        }
    }
}

impl Drop for PostgresPublisher {
    /// Closes the connection at once. Otherwise the driver would first read the rest of an abandoned copy.
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl PostgresPublisher {
    async fn with_timeout<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::time::timeout(SHORT_REQUEST_TIMEOUT, request).await.map_err(|_| self.site.unavailable("timed out"))?
    }

    async fn execute(&self, sql: &str) -> Result<()> {
        self.watchdog.watch(self.client.batch_execute(sql)).await
    }

    async fn query(&self, sql: &str, parameters: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>> {
        self.watchdog.watch(self.client.query(sql, parameters)).await
    }

    async fn row(&self, sql: &str, parameters: &[&(dyn ToSql + Sync)]) -> Result<Row> {
        self.watchdog.watch(self.client.query_one(sql, parameters)).await
    }

    /// Ends the connection that uses a slot. That of a failed node would otherwise remain until its timeout.
    async fn release_slot(&self, slot: &str) -> Result<()> {
        let sql = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = $1 AND active";
        for _ in 0..MAX_SLOT_ATTEMPTS {
            if self.with_timeout(self.query(sql, &[&slot])).await?.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(slot_is_active(slot))
    }

    async fn stream_from(&self, host: usize, slot: &str, publications: &str, from: Lsn) -> Result<Changes> {
        let connected = WalSender::connect(&self.watchdog.config, host, &self.watchdog.tls, &self.site).await;
        let mut connection = connected.map_err(|error| error.context("could not open a replication connection"))?;
        connection.execute(SETTINGS).await?;
        change_stream::start(connection, slot, publications, from).await
    }
}

#[dyn_async]
impl Publisher for PostgresPublisher {
    fn address(&self) -> String {
        format!("postgres://{}@{}", self.user, self.site.0)
    }

    async fn flushed(&self) -> Result<Lsn> {
        let row = self.with_timeout(self.row("SELECT pg_current_wal_flush_lsn()", &[])).await?;
        get(&row, 0).map(lsn)
    }

    async fn tables(&self, publications: &[String]) -> Result<Vec<PublishedTable>> {
        let sql = "SELECT current_setting('wal_level'), \
                   ARRAY(SELECT unnest($1::text[]) EXCEPT SELECT pubname::text FROM pg_publication)";
        let checked = self.row(sql, &[&publications]).await?;
        if get::<&str>(&checked, 0)? != "logical" {
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, "wal_level of the publisher is not \"logical\"")
                .hint("Set wal_level = logical, and restart the publisher."));
        }
        if let Some(missing) = get::<Vec<String>>(&checked, 1)?.first() {
            let message = format!("publication \"{missing}\" does not exist on the publisher");
            return Err(Error::new(ErrorKind::UndefinedObject, message));
        }
        let rows = self.query(TABLES, &[&publications]).await?;
        let tables = rows.iter().map(published_table).collect::<Result<Vec<_>>>()?;
        if let Some(pair) = tables.windows(2).find(|pair| pair[0].oid == pair[1].oid) {
            let PublishedTable { schema, name, .. } = &pair[0];
            return Err(Error::unsupported(format!(
                "cannot use different column lists for table \"{schema}.{name}\" in different publications"
            )));
        }
        Ok(tables)
    }

    async fn slot(&self, slot: &str) -> Result<Option<SlotState>> {
        let sql = "SELECT confirmed_flush_lsn, restart_lsn, pg_current_wal_flush_lsn() FROM pg_replication_slots \
                   WHERE slot_name = $1 AND confirmed_flush_lsn IS NOT NULL";
        let Some(row) = self.with_timeout(self.query(sql, &[&slot])).await?.pop() else { return Ok(None) };
        let restart = get::<Option<PgLsn>>(&row, 1)?.map(lsn);
        Ok(Some(SlotState { confirmed: lsn(get(&row, 0)?), restart, flushed: lsn(get(&row, 2)?) }))
    }

    async fn prepare_slot(&self, slot: &str) -> Result<()> {
        let prepared = prepared_name(slot);
        self.row("SELECT 1 FROM pg_create_logical_replication_slot($1, 'pgoutput', true)", &[&prepared]).await.map(drop)
    }

    async fn keep_slot(&self, slot: &str) -> Result<()> {
        let prepared = prepared_name(slot);
        let copy = "SELECT 1 FROM pg_copy_logical_replication_slot($1, $2, false)";
        self.with_timeout(self.row(copy, &[&prepared, &slot])).await?;
        self.with_timeout(self.row("SELECT 1 FROM pg_drop_replication_slot($1)", &[&prepared])).await.map(drop)
    }

    async fn drop_slot(&self, slot: &str) -> Result<()> {
        let sql = "SELECT CASE WHEN active THEN pg_terminate_backend(active_pid)::text \
                   ELSE pg_drop_replication_slot(slot_name)::text END \
                   FROM pg_replication_slots WHERE slot_name = $1 OR slot_name = $2";
        let prepared = prepared_name(slot);
        for _ in 0..MAX_SLOT_ATTEMPTS {
            match self.with_timeout(self.query(sql, &[&slot, &prepared])).await {
                Ok(rows) if rows.is_empty() => return Ok(()),
                Err(error) if !matches!(error.kind(), ErrorKind::ObjectInUse | ErrorKind::UndefinedObject) => {
                    return Err(error);
                }
                _ => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(slot_is_active(slot))
    }

    async fn wait_for_writers(&self) -> Result<()> {
        let newest: i64 = get(&self.row("SELECT txid_current()", &[]).await?, 0)?;
        loop {
            let oldest: i64 = get(&self.row("SELECT txid_snapshot_xmin(txid_current_snapshot())", &[]).await?, 0)?;
            if oldest > newest {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn begin_copy(&self, table: &PublishedTable) -> Result<TableCopy> {
        let only = if table.is_partitioned { "" } else { "ONLY " };
        let name = format!("{only}{}.{}", quote(&table.schema), quote(&table.name));
        // TRUNCATE and rewrites hide rows from older snapshots, so the lock precedes the snapshot.
        let begin = format!("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; LOCK {name} IN ACCESS SHARE MODE");
        self.execute(&begin).await?;
        let row = self.row(SNAPSHOT, &[]).await?;
        // The log has transaction IDs without their epoch.
        let open = get::<Vec<i64>>(&row, 1)?.into_iter().map(|xid| xid as u32).collect();
        let snapshot = CopySnapshot { xmax: get::<i64>(&row, 0)? as u32, open, end: lsn(get(&row, 2)?) };
        let select = format!("SELECT {} FROM {name} WHERE {}", quoted_list(&table.columns), table.filter);
        let stream = self.watchdog.watch(self.client.simple_query_raw(&select)).await?;
        let site = self.site.clone();
        let stream = stream.map_err(move |error| site.convert_postgres_error(&error));
        let stream = self.watchdog.clone().watch_rows(stream.boxed());
        let rows = stream.try_filter_map(|message| future::ready(copied_row(message))).boxed();
        Ok(TableCopy { snapshot, rows })
    }

    async fn finish_copy(&self) -> Result<()> {
        self.execute("COMMIT").await?;
        // The snapshot may contain asynchronous commits. A transaction that writes to the log flushes them.
        self.execute("SELECT pg_logical_emit_message(true, 'atoll', '')").await
    }

    async fn changes(&self, slot: &str, publications: &[String], from: Lsn) -> Result<Changes> {
        self.release_slot(slot).await?;
        let publications = quoted_list(publications);
        let mut result = Err(self.site.unavailable("the connection string has no host"));
        for host in 0..walsender::host_count(&self.watchdog.config) {
            result = self.with_timeout(Box::pin(self.stream_from(host, slot, &publications, from))).await;
            if result.is_ok() {
                break;
            }
        }
        let Changes { messages, confirmed } = result?;
        Ok(Changes { messages: self.watchdog.clone().watch_rows(messages), confirmed })
    }
}

fn get<'a, T: FromSql<'a>>(row: &'a Row, index: usize) -> Result<T> {
    row.try_get(index).map_err(invalid_response)
}

fn invalid_response(error: tokio_postgres::Error) -> Error {
    Error::new(ErrorKind::ProtocolViolation, format!("invalid response from the publisher: {error}"))
}

fn lsn(position: PgLsn) -> Lsn {
    Lsn(position.into())
}

fn published_table(row: &Row) -> Result<PublishedTable> {
    Ok(PublishedTable {
        oid: get(row, 0)?,
        schema: get(row, 1)?,
        name: get(row, 2)?,
        columns: get(row, 3)?,
        is_partitioned: get(row, 4)?,
        filter: get(row, 5)?,
    })
}

fn copied_row(message: SimpleQueryMessage) -> Result<Option<Tuple>> {
    let SimpleQueryMessage::Row(row) = message else { return Ok(None) };
    let mut tuple = Vec::with_capacity(row.len());
    for index in 0..row.len() {
        let text = row.try_get(index).map_err(invalid_response)?;
        tuple.push(text.map_or(Field::Null, |text| Field::Text(text.to_owned())));
    }
    Ok(Some(tuple))
}

fn slot_is_active(slot: &str) -> Error {
    Error::new(ErrorKind::ObjectInUse, format!("replication slot \"{slot}\" is active"))
}

fn prepared_name(slot: &str) -> String {
    format!("{slot}_new")
}

fn quoted_list(names: &[String]) -> String {
    names.iter().map(String::as_str).map(quote).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rows_time_out_if_the_server_hangs() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = silent.local_addr().expect("an address");
        let url = format!("postgres://app@{address}/d?sslmode=disable&connect_timeout=60");
        let options = PostgresOptions::parse(&BTreeMap::from([("url".to_owned(), url)])).expect("valid options");
        let tls = Tls::new(&options.tls).expect("no TLS");
        let watchdog = Arc::new(Watchdog { config: options.config.clone(), tls, site: SiteName(options.address()) });
        let started_at = tokio::time::Instant::now();
        let mut rows = watchdog.watch_rows::<u8>(stream::iter([Ok(1)]).chain(stream::pending()).boxed());
        assert_eq!(rows.try_next().await.map_err(|error| error.kind()), Ok(Some(1)));
        assert_eq!(rows.try_next().await.map_err(|error| error.kind()), Err(ErrorKind::SiteUnavailable));
        assert!(started_at.elapsed() < LONG_REQUEST_TIMEOUT);
    }
}
