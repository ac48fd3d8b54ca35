//! Tests of writing, verifying and expiring backups, with a snapshot and a store in memory.

use crate::standbys::Hold;
use crate::testing::MemoryStore;
use crate::{BackupOptions, BackupSummary, Progress, RepositoryStore, apply_retention, chunk, envelope};
use arrow_array::{ArrayRef, BinaryArray, Int32Array, RecordBatch};
use atoll_macros::dyn_async;
use atoll_model::{
    Blob, Catalog, ClusterId, Column, ColumnId, Error, ErrorKind, Fragment, FragmentBounds, FragmentId, RelationId,
    Result, SiteId, SqlType, Table, Value,
};
use atoll_ports::backup::{BackupMoment, BackupSnapshot};
use atoll_ports::cluster::FragmentVersion;
use atoll_ports::session::BatchStream;
use futures::{StreamExt as _, stream};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const TABLE: RelationId = RelationId(20_000);
const SECOND: i64 = 1_000_000;

/// Rows are this wide, so that few of them make many chunks.
const PADDING: &[u8] = &[7; 100_000];

fn table() -> Table {
    let columns = vec![Column::new(ColumnId(1), "k", SqlType::Int4), Column::new(ColumnId(2), "v", SqlType::Bytea)];
    let (name, adopted, joining, stale_replicas, lost) = Default::default();
    let id = FragmentId(20_001);
    let replicas = vec![SiteId(1)];
    let bounds = FragmentBounds::Hash { modulus: 1, remainder: 0 };
    let fragment = Fragment { id, name, bounds, replicas, adopted, joining, stale_replicas, lost, original_id: None };
    Table { key: vec![ColumnId(1)], fragments: vec![fragment].into(), ..Table::new(TABLE, "t".into(), columns) }
}

struct FakeSnapshot {
    moment: BackupMoment,
    keys: Vec<i32>,
    version: Option<FragmentVersion>,
    was_scanned: AtomicBool,
}

impl FakeSnapshot {
    fn new((cluster, second): (u64, i64), table: Table, keys: Vec<i32>) -> FakeSnapshot {
        let tables = atoll_model::PersistentMap::from([(TABLE, Arc::new(table))]);
        let catalog = Arc::new(Catalog::initial().with_tables(tables.into()));
        let (sequences, log, pause) = Default::default();
        let moment =
            BackupMoment { cluster: ClusterId(cluster), taken_at: second * SECOND, catalog, sequences, log, pause };
        FakeSnapshot { moment, keys, version: None, was_scanned: AtomicBool::new(false) }
    }

    async fn write(&self, store: &RepositoryStore, options: BackupOptions) -> Result<BackupSummary> {
        let blobs = |_: &Blob| Err(Error::internal("there are no blobs"));
        crate::create_backup(store, self, &blobs, options, &Progress::default()).await
    }
}

#[dyn_async]
impl BackupSnapshot for FakeSnapshot {
    fn moment(&self) -> &BackupMoment {
        &self.moment
    }

    fn estimated_rows(&self) -> u64 {
        0
    }

    async fn version(&self, _table: &Arc<Table>, _fragment: FragmentId) -> Option<FragmentVersion> {
        self.version
    }

    async fn scan(&self, _table: &Arc<Table>, _fragment: FragmentId) -> Result<BatchStream> {
        self.was_scanned.store(true, Ordering::Relaxed);
        let batch = |keys: &[i32]| {
            let values: ArrayRef = Arc::new(BinaryArray::from_vec(vec![PADDING; keys.len()]));
            let keys: ArrayRef = Arc::new(Int32Array::from(keys.to_vec()));
            RecordBatch::try_from_iter([("k", keys), ("v", values)]).map_err(|e| Error::internal(e.to_string()))
        };
        Ok(stream::iter(self.keys.chunks(70).map(batch).collect::<Vec<_>>()).boxed())
    }

    async fn validate(&self) -> Result<()> {
        Ok(())
    }
}

pub(crate) async fn back_up(
    store: &RepositoryStore,
    moment: (u64, i64),
    keys: impl IntoIterator<Item = i32>,
) -> Result<BackupSummary> {
    let snapshot = FakeSnapshot::new(moment, table(), keys.into_iter().collect());
    snapshot.write(store, BackupOptions::default()).await
}

/// Backs up 40 rows, and checks the backup. Returns it, and true if the rows were read.
async fn back_up_version(
    store: &RepositoryStore,
    table: Table,
    version: Option<(u32, u64)>,
    full: bool,
) -> Result<(BackupSummary, bool)> {
    let version = version.map(|(site, number)| FragmentVersion { site: SiteId(site), number });
    let snapshot = FakeSnapshot { version, ..FakeSnapshot::new((1, 0), table, (0..40).collect()) };
    let backup = snapshot.write(store, BackupOptions { full, ..BackupOptions::default() }).await?;
    assert_eq!(backup.rows, 40);
    crate::verify_backups(store, vec![backup.clone()], &Progress::default()).await?;
    Ok((backup, snapshot.was_scanned.into_inner()))
}

pub(crate) async fn verify_all(store: &RepositoryStore) -> Result<usize> {
    Ok(crate::verify_backups(store, store.backups().await?, &Progress::default()).await?.len())
}

#[tokio::test]
async fn deleting_one_row_rewrites_few_chunks() -> Result<()> {
    let (memory, store) = MemoryStore::open();
    back_up(&store, (1, 0), 0..800).await?;
    let before = memory.objects.lock().len();
    let keys = (0..800).filter(|key| *key != 100);
    let second = back_up(&store, (1, 1), keys.clone()).await?;
    let added = memory.objects.lock().len() - before;
    assert!(before > 12 && added <= 4, "{before} + {added}");
    let mut restored = vec![];
    for chunk in &store.manifest(&second).await?.tables[&TABLE] {
        restored.extend(store.rows(&Arc::new(table()), chunk).await?.into_iter().map(|mut row| row.remove(0)));
    }
    assert_eq!(restored, keys.map(Value::Int4).collect::<Vec<_>>());
    Ok(())
}

#[tokio::test]
async fn fragment_is_skipped_only_if_nothing_about_it_is_in_doubt() -> Result<()> {
    let (_memory, store) = MemoryStore::open();
    let mut altered = table();
    altered.columns[1] = Column::new(ColumnId(3), "v", SqlType::Bytea);
    for (case, table, version, full, expected) in [
        ("the first backup", table(), Some((1, 5)), false, true),
        ("no change", table(), Some((1, 5)), false, false),
        ("no change since a skip", table(), Some((1, 5)), false, false),
        ("a full backup", table(), Some((1, 5)), true, true),
        ("a lower version", table(), Some((1, 4)), false, true),
        ("another site", table(), Some((2, 4)), false, true),
        ("another column", altered, Some((2, 4)), false, true),
        ("no version", table(), None, false, true),
        ("no version again", table(), None, false, true),
    ] {
        assert_eq!(back_up_version(&store, table, version, full).await?.1, expected, "{case}");
    }
    Ok(())
}

#[tokio::test]
async fn skipped_fragment_survives_retention_and_is_read_again_after_damage() -> Result<()> {
    let (memory, store) = MemoryStore::open();
    let version = Some((1, 5));
    back_up_version(&store, table(), version, false).await?;
    let (second, was_scanned) = back_up_version(&store, table(), version, false).await?;
    assert!(!was_scanned && second.written_bytes == 0 && second.bytes > 0, "{second:?}");
    assert_eq!(apply_retention(&store, &second, Duration::ZERO, Duration::ZERO).await?, 1);
    assert_eq!(verify_all(&store).await?, 1);
    let name = store.manifest(&second).await?.into_chunk_names().last().expect("the table has rows");
    memory.objects.lock().get_mut(&name).expect("the chunk is stored")[9] ^= 1;
    assert!(back_up_version(&store, table(), version, false).await?.1);
    Ok(())
}

#[tokio::test]
async fn verification_finds_every_flipped_byte_and_truncation() -> Result<()> {
    let (memory, store) = MemoryStore::open();
    back_up(&store, (1, 0), 0..1).await?;
    let intact = memory.objects.lock().clone();
    for (name, bytes) in &intact {
        for position in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[position] ^= 1 << (position % 8);
            for damaged in [flipped, bytes[..position].to_vec()] {
                memory.objects.lock().insert(name.clone(), damaged);
                let error = verify_all(&store).await.expect_err("the damage should be found");
                assert!(error.kind() == ErrorKind::DataCorrupted && format!("{error:?}").contains(name), "{error:?}");
            }
        }
        memory.objects.lock().clone_from(&intact);
    }
    assert_eq!(verify_all(&store).await?, 1);
    Ok(())
}

#[tokio::test]
async fn damage_does_not_spread_to_the_next_backup() -> Result<()> {
    for victim in 0..3 {
        let (memory, store) = MemoryStore::open();
        back_up(&store, (1, 0), 0..1).await?;
        memory.objects.lock().values_mut().nth(victim).expect("a backup has three objects")[9] ^= 1;
        let next = back_up(&store, (1, 1), 0..1).await?;
        crate::verify_backups(&store, vec![next], &Progress::default()).await?;
    }
    Ok(())
}

#[tokio::test]
async fn failed_attempt_is_invisible_and_is_resumed_unless_the_disk_was_full() -> Result<()> {
    for (kind, remaining) in [(ErrorKind::SiteUnavailable, 2), (ErrorKind::DiskFull, 0)] {
        let (memory, store) = MemoryStore::open();
        *memory.limit.lock() = Some((2, kind));
        assert_eq!(back_up(&store, (1, 0), 0..300).await.map_err(|error| error.kind()), Err(kind));
        assert!(store.backups().await?.is_empty());
        assert_eq!(memory.objects.lock().len(), remaining);
        *memory.limit.lock() = None;
        let backup = back_up(&store, (1, 1), 0..300).await?;
        assert_eq!(backup.written_bytes < backup.bytes, remaining > 0);
        assert_eq!(verify_all(&store).await?, 1);
    }
    Ok(())
}

#[tokio::test]
async fn standby_holds_back_retention_within_a_limit() -> Result<()> {
    let (_, store) = MemoryStore::open();
    let mut backups = vec![];
    for (second, key) in [(0, 1), (10, 2), (20, 3), (30, 4)] {
        backups.push(back_up(&store, (1, second), [key]).await?);
    }
    Hold { cluster: ClusterId(2), time: 15 * SECOND }.publish(&store).await?;
    assert_eq!(apply_retention(&store, &backups[3], Duration::ZERO, Duration::from_secs(20)).await?, 1);
    assert_eq!(store.backups().await?, backups[1..]);
    assert_eq!(apply_retention(&store, &backups[3], Duration::ZERO, Duration::from_secs(10)).await?, 2);
    assert_eq!(Hold::list(&store).await?, []);
    Ok(())
}

#[tokio::test]
async fn retention_keeps_the_period_other_clusters_and_later_backups() -> Result<()> {
    let (memory, store) = MemoryStore::open();
    let mut backups = vec![back_up(&store, (2, 0), [0]).await?];
    // The backup at second 20 reuses the chunk of the one at second 10, which expires.
    for (second, key) in [(0, 1), (10, 2), (20, 2), (30, 3), (40, 4), (50, 1)] {
        backups.push(back_up(&store, (1, second), [key]).await?);
    }
    assert_eq!(apply_retention(&store, &backups[5], Duration::from_secs(15), Duration::ZERO).await?, 2);
    backups.drain(1..3);
    assert_eq!(store.backups().await?, backups);
    assert_eq!(verify_all(&store).await?, 5);
    assert_eq!(memory.objects.lock().len(), 5 * 3);
    Ok(())
}

#[test]
fn newer_format_is_not_reported_as_damage() -> Result<()> {
    assert_eq!(envelope::open(1, &envelope::seal(2, b"x")?).map_err(|e| e.kind()), Err(ErrorKind::NotSupported));
    Ok(())
}

#[test]
fn mutated_chunks_are_decoded_or_rejected() {
    let table = table();
    let mut random = StdRng::seed_from_u64(2);
    let mut accepted = 0;
    for _ in 0..2000 {
        let mut payload = [3, 5, 3, b'a', b'b', 0];
        payload[random.random_range(0..6_usize)] = random.random();
        let count = [2, 2, 1, u64::MAX][random.random_range(0..4_usize)];
        match chunk::decode(&table, count, &payload) {
            Ok(rows) => accepted += usize::from(rows.len() == 2),
            Err(error) => assert_eq!(error.kind(), ErrorKind::DataCorrupted),
        }
    }
    assert!((100..1000).contains(&accepted), "{accepted}");
}
