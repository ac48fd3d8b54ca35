//! Writes rows at a PostgreSQL site, with many rows in each statement.
//!
//! A small number of new rows is written with INSERT, and a large number with binary COPY.
//!
//! Invariant: every statement affects exactly as many rows as it was given. Otherwise the transaction has lost its
//! locks and fails.

use super::branch::{Inner, decode_row};
use super::connection::Link;
use super::layout::Layout;
use super::lock;
use super::predicate::typed;
use super::types;
use super::values::{self, Param, Params, param_type, params_type};
use crate::site::changes::{Chunks, Sorted, expect, size};
use crate::site::select::operation;
use atoll_model::{Error, ErrorKind, Result, Row, SqlType, Value};
use atoll_ports::query::SiteExpr;
use atoll_ports::site::RowChange;
use bytes::{BufMut as _, BytesMut};
use futures::SinkExt as _;
use std::fmt::Write as _;

/// The size limits of one statement.
const LIMITS: Chunks = Chunks { rows: 2000, bytes: 4 << 20 };

/// The maximum size in bytes of a row whose insert may be deferred.
const HELD: usize = 8 << 10;

/// The number of new rows from which COPY is faster than INSERT.
const MANY: usize = 200;

/// The target size of a COPY data message in bytes.
const COPY_MESSAGE: usize = 1 << 16;

/// The header of a binary COPY: the signature, no flags and no extension.
const COPY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";

/// Applies row changes to a replica.
pub(super) async fn apply(inner: &Inner, layout: &Layout, changes: Vec<RowChange>) -> Result<()> {
    if changes.is_empty() {
        return Ok(());
    }
    inner.writes(&layout.table)?;
    let link = inner.writer().await?;
    if let [RowChange::Insert(row)] = changes.as_slice()
        && layout.takes_any_row
        && size(row) <= HELD
        && inner.noting_failure(
            link.hold(&layout.insert, row.iter().enumerate().map(|(at, value)| (layout.ty(at), value))),
        )?
    {
        return Ok(());
    }
    let sorted = Sorted::of(&layout.table, &changes)?;
    let coming = sorted.coming();
    let Sorted { deletes, updates, inserts, .. } = sorted;
    if !coming.is_empty() {
        lock::claim(inner, &link, layout, &coming).await?;
    }
    let outcome = async {
        for rows in LIMITS.chunks(&deletes, |row| size(row)) {
            delete(&link, layout, rows).await?;
        }
        for rows in LIMITS.chunks(&updates, |(_, new)| size(new)) {
            update(&link, layout, rows).await?;
        }
        match inserts.as_slice() {
            few if few.len() < MANY => {
                for rows in LIMITS.chunks(few, |row| size(row)) {
                    insert(&link, layout, rows).await?;
                }
            }
            many => copy(&link, layout, many).await?,
        }
        Ok(())
    };
    inner.noting_failure_of(layout, outcome.await)
}

async fn delete(link: &Link, layout: &Layout, rows: &[&Row]) -> Result<()> {
    let touched = match rows {
        [row] => {
            let sql = format!("DELETE FROM {} WHERE {}", layout.relation, layout.by_key);
            one(link, &sql, layout, layout.key.iter().map(|at| (*at, &row[*at]))).await?
        }
        _ => {
            let list = List::new(layout, &layout.key, 0);
            let sql = format!("DELETE FROM {} t USING {} WHERE {}", layout.relation, list.from, list.equal);
            many(link, &sql, layout, layout.key.iter().map(|at| (*at, rows.iter().map(|row| &row[*at]).collect())))
                .await?
        }
    };
    expect(&layout.table, touched, rows.len())
}

async fn update(link: &Link, layout: &Layout, rows: &[(&Row, &Row)]) -> Result<()> {
    // Send only the changed columns, to avoid rewriting large values.
    let mut set: Vec<usize> =
        (0..layout.table.columns.len()).filter(|at| rows.iter().any(|(old, new)| old[*at] != new[*at])).collect();
    if set.is_empty() {
        // Run the update even if it changes nothing, because waiting transactions must see a new row version.
        set.extend(layout.key.first());
    }
    let touched = match rows {
        [(old, new)] => {
            let assigned = set.iter().enumerate().map(|(n, at)| format!("{} = ${}", layout.column(*at), n + 1));
            let sql = format!(
                "UPDATE {} SET {} WHERE {}",
                layout.relation,
                assigned.collect::<Vec<_>>().join(", "),
                layout.equal(&layout.key, set.len() + 1)
            );
            let values = set.iter().map(|at| (*at, &new[*at])).chain(layout.key.iter().map(|at| (*at, &old[*at])));
            one(link, &sql, layout, values).await?
        }
        _ => {
            let list = List::new(layout, &layout.key, set.len());
            let assigned = set
                .iter()
                .enumerate()
                .map(|(n, at)| format!("{} = u.v{n}{}", layout.column(*at), types::from_list(layout.ty(*at))));
            let sql = format!(
                "UPDATE {} t SET {} FROM {} WHERE {}",
                layout.relation,
                assigned.collect::<Vec<_>>().join(", "),
                list.from,
                list.equal
            );
            let keys = layout.key.iter().map(|at| (*at, rows.iter().map(|(old, _)| &old[*at]).collect()));
            let values = set.iter().map(|at| (*at, rows.iter().map(|(_, new)| &new[*at]).collect()));
            many(link, &sql, layout, keys.chain(values)).await?
        }
    };
    expect(&layout.table, touched, rows.len())
}

async fn insert(link: &Link, layout: &Layout, rows: &[&Row]) -> Result<()> {
    let all = 0..layout.table.columns.len();
    let touched = match rows {
        [row] => one(link, &layout.insert, layout, all.map(|at| (at, &row[at]))).await?,
        _ => {
            let list = List::new(layout, &[], all.len());
            let values: Vec<String> =
                all.clone().map(|at| format!("u.v{at}{}", types::from_list(layout.ty(at)))).collect();
            let sql = format!(
                "INSERT INTO {} ({}) SELECT {} FROM {}",
                layout.relation,
                layout.columns,
                values.join(", "),
                list.from
            );
            many(link, &sql, layout, all.map(|at| (at, rows.iter().map(|row| &row[at]).collect()))).await?
        }
    };
    expect(&layout.table, touched, rows.len())
}

/// Updates one row with expressions over its columns. Returns false if the row does not exist.
pub(super) async fn update_row(
    inner: &Inner,
    layout: &Layout,
    key: &[Value],
    set: &[(usize, SiteExpr)],
) -> Result<bool> {
    inner.writes(&layout.table)?;
    let link = inner.writer().await?;
    let mut values: Vec<(&SqlType, &Value)> = layout.key.iter().map(|at| layout.ty(*at)).zip(key).collect();
    let outcome = async {
        let mut sql = format!("UPDATE {} SET ", layout.relation);
        for (n, (at, expr)) in set.iter().enumerate() {
            sql.push_str(if n > 0 { ", " } else { "" });
            sql.push_str(layout.column(*at));
            sql.push_str(" = ");
            formula(layout, expr, &mut values, &mut sql)?;
        }
        sql.push_str(" WHERE ");
        sql.push_str(&layout.by_key);
        let params: Vec<Param<'_>> = values.iter().map(|(ty, value)| Param(ty, value)).collect();
        if !layout.read_back.is_likely() {
            return Ok((link.change(&sql, &typed(&params)).await? > 0, None));
        }
        let _ = write!(sql, " RETURNING {}", layout.columns);
        let rows = link.query(&sql, &typed(&params)).await?;
        Ok((!rows.is_empty(), rows.first().map(|row| decode_row(layout, row, 0)).transpose()?))
    };
    let (is_there, row) = inner.noting_failure_of(layout, outcome.await)?;
    if is_there {
        inner.own.keep(layout, key, row);
    }
    Ok(is_there)
}

/// Writes an expression over the row. Constants become parameters, so that the prepared statement can be reused.
fn formula<'a>(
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
        SiteExpr::Arithmetic(how, left, right, _) => {
            sql.push('(');
            formula(layout, left, values, sql)?;
            let _ = write!(sql, " {} ", operation(*how));
            formula(layout, right, values, sql)?;
            sql.push(')');
        }
        other => return Err(Error::unsupported(format!("{other:?} is not supported in a single-row update"))),
    }
    Ok(())
}

/// Inserts rows with COPY, encoding one message at a time.
async fn copy(link: &Link, layout: &Layout, rows: &[&Row]) -> Result<()> {
    let sql = format!("COPY {} ({}) FROM STDIN BINARY", layout.relation, layout.columns);
    link.settle().await?;
    let copying = async {
        let sink = link.copy_in(&sql).await?;
        let mut sink = std::pin::pin!(sink);
        let mut message = BytesMut::with_capacity(COPY_MESSAGE * 2);
        message.put_slice(COPY_HEADER);
        for row in rows {
            encode_row(layout, row, &mut message)?;
            if message.len() >= COPY_MESSAGE {
                sink.feed(message.split().freeze()).await.map_err(|e| link.failed(&e))?;
            }
        }
        // The trailer of a binary COPY.
        message.put_i16(-1);
        sink.feed(message.freeze()).await.map_err(|e| link.failed(&e))?;
        sink.as_mut().finish().await.map_err(|e| link.failed(&e))
    };
    let touched = link.watched(copying).await??;
    expect(&layout.table, touched, rows.len())
}

fn encode_row(layout: &Layout, row: &Row, message: &mut BytesMut) -> Result<()> {
    let too_large = || Error::new(ErrorKind::ProgramLimit, "row is too large to send to a site");
    message.put_i16(i16::try_from(row.len()).map_err(|_| too_large())?);
    for (at, value) in row.iter().enumerate() {
        if value.is_null() {
            message.put_i32(-1);
            continue;
        }
        let start = message.len();
        message.put_i32(0);
        values::encode(layout.ty(at), value, message)?;
        let length = i32::try_from(message.len() - start - 4).map_err(|_| too_large())?;
        message[start..start + 4].copy_from_slice(&length.to_be_bytes());
    }
    Ok(())
}

/// Array parameters unnested into a table `u`, with key columns `k0`, ... followed by value columns `v0`, ...
struct List {
    from: String,
    /// The condition that joins `u` to the table `t` by key.
    equal: String,
}

impl List {
    fn new(layout: &Layout, key: &[usize], values: usize) -> Self {
        let lists: Vec<String> = (1..=key.len() + values).map(|n| format!("${n}")).collect();
        let names: Vec<String> =
            (0..key.len()).map(|n| format!("k{n}")).chain((0..values).map(|n| format!("v{n}"))).collect();
        let equal = key
            .iter()
            .enumerate()
            .map(|(n, at)| format!("t.{} = u.k{n}{}", layout.column(*at), types::from_list(layout.ty(*at))));
        List {
            from: format!("unnest({}) AS u({})", lists.join(", "), names.join(", ")),
            equal: equal.collect::<Vec<_>>().join(" AND "),
        }
    }
}

async fn one<'a>(
    link: &Link,
    sql: &str,
    layout: &Layout,
    values: impl Iterator<Item = (usize, &'a Value)>,
) -> Result<u64> {
    let params: Vec<Param<'_>> = values.map(|(at, value)| Param(layout.ty(at), value)).collect();
    let params: Vec<_> = params.iter().map(|p| (p as _, param_type(p.0))).collect();
    link.change(sql, &params).await
}

async fn many<'a>(
    link: &Link,
    sql: &str,
    layout: &Layout,
    values: impl Iterator<Item = (usize, Vec<&'a Value>)>,
) -> Result<u64> {
    let params: Vec<Params<'_>> = values.map(|(at, values)| Params(layout.ty(at), values)).collect();
    let params: Vec<_> = params.iter().map(|p| (p as _, params_type(p.0))).collect();
    link.change(sql, &params).await
}
