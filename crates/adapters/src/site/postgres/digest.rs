//! Computes replica digests on the server.
//!
//! A value's canonical text is PostgreSQL's text output ([`atoll_ports::digest`]). A cast therefore produces it,
//! provided that the output settings are those that [`atoll_model::text`] assumes.
//!
//! Invariant: the server computes a digest only if its text form of every column equals Atoll's. Otherwise the caller
//! reads the whole replica instead.

use super::branch::BranchInner;
use super::layout::Layout;
use super::predicate::{parameters, with_pg_types};
use crate::site::predicate::Condition;
use atoll_model::{Error, ExactType, Result, SqlType};
use atoll_ports::digest::{Digest, HASH_DIGITS};
use atoll_ports::site::KeyRange;
use std::sync::Arc;

/// Sets the text output formats for the rest of the transaction. Other statements use the binary format and are not
/// affected.
const SET_TEXT_FORMATS: &str = "SET LOCAL datestyle = 'ISO, MDY'; SET LOCAL timezone = 'UTC'; SET LOCAL bytea_output = 'hex'; \
     SET LOCAL extra_float_digits = 1";

/// Returns the digest of a key range, or `None` if the server cannot produce the canonical text of some column.
pub(super) async fn range_digest(
    inner: &Arc<BranchInner>,
    layout: &Layout,
    range: &KeyRange,
) -> Result<Option<Digest>> {
    let Some(canonical) = canonical_row_expression(layout) else { return Ok(None) };
    let conn = inner.transaction_for_read().await?;
    conn.send(SET_TEXT_FORMATS);
    let (condition, values) = Condition::for_range(layout, &layout.key, range);
    let hash = format!("left(encode(sha256(convert_to({canonical}, 'UTF8')), 'hex'), {HASH_DIGITS})");
    let sql = format!(
        "SELECT count(*), COALESCE(sum(('x' || {hash})::bit({})::bigint), 0)::text FROM {}{condition}",
        4 * HASH_DIGITS,
        layout.relation
    );
    let rows = inner.record_table_failure(layout, conn.query(&sql, &with_pg_types(&parameters(&values))).await)?;
    let parse_digest = || -> Option<Digest> {
        let row = rows.first()?;
        let rows: i64 = row.try_get(0).ok()?;
        let sum: String = row.try_get(1).ok()?;
        Some(Digest { rows: rows.try_into().ok()?, sum: sum.parse().ok()? })
    };
    let invalid = || Error::internal(format!("site \"{}\" did not return a valid digest", inner.site.name.0));
    parse_digest().map(Some).ok_or_else(invalid)
}

/// Returns an SQL expression for the canonical text of a row.
fn canonical_row_expression(layout: &Layout) -> Option<String> {
    let column_expression = |position: usize| {
        let column = layout.column(position);
        let text = text_expression(layout.ty(position), layout.column(position))?;
        Some(format!("CASE WHEN {column} IS NULL THEN 'N' ELSE octet_length({text})::text || ':' || {text} END"))
    };
    let column_expressions: Option<Vec<String>> = (0..layout.table.columns.len()).map(column_expression).collect();
    Some(column_expressions?.join(" || "))
}

/// Returns an SQL expression that formats a non-NULL value as Atoll does.
fn text_expression(ty: &SqlType, column: &str) -> Option<String> {
    match ty {
        SqlType::Bool => Some(format!("(CASE WHEN {column} THEN 't' ELSE 'f' END)")),
        // Without `trim_scale`, the text would keep the trailing zeros of the inserted value.
        SqlType::Numeric(None) => Some(format!("trim_scale({column})::text")),
        // Adding zero turns negative zero into zero.
        SqlType::Float4 | SqlType::Float8 => Some(format!("({column} + 0::{ty})::text")),
        SqlType::Array(item) | SqlType::Exact(ExactType::Array(item)) => match **item {
            SqlType::Exact(ExactType::Interval) => None,
            SqlType::Numeric(None) | SqlType::Float4 | SqlType::Float8 | SqlType::Inet | SqlType::Interval => None,
            _ => Some(format!("{column}::text")),
        },
        // The server appends the netmask length to a host address, and equal intervals can have different text.
        SqlType::Inet | SqlType::Interval | SqlType::Exact(ExactType::Interval) => None,
        // The cast removes the padding of `char(n)`.
        _ => Some(format!("{column}::text")),
    }
}
