//! Tests for epoch fencing. Each new cluster coordinator begins a new epoch, after which a former coordinator can no
//! longer change the store.

use super::{TestResult, WAIT, open, read_number};
use atoll_model::{ErrorKind, Outcome, Result};
use atoll_storage::{LockMode, LockWait, Space, Store, Txn, TxnOptions};
use std::sync::Arc;

fn begin(store: &Store, epoch: u64) -> Txn {
    store.begin(TxnOptions { epoch, ..TxnOptions::default() })
}

async fn put(store: &Store, space: &Arc<Space>, value: i64, epoch: u64) -> Result<u64> {
    let txn = begin(store, epoch);
    txn.put(space, b"k", &value.to_le_bytes())?;
    txn.commit().await
}

/// Returns true if the operation failed with the expected fencing error.
fn is_fenced<T>(outcome: Result<T>) -> bool {
    outcome.is_err_and(|error| {
        let kind = error.kind();
        let outcome = error.outcome();
        kind == ErrorKind::CoordinatorChanged && outcome == Outcome::Determinate && error.hint_text().is_some()
    })
}

#[tokio::test]
async fn rejects_changes_from_older_epochs() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (mut store, mut space) = open(dir.path())?;
    put(&store, &space, 1, 0).await?;
    store.admit(3).await?;
    put(&store, &space, 2, 3).await?;
    let txn = begin(&store, 3);
    txn.put(&space, b"other", b"")?;
    txn.prepare("t").await?;
    drop(txn);
    store.admit(3).await?;
    store.admit(5).await?;
    for reopened in [false, true] {
        if reopened {
            drop((space, store));
            (store, space) = open(dir.path())?;
        }
        // Local transactions (epoch 0) are never fenced.
        put(&store, &space, 2, 0).await?;
        for epoch in [1, 3, 4] {
            assert!(is_fenced(put(&store, &space, 9, epoch).await));
            let txn = begin(&store, epoch);
            txn.put(&space, b"k", b"")?;
            assert!(is_fenced(txn.prepare("late").await));
            assert!(
                is_fenced(store.finish("t", true, epoch).await) && is_fenced(store.finish("t", false, epoch).await)
            );
            assert!(is_fenced(store.admit(epoch).await));
        }
        assert_eq!(read_number(&begin(&store, 5), &space, b"k")?, 2);
        assert_eq!(store.prepared().len(), 1);
    }
    assert!(store.finish("t", true, 5).await?);
    put(&store, &space, 3, 5).await?;
    // A commit with a newer epoch advances the store to that epoch.
    put(&store, &space, 4, 6).await?;
    assert!(is_fenced(put(&store, &space, 9, 5).await));
    Ok(())
}

#[tokio::test]
async fn releases_locks_of_older_epochs() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let prepared = begin(&store, 1);
    prepared.lock(0, b"prepared", LockMode::Exclusive, WAIT).await?;
    prepared.lock_run(0, &[b"prepared run"], WAIT).await?;
    prepared.prepare("t").await?;
    let old_holder = begin(&store, 1);
    for mode in [LockMode::Shared, LockMode::Exclusive] {
        old_holder.lock(0, b"k", mode, WAIT).await?;
    }
    old_holder.lock_run(0, &[b"run a", b"run b"], WAIT).await?;
    old_holder.put(&space, b"k", b"")?;
    let waiter = begin(&store, 1);
    let new_holder = begin(&store, 2);
    let (wait_result, granted, admit_result) = tokio::join!(
        biased;
        waiter.lock(0, b"k", LockMode::Exclusive, LockWait::Timeout(Default::default())),
        new_holder.lock(0, b"k", LockMode::Exclusive, WAIT),
        store.admit(2),
    );
    admit_result?;
    assert!(is_fenced(wait_result) && granted?);
    assert!(new_holder.lock_run(0, &[b"run a", b"run b"], LockWait::Never).await?);
    for key in [b"prepared".as_slice(), b"prepared run"] {
        assert!(!new_holder.lock(0, key, LockMode::Shared, LockWait::Never).await?);
    }
    assert!(
        is_fenced(old_holder.lock(0, b"free", LockMode::Shared, WAIT).await)
            && is_fenced(old_holder.lock_run(0, &[b"free"], WAIT).await)
    );
    assert!(is_fenced(old_holder.commit().await));
    drop((old_holder, waiter));
    assert!(
        !begin(&store, 2).lock(0, b"k", LockMode::Shared, LockWait::Never).await?,
        "the new holder should still have the lock"
    );
    new_holder.rollback();
    store.finish("t", false, 2).await?;
    assert_eq!(store.locked_keys(), 0);
    Ok(())
}

/// Every commit acknowledged under the old epoch is visible when the new epoch begins, and no later commit of the old
/// epoch succeeds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn epochs_change_under_load() -> TestResult {
    const CLIENTS: usize = 8;
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let store = Arc::new(store);
    let mut initial_value = 0;
    for epoch in 1..20u64 {
        store.admit(epoch).await?;
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                let store = store.clone();
                let space = space.clone();
                tokio::spawn(async move {
                    for commits in 0i64.. {
                        let txn = begin(&store, epoch);
                        let outcome = async {
                            txn.lock(0, b"k", LockMode::Exclusive, WAIT).await?;
                            let value = txn.latest(&space, b"k")?.map_or(0, |value| super::parse(value.payload()));
                            txn.put(&space, b"k", &(value + 1).to_le_bytes())?;
                            if client % 2 == 0 {
                                return txn.commit().await.map(drop);
                            }
                            let name = client.to_string();
                            txn.prepare(&name).await?;
                            store.finish(&name, true, epoch).await.map(drop)
                        };
                        if let Err(error) = outcome.await {
                            return (commits, error);
                        }
                    }
                    unreachable!("the loop ends only with an error")
                })
            })
            .collect();
        while read_number(&begin(&store, epoch), &space, b"k")? < initial_value + 20 {
            tokio::task::yield_now().await;
        }
        store.admit(epoch + 1).await?;
        let value_at_fence = read_number(&begin(&store, epoch), &space, b"k")?;
        let mut commits = 0;
        for client in clients {
            let (client_commits, error) = client.await?;
            assert_eq!(error.kind(), ErrorKind::CoordinatorChanged, "{error}");
            commits += client_commits;
        }
        assert_eq!(
            (read_number(&begin(&store, epoch), &space, b"k")?, initial_value + commits),
            (value_at_fence, value_at_fence)
        );
        // At most one transaction held the lock and was prepared but not committed. The new coordinator commits it.
        let in_doubt = store.prepared();
        assert!(in_doubt.len() <= 1);
        for (name, _) in &in_doubt {
            assert!(store.finish(name, true, epoch + 1).await?);
        }
        initial_value = value_at_fence + in_doubt.len() as i64;
        assert_eq!((read_number(&begin(&store, epoch), &space, b"k")?, store.locked_keys()), (initial_value, 0));
    }
    Ok(())
}
