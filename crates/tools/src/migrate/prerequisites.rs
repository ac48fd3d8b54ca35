//! Examines the source for what would keep a migration from finishing.
//!
//! Invariant: nothing here changes the source.

use super::connection::{Connection, Error, Result};
use super::messages::{step, warn};
use super::source::RELATIONS;

/// The first version with `publish_via_partition_root`.
const MIN_SOURCE_VERSION: u32 = 130_000;

/// Prints the warnings about the source, and returns its problems.
pub(super) async fn problems(source: &mut Connection) -> Result<Vec<String>> {
    if source.value("SHOW server_version_num").await?.parse::<u32>().unwrap_or(0) < MIN_SOURCE_VERSION {
        return Err(Error::Stopped("the source must run PostgreSQL 13 or later".into()));
    }
    let mut problems = vec![];
    for [is_problem, message] in source.rows::<2>(&[RELATIONS, include_str!("checks.sql")].concat()).await? {
        if is_problem == "t" {
            problems.push(message);
        } else {
            warn(message);
        }
    }
    problems.extend(replication_problem(source).await?);
    problems.extend(encoding_problems(source).await?);
    Ok(problems)
}

/// Tries what a subscription does, because providers permit it through roles of their own instead of REPLICATION.
async fn replication_problem(source: &mut Connection) -> Result<Option<String>> {
    // The server checks the permission before it finds that no slot has this name.
    if source.failure("SELECT pg_drop_replication_slot('atoll: no slot')").await?.as_deref() == Some("42501") {
        return Ok(Some(format!(
            "role {} cannot use replication slots. Give it the attribute REPLICATION, or the provider's role for that.",
            source.value("SELECT quote_ident(current_user)").await?
        )));
    }
    let connected = source.address.clone().for_replication().connect().await;
    Ok(connected.err().map(|error| format!("the source rejects a replication connection: {error}")))
}

/// Finds the columns whose text has no equivalent in UTF-8. This reads all rows, if the encoding allows such text.
async fn encoding_problems(source: &mut Connection) -> Result<Vec<String>> {
    let encoding = source.value("SHOW server_encoding").await?;
    if matches!(encoding.as_str(), "UTF8" | "LATIN1") {
        return Ok(vec![]);
    }
    let tables = source.rows::<2>(&format!("{RELATIONS} SELECT oid, name FROM relations WHERE relkind = 'r'")).await?;
    let bar = step("encoding");
    bar.set_length(tables.len() as u64);
    let mut problems = vec![];
    for [oid, table] in tables {
        bar.inc(1);
        if !has_invalid_text(source, &table, "t.*").await? {
            continue;
        }
        let columns = format!(
            "SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = {oid} AND attnum > 0 AND NOT attisdropped"
        );
        for column in source.column(&columns).await? {
            if has_invalid_text(source, &table, &format!("t.{column}")).await? {
                problems.push(format!(
                    "column {column} of table {table} has bytes that cannot be converted from {encoding} to UTF8. \
                     Rewrite these values in the source."
                ));
            }
        }
    }
    Ok(problems)
}

/// `checks.sql` reports the tables that cannot be read for other reasons.
async fn has_invalid_text(source: &mut Connection, table: &str, columns: &str) -> Result<bool> {
    let sql = format!("SELECT count(convert_to(ROW({columns})::text, 'UTF8')) FROM ONLY {table} t");
    Ok(matches!(source.failure(&sql).await?.as_deref(), Some("22021" | "22P05")))
}
