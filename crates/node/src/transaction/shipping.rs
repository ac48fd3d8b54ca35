//! Sends a query to the host of its replica group (see [`atoll_ports::shipping`]).
//!
//! Invariant: a shipped query holds the table locks, and passes the checks, of the reads and locks that it replaces.

use super::Txn;
use super::catalog::UsedIndexes;
use crate::sites::route::{self, missing_fragment_error};
use atoll_model::{Error, Result, SiteId, Table};
use atoll_ports::cluster::{FragmentRef, TableLock};
use atoll_ports::shipping::{ReadAccess, ShippedQuery, ShippedRead, ShippedResult, ShippedTable};
use atoll_ports::site::Branch;
use atoll_ports::work::fork;
use futures::future::{poll_immediate, try_join};
use std::pin::pin;

pub(super) async fn run(
    txn: &Txn,
    site: SiteId,
    tables: &[ShippedTable],
    query: &ShippedQuery,
) -> Result<ShippedResult> {
    let replica = |own: &ShippedTable| route::replica(&own.table, first_fragment(&own.table, site).unwrap_or(0), site);
    let replicas = tables.iter().map(replica).collect::<Result<Vec<_>>>()?;
    txn.snapshots().announce(site);
    let branch = txn.snapshots().branch_for_read(site).await?;
    let mut indexes = UsedIndexes::Any;
    let result = if query.lock_wait.is_some() {
        indexes = Box::pin(lock_tables(txn, site, &*branch, tables)).await?;
        txn.node.deadlocks().with_deadlock_detection(txn.id, branch.run_shipped(&replicas, query)).await
    } else {
        branch.run_shipped(&replicas, query).await
    };
    let result = txn.branches().detect_site_failure(site, result)?;
    txn.counters.add_all(result.counts.iter().copied());
    // The branch takes its snapshot with the request, so the replicas are checked afterwards.
    txn.node.role.confirm_term().await?;
    result.reads.iter().try_for_each(|read| check_read(txn, site, tables, read, indexes))?;
    Ok(result)
}

/// Returns the position of a table's first fragment at a site. The query reads none of those at other sites.
fn first_fragment(table: &Table, site: SiteId) -> Option<usize> {
    table.fragments.iter().position(|fragment| fragment.replicas.contains(&site))
}

/// Keeps the replicas in place on which the query will lock rows. Returns the indexes that remain to be checked.
async fn lock_tables(txn: &Txn, site: SiteId, branch: &dyn Branch, tables: &[ShippedTable]) -> Result<UsedIndexes> {
    let locker = txn.locker();
    let mut unchecked = UsedIndexes::Any;
    for ShippedTable { table, is_locked } in tables {
        if !is_locked {
            continue;
        }
        let mut acquire = pin!(locker.acquire_table_lock(table.id, TableLock::Write));
        if poll_immediate(acquire.as_mut()).await.transpose()?.is_none() {
            // The lock's holder may replace the fragments and indexes that the plan reads, so take the snapshot now.
            let indexes = std::mem::replace(&mut unchecked, UsedIndexes::None);
            let snapshot = async {
                txn.branches().detect_site_failure(site, branch.take_snapshot().await)?;
                txn.node.role.confirm_term().await?;
                tables.iter().try_for_each(|own| match first_fragment(&own.table, site) {
                    Some(position) => txn.catalog_view().check_serves(&own.table, position, site, indexes),
                    None => Ok(()),
                })
            };
            try_join(acquire, fork(snapshot)).await?;
        }
        (0..table.fragments.len()).try_for_each(|position| txn.catalog_view().check_locks(table, position))?;
    }
    Ok(unchecked)
}

fn check_read(
    txn: &Txn,
    site: SiteId,
    tables: &[ShippedTable],
    read: &ShippedRead,
    indexes: UsedIndexes,
) -> Result<()> {
    let unknown = || Error::internal("a shipped query has read an unknown table");
    let table = &tables.get(read.table).ok_or_else(unknown)?.table;
    let position = read.position;
    table.check_not_lost(table.fragments.get(position).ok_or_else(|| missing_fragment_error(table, position))?)?;
    txn.reader().record_read(&FragmentRef { table: table.clone(), position });
    match &read.access {
        ReadAccess::Key(key) => txn.node.meters.count_key(table, position, key),
        ReadAccess::Scan(request) => txn.node.meters.count_scan(table, position, Some(request)),
    }
    txn.catalog_view().check_serves(table, position, site, indexes)
}
