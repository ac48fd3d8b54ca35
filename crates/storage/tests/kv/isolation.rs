//! Tests for the anomalies that each isolation level prevents or allows.

use super::{TestResult, WAIT, full_scan_plan, open, options, parse, put, read_number, write_context};
use atoll_model::ErrorKind;
use atoll_storage::{Isolation, LockMode, Store, TxnOptions};
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn transfers_preserve_the_sum_in_every_snapshot() -> TestResult {
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable] {
        let dir = tempfile::tempdir()?;
        let store = Arc::new(Store::open(dir.path(), options())?);
        let sites = [store.space("north")?, store.space("south")?];
        const ACCOUNTS: u64 = 8;
        for site in &sites {
            for account in 0..ACCOUNTS {
                put(&store, site, &account.to_be_bytes(), 100).await?;
            }
        }
        let deadline = Instant::now() + Duration::from_millis(700);
        let mut tasks = Vec::new();
        for client in 0..6u64 {
            let store = store.clone();
            let sites = sites.clone();
            tasks.push(tokio::spawn(async move {
                let mut committed = 0;
                let mut random = client + 1;
                while Instant::now() < deadline {
                    let mut next = |bound: u64| {
                        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                        (random >> 33) % bound
                    };
                    let from = (next(2), next(ACCOUNTS));
                    let to = (next(2), next(ACCOUNTS));
                    if from == to {
                        continue;
                    }
                    let txn = store.begin(write_context(isolation));
                    let step = async {
                        for (account, change) in [(from, -1), (to, 1)] {
                            let site = &sites[account.0 as usize];
                            let key = account.1.to_be_bytes();
                            txn.begin_statement();
                            txn.lock(account.0, &key, LockMode::Exclusive, WAIT).await?;
                            txn.changed(site, &key)?;
                            let balance = txn.latest(site, &key)?.map_or(0, |v| parse(v.payload()));
                            txn.put(site, &key, &(balance + change).to_le_bytes())?;
                        }
                        txn.commit().await
                    };
                    match step.await {
                        Ok(_) => committed += 1,
                        Err(e) if matches!(e.kind(), ErrorKind::SerializationFailure | ErrorKind::Deadlock) => {}
                        Err(e) => panic!("{e}"),
                    }
                }
                committed
            }));
        }
        let mut snapshots = 0;
        while Instant::now() < deadline {
            let txn = store.begin(TxnOptions { read_only: true, ..write_context(isolation) });
            let sum: i64 = sites.iter().flat_map(|s| full_scan_plan(&txn, s, false)).map(|(_, v)| parse(&v)).sum();
            assert_eq!(sum, 1600, "{isolation:?}");
            snapshots += 1;
            tokio::task::yield_now().await;
        }
        let mut committed = 0;
        for task in tasks {
            committed += task.await?;
        }
        assert!(committed > 10 && snapshots > 10, "{isolation:?}: {committed} commits, {snapshots} snapshots");
        assert_eq!(store.locked_keys(), 0);
    }
    Ok(())
}

#[tokio::test]
async fn lost_update_per_level() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    put(&store, &space, b"k", 10).await?;
    for isolation in [Isolation::RepeatableRead, Isolation::Serializable] {
        let a = store.begin(write_context(isolation));
        let b = store.begin(write_context(isolation));
        assert_eq!(read_number(&a, &space, b"k")?, read_number(&b, &space, b"k")?);
        a.lock(0, b"k", LockMode::Exclusive, WAIT).await?;
        assert!(!a.changed(&space, b"k")?);
        a.put(&space, b"k", &11i64.to_le_bytes())?;
        a.commit().await?;
        b.lock(0, b"k", LockMode::Exclusive, WAIT).await?;
        let error = b.changed(&space, b"k").expect_err("first updater wins");
        assert_eq!(error.kind(), ErrorKind::SerializationFailure);
    }
    // Under `ReadCommitted`, the second transaction detects the change and reads the latest version.
    let a = store.begin(TxnOptions::default());
    let b = store.begin(TxnOptions::default());
    a.lock(0, b"k", LockMode::Exclusive, WAIT).await?;
    a.put(&space, b"k", &20i64.to_le_bytes())?;
    a.commit().await?;
    b.lock(0, b"k", LockMode::Exclusive, WAIT).await?;
    assert!(b.changed(&space, b"k")?);
    assert_eq!(b.latest(&space, b"k")?.map(|v| parse(v.payload())), Some(20));
    assert_eq!(read_number(&b, &space, b"k")?, 11);
    b.begin_statement();
    assert_eq!(read_number(&b, &space, b"k")?, 20);
    // A deletion also counts as a change.
    let a = store.begin(TxnOptions::default());
    let b = store.begin(write_context(Isolation::RepeatableRead));
    a.delete(&space, b"k")?;
    a.commit().await?;
    assert!(b.changed(&space, b"k").is_err());
    Ok(())
}

/// Two doctors are on call, and each goes off call if the other is still on. Only `Serializable` prevents both from
/// leaving.
#[tokio::test]
async fn write_skew_per_level() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    for (isolation, should_fail) in [(Isolation::RepeatableRead, false), (Isolation::Serializable, true)] {
        for by_range in [false, true] {
            put(&store, &space, b"alice", 1).await?;
            put(&store, &space, b"bob", 1).await?;
            let a = store.begin(write_context(isolation));
            let b = store.begin(write_context(isolation));
            for (txn, doctor) in [(&a, b"alice".as_slice()), (&b, b"bob")] {
                let on_call: i64 = if by_range {
                    full_scan_plan(txn, &space, false).iter().map(|(_, v)| parse(v)).sum()
                } else {
                    read_number(txn, &space, b"alice")? + read_number(txn, &space, b"bob")?
                };
                assert_eq!(on_call, 2);
                txn.lock(0, doctor, LockMode::Exclusive, WAIT).await?;
                txn.put(&space, doctor, &0i64.to_le_bytes())?;
            }
            a.commit().await?;
            let second = b.commit().await.map_err(|e| e.kind());
            assert_eq!(second.is_err(), should_fail, "{isolation:?} {by_range} {second:?}");
            assert!(second.is_ok() || second == Err(ErrorKind::SerializationFailure));
        }
    }
    Ok(())
}

/// Two transactions each count an empty range and then insert into it.
#[tokio::test]
async fn serializable_prevents_phantoms() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let a = store.begin(write_context(Isolation::Serializable));
    let b = store.begin(write_context(Isolation::Serializable));
    for txn in [&a, &b] {
        assert_eq!(txn.scan(&space, Bound::Included(b"m"), Bound::Excluded(b"n"), false).count(), 0);
    }
    a.put(&space, b"m1", b"x")?;
    b.put(&space, b"m2", b"x")?;
    a.commit().await?;
    assert_eq!(b.commit().await.map_err(|e| e.kind()), Err(ErrorKind::SerializationFailure));
    // Transactions on disjoint ranges do not conflict.
    let a = store.begin(write_context(Isolation::Serializable));
    let b = store.begin(write_context(Isolation::Serializable));
    assert_eq!(a.scan(&space, Bound::Included(b"p"), Bound::Excluded(b"q"), false).count(), 0);
    assert_eq!(b.scan(&space, Bound::Included(b"r"), Bound::Excluded(b"s"), false).count(), 0);
    a.put(&space, b"p1", b"x")?;
    b.put(&space, b"r1", b"x")?;
    a.commit().await?;
    b.commit().await?;
    Ok(())
}

/// Runs serializable transactions that each read one register and write the other. In any serial order of `x := y + 1`
/// and `y := x + 1`, the registers never become equal.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn serializable_histories_are_serial() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let store = Arc::new(store);
    put(&store, &space, b"y", 1).await?;
    let mut tasks = Vec::new();
    for client in 0..4 {
        let store = store.clone();
        let space = space.clone();
        tasks.push(tokio::spawn(async move {
            let (from, to) = if client % 2 == 0 { (b"x", b"y") } else { (b"y", b"x") };
            let mut commits = 0;
            for _ in 0..150 {
                let txn = store.begin(write_context(Isolation::Serializable));
                let other = read_number(&txn, &space, from)?;
                txn.lock(0, to, LockMode::Exclusive, WAIT).await?;
                txn.put(&space, to, &(other + 1).to_le_bytes())?;
                commits += u32::from(txn.commit().await.is_ok());
            }
            Ok::<u32, atoll_model::Error>(commits)
        }));
    }
    let mut commits = 0;
    for task in tasks {
        commits += task.await??;
    }
    assert!(commits > 50, "{commits}");
    let txn = store.begin(TxnOptions::default());
    assert_eq!((read_number(&txn, &space, b"x")? - read_number(&txn, &space, b"y")?).abs(), 1);
    Ok(())
}
