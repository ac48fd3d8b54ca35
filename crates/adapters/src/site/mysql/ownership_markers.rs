//! Stores ownership markers, which identify the Atoll server that is using a site, at a MySQL site. They are rows of
//! `atoll_marks` in the database where Atoll creates its tables.
//!
//! Invariant: a marker is written by a single statement, so a client that crashes leaves no lock on it.

use super::layout::{literal, quote};
use super::shared::SharedSite;
use super::values::{column_string, column_u64};
use crate::site::schema_claim::{MarkerTable, Markers};
use atoll_model::{ClusterId, ErrorKind, Result};

/// Makes a statement fail quickly while a backup holds a global lock.
const SET_SHORT_LOCK_TIMEOUTS: &str = "SET SESSION lock_wait_timeout = 1, SESSION innodb_lock_wait_timeout = 1";

fn markers_table(site: &SharedSite) -> String {
    format!("{}.{}", quote(&site.options.schema), quote("atoll_marks"))
}

impl MarkerTable for SharedSite {
    fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    fn names(&self) -> (&str, &str) {
        (&self.name.0, &self.options.schema)
    }

    async fn markers(&self) -> Result<Option<Markers>> {
        self.control.with_control_timeout(Box::pin(read(self))).await
    }

    async fn insert_marker(&self, name: &str, value: &str) -> Result<bool> {
        self.control.with_control_timeout(Box::pin(swap(self, name, None, value))).await
    }
}

async fn read(site: &SharedSite) -> Result<Option<Markers>> {
    let conn = site.control(SET_SHORT_LOCK_TIMEOUTS).await?;
    if conn.query_text("SELECT @@global.read_only + 0").await?.first().is_some_and(|row| column_u64(row, 0) != 0) {
        return Ok(None);
    }
    match conn.query_text(&format!("SELECT name, mark FROM {}", markers_table(site))).await {
        Ok(rows) => Ok(Some(rows.iter().map(|row| (column_string(row, 0), column_string(row, 1))).collect())),
        Err(e) if matches!(e.kind(), ErrorKind::UndefinedTable | ErrorKind::InvalidCatalog) => Ok(Some(Markers::new())),
        Err(e) if e.kind() == ErrorKind::InsufficientPrivilege => Ok(None),
        Err(e) => Err(e),
    }
}

pub(super) async fn swap(site: &SharedSite, name: &str, old: Option<&str>, new: &str) -> Result<bool> {
    let conn = site.control(SET_SHORT_LOCK_TIMEOUTS).await?;
    let table = markers_table(site);
    let name = literal(name);
    let new = literal(new);
    if let Some(old) = old {
        // Avoid a prepared statement, because the server may have reached its limit on them.
        conn.execute(&format!("UPDATE {table} SET mark = {new} WHERE name = {name} AND mark = {}", literal(old)))
            .await?;
        return Ok(conn.query_text("SELECT ROW_COUNT()").await?.first().is_some_and(|row| column_u64(row, 0) == 1));
    }
    let create_database = format!("CREATE DATABASE IF NOT EXISTS {}", quote(&site.options.schema));
    let create_table = format!(
        "CREATE TABLE IF NOT EXISTS {table} (name VARCHAR(64) PRIMARY KEY, mark VARCHAR(255) NOT NULL) \
         ENGINE=InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin COMMENT='Atoll: ownership marks'"
    );
    let mut privilege_error = None;
    for command in [create_database, create_table] {
        match conn.execute(&command).await {
            // A user who may not create the database or the table can still use existing ones.
            Err(e) if e.kind() == ErrorKind::InsufficientPrivilege => privilege_error = Some(e),
            outcome => outcome?,
        }
    }
    match conn.query_text(&format!("INSERT INTO {table} (name, mark) VALUES ({name}, {new})")).await {
        Ok(_) => Ok(true),
        Err(e) if e.kind() == ErrorKind::UniqueViolation => Ok(false),
        Err(e) if e.kind() == ErrorKind::UndefinedTable => Err(privilege_error.unwrap_or(e)),
        Err(e) => Err(e),
    }
}
