//! Tests that scans through column segments return the same rows as scans of the row store.

mod builds;
mod large;
mod model;
mod past;
mod recovery;
mod sampling;

use arrow_array::cast::AsArray;
use arrow_array::types::Int64Type;
use arrow_array::{Array, ArrayRef, RecordBatch};
use atoll_defects as _;
use atoll_model::{Column, ColumnId, ColumnMask, RelationId, SqlType, Table, Value};
use atoll_storage::columns::Filter;
use atoll_storage::rows::{Change, ScanPlan, TableCodec, WriteContext};
use atoll_storage::segments::{MergedScan, ReplicaRef, Segments};
use atoll_storage::{Isolation, LockWait, SegmentOptions, Space, Store, StoreOptions, Txn, TxnOptions};
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Returns options for tiny segments that only `analyze` builds.
fn manual() -> StoreOptions {
    let segments = SegmentOptions { scanned_rows: u64::MAX, ..SegmentOptions::tiny() };
    StoreOptions { segments, disk_reserve: 0, ..StoreOptions::default() }
}

fn automatic() -> StoreOptions {
    StoreOptions { segments: SegmentOptions::tiny(), ..manual() }
}

fn table() -> Table {
    let column = |id: u16, name: &str, ty: SqlType| Column { not_null: id == 1, ..Column::new(ColumnId(id), name, ty) };
    let columns = vec![column(1, "id", SqlType::Int8), column(2, "n", SqlType::Int8), column(3, "s", SqlType::Text)];
    Table {
        next_column: 4,
        key: vec![ColumnId(1)],
        primary_key: Some("t_pkey".into()),
        ..Table::new(RelationId(9), "t".into(), columns)
    }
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

fn rows_of(batches: impl Iterator<Item = atoll_model::Result<RecordBatch>>) -> TestResult<Vec<Vec<Value>>> {
    let value = |array: &ArrayRef, row: usize| match array.as_string_opt::<i32>() {
        _ if array.is_null(row) => Value::Null,
        Some(texts) => Value::Text(texts.value(row).to_owned()),
        None => Value::Int8(array.as_primitive::<Int64Type>().value(row)),
    };
    let mut rows = Vec::new();
    for batch in batches {
        let batch = batch?;
        for row in 0..batch.num_rows() {
            rows.push(batch.columns().iter().map(|array| value(array, row)).collect());
        }
    }
    Ok(rows)
}

fn wait_until(mut condition: impl FnMut() -> TestResult<bool>) -> TestResult {
    let deadline = Instant::now() + Duration::from_secs(100);
    while !condition()? {
        assert!(Instant::now() < deadline, "the condition never became true");
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}

fn file_count(dir: &Path) -> TestResult<usize> {
    Ok(std::fs::read_dir(dir.join("segments"))?.count())
}

/// A store, and the table definition and fragment that the following operations use.
struct Fixture {
    segments: Segments,
    space: Arc<Space>,
    store: Arc<Store>,
    codec: Arc<TableCodec>,
    fragment: u32,
}

impl Fixture {
    fn open(dir: &Path, options: StoreOptions) -> TestResult<Fixture> {
        let store = Arc::new(Store::open(dir, options)?);
        let segments = Segments::open(store.clone(), 16 << 20);
        let space = store.space("main")?;
        Ok(Fixture { segments, space, store, codec: Arc::new(TableCodec::new(Arc::new(table()))?), fragment: 1 })
    }

    /// Opens a store with the rows 0 to 255, in four segments.
    async fn built(dir: &Path, options: StoreOptions) -> TestResult<Fixture> {
        let fixture = Fixture::open(dir, options)?;
        fixture.commit(0..256, Some(100)).await?;
        fixture.segments.analyze(fixture.replica()).await?;
        assert_eq!(fixture.segments.list().len(), 4);
        Ok(fixture)
    }

    fn define(&mut self, table: Table) -> TestResult {
        self.codec = Arc::new(TableCodec::new(Arc::new(table))?);
        Ok(())
    }

    fn replica(&self) -> ReplicaRef<'_> {
        ReplicaRef { codec: &self.codec, space: &self.space, fragment: self.fragment }
    }

    fn begin(&self, isolation: Isolation) -> Txn {
        self.store.begin(TxnOptions { isolation, synchronous_commit: false, ..TxnOptions::default() })
    }

    /// Sets rows to values that are derived from `n`, or deletes them.
    async fn write(&self, txn: &Txn, ids: impl IntoIterator<Item = i64>, n: Option<i64>) -> TestResult {
        let value = |column: &Column, id: i64, n: i64| match column.ty {
            _ if column.id == ColumnId(1) => Value::Int8(id),
            _ if column.id != ColumnId(2) && (id + n) % 3 == 0 => Value::Null,
            SqlType::Text => Value::Text(format!("text {n}")),
            _ => Value::Int8(n),
        };
        let mut changes = Vec::new();
        for id in ids {
            let new = n.map(|n| self.codec.table().columns.iter().map(|column| value(column, id, n)).collect());
            changes.extend(
                match (self.codec.get(txn, &self.space, self.fragment, &[Value::Int8(id)], ColumnMask::ALL)?, new) {
                    (Some(old), Some(new)) => Some(Change::Update { old, new }),
                    (Some(old), None) => Some(Change::Delete(old)),
                    (None, new) => new.map(Change::Insert),
                },
            );
        }
        let context = WriteContext { txn, space: &self.space, fragment: self.fragment, wait: LockWait::Never };
        Ok(self.codec.apply(context, &changes).await?)
    }

    async fn commit(&self, ids: impl IntoIterator<Item = i64>, n: Option<i64>) -> TestResult {
        let txn = self.begin(Isolation::ReadCommitted);
        self.write(&txn, ids, n).await?;
        txn.commit().await?;
        Ok(())
    }

    fn scan(&self, txn: &Txn, plan: &ScanPlan, filters: Vec<Filter>) -> TestResult<MergedScan> {
        Ok(self.segments.scan(self.replica(), txn.view(&self.space), plan, filters)?)
    }

    /// Compares a full scan with the rows, and returns the number of rows that it did not find in segments.
    fn check(&self) -> TestResult<u64> {
        let txn = self.begin(Isolation::ReadCommitted);
        let plan = full_scan(&[0, 1, 2]);
        let before = self.segments.counters().rows_from_store;
        let actual = rows_of(self.scan(&txn, &plan, vec![])?)?;
        assert_eq!(actual, rows_of(self.codec.scan(&txn, &self.space, self.fragment, &plan)?)?);
        Ok(self.segments.counters().rows_from_store - before)
    }
}
