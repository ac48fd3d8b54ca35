//! Writes rows at a PostgreSQL site, with many rows in each statement.
//!
//! A small number of new rows is written with INSERT, and a large number with binary COPY.
//!
//! Invariant: every statement must affect exactly as many rows as it was given. A different count means that the
//! transaction has lost its locks, and the transaction fails.

use super::adopt;
use super::branch::{BranchInner, decode_columns, decode_row};
use super::connection::SiteConnection;
use super::layout::Layout;
use super::lock;
use super::predicate::with_pg_types;
use super::types;
use super::values::{self, ArrayParam, Param, array_param_type, param_type};
use crate::site::changes::{ChunkLimits, GroupedChanges, check_affected_rows, row_size};
use crate::site::select::operation;
use atoll_model::{Error, ErrorKind, Result, Row, SqlType, Value};
use atoll_ports::query::SiteExpr;
use atoll_ports::site::RowChange;
use atoll_ports::work;
use bytes::{BufMut as _, BytesMut};
use futures::SinkExt as _;
use std::fmt::Write as _;

/// The size limits of one statement.
const LIMITS: ChunkLimits = ChunkLimits { rows: 2000, bytes: 4 << 20 };

/// The maximum size in bytes of a row whose insert may be deferred.
const MAX_DEFERRED_ROW_BYTES: usize = 8 << 10;

/// The minimum number of new rows for which COPY is faster than INSERT.
const MIN_COPY_ROWS: usize = 200;

/// The target size of a COPY data message in bytes.
const COPY_MESSAGE_BYTES: usize = 1 << 16;

/// The header of a binary COPY: the signature, no flags and no extension.
const COPY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";

/// Applies row changes to a replica.
pub(super) async fn apply(inner: &BranchInner, layout: &Layout, changes: Vec<RowChange>) -> Result<()> {
    if changes.is_empty() {
        return Ok(());
    }
    inner.prepare_write(&layout.table)?;
    let conn = inner.transaction_for_write().await?;
    if let [RowChange::Insert(row)] = changes.as_slice()
        && layout.can_defer_insert
        && row_size(row) <= MAX_DEFERRED_ROW_BYTES
        && inner.record_failure(conn.defer_insert(
            &layout.insert_sql,
            row.iter().enumerate().map(|(position, value)| (layout.ty(position), value)),
        ))?
    {
        return Ok(());
    }
    let mut grouped = GroupedChanges::group(&layout.table, &changes)?;
    if !layout.adopted
        || (grouped.exchanges_unique_values(&layout.table)?
            && !inner.record_failure(adopt::has_dependents(&conn, layout).await)?)
    {
        grouped.replace_unique_updates();
    }
    let new_unique_rows = grouped.rows_with_new_unique_values();
    let GroupedChanges { deletes, updates, inserts, .. } = grouped;
    if !new_unique_rows.is_empty() {
        lock::lock_unique_values(inner, &conn, layout, &new_unique_rows).await?;
    }
    let outcome = async {
        for rows in LIMITS.chunks(&deletes, |row| row_size(row)) {
            delete(&conn, layout, rows).await?;
        }
        for rows in LIMITS.chunks(&updates, |(_, new)| row_size(new)) {
            update(&conn, layout, rows).await?;
        }
        match inserts.as_slice() {
            few if few.len() < MIN_COPY_ROWS => {
                for rows in LIMITS.chunks(few, |row| row_size(row)) {
                    insert(&conn, layout, rows).await?;
                }
            }
            many => copy(&conn, layout, many).await?,
        }
        Ok(())
    };
    inner.record_table_failure(layout, outcome.await)
}

async fn delete(conn: &SiteConnection, layout: &Layout, rows: &[&Row]) -> Result<()> {
    let affected = match rows {
        [row] => {
            let sql = format!("DELETE FROM {} WHERE {}", layout.relation, layout.key_condition);
            execute_single_row(conn, &sql, layout, layout.key.iter().map(|position| (*position, &row[*position])))
                .await?
        }
        _ => {
            let unnest = UnnestClause::new(layout, &layout.key, 0);
            let sql =
                format!("DELETE FROM {} t USING {} WHERE {}", layout.relation, unnest.from, unnest.join_condition);
            execute_multi_row(
                conn,
                &sql,
                layout,
                layout.key.iter().map(|position| (*position, rows.iter().map(|row| &row[*position]).collect())),
            )
            .await?
        }
    };
    check_affected_rows(&layout.table, affected, rows.len())
}

async fn update(conn: &SiteConnection, layout: &Layout, rows: &[(&Row, &Row)]) -> Result<()> {
    // Send only the changed columns, to avoid rewriting large values.
    let is_changed = |old: &Value, new: &Value| old != new || !old.is_same_as(new);
    let mut changed_positions: Vec<usize> = (0..layout.table.columns.len())
        .filter(|position| rows.iter().any(|(old, new)| is_changed(&old[*position], &new[*position])))
        .collect();
    if changed_positions.is_empty() {
        // Run the update even if it changes nothing, because waiting transactions must see a new row version.
        changed_positions.extend(layout.key.first());
    }
    let affected = match rows {
        [(old, new)] => {
            let assignments = changed_positions
                .iter()
                .enumerate()
                .map(|(n, position)| format!("{} = ${}", layout.column(*position), n + 1));
            let sql = format!(
                "UPDATE {} SET {} WHERE {}",
                layout.relation,
                assignments.collect::<Vec<_>>().join(", "),
                layout.equality_condition(&layout.key, changed_positions.len() + 1)
            );
            let values = changed_positions
                .iter()
                .map(|position| (*position, &new[*position]))
                .chain(layout.key.iter().map(|position| (*position, &old[*position])));
            execute_single_row(conn, &sql, layout, values).await?
        }
        _ => {
            let unnest = UnnestClause::new(layout, &layout.key, changed_positions.len());
            let assignments = changed_positions.iter().enumerate().map(|(n, position)| {
                format!("{} = u.v{n}{}", layout.column(*position), types::unnest_cast(layout.ty(*position)))
            });
            let sql = format!(
                "UPDATE {} t SET {} FROM {} WHERE {}",
                layout.relation,
                assignments.collect::<Vec<_>>().join(", "),
                unnest.from,
                unnest.join_condition
            );
            let keys =
                layout.key.iter().map(|position| (*position, rows.iter().map(|(old, _)| &old[*position]).collect()));
            let values = changed_positions
                .iter()
                .map(|position| (*position, rows.iter().map(|(_, new)| &new[*position]).collect()));
            execute_multi_row(conn, &sql, layout, keys.chain(values)).await?
        }
    };
    check_affected_rows(&layout.table, affected, rows.len())
}

async fn insert(conn: &SiteConnection, layout: &Layout, rows: &[&Row]) -> Result<()> {
    let positions = 0..layout.table.columns.len();
    let affected = match rows {
        [row] => {
            execute_single_row(conn, &layout.insert_sql, layout, positions.map(|position| (position, &row[position])))
                .await?
        }
        _ => {
            let unnest = UnnestClause::new(layout, &[], positions.len());
            let values: Vec<String> = positions
                .clone()
                .map(|position| format!("u.v{position}{}", types::unnest_cast(layout.ty(position))))
                .collect();
            let sql = format!(
                "INSERT INTO {} ({}) SELECT {} FROM {}",
                layout.relation,
                layout.columns,
                values.join(", "),
                unnest.from
            );
            execute_multi_row(
                conn,
                &sql,
                layout,
                positions.map(|position| (position, rows.iter().map(|row| &row[position]).collect())),
            )
            .await?
        }
    };
    check_affected_rows(&layout.table, affected, rows.len())
}

/// Updates one row with expressions over its columns. Returns false if the row does not exist.
pub(super) async fn update_row(
    inner: &BranchInner,
    layout: &Layout,
    key: &[Value],
    set: &[(usize, SiteExpr)],
) -> Result<bool> {
    inner.prepare_write(&layout.table)?;
    let conn = inner.transaction_for_write().await?;
    let outcome = async {
        let (mut sql, params) = begin_update(layout, key, set)?;
        sql.push_str(" WHERE ");
        sql.push_str(&layout.key_condition);
        if !layout.read_back.is_likely() {
            return Ok((conn.execute_dml(&sql, &with_pg_types(&params)).await? > 0, None));
        }
        let _ = write!(sql, " RETURNING {}", layout.columns);
        let rows = conn.query(&sql, &with_pg_types(&params)).await?;
        Ok((!rows.is_empty(), rows.first().map(|row| decode_row(layout, row, 0)).transpose()?))
    };
    let (exists, row) = inner.record_table_failure(layout, outcome.await)?;
    if exists {
        inner.last_write.store(layout, key, row);
    }
    Ok(exists)
}

/// Like [`update_row`], but returns the change. The subquery locks the row, so it yields the version that is replaced.
pub(super) async fn update_returning(
    inner: &BranchInner,
    layout: &Layout,
    key: &[Value],
    set: &[(usize, SiteExpr)],
) -> Result<Option<RowChange>> {
    inner.prepare_write(&layout.table)?;
    let conn = inner.transaction_for_write().await?;
    let outcome = async {
        let (mut sql, params) = begin_update(layout, key, set)?;
        let positions = set.iter().map(|(position, _)| *position).collect::<std::collections::BTreeSet<_>>();
        let replaced: Vec<String> =
            positions.iter().map(|p| format!("{} AS atoll_old_{p}", layout.column(*p))).collect();
        let Layout { relation, key_condition, columns, .. } = layout;
        let _ = write!(
            sql,
            " FROM (SELECT {} FROM {relation} WHERE {key_condition} FOR NO KEY UPDATE) AS atoll_old \
             WHERE {key_condition} RETURNING atoll_old.*, {columns}",
            replaced.join(", ")
        );
        let rows = conn.query(&sql, &with_pg_types(&params)).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        let new = decode_row(layout, row, positions.len())?;
        let mut old = new.clone();
        let mut replaced = decode_columns(layout, row, 0, positions.iter().copied())?;
        positions.iter().for_each(|position| std::mem::swap(&mut old[*position], &mut replaced[*position]));
        inner.last_write.store(layout, key, Some(new.clone()));
        Ok(Some(RowChange::Update { old, new }))
    };
    inner.record_table_failure(layout, outcome.await)
}

/// Returns an UPDATE up to the end of its SET clause, and its parameters, which begin with the key.
fn begin_update<'a>(
    layout: &'a Layout,
    key: &'a [Value],
    set: &'a [(usize, SiteExpr)],
) -> Result<(String, Vec<Param<'a>>)> {
    let mut values: Vec<(&SqlType, &Value)> = layout.key.iter().map(|position| layout.ty(*position)).zip(key).collect();
    let mut sql = format!("UPDATE {} SET ", layout.relation);
    for (n, (position, expr)) in set.iter().enumerate() {
        sql.push_str(if n > 0 { ", " } else { "" });
        sql.push_str(layout.column(*position));
        sql.push_str(" = ");
        write_expression(layout, expr, &mut values, &mut sql)?;
    }
    Ok((sql, values.into_iter().map(|(ty, value)| Param(ty, value)).collect()))
}

/// Writes an expression over the row. Constants become parameters, so that the prepared statement can be reused.
fn write_expression<'a>(
    layout: &Layout,
    expr: &'a SiteExpr,
    values: &mut Vec<(&'a SqlType, &'a Value)>,
    sql: &mut String,
) -> Result<()> {
    match expr {
        SiteExpr::Column { position, .. } => sql.push_str(layout.column(*position)),
        SiteExpr::Value(ty, value) => {
            values.push((ty, value));
            // Writing to a String cannot fail.
            let _ = write!(sql, "${}", values.len());
        }
        SiteExpr::Arithmetic(operator, left, right, _) => {
            sql.push('(');
            write_expression(layout, left, values, sql)?;
            let _ = write!(sql, " {} ", operation(*operator));
            write_expression(layout, right, values, sql)?;
            sql.push(')');
        }
        other => return Err(Error::unsupported(format!("{other:?} is not supported in a single-row update"))),
    }
    Ok(())
}

/// Inserts rows with COPY, encoding one message at a time.
async fn copy(conn: &SiteConnection, layout: &Layout, rows: &[&Row]) -> Result<()> {
    let sql = format!("COPY {} ({}) FROM STDIN BINARY", layout.relation, layout.columns);
    conn.flush_deferred().await?;
    let copying = async {
        let sink = conn.copy_in(&sql).await?;
        let mut sink = std::pin::pin!(sink);
        let mut message = BytesMut::with_capacity(COPY_MESSAGE_BYTES * 2);
        message.put_slice(COPY_HEADER);
        for row in rows {
            encode_row(layout, row, &mut message)?;
            if message.len() >= COPY_MESSAGE_BYTES {
                sink.feed(message.split().freeze()).await.map_err(|e| conn.handle_error(&e))?;
            }
        }
        // The trailer of a binary COPY.
        message.put_i16(-1);
        sink.feed(message.freeze()).await.map_err(|e| conn.handle_error(&e))?;
        sink.as_mut().finish().await.map_err(|e| conn.handle_error(&e))
    };
    let answered = work::send_request();
    let affected = conn.await_response(copying).await??;
    answered.reach();
    check_affected_rows(&layout.table, affected, rows.len())
}

fn encode_row(layout: &Layout, row: &Row, message: &mut BytesMut) -> Result<()> {
    let too_large = || Error::new(ErrorKind::ProgramLimit, "row is too large to send to a site");
    message.put_i16(i16::try_from(row.len()).map_err(|_| too_large())?);
    for (position, value) in row.iter().enumerate() {
        if value.is_null() {
            message.put_i32(-1);
            continue;
        }
        let start = message.len();
        message.put_i32(0);
        values::encode(layout.ty(position), value, message)?;
        let length = i32::try_from(message.len() - start - 4).map_err(|_| too_large())?;
        message[start..start + 4].copy_from_slice(&length.to_be_bytes());
    }
    Ok(())
}

/// Array parameters unnested into a table `u`, with key columns `k0`, ... followed by value columns `v0`, ...
struct UnnestClause {
    from: String,
    /// The condition that joins `u` to the table `t` by key.
    join_condition: String,
}

impl UnnestClause {
    fn new(layout: &Layout, key: &[usize], values: usize) -> Self {
        let lists: Vec<String> = (1..=key.len() + values).map(|n| format!("${n}")).collect();
        let names: Vec<String> =
            (0..key.len()).map(|n| format!("k{n}")).chain((0..values).map(|n| format!("v{n}"))).collect();
        let comparisons = key.iter().enumerate().map(|(n, position)| {
            format!("t.{} = u.k{n}{}", layout.column(*position), types::unnest_cast(layout.ty(*position)))
        });
        UnnestClause {
            from: format!("unnest({}) AS u({})", lists.join(", "), names.join(", ")),
            join_condition: comparisons.collect::<Vec<_>>().join(" AND "),
        }
    }
}

async fn execute_single_row<'a>(
    conn: &SiteConnection,
    sql: &str,
    layout: &Layout,
    values: impl Iterator<Item = (usize, &'a Value)>,
) -> Result<u64> {
    let params: Vec<Param<'_>> = values.map(|(position, value)| Param(layout.ty(position), value)).collect();
    let params: Vec<_> = params.iter().map(|p| (p as _, param_type(p.0))).collect();
    conn.execute_dml(sql, &params).await
}

async fn execute_multi_row<'a>(
    conn: &SiteConnection,
    sql: &str,
    layout: &Layout,
    values: impl Iterator<Item = (usize, Vec<&'a Value>)>,
) -> Result<u64> {
    let params: Vec<ArrayParam<'_>> =
        values.map(|(position, values)| ArrayParam(layout.ty(position), values)).collect();
    let params: Vec<_> = params.iter().map(|p| (p as _, array_param_type(p.0))).collect();
    conn.execute_dml(sql, &params).await
}
