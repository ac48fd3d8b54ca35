//! Tests for row locks: waiting, deadlocks, timeouts and bulk locks.

use super::{TestResult, WAIT, open};
use atoll_model::ErrorKind;
use atoll_storage::{LockMode, LockWait, Txn, TxnOptions};
use std::sync::Arc;
use std::time::{Duration, Instant};

#[tokio::test]
async fn detects_deadlock_immediately() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    let txns: Vec<Arc<Txn>> = (0..3).map(|_| Arc::new(store.begin(TxnOptions::default()))).collect();
    for (i, txn) in txns.iter().enumerate() {
        txn.lock(0, &[i as u8], LockMode::Exclusive, WAIT).await?;
    }
    let waiters: Vec<_> = (0..2)
        .map(|i: usize| {
            let txn = txns[i].clone();
            tokio::spawn(async move { txn.lock(0, &[i as u8 + 1], LockMode::Exclusive, WAIT).await })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(50)).await;
    let started_at = Instant::now();
    let error =
        txns[2].lock(0, &[0], LockMode::Exclusive, WAIT).await.expect_err("this request should close the wait cycle");
    assert_eq!(error.kind(), ErrorKind::Deadlock);
    assert!(started_at.elapsed() < Duration::from_secs(5));
    txns[2].rollback();
    let mut waiters = waiters.into_iter();
    assert!(waiters.next_back().expect("second").await??);
    txns[1].rollback();
    assert!(waiters.next().expect("first").await??);
    txns[0].rollback();
    assert_eq!(store.locked_keys(), 0);
    Ok(())
}

#[tokio::test]
async fn two_upgrades_are_a_deadlock() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    let a = Arc::new(store.begin(TxnOptions::default()));
    let b = store.begin(TxnOptions::default());
    assert!(a.lock(0, b"k", LockMode::Shared, WAIT).await?);
    assert!(b.lock(0, b"k", LockMode::Shared, WAIT).await?);
    let upgrade = tokio::spawn({
        let a = a.clone();
        async move { a.lock(0, b"k", LockMode::Exclusive, WAIT).await }
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    let error = b.lock(0, b"k", LockMode::Exclusive, WAIT).await.expect_err("deadlock");
    assert_eq!(error.kind(), ErrorKind::Deadlock);
    b.rollback();
    assert!(upgrade.await??);
    Ok(())
}

/// A deposed leader rolls back transactions whose own tasks are still waiting for locks.
#[tokio::test]
async fn rollback_ends_the_waits_of_its_transaction() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    let holder = store.begin(TxnOptions::default());
    let waiter = store.begin(TxnOptions::default());
    assert!(holder.lock(7, b"k", LockMode::Exclusive, WAIT).await?);
    let rollbacks = async {
        assert_eq!(waiter.blocked_by(), [holder.id()]);
        waiter.rollback();
        holder.rollback();
    };
    let (result, ()) = tokio::join!(waiter.lock(7, b"k", LockMode::Exclusive, WAIT), rollbacks);
    assert!(result.is_err());
    assert_eq!(store.locked_keys(), 0);
    Ok(())
}

#[tokio::test]
async fn lock_waits_time_out_or_are_cancelled() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    let a = store.begin(TxnOptions::default());
    let b = store.begin(TxnOptions::default());
    assert!(a.lock(7, b"k", LockMode::Exclusive, WAIT).await?);
    let short_timeout = LockWait::Timeout(Duration::from_millis(30));
    let error = b.lock(7, b"k", LockMode::Shared, short_timeout).await.expect_err("held");
    assert_eq!(error.kind(), ErrorKind::LockTimeout);
    assert!(!b.lock(7, b"k", LockMode::Shared, LockWait::Never).await?);
    assert!(
        b.lock(8, b"k", LockMode::Exclusive, LockWait::Never).await?,
        "the same key in another namespace is a different lock"
    );
    // A cancelled wait leaves no state in the lock table.
    tokio::select! {
        _ = b.lock(7, b"k", LockMode::Exclusive, WAIT) => panic!("the lock should not be granted"),
        () = tokio::time::sleep(Duration::from_millis(20)) => {}
    }
    drop(a);
    assert!(b.lock(7, b"k", LockMode::Exclusive, LockWait::Never).await?);
    drop(b);
    assert_eq!(store.locked_keys(), 0);
    Ok(())
}

async fn lock_key_range(txn: &Txn, from: u8, to: u8, wait: LockWait) -> atoll_model::Result<bool> {
    let keys: Vec<[u8; 1]> = (from..to).map(|key| [key]).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    txn.lock_run(0, &keys, wait).await
}

#[tokio::test]
async fn bulk_locks_behave_like_single_locks() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    let a = Arc::new(store.begin(TxnOptions::default()));
    let b = Arc::new(store.begin(TxnOptions::default()));
    assert!(b.lock(0, &[7], LockMode::Shared, WAIT).await?);
    let load = tokio::spawn({
        let a = a.clone();
        async move { lock_key_range(&a, 0, 10, WAIT).await }
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    // The bulk request waits only for key 7. It already holds its other keys.
    assert!(!load.is_finished());
    assert!(!b.lock(0, &[3], LockMode::Shared, LockWait::Never).await?);
    assert!(b.lock(0, &[10], LockMode::Shared, LockWait::Never).await?);
    assert!(b.lock(1, &[3], LockMode::Shared, LockWait::Never).await?);
    // Waiting for one of those keys now closes a cycle.
    let error = b
        .lock(0, &[4], LockMode::Exclusive, WAIT)
        .await
        .expect_err("should deadlock because transaction `a` waits for key 7");
    assert_eq!(error.kind(), ErrorKind::Deadlock);
    b.rollback();
    assert!(load.await??);
    assert!(
        a.lock(0, &[5], LockMode::Exclusive, LockWait::Never).await?,
        "transaction `a` should already hold this lock"
    );
    assert!(!lock_key_range(&a, 5, 6, LockWait::Never).await? || a.lock(0, &[5], LockMode::Shared, WAIT).await?);
    let c = Arc::new(store.begin(TxnOptions::default()));
    let short_timeout = LockWait::Timeout(Duration::from_millis(30));
    assert_eq!(
        c.lock(0, &[2], LockMode::Shared, short_timeout).await.map_err(|e| e.kind()),
        Err(ErrorKind::LockTimeout)
    );
    let overlapping = tokio::spawn({
        let c = c.clone();
        async move { lock_key_range(&c, 8, 20, WAIT).await }
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(!overlapping.is_finished());
    drop(a);
    assert!(overlapping.await??);
    drop((b, c));
    assert_eq!(store.locked_keys(), 0);
    Ok(())
}

/// Tests both cases: the other transaction holds fewer single-key locks than the bulk request has keys, or more.
#[tokio::test]
async fn bulk_locks_detect_conflicting_single_locks() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    for held in [1, 200] {
        let a = store.begin(TxnOptions::default());
        let b = store.begin(TxnOptions::default());
        for key in 100..100 + held {
            // The same keys in another namespace cause no conflict.
            assert!(b.lock(0, &[(key % 256) as u8], LockMode::Exclusive, LockWait::Never).await?);
            assert!(b.lock(1, &[(key % 256) as u8], LockMode::Exclusive, LockWait::Never).await?);
        }
        assert!(!lock_key_range(&a, 90, 110, LockWait::Never).await?, "{held}");
        assert!(
            !b.lock(0, &[90], LockMode::Shared, LockWait::Never).await?,
            "transaction `a` should hold the keys that did not conflict"
        );
        assert!(lock_key_range(&a, 60, 99, LockWait::Never).await?, "{held}");
        drop(b);
        assert!(lock_key_range(&a, 90, 110, LockWait::Never).await?, "{held}");
    }
    assert_eq!(store.locked_keys(), 0);
    Ok(())
}
