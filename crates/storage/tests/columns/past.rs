//! Tests of scans through segments at past times.

use super::{Fixture, TestResult, full_scan, manual, rows_of};
use atoll_storage::Isolation;

#[tokio::test]
async fn scan_at_a_past_time_uses_only_segments_that_precede_its_changes() -> TestResult {
    let dir = tempfile::tempdir()?;
    let plan = full_scan(&[0, 1, 2]);
    let mut states = Vec::new();
    let fixture = Fixture::built(dir.path(), manual()).await?;
    fixture.store.use_local_clock(true);
    for (ids, n) in [([5, 70], Some(1)), ([5, 6], None), ([6, 7], Some(2))] {
        let rows = rows_of(fixture.scan(&fixture.begin(Isolation::ReadCommitted), &plan, vec![])?)?;
        states.push((fixture.store.now().await?, rows));
        fixture.commit(ids, n).await?;
    }
    for is_rebuilt in [false, true] {
        for (time, rows) in &states {
            let txn = fixture.begin(Isolation::RepeatableRead);
            let before = fixture.segments.counters();
            txn.read_at(*time);
            let view = txn.past_view(&fixture.space, fixture.fragment).ok_or("no time is set")?.open().await?;
            assert_eq!(rows_of(fixture.segments.scan(fixture.replica(), view, &plan, vec![])?)?, *rows);
            assert!(is_rebuilt || fixture.segments.counters().rows_from_store == before.rows_from_store);
            fixture.check()?;
        }
        fixture.commit(0..256, Some(3)).await?;
        fixture.segments.analyze(fixture.replica()).await?;
    }
    Ok(())
}
