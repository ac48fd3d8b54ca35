//! Tests that scans through the column cache return the same results as row scans.

use arrow_array::cast::AsArray;
use arrow_array::{Int64Array, RecordBatch};
use atoll_model::{
    Column, ColumnId, ErrorKind, Fragment, FragmentBounds, FragmentId, RelationId, SiteId, SqlType, Table, Value,
};
use atoll_storage::rows::{Batches, Change, ColumnCache, ScanPlan, TableCodec, WriteContext};
use atoll_storage::{Isolation, LockWait, Space, Store, StoreOptions, Txn, TxnOptions};
use rand::{Rng, SeedableRng};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

type TestResult = Result<(), Box<dyn std::error::Error>>;

fn codec() -> Result<Arc<TableCodec>, atoll_model::Error> {
    let column = |id: u16, name: &str, ty: SqlType| Column { not_null: id == 1, ..Column::new(ColumnId(id), name, ty) };
    let fragment = |id: u32| Fragment {
        id: FragmentId(id),
        name: format!("t_{id}"),
        bounds: FragmentBounds::All,
        replicas: vec![SiteId(1)],
        adopted: Default::default(),
        joining: Default::default(),
        stale_replicas: Default::default(),
        lost: false,
    };
    let table = Table {
        next_column: 4,
        key: vec![ColumnId(1)],
        primary_key: Some("t_pkey".into()),
        fragments: vec![fragment(1), fragment(2)].into(),
        ..Table::new(
            RelationId(9),
            "t".into(),
            vec![column(1, "id", SqlType::Int8), column(2, "n", SqlType::Int8), column(3, "s", SqlType::Text)],
        )
    };
    Ok(Arc::new(TableCodec::new(Arc::new(table))?))
}

fn full_scan(columns: &[usize]) -> ScanPlan {
    ScanPlan {
        columns: columns.to_vec(),
        index: 0,
        lower: Bound::Unbounded,
        upper: Bound::Unbounded,
        reverse: false,
        limit: None,
        batch_size: 8192,
    }
}

struct Fixture {
    _dir: tempfile::TempDir,
    store: Store,
    space: Arc<Space>,
    codec: Arc<TableCodec>,
    cache: Arc<ColumnCache>,
}

impl Fixture {
    fn new(capacity: u64) -> Result<Fixture, Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("main")?;
        Ok(Fixture { _dir: dir, store, space, codec: codec()?, cache: ColumnCache::new(capacity) })
    }

    fn begin(&self, isolation: Isolation) -> Txn {
        self.store.begin(TxnOptions { isolation, synchronous_commit: false, ..TxnOptions::default() })
    }

    fn scan_cached(
        &self,
        txn: &Txn,
        fragment: u32,
        columns: &[usize],
    ) -> Result<(Vec<RecordBatch>, bool), atoll_model::Error> {
        let plan = full_scan(columns);
        let batches = self.codec.scan_cached(txn, &self.store, &self.space, fragment, &plan, &self.cache)?;
        let used_cache = matches!(&batches, Batches::Columns(_));
        Ok((batches.collect::<Result<_, _>>()?, used_cache))
    }

    fn check(&self, txn: &Txn, fragment: u32, columns: &[usize]) -> TestResult {
        let expected: Vec<RecordBatch> =
            self.codec.scan(txn, &self.space, fragment, &full_scan(columns))?.collect::<Result<_, _>>()?;
        // Scan twice: the first scan fills the cache and the second hits it.
        for _ in 0..2 {
            let (actual, _) = self.scan_cached(txn, fragment, columns)?;
            assert_eq!(actual, expected, "columns {columns:?} of fragment {fragment}");
        }
        Ok(())
    }

    async fn write(&self, txn: &Txn, fragment: u32, changes: &[Change]) -> Result<(), atoll_model::Error> {
        let context =
            WriteContext { txn, space: &self.space, fragment, wait: LockWait::Timeout(Duration::from_secs(10)) };
        self.codec.apply(context, changes).await
    }
}

fn row(id: i64, n: i64) -> Vec<Value> {
    vec![Value::Int8(id), Value::Int8(n), if n % 3 == 0 { Value::Null } else { Value::Text(format!("text {n}")) }]
}

/// Interleaves commits, open snapshots and uncommitted writes at random. Every cached scan must equal the row scan.
#[tokio::test]
async fn cached_scans_match_row_scans() -> TestResult {
    let fixture = Fixture::new(64 << 20)?;
    for fragment in [1, 2] {
        let txn = fixture.begin(Isolation::ReadCommitted);
        let rows: Vec<Change> = (0..9_000).map(|id| Change::Insert(row(id * 10, id))).collect();
        fixture.write(&txn, fragment, &rows).await?;
        txn.commit().await?;
    }
    let mut random = rand::rngs::SmallRng::seed_from_u64(7);
    let mut open_txns: Vec<Txn> = vec![];
    let choices: [&[usize]; 6] = [&[0], &[1], &[2, 0], &[0, 1, 2], &[], &[1, 2]];
    for step in 0..60 {
        match random.random_range(0..4) {
            0 => {
                let txn = fixture.begin(Isolation::ReadCommitted);
                let id = random.random_range(0..90_000);
                let fragment = random.random_range(1..3);
                if fixture.codec.get(&txn, &fixture.space, fragment, &[Value::Int8(id)])?.is_none() {
                    fixture.write(&txn, fragment, &[Change::Insert(row(id, step))]).await?;
                }
                if random.random_bool(0.3) {
                    txn.rollback();
                } else {
                    txn.commit().await?;
                }
            }
            1 if open_txns.len() < 4 => open_txns.push(fixture.begin(Isolation::RepeatableRead)),
            1 => drop(open_txns.swap_remove(random.random_range(0..4))),
            2 => {
                // Uncommitted writes are visible only to the transaction that made them.
                let txn = fixture.begin(Isolation::ReadCommitted);
                fixture.write(&txn, 1, &[Change::Insert(row(1_000_000 + step, step))]).await?;
                fixture.check(&txn, 1, &[0, 1])?;
                fixture.check(&fixture.begin(Isolation::ReadCommitted), 1, &[0, 1])?;
                txn.rollback();
            }
            _ => {}
        }
        let columns = choices[random.random_range(0..choices.len())];
        fixture.check(&fixture.begin(Isolation::ReadCommitted), random.random_range(1..3), columns)?;
        for txn in &open_txns {
            fixture.check(txn, random.random_range(1..3), columns)?;
        }
    }
    let (_, used_cache) = fixture.scan_cached(&fixture.begin(Isolation::ReadCommitted), 1, &[0])?;
    assert!(used_cache, "a scan of an idle fragment should use the cache");
    Ok(())
}

/// The sum over a cached column stays constant while a writer transfers amounts between rows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_sum_is_constant_during_transfers() -> TestResult {
    const ROWS: i64 = 10_000;
    let fixture = Arc::new(Fixture::new(64 << 20)?);
    let txn = fixture.begin(Isolation::ReadCommitted);
    let rows: Vec<Change> = (0..ROWS).map(|id| Change::Insert(row(id, 100))).collect();
    fixture.write(&txn, 1, &rows).await?;
    txn.commit().await?;
    let stop = Arc::new(AtomicBool::new(false));
    let writer = {
        let (fixture, stop) = (fixture.clone(), stop.clone());
        tokio::spawn(async move {
            let mut transfers = 0_i64;
            while !stop.load(Ordering::Relaxed) {
                let (from, to) = (transfers % ROWS, (transfers * 7 + 1) % ROWS);
                let txn = fixture.begin(Isolation::ReadCommitted);
                let read = |id: i64| fixture.codec.get(&txn, &fixture.space, 1, &[Value::Int8(id)]);
                let (Some(a), Some(b)) = (read(from)?, read(to)?) else { break };
                if from != to {
                    let amount = |row: &[Value], by: i64| row[1].as_i64().map_or(Value::Null, |n| Value::Int8(n + by));
                    let (mut a2, mut b2) = (a.clone(), b.clone());
                    (a2[1], b2[1]) = (amount(&a, -1), amount(&b, 1));
                    let changes = [Change::Update { old: a, new: a2 }, Change::Update { old: b, new: b2 }];
                    fixture.write(&txn, 1, &changes).await?;
                    txn.commit().await?;
                }
                transfers += 1;
            }
            Ok::<i64, atoll_model::Error>(transfers)
        })
    };
    let deadline = std::time::Instant::now() + Duration::from_secs(2);
    let mut cached_scans = 0;
    while std::time::Instant::now() < deadline {
        let txn = fixture.begin(Isolation::ReadCommitted);
        let (batches, used_cache) = fixture.scan_cached(&txn, 1, &[1])?;
        cached_scans += usize::from(used_cache);
        let sum: i64 = batches.iter().map(|b| -> i64 { int64_column(b).values().iter().sum() }).sum();
        assert_eq!(sum, ROWS * 100);
        tokio::task::yield_now().await;
    }
    stop.store(true, Ordering::Relaxed);
    let transfers = writer.await??;
    assert!(transfers > 10 && cached_scans > 0, "{transfers} transfers, {cached_scans} scans through the cache");
    Ok(())
}

fn int64_column(batch: &RecordBatch) -> &Int64Array {
    batch.column(0).as_primitive()
}

/// Reads from the cache are included in the read set of a serializable transaction.
#[tokio::test]
async fn reads_from_the_cache_are_validated() -> TestResult {
    let fixture = Fixture::new(64 << 20)?;
    let txn = fixture.begin(Isolation::ReadCommitted);
    fixture.write(&txn, 1, &[Change::Insert(row(1, 1)), Change::Insert(row(2, 2))]).await?;
    txn.commit().await?;
    fixture.check(&fixture.begin(Isolation::ReadCommitted), 1, &[1])?;
    let (a, b) = (fixture.begin(Isolation::Serializable), fixture.begin(Isolation::Serializable));
    for (txn, id) in [(&a, 10), (&b, 20)] {
        assert!(fixture.scan_cached(txn, 1, &[1])?.1);
        fixture.write(txn, 1, &[Change::Insert(row(id, id))]).await?;
    }
    a.commit().await?;
    let error = b.commit().await.err().ok_or("write skew was not detected")?;
    assert_eq!(error.kind(), ErrorKind::SerializationFailure);
    Ok(())
}

/// Scans are correct if the cache is disabled or too small to hold a column.
#[tokio::test]
async fn scans_are_correct_with_small_cache() -> TestResult {
    for capacity in [0, 10_000] {
        let fixture = Fixture::new(capacity)?;
        let txn = fixture.begin(Isolation::ReadCommitted);
        let rows: Vec<Change> = (0..9_000).map(|id| Change::Insert(row(id, id))).collect();
        fixture.write(&txn, 2, &rows).await?;
        txn.commit().await?;
        fixture.check(&fixture.begin(Isolation::ReadCommitted), 2, &[0, 2])?;
        fixture.check(&fixture.begin(Isolation::ReadCommitted), 2, &[])?;
    }
    Ok(())
}

/// After a rolled-back `ADD COLUMN`, the next new column reuses the column ID, but the fragment's version is unchanged.
#[tokio::test]
async fn a_reused_column_id_does_not_hit_the_cache() -> TestResult {
    let mut fixture = Fixture::new(64 << 20)?;
    let txn = fixture.begin(Isolation::ReadCommitted);
    fixture.write(&txn, 1, &[Change::Insert(row(1, 1))]).await?;
    txn.commit().await?;
    let original = fixture.codec.table().clone();
    for missing in [Value::Int8(5), Value::Int8(7), Value::Null] {
        let mut table = (*original).clone();
        let added = Column { id: ColumnId(4), name: "added".into(), missing, ..table.columns[1].clone() };
        table.columns.push(added);
        fixture.codec = Arc::new(TableCodec::new(Arc::new(table))?);
        fixture.check(&fixture.begin(Isolation::ReadCommitted), 1, &[3])?;
    }
    Ok(())
}
