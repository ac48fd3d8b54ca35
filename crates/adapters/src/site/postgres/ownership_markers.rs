//! Stores ownership markers at a PostgreSQL site, as rows of `atoll_marks` in the schema where Atoll creates its
//! tables. An ownership marker records which Atoll database uses the site.
//!
//! Invariant: a marker is written by a single statement, so a client that crashes leaves no lock on it.

use super::connection::SiteConnection;
use super::layout::quote;
use super::shared::SharedSite;
use crate::site::schema_claim::{MarkerTable, Markers};
use atoll_model::{ClusterId, Error, ErrorKind, Result};
use tokio_postgres::types::Type;

/// Returns whether the session is read-only, whether the schema exists, and whether the role may use the table (NULL if
/// there is none). Checking first keeps errors out of the server's log.
const INSPECT_SQL: &str = "SELECT current_setting('transaction_read_only')::bool, \
     EXISTS (SELECT FROM pg_namespace WHERE nspname::text = $1), \
     (SELECT has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') \
      FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
      WHERE n.nspname::text = $1 AND c.relname = 'atoll_marks')";

/// A condition that is always true. As a side effect it sets `synchronous_commit` to `local`, so that the statement
/// does not wait for a synchronous standby that is down.
const COMMIT_LOCALLY: &str = "set_config('synchronous_commit', 'local', true) IS NOT NULL";

struct Inspection {
    is_read_only: bool,
    has_schema: bool,
    /// `None` if the table does not exist.
    may_read: Option<bool>,
}

fn markers_table(site: &SharedSite) -> String {
    format!("{}.atoll_marks", quote(site.own_schema()))
}

fn decode_error(error: tokio_postgres::Error) -> Error {
    Error::unclassified(format!("could not read ownership marker: {error}"))
}

async fn inspect(site: &SharedSite, conn: &SiteConnection) -> Result<Inspection> {
    let schema = site.own_schema();
    let rows = conn.query(INSPECT_SQL, &[(&schema, Type::TEXT)]).await?;
    let row = rows.first().ok_or_else(|| Error::internal("a query without FROM returned no row"))?;
    Ok(Inspection {
        is_read_only: row.try_get(0).map_err(decode_error)?,
        has_schema: row.try_get(1).map_err(decode_error)?,
        may_read: row.try_get(2).map_err(decode_error)?,
    })
}

impl MarkerTable for SharedSite {
    fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    fn names(&self) -> (&str, &str) {
        (&self.name.0, self.own_schema())
    }

    async fn markers(&self) -> Result<Option<Markers>> {
        self.control.with_control_timeout(Box::pin(read(self))).await
    }

    async fn insert_marker(&self, name: &str, value: &str) -> Result<bool> {
        self.control.with_control_timeout(Box::pin(swap(self, name, None, value))).await
    }
}

async fn read(site: &SharedSite) -> Result<Option<Markers>> {
    let conn = SiteConnection::autocommit(&site.control).await?;
    let inspection = inspect(site, &conn).await?;
    if inspection.is_read_only || inspection.may_read == Some(false) {
        return Ok(None);
    }
    if inspection.may_read.is_none() {
        return Ok(Some(Markers::new()));
    }
    let mut markers = Markers::new();
    for row in conn.query(&format!("SELECT name, mark FROM {}", markers_table(site)), &[]).await? {
        markers.insert(row.try_get(0).map_err(decode_error)?, row.try_get(1).map_err(decode_error)?);
    }
    Ok(Some(markers))
}

pub(super) async fn swap(site: &SharedSite, name: &str, old: Option<&str>, new: &str) -> Result<bool> {
    let conn = SiteConnection::autocommit(&site.control).await?;
    let table = markers_table(site);
    if let Some(old) = old {
        let sql = format!("UPDATE {table} SET mark = $2 WHERE name = $1 AND mark = $3 AND {COMMIT_LOCALLY}");
        return Ok(conn.execute_dml(&sql, &[(&name, Type::TEXT), (&new, Type::TEXT), (&old, Type::TEXT)]).await? == 1);
    }
    let inspection = inspect(site, &conn).await?;
    if !inspection.has_schema {
        create(&conn, &format!("CREATE SCHEMA IF NOT EXISTS {}", quote(site.own_schema()))).await?;
    }
    if inspection.may_read.is_none() {
        create(&conn, &format!("CREATE TABLE IF NOT EXISTS {table} (name text PRIMARY KEY, mark text NOT NULL)"))
            .await?;
    }
    let sql = format!("INSERT INTO {table} (name, mark) SELECT $1, $2 WHERE {COMMIT_LOCALLY} ON CONFLICT DO NOTHING");
    Ok(conn.execute_dml(&sql, &[(&name, Type::TEXT), (&new, Type::TEXT)]).await? == 1)
}

async fn create(conn: &SiteConnection, command: &str) -> Result<()> {
    use ErrorKind::{DuplicateObject, DuplicateSchema, DuplicateTable, UniqueViolation};
    match conn.execute(&format!("SELECT {COMMIT_LOCALLY}; {command}")).await {
        // Another session created it at the same time.
        Err(e) if matches!(e.kind(), DuplicateObject | DuplicateSchema | DuplicateTable | UniqueViolation) => Ok(()),
        outcome => outcome,
    }
}
