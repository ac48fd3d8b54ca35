//! Determines whether a snapshot above READ COMMITTED has the latest rows of a table. A validation or a copy that reads
//! an outdated snapshot would miss rows.
//!
//! Invariant: a result is recorded only under the table's exclusive lock, so it holds until the transaction ends.
//! Test: `first_use_fails_if_a_commit_follows_the_snapshot_during_the_wait`.

use crate::rows::{self, Chunks};
use crate::sites::route;
use crate::transaction::branches::Branches;
use atoll_model::{Error, ErrorKind, Result, Row, SiteEngine, Table};
use atoll_ports::cluster::TableLock;
use atoll_ports::site::{Branch, BranchOptions, Isolation, LockMode, Replica};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::cmp::Ordering;
use std::sync::Arc;

/// Maximum number of differing rows in a replica that are examined. With more, the snapshot counts as outdated.
const MAX_OWN_WRITES: usize = 1_000_000;

/// Checks that no other transaction has changed the rows of a table since the snapshot.
pub(in crate::transaction) async fn check_sees_all_rows(branches: &Branches<'_>, table: &Table) -> Result<()> {
    for replica in committed_replicas(branches, table)? {
        if !is_current(branches, &replica).await? {
            return Err(Error::concurrent_update().table(&table.name));
        }
    }
    Ok(())
}

/// Records the results that would be costly or impossible to get once the sites have the definition `next`.
pub(super) async fn record_before_change(branches: &Branches<'_>, next: &Table) -> Result<()> {
    let catalog = branches.node.catalog.latest();
    for replica in committed_replicas(branches, next)? {
        let mut sites =
            catalog.sites().storage_sites(replica.site).into_iter().filter_map(|site| catalog.sites().get(&site));
        // PostgreSQL lets no other connection read a table that the transaction has altered.
        let excludes_readers = sites.any(|site| site.engine == SiteEngine::Postgres)
            && (replica.table.columns != next.columns || replica.table.indexes != next.indexes);
        if excludes_readers || own_branch(branches, &replica).await?.is_none() {
            is_current(branches, &replica).await?;
        }
    }
    Ok(())
}

/// Returns the committed replicas for which the snapshot may be too old, with their committed definition.
fn committed_replicas(branches: &Branches<'_>, table: &Table) -> Result<Vec<Replica>> {
    if branches.options.isolation == Isolation::ReadCommitted {
        return Ok(vec![]);
    }
    let committed = branches.node.catalog.latest();
    // A fragment that the transaction has attached or detached still belongs to another table there.
    let kept = table.fragments.iter().filter_map(|own| committed.placement().fragment_by_id(own.id));
    kept.flat_map(|(old, at)| old.fragments[at].replicas.iter().map(move |site| route::replica(old, at, *site)))
        .collect()
}

/// Returns the branch for a replica, or `None` if the snapshot there has yet to be taken.
async fn own_branch(branches: &Branches<'_>, replica: &Replica) -> Result<Option<Arc<dyn Branch>>> {
    let participant = branches.node.sites.participant(replica.site)?;
    if branches.snapshot_state.current().is_some() && branches.is_timestamped(participant) {
        return branches.branch_at(replica.site).await.map(Some);
    }
    branches.existing_branch(participant)
}

async fn is_current(branches: &Branches<'_>, replica: &Replica) -> Result<bool> {
    let results = &branches.lock_set.current_replicas;
    let key = (replica.site, replica.fragment);
    let recorded = results.lock().get(&key).copied();
    let is_current = match (recorded, own_branch(branches, replica).await?) {
        (Some(recorded), _) => recorded,
        // The participant's snapshot will be taken under the lock.
        (None, None) => true,
        (None, Some(own)) => own.version(replica).await?.is_some() || equals_latest(branches, &*own, replica).await?,
    };
    let table = replica.table.id;
    if branches.lock_set.holds(table, TableLock::Exclusive) || branches.lock_set.is_postponed(table) {
        results.lock().insert(key, is_current);
    }
    Ok(is_current)
}

/// Returns true if the rows that `own` sees differ from the latest committed ones only by its own writes.
async fn equals_latest(branches: &Branches<'_>, own: &dyn Branch, replica: &Replica) -> Result<bool> {
    let table = &replica.table;
    let site = branches.node.sites.get(replica.site)?.site;
    branches.wait_for_acknowledged_commits(site.participant()).await?;
    let options = BranchOptions { isolation: Isolation::ReadCommitted, read_only: true, ..*branches.options };
    let latest = site.begin(options).await?;
    let positions = (0..table.columns.len()).collect::<Vec<_>>();
    let mut own_rows = flatten(rows::scan_columns(own, replica, None, &positions)?);
    let mut latest_rows = flatten(rows::scan_columns(&*latest, replica, None, &positions)?);
    let mut seen = own_rows.try_next().await?;
    let mut newest = latest_rows.try_next().await?;
    let mut differing = vec![];
    while let Some(first) = seen.as_ref().or(newest.as_ref()) {
        let order = match (&seen, &newest) {
            (Some(a), Some(b)) => rows::compare_keys(&table.key_of(a), &table.key_of(b)),
            (Some(_), None) => Ordering::Less,
            _ => Ordering::Greater,
        };
        if !is_identical(seen.as_ref(), newest.as_ref()) {
            if !own.has_writes() || differing.len() == MAX_OWN_WRITES {
                return Ok(false);
            }
            differing.push(table.key_of(newest.as_ref().filter(|_| order.is_gt()).unwrap_or(first)));
        }
        if order.is_le() {
            seen = own_rows.try_next().await?;
        }
        if order.is_ge() {
            newest = latest_rows.try_next().await?;
        }
    }
    // A site can abort its transaction when it finds a newer row.
    let savepoint = own.savepoint();
    let result = are_own_writes(own, replica, &differing).await;
    own.rollback_to(savepoint);
    result.or_else(|error| if error.kind() == ErrorKind::SerializationFailure { Ok(false) } else { Err(error) })
}

async fn are_own_writes(own: &dyn Branch, replica: &Replica, keys: &[rows::Key]) -> Result<bool> {
    for key in keys {
        let seen = own.get(replica, key).await?;
        if !is_identical(seen.as_ref(), own.find_unique(replica, None, key, LockMode::Exclusive).await?.as_ref()) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_identical(a: Option<&Row>, b: Option<&Row>) -> bool {
    a.zip(b).map_or(a.is_none() && b.is_none(), |(a, b)| rows::identical_rows(a, b))
}

fn flatten(chunks: Chunks) -> stream::BoxStream<'static, Result<Row>> {
    chunks.map_ok(|rows| stream::iter(rows.into_iter().map(Ok))).try_flatten().boxed()
}
