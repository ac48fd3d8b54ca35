//! Tombstone purging in cases that the seeded simulation cannot reach: concurrent with a writer, before a restart, and
//! with clock skew.

use super::world::table;
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_model::leaderless::{Asked, Clock, Forget, Head, Piece, Rules, Version, Writer};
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
struct Copies {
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

impl Copies {
    fn open(directory: &Path) -> Result<Copies> {
        let (store, table) = (Store::open(directory, StoreOptions::default())?, table(Conflict::Lww)?);
        let at = |site| Replica { site: SiteId(site), fragment: table.fragments[0].id, table: table.clone() };
        Ok(Copies { engine: EmbeddedEngine::new(Arc::new(store), ParticipantId(0), 0)?, here: at(1), there: at(2) })
    }

    async fn write(&self, at: &Replica, keys: Range<i64>, change: fn(Row) -> RowChange) -> Result<()> {
        let branch = self.engine.site(at.site)?.begin(BranchOptions::default()).await?;
        let locked: Vec<_> = keys.clone().map(|key| vec![Value::Int8(key)]).collect();
        branch.lock(at, &locked, LockMode::Exclusive, LockWait::Wait).await?;
        branch.apply(at, keys.map(row).map(change).collect()).await?;
        branch.commit().await.map(drop)
    }

    /// Returns a request to purge all current tombstones of `here`.
    fn all_tombstones(&self) -> Result<Forget> {
        let (standing, now) = self.engine.standing(&self.here)?;
        Ok(Forget { deletions: Some((now, standing.clock)), ..Forget::default() })
    }

    /// Captures the changes that `to` lacks from `from`, for delivery at any later time.
    fn send(&self, from: &Replica, to: &Replica) -> Result<(Head, Piece)> {
        let transfer = self.engine.send(from, &Asked::Since(self.engine.standing(to)?.0.clock))?;
        let (head, pieces) = transfer.ok_or_else(|| Error::internal("no transfer"))?;
        let items = pieces.collect::<Result<Vec<Piece>>>()?.into_iter().flat_map(|piece| piece.items).collect();
        Ok((head, Piece { items, is_last: true }))
    }

    async fn merge(&self, at: &Replica, (head, piece): (Head, Piece)) -> Result<()> {
        self.engine.merge(at, &Asked::Since(Clock::default()), &head, piece).await
    }
}

#[tokio::test]
async fn a_tombstone_stays_that_was_made_anew_after_it_was_seen() -> Result<()> {
    // More tombstones than one commit purges.
    const ROWS: i64 = 10_000;
    let directory = directory()?;
    let copies = Copies::open(directory.path())?;
    let (here, changes) = (&copies.here, [RowChange::Insert, RowChange::Delete]);
    for change in changes {
        copies.write(here, 0..ROWS, change).await?;
    }
    let forget = copies.all_tombstones()?;
    let mut forgetting = pin!(copies.engine.forget(here, &forget));
    assert!(forgetting.as_mut().now_or_never().is_none(), "the purge waits for a commit");
    for change in changes {
        copies.write(here, ROWS - 1..ROWS, change).await?;
    }
    forgetting.await?;
    assert_eq!(copies.engine.tombstones(here)?, 1);
    Ok(())
}

#[tokio::test]
async fn a_late_transfer_brings_no_row_back_after_a_restart() -> Result<()> {
    let directory = directory()?;
    let copies = Copies::open(directory.path())?;
    copies.write(&copies.there, 0..1, RowChange::Insert).await?;
    let late = copies.send(&copies.there, &copies.here)?;
    copies.merge(&copies.here, late.clone()).await?;
    copies.write(&copies.here, 0..1, RowChange::Delete).await?;
    copies.engine.forget(&copies.here, &copies.all_tombstones()?).await?;
    drop(copies);

    let copies = Copies::open(directory.path())?;
    let here = &copies.here;
    assert_eq!(copies.engine.tombstones(here)?, 0);
    assert_eq!(copies.merge(here, late).await.map_err(|error| error.kind()), Err(ErrorKind::SerializationFailure));
    assert_eq!(copies.engine.site(here.site)?.read(here, &[Value::Int8(0)], &[]).await?, None);
    Ok(())
}

#[tokio::test]
async fn an_insert_wins_over_a_forgotten_deletion_from_a_clock_that_is_ahead() -> Result<()> {
    let directory = directory()?;
    let copies = Copies::open(directory.path())?;
    let Copies { engine, here, there } = &copies;
    copies.write(there, 0..1, RowChange::Insert).await?;
    let (mut ahead, mut deletion) = (copies.send(there, here)?, Version::default());
    let (rules, hour) = (Rules::of(&there.table).ok_or_else(|| Error::internal("no rules"))?, 3_600_000_000);
    deletion.write(rules, Writer { site: there.site, now: engine.standing(there)?.1 + hour, forgotten: 0 }, None)?;
    // A deletion has no row, so this is its stored form.
    ahead.1.items[0].state = postcard::to_extend(&deletion, vec![]).map_err(|e| Error::internal(e.to_string()))?;
    for at in [here, there] {
        copies.merge(at, ahead.clone()).await?;
    }
    engine.forget(here, &copies.all_tombstones()?).await?;
    assert_eq!((engine.tombstones(here)?, engine.tombstones(there)?), (0, 1));

    copies.write(here, 0..1, RowChange::Insert).await?;
    copies.merge(there, copies.send(here, there)?).await?;
    assert_eq!(engine.site(there.site)?.read(there, &[Value::Int8(0)], &[1]).await?.map(|row| row.len()), Some(2));
    Ok(())
}
