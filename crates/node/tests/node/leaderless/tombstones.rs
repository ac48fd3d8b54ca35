//! Tombstone purging in cases that the seeded simulation cannot reach: concurrent with a writer, before a restart, and
//! with clock skew.

use super::simulation::table;
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_model::leaderless::{
    Clock, GcBounds, Rules, TransferChunk, TransferHeader, TransferRequest, Version, Writer,
};
use atoll_model::{Conflict, Error, ErrorKind, ParticipantId, Result, Row, SiteId, Value};
use atoll_ports::leaderless::LeaderlessStore as _;
use atoll_ports::site::{BranchOptions, LockMode, LockWait, Replica, RowChange};
use atoll_storage::{Store, StoreOptions};
use futures::FutureExt as _;
use std::ops::Range;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

/// Two replicas in one store.
struct ReplicaPair {
    engine: Arc<EmbeddedEngine>,
    here: Replica,
    there: Replica,
}

fn row(key: i64) -> Row {
    vec![Value::Int8(key), Value::Int8(0)]
}

fn directory() -> Result<tempfile::TempDir> {
    tempfile::tempdir().map_err(|error| Error::internal(error.to_string()))
}

impl ReplicaPair {
    fn open(directory: &Path) -> Result<ReplicaPair> {
        let (store, table) = (Store::open(directory, StoreOptions::default())?, table(Conflict::Lww)?);
        let at = |site| Replica { site: SiteId(site), fragment: table.fragments[0].id, table: table.clone() };
        Ok(ReplicaPair {
            engine: EmbeddedEngine::new(Arc::new(store), ParticipantId(0), 0)?,
            here: at(1),
            there: at(2),
        })
    }

    async fn write(&self, at: &Replica, keys: Range<i64>, change: fn(Row) -> RowChange) -> Result<()> {
        let branch = self.engine.site(at.site)?.begin(BranchOptions::default()).await?;
        let locked: Vec<_> = keys.clone().map(|key| vec![Value::Int8(key)]).collect();
        branch.lock(at, &locked, LockMode::Exclusive, LockWait::Wait).await?;
        branch.apply(at, keys.map(row).map(change).collect()).await?;
        branch.commit().await.map(drop)
    }

    /// Returns bounds that purge all current tombstones of the local replica.
    fn all_tombstones(&self) -> Result<GcBounds> {
        let (standing, now) = self.engine.progress(&self.here)?;
        Ok(GcBounds { deletions: Some((now, standing.clock)), ..GcBounds::default() })
    }

    /// Captures the changes that `to` lacks from `from`, for delivery at any later time.
    fn send(&self, from: &Replica, to: &Replica) -> Result<(TransferHeader, TransferChunk)> {
        let transfer = self.engine.send(from, &TransferRequest::Since(self.engine.progress(to)?.0.clock))?;
        let (head, pieces) = transfer.ok_or_else(|| Error::internal("no transfer"))?;
        let items = pieces.collect::<Result<Vec<TransferChunk>>>()?.into_iter().flat_map(|piece| piece.items).collect();
        Ok((head, TransferChunk { items, is_last: true }))
    }

    async fn merge(&self, at: &Replica, (head, piece): (TransferHeader, TransferChunk)) -> Result<()> {
        self.engine.merge(at, &TransferRequest::Since(Clock::default()), &head, piece).await
    }
}

#[tokio::test]
async fn purge_retains_tombstone_recreated_concurrently() -> Result<()> {
    // Use more tombstones than a single commit can purge.
    const ROWS: i64 = 10_000;
    let directory = directory()?;
    let pair = ReplicaPair::open(directory.path())?;
    let (here, changes) = (&pair.here, [RowChange::Insert, RowChange::Delete]);
    for change in changes {
        pair.write(here, 0..ROWS, change).await?;
    }
    let forget = pair.all_tombstones()?;
    let mut purging = pin!(pair.engine.collect_garbage(here, &forget));
    assert!(purging.as_mut().now_or_never().is_none(), "the purge waits for a commit");
    for change in changes {
        pair.write(here, ROWS - 1..ROWS, change).await?;
    }
    purging.await?;
    assert_eq!(pair.engine.tombstones(here)?, 1);
    Ok(())
}

#[tokio::test]
async fn late_transfer_does_not_resurrect_row_after_restart() -> Result<()> {
    let directory = directory()?;
    let pair = ReplicaPair::open(directory.path())?;
    pair.write(&pair.there, 0..1, RowChange::Insert).await?;
    let late = pair.send(&pair.there, &pair.here)?;
    pair.merge(&pair.here, late.clone()).await?;
    pair.write(&pair.here, 0..1, RowChange::Delete).await?;
    pair.engine.collect_garbage(&pair.here, &pair.all_tombstones()?).await?;
    drop(pair);

    let pair = ReplicaPair::open(directory.path())?;
    let here = &pair.here;
    assert_eq!(pair.engine.tombstones(here)?, 0);
    assert_eq!(pair.merge(here, late).await.map_err(|error| error.kind()), Err(ErrorKind::SerializationFailure));
    assert_eq!(pair.engine.site(here.site)?.read(here, &[Value::Int8(0)], &[]).await?, None);
    Ok(())
}

#[tokio::test]
async fn insert_wins_over_purged_deletion_with_future_timestamp() -> Result<()> {
    let directory = directory()?;
    let pair = ReplicaPair::open(directory.path())?;
    let ReplicaPair { engine, here, there } = &pair;
    pair.write(there, 0..1, RowChange::Insert).await?;
    let (mut ahead, mut deletion) = (pair.send(there, here)?, Version::default());
    let (rules, hour) = (Rules::of(&there.table).ok_or_else(|| Error::internal("no rules"))?, 3_600_000_000);
    deletion.write(rules, Writer { site: there.site, now: engine.progress(there)?.1 + hour, purged_stamp: 0 }, None)?;
    // A deletion has no row, so its stored form is only the encoded version.
    ahead.1.items[0].state = postcard::to_extend(&deletion, vec![]).map_err(|e| Error::internal(e.to_string()))?;
    for at in [here, there] {
        pair.merge(at, ahead.clone()).await?;
    }
    engine.collect_garbage(here, &pair.all_tombstones()?).await?;
    assert_eq!((engine.tombstones(here)?, engine.tombstones(there)?), (0, 1));

    pair.write(here, 0..1, RowChange::Insert).await?;
    pair.merge(there, pair.send(here, there)?).await?;
    assert_eq!(engine.site(there.site)?.read(there, &[Value::Int8(0)], &[1]).await?.map(|row| row.len()), Some(2));
    Ok(())
}
