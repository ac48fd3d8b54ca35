//! DDL at a PostgreSQL site: creates the tables that hold replicas and alters them when the definition changes.
//!
//! Keys, indexes and NOT NULL are created at the site. Defaults, CHECK constraints and foreign keys are not: Atoll
//! evaluates them once for all replicas before it sends a row. The server's DDL is transactional, so it is rolled back
//! with the branch.
//!
//! Invariant: if [`define`] succeeds, the site's table has exactly the columns of the definition, and the flags of
//! earlier concurrent builds. An adopted table is inspected but never altered.

use super::adopt;
use super::branch::BranchInner;
use super::connection::SiteConnection;
use super::layout::{Layout, literal, quote, table_name};
use super::types;
use crate::site::{ddl_checks, schema_claim};
use atoll_model::{Column, ErrorKind, HiddenValue, Index, IndexId, Result, Table, text};
use std::sync::Arc;
use tokio_postgres::types::Type;

/// Creates the replica's table, or alters it to match the definition.
pub(super) async fn define(inner: &Arc<BranchInner>, layout: &Layout, before: Option<&Table>) -> Result<()> {
    if layout.adopted {
        ddl_checks::check_adopted_unchanged(&layout.relation, before, &layout.table)?;
        if before.is_none() {
            adopt::check_no_children(inner, layout).await?;
        }
        return adopt::inspect(inner, layout).await;
    }
    if before.is_none() {
        inner.record_failure(schema_claim::claim(&*inner.site).await)?;
    }
    let conn = inner.transaction_for_write().await?;
    let commands = match before {
        None => {
            ensure_schema(inner, &conn, &layout.schema).await?;
            create_commands(layout)?
        }
        Some(before) => alter_commands(layout, before)?,
    };
    if commands.is_empty() {
        return Ok(());
    }
    inner.prepare_write(&layout.table)?;
    let outcome = conn.execute(&commands.join("; ")).await;
    inner.record_table_failure(layout, outcome)?;
    if before.is_some() {
        return Ok(());
    }
    adopt::check(inner, &conn, layout).await?;
    check_empty(inner, &conn, layout).await
}

/// Checks that the table of a new replica is empty.
async fn check_empty(inner: &BranchInner, conn: &SiteConnection, layout: &Layout) -> Result<()> {
    let sql = format!("SELECT EXISTS (SELECT FROM {})", layout.relation);
    let rows = inner.record_failure(conn.query(&sql, &[]).await)?;
    if rows.first().is_some_and(|row| row.try_get(0).ok() == Some(false)) {
        return Ok(());
    }
    inner.record_failure(Err(ddl_checks::table_not_empty(&layout.relation, &inner.site.name)))
}

/// Builds a new index from the existing rows.
pub(super) async fn build_index(inner: &Arc<BranchInner>, layout: &Layout, index: IndexId) -> Result<()> {
    let definition = ddl_checks::index_to_build(&layout.table, index, layout.adopted.then_some(&layout.relation))?;
    if !definition.is_btree() {
        return Ok(());
    }
    if definition.invalid {
        return inner.record_table_failure(layout, build_concurrently(inner, layout, definition).await);
    }
    let conn = inner.transaction_for_write().await?;
    inner.prepare_write(&layout.table)?;
    let outcome = conn.execute(&create_index_command(layout, definition, false)?).await;
    inner.record_table_failure(layout, outcome)
}

/// Builds an index outside the transaction. Replaces what a failed attempt has left.
async fn build_concurrently(inner: &BranchInner, layout: &Layout, index: &Index) -> Result<()> {
    let conn = SiteConnection::autocommit(&inner.site.pool).await?;
    let name = format!("{}.{}", quote(&layout.schema), quote(&layout.index_name(Some(index.id))));
    let sql = "SELECT FROM pg_index WHERE indexrelid = to_regclass($1) AND indisvalid";
    let is_built = async || conn.query(sql, &[(&name, Type::TEXT)]).await.map(|rows| !rows.is_empty());
    // Another session's build makes IF NOT EXISTS succeed, even if that build fails.
    while !is_built().await? {
        conn.execute(&format!("DROP INDEX CONCURRENTLY IF EXISTS {name}")).await?;
        conn.execute(&create_index_command(layout, index, true)?).await?;
    }
    Ok(())
}

/// Creates the schema in a separate transaction. Otherwise one of two transactions that both create it would block
/// until the other ends.
async fn ensure_schema(inner: &BranchInner, conn: &SiteConnection, schema: &str) -> Result<()> {
    let rows = inner
        .record_failure(conn.query("SELECT to_regnamespace($1) IS NOT NULL", &[(&quote(schema), Type::TEXT)]).await)?;
    if rows.first().is_some_and(|row| row.try_get(0).unwrap_or(false)) {
        return Ok(());
    }
    let conn = SiteConnection::begin(&inner.site.control, "BEGIN").await?;
    match conn.execute(&format!("CREATE SCHEMA IF NOT EXISTS {}; COMMIT", quote(schema))).await {
        Ok(()) => {
            conn.mark_ended();
            Ok(())
        }
        // Another transaction created it first.
        Err(error) if matches!(error.kind(), ErrorKind::DuplicateSchema | ErrorKind::UniqueViolation) => Ok(()),
        Err(error) => inner.record_failure(Err(error)),
    }
}

fn create_commands(layout: &Layout) -> Result<Vec<String>> {
    let table = &layout.table;
    let mut parts = vec![];
    for column in &table.columns {
        let null = if column.not_null { " NOT NULL" } else { "" };
        parts.push(format!("{} {}{null}", quote(&column.name), types::site_column_type(column)?));
    }
    let key = layout.column_list(&layout.key);
    parts.push(format!("CONSTRAINT {} PRIMARY KEY ({key})", quote(&layout.index_name(None))));
    let mut commands = vec![format!("CREATE TABLE IF NOT EXISTS {} ({})", layout.relation, parts.join(", "))];
    for index in table.indexes.iter().filter(|index| index.is_btree()) {
        commands.push(create_index_command(layout, index, false)?);
    }
    commands.push(comment_command(layout));
    Ok(commands)
}

fn comment_command(layout: &Layout) -> String {
    let text = literal(&ddl_checks::table_comment(&layout.table, layout.fragment));
    format!("COMMENT ON TABLE {} IS {text}", layout.relation)
}

fn create_index_command(layout: &Layout, index: &Index, concurrently: bool) -> Result<String> {
    let mode = if concurrently { "CONCURRENTLY " } else { "" };
    let unique = if index.unique { "UNIQUE " } else { "" };
    let name = quote(&layout.index_name(Some(index.id)));
    let table = &layout.table;
    let definition = index.declared();
    // Pushed-down queries use the declared order. They name no hidden column.
    let is_plain = index.columns.iter().all(|id| definition.columns().any(|own| own == id));
    let key = |position: usize| {
        let declared = definition.keys.iter().find(|key| is_plain && key.column() == Some(&table.columns[position].id));
        let order = match declared.map(|key| (key.descending, key.nulls_first)) {
            Some((true, true)) => " DESC",
            Some((true, false)) => " DESC NULLS LAST",
            Some((false, true)) => " NULLS FIRST",
            _ => "",
        };
        format!("{}{order}", layout.ordered(position))
    };
    let keys = layout.index_positions(Some(index.id))?.into_iter().map(key).collect::<Vec<_>>().join(", ");
    let included: Vec<usize> = definition.include.iter().filter_map(|id| table.position(*id)).collect();
    let include = if index.covering && is_plain {
        format!(" INCLUDE ({})", layout.column_list(&included))
    } else {
        String::new()
    };
    Ok(format!("CREATE {unique}INDEX {mode}IF NOT EXISTS {name} ON {} ({keys}){include}", layout.relation))
}

/// Returns the commands that change the table from the definition `before` to the current one.
fn alter_commands(layout: &Layout, before: &Table) -> Result<Vec<String>> {
    let table = &layout.table;
    ddl_checks::check_columns(before, table)?;
    let mut commands = vec![];
    let relation = &layout.relation;
    for index in before.indexes.iter().filter(|i| table.index(i.id).is_none()) {
        let name = format!("{}_i{}", table_name(layout.fragment), index.id);
        commands.push(format!("DROP INDEX IF EXISTS {}.{}", quote(&layout.schema), quote(&name)));
    }
    // The flag of a concurrent build stays, because readers with the previous definition still select it.
    let flags: Vec<_> = before.indexes.iter().filter_map(|index| index.hidden_column(HiddenValue::Pending)).collect();
    for column in before.columns.iter().filter(|c| table.position(c.id).is_none() && !flags.contains(&c.id)) {
        commands.push(format!("ALTER TABLE {relation} DROP COLUMN {}", quote(&column.name)));
    }
    for column in &table.columns {
        let name = quote(&column.name);
        let Some(old) = before.columns.iter().find(|c| c.id == column.id) else {
            commands.extend(add_column_commands(relation, column)?);
            continue;
        };
        if old.name != column.name {
            commands.push(format!("ALTER TABLE {relation} RENAME COLUMN {} TO {name}", quote(&old.name)));
        }
        if old.not_null != column.not_null {
            let action = if column.not_null { "SET" } else { "DROP" };
            commands.push(format!("ALTER TABLE {relation} ALTER COLUMN {name} {action} NOT NULL"));
        }
    }
    ddl_checks::check_key_unchanged(before, table)?;
    if before.name != table.name {
        commands.push(comment_command(layout));
    }
    Ok(commands)
}

fn add_column_commands(relation: &str, column: &Column) -> Result<Vec<String>> {
    let name = quote(&column.name);
    let ty = types::site_column_type(column)?;
    let null = if column.not_null { " NOT NULL" } else { "" };
    if column.missing.is_null() {
        return Ok(vec![format!("ALTER TABLE {relation} ADD COLUMN {name} {ty}{null}")]);
    }
    let missing = literal(&text::to_text(&column.ty, &column.missing));
    Ok(vec![
        format!("ALTER TABLE {relation} ADD COLUMN {name} {ty}{null} DEFAULT {missing}::{}", column.ty),
        format!("ALTER TABLE {relation} ALTER COLUMN {name} DROP DEFAULT"),
    ])
}
