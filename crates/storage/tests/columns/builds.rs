//! Tests when segments are built and dropped, and scans that run concurrently with commits.

use crate::{Fixture, TestResult, automatic, file_count, full_scan, manual, rows_of, wait_until};
use atoll_model::{ColumnId, Domain, ErrorKind, Index, IndexId, SqlType, Table, Value};
use atoll_storage::columns::Filter;
use atoll_storage::rows::ScanPlan;
use atoll_storage::{Isolation, StoreOptions};
use std::sync::Arc;

#[tokio::test]
async fn loads_and_scans_cause_builds() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path(), automatic())?;
    fixture.commit(0..130, Some(1)).await?;
    fixture.segments.note_load(fixture.replica(), 130);
    wait_until(|| Ok(fixture.segments.covered_rows(&fixture.space, 1) == 130))?;
    fixture.commit(130..200, Some(2)).await?;
    wait_until(|| Ok(fixture.check()? == 0))
}

#[tokio::test]
async fn large_table_gets_segments_only_after_a_scan() -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut options = manual();
    options.segments.unscanned_bytes = 1000;
    let fixture = Fixture::open(dir.path(), options)?;
    let covered_after_analyze = async || -> TestResult<u64> {
        fixture.segments.analyze(fixture.replica()).await?;
        Ok(fixture.segments.covered_rows(&fixture.space, 1))
    };
    fixture.commit(0..500, Some(1)).await?;
    fixture.segments.note_load(fixture.replica(), 500);
    assert_eq!(covered_after_analyze().await?, 0);
    assert_eq!(fixture.check()?, 500);
    assert_eq!(covered_after_analyze().await?, 500);
    fixture.commit(500..510, Some(1)).await?;
    assert_eq!(covered_after_analyze().await?, 510, "a small addition needs no scan");
    Ok(())
}

#[tokio::test]
async fn requested_build_needs_no_scan_and_keeps_current_segments() -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut options = manual();
    options.segments.unscanned_bytes = 1000;
    let fixture = Fixture::open(dir.path(), options)?;
    fixture.commit(0..256, Some(1)).await?;
    fixture.segments.build_in_background(fixture.replica()).await;
    let built = fixture.segments.list();
    assert_eq!((built.len(), fixture.check()?), (4, 0));
    fixture.segments.build_in_background(fixture.replica()).await;
    assert_eq!(fixture.segments.list(), built);
    Ok(())
}

#[tokio::test]
async fn long_scan_of_an_index_causes_a_build() -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut fixture = Fixture::open(dir.path(), automatic())?;
    let indexes = vec![Index::new(IndexId(1), "t_n_idx", vec![ColumnId(2)])];
    fixture.define(Table { indexes, next_index: 2, ..crate::table() })?;
    fixture.commit(0..130, Some(1)).await?;
    let txn = fixture.begin(Isolation::ReadCommitted);
    let plan = ScanPlan { index: 1, ..full_scan(&[0, 1, 2]) };
    assert_eq!(rows_of(fixture.scan(&txn, &plan, vec![])?)?.len(), 130);
    wait_until(|| Ok(fixture.segments.covered_rows(&fixture.space, 1) == 130))
}

#[tokio::test]
async fn scan_of_indexed_columns_returns_the_values_of_the_rows() -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut fixture = Fixture::open(dir.path(), manual())?;
    let indexes = vec![Index::new(IndexId(1), "t_s_idx", vec![ColumnId(3)])];
    fixture.define(Table { indexes, next_index: 2, ..crate::table() })?;
    fixture.commit(0..100, Some(1)).await?;
    let txn = fixture.begin(Isolation::ReadCommitted);
    fixture.write(&txn, 90..130, Some(2)).await?;
    let plan = ScanPlan { index: 1, ..full_scan(&[2, 0]) };
    let expected = rows_of(fixture.codec.scan(&txn, &fixture.space, 1, &plan)?)?;
    assert_eq!(expected.len(), 130);
    assert_eq!(rows_of(fixture.scan(&txn, &plan, vec![])?)?, expected);
    Ok(())
}

#[tokio::test]
async fn only_outdated_segments_and_their_small_neighbors_are_rebuilt() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::built(dir.path(), manual()).await?;
    let before = fixture.segments.list();
    fixture.commit([0, 70, 71, 72, 73], Some(1)).await?;
    assert_eq!(fixture.check()?, 0, "changed rows are patched");
    for appended in [256..260, 260..270] {
        fixture.commit(appended, Some(1)).await?;
        fixture.segments.analyze(fixture.replica()).await?;
    }
    let after = fixture.segments.list();
    assert_eq!(after.iter().map(|segment| segment.rows).collect::<Vec<_>>(), [64, 64, 64, 64, 14]);
    assert_eq!(before.iter().zip(&after).map(|(a, b)| a.id == b.id).collect::<Vec<_>>(), [true, false, true, true]);
    assert_eq!((fixture.check()?, file_count(dir.path())?), (0, 5));
    Ok(())
}

#[tokio::test]
async fn scans_of_some_columns_see_each_change_of_a_row() -> TestResult {
    for text_id in [3, 67] {
        let dir = tempfile::tempdir()?;
        let mut fixture = Fixture::open(dir.path(), manual())?;
        let mut table = crate::table();
        (table.columns[2].id, table.next_column) = (ColumnId(text_id), text_id + 1);
        fixture.define(table)?;
        fixture.commit(0..256, Some(100)).await?;
        fixture.segments.analyze(fixture.replica()).await?;
        // With 100, no cell changes. With 103, the text of row 2 stays NULL.
        for n in [Some(100), Some(103), Some(101), None, Some(100)] {
            fixture.commit([2, 3], n).await?;
            let txn = fixture.begin(Isolation::ReadCommitted);
            for columns in [&[][..], &[0], &[2], &[0, 1]] {
                let plan = full_scan(columns);
                let expected = rows_of(fixture.codec.scan(&txn, &fixture.space, fixture.fragment, &plan)?)?;
                assert_eq!(rows_of(fixture.scan(&txn, &plan, vec![])?)?, expected, "{columns:?} after {n:?}");
            }
            assert_eq!(fixture.check()?, 0, "changed rows are patched");
        }
    }
    Ok(())
}

#[tokio::test]
async fn heavy_writes_and_purges_drop_segments_under_a_running_scan() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::built(dir.path(), manual()).await?;
    fixture.commit(0..40, Some(1)).await?;
    assert_eq!(fixture.check()?, 64);
    wait_until(|| Ok(file_count(dir.path())? == 3))?;
    let scan = fixture.scan(&fixture.begin(Isolation::ReadCommitted), &full_scan(&[0]), vec![])?;
    fixture.store.purge(&fixture.space, &1_u32.to_be_bytes(), 0).await?;
    assert_eq!(rows_of(scan)?.len(), 256);
    wait_until(|| Ok(file_count(dir.path())? == 0))
}

#[tokio::test]
async fn builds_leave_the_disk_reserve_free() -> TestResult {
    let dir = tempfile::tempdir()?;
    Fixture::open(dir.path(), manual())?.commit(0..10, Some(1)).await?;
    let fixture = Fixture::open(dir.path(), StoreOptions { disk_reserve: u64::MAX, ..manual() })?;
    let result = fixture.segments.analyze(fixture.replica()).await;
    assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::DiskFull));
    assert_eq!(fixture.check()?, 10);
    Ok(())
}

#[tokio::test]
async fn serializable_scans_read_the_blocks_that_they_skip() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::built(dir.path(), manual()).await?;
    let a = fixture.begin(Isolation::Serializable);
    let b = fixture.begin(Isolation::Serializable);
    for (txn, id) in [(&a, 10), (&b, 20)] {
        let filters = Vec::from_iter(Filter::domain(1, &SqlType::Int8, &Domain::Values(vec![Value::Int8(7)])));
        assert!(rows_of(fixture.scan(txn, &full_scan(&[0]), filters)?)?.is_empty());
        fixture.write(txn, [id], Some(7)).await?;
    }
    a.commit().await?;
    assert_eq!(b.commit().await.map_err(|error| error.kind()), Err(ErrorKind::SerializationFailure));
    Ok(())
}

/// Fails if a write is published before it is logged, or if a build misses a write.
#[tokio::test]
async fn scans_are_correct_during_commits_and_builds() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Arc::new(Fixture::built(dir.path(), automatic()).await?);
    let reader =
        |fixture: Arc<Fixture>| std::thread::spawn(move || (0..250).try_for_each(|_| fixture.check().map(drop)));
    let readers = [reader(fixture.clone()), reader(fixture.clone())];
    let mut n = 0;
    while !readers.iter().all(|reader| reader.is_finished()) && n < 2000 {
        // Few keys change in each segment, so that the segments become stale but are not dropped.
        fixture.commit([n * 56 % 256], (n % 5 > 0).then_some(n)).await?;
        n += 1;
    }
    for reader in readers {
        reader.join().map_err(|_| "a scan differed from the rows")??;
    }
    assert_eq!(fixture.segments.counters().damaged, 0);
    Ok(())
}
