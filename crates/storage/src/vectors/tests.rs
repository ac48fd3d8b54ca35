//! Compares searches with a sort of all rows, across changes, restarts and limits.

use super::graph::{Graph, NodeId, Precision};
use super::point::Point;
use super::{DIRECTORY, GraphLimits, VectorIndexes};
use crate::kv::{Isolation, LockWait, SegmentOptions, Space, Store, StoreOptions, Txn, TxnOptions};
use crate::rows::{Change, ScanPlan, TableCodec, WriteContext};
use crate::segments::ReplicaRef;
use atoll_model::vector_search::{GraphState, GraphStatus, VectorSearch};
use atoll_model::{
    Column, ColumnId, ColumnMask, Index, IndexDefinition, IndexId, KeyEncoding, RelationId, SqlType, Table, Value,
    effort,
};
use std::fs;
use std::ops::{Bound, Range};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

const FRAGMENT: u32 = 1;

/// Returns an arbitrary point in 8 dimensions.
fn point(seed: i64) -> [u8; 8] {
    xxh3_64(&seed.to_le_bytes()).to_le_bytes()
}

/// The vectors from this seed on have a common offset, which dwarfs their differences.
const FIRST_SHIFTED_SEED: i64 = 1_000_000;

/// Returns a vector that repeats a point until the graph scales it.
fn vector(seed: i64) -> Vec<u8> {
    let offset: f32 = if seed >= FIRST_SHIFTED_SEED { 4e6 } else { 0.0 };
    let elements = point(seed).repeat(9).into_iter().flat_map(|element| (offset + f32::from(element)).to_be_bytes());
    [0, 72, 0, 0].into_iter().chain(elements).collect()
}

/// Returns the seeds in the order of their distance from another.
fn sorted(seeds: Range<i64>, origin: i64) -> Vec<i64> {
    let square = |(a, b): (u8, u8)| u32::from(a.abs_diff(b)).pow(2);
    let mut seeds: Vec<i64> = seeds.collect();
    seeds.sort_by_key(|seed| point(*seed).into_iter().zip(point(origin)).map(square).sum::<u32>());
    seeds
}

fn table() -> Table {
    let id = Column { not_null: true, ..Column::new(ColumnId(1), "id", SqlType::Int8) };
    let columns = vec![id, Column::new(ColumnId(2), "v", SqlType::Bytea)];
    let mut definition = IndexDefinition { method: "ivfflat".into(), ..IndexDefinition::plain(&[ColumnId(2)], false) };
    definition.keys[0].encoding = KeyEncoding::Graph;
    Table {
        next_column: 3,
        key: vec![ColumnId(1)],
        indexes: vec![Index { definition: Some(Box::new(definition)), ..Index::new(IndexId(1), "near", vec![]) }],
        ..Table::new(RelationId(9), "t".into(), columns)
    }
}

struct Fixture {
    indexes: VectorIndexes,
    space: Arc<Space>,
    store: Arc<Store>,
    codec: Arc<TableCodec>,
}

impl Fixture {
    fn open(dir: &Path) -> TestResult<Fixture> {
        Fixture::open_with(dir, SegmentOptions::default(), || usize::MAX)
    }

    fn open_with(dir: &Path, segments: SegmentOptions, memory: fn() -> usize) -> TestResult<Fixture> {
        let store = Arc::new(Store::open(dir, StoreOptions { segments, disk_reserve: 0, ..StoreOptions::default() })?);
        let limits = GraphLimits { memory, threads: 2 };
        let indexes = VectorIndexes::new(store.clone(), limits);
        Ok(Fixture {
            indexes,
            space: store.space("main")?,
            store,
            codec: Arc::new(TableCodec::new(Arc::new(table()))?),
        })
    }

    fn replica(&self) -> ReplicaRef<'_> {
        ReplicaRef { codec: &self.codec, space: &self.space, fragment: FRAGMENT }
    }

    fn begin(&self) -> Txn {
        self.store.begin(TxnOptions { isolation: Isolation::RepeatableRead, ..TxnOptions::default() })
    }

    /// Gives rows the values that `value` returns for their IDs, or deletes them.
    async fn write(&self, txn: &Txn, ids: Range<i64>, value: fn(i64) -> Option<Value>) -> TestResult {
        let mut changes = Vec::new();
        for id in ids {
            let new = value(id).map(|value| vec![Value::Int8(id), value]);
            changes.extend(
                match (self.codec.get(txn, &self.space, FRAGMENT, &[Value::Int8(id)], ColumnMask::ALL)?, new) {
                    (Some(old), Some(new)) => Some(Change::Update { old, new }),
                    (Some(old), None) => Some(Change::Delete(old)),
                    (None, new) => new.map(Change::Insert),
                },
            );
        }
        let context = WriteContext { txn, space: &self.space, fragment: FRAGMENT, wait: LockWait::Never };
        Ok(self.codec.apply(context, &changes).await?)
    }

    async fn commit(&self, ids: Range<i64>, value: fn(i64) -> Option<Value>) -> TestResult {
        let txn = self.begin();
        self.write(&txn, ids, value).await?;
        txn.commit().await?;
        Ok(())
    }

    fn wait_until(&self, condition: impl Fn(&GraphStatus) -> bool) -> GraphStatus {
        let deadline = Instant::now() + Duration::from_secs(120);
        loop {
            let status = self.indexes.statuses(&self.space)[0];
            if condition(&status) {
                return status;
            }
            assert!(Instant::now() < deadline, "{status:?}");
            self.indexes.registry.wake();
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Declares the index, and returns the number of its nodes once it has all changes.
    fn build(&self) -> TestResult<u64> {
        self.indexes.declare(&[self.replica()])?;
        Ok(self.wait_until(|status| status.state == GraphState::Ready && status.pending == 0).linked)
    }

    /// Returns the IDs of the first rows of a search, and the number of rows that it has read.
    fn search(&self, txn: &Txn, origin: i64, count: usize) -> TestResult<(Vec<i64>, u64)> {
        let plan = ScanPlan {
            columns: vec![1, 0],
            index: 1,
            lower: VectorSearch { origin: vector(origin), breadth: 40 }.to_bound(),
            upper: Bound::Unbounded,
            reverse: false,
            limit: None,
            batch_size: count,
        };
        let index = self.codec.table().vector_indexes().next().ok_or("the table has no vector index")?;
        let mut search = self.indexes.search(self.replica(), index, txn.view(&self.space), &plan)?;
        let mut ids = Vec::new();
        effort::replace_rows_read(0);
        while ids.len() < count && !search.is_finished() {
            for row in search.next_rows()? {
                let [Value::Int4(_), Value::Int8(id)] = row.as_slice() else { panic!("{row:?}") };
                ids.push(*id);
            }
        }
        ids.truncate(count);
        Ok((ids, effort::replace_rows_read(0)))
    }

    /// Returns the ID of the nearest row, and checks that the graph has spared the search most rows.
    #[track_caller]
    fn nearest(&self, txn: &Txn, origin: i64) -> TestResult<i64> {
        let (ids, rows_read) = self.search(txn, origin, 1)?;
        assert!(rows_read < 50, "{rows_read}");
        Ok(ids[0])
    }
}

fn own_vector(id: i64) -> Option<Value> {
    Some(Value::Bytea(vector(id)))
}

fn moved_vector(id: i64) -> Option<Value> {
    own_vector(id + 10_000)
}

#[tokio::test]
async fn the_graph_finds_nearly_all_nearest_rows() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path())?;
    // Several threads link the last of these.
    fixture.commit(0..2600, own_vector).await?;
    assert_eq!(fixture.build()?, 2600);
    let mut hits = 0;
    for origin in 5000..5020 {
        let (ids, rows_read) = fixture.search(&fixture.begin(), origin, 10)?;
        assert_eq!(rows_read, 10);
        hits += sorted(0..2600, origin).iter().take(10).filter(|id| ids.contains(id)).count();
    }
    assert!(hits >= 190, "{hits}");
    Ok(())
}

/// Each node stands for a cluster, so only the upper layer has links. They form a chain that leads away from the origin
/// before it reaches the nearest node.
#[test]
fn a_descent_passes_many_farther_clusters() -> TestResult {
    const LAST: NodeId = 50;
    let index = table().vector_indexes().next().ok_or("the table has no vector index")?;
    let at = |position: NodeId| Point::Floats(vec![position as f32].into());
    let mut graph = Graph::new(index, Precision::Single);
    for id in 0..LAST {
        graph.restore(at(10 + id), vec![Box::default(), vec![id + 1].into()]);
    }
    graph.restore(at(1), vec![Box::default(), Box::default()]);
    let found: Vec<NodeId> = graph.search(&at(0), 1, &|_| true).into_iter().map(|(_, id)| id).collect();
    assert_eq!(found, [LAST]);
    Ok(())
}

#[tokio::test]
async fn vectors_with_a_large_offset_keep_their_precision() -> TestResult {
    let dir = tempfile::tempdir()?;
    let ids = FIRST_SHIFTED_SEED..FIRST_SHIFTED_SEED + 300;
    Fixture::open(dir.path())?.commit(ids.clone(), own_vector).await?;
    // The second round loads the file.
    for _ in 0..2 {
        let fixture = Fixture::open(dir.path())?;
        assert_eq!(fixture.build()?, 300);
        for origin in ids.end..ids.end + 10 {
            assert_eq!(fixture.nearest(&fixture.begin(), origin)?, sorted(ids.clone(), origin)[0]);
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_search_returns_each_row_once() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path())?;
    fixture.commit(0..300, own_vector).await?;
    assert_eq!(fixture.search(&fixture.begin(), 7, 5)?.0, sorted(0..300, 7)[..5]);
    fixture.commit(300..450, |_| own_vector(7)).await?;
    fixture.commit(450..600, |_| Some(Value::Null)).await?;
    for has_graph in [false, true] {
        if has_graph {
            assert_eq!(fixture.build()?, 300);
        }
        let txn = fixture.begin();
        fixture.write(&txn, 0..5, |_| None).await?;
        fixture.write(&txn, 100..120, moved_vector).await?;
        let (mut ids, _) = fixture.search(&txn, 7, 1000)?;
        assert!(ids.split_off(445).into_iter().eq(450..600), "NULL should come last");
        ids[..151].sort_unstable();
        assert!(ids[..151].iter().copied().eq([7].into_iter().chain(300..450)), "{ids:?}");
        ids.sort_unstable();
        assert!(ids.into_iter().eq(5..450));
        txn.rollback();
    }
    Ok(())
}

#[tokio::test]
async fn a_view_finds_its_own_versions_of_the_rows() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path())?;
    fixture.commit(0..200, own_vector).await?;
    let before_graph = fixture.begin();
    fixture.commit(0..1, |_| None).await?;
    fixture.build()?;
    assert_eq!(fixture.search(&before_graph, 0, 1)?.0, [0]);

    let old = fixture.begin();
    fixture.commit(1..2, |_| None).await?;
    fixture.commit(2..3, moved_vector).await?;
    fixture.commit(200..201, own_vector).await?;
    let new = fixture.begin();
    fixture.write(&new, 3..4, moved_vector).await?;
    // The builder may or may not have applied the commits in the first round.
    for _ in 0..2 {
        assert_eq!([fixture.nearest(&old, 1)?, fixture.nearest(&old, 2)?, fixture.nearest(&old, 3)?], [1, 2, 3]);
        assert_ne!(fixture.nearest(&old, 200)?, 200);
        assert_ne!(fixture.nearest(&old, 10_002)?, 2);
        assert_eq!([fixture.nearest(&new, 10_002)?, fixture.nearest(&new, 10_003)?], [2, 3]);
        assert_eq!(fixture.nearest(&new, 200)?, 200);
        for id in 1..4 {
            assert_ne!(fixture.nearest(&new, id)?, id);
        }
        fixture.build()?;
    }
    Ok(())
}

#[tokio::test]
async fn a_restart_keeps_the_nodes_of_an_intact_file() -> TestResult {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join(DIRECTORY).join("main-1-1.graph");
    let fixture = Fixture::open(dir.path())?;
    fixture.commit(0..300, own_vector).await?;
    fixture.build()?;
    fixture.commit(0..10, moved_vector).await?;
    drop(fixture);
    // Only the file has the ten dead nodes.
    for nodes in [310, 300] {
        let fixture = Fixture::open(dir.path())?;
        assert_eq!(fixture.build()?, nodes);
        assert_eq!([fixture.nearest(&fixture.begin(), 10_004)?, fixture.nearest(&fixture.begin(), 44)?], [4, 44]);
        drop(fixture);
        let mut bytes = fs::read(&file)?;
        bytes[5000] ^= 1;
        fs::write(&file, bytes)?;
    }
    let fixture = Fixture::open(dir.path())?;
    fixture.indexes.declare(&[])?;
    let deadline = Instant::now() + Duration::from_secs(120);
    while file.exists() {
        assert!(Instant::now() < deadline, "the file of a dropped index should be removed");
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}

#[tokio::test]
async fn a_graph_of_mostly_dead_nodes_is_replaced() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path())?;
    fixture.commit(0..400, own_vector).await?;
    fixture.build()?;
    fixture.commit(100..400, |_| None).await?;
    fixture.wait_until(|status| status.linked == 100 && status.pending == 0);
    assert_eq!(fixture.nearest(&fixture.begin(), 44)?, 44);
    Ok(())
}

#[tokio::test]
async fn the_rows_are_read_again_after_the_log_overflows() -> TestResult {
    let dir = tempfile::tempdir()?;
    let options = SegmentOptions { log_bytes: 1000, ..SegmentOptions::default() };
    let fixture = Fixture::open_with(dir.path(), options, || usize::MAX)?;
    fixture.commit(0..100, own_vector).await?;
    fixture.build()?;
    fixture.commit(50..150, moved_vector).await?;
    assert_eq!(fixture.search(&fixture.begin(), 10_140, 1)?.0, [140]);
    assert_eq!(fixture.build()?, 200);
    assert_eq!(fixture.nearest(&fixture.begin(), 10_060)?, 60);
    Ok(())
}

#[tokio::test]
async fn a_graph_that_does_not_fit_leaves_searches_exact() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open_with(dir.path(), SegmentOptions::default(), || 80_000)?;
    fixture.commit(0..100, own_vector).await?;
    fixture.build()?;
    fixture.commit(100..300, own_vector).await?;
    assert_eq!(fixture.wait_until(|status| status.state == GraphState::OutOfMemory).bytes, 0);
    assert_eq!(fixture.search(&fixture.begin(), 250, 5)?.0, sorted(0..300, 250)[..5]);
    Ok(())
}
