//! Benchmarks of the storage engine without SQL: `cargo bench -p atoll-storage [-- DIRECTORY]`. Prints one line per
//! result.

use atoll_model::{
    Column, ColumnId, ColumnMask, Fragment, FragmentBounds, FragmentId, Index, IndexId, RelationId, Result, SiteId,
    SqlType, Table, Value,
};
use atoll_storage::rows::{Change, ScanPlan, TableCodec, WriteContext};
use atoll_storage::{LockMode, LockWait, Space, Store, StoreOptions, Txn, TxnOptions};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const ROWS: i64 = 1_000_000;
const CHUNK: i64 = 50_000;
const WAIT: LockWait = LockWait::Timeout(Duration::from_secs(30));

fn table(id: u32, indexed: bool) -> Arc<Table> {
    let types = [SqlType::Int8, SqlType::Int4, SqlType::Int4, SqlType::Text, SqlType::Timestamp(None), SqlType::Float8];
    let names = ["id", "uid", "aid", "status", "at", "score"];
    let columns = types
        .iter()
        .zip(names)
        .enumerate()
        .map(|(i, (ty, name))| Column { not_null: i == 0, ..Column::new(ColumnId(i as u16), name, ty.clone()) });
    Arc::new(Table {
        next_column: 6,
        next_index: 2,
        key: vec![ColumnId(0)],
        primary_key: Some("reads_pkey".into()),
        indexes: if indexed { vec![Index::new(IndexId(1), "reads_uid", vec![ColumnId(1)])] } else { vec![] },
        fragments: vec![Fragment {
            id: FragmentId(id),
            name: "reads".into(),
            bounds: FragmentBounds::All,
            replicas: vec![SiteId(1)],
            adopted: Default::default(),
            joining: Default::default(),
            stale_replicas: Default::default(),
            lost: false,
            original_id: None,
        }]
        .into(),
        ..Table::new(RelationId(id), "reads".into(), columns.collect())
    })
}

fn row(i: i64) -> Vec<Value> {
    vec![
        Value::Int8(i),
        Value::Int4((i.wrapping_mul(7919) % 10_000) as i32),
        Value::Int4((i.wrapping_mul(104_729) % 10_000) as i32),
        Value::Text(format!("status of read {}", i % 100)),
        Value::Timestamp(1_500_000_000_000_000 + i * 1_000_000),
        Value::Float8(i as f64 / 3.0),
    ]
}

fn report(label: &str, count: u64, elapsed: Duration) {
    let rate = count as f64 / elapsed.as_secs_f64();
    println!("{label:<52} {rate:>12.0}/s  {:>9.3} us each", elapsed.as_secs_f64() * 1e6 / count as f64);
}

fn plan(columns: Vec<usize>) -> ScanPlan {
    ScanPlan {
        columns,
        index: 0,
        lower: Bound::Unbounded,
        upper: Bound::Unbounded,
        reverse: false,
        limit: None,
        batch_size: 8192,
    }
}

async fn load(store: &Store, space: &Arc<Space>, codec: &TableCodec, fragment: u32, chunk: i64) -> Result<Duration> {
    let started_at = Instant::now();
    let mut committing = Duration::ZERO;
    for from in (0..ROWS).step_by(chunk as usize) {
        let txn = store.begin(TxnOptions::default());
        for part in (from..(from + chunk).min(ROWS)).collect::<Vec<_>>().chunks(1000) {
            let changes: Vec<Change> = part.iter().map(|i| Change::Insert(row(*i))).collect();
            codec.apply(WriteContext { txn: &txn, space, fragment, wait: WAIT }, &changes).await?;
        }
        let commit = Instant::now();
        txn.commit().await?;
        committing += commit.elapsed();
    }
    report("  of which in commit", ROWS as u64, committing);
    Ok(started_at.elapsed())
}

fn scans(store: &Store, space: &Arc<Space>, codec: &Arc<TableCodec>, fragment: u32, state: &str) -> Result<()> {
    for (label, columns) in
        [("count", vec![]), ("one integer", vec![1]), ("all six columns", (0..6).collect::<Vec<_>>())]
    {
        let txn = store.begin(TxnOptions::default());
        let started_at = Instant::now();
        let mut rows = 0;
        for batch in codec.scan(&txn, space, fragment, &plan(columns))? {
            rows += batch?.num_rows();
        }
        assert_eq!(rows as i64, ROWS);
        report(&format!("scan, {label}, {state}"), ROWS as u64, started_at.elapsed());
    }
    Ok(())
}

fn gets(store: &Store, space: &Arc<Space>, codec: &TableCodec, fragment: u32, state: &str) -> Result<()> {
    let gets = 300_000u64;
    let txn = store.begin(TxnOptions::default());
    let started_at = Instant::now();
    for n in 0..gets {
        let key = Value::Int8((n.wrapping_mul(2_654_435_761) % ROWS as u64) as i64);
        assert!(codec.get(&txn, space, fragment, &[key], ColumnMask::ALL)?.is_some());
    }
    report(&format!("point get, {state}"), gets, started_at.elapsed());
    Ok(())
}

/// Runs a TPC-B-like transaction: three locked updates of existing rows and one insert.
async fn small_transaction(txn: &Txn, space: &Arc<Space>, client: u64, n: u64) -> Result<()> {
    for part in 0..3u64 {
        let key = ((client << 40) | (part << 32) | (n % 1000)).to_be_bytes();
        txn.lock(1, &key, LockMode::Exclusive, WAIT).await?;
        txn.changed(space, &key)?;
        txn.latest(space, &key)?;
        txn.put(space, &key, &[1; 100])?;
    }
    txn.put(space, &((client << 40) | (3 << 32) | n).to_be_bytes(), &[1; 50])
}

/// Measures small transactions without their commit, on one core. Reports the best of several rounds.
async fn writes(store: &Store, space: &Arc<Space>) -> Result<()> {
    const COUNT: u64 = 100_000;
    let mut best = Duration::MAX;
    for _ in 0..7 {
        let started_at = Instant::now();
        for n in 0..COUNT {
            let txn = store.begin(TxnOptions::default());
            small_transaction(&txn, space, 0, n).await?;
            txn.rollback();
        }
        best = best.min(started_at.elapsed());
    }
    report("small transactions, rolled back", COUNT, best);
    Ok(())
}

async fn commits(store: &Arc<Store>, space: &Arc<Space>, clients: u64, durable: bool) -> Result<()> {
    let done = Arc::new(AtomicU64::new(0));
    let started_at = Instant::now();
    let mut tasks = Vec::new();
    for client in 0..clients {
        let store = store.clone();
        let space = space.clone();
        let done = done.clone();
        tasks.push(tokio::spawn(async move {
            let mut n = 0u64;
            while started_at.elapsed() < Duration::from_secs(2) {
                let txn = store.begin(TxnOptions { synchronous_commit: durable, ..TxnOptions::default() });
                small_transaction(&txn, &space, client, n).await?;
                txn.commit().await?;
                n += 1;
            }
            done.fetch_add(n, Ordering::Relaxed);
            Result::Ok(())
        }));
    }
    for task in tasks {
        task.await.map_err(|e| atoll_model::Error::internal(e.to_string()))??;
    }
    let kind = if durable { "durable" } else { "asynchronous" };
    report(&format!("{kind} commits, {clients} clients"), done.load(Ordering::Relaxed), started_at.elapsed());
    Ok(())
}

async fn run(dir: &std::path::Path) -> Result<()> {
    let store = Arc::new(Store::open(dir, StoreOptions::default())?);
    let space = store.space("bench")?;
    let other = store.space("commits")?;
    let quick = std::env::var_os("ATOLL_BENCH_LOAD").is_some();
    for clients in if quick { vec![] } else { vec![1, 8, 32] } {
        commits(&store, &other, clients, true).await?;
    }
    commits(&store, &other, 8, false).await?;
    writes(&store, &other).await?;
    let plain = Arc::new(TableCodec::new(table(1, false))?);
    let indexed = Arc::new(TableCodec::new(table(2, true))?);
    report("load, transactions of 50,000 rows", ROWS as u64, load(&store, &space, &plain, 1, CHUNK).await?);
    scans(&store, &space, &plain, 1, "just loaded")?;
    gets(&store, &space, &plain, 1, "just loaded")?;
    report("load, with one secondary index", ROWS as u64, load(&store, &space, &indexed, 2, CHUNK).await?);
    report("load, one transaction", ROWS as u64, load(&store, &space, &plain, 3, ROWS).await?);
    tokio::time::sleep(Duration::from_secs(5)).await;
    scans(&store, &space, &plain, 1, "settled")?;
    gets(&store, &space, &plain, 1, "settled")?;
    let txn = store.begin(TxnOptions::default());
    let started_at = Instant::now();
    let mut rows = 0u64;
    for uid in 0..200 {
        let by_uid = ScanPlan {
            index: 1,
            lower: Bound::Included(vec![Value::Int4(uid)]),
            upper: Bound::Included(vec![Value::Int4(uid)]),
            ..plan((0..6).collect())
        };
        for batch in indexed.scan(&txn, &space, 2, &by_uid)? {
            rows += batch?.num_rows() as u64;
        }
    }
    report("rows through an index, 100 per value", rows, started_at.elapsed());
    println!("{:<52} {:>9} MB", "disk", store.disk_bytes()? >> 20);
    store.close()
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let directory = std::env::args().skip(1).find(|a| !a.starts_with('-'));
    let temporary = tempfile::tempdir_in(directory.as_deref().unwrap_or("."))?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(run(temporary.path()))?;
    Ok(())
}
