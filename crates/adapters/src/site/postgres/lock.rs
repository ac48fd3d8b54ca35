//! Locks at a PostgreSQL site: of rows, and of values that no row has yet.
//!
//! A row's lock is the server's (`FOR UPDATE`, `FOR SHARE`). A value's is an advisory lock on its hash, which everybody takes who looks for
//! the value in order to bring it ([`find_unique`]), and who brings it ([`claim`]). Two values with the same hash merely wait for each other.
//!
//! Uniqueness within a copy is the business of the server's index, and value locks only spare those who have looked before a surprise;
//! uniqueness over fragments rests on them. A transaction that brings very many values would take very many locks: beyond
//! a bound ([`locks`]) it takes none for an order that is unique within the copy or for values that it only looks for, and the lock of the
//! whole order for another one, of which everybody who locks a value of such an order holds a share. So, of an order that a copy confines, a row may turn up after
//! `find_unique` has found none, if a bulk load brings it: inserting it then fails with 23505.
//!
//! Invariant: two transactions that bring the same value of an order that spans fragments never run side by side.

use super::branch::{Inner, Seen, decode_row};
use super::connection::Link;
use super::layout::Layout;
use super::predicate::typed;
use super::snapshot::Shown;
use super::types;
use super::values::{Param, Params, Raw, params_type};
use crate::site::{locks, orders};
use atoll_model::{Error, IndexId, Result, Row, Value};
use atoll_ports::site::{Isolation, LockMode, LockWait, LockedRow};
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use tokio_postgres::types::Type;

/// Keys in one statement.
const KEYS: usize = 1000;

/// Locks rows and reads what they are now.
pub(super) async fn lock(
    inner: &Arc<Inner>,
    layout: &Layout,
    keys: &[Vec<Value>],
    mode: LockMode,
    wait: LockWait,
) -> Result<Vec<LockedRow>> {
    locks::check_keys(&layout.table, keys)?;
    inner.site.rollbacks.before(wait).await;
    let link = inner.writer().await?;
    let mut found = Vec::with_capacity(keys.len());
    for keys in keys.chunks(KEYS) {
        let locked = lock_chunk(&link, layout, keys, mode, wait).await;
        let locked =
            inner.noting_failure_of(layout, locked.map_err(|e| locks::not_available(e, &layout.table, wait)))?;
        found.extend(changes(inner, &link, locked).await?);
    }
    Ok(found)
}

/// A row as it was found: whether it could be locked, what it is, and which transaction made it so.
struct Found {
    locked: bool,
    row: Option<Row>,
    version: u32,
}

async fn lock_chunk(
    link: &Link,
    layout: &Layout,
    keys: &[Vec<Value>],
    mode: LockMode,
    wait: LockWait,
) -> Result<Vec<Found>> {
    let mut found: Vec<Found> = keys.iter().map(|_| Found { locked: true, row: None, version: 0 }).collect();
    let clause = format!(
        "{} OF t{}",
        match mode {
            LockMode::Shared => "FOR SHARE",
            LockMode::Exclusive => "FOR UPDATE",
        },
        match wait {
            LockWait::Wait => "",
            LockWait::NoWait => " NOWAIT",
            LockWait::SkipLocked => " SKIP LOCKED",
        }
    );
    let columns: Vec<String> = (0..layout.table.columns.len()).map(|at| format!("t.{}", layout.column(at))).collect();
    let columns = columns.join(", ");
    let rows = match keys {
        [key] => {
            let sql = format!(
                "SELECT 1::bigint, t.xmin, {columns} FROM {} t WHERE {} {clause}",
                layout.relation, layout.by_key
            );
            let params: Vec<Param<'_>> = layout.key.iter().zip(key).map(|(at, v)| Param(layout.ty(*at), v)).collect();
            link.query(&sql, &typed(&params)).await?
        }
        _ => {
            let (listed, params) = listed(layout, keys);
            let sql = format!("SELECT u.n, t.xmin, {columns} {listed} ORDER BY u.n {clause}");
            let params: Vec<_> = params.iter().map(|p| (p as _, params_type(p.0))).collect();
            link.query(&sql, &params).await?
        }
    };
    for row in &rows {
        let (n, version) = (number(row, 0)?, transaction(row, 1)?);
        if let Some(found) = usize::try_from(n - 1).ok().and_then(|n| found.get_mut(n)) {
            *found = Found { locked: true, row: Some(decode_row(layout, row, 2)?), version };
        }
    }
    if wait == LockWait::SkipLocked && rows.len() < keys.len() {
        // Not there, or locked by another?
        let (listed, params) = listed(layout, keys);
        let params: Vec<_> = params.iter().map(|p| (p as _, params_type(p.0))).collect();
        for row in link.query(&format!("SELECT u.n {listed}"), &params).await? {
            let at = usize::try_from(number(&row, 0)? - 1).ok();
            if let Some(found) = at.and_then(|n| found.get_mut(n)).filter(|found| found.row.is_none()) {
                found.locked = false;
            }
        }
    }
    Ok(found)
}

/// `FROM` a list of numbered keys with the rows that have them, and the lists.
fn listed<'a>(layout: &'a Layout, keys: &'a [Vec<Value>]) -> (String, Vec<Params<'a>>) {
    let lists: Vec<String> = (1..=layout.key.len()).map(|n| format!("${n}")).collect();
    let names: Vec<String> = (0..layout.key.len()).map(|n| format!("k{n}")).collect();
    let equal: Vec<String> = layout
        .key
        .iter()
        .enumerate()
        .map(|(n, at)| format!("t.{} = u.k{n}{}", layout.column(*at), types::from_list(layout.ty(*at))))
        .collect();
    let sql = format!(
        "FROM unnest({}) WITH ORDINALITY AS u({}, n) JOIN {} t ON {}",
        lists.join(", "),
        names.join(", "),
        layout.relation,
        equal.join(" AND ")
    );
    let params =
        layout.key.iter().enumerate().map(|(n, at)| Params(layout.ty(*at), keys.iter().map(|k| &k[n]).collect()));
    (sql, params.collect())
}

fn number(row: &tokio_postgres::Row, at: usize) -> Result<i64> {
    row.try_get(at).map_err(|e| Error::internal(format!("a row of a site: {e}")))
}

/// A system column of the type `xid`.
fn transaction(row: &tokio_postgres::Row, at: usize) -> Result<u32> {
    let raw = row.try_get::<_, Raw<'_>>(at).map_err(|e| Error::internal(format!("a row of a site: {e}")))?;
    raw.0
        .and_then(|bytes| bytes.try_into().ok())
        .map(u32::from_be_bytes)
        .ok_or_else(|| Error::internal("a site gave a row of no transaction"))
}

/// Transactions of others that had ended when this one could lock rows that they have made: of their rows, a snapshot that was taken later surely shows what they are. Without this, a
/// statement that begins anew because of [`Shown::Perhaps`] could do so again and again.
#[derive(Default)]
pub(super) struct Ended {
    before: HashSet<u64>,
    /// Those that the running statement has met.
    now: HashSet<u64>,
}

/// Transactions in [`Ended`] at most; beyond, all are forgotten.
const MAX_ENDED: usize = 10_000;

impl Ended {
    /// A statement begins, and takes its snapshot later.
    pub(super) fn begin_statement(&mut self) {
        if self.before.len() + self.now.len() > MAX_ENDED {
            self.before.clear();
        }
        self.before.extend(self.now.drain());
    }
}

/// Tells which rows are not what the statement has seen.
async fn changes(inner: &Inner, link: &Link, found: Vec<Found>) -> Result<Vec<LockedRow>> {
    let seen = if inner.options.isolation == Isolation::ReadCommitted { inner.seen() } else { Seen::Nothing };
    let newer: Vec<Option<u64>> = {
        let ended = inner.ended.lock();
        let newer = |found: &Found| match &seen {
            Seen::Since(snapshot) if found.row.is_some() => match snapshot.shows(found.version) {
                Shown::Yes => None,
                Shown::Perhaps(version) if ended.before.contains(&version) => None,
                Shown::No(version) | Shown::Perhaps(version) => Some(version),
            },
            _ => None,
        };
        found.iter().map(newer).collect()
    };
    let versions: BTreeSet<u64> = newer.iter().flatten().copied().collect();
    let not_committed = inner.noting_failure(not_committed(link, &versions).await)?;
    inner.ended.lock().now.extend(versions.difference(&not_committed));
    let changed = |found: &Found, newer: Option<u64>| match (&seen, &found.row) {
        (Seen::Nothing, _) => false,
        // What the statement asks for by key it has seen before: it is gone, then.
        (Seen::Unknown, _) | (Seen::Since(_), None) => true,
        (Seen::Since(_), Some(_)) => newer.is_some_and(|version| !not_committed.contains(&version)),
    };
    let told = found.into_iter().zip(newer).map(|(found, newer)| {
        let changed = found.locked && changed(&found, newer);
        LockedRow { locked: found.locked, row: found.row, changed }
    });
    Ok(told.collect())
}

/// Which of these transactions have not committed a change. Of those whose rows could be locked, that is this one with its parts; and those that are yet to come, as whose the number of
/// an old one is taken.
async fn not_committed(link: &Link, transactions: &BTreeSet<u64>) -> Result<BTreeSet<u64>> {
    if transactions.is_empty() {
        return Ok(BTreeSet::new());
    }
    let texts: Vec<String> = transactions.iter().map(u64::to_string).collect();
    // Of one that is yet to come, the server would refuse to tell.
    let sql = "SELECT x FROM unnest($1) AS x WHERE CASE WHEN x::xid8 < pg_snapshot_xmax(pg_current_snapshot()) \
               THEN pg_xact_status(x::xid8) = 'in progress' ELSE true END";
    let rows = link.query(sql, &[(&texts, Type::TEXT_ARRAY)]).await?;
    let number = |row: &tokio_postgres::Row| row.try_get::<_, String>(0).ok()?.parse().ok();
    Ok(rows.iter().filter_map(number).collect())
}

/// The newest row with these values of a unique order, the values being locked.
pub(super) async fn find_unique(
    inner: &Arc<Inner>,
    layout: &Layout,
    index: Option<IndexId>,
    values: &[Value],
    mode: LockMode,
) -> Result<Option<Row>> {
    let order = layout.order(index)?;
    if !locks::can_be_found(&layout.table, &order, values)? {
        return Ok(None);
    }
    let link = inner.writer().await?;
    let wanted = Wanted {
        index,
        confined: orders::is_confined(&layout.table, index),
        keys: vec![number_of(layout, index, values)],
    };
    take(inner, &link, layout, &wanted, mode).await?;

    let sql = format!("SELECT {} FROM {} t WHERE {}", layout.columns, layout.relation, layout.equal(&order, 1));
    let strength = if mode == LockMode::Shared { "SHARE" } else { "UPDATE" };
    let params: Vec<Param<'_>> = order.iter().zip(values).map(|(at, v)| Param(layout.ty(*at), v)).collect();
    let locking = format!("{sql} FOR {strength}");
    let reading = if inner.options.read_only { &sql } else { &locking };
    let rows = inner.noting_failure_of(layout, link.query(reading, &typed(&params)).await)?;
    if let Some(row) = rows.first() {
        return decode_row(layout, row, 0).map(Some);
    }
    if inner.options.isolation != Isolation::ReadCommitted && is_newer(inner, &link, layout, &order, &params).await? {
        return inner.noting_failure(Err(locks::concurrent_update()));
    }
    Ok(None)
}

/// Whether there is a row with these values that the transaction's snapshot does not show. They are locked, so another connection sees all there is, also
/// what this transaction has deleted.
async fn is_newer(inner: &Inner, link: &Link, layout: &Layout, order: &[usize], values: &[Param<'_>]) -> Result<bool> {
    let other = Link::begin(&inner.site.control, "BEGIN READ ONLY").await?;
    let sql = format!("SELECT t.xmin, t.xmax FROM {} t WHERE {}", layout.relation, layout.equal(order, 1));
    let Some(row) = other.query(&sql, &typed(values)).await?.pop() else { return Ok(false) };
    match inner.snapshot_of(link).await?.shows(transaction(&row, 0)?) {
        Shown::Yes => Ok(false),
        Shown::No(_) => Ok(true),
        Shown::Perhaps(_) => {
            // Who has deleted it has seen it. Each part of a transaction has a lock on its own number.
            let sql = "SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid() AND transactionid::text = $1";
            let deleted_by = transaction(&row, 1)?.to_string();
            Ok(inner.noting_failure(link.query(sql, &[(&deleted_by, Type::TEXT)]).await)?.is_empty())
        }
    }
}

/// Values of one order to be locked.
struct Wanted {
    index: Option<IndexId>,
    /// The copy's own index sees to it that they are unique.
    confined: bool,
    keys: Vec<i64>,
}

/// Locks the values that rows are about to bring.
pub(super) async fn claim(inner: &Inner, link: &Link, layout: &Layout, rows: &[&Row]) -> Result<()> {
    for (index, order) in orders::unique(&layout.table)? {
        if orders::is_confined(&layout.table, index) && inner.claims.would_be_many(rows.len()) {
            continue;
        }
        let keys: BTreeSet<i64> = locks::brought(rows, &order).map(|v| number_of(layout, index, &v)).collect();
        // In ascending order, so that two transactions do not take the same ones crosswise.
        let wanted =
            Wanted { index, confined: orders::is_confined(&layout.table, index), keys: keys.into_iter().collect() };
        take(inner, link, layout, &wanted, LockMode::Exclusive).await?;
    }
    Ok(())
}

async fn take(inner: &Inner, link: &Link, layout: &Layout, wanted: &Wanted, mode: LockMode) -> Result<()> {
    let order = number_of(layout, wanted.index, &[]);
    let many = inner.claims.count(wanted.keys.len());
    // Who looks for very many rows to hold on to them locks the rows; nobody rests on what it has not found.
    if wanted.keys.is_empty() || (many && (wanted.confined || mode == LockMode::Shared)) {
        return Ok(());
    }
    let function =
        |mode| if mode == LockMode::Shared { "pg_advisory_xact_lock_shared" } else { "pg_advisory_xact_lock" };
    let lock_order = |mode| async move {
        let sql = format!("SELECT {}($1)", function(mode));
        inner.noting_failure(link.query(&sql, &[(&order, Type::INT8)]).await).map(drop)
    };
    if !wanted.confined && inner.claims.hold_order(order.cast_unsigned(), many, lock_order).await? {
        return Ok(());
    }
    let sql = format!("SELECT {}(k) FROM unnest($1) AS k", function(mode));
    inner.noting_failure(link.query(&sql, &[(&wanted.keys, Type::INT8_ARRAY)]).await)?;
    Ok(())
}

/// The number by which values are locked, as the server takes it.
fn number_of(layout: &Layout, index: Option<IndexId>, values: &[Value]) -> i64 {
    orders::lock_number(&layout.table, index, values).cast_signed()
}
