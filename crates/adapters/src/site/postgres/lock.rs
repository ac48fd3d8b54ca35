//! Row locks and value locks at a PostgreSQL site.
//!
//! Row locks are the server's own (`FOR UPDATE`, `FOR SHARE`). A value lock protects an index value that may not exist
//! yet. It is an advisory lock on the value's hash, so hash collisions only cause extra waiting. A transaction takes it
//! when it looks a value up before writing it ([`find_unique`]) and when it writes the value ([`claim`]).
//!
//! Within a replica, the server's index enforces uniqueness, and value locks only keep the result of an earlier lookup
//! valid. Across fragments, uniqueness depends on value locks.
//!
//! The number of value locks is limited ([`locks`]). Beyond the limit, a transaction takes none for shared lookups or
//! for an index that the replica enforces by itself. For any other index it takes the index lock exclusively, which all
//! holders of value locks share. A bulk load can therefore add a row to a locally enforced index after `find_unique`
//! has found none. The later insert then fails with 23505.
//!
//! Invariant: two transactions that write the same value to an index that spans fragments never run concurrently.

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

/// The maximum number of keys in one statement.
const KEYS: usize = 1000;

/// Locks rows and returns their latest versions.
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

/// The result of trying to lock one row. `version` is the row's `xmin`.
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
        // Distinguish missing rows from rows that another transaction has locked.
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

/// Returns a `FROM` clause that joins a numbered list of keys with the table, and its array parameters.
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
    row.try_get(at).map_err(|e| Error::internal(format!("could not decode row from site: {e}")))
}

/// Reads a system column of type `xid`.
fn transaction(row: &tokio_postgres::Row, at: usize) -> Result<u32> {
    let raw =
        row.try_get::<_, Raw<'_>>(at).map_err(|e| Error::internal(format!("could not decode row from site: {e}")))?;
    raw.0
        .and_then(|bytes| bytes.try_into().ok())
        .map(u32::from_be_bytes)
        .ok_or_else(|| Error::internal("site returned a row without a transaction id"))
}

/// Other transactions that are known to have ended, because this one could lock rows that they wrote. Any later
/// snapshot includes their rows. Without this, a statement could restart indefinitely because of [`Shown::Perhaps`].
#[derive(Default)]
pub(super) struct Ended {
    before: HashSet<u64>,
    /// Those found by the current statement. They apply only to later statements.
    now: HashSet<u64>,
}

/// The maximum size of [`Ended`]. Older entries are cleared when it is exceeded.
const MAX_ENDED: usize = 10_000;

impl Ended {
    /// Starts a new statement, whose snapshot will include all transactions recorded so far.
    pub(super) fn begin_statement(&mut self) {
        if self.before.len() + self.now.len() > MAX_ENDED {
            self.before.clear();
        }
        self.before.extend(self.now.drain());
    }
}

/// Determines for each locked row whether it has changed since the statement's snapshot.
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
        // A statement locks only keys that it has read, so a missing row has been deleted.
        (Seen::Unknown, _) | (Seen::Since(_), None) => true,
        (Seen::Since(_), Some(_)) => newer.is_some_and(|version| !not_committed.contains(&version)),
    };
    let told = found.into_iter().zip(newer).map(|(found, newer)| {
        let changed = found.locked && changed(&found, newer);
        LockedRow { locked: found.locked, row: found.row, changed }
    });
    Ok(told.collect())
}

/// Returns the given transactions that have not committed. Among the writers of rows that could be locked, these are
/// this transaction and its subtransactions, and old ids that look like future ones after wraparound.
async fn not_committed(link: &Link, transactions: &BTreeSet<u64>) -> Result<BTreeSet<u64>> {
    if transactions.is_empty() {
        return Ok(BTreeSet::new());
    }
    let texts: Vec<String> = transactions.iter().map(u64::to_string).collect();
    // `pg_xact_status` raises an error for a future transaction id.
    let sql = "SELECT x FROM unnest($1) AS x WHERE CASE WHEN x::xid8 < pg_snapshot_xmax(pg_current_snapshot()) \
               THEN pg_xact_status(x::xid8) = 'in progress' ELSE true END";
    let rows = link.query(sql, &[(&texts, Type::TEXT_ARRAY)]).await?;
    let number = |row: &tokio_postgres::Row| row.try_get::<_, String>(0).ok()?.parse().ok();
    Ok(rows.iter().filter_map(number).collect())
}

/// Locks the given values of a unique index and returns the latest row that has them.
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

/// Returns true if a row with these values exists but is not in the transaction's snapshot. The values are locked, so
/// another connection sees every such row, including one that this transaction has deleted.
async fn is_newer(inner: &Inner, link: &Link, layout: &Layout, order: &[usize], values: &[Param<'_>]) -> Result<bool> {
    let other = Link::begin(&inner.site.control, "BEGIN READ ONLY").await?;
    let sql = format!("SELECT t.xmin, t.xmax FROM {} t WHERE {}", layout.relation, layout.equal(order, 1));
    let Some(row) = other.query(&sql, &typed(values)).await?.pop() else { return Ok(false) };
    match inner.snapshot_of(link).await?.shows(transaction(&row, 0)?) {
        Shown::Yes => Ok(false),
        Shown::No(_) => Ok(true),
        Shown::Perhaps(_) => {
            // If this transaction deleted the row, it was visible. Each subtransaction holds a lock on its own id.
            let sql = "SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid() AND transactionid::text = $1";
            let deleted_by = transaction(&row, 1)?.to_string();
            Ok(inner.noting_failure(link.query(sql, &[(&deleted_by, Type::TEXT)]).await)?.is_empty())
        }
    }
}

/// The value locks to take for one index.
struct Wanted {
    index: Option<IndexId>,
    /// True if the replica's own index is sufficient to enforce uniqueness.
    confined: bool,
    keys: Vec<i64>,
}

/// Locks the unique index values of rows that are about to be written.
pub(super) async fn claim(inner: &Inner, link: &Link, layout: &Layout, rows: &[&Row]) -> Result<()> {
    for (index, order) in orders::unique(&layout.table)? {
        if orders::is_confined(&layout.table, index) && inner.claims.would_be_many(rows.len()) {
            continue;
        }
        let keys: BTreeSet<i64> = locks::brought(rows, &order).map(|v| number_of(layout, index, &v)).collect();
        // Lock in ascending order to avoid deadlocks.
        let wanted =
            Wanted { index, confined: orders::is_confined(&layout.table, index), keys: keys.into_iter().collect() };
        take(inner, link, layout, &wanted, LockMode::Exclusive).await?;
    }
    Ok(())
}

async fn take(inner: &Inner, link: &Link, layout: &Layout, wanted: &Wanted, mode: LockMode) -> Result<()> {
    let order = number_of(layout, wanted.index, &[]);
    let many = inner.claims.count(wanted.keys.len());
    // A shared lookup locks the rows that it finds and does not rely on a value being absent, so it can skip value
    // locks beyond the limit.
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

/// Returns the advisory lock key of an index value.
fn number_of(layout: &Layout, index: Option<IndexId>, values: &[Value]) -> i64 {
    orders::lock_number(&layout.table, index, values).cast_signed()
}
