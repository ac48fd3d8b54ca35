//! Computes replica digests on the MySQL server.
//!
//! Invariant: the server computes a digest only if its text form of every column equals Atoll's (see
//! [`atoll_ports::digest`]). A row that the server cannot convert to text invalidates the digest. Without a valid
//! digest from the server, the caller reads the whole range instead.

use super::branch::{BranchInner, ScanMode};
use super::layout::Layout;
use super::values::{column_string, column_u64};
use crate::site::predicate::Condition;
use atoll_model::{ExactType, Result, SqlType};
use atoll_ports::digest::{Digest, HASH_DIGITS};
use atoll_ports::site::KeyRange;
use std::sync::Arc;

/// The number of zeros in the sentinel that replaces a NULL row hash. No sum of real hashes is that large. The hash is
/// NULL if a row's text exceeds `max_allowed_packet` or a boolean column holds a number other than 0 or 1.
const SENTINEL_ZEROS: usize = 30;

/// Returns the digest of a key range, or `None` if the caller has to read the range.
pub(super) async fn range_digest(
    inner: &Arc<BranchInner>,
    layout: &Layout,
    range: &KeyRange,
) -> Result<Option<Digest>> {
    let Some(canonical) = canonical_row_expression(layout) else { return Ok(None) };
    let (conn, scan_mode) = inner.transaction_for_read(&[layout]).await?;
    if inner.locks_reads() || scan_mode == ScanMode::SingleStatement {
        return Ok(None);
    }
    let (condition, values) = Condition::for_range(layout, &layout.key, range);
    let hash = format!("CAST(CONV(LEFT(SHA2({canonical}, 256), {HASH_DIGITS}), 16, 10) AS DECIMAL(20,0))");
    let sentinel = format!("1{}", "0".repeat(SENTINEL_ZEROS));
    let sql = format!(
        "SELECT COUNT(*), CAST(COALESCE(SUM(COALESCE({hash}, {sentinel})), 0) AS CHAR) FROM {}{condition}",
        layout.relation
    );
    let params = layout.operands(values.iter().map(|(ty, value)| (ty, value)))?;
    let rows = inner.record_failure(conn.query(&sql, params).await)?;
    let Some(row) = rows.first() else { return Ok(None) };
    let rows = column_u64(row, 0);
    let max_sum = u128::from(rows) << (4 * HASH_DIGITS);
    Ok(column_string(row, 1).parse().ok().filter(|sum: &u128| *sum <= max_sum).map(|sum| Digest { rows, sum }))
}

/// Returns an SQL expression for the canonical text of a row.
fn canonical_row_expression(layout: &Layout) -> Option<String> {
    let column_expression = |position: usize| {
        let column = layout.column(position);
        let text = text_expression(layout.ty(position), &layout.column(position))?;
        // Casting to binary allows concatenating text of different collations.
        Some(format!(
            "CASE WHEN {column} IS NULL THEN 'N' ELSE CONCAT(LENGTH({text}), ':', CAST({text} AS BINARY)) END"
        ))
    };
    let column_expressions: Option<Vec<String>> = (0..layout.table.columns.len()).map(column_expression).collect();
    Some(format!("CONCAT({})", column_expressions?.join(", ")))
}

/// Returns an SQL expression that formats a non-NULL value as Atoll does.
fn text_expression(ty: &SqlType, column: &str) -> Option<String> {
    let utf8 = format!("CONVERT({column} USING utf8mb4)");
    // Strip trailing zeros. This requires that the text contains a decimal point.
    let without_zeros = |text: &str| format!("TRIM(TRAILING '.' FROM TRIM(TRAILING '0' FROM CAST({text} AS CHAR)))");
    // Use six fractional digits, regardless of the column's precision.
    let temporal = |ty: &str| without_zeros(&format!("CAST({column} AS {ty}(6))"));
    Some(match ty {
        SqlType::Bool => format!("(CASE {column} WHEN 1 THEN 't' WHEN 0 THEN 'f' END)"),
        SqlType::Int2 | SqlType::Int4 | SqlType::Int8 | SqlType::Numeric(Some(_)) | SqlType::Date => {
            format!("CAST({column} AS CHAR)")
        }
        SqlType::Numeric(None) => without_zeros(column),
        SqlType::Time(_) => temporal("TIME"),
        SqlType::Timestamp(_) => temporal("DATETIME"),
        SqlType::TimestampTz(_) => format!("CONCAT({}, '+00')", temporal("DATETIME")),
        SqlType::Text | SqlType::Varchar(_) | SqlType::Json | SqlType::Jsonb | SqlType::Inet | SqlType::Interval => {
            utf8
        }
        SqlType::Char(_) => format!("TRIM(TRAILING ' ' FROM {utf8})"),
        SqlType::Uuid => format!("LOWER({utf8})"),
        SqlType::Bytea => format!("CONCAT('\\x', LOWER(HEX({column})))"),
        // An exact numeric is stored in an encoded form.
        SqlType::Exact(ExactType::Numeric(_)) => return None,
        SqlType::Exact(_) => utf8,
        // The server's text form of a float is inexact. An array is stored as text, which has several equivalent forms.
        SqlType::Float4 | SqlType::Float8 | SqlType::Array(_) => return None,
    })
}
