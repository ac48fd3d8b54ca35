//! Mixes writes, loads, savepoints, prepares, DDL, builds, old snapshots and reopening at random. Every scan must equal
//! the row scan, in order. `ATOLL_SEGMENT_SEEDS` sets the number of runs.

use crate::{Fixture, TestResult, automatic, full_scan, manual, rows_of, table};
use atoll_model::{Column, ColumnId, Domain, SqlType, Table, Value};
use atoll_storage::columns::Filter;
use atoll_storage::rows::ScanPlan;
use atoll_storage::{Isolation, StoreOptions, Txn};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::ops::Bound;

const KEYS: i64 = 300;
const VALUES: i64 = 50;

fn random_bound(random: &mut SmallRng) -> Bound<Vec<Value>> {
    let key = vec![Value::Int8(random.random_range(0..KEYS))];
    match random.random_range(0..8) {
        0 => Bound::Included(key),
        1 => Bound::Excluded(key),
        _ => Bound::Unbounded,
    }
}

/// Checks a scan with random columns, bounds, filter and partitions.
fn check(fixture: &Fixture, txn: &Txn, random: &mut SmallRng) -> TestResult {
    let all: Vec<usize> = (0..fixture.codec.table().columns.len()).collect();
    let mut plan = ScanPlan { lower: random_bound(random), upper: random_bound(random), ..full_scan(&all) };
    plan.reverse = random.random_bool(0.05);
    let mut expected = rows_of(fixture.codec.scan(txn, &fixture.space, fixture.fragment, &plan)?)?;
    let mut filters = Vec::new();
    if random.random_bool(0.5) {
        let least = random.random_range(0..VALUES);
        let domain = Domain::Range(Bound::Included(Value::Int8(least)), Bound::Unbounded);
        filters.extend(Filter::domain(1, &SqlType::Int8, &domain));
        expected.retain(|row| row[1].as_i64() >= Some(least));
    }
    plan.columns = all.into_iter().rev().filter(|_| random.random_bool(0.6)).collect();
    plan.batch_size = if random.random_bool(0.2) { 3 } else { 8192 };
    for row in &mut expected {
        *row = plan.columns.iter().map(|position| row[*position].clone()).collect();
    }
    let keys = fixture.segments.split_keys(fixture.replica(), &plan, random.random_range(1..5))?;
    let lowers = [plan.lower.clone()].into_iter().chain(keys.iter().cloned().map(Bound::Included));
    let uppers = keys.iter().cloned().map(Bound::Excluded).chain([plan.upper.clone()]);
    let mut actual = Vec::new();
    for (lower, upper) in lowers.zip(uppers) {
        let part = ScanPlan { lower, upper, ..plan.clone() };
        actual.extend(rows_of(fixture.scan(txn, &part, filters.clone())?)?);
    }
    assert_eq!(actual, expected, "{plan:?} with {filters:?}, split at {keys:?}");
    Ok(())
}

async fn write(fixture: &Fixture, txn: &Txn, random: &mut SmallRng) -> TestResult {
    let count = if random.random_bool(0.1) { random.random_range(1..80) } else { random.random_range(1..3) };
    let ids = (random.random_range(0..KEYS)..KEYS).step_by(random.random_range(1..20)).take(count);
    fixture.write(txn, ids, random.random_bool(0.7).then_some(random.random_range(0..VALUES))).await?;
    check(fixture, txn, random)
}

/// Inserts keys that do not exist, which bypasses the journal if there are enough of them.
async fn load(fixture: &Fixture, txn: &Txn, random: &mut SmallRng) -> TestResult {
    let existing = rows_of(fixture.codec.scan(txn, &fixture.space, fixture.fragment, &full_scan(&[0]))?)?;
    let ids = (0..KEYS).filter(|id| !existing.contains(&vec![Value::Int8(*id)])).step_by(2);
    fixture.write(txn, ids, Some(random.random_range(0..VALUES))).await?;
    check(fixture, txn, random)
}

/// Adds a column, and sometimes drops the one that was added before.
fn altered(mut table: Table, random: &mut SmallRng) -> Table {
    let (ty, missing) = match random.random_range(0..4) {
        0 => (SqlType::Int8, Value::Int8(random.random_range(0..VALUES))),
        1 => (SqlType::Text, Value::Text("default".into())),
        2 => (SqlType::Int8, Value::Null),
        _ => (SqlType::Text, Value::Null),
    };
    table.columns.truncate(random.random_range(3..6));
    let name = format!("c{}", table.next_column);
    table.columns.push(Column { missing, ..Column::new(ColumnId(table.next_column), name.as_str(), ty) });
    table.next_column += 1;
    table
}

/// Runs one transaction. `committed` is the committed definition of the table.
async fn transaction(fixture: &mut Fixture, committed: &mut Table, random: &mut SmallRng) -> TestResult {
    let txn = fixture.begin(Isolation::ReadCommitted);
    let commits = random.random_bool(0.7);
    if random.random_bool(if commits { 0.03 } else { 0.5 }) {
        fixture.define(altered(committed.clone(), random))?;
    }
    for _ in 0..random.random_range(1..4) {
        match random.random_range(0..20) {
            0 => load(fixture, &txn, random).await?,
            1 | 2 => fixture.segments.analyze(fixture.replica()).await?,
            3..6 => {
                let savepoint = txn.savepoint();
                write(fixture, &txn, random).await?;
                txn.rollback_to(savepoint);
            }
            _ => write(fixture, &txn, random).await?,
        }
    }
    if random.random_bool(0.1) {
        txn.prepare("prepared").await?;
        fixture.segments.analyze(fixture.replica()).await?;
        check(fixture, &fixture.begin(Isolation::ReadCommitted), random)?;
        fixture.store.finish("prepared", commits, 0).await?;
    } else if commits {
        txn.commit().await?;
    }
    if commits {
        *committed = Table::clone(fixture.codec.table());
    }
    fixture.define(committed.clone())
}

async fn run(seed: u64) -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut random = SmallRng::seed_from_u64(seed);
    let mut committed = table();
    let mut options = StoreOptions { bulk_keys: 10, ..if seed.is_multiple_of(2) { manual() } else { automatic() } };
    if seed % 3 == 2 {
        options.segments.log_bytes = 1000;
    }
    let mut rows_from_segments = 0;
    for _ in 0..3 {
        let mut fixture = Fixture::open(dir.path(), options.clone())?;
        fixture.define(committed.clone())?;
        let mut snapshots: Vec<Txn> = Vec::new();
        for _ in 0..50 {
            fixture.fragment = random.random_range(1..3);
            transaction(&mut fixture, &mut committed, &mut random).await?;
            snapshots.retain(|_| random.random_bool(0.8));
            snapshots.insert(random.random_range(0..=snapshots.len()), fixture.begin(Isolation::RepeatableRead));
            snapshots.iter().try_for_each(|txn| check(&fixture, txn, &mut random))?;
        }
        assert_eq!(fixture.segments.verify(fixture.replica(), &fixture.begin(Isolation::ReadCommitted))?, 0);
        let counters = fixture.segments.counters();
        assert_eq!(counters.damaged, 0);
        rows_from_segments += counters.rows_from_segments;
    }
    assert!(rows_from_segments > 0, "the scans must use segments");
    Ok(())
}

#[tokio::test]
async fn segment_scans_match_row_scans() -> TestResult {
    for seed in 0..std::env::var("ATOLL_SEGMENT_SEEDS").map_or(Ok(3), |seeds| seeds.parse())? {
        println!("seed {seed}");
        run(seed).await?;
    }
    Ok(())
}
