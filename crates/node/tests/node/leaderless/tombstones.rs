//! Tombstone purging on leaderless replicas, in cases that the seeded simulation cannot reach: concurrent with a
//! writer, before a restart, with clock skew, and after large transactions.

use super::simulation::table;
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_model::leaderless::{
    Clock, GcBounds, Rules, TransferChunk, TransferHeader, TransferRequest, Version, Writer,
};
use atoll_model::{Conflict, Error, ErrorKind, ParticipantId, Result, Row, SiteId, Value};
use atoll_ports::leaderless::LeaderlessStore as _;
use atoll_ports::site::{Branch, BranchOptions, LockMode, LockWait, PreparedName, Replica, RowChange};
use atoll_storage::{Store, StoreOptions, TxnOptions};
use futures::FutureExt as _;
use std::ops::{Bound, Range};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

/// Two replicas in one store.
struct ReplicaPair {
    engine: Arc<EmbeddedEngine>,
    local: Replica,
    remote: Replica,
}

fn row(key: i64) -> Row {
    vec![Value::Int8(key), Value::Int8(0)]
}

fn directory() -> Result<tempfile::TempDir> {
    tempfile::tempdir().map_err(|error| Error::internal(error.to_string()))
}

async fn apply(branch: &dyn Branch, replica: &Replica, keys: Range<i64>, change: fn(Row) -> RowChange) -> Result<()> {
    let lock_keys: Vec<_> = keys.clone().map(|key| vec![Value::Int8(key)]).collect();
    branch.lock(replica, &lock_keys, LockMode::Exclusive, LockWait::Wait).await?;
    branch.apply(replica, keys.map(row).map(change).collect()).await
}

impl ReplicaPair {
    fn open(directory: &Path) -> Result<ReplicaPair> {
        ReplicaPair::open_with(directory, StoreOptions::default(), Conflict::Lww)
    }

    /// Opens a store whose transactions spill early.
    fn open_spilling(directory: &Path) -> Result<ReplicaPair> {
        let options = StoreOptions { transaction_bytes: 4 << 20, ..StoreOptions::default() };
        ReplicaPair::open_with(directory, options, Conflict::Lww)
    }

    fn open_with(directory: &Path, options: StoreOptions, conflict: Conflict) -> Result<ReplicaPair> {
        let store = Store::open(directory, options)?;
        let table = table(conflict)?;
        let replica = |site| Replica::new(SiteId(site), table.fragments[0].id, table.clone());
        Ok(ReplicaPair {
            engine: EmbeddedEngine::new(Arc::new(store), ParticipantId(0), 0)?,
            local: replica(1),
            remote: replica(2),
        })
    }

    async fn write(&self, replica: &Replica, keys: Range<i64>, change: fn(Row) -> RowChange) -> Result<()> {
        let branch = self.engine.site(replica.site)?.begin(BranchOptions::default()).await?;
        apply(&*branch, replica, keys, change).await?;
        branch.commit().await.map(drop)
    }

    /// Returns bounds that purge all current tombstones of the local replica.
    fn all_tombstones(&self) -> Result<GcBounds> {
        let (progress, now) = self.engine.progress(&self.local)?;
        Ok(GcBounds { deletions: Some((now, progress.clock)), ..GcBounds::default() })
    }

    /// Counts the keys in the batches of the local replica's log.
    fn batch_rows(&self) -> Result<usize> {
        let store = self.engine.store();
        let space = store.space(&self.local.site.to_string())?;
        let prefix = [&self.local.fragment.0.to_be_bytes()[..], &[0xFF, 0xF8][..]].concat();
        let mut count = 0;
        for entry in store.begin(TxnOptions::default()).scan(&space, Bound::Unbounded, Bound::Unbounded, false) {
            count += usize::from(entry?.0.starts_with(&prefix));
        }
        Ok(count)
    }

    /// Captures the changes that `to` lacks from `from`, for delivery at any later time.
    fn send(&self, from: &Replica, to: &Replica) -> Result<(TransferHeader, TransferChunk)> {
        let transfer = self.engine.send(from, &TransferRequest::Since(self.engine.progress(to)?.0.clock))?;
        let (header, chunks) = transfer.ok_or_else(|| Error::internal("no transfer"))?;
        let items = chunks.collect::<Result<Vec<TransferChunk>>>()?.into_iter().flat_map(|chunk| chunk.items).collect();
        Ok((header, TransferChunk { items, is_last: true }))
    }

    async fn merge(&self, replica: &Replica, (header, chunk): (TransferHeader, TransferChunk)) -> Result<()> {
        self.engine.merge(replica, &TransferRequest::Since(Clock::default()), &header, chunk).await
    }
}

#[tokio::test]
async fn purge_retains_tombstone_recreated_concurrently() -> Result<()> {
    // Use more tombstones than a single commit can purge.
    const ROWS: i64 = 10_000;
    let directory = directory()?;
    let pair = ReplicaPair::open(directory.path())?;
    let local = &pair.local;
    let changes = [RowChange::Insert, RowChange::Delete];
    for change in changes {
        pair.write(local, 0..ROWS, change).await?;
    }
    let gc_bounds = pair.all_tombstones()?;
    let mut purge = pin!(pair.engine.collect_garbage(local, &gc_bounds));
    assert!(purge.as_mut().now_or_never().is_none(), "the purge waits for a commit");
    for change in changes {
        pair.write(local, ROWS - 1..ROWS, change).await?;
    }
    purge.await?;
    assert_eq!(pair.engine.tombstones(local)?, 1);
    Ok(())
}

#[tokio::test]
async fn late_transfer_does_not_resurrect_row_after_restart() -> Result<()> {
    let directory = directory()?;
    let pair = ReplicaPair::open(directory.path())?;
    pair.write(&pair.remote, 0..1, RowChange::Insert).await?;
    let delayed_transfer = pair.send(&pair.remote, &pair.local)?;
    pair.merge(&pair.local, delayed_transfer.clone()).await?;
    pair.write(&pair.local, 0..1, RowChange::Delete).await?;
    pair.engine.collect_garbage(&pair.local, &pair.all_tombstones()?).await?;
    drop(pair);

    let pair = ReplicaPair::open(directory.path())?;
    let local = &pair.local;
    assert_eq!(pair.engine.tombstones(local)?, 0);
    assert_eq!(
        pair.merge(local, delayed_transfer).await.map_err(|error| error.kind()),
        Err(ErrorKind::SerializationFailure)
    );
    assert_eq!(pair.engine.site(local.site)?.read(local, &[Value::Int8(0)], &[]).await?, None);
    Ok(())
}

#[tokio::test]
async fn insert_wins_over_purged_deletion_with_future_timestamp() -> Result<()> {
    let directory = directory()?;
    let pair = ReplicaPair::open(directory.path())?;
    let ReplicaPair { engine, local, remote } = &pair;
    pair.write(remote, 0..1, RowChange::Insert).await?;
    let mut skewed_transfer = pair.send(remote, local)?;
    let mut deletion = Version::default();
    let rules = Rules::of(&remote.table).ok_or_else(|| Error::internal("no rules"))?;
    let hour = 3_600_000_000;
    deletion.write(
        rules,
        Writer { site: remote.site, now: engine.progress(remote)?.1 + hour, purged_stamp: 0 },
        None,
    )?;
    // A deletion has no row, so its stored form is only the encoded version.
    skewed_transfer.1.items[0].state = postcard::to_vec(&deletion).map_err(|e| Error::internal(e.to_string()))?;
    for replica in [local, remote] {
        pair.merge(replica, skewed_transfer.clone()).await?;
    }
    engine.collect_garbage(local, &pair.all_tombstones()?).await?;
    assert_eq!((engine.tombstones(local)?, engine.tombstones(remote)?), (0, 1));

    pair.write(local, 0..1, RowChange::Insert).await?;
    pair.merge(remote, pair.send(local, remote)?).await?;
    assert_eq!(engine.site(remote.site)?.read(remote, &[Value::Int8(0)], &[1]).await?.map(|row| row.len()), Some(2));
    Ok(())
}

/// More rows than a transaction logs one by one.
const MANY_ROWS: i64 = 20_000;

#[tokio::test]
async fn large_transaction_logs_the_rows_that_it_keeps() -> Result<()> {
    let directory = directory()?;
    let pair = ReplicaPair::open_spilling(directory.path())?;
    let ReplicaPair { engine, local, remote } = &pair;
    pair.write(local, -20..0, RowChange::Insert).await?;
    pair.merge(remote, pair.send(local, remote)?).await?;

    let branch = engine.site(local.site)?.begin(BranchOptions::default()).await?;
    for (undone, kept) in [(-20..-10, 0..MANY_ROWS), (-10..0, MANY_ROWS..MANY_ROWS + 1)] {
        let savepoint = branch.savepoint();
        apply(&*branch, local, undone, RowChange::Delete).await?;
        branch.rollback_to(savepoint);
        apply(&*branch, local, kept, RowChange::Insert).await?;
    }
    branch.commit().await?;
    drop(branch);
    drop(pair);

    let pair = ReplicaPair::open(directory.path())?;
    assert_eq!(pair.send(&pair.local, &pair.remote)?.1.items.len() as i64, MANY_ROWS + 1);
    Ok(())
}

#[tokio::test]
async fn large_deletion_keeps_its_tombstones_until_it_is_stable() -> Result<()> {
    let directory = directory()?;
    let pair = ReplicaPair::open_spilling(directory.path())?;
    let ReplicaPair { engine, local, remote } = &pair;
    pair.write(local, 0..MANY_ROWS, RowChange::Insert).await?;

    let branch = engine.site(local.site)?.begin(BranchOptions::default()).await?;
    apply(&*branch, local, 0..MANY_ROWS, RowChange::Delete).await?;
    let commits = branch.large_commits().filter(|commits| commits.is_large());
    commits.ok_or_else(|| Error::internal("the deletion is not large"))?.build_commit(false).await?;
    // The checkpoint is later than the timestamp of the built values, but does not cover their commit.
    pair.write(remote, -1..0, RowChange::Insert).await?;
    let earlier = pair.all_tombstones()?;
    branch.commit().await?;
    engine.collect_garbage(local, &earlier).await?;
    assert_eq!(engine.tombstones(local)?, MANY_ROWS as u64);
    assert_eq!(pair.send(local, remote)?.1.items.len() as i64, MANY_ROWS);

    // The log also expires while a replica is down.
    assert!(pair.batch_rows()? > 0);
    let log = engine.progress(local)?.0.clock;
    engine.collect_garbage(local, &GcBounds { log, ..earlier }).await?;
    assert_eq!(pair.batch_rows()?, 0);
    assert_eq!(engine.tombstones(local)?, MANY_ROWS as u64);

    engine.collect_garbage(local, &pair.all_tombstones()?).await?;
    assert_eq!(engine.tombstones(local)?, 0);
    Ok(())
}

#[tokio::test]
async fn recovered_deletion_keeps_its_tombstones_until_it_is_stable() -> Result<()> {
    let directory = directory()?;
    let name = PreparedName::new("atoll_deletion")?;
    let pair = ReplicaPair::open_spilling(directory.path())?;
    pair.write(&pair.local, 0..MANY_ROWS, RowChange::Insert).await?;
    let branch = pair.engine.site(pair.local.site)?.begin(BranchOptions::default()).await?;
    apply(&*branch, &pair.local, 0..MANY_ROWS, RowChange::Delete).await?;
    branch.prepare(&name).await?;
    drop(branch);
    drop(pair);

    let pair = ReplicaPair::open_spilling(directory.path())?;
    let ReplicaPair { engine, local, remote } = &pair;
    let earlier_clock = engine.progress(local)?.0.clock;
    engine.site(local.site)?.finish(&name, true).await?;
    let committed_at = engine.progress(local)?.0.clock.get(local.site);
    let earlier = GcBounds { deletions: Some((committed_at - 1, earlier_clock)), ..GcBounds::default() };
    engine.collect_garbage(local, &earlier).await?;
    assert_eq!(engine.tombstones(local)?, MANY_ROWS as u64);
    assert_eq!(pair.send(local, remote)?.1.items.len() as i64, MANY_ROWS);
    Ok(())
}

#[tokio::test]
async fn large_duplicate_request_is_undone_in_several_commits() -> Result<()> {
    let directory = directory()?;
    let pair = ReplicaPair::open_with(directory.path(), StoreOptions::default(), Conflict::Crdt)?;
    let ReplicaPair { engine, local, remote } = &pair;
    for replica in [local, remote] {
        let branch = engine.site(replica.site)?.begin(BranchOptions::default()).await?;
        let insert = |key| RowChange::Insert(vec![Value::Int8(key), Value::Int8(0), Value::Int8(1)]);
        branch.apply_once(replica, (0..MANY_ROWS).map(insert).collect(), "twice").await?;
        branch.commit().await?;
    }
    for (from, to) in [(local, remote), (remote, local), (local, remote)] {
        pair.merge(to, pair.send(from, to)?).await?;
    }
    for replica in [local, remote] {
        for key in [0, MANY_ROWS - 1] {
            let row = engine.site(replica.site)?.read(replica, &[Value::Int8(key)], &[2]).await?;
            assert_eq!(row.and_then(|row| row[2].as_i64()), Some(1));
        }
    }
    Ok(())
}
