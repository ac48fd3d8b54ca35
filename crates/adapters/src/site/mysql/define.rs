//! DDL at a MySQL site: creates the tables that hold replicas and alters them when the definition changes.
//!
//! The server runs DDL immediately, on a separate connection, and does not undo it when the transaction rolls back.
//! Therefore:
//!
//! - New tables, columns and indexes are added before the commit. A rollback leaves them behind: an empty table, an
//!   unused column, or an index that is not registered in `atoll_parts`, the system table that lists committed tables
//!   and indexes ([`super::system`]). Leftover tables and columns are replaced when their id is used again. Leftover
//!   indexes are dropped when the transaction ends or when they reject a write ([`super::unique_violation`]).
//! - Indexes are dropped after the commit. Columns are dropped by the table's next schema change.
//! - DDL is avoided where possible. A column is named after its id, and is nullable at the site because Atoll checks
//!   NOT NULL itself.
//!
//! Keys and indexes are created at the site. Defaults, CHECK constraints, NOT NULL and foreign keys are not: Atoll
//! evaluates them once for all replicas before it sends a row.
//!
//! Invariant: every object that a committed definition needs exists from before that commit until the commit that drops
//! it. An adopted table (one that existed before Atoll used it) is inspected but never altered.

use super::adopt::{self, ExistingColumn};
use super::begin::MAX_METADATA_LOCK_TIMEOUT_SECONDS;
use super::branch::BranchInner;
use super::layout::{Layout, hexadecimal, literal, quote};
use super::numeric::{self, is_exact_numeric};
use super::shared::{DropCandidate, PendingIndexDrops, SharedSite};
use super::site_connection::SiteConnection;
use super::types;
use super::unique_violation;
use super::values::{column_string, encode};
use crate::site::{ddl_checks, schema_claim};
use atoll_model::{Error, ErrorKind, Index, IndexId, Result, Table, text};
use atoll_ports::task::TaskScope;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// How long, in seconds, dropping a leftover index waits for the table's lock before it is postponed.
const DROP_LOCK_TIMEOUT_SECONDS: u32 = 2;

/// How many times to check whether an index has been unregistered. A rollback may still be in progress.
const MAX_DROP_ATTEMPTS: u32 = 20;
const DROP_RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl DropCandidate {
    fn new(layout: &Layout, name: String, signature: String) -> Self {
        DropCandidate { fragment: layout.fragment, relation: layout.relation.clone(), name, signature }
    }
}

impl PendingIndexDrops {
    /// Schedules an unregistered index to be dropped after either commit or rollback.
    pub(super) fn add_unregistered(&mut self, layout: &Layout, name: &str) {
        let candidate = DropCandidate::new(layout, name.into(), String::new());
        self.after_commit.push(candidate.clone());
        self.after_rollback.push(candidate);
    }

    fn created_indexes(&self, relation: &str) -> impl Iterator<Item = &DropCandidate> {
        self.after_rollback
            .iter()
            .filter(move |candidate| candidate.relation == relation && !candidate.signature.is_empty())
    }

    /// Drops the indexes that the commit made obsolete.
    pub(super) async fn drop_after_commit(self, site: &SharedSite) {
        drop_indexes(site, self.after_commit).await;
    }

    /// Drops the indexes that the rollback left behind.
    pub(super) async fn drop_after_rollback(self, site: &SharedSite) {
        drop_indexes(site, self.after_rollback).await;
    }

    /// Runs `drop_after_rollback` in the background while the transaction rolls back.
    pub(super) fn spawn_drop_after_rollback(self, site: &Arc<SharedSite>, conn: Arc<SiteConnection>) {
        // The transaction holds the table's metadata lock until it is rolled back.
        drop(conn);
        if !self.after_rollback.is_empty()
            && let Some(tasks) = TaskScope::try_current()
        {
            let site = site.clone();
            tasks.spawn(async move { self.drop_after_rollback(&site).await });
        }
    }
}

/// Drops unregistered indexes. An index that cannot be dropped now is detected again when it rejects a write.
///
/// An index that is still registered is kept, for example after a commit whose response was lost.
async fn drop_indexes(site: &SharedSite, indexes: Vec<DropCandidate>) {
    for candidate in indexes {
        if let Err(error) = drop_index(site, &candidate).await {
            tracing::debug!(site = site.name.0, %error, name = candidate.name, "could not drop leftover index");
        }
    }
}

async fn drop_index(site: &SharedSite, candidate: &DropCandidate) -> Result<()> {
    for _ in 0..MAX_DROP_ATTEMPTS {
        if !site.is_index_registered(candidate.fragment, &candidate.name).await? {
            let conn = site.control(&format!("SET SESSION lock_wait_timeout = {DROP_LOCK_TIMEOUT_SECONDS}")).await?;
            return conn.execute(&format!("DROP INDEX {} ON {}", quote(&candidate.name), candidate.relation)).await;
        }
        tokio::time::sleep(DROP_RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Creates the replica's table, or alters it to match the definition.
pub(super) async fn define(inner: &Arc<BranchInner>, layout: &Layout, before: Option<&Table>) -> Result<()> {
    if layout.adopted {
        ddl_checks::check_adopted_unchanged(&layout.relation, before, &layout.table)?;
        return adopt::inspect(inner, layout).await;
    }
    if before.is_none() {
        inner.record_failure(schema_claim::claim(&*inner.site).await)?;
    }
    inner.discard_reads();
    let conn = inner.transaction_for_write().await?;
    // Reject unsupported column types before making any change.
    for position in 0..layout.table.columns.len() {
        types::site_column_type(&layout.table, position, conn.flavor)?;
    }
    inner.prepare_write(&layout.table).await?;
    match before {
        None => inner.record_failure(create_table(inner, &conn, layout).await),
        Some(before) => inner.record_failure(alter(inner, &conn, layout, before).await),
    }
}

/// Runs DDL on a separate connection, so that its implicit commit does not end the transaction.
async fn execute_ddl(inner: &BranchInner, layout: &Layout, command: &str) -> Result<()> {
    if inner.has_used_table(layout) {
        let name = &layout.table.name;
        return Err(Error::unsupported(format!("cannot alter table \"{name}\" in a transaction that has used it"))
            .detail("A MySQL site can alter a table only while no transaction is using it.")
            .hint("Commit the transaction first."));
    }
    // A writer can hold the table's metadata lock on its read connection while its write connection queues behind this
    // statement. The server cannot detect that deadlock, so the wait is divided into attempts of increasing length.
    let mut remaining = inner.lock_timeout_seconds().min(MAX_METADATA_LOCK_TIMEOUT_SECONDS);
    let mut wait = remaining.min(1);
    let result = loop {
        let conn = inner.site.control(&format!("SET SESSION lock_wait_timeout = {wait}")).await?;
        remaining -= wait;
        match conn.execute(command).await {
            Err(error) if error.kind() == ErrorKind::LockTimeout && remaining > 0 => wait = remaining.min(2 * wait),
            result => break result,
        }
    };
    result.map_err(|e| match e.kind() {
        ErrorKind::ProgramLimit => {
            Error::unsupported(format!("table \"{}\" at a MySQL site is not supported", layout.table.name))
                .detail(e.message())
        }
        _ => e,
    })
}

/// Registers an index, or the table itself if `part` is empty, in `atoll_parts` as part of the transaction. Returns
/// false if it is already registered.
async fn register_part(inner: &BranchInner, conn: &SiteConnection, layout: &Layout, part: &str) -> Result<bool> {
    let sql = format!(
        "INSERT INTO {} (fragment, part) VALUES ({}, {})",
        inner.site.system.parts,
        layout.fragment.0,
        literal(part)
    );
    match conn.query_text(&sql).await {
        Ok(_) => Ok(true),
        Err(e) if e.kind() == ErrorKind::UniqueViolation => Ok(false),
        Err(e) => Err(e),
    }
}

async fn create_table(inner: &BranchInner, conn: &SiteConnection, layout: &Layout) -> Result<()> {
    // The registration prevents other transactions from creating this table.
    let is_newly_registered = register_part(inner, conn, layout, "").await?;
    let site_columns = adopt::columns(conn, layout).await?;
    if !site_columns.is_empty() {
        if !is_newly_registered {
            check_empty(inner, conn, layout).await?;
            return adopt::check(inner, conn, layout).await;
        }
        // Use another connection, because the transaction must not use a table that it may have to drop.
        check_empty(inner, &inner.site.control("").await?, layout).await?;
        if is_as_declared(&site_columns, layout) {
            // The table is left over from a rollback, possibly this transaction's own rollback to a savepoint.
            drop_leftover_indexes(inner, layout).await?;
        } else {
            execute_ddl(inner, layout, &format!("DROP TABLE {}", layout.relation)).await?;
            execute_ddl(inner, layout, &create_table_sql(layout, conn)?).await?;
        }
    } else {
        execute_ddl(inner, layout, &create_table_sql(layout, conn)?).await?;
    }
    for index in &layout.table.indexes {
        add_index(inner, conn, layout, index).await?;
    }
    Ok(())
}

fn create_table_sql(layout: &Layout, conn: &SiteConnection) -> Result<String> {
    let table = &layout.table;
    let mut parts = vec![];
    for (position, column) in table.columns.iter().enumerate() {
        let null = if layout.key.contains(&position) { "NOT NULL" } else { "NULL" };
        let ty = types::site_column_type(table, position, conn.flavor)?;
        parts.push(format!("{} {ty} {null} COMMENT {}", layout.column(position), literal(&column.name)));
    }
    parts.push(format!("PRIMARY KEY ({})", layout.column_list(&layout.key)));
    let comment = literal(&ddl_checks::table_comment(table, layout.fragment));
    Ok(format!(
        "CREATE TABLE {} ({}) ENGINE=InnoDB ROW_FORMAT=DYNAMIC COMMENT={comment}",
        layout.relation,
        parts.join(", ")
    ))
}

/// Checks that the table of a new replica is empty.
async fn check_empty(inner: &BranchInner, conn: &SiteConnection, layout: &Layout) -> Result<()> {
    let sql = format!("SELECT 1 FROM {} LIMIT 1 {}", layout.relation, conn.flavor.share_lock_clause());
    if conn.query_text(&sql).await?.is_empty() {
        return Ok(());
    }
    Err(ddl_checks::table_not_empty(&layout.relation, &inner.site.name))
}

/// Alters the table to match the definition. Nothing that the old definition needs is dropped before the commit.
async fn alter(inner: &BranchInner, conn: &SiteConnection, layout: &Layout, before: &Table) -> Result<()> {
    let table = &layout.table;
    ddl_checks::check_columns(before, table)?;
    ddl_checks::check_key_unchanged(before, table)?;
    let added: Vec<usize> =
        (0..table.columns.len()).filter(|position| before.position(table.columns[*position].id).is_none()).collect();
    let removed = before.columns.iter().filter(|column| table.position(column.id).is_none());
    let removed: Vec<_> = removed.map(|column| (layout.fragment, layout.site_column_name(column))).collect();
    inner.pending_index_drops.lock().removed_columns.extend(removed);
    if !added.is_empty() {
        drop_leftover_columns(inner, conn, layout, before).await?;
        let actions = added.iter().map(|position| add_column(layout, *position, conn)).collect::<Result<Vec<_>>>()?;
        execute_ddl(inner, layout, &format!("ALTER TABLE {} {}", layout.relation, actions.join(", "))).await?;
    }
    let dropped: Vec<&Index> = before.indexes.iter().filter(|i| table.index(i.id).is_none()).collect();
    for index in dropped {
        unregister_index(inner, conn, layout, index.id).await?;
    }
    Ok(())
}

/// Drops the columns that earlier changes and rollbacks have left. One of them may have the ID of a new column.
async fn drop_leftover_columns(
    inner: &BranchInner,
    conn: &SiteConnection,
    layout: &Layout,
    before: &Table,
) -> Result<()> {
    let is_in = |table: &Table, name: &str| table.columns.iter().any(|column| layout.site_column_name(column) == name);
    let is_removed =
        |name: &str| inner.pending_index_drops.lock().removed_columns.contains(&(layout.fragment, name.to_owned()));
    let mut leftovers: Vec<String> = adopt::columns(conn, layout).await?.into_keys().collect();
    leftovers.retain(|name| !is_in(before, name) && (is_in(&layout.table, name) || !is_removed(name)));
    if leftovers.is_empty() {
        return Ok(());
    }
    // The server would keep such an index on its other columns, or refuse to drop the column.
    let names: Vec<String> = leftovers.iter().map(|name| literal(name)).collect();
    let uses_leftover = format!("COLUMN_NAME IN ({})", names.join(", "));
    for name in index_names(conn, layout, &uses_leftover).await? {
        let result = execute_ddl(inner, layout, &format!("DROP INDEX {} ON {}", quote(&name), layout.relation)).await;
        // The cleanup after a rollback may have dropped it first.
        if result.is_err() && index_names(conn, layout, &uses_leftover).await?.contains(&name) {
            return result;
        }
        inner.pending_index_drops.lock().after_rollback.retain(|candidate| candidate.name != name);
    }
    let actions: Vec<String> = leftovers.iter().map(|name| format!("DROP COLUMN {}", quote(name))).collect();
    execute_ddl(inner, layout, &format!("ALTER TABLE {} {}", layout.relation, actions.join(", "))).await
}

fn add_column(layout: &Layout, position: usize, conn: &SiteConnection) -> Result<String> {
    let column = &layout.table.columns[position];
    let ty = types::site_column_type(&layout.table, position, conn.flavor)?;
    let default = if column.missing.is_null() {
        String::new()
    } else {
        // Reject a value that the site cannot store.
        encode(&column.ty, &column.missing)?;
        let missing = text::to_text(&column.ty, &column.missing);
        let missing = match &column.missing {
            atoll_model::Value::Bool(v) => u8::from(*v).to_string(),
            atoll_model::Value::Bytea(bytes) => format!("({})", hexadecimal(bytes)),
            // Use the server's format: UTC without an offset.
            atoll_model::Value::TimestampTz(_) => literal(missing.trim_end_matches("+00")),
            atoll_model::Value::Text(v) => hex_text_expression(v),
            _ if is_exact_numeric(&column.ty) => hex_text_expression(&numeric::encode(&missing)),
            atoll_model::Value::Array(_) | atoll_model::Value::Exact(_) => hex_text_expression(&missing),
            _ => literal(&missing),
        };
        format!(" DEFAULT {missing}")
    };
    Ok(format!("ADD COLUMN {} {ty} NULL{default} COMMENT {}", layout.column(position), literal(&column.name)))
}

/// Returns an SQL expression for a string, encoded in hexadecimal. MySQL stores a default in printed form, and could
/// not parse its own quote escapes in the session's SQL mode.
fn hex_text_expression(text: &str) -> String {
    format!("(CONVERT({} USING utf8mb4))", hexadecimal(text.as_bytes()))
}

/// Builds a new index from the existing rows.
pub(super) async fn build_index(inner: &Arc<BranchInner>, layout: &Layout, index: IndexId) -> Result<()> {
    let definition = ddl_checks::index_to_build(&layout.table, index, layout.adopted.then_some(&layout.relation))?;
    inner.discard_reads();
    let conn = inner.transaction_for_write().await?;
    inner.prepare_write(&layout.table).await?;
    let build = async {
        let registered = format!("SELECT part FROM {} WHERE {}", inner.site.system.parts, parts_of(layout, index));
        if definition.invalid && !conn.query_text(&registered).await?.is_empty() {
            return Ok(());
        }
        limit_column_lengths(inner, &conn, layout, index).await?;
        add_index(inner, &conn, layout, definition).await
    };
    match build.await {
        Err(e) if e.kind() == ErrorKind::UniqueViolation => {
            inner.record_failure(Err(unique_violation::for_new_index(inner, layout, definition).await))
        }
        outcome => inner.record_failure(outcome),
    }
}

/// Changes the columns of a new index to types that are short enough to be indexed.
async fn limit_column_lengths(
    inner: &BranchInner,
    conn: &SiteConnection,
    layout: &Layout,
    index: IndexId,
) -> Result<()> {
    let site_columns = adopt::columns(conn, layout).await?;
    let mut actions = vec![];
    for position in layout.index_positions(Some(index))? {
        let required_type = types::site_column_type(&layout.table, position, conn.flavor)?;
        let name = layout.site_column_name(&layout.table.columns[position]);
        let current_type = site_columns.get(&name).map(|c| c.full_type.to_uppercase()).unwrap_or_default();
        if required_type.starts_with("VAR") && required_type.split(' ').next() != Some(&current_type) {
            let null = if layout.key.contains(&position) { "NOT NULL" } else { "NULL" };
            let comment = literal(&layout.table.columns[position].name);
            actions.push(format!("MODIFY COLUMN {} {required_type} {null} COMMENT {comment}", quote(&name)));
        }
    }
    if actions.is_empty() {
        return Ok(());
    }
    let result = execute_ddl(inner, layout, &format!("ALTER TABLE {} {}", layout.relation, actions.join(", "))).await;
    result.map_err(|e| match e.kind() {
        ErrorKind::StringTooLong => Error::new(
            ErrorKind::ProgramLimit,
            format!("a value of table \"{}\" is too long for an index at a MySQL site", layout.table.name),
        )
        .detail(e.message()),
        _ => e,
    })
}

/// Creates an index under a name that has never been used, and registers it.
async fn add_index(inner: &BranchInner, conn: &SiteConnection, layout: &Layout, index: &Index) -> Result<()> {
    if !index.is_btree() {
        return Ok(());
    }
    let columns = layout.column_list(&layout.index_positions(Some(index.id))?);
    let unique = if index.unique { "UNIQUE " } else { "" };
    let signature = format!("{unique}i{} ({columns})", index.id);
    // This transaction may already have created the index and then rolled back to a savepoint.
    let existing = inner
        .pending_index_drops
        .lock()
        .created_indexes(&layout.relation)
        .find(|candidate| candidate.signature == signature)
        .cloned();
    if let Some(candidate) = existing {
        return register_part(inner, conn, layout, &candidate.name).await.map(|_| ());
    }
    let name = inner.site.generate_index_name(index.id);
    let candidate = DropCandidate::new(layout, name.clone(), signature);
    inner.pending_index_drops.lock().after_rollback.push(candidate);
    let create_sql = format!("CREATE {unique}INDEX {} ON {} ({columns})", quote(&name), layout.relation);
    // A concurrent writer must not take the new index for a leftover.
    register_part(inner, conn, layout, &name).await?;
    execute_ddl(inner, layout, &create_sql).await
}

/// Returns the condition that selects an index in `atoll_parts`.
fn parts_of(layout: &Layout, index: IndexId) -> String {
    format!("fragment = {} AND part LIKE 'i{index}|_%' ESCAPE '|'", layout.fragment.0)
}

/// Unregisters an index. It is dropped after the commit.
async fn unregister_index(inner: &BranchInner, conn: &SiteConnection, layout: &Layout, index: IndexId) -> Result<()> {
    let parts = &inner.site.system.parts;
    let condition = parts_of(layout, index);
    let names = conn.query_text(&format!("SELECT part FROM {parts} WHERE {condition} FOR UPDATE")).await?;
    conn.execute(&format!("DELETE FROM {parts} WHERE {condition}")).await?;
    let candidate = |row| DropCandidate::new(layout, column_string(row, 0), String::new());
    inner.pending_index_drops.lock().after_commit.extend(names.iter().map(candidate));
    Ok(())
}

/// Drops the indexes of a leftover table, except those that this transaction created.
async fn drop_leftover_indexes(inner: &BranchInner, layout: &Layout) -> Result<()> {
    let names = index_names(&inner.site.control("").await?, layout, "INDEX_NAME <> 'PRIMARY'").await?;
    let created_names: Vec<String> = inner
        .pending_index_drops
        .lock()
        .created_indexes(&layout.relation)
        .map(|candidate| candidate.name.clone())
        .collect();
    let leftover_names = names.into_iter().filter(|name| !created_names.contains(name));
    let actions: Vec<String> = leftover_names.map(|name| format!("DROP INDEX {}", quote(&name))).collect();
    if actions.is_empty() {
        return Ok(());
    }
    execute_ddl(inner, layout, &format!("ALTER TABLE {} {}", layout.relation, actions.join(", "))).await
}

/// Lists the table's indexes that have a column which satisfies `condition`.
async fn index_names(conn: &SiteConnection, layout: &Layout, condition: &str) -> Result<Vec<String>> {
    let sql = format!(
        "SELECT DISTINCT INDEX_NAME FROM information_schema.STATISTICS WHERE TABLE_SCHEMA = {} AND TABLE_NAME = {} \
         AND {condition}",
        literal(&layout.schema),
        literal(&layout.name)
    );
    Ok(conn.query_schema(&sql).await?.iter().map(|row| column_string(row, 0)).collect())
}

/// Returns true if the site's columns are exactly those that Atoll would create.
fn is_as_declared(site_columns: &HashMap<String, ExistingColumn>, layout: &Layout) -> bool {
    site_columns.len() == layout.table.columns.len()
        && layout.table.columns.iter().enumerate().all(|(position, column)| {
            site_columns.get(&layout.site_column_name(column)).is_some_and(|site_column| {
                types::holds(&site_column.declared, &column.ty, true)
                    && site_column.not_null == layout.key.contains(&position)
            })
        })
}
