//! DDL at a MySQL site: creates the tables that hold replicas and alters them when the definition changes.
//!
//! The server runs DDL immediately, on a separate connection, and does not undo it when the transaction rolls back.
//! Therefore:
//!
//! * New tables, columns and indexes are added before the commit. A rollback leaves them behind: an empty table, an
//!   unused column, or an index that is not registered in `atoll_parts` ([`super::system`]). Leftover tables and
//!   columns are replaced when their id is used again. Leftover indexes are dropped when the transaction ends or when
//!   they reject a write ([`super::unique_violation`]).
//! * Indexes are dropped after the commit. Columns are dropped by the table's next schema change.
//! * DDL is avoided where possible. A column is named after its id, and is nullable at the site because Atoll checks
//!   NOT NULL itself.
//!
//! Keys and indexes are created at the site. Defaults, CHECK constraints, NOT NULL and foreign keys are not: Atoll
//! evaluates them once for all replicas before it sends a row.
//!
//! Invariant: every object that a committed definition needs exists from before that commit until the commit that drops
//! it. An adopted table is inspected but never altered.

use super::adopt::{self, ExistingColumn};
use super::begin::MAX_METADATA_LOCK_TIMEOUT_SECONDS;
use super::branch::BranchInner;
use super::layout::{Layout, hexadecimal, literal, quote};
use super::link::Link;
use super::site::SharedSite;
use super::types;
use super::unique_violation;
use super::values::string;
use crate::site::definitions;
use atoll_model::{Error, ErrorKind, FragmentId, Index, IndexId, Result, Table, text};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// How long, in seconds, dropping a leftover index waits for the table's lock before it is postponed.
const DROP_LOCK_TIMEOUT_SECONDS: u32 = 2;

/// How many times to check whether an index has been unregistered. A rollback may still be in progress.
const MAX_DROP_ATTEMPTS: u32 = 20;
const DROP_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Indexes to be dropped when the transaction has ended.
#[derive(Default)]
pub(super) struct Leftovers {
    after_commit: Vec<DropCandidate>,
    after_rollback: Vec<DropCandidate>,
}

/// An index that is dropped if it turns out not to be registered.
#[derive(Clone)]
struct DropCandidate {
    fragment: FragmentId,
    relation: String,
    name: String,
    /// The index's uniqueness, id and columns, if this transaction created the index. Empty otherwise.
    shape: String,
}

impl DropCandidate {
    fn new(layout: &Layout, name: String, shape: String) -> Self {
        DropCandidate { fragment: layout.fragment, relation: layout.relation.clone(), name, shape }
    }
}

impl Leftovers {
    /// Schedules an unregistered index to be dropped after either commit or rollback.
    pub(super) fn add_unregistered(&mut self, layout: &Layout, name: &str) {
        let candidate = DropCandidate::new(layout, name.into(), String::new());
        self.after_commit.push(candidate.clone());
        self.after_rollback.push(candidate);
    }

    fn created_indexes(&self, relation: &str) -> impl Iterator<Item = &DropCandidate> {
        self.after_rollback
            .iter()
            .filter(move |candidate| candidate.relation == relation && !candidate.shape.is_empty())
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
    pub(super) fn spawn_drop_after_rollback(self, site: &Arc<SharedSite>, link: Arc<Link>) {
        // The transaction holds the table's metadata lock until it is rolled back.
        drop(link);
        if !self.after_rollback.is_empty()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let site = site.clone();
            runtime.spawn(async move { self.drop_after_rollback(&site).await });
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
            let link = site.control(&format!("SET SESSION lock_wait_timeout = {DROP_LOCK_TIMEOUT_SECONDS}")).await?;
            return link.execute(&format!("DROP INDEX {} ON {}", quote(&candidate.name), candidate.relation)).await;
        }
        tokio::time::sleep(DROP_RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Creates the replica's table, or alters it to match the definition.
pub(super) async fn define(inner: &Arc<BranchInner>, layout: &Layout, before: Option<&Table>) -> Result<()> {
    if layout.adopted {
        definitions::check_adopted_unchanged(&layout.relation, before, &layout.table)?;
        return adopt::inspect(inner, layout).await;
    }
    inner.forget_reads();
    let link = inner.writer().await?;
    // Reject unsupported column types before making any change.
    for at in 0..layout.table.columns.len() {
        types::declared(&layout.table, at, link.flavor)?;
    }
    inner.prepare_write(&layout.table).await?;
    match before {
        None => inner.record_failure(create_table(inner, &link, layout).await),
        Some(before) => inner.record_failure(alter(inner, &link, layout, before).await),
    }
}

/// Runs DDL on a separate connection, so that its implicit commit does not end the transaction.
async fn execute(inner: &BranchInner, layout: &Layout, command: &str) -> Result<()> {
    if inner.has_touched(layout) {
        let name = &layout.table.name;
        return Err(Error::unsupported(format!("cannot alter table \"{name}\" in a transaction that has used it"))
            .detail("A MySQL site can alter a table only while no transaction is using it.")
            .hint("Commit the transaction first."));
    }
    let timeout = inner.lock_timeout_seconds().min(MAX_METADATA_LOCK_TIMEOUT_SECONDS);
    let link = inner.site.control(&format!("SET SESSION lock_wait_timeout = {timeout}")).await?;
    link.execute(command).await.map_err(|e| match e.kind() {
        ErrorKind::ProgramLimit => {
            Error::unsupported(format!("table \"{}\" at a MySQL site is not supported", layout.table.name))
                .detail(e.message())
        }
        _ => e,
    })
}

/// Registers an index, or the table itself if `part` is empty, in `atoll_parts` as part of the transaction. Returns
/// false if it is already registered.
async fn register_part(inner: &BranchInner, link: &Link, layout: &Layout, part: &str) -> Result<bool> {
    let sql = format!(
        "INSERT INTO {} (fragment, part) VALUES ({}, {})",
        inner.site.system.parts,
        layout.fragment.0,
        literal(part)
    );
    match link.query_text(&sql).await {
        Ok(_) => Ok(true),
        Err(e) if e.kind() == ErrorKind::UniqueViolation => Ok(false),
        Err(e) => Err(e),
    }
}

async fn create_table(inner: &BranchInner, link: &Link, layout: &Layout) -> Result<()> {
    // The registration prevents other transactions from creating this table.
    let fresh = register_part(inner, link, layout, "").await?;
    let found = adopt::columns(link, layout).await?;
    if !found.is_empty() {
        if !fresh {
            check_empty(inner, link, layout).await?;
            return adopt::check(inner, link, layout).await;
        }
        // Use another connection, because the transaction must not use a table that it may have to drop.
        check_empty(inner, &inner.site.control("").await?, layout).await?;
        if is_as_declared(&found, layout) {
            // The table is left over from a rollback, possibly this transaction's own rollback to a savepoint.
            drop_leftover_indexes(inner, layout).await?;
        } else {
            execute(inner, layout, &format!("DROP TABLE {}", layout.relation)).await?;
            execute(inner, layout, &create_table_sql(layout, link)?).await?;
        }
    } else {
        execute(inner, layout, &create_table_sql(layout, link)?).await?;
    }
    for index in &layout.table.indexes {
        add_index(inner, link, layout, index).await?;
    }
    Ok(())
}

fn create_table_sql(layout: &Layout, link: &Link) -> Result<String> {
    let table = &layout.table;
    let mut parts = vec![];
    for (at, column) in table.columns.iter().enumerate() {
        let null = if layout.key.contains(&at) { "NOT NULL" } else { "NULL" };
        let ty = types::declared(table, at, link.flavor)?;
        parts.push(format!("{} {ty} {null} COMMENT {}", layout.column(at), literal(&column.name)));
    }
    parts.push(format!("PRIMARY KEY ({})", layout.list(&layout.key)));
    let comment = literal(&definitions::comment(table, layout.fragment));
    Ok(format!(
        "CREATE TABLE {} ({}) ENGINE=InnoDB ROW_FORMAT=DYNAMIC COMMENT={comment}",
        layout.relation,
        parts.join(", ")
    ))
}

/// Checks that the table of a new replica is empty.
async fn check_empty(inner: &BranchInner, link: &Link, layout: &Layout) -> Result<()> {
    let sql = format!("SELECT 1 FROM {} LIMIT 1 {}", layout.relation, link.flavor.share_lock_clause());
    if link.query_text(&sql).await?.is_empty() {
        return Ok(());
    }
    Err(definitions::table_not_empty(&layout.relation, &inner.site.name))
}

/// Alters the table to match the definition. Nothing that the old definition needs is dropped before the commit.
async fn alter(inner: &BranchInner, link: &Link, layout: &Layout, before: &Table) -> Result<()> {
    let table = &layout.table;
    definitions::check_types_unchanged(before, table)?;
    definitions::check_key_unchanged(before, table)?;
    let added: Vec<usize> =
        (0..table.columns.len()).filter(|at| before.position(table.columns[*at].id).is_none()).collect();
    if !added.is_empty() {
        let found = adopt::columns(link, layout).await?;
        let mut actions = vec![];
        // Drop leftover columns, which are not in the old definition. One of them may have the id of a new column.
        let known = |name: &str| before.columns.iter().any(|c| layout.site_name(c) == name);
        let left = found.keys().filter(|name| !known(name));
        actions.extend(left.map(|name| format!("DROP COLUMN {}", quote(name))));
        for at in added {
            actions.push(add_column(layout, at, link)?);
        }
        execute(inner, layout, &format!("ALTER TABLE {} {}", layout.relation, actions.join(", "))).await?;
    }
    let dropped: Vec<&Index> = before.indexes.iter().filter(|i| table.index(i.id).is_none()).collect();
    for index in dropped {
        unregister_index(inner, link, layout, index.id).await?;
    }
    Ok(())
}

fn add_column(layout: &Layout, at: usize, link: &Link) -> Result<String> {
    let column = &layout.table.columns[at];
    let ty = types::declared(&layout.table, at, link.flavor)?;
    let default = if column.missing.is_null() {
        String::new()
    } else {
        let missing = text::to_text(&column.ty, &column.missing);
        let missing = match &column.missing {
            atoll_model::Value::Bool(v) => u8::from(*v).to_string(),
            atoll_model::Value::Bytea(bytes) => format!("({})", hexadecimal(bytes)),
            // Use the server's format: UTC without an offset.
            atoll_model::Value::TimestampTz(_) => literal(missing.trim_end_matches("+00")),
            atoll_model::Value::Text(v) => hex_text_expression(v),
            atoll_model::Value::Array(_) => hex_text_expression(&missing),
            _ => literal(&missing),
        };
        format!(" DEFAULT {missing}")
    };
    Ok(format!("ADD COLUMN {} {ty} NULL{default} COMMENT {}", layout.column(at), literal(&column.name)))
}

/// Returns an SQL expression for a string, encoded in hexadecimal. MySQL stores a default in printed form, and could
/// not parse its own quote escapes in the session's SQL mode.
fn hex_text_expression(text: &str) -> String {
    format!("(CONVERT({} USING utf8mb4))", hexadecimal(text.as_bytes()))
}

/// Builds a new index from the existing rows.
pub(super) async fn build_index(inner: &Arc<BranchInner>, layout: &Layout, index: IndexId) -> Result<()> {
    let definition = definitions::index_to_build(&layout.table, index, layout.adopted.then_some(&layout.relation))?;
    inner.forget_reads();
    let link = inner.writer().await?;
    inner.prepare_write(&layout.table).await?;
    let built = async {
        limit_column_lengths(inner, &link, layout, index).await?;
        add_index(inner, &link, layout, definition).await
    };
    match built.await {
        Err(e) if e.kind() == ErrorKind::UniqueViolation => {
            inner.record_failure(Err(unique_violation::for_new_index(inner, layout, definition).await))
        }
        outcome => inner.record_failure(outcome),
    }
}

/// Changes the columns of a new index to types that are short enough to be indexed.
async fn limit_column_lengths(inner: &BranchInner, link: &Link, layout: &Layout, index: IndexId) -> Result<()> {
    let found = adopt::columns(link, layout).await?;
    let mut actions = vec![];
    for at in layout.index_positions(Some(index))? {
        let wanted = types::declared(&layout.table, at, link.flavor)?;
        let name = layout.site_name(&layout.table.columns[at]);
        let current_type = found.get(&name).map(|c| c.full_type.to_uppercase()).unwrap_or_default();
        if wanted.starts_with("VAR") && wanted.split(' ').next() != Some(&current_type) {
            let null = if layout.key.contains(&at) { "NOT NULL" } else { "NULL" };
            let comment = literal(&layout.table.columns[at].name);
            actions.push(format!("MODIFY COLUMN {} {wanted} {null} COMMENT {comment}", quote(&name)));
        }
    }
    if actions.is_empty() {
        return Ok(());
    }
    let altered = execute(inner, layout, &format!("ALTER TABLE {} {}", layout.relation, actions.join(", "))).await;
    altered.map_err(|e| match e.kind() {
        ErrorKind::StringTooLong => Error::new(
            ErrorKind::ProgramLimit,
            format!("a value of table \"{}\" is too long for an index at a MySQL site", layout.table.name),
        )
        .detail(e.message()),
        _ => e,
    })
}

/// Creates an index under a name that has never been used, and registers it.
async fn add_index(inner: &BranchInner, link: &Link, layout: &Layout, index: &Index) -> Result<()> {
    let columns = layout.list(&layout.index_positions(Some(index.id))?);
    let unique = if index.unique { "UNIQUE " } else { "" };
    let shape = format!("{unique}i{} ({columns})", index.id);
    // This transaction may already have created the index and then rolled back to a savepoint.
    let known =
        inner.leftovers.lock().created_indexes(&layout.relation).find(|candidate| candidate.shape == shape).cloned();
    if let Some(candidate) = known {
        return register_part(inner, link, layout, &candidate.name).await.map(|_| ());
    }
    let name = inner.site.fresh_index(index.id);
    let candidate = DropCandidate::new(layout, name.clone(), shape);
    inner.leftovers.lock().after_rollback.push(candidate);
    let create_sql = format!("CREATE {unique}INDEX {} ON {} ({columns})", quote(&name), layout.relation);
    execute(inner, layout, &create_sql).await?;
    register_part(inner, link, layout, &name).await.map(|_| ())
}

/// Unregisters an index. It is dropped after the commit.
async fn unregister_index(inner: &BranchInner, link: &Link, layout: &Layout, index: IndexId) -> Result<()> {
    let parts = &inner.site.system.parts;
    let condition = format!("fragment = {} AND part LIKE 'i{index}|_%' ESCAPE '|'", layout.fragment.0);
    let names = link.query_text(&format!("SELECT part FROM {parts} WHERE {condition} FOR UPDATE")).await?;
    link.execute(&format!("DELETE FROM {parts} WHERE {condition}")).await?;
    let candidate = |row| DropCandidate::new(layout, string(row, 0), String::new());
    inner.leftovers.lock().after_commit.extend(names.iter().map(candidate));
    Ok(())
}

/// Drops the indexes of a leftover table, except those that this transaction created.
async fn drop_leftover_indexes(inner: &BranchInner, layout: &Layout) -> Result<()> {
    let sql = format!(
        "SELECT DISTINCT INDEX_NAME FROM information_schema.STATISTICS WHERE TABLE_SCHEMA = {} AND TABLE_NAME = {} \
         AND INDEX_NAME <> 'PRIMARY'",
        literal(&layout.schema),
        literal(&layout.name)
    );
    let rows = inner.site.control("").await?.query_text(&sql).await?;
    let own: Vec<String> =
        inner.leftovers.lock().created_indexes(&layout.relation).map(|candidate| candidate.name.clone()).collect();
    let others = rows.iter().map(|row| string(row, 0)).filter(|name| !own.contains(name));
    let actions: Vec<String> = others.map(|name| format!("DROP INDEX {}", quote(&name))).collect();
    if actions.is_empty() {
        return Ok(());
    }
    execute(inner, layout, &format!("ALTER TABLE {} {}", layout.relation, actions.join(", "))).await
}

/// Returns true if the site's columns are exactly those that Atoll would create.
fn is_as_declared(site_columns: &HashMap<String, ExistingColumn>, layout: &Layout) -> bool {
    site_columns.len() == layout.table.columns.len()
        && layout.table.columns.iter().enumerate().all(|(at, column)| {
            site_columns.get(&layout.site_name(column)).is_some_and(|found| {
                let site = types::from_site_type(&found.declared);
                site.is_some_and(|site| types::is_compatible(&site, &column.ty, true))
                    && found.not_null == layout.key.contains(&at)
            })
        })
}
