//! Tests that sorted entries are merged into an index correctly, whatever writers do between the steps.

use atoll_defects as _;
use atoll_model::{
    Column, ColumnId, ColumnMask, ErrorKind, Index, IndexDefinition, IndexId, RelationId, Result, Row, SqlType, Table,
    Value,
};
use atoll_storage::rows::{Change, EntrySort, ScanPlan, TableCodec, WriteContext};
use atoll_storage::{LockMode, LockWait, Space, Store, StoreOptions, Txn, TxnOptions};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

const FRAGMENT: u32 = 3;
const INDEX: u16 = 1;

/// The key, the indexed value and an included value.
type Values = (i32, Option<i32>, i32);

fn row((key, indexed, included): Values) -> Row {
    vec![Value::Int4(key), indexed.map_or(Value::Null, Value::Int4), Value::Int4(included)]
}

fn codec(indexes: Vec<Index>) -> Result<Arc<TableCodec>> {
    let columns = (0..3).map(|id| Column::new(ColumnId(id), format!("c{id}"), SqlType::Int4)).collect();
    let table = Table {
        key: vec![ColumnId(0)],
        primary_key: Some("t_pkey".into()),
        indexes,
        ..Table::new(RelationId(9), "t".into(), columns)
    };
    TableCodec::new(Arc::new(table)).map(Arc::new)
}

/// A table whose index is being built, and the rows that it should have.
struct Fixture {
    store: Store,
    space: Arc<Space>,
    building: Arc<TableCodec>,
    valid: Arc<TableCodec>,
    rows: BTreeMap<i32, Values>,
    _directory: tempfile::TempDir,
}

impl Fixture {
    async fn new(rows: impl IntoIterator<Item = Values>, unique: bool, covering: bool) -> Result<Fixture> {
        let directory = tempfile::tempdir().expect("a temporary directory should be created");
        let options =
            StoreOptions { disk_reserve: 0, bulk_keys: 8, transaction_bytes: 4 << 20, ..StoreOptions::default() };
        let store = Store::open(directory.path(), options)?;
        let space = store.space("main")?;
        let definition =
            IndexDefinition { include: vec![ColumnId(2)], ..IndexDefinition::plain(&[ColumnId(1)], unique) };
        let index = Index {
            unique,
            covering,
            definition: covering.then(|| Box::new(definition)),
            ..Index::new(IndexId(INDEX), "i", vec![ColumnId(1)])
        };
        let building = codec(vec![Index { invalid: true, removals: Some(IndexId(2)), ..index.clone() }])?;
        let rows = rows.into_iter().map(|values| (values.0, values)).collect();
        let fixture = Fixture { store, space, building, valid: codec(vec![index])?, rows, _directory: directory };
        let txn = fixture.begin();
        let changes: Vec<Change> = fixture.rows.values().map(|values| Change::Insert(row(*values))).collect();
        codec(vec![])?.apply(fixture.context(&txn), &changes).await?;
        txn.commit().await?;
        Ok(fixture)
    }

    fn begin(&self) -> Txn {
        self.store.begin(TxnOptions { synchronous_commit: false, ..TxnOptions::default() })
    }

    fn context<'a>(&'a self, txn: &'a Txn) -> WriteContext<'a> {
        WriteContext { txn, space: &self.space, fragment: FRAGMENT, wait: LockWait::Timeout(Duration::from_millis(50)) }
    }

    /// Replaces or deletes the row with a key, and returns the open transaction.
    async fn start_write(&self, key: i32, new: Option<Values>) -> Result<Txn> {
        let txn = self.begin();
        let keys = [vec![Value::Int4(key)]];
        let locked =
            self.building.lock_rows(self.context(&txn), &keys, LockMode::NoKeyExclusive, ColumnMask::ALL).await?;
        let change = match (locked[0].row.clone(), new.map(row)) {
            (Some(old), Some(new)) => Some(Change::Update { old, new }),
            (old, new) => old.map(Change::Delete).or(new.map(Change::Insert)),
        };
        self.building.apply(self.context(&txn), change.as_slice()).await?;
        Ok(txn)
    }

    async fn write(&mut self, key: i32, new: Option<Values>) -> Result<()> {
        self.start_write(key, new).await?.commit().await?;
        self.rows.remove(&key);
        self.rows.extend(new.map(|values| (values.0, values)));
        Ok(())
    }

    async fn sort(&self, batch_bytes: usize) -> Result<Vec<Vec<u8>>> {
        let txn = self.begin();
        let mut sort = EntrySort::new(&self.building, self.context(&txn), INDEX, self.begin())?;
        while !sort.advance(&self.building, 5000).await?.is_last {}
        let mut batches = vec![];
        loop {
            match sort.read(&self.building, batch_bytes).await? {
                batch if batch.is_empty() => return Ok(batches),
                batch => batches.push(batch),
            }
        }
    }

    /// Merges batches in one transaction, and returns the skipped entries.
    async fn merge(&self, batches: &[Vec<u8>], waits: bool) -> Result<Vec<u8>> {
        let txn = self.begin();
        let mut skipped = vec![];
        for batch in batches {
            skipped.extend(self.building.merge_entries(self.context(&txn), INDEX, batch, waits).await?.skipped);
        }
        txn.commit().await.map(|_| skipped)
    }

    fn duplicates(&self) -> Vec<i32> {
        let mut seen = BTreeSet::new();
        self.rows.values().filter(|(_, value, _)| value.is_some() && !seen.insert(*value)).map(|own| own.0).collect()
    }

    async fn check_complete(&self) -> Result<()> {
        let view = self.begin().view(&self.space);
        assert_eq!(self.valid.find_damaged_indexes(&view, FRAGMENT).await?, Vec::<String>::new());
        let plan = ScanPlan {
            columns: vec![0, 1, 2],
            index: INDEX,
            lower: Bound::Unbounded,
            upper: Bound::Unbounded,
            reverse: false,
            limit: None,
            batch_size: 1000,
        };
        let found = self.valid.scan_rows(&view, FRAGMENT, &plan)?.collect::<Result<Vec<Vec<Row>>>>()?.concat();
        let mut expected: Vec<Values> = self.rows.values().copied().collect();
        expected.sort_by_key(|(key, value, _)| (value.is_none(), *value, *key));
        assert_eq!(found, Vec::from_iter(expected.into_iter().map(row)));
        Ok(())
    }
}

/// A write of the row with a key, which comes before the merge of the next batch.
type Write = (i32, Option<Values>);

async fn build_during(rows: Vec<Values>, writes: Vec<Write>, unique: bool, covering: bool) -> Result<()> {
    let mut fixture = Fixture::new(rows, unique, covering).await?;
    let mut writes = writes.into_iter();
    'builds: loop {
        for batches in fixture.sort(40).await?.chunks(2) {
            for (key, new) in writes.by_ref().take(6) {
                if let Err(error) = fixture.write(key, new).await {
                    let clashes = |other: &Values| {
                        new.is_some_and(|new| other.0 != key && (other.0 == new.0 || (unique && other.1 == new.1)))
                    };
                    assert!(
                        error.kind() == ErrorKind::UniqueViolation && fixture.rows.values().any(clashes),
                        "{error}"
                    );
                }
            }
            match fixture.merge(batches, false).await {
                Ok(skipped) => assert!(skipped.is_empty()),
                Err(error) => {
                    let duplicates = fixture.duplicates();
                    assert!(error.kind() == ErrorKind::UniqueViolation && unique && !duplicates.is_empty(), "{error}");
                    fixture.write(duplicates[0], None).await?;
                    continue 'builds;
                }
            }
        }
        assert!(!unique || fixture.duplicates().is_empty());
        return fixture.check_complete().await;
    }
}

fn values() -> impl Strategy<Value = Values> {
    (0..20, prop::option::weighted(0.8, 0..24), 0..3)
}

/// Most updates keep the key.
fn writes() -> impl Strategy<Value = Vec<Write>> {
    let same_key = values().prop_map(|values| (values.0, Some(values)));
    prop::collection::vec(prop_oneof![2 => same_key, 1 => (0..20, prop::option::of(values()))], 0..60)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn merged_entries_match_the_rows_despite_writers(
        rows in prop::collection::vec(values(), 0..20),
        writes in writes(),
        unique in any::<bool>(),
        covering in any::<bool>(),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(build_during(rows, writes, unique, covering))?;
    }
}

#[tokio::test]
async fn entry_of_an_open_writer_is_merged_after_its_outcome() -> Result<()> {
    for (unique, commits) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut fixture = Fixture::new((0..20).map(|key| (key, Some(key), 0)), unique, false).await?;
        let batches = fixture.sort(1000).await?;
        let writer = fixture.start_write(7, None).await?;
        let skipped = [fixture.merge(&batches, false).await?];
        assert!(!skipped[0].is_empty());
        assert_eq!(fixture.merge(&skipped, true).await.map_err(|error| error.kind()), Err(ErrorKind::LockTimeout));
        if commits {
            writer.commit().await?;
            fixture.rows.remove(&7);
        }
        drop(writer);
        assert!(fixture.merge(&skipped, true).await?.is_empty());
        fixture.check_complete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn entries_beyond_the_memory_of_a_sort_are_merged() -> Result<()> {
    const ROWS: i32 = 60_000;
    let mut fixture = Fixture::new((0..ROWS).map(|key| (key, Some(key * 7919 % ROWS), 0)), true, false).await?;
    let batches = fixture.sort(100_000).await?;
    // The index has no entry for this value yet.
    fixture.write(-1, Some((-1, Some(ROWS - 1), 0))).await?;
    let (last, earlier) = batches.split_last().expect("the table has rows");
    fixture.merge(earlier, false).await?;
    let error = fixture.merge(std::slice::from_ref(last), false).await.expect_err("a value is duplicated");
    assert_eq!(error.detail_text(), Some("Key (c1)=(59999) is duplicated."));
    fixture.write(-1, None).await?;
    fixture.merge(&batches, false).await?;
    fixture.check_complete().await
}
