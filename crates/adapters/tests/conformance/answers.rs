//! Checks of query results: large, concurrent and abandoned ones, and their interaction with writes.

use crate::fixture::{Fixture, TestResult, begin, failure, full_scan, insert, key, lock, rows as scanned, set};
use crate::queries::{column_ref, compare, executes_queries, int, query_rows, select_all, values};
use crate::reads::{LARGE_ROW_COUNT, check_later_writes_are_invisible, create_large_table};
use atoll_model::{Error, ErrorKind, Result, Value};
use atoll_ports::query::{Comparison, SiteQuery, Source, SourceJoin};
use atoll_ports::site::{Isolation, Replica};
use futures::{StreamExt as _, TryStreamExt as _};
use std::time::Duration;

pub async fn no_columns(world: &Fixture) -> TestResult {
    if !executes_queries(world) {
        return Ok(());
    }
    let at = world.accounts(7).await?;
    let some = SiteQuery {
        filter: vec![compare(Comparison::Greater, column_ref(&at, 0), int(2))],
        outputs: vec![],
        batch_size: 2,
        ..select_all(&at)
    };
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable] {
        let branch = world.begin(isolation).await?;
        for (query, want) in [(some.clone(), 5), (SiteQuery { limit: Some(3), ..some.clone() }, 3)] {
            let batches: Vec<_> = branch.query(query)?.try_collect().await?;
            assert!(batches.iter().all(|b| b.num_rows() <= 2 && b.num_columns() == 0));
            assert_eq!(batches.iter().map(|b| b.num_rows()).sum::<usize>(), want);
        }
    }
    Ok(())
}

fn large_query(at: &Replica) -> SiteQuery {
    let filter = vec![compare(Comparison::GreaterOrEqual, column_ref(at, 0), int(0))];
    SiteQuery { filter, batch_size: 1000, ..select_all(at) }
}

/// Checks that large results can be consumed concurrently with each other and with scans.
pub async fn concurrent_results(world: &Fixture) -> TestResult {
    if !executes_queries(world) {
        return Ok(());
    }
    let at = create_large_table(world).await?;
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable] {
        let branch = world.begin(isolation).await?;
        let mut first = branch.query(large_query(&at))?;
        let mut got = first.next().await.ok_or("rows")??.num_rows();
        let second = query_rows(&*branch, large_query(&at)).await?;
        let third = scanned(&*branch, &at, full_scan(&at)).await?;
        assert_eq!((second.len(), third.len()), (LARGE_ROW_COUNT as usize, LARGE_ROW_COUNT as usize));
        // An abandoned result must not block other operations.
        for _ in 0..5 {
            let mut abandoned = branch.query(large_query(&at))?;
            abandoned.next().await.ok_or("rows")??;
        }
        assert_eq!(branch.get(&at, &key(7)).await?.map(|row| row[0].clone()), Some(Value::Int4(7)));
        while let Some(batch) = first.next().await {
            got += batch?.num_rows();
        }
        assert_eq!(got, LARGE_ROW_COUNT as usize);
    }
    Ok(())
}

/// Checks that dropping the result of a practically endless query cancels it.
pub async fn abandoned_result_is_cancelled(world: &Fixture) -> TestResult {
    if !executes_queries(world) {
        return Ok(());
    }
    let at = create_large_table(world).await?;
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead] {
        let branch = world.begin(isolation).await?;
        let mut pairs = large_query(&at);
        pairs.sources.push(Source { replica: at.clone(), beside: vec![], join: SourceJoin::Inner(vec![]) });
        let mut abandoned = branch.query(pairs)?;
        abandoned.next().await.ok_or("rows")??;
        drop(abandoned);
        let next = tokio::time::timeout(Duration::from_secs(30), branch.get(&at, &key(7))).await??;
        assert_eq!(next.map(|row| row[0].clone()), Some(Value::Int4(7)));
        assert_eq!(query_rows(&*branch, large_query(&at)).await?.len(), LARGE_ROW_COUNT as usize);
        branch.apply(&at, vec![insert(3 * LARGE_ROW_COUNT, &format!("{isolation:?}"), 0)]).await?;
        branch.rollback();
    }
    Ok(())
}

/// Checks that a query sees the writes made before it started, but not later ones.
pub async fn later_writes(world: &Fixture) -> TestResult {
    if !executes_queries(world) {
        return Ok(());
    }
    let at = create_large_table(world).await?;
    let levels = [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable];
    check_later_writes_are_invisible(world, &at, &levels, |branch| branch.query(large_query(&at))).await
}

/// Checks that locking reports a row as changed if another transaction updated it after a query returned it.
pub async fn lock_detects_change_after_query(world: &Fixture) -> TestResult {
    if !executes_queries(world) {
        return Ok(());
    }
    for written in [false, true] {
        let at = world.accounts(5).await?;
        let branch = world.begin(Isolation::ReadCommitted).await?;
        if written {
            branch.apply(&at, vec![insert(50, "own", 1)]).await?;
            branch.begin_statement();
        }
        let filter = vec![compare(Comparison::Less, column_ref(&at, 0), int(4))];
        let query = SiteQuery { filter, ..values(&at, vec![column_ref(&at, 0)]) };
        assert_eq!(query_rows(&*branch, query).await?.len(), 3);
        let other = begin(world.first_site(), Isolation::ReadCommitted).await?;
        set(&*other, &at, 2, 7).await?;
        other.commit().await?;
        let locked = lock(&*branch, &at, 2).await?;
        assert!(locked.changed, "written: {written}");
        assert_eq!(locked.row.map(|row| row[2].clone()), Some(Value::Int8(7)));
        assert!(!lock(&*branch, &at, 1).await?.changed, "written: {written}");
    }
    // Under `RepeatableRead`, locking the changed row fails.
    let at = world.accounts(5).await?;
    let branch = world.begin(Isolation::RepeatableRead).await?;
    assert_eq!(query_rows(&*branch, select_all(&at)).await?.len(), 5);
    let other = begin(world.first_site(), Isolation::ReadCommitted).await?;
    set(&*other, &at, 2, 7).await?;
    other.commit().await?;
    assert_eq!(query_rows(&*branch, select_all(&at)).await?[1][2], Value::Int8(100));
    let outcome: Result<_, Error> = lock(&*branch, &at, 2).await;
    assert_eq!(failure(outcome), Some(ErrorKind::SerializationFailure));
    Ok(())
}
