//! Tests of reads at past times.

use super::{TestResult, open, options, parse, write_context};
use atoll_model::{CommitTime, ErrorKind, Result};
use atoll_storage::kv::{CopiedRange, Timing};
use atoll_storage::{Isolation, Space, Store, StoreOptions, Txn, View};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const FRAGMENT: u32 = 7;
const OTHER_FRAGMENT: u32 = 8;

type Rows = Vec<(Vec<u8>, i64)>;
type Range = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// Returns the key of a row. Many keys contain zero bytes, or are prefixes of others.
fn key(row: u32) -> Vec<u8> {
    let mut key = FRAGMENT.to_be_bytes().to_vec();
    let mut rest = row + 1;
    while rest > 0 {
        key.push([0, 1, 0xff][(rest - 1) as usize % 3]);
        rest = (rest - 1) / 3;
    }
    key
}

fn scan(view: &View, (lower, upper): &Range, reverse: bool) -> Result<Rows> {
    let entries = view.scan(lower.as_ref().map(Vec::as_slice), upper.as_ref().map(Vec::as_slice), reverse);
    entries.map(|entry| entry.map(|(key, value)| (key.to_vec(), parse(value.payload())))).collect()
}

fn values(view: &View) -> Result<Vec<i64>> {
    Ok(scan(view, &(Bound::Included(key(0)), Bound::Unbounded), false)?.into_iter().map(|(_, value)| value).collect())
}

fn error_kind<T>(result: Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

struct Fixture {
    store: Store,
    space: Arc<Space>,
}

impl Fixture {
    fn open(dir: &Path) -> Result<Fixture> {
        let store = Store::open(dir, StoreOptions { min_undo_age: Duration::ZERO, ..options() })?;
        store.allow_ingested_changes();
        Ok(Fixture { space: store.space("main")?, store })
    }

    fn begin(&self, isolation: Isolation) -> Txn {
        let txn = self.store.begin(write_context(isolation));
        txn.skip_sync();
        txn.record_size_change(&self.space, FRAGMENT, 0, 0);
        txn
    }

    /// Returns an open transaction that has set or deleted rows.
    fn write(&self, rows: impl IntoIterator<Item = u32>, value: Option<i64>) -> Result<Txn> {
        let txn = self.begin(Isolation::ReadCommitted);
        for row in rows {
            match value {
                Some(value) => txn.put(&self.space, &key(row), &value.to_le_bytes())?,
                None => txn.delete(&self.space, &key(row))?,
            }
        }
        Ok(txn)
    }

    /// Sets rows to the time of their commit.
    async fn commit(&self, rows: impl IntoIterator<Item = u32>, time: u64) -> Result<u64> {
        commit_at(self.write(rows, Some(time as i64))?, time).await
    }

    async fn view_of(&self, txn: &Txn, fragment: u32, time: u64) -> Result<View> {
        txn.read_at(CommitTime::at(time));
        txn.past_view(&self.space, fragment).expect("the transaction has a time").open().await
    }

    async fn view(&self, fragment: u32, time: u64) -> Result<View> {
        self.view_of(&self.begin(Isolation::RepeatableRead), fragment, time).await
    }

    async fn values(&self, time: u64) -> Result<Vec<i64>> {
        values(&self.view(FRAGMENT, time).await?)
    }
}

async fn commit_at(txn: Txn, time: u64) -> Result<u64> {
    txn.set_timing(Timing::At(CommitTime::at(time)));
    txn.commit().await
}

/// All versions of each key, oldest first.
#[derive(Default)]
struct Model(BTreeMap<Vec<u8>, Vec<(u64, Option<i64>)>>);

impl Model {
    fn get(&self, key: &[u8], time: u64) -> Option<i64> {
        self.0.get(key)?.iter().rfind(|(written, _)| *written <= time)?.1
    }

    /// Adds a commit at `earliest`, or after the last one of its rows, and returns its time.
    fn commit(&mut self, rows: &[u32], value: Option<i64>, earliest: u64) -> u64 {
        let time = rows.iter().filter_map(|row| Some(self.0.get(&key(*row))?.last()?.0 + 1)).fold(earliest, Ord::max);
        rows.iter().for_each(|row| self.0.entry(key(*row)).or_default().push((time, value)));
        time
    }

    /// Adds a small commit at a time near `now`, and returns it as an open transaction.
    fn change(&mut self, fixture: &Fixture, rng: &mut StdRng, now: u64) -> Result<(Txn, u64)> {
        let rows: Vec<u32> = match rng.random_range(0..40) {
            0 => (0..300).collect(),
            _ => [2, 40, 3000].map(|end| rng.random_range(0..end)).into(),
        };
        let value = rng.random_bool(0.7).then(|| rng.random::<i64>());
        let time = self.commit(&rows, value, now - rng.random_range(0..40_u64));
        Ok((fixture.write(rows, value)?, time))
    }

    /// Like `change`, for many new rows. Some loads also update a row.
    fn load(&mut self, fixture: &Fixture, rng: &mut StdRng, now: u64) -> Result<(Txn, u64)> {
        let count = if rng.random_bool(0.3) { 1100 } else { 150 };
        let mut rows: Vec<u32> = (2..).filter(|row| self.get(&key(*row), u64::MAX).is_none()).take(count).collect();
        let updated = rng.random_bool(0.5).then_some(0);
        let value = rng.random::<i64>();
        let txn = fixture.write(updated, Some(value))?;
        rows.iter().try_for_each(|row| txn.put_new(&fixture.space, &key(*row), &value.to_le_bytes()))?;
        rows.extend(updated);
        Ok((txn, self.commit(&rows, Some(value), now)))
    }

    /// Compares random reads of a transaction that has deleted one row.
    async fn check(&self, fixture: &Fixture, rng: &mut StdRng, time: u64, seed: u64) -> Result<()> {
        let deleted = rng.random_range(0..40);
        let view = fixture.view_of(&fixture.write([deleted], None)?, FRAGMENT, time).await?;
        let deleted = key(deleted);
        let expected = |key: &Vec<u8>| self.get(key, time).filter(|_| *key != deleted);
        for key in [2, 40, 3000].map(|end| key(rng.random_range(0..end))) {
            assert_eq!(view.get(&key)?.map(|value| parse(value.payload())), expected(&key), "seed {seed} at {time}");
        }
        let mut bound = || match rng.random_range(0..3) {
            0 => Bound::Unbounded,
            1 => Bound::Included(key(rng.random_range(0..40))),
            _ => Bound::Excluded(key(rng.random_range(0..40))),
        };
        let range: Range = (bound(), bound());
        let keys = self.0.keys().filter(|key| range.contains(*key));
        let mut rows: Rows = keys.filter_map(|key| Some((key.clone(), expected(key)?))).collect();
        assert_eq!(scan(&view, &range, false)?, rows, "seed {seed} at {time}");
        rows.reverse();
        assert_eq!(scan(&view, &range, true)?, rows, "seed {seed} at {time}");
        Ok(())
    }
}

#[tokio::test]
async fn reads_at_past_times_match_the_model() -> TestResult {
    for seed in 0..3 {
        let dir = tempfile::tempdir()?;
        let mut rng = StdRng::seed_from_u64(seed);
        let mut model = Model::default();
        // After the store is reopened, its times continue beyond the bound that it has saved.
        for start in [100_u64, 1_000_000] {
            let fixture = Fixture::open(dir.path())?;
            // The limit makes generations small, but is not reached.
            fixture.store.retain(CommitTime::default(), (seed > 0).then_some(1 << 20));
            for step in 0..80 {
                let now = start + 10 * step;
                if step % 25 == 10 {
                    let (txn, time) = model.load(&fixture, &mut rng, now)?;
                    commit_at(txn, time).await?;
                } else if rng.random_bool(0.8) {
                    let (txn, time) = model.change(&fixture, &mut rng, now)?;
                    commit_at(txn, time).await?;
                } else {
                    let follower = fixture.begin(Isolation::ReadCommitted);
                    for _ in 0..4 {
                        let (txn, time) = model.change(&fixture, &mut rng, now)?;
                        let (piece, _) = txn.export(&fixture.space, false).split_piece(usize::MAX)?;
                        follower.import_at(&fixture.space, &piece, Some(CommitTime::at(time)))?;
                    }
                    follower.commit().await?;
                }
                let earliest = [now - 40, start, 0][step as usize % 3];
                let time = rng.random_range(earliest..=now.min(earliest + 900));
                model.check(&fixture, &mut rng, time, seed).await?;
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn inserted_keys_keep_their_committed_versions() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path())?;
    fixture.commit([0], 10).await?;
    let txn = fixture.write([0], None)?;
    let value = 30_i64.to_le_bytes();
    let savepoint = txn.savepoint();
    txn.put_new(&fixture.space, &key(1), &value)?;
    txn.rollback_to(savepoint);
    fixture.commit([1], 20).await?;
    txn.put_new(&fixture.space, &key(0), &value)?;
    txn.put(&fixture.space, &key(1), &value)?;
    txn.put_new(&fixture.space, &key(2), &value)?;
    commit_at(txn, 30).await?;
    assert_eq!(fixture.values(25).await?, [10, 20]);
    assert_eq!(fixture.values(30).await?, [30; 3]);
    Ok(())
}

#[tokio::test]
async fn reads_at_a_time_are_stable_during_commits() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path())?;
    for time in 1..300 {
        let txn = fixture.write(0..3, Some(time as i64))?;
        txn.set_timing(Timing::After(CommitTime::default()));
        let (_, during) = tokio::try_join!(txn.commit(), fixture.values(time))?;
        assert_eq!(fixture.values(time).await?, during);
    }
    assert_eq!(fixture.values(300).await?, [299; 3]);
    Ok(())
}

#[tokio::test]
async fn read_waits_only_for_commits_that_it_may_contain() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path())?;
    fixture.commit([0], 10).await?;
    fixture.write([0], Some(20))?.prepare("p").await?;
    assert_eq!(fixture.values(10).await?, [10]);
    fixture.view(OTHER_FRAGMENT, 30).await?;
    let finish = async {
        tokio::task::yield_now().await;
        fixture.store.finish_at("p", CommitTime::at(20), 0).await
    };
    let (before, after, _) = tokio::try_join!(fixture.values(15), fixture.values(30), finish)?;
    assert_eq!((before, after), (vec![10], vec![20]));
    Ok(())
}

#[tokio::test]
async fn read_waits_minutes_for_a_prepared_transaction() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path())?;
    fixture.write([0], Some(20))?.prepare("p").await?;
    tokio::time::pause();
    let started_at = tokio::time::Instant::now();
    assert_eq!(error_kind(fixture.values(30).await), Some(ErrorKind::SiteUnavailable));
    assert!(started_at.elapsed() >= Duration::from_secs(600));
    Ok(())
}

#[tokio::test]
async fn conflicts_depend_on_times_and_not_on_arrival() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path())?;
    fixture.commit([1], 30).await?;
    let [passing, by_key, by_range] = [Isolation::Serializable; 3].map(|isolation| fixture.begin(isolation));
    fixture.commit([0], 10).await?;
    assert!(fixture.view_of(&passing, FRAGMENT, 20).await?.get(&key(0))?.is_some());
    assert!(!passing.changed(&fixture.space, &key(0))?);
    assert!(fixture.view_of(&by_key, FRAGMENT, 20).await?.get(&key(1))?.is_none());
    assert_eq!(values(&fixture.view_of(&by_range, FRAGMENT, 20).await?)?, [10]);
    let conflict = Some(ErrorKind::SerializationFailure);
    assert_eq!(error_kind(by_key.stage().await), conflict);
    assert_eq!(error_kind(by_key.changed(&fixture.space, &key(1))), conflict);
    for (txn, expected) in [(by_range, conflict), (passing, None)] {
        txn.put(&fixture.space, &key(2), b"")?;
        assert_eq!(error_kind(commit_at(txn, 40).await), expected);
    }
    Ok(())
}

#[tokio::test]
async fn retention_discards_only_unneeded_versions() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path())?;
    for time in 10..30 {
        fixture.commit([0], time).await?;
        fixture.store.retain(CommitTime::at(time - 3), None);
    }
    assert_eq!(fixture.values(26).await?, [26]);
    assert_eq!(error_kind(fixture.values(15).await), Some(ErrorKind::SnapshotTooOld));
    fixture.store.retain(CommitTime::at(1000), None);
    fixture.store.sync().await?;
    assert_eq!((fixture.store.undo_bytes(), fixture.values(29).await?), (0, vec![29]));
    Ok(())
}

#[tokio::test]
async fn disk_limit_discards_the_oldest_versions() -> TestResult {
    const LIMIT: u64 = 512 << 10;
    let dir = tempfile::tempdir()?;
    let fixture = Arc::new(Fixture::open(dir.path())?);
    fixture.store.retain(CommitTime::default(), Some(LIMIT));
    fixture.commit(0..200, 1).await?;
    fixture.commit(0..200, 2).await?;
    let open_view = fixture.view(FRAGMENT, 1).await?;
    for time in 3..120 {
        fixture.commit(0..200, time).await?;
        assert!(fixture.store.undo_bytes() < LIMIT + LIMIT / 8);
        let fixture = fixture.clone();
        tokio::task::spawn_blocking(move || fixture.store.trim_memory(0)).await??;
    }
    assert_eq!(values(&open_view)?, [1; 200]);
    drop((open_view, fixture));
    let fixture = Fixture::open(dir.path())?;
    assert_eq!(error_kind(fixture.values(50).await), Some(ErrorKind::SnapshotTooOld));
    assert_eq!(fixture.values(100).await?, [100; 200]);
    Ok(())
}

#[tokio::test]
async fn oversized_change_fails_only_earlier_reads_of_its_fragment() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path())?;
    for time in [10, 20] {
        let txn = fixture.begin(Isolation::ReadCommitted);
        (0..5).try_for_each(|row| txn.put(&fixture.space, &key(row), &vec![1; 1 << 20]))?;
        commit_at(txn, time).await?;
    }
    // These records were written in two batches.
    assert_eq!(fixture.values(10).await?.len(), 5);
    fixture.store.retain(CommitTime::at(20), Some(4 << 20));
    commit_at(fixture.write(0..5, None)?, 30).await?;
    assert_eq!(error_kind(fixture.values(25).await), Some(ErrorKind::SnapshotTooOld));
    assert!(fixture.view(OTHER_FRAGMENT, 25).await.is_ok() && fixture.values(30).await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn copied_or_purged_fragment_rejects_earlier_times() -> TestResult {
    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
    let source = Fixture::open(dirs[0].path())?;
    let copy = Fixture::open(dirs[1].path())?;
    source.commit([0], 10).await?;
    let range = CopiedRange { keys: key(0)..key(2), rows_of: Some(FRAGMENT), values_of: None };
    let export = source.begin(Isolation::ReadCommitted).export_ranges(&source.space, vec![range]);
    let txn = copy.begin(Isolation::ReadCommitted);
    txn.import(&copy.space, &export.split_piece(usize::MAX)?.0)?;
    txn.commit().await?;
    assert_eq!(error_kind(copy.values(9).await), Some(ErrorKind::SerializationFailure));
    assert_eq!(copy.values(50).await?, [10]);
    copy.store.purge_fragment(&copy.space, FRAGMENT, 0).await?;
    assert_eq!(error_kind(copy.values(50).await), Some(ErrorKind::SerializationFailure));
    Ok(())
}

#[tokio::test]
async fn local_clock_gives_times_that_survive_reopening() -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut times = Vec::new();
    for value in 0..3 {
        let (store, space) = open(dir.path())?;
        store.use_local_clock(true);
        let fixture = Fixture { store, space };
        times.push((fixture.write([0], Some(value))?.commit().await?, value));
        times.push((fixture.store.now().await?.micros, value));
        for (time, expected) in &times {
            assert_eq!(fixture.values(*time).await?, [*expected]);
        }
    }
    // The clock of a cluster may be behind.
    let fixture = Fixture::open(dir.path())?;
    fixture.store.use_local_clock(false);
    assert_eq!(fixture.values(1).await?, [2]);
    Ok(())
}
