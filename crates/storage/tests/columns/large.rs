//! Tests of values that are stored apart from their rows.

use super::{Fixture, TestResult, full_scan, manual, rows_of, table};
use atoll_model::{Column, ColumnId, ColumnMask, ErrorKind, Row, SqlType, Table, Value, effort};
use atoll_storage::kv::{CopiedRange, Export, Slice};
use atoll_storage::rows::{Change, ValueDamage, WriteContext, key_prefix, large};
use atoll_storage::{Isolation, LockMode, LockWait, Txn, View};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::path::Path;

/// The lengths around the limits of a row and of a chunk.
const LENGTHS: [usize; 7] = [10, 4096, 4097, 9000, 32_768, 32_769, 70_000];
const IDS: i64 = 6;
const ALL_COLUMNS: [usize; 4] = [0, 1, 2, 3];

type Model = BTreeMap<i64, Row>;

fn wide_table() -> Table {
    let mut table = Table { next_column: 5, ..table() };
    table.columns.push(Column::new(ColumnId(4), "t", SqlType::Text));
    table
}

fn open(dir: &Path) -> TestResult<Fixture> {
    let mut fixture = Fixture::open(dir, manual())?;
    fixture.define(wide_table())?;
    Ok(fixture)
}

/// Returns a text of this many bytes, but fewer characters.
fn text(number: u32, bytes: usize) -> Value {
    let unit = format!("{:07}-", number % 10_000_000);
    Value::Text(format!("é{}", &unit.repeat(bytes / unit.len() + 1)[..bytes - 2]))
}

fn random_text(rng: &mut StdRng) -> Value {
    let length = LENGTHS.get(rng.random_range(0..=LENGTHS.len()));
    length.map_or(Value::Null, |bytes| text(rng.random(), *bytes))
}

fn row(id: i64, bytes: usize) -> Row {
    vec![Value::Int8(id), Value::Int8(0), text(1, bytes), Value::Null]
}

impl Fixture {
    fn context<'a>(&'a self, txn: &'a Txn) -> WriteContext<'a> {
        WriteContext { txn, space: &self.space, fragment: self.fragment, wait: LockWait::Never }
    }

    fn view(&self) -> View {
        self.store.view(self.space.clone())
    }

    async fn lock(&self, txn: &Txn, id: i64, needed: ColumnMask) -> TestResult<Option<Row>> {
        let keys = [vec![Value::Int8(id)]];
        let mut locked = self.codec.lock_rows(self.context(txn), &keys, LockMode::Exclusive, needed).await?;
        Ok(locked.pop().and_then(|locked| locked.row))
    }

    async fn insert(&self, row: Row) -> TestResult {
        let txn = self.begin(Isolation::ReadCommitted);
        self.codec.apply(self.context(&txn), &[Change::Insert(row)]).await?;
        txn.commit().await?;
        Ok(())
    }

    /// Commits an export of another store. Returns its size.
    async fn import(&self, export: Export) -> TestResult<usize> {
        let txn = self.begin(Isolation::ReadCommitted);
        let mut rest = Some(export);
        let mut bytes = 0;
        while let Some(export) = rest {
            let (piece, remainder) = export.split_piece(50_000)?;
            txn.import(&self.space, &piece)?;
            bytes += piece.len();
            rest = remainder;
        }
        txn.commit().await?;
        Ok(bytes)
    }

    fn row_keys(&self) -> Range<Vec<u8>> {
        key_prefix(self.fragment, 0)..key_prefix(self.fragment, 1)
    }

    fn keys(&self, range: &Range<Vec<u8>>) -> TestResult<Vec<Slice>> {
        let entries = self.view().scan(Bound::Included(&range.start[..]), Bound::Excluded(&range.end[..]), false);
        Ok(entries.map(|entry| entry.map(|(key, _)| key)).collect::<Result<_, _>>()?)
    }

    fn chunk_keys(&self) -> TestResult<Vec<Slice>> {
        self.keys(&large::key_range(self.fragment))
    }

    async fn damage(&self, view: &View) -> TestResult<Vec<ValueDamage>> {
        Ok(self.codec.find_damaged_values(view, self.fragment).await?)
    }

    /// Makes one random change in a transaction and in its model.
    async fn change(&self, txn: &Txn, model: &mut Model, rng: &mut StdRng) -> TestResult {
        let id = rng.random_range(0..IDS);
        let free_id = (0..IDS).find(|other| !model.contains_key(other)).filter(|_| rng.random_ratio(1, 6));
        let masks = [ColumnMask::NONE, ColumnMask::NONE, ColumnMask::of([2]), ColumnMask::ALL];
        let needed = if free_id.is_some() { ColumnMask::ALL } else { masks[rng.random_range(0..masks.len())] };
        let change = match (self.lock(txn, id, needed).await?, model.remove(&id)) {
            (None, None) => {
                let new = vec![Value::Int8(id), Value::Int8(0), random_text(rng), random_text(rng)];
                model.insert(id, new.clone());
                Change::Insert(new)
            }
            (Some(old), Some(_)) if rng.random_ratio(1, 6) => Change::Delete(old),
            (Some(old), Some(mut expected)) => {
                let new_id = free_id.unwrap_or(id);
                let mut assigned = vec![(0, Value::Int8(new_id)), (1, Value::Int8(rng.random()))];
                for position in [2, 3] {
                    assigned.extend(rng.random_ratio(1, 3).then(|| (position, random_text(rng))));
                }
                let mut new = old.clone();
                for (position, value) in assigned {
                    expected[position] = value.clone();
                    new[position] = value;
                }
                model.insert(new_id, expected);
                Change::Update { old, new }
            }
            _ => return Err(format!("the store and the model disagree on whether row {id} exists").into()),
        };
        Ok(self.codec.apply(self.context(txn), &[change]).await?)
    }

    /// Compares each way of reading a view with a model. Returns the number of values that can be left unread.
    async fn compare(&self, view: &View, model: &Model) -> TestResult<usize> {
        for columns in [&ALL_COLUMNS[..], &[0, 1], &[3]] {
            let project = |row: &Row| -> Row { columns.iter().map(|position| row[*position].clone()).collect() };
            let expected: Vec<Row> = model.values().map(project).collect();
            let plan = full_scan(columns);
            let decoded: Vec<Vec<Row>> = self.codec.scan_rows(view, self.fragment, &plan)?.collect::<Result<_, _>>()?;
            // A failed `assert_eq` would print megabytes.
            assert!(decoded.concat() == expected, "rows of {columns:?}");
            assert!(rows_of(self.codec.scan_view(view, self.fragment, &plan)?)? == expected, "batches of {columns:?}");
            let merged = self.segments.scan(self.replica(), view.clone(), &plan, vec![])?;
            assert!(rows_of(merged)? == expected, "segments of {columns:?}");
        }
        let mut scan = self.codec.scan_rows(view, self.fragment, &full_scan(&ALL_COLUMNS))?;
        scan.set_needed(ColumnMask::of([3]));
        let partial: Vec<Vec<Row>> = scan.collect::<Result<_, _>>()?;
        let mut count = 0;
        for (mut row, expected) in partial.concat().into_iter().zip(model.values()) {
            if let (Value::Unread(unread), Value::Text(text)) = (&row[2], &expected[2]) {
                assert_eq!((unread.bytes as usize, unread.characters as usize), (text.len(), text.len() - 1));
                row[2] = expected[2].clone();
                count += 1;
            }
            let whole =
                self.codec.get_in_view(view, self.fragment, &expected[..1], ColumnMask::ALL, ColumnMask::ALL)?;
            assert!(row == *expected && whole.as_ref() == Some(expected), "row {:?}", expected[0]);
        }
        assert_eq!(self.damage(view).await?, []);
        Ok(count)
    }
}

#[tokio::test]
async fn rows_with_large_values_match_the_model() -> TestResult {
    let mut unread = 0;
    for seed in 0..3 {
        let mut rng = StdRng::seed_from_u64(seed);
        let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
        let leader = open(dirs[0].path())?;
        let follower = open(dirs[1].path())?;
        leader.store.use_local_clock(true);
        let mut committed = Model::new();
        let mut history = Vec::new();
        for round in 0..24 {
            // The earlier rows keep their values, as after an upgrade.
            if round == 3 {
                leader.store.allow_large_values();
            }
            if round % 6 == 5 {
                leader.segments.analyze(leader.replica()).await?;
                history.push((leader.begin(Isolation::RepeatableRead), leader.store.now().await?, committed.clone()));
            }
            let txn = leader.begin(Isolation::ReadCommitted);
            let mut model = committed.clone();
            for _ in 0..4 {
                let savepoint = rng.random_ratio(1, 4).then(|| (txn.savepoint(), model.clone()));
                leader.change(&txn, &mut model, &mut rng).await?;
                if let Some((savepoint, before)) = savepoint {
                    txn.rollback_to(savepoint);
                    model = before;
                }
            }
            unread += leader.compare(&txn.view(&leader.space), &model).await?;
            if rng.random_ratio(1, 5) {
                txn.rollback();
            } else {
                follower.import(txn.export(&leader.space, false)).await?;
                txn.commit().await?;
                committed = model;
            }
            leader.compare(&leader.view(), &committed).await?;
        }
        follower.compare(&follower.view(), &committed).await?;
        for (snapshot, time, model) in &history {
            leader.compare(&snapshot.view(&leader.space), model).await?;
            let txn = leader.begin(Isolation::RepeatableRead);
            txn.read_at(*time);
            let past = txn.past_view(&leader.space, leader.fragment).ok_or("no time is set")?.open().await?;
            leader.compare(&past, model).await?;
        }
        leader.commit(0..IDS, None).await?;
        let size = leader.store.fragment_size(&leader.space, leader.fragment);
        assert_eq!((size.rows, leader.chunk_keys()?.len()), (0, 0), "seed {seed}");
        // The size ignores updates of small rows.
        assert!(size.bytes < 4096, "seed {seed}: {}", size.bytes);
    }
    assert!(unread > 0);
    Ok(())
}

#[tokio::test]
async fn other_columns_cost_the_same_beside_any_large_value() -> TestResult {
    let mut costs = Vec::new();
    for bytes in [5000, 2_000_000] {
        let dir = tempfile::tempdir()?;
        let fixture = open(dir.path())?;
        fixture.store.allow_large_values();
        fixture.insert(row(1, bytes)).await?;
        let txn = fixture.begin(Isolation::ReadCommitted);
        let steps = effort::steps();
        let old = fixture.lock(&txn, 1, ColumnMask::NONE).await?.ok_or("the row is missing")?;
        let mut new = old.clone();
        new[1] = Value::Int8(1);
        fixture.codec.apply(fixture.context(&txn), &[Change::Update { old, new }]).await?;
        let steps = effort::steps().wrapping_sub(steps);
        costs.push((steps, txn.export(&fixture.space, false).split_piece(usize::MAX)?.0.len()));
    }
    assert_eq!(costs[0], costs[1]);
    assert!(costs[0].1 < 300, "{costs:?}");
    Ok(())
}

#[tokio::test]
async fn first_large_value_raises_the_format_once_that_is_allowed() -> TestResult {
    let dir = tempfile::tempdir()?;
    let format = || std::fs::read_to_string(dir.path().join("FORMAT"));
    let fixture = open(dir.path())?;
    fixture.insert(row(1, 70_000)).await?;
    fixture.store.allow_large_values();
    fixture.insert(row(2, 4096)).await?;
    assert_eq!((format()?.as_str(), fixture.chunk_keys()?.len()), ("atoll-storage 1\n", 0));
    fixture.insert(row(3, 4097)).await?;
    fixture.store.raise_format()?;
    assert_eq!((format()?.as_str(), fixture.chunk_keys()?.len()), ("atoll-storage 10\n", 1));
    Ok(())
}

#[tokio::test]
async fn unread_value_stays_in_its_row() -> TestResult {
    let _tolerance = atoll_defects::tolerate();
    let dir = tempfile::tempdir()?;
    let fixture = open(dir.path())?;
    fixture.store.allow_large_values();
    fixture.insert(row(1, 5000)).await?;
    let txn = fixture.begin(Isolation::ReadCommitted);
    let old = fixture.lock(&txn, 1, ColumnMask::NONE).await?.ok_or("the row is missing")?;
    let mut moved = old.clone();
    moved[0] = Value::Int8(2);
    let mut copied = old.clone();
    copied[3] = old[2].clone();
    let update = |new: Row| Change::Update { old: old.clone(), new };
    for change in [Change::Insert(moved.clone()), update(moved), update(copied)] {
        let savepoint = txn.savepoint();
        let outcome = fixture.codec.apply(fixture.context(&txn), &[change]).await;
        assert_eq!(outcome.map_err(|error| error.kind()), Err(ErrorKind::Internal));
        txn.rollback_to(savepoint);
    }
    Ok(())
}

#[tokio::test]
async fn copy_of_a_fragment_has_its_values_and_their_size() -> TestResult {
    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
    let source = open(dirs[0].path())?;
    let copy = open(dirs[1].path())?;
    source.store.allow_large_values();
    source.insert(row(1, 70_000)).await?;
    let fragment = source.fragment;
    let ranges = vec![
        CopiedRange { keys: source.row_keys(), rows_of: Some(fragment), values_of: None },
        CopiedRange { keys: large::key_range(fragment), rows_of: None, values_of: Some(fragment) },
    ];
    let export = source.begin(Isolation::ReadCommitted).export_ranges(&source.space, ranges);
    assert!(copy.import(export).await? > 70_000);
    assert_eq!(copy.compare(&copy.view(), &Model::from([(1, row(1, 70_000))])).await?, 1);
    let [original, copied] = [&source, &copy].map(|own| own.store.fragment_size(&own.space, fragment));
    assert_eq!((copied.rows, copied.bytes), (original.rows, original.bytes));
    Ok(())
}

#[tokio::test]
async fn check_finds_missing_and_orphaned_values() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = open(dir.path())?;
    fixture.store.allow_large_values();
    fixture.insert(row(1, 70_000)).await?;
    fixture.insert(row(2, 5000)).await?;
    let txn = fixture.begin(Isolation::ReadCommitted);
    txn.delete(&fixture.space, &fixture.chunk_keys()?[1])?;
    txn.delete(&fixture.space, &fixture.keys(&fixture.row_keys())?[1])?;
    txn.record_size_change(&fixture.space, fixture.fragment, -1, 0);
    txn.commit().await?;

    let view = fixture.view();
    assert_eq!(fixture.damage(&view).await?, [ValueDamage { column: "s".into(), missing: 1, orphaned_bytes: 5000 }]);
    let read = |needed: ColumnMask| {
        let row = fixture.codec.get_in_view(&view, fixture.fragment, &[Value::Int8(1)], needed, ColumnMask::ALL);
        row.map(|row| row.is_some()).map_err(|error| error.kind())
    };
    assert_eq!([ColumnMask::NONE, ColumnMask::ALL].map(read), [Ok(true), Err(ErrorKind::DataCorrupted)]);
    Ok(())
}

#[tokio::test]
async fn purge_of_a_dropped_column_keeps_the_others() -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut fixture = open(dir.path())?;
    fixture.store.allow_large_values();
    let mut row = vec![Value::Int8(1), Value::Int8(0), text(1, 70_000), text(2, 5000)];
    fixture.insert(row.clone()).await?;
    let mut narrow = wide_table();
    narrow.columns.remove(2);
    row.remove(2);
    fixture.define(narrow)?;
    large::purge_column(&fixture.store, &fixture.space, fixture.fragment, ColumnId(3), 0).await?;

    let size = || fixture.store.fragment_size(&fixture.space, fixture.fragment).bytes;
    assert_eq!(fixture.chunk_keys()?.len(), 1);
    assert!((5000..5200).contains(&size()), "{}", size());
    assert!(
        fixture.codec.get_in_view(&fixture.view(), fixture.fragment, &row[..1], ColumnMask::ALL, ColumnMask::ALL)?
            == Some(row)
    );
    fixture.commit([1], None).await?;
    assert_eq!((fixture.chunk_keys()?.len(), size()), (0, 0));
    Ok(())
}
