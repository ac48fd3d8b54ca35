//! DDL at a PostgreSQL site: creates the tables that hold replicas and alters them when the definition changes.
//!
//! Keys, indexes and NOT NULL are created at the site. Defaults, CHECK constraints and foreign keys are not: Atoll
//! evaluates them once for all replicas before it sends a row. The server's DDL is transactional, so it is rolled back
//! with the branch.
//!
//! Invariant: if [`define`] succeeds, the site's table has exactly the columns of the definition. An adopted table is
//! inspected but never altered.

use super::adopt;
use super::branch::BranchInner;
use super::connection::SiteConnection;
use super::layout::{Layout, literal, quote, table_name};
use super::types;
use crate::site::ddl_checks;
use atoll_model::{Column, ErrorKind, Index, IndexId, Result, Table, text};
use std::sync::Arc;
use tokio_postgres::types::Type;

/// Creates the replica's table, or alters it to match the definition.
pub(super) async fn define(inner: &Arc<BranchInner>, layout: &Layout, before: Option<&Table>) -> Result<()> {
    if layout.adopted {
        ddl_checks::check_adopted_unchanged(&layout.relation, before, &layout.table)?;
        return adopt::inspect(inner, layout).await;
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
    let conn = inner.transaction_for_write().await?;
    inner.prepare_write(&layout.table)?;
    let outcome = conn.execute(&create_index_command(layout, definition)?).await;
    inner.record_table_failure(layout, outcome)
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
        commands.push(create_index_command(layout, index)?);
    }
    commands.push(comment_command(layout));
    Ok(commands)
}

fn comment_command(layout: &Layout) -> String {
    let text = literal(&ddl_checks::table_comment(&layout.table, layout.fragment));
    format!("COMMENT ON TABLE {} IS {text}", layout.relation)
}

fn create_index_command(layout: &Layout, index: &Index) -> Result<String> {
    let unique = if index.unique { "UNIQUE " } else { "" };
    let name = quote(&layout.index_name(Some(index.id)));
    let columns: Vec<String> =
        layout.index_positions(Some(index.id))?.into_iter().map(|position| layout.ordered(position)).collect();
    Ok(format!("CREATE {unique}INDEX IF NOT EXISTS {name} ON {} ({})", layout.relation, columns.join(", ")))
}

/// Returns the commands that change the table from the definition `before` to the current one.
fn alter_commands(layout: &Layout, before: &Table) -> Result<Vec<String>> {
    let table = &layout.table;
    ddl_checks::check_types_unchanged(before, table)?;
    let (mut commands, relation) = (vec![], &layout.relation);
    for index in before.indexes.iter().filter(|i| table.index(i.id).is_none()) {
        let name = format!("{}_i{}", table_name(layout.fragment), index.id);
        commands.push(format!("DROP INDEX IF EXISTS {}.{}", quote(&layout.schema), quote(&name)));
    }
    for column in before.columns.iter().filter(|c| table.position(c.id).is_none()) {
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
    let (name, ty) = (quote(&column.name), types::site_column_type(column)?);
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
