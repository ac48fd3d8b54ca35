//! Checks of query results: large, concurrent and abandoned ones, and their interaction with writes.

use crate::fixture::{
    Fixture, TestResult, begin, error_kind_of, full_scan, insert, key, lock, rows as scanned, set_balance,
};
use crate::queries::{column_ref, compare, executes_queries, int, query_rows, select_all, select_exprs};
use crate::reads::{LARGE_ROW_COUNT, check_later_writes_are_invisible, create_large_table};
use atoll_model::{Error, ErrorKind, Result, Value};
use atoll_ports::query::{Comparison, SiteQuery, Source, SourceJoin};
use atoll_ports::site::{Isolation, Replica};
use futures::{StreamExt as _, TryStreamExt as _};
use std::time::Duration;

pub async fn no_columns(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let replica = fixture.accounts(7).await?;
    let base_query = SiteQuery {
        filter: vec![compare(Comparison::Greater, column_ref(&replica, 0), int(2))],
        outputs: vec![],
        batch_size: 2,
        ..select_all(&replica)
    };
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable] {
        let branch = fixture.begin(isolation).await?;
        for (query, expected_rows) in [(base_query.clone(), 5), (SiteQuery { limit: Some(3), ..base_query.clone() }, 3)]
        {
            let batches: Vec<_> = branch.query(query)?.try_collect().await?;
            assert!(batches.iter().all(|b| b.num_rows() <= 2 && b.num_columns() == 0));
            assert_eq!(batches.iter().map(|b| b.num_rows()).sum::<usize>(), expected_rows);
        }
    }
    Ok(())
}

fn large_query(replica: &Replica) -> SiteQuery {
    let filter = vec![compare(Comparison::GreaterOrEqual, column_ref(replica, 0), int(0))];
    SiteQuery { filter, batch_size: 1000, ..select_all(replica) }
}

/// Checks that large results can be consumed concurrently with each other and with scans.
pub async fn concurrent_results(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let replica = create_large_table(fixture).await?;
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable] {
        let branch = fixture.begin(isolation).await?;
        let mut first = branch.query(large_query(&replica))?;
        let mut row_count = first.next().await.ok_or("rows")??.num_rows();
        let second = query_rows(&*branch, large_query(&replica)).await?;
        let third = scanned(&*branch, &replica, full_scan(&replica)).await?;
        assert_eq!((second.len(), third.len()), (LARGE_ROW_COUNT as usize, LARGE_ROW_COUNT as usize));
        // An abandoned result must not block other operations.
        for _ in 0..5 {
            let mut abandoned = branch.query(large_query(&replica))?;
            abandoned.next().await.ok_or("rows")??;
        }
        assert_eq!(branch.get(&replica, &key(7)).await?.map(|row| row[0].clone()), Some(Value::Int4(7)));
        while let Some(batch) = first.next().await {
            row_count += batch?.num_rows();
        }
        assert_eq!(row_count, LARGE_ROW_COUNT as usize);
    }
    Ok(())
}

/// Checks that dropping the result of a practically endless query cancels it.
pub async fn abandoned_result_is_cancelled(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let replica = create_large_table(fixture).await?;
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead] {
        let branch = fixture.begin(isolation).await?;
        let mut cross_join = large_query(&replica);
        cross_join.sources.push(Source {
            replica: replica.clone(),
            extra_fragments: vec![],
            join: SourceJoin::Inner(vec![]),
        });
        let mut abandoned = branch.query(cross_join)?;
        abandoned.next().await.ok_or("rows")??;
        drop(abandoned);
        let next = tokio::time::timeout(Duration::from_secs(30), branch.get(&replica, &key(7))).await??;
        assert_eq!(next.map(|row| row[0].clone()), Some(Value::Int4(7)));
        assert_eq!(query_rows(&*branch, large_query(&replica)).await?.len(), LARGE_ROW_COUNT as usize);
        branch.apply(&replica, vec![insert(3 * LARGE_ROW_COUNT, &format!("{isolation:?}"), 0)]).await?;
        branch.rollback();
    }
    Ok(())
}

/// Checks that a query sees the writes made before it started, but not later ones.
pub async fn later_writes(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    let replica = create_large_table(fixture).await?;
    let levels = [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable];
    check_later_writes_are_invisible(fixture, &replica, &levels, |branch| branch.query(large_query(&replica))).await
}

/// Checks that locking reports a row as changed if another transaction updated it after a query returned it.
pub async fn lock_detects_change_after_query(fixture: &Fixture) -> TestResult {
    if !executes_queries(fixture) {
        return Ok(());
    }
    for has_own_write in [false, true] {
        let replica = fixture.accounts(5).await?;
        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        if has_own_write {
            branch.apply(&replica, vec![insert(50, "own", 1)]).await?;
            branch.begin_statement();
        }
        let filter = vec![compare(Comparison::Less, column_ref(&replica, 0), int(4))];
        let query = SiteQuery { filter, ..select_exprs(&replica, vec![column_ref(&replica, 0)]) };
        assert_eq!(query_rows(&*branch, query).await?.len(), 3);
        let other = begin(fixture.first_site(), Isolation::ReadCommitted).await?;
        set_balance(&*other, &replica, 2, 7).await?;
        other.commit().await?;
        let locked = lock(&*branch, &replica, 2).await?;
        assert!(locked.changed, "written: {has_own_write}");
        assert_eq!(locked.row.map(|row| row[2].clone()), Some(Value::Int8(7)));
        assert!(!lock(&*branch, &replica, 1).await?.changed, "written: {has_own_write}");
    }
    // Under `RepeatableRead`, locking the changed row fails.
    let replica = fixture.accounts(5).await?;
    let branch = fixture.begin(Isolation::RepeatableRead).await?;
    assert_eq!(query_rows(&*branch, select_all(&replica)).await?.len(), 5);
    let other = begin(fixture.first_site(), Isolation::ReadCommitted).await?;
    set_balance(&*other, &replica, 2, 7).await?;
    other.commit().await?;
    assert_eq!(query_rows(&*branch, select_all(&replica)).await?[1][2], Value::Int8(100));
    let outcome: Result<_, Error> = lock(&*branch, &replica, 2).await;
    assert_eq!(error_kind_of(outcome), Some(ErrorKind::SerializationFailure));
    Ok(())
}
