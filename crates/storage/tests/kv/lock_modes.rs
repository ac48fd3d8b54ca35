//! Tests for the four lock modes, and for the effect of savepoints on locks.

use super::{TestResult, WAIT, open};
use atoll_model::Result;
use atoll_storage::LockMode::{self, Exclusive, KeyShared, NoKeyExclusive, Shared};
use atoll_storage::{LockWait, Store, Txn, TxnOptions};
use std::pin::{Pin, pin};
use std::task::{Context, Waker};

const MODES: [LockMode; 4] = [KeyShared, Shared, NoKeyExclusive, Exclusive];

fn begin(store: &Store) -> Txn {
    store.begin(TxnOptions::default())
}

/// Returns the modes in which a new transaction can lock `key`.
async fn available(store: &Store, key: &[u8]) -> Result<Vec<LockMode>> {
    let mut modes = vec![];
    for mode in MODES {
        if begin(store).lock(0, key, mode, LockWait::Never).await? {
            modes.push(mode);
        }
    }
    Ok(modes)
}

fn is_waiting(request: Pin<&mut impl Future>) -> bool {
    request.poll(&mut Context::from_waker(Waker::noop())).is_pending()
}

#[tokio::test]
async fn conflict_table_holds_before_and_after_recovery() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    let holder = begin(&store);
    let savepoint = holder.savepoint();
    for (n, mode) in MODES.into_iter().enumerate() {
        holder.lock(0, &[n as u8], KeyShared, WAIT).await?;
        holder.lock(0, &[n as u8], mode, WAIT).await?;
        assert_eq!(available(&store, &[n as u8]).await?, MODES[..3 - n], "{mode:?}");
    }
    holder.prepare("t").await?;
    holder.rollback_to(savepoint);
    assert_eq!(store.locked_keys(), 4, "a prepared transaction should keep its locks");
    drop((holder, store));
    let (store, _) = open(dir.path())?;
    for (n, mode) in MODES.into_iter().enumerate() {
        assert_eq!(available(&store, &[n as u8]).await?, MODES[..3 - n], "{mode:?}");
    }
    Ok(())
}

#[tokio::test]
async fn request_passes_only_compatible_waiters() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    let [holder, updater, deleter, child] = [(); 4].map(|()| begin(&store));
    holder.lock(0, b"k", NoKeyExclusive, WAIT).await?;
    let mut update = pin!(updater.lock(0, b"k", NoKeyExclusive, WAIT));
    assert!(is_waiting(update.as_mut()));
    assert_eq!(available(&store, b"k").await?, [KeyShared]);
    let mut delete = Box::pin(deleter.lock(0, b"k", Exclusive, WAIT));
    let mut check = pin!(child.lock(0, b"k", KeyShared, WAIT));
    assert!(is_waiting(delete.as_mut()) && is_waiting(check.as_mut()));
    assert_eq!(child.blocked_by(), [deleter.id()]);
    drop(delete);
    assert!(check.await?);
    Ok(())
}

#[tokio::test]
async fn upgrade_does_not_wait_for_another_upgrade() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    let [holder, updater, deleter] = [(); 3].map(|()| begin(&store));
    holder.lock(0, b"k", NoKeyExclusive, WAIT).await?;
    updater.lock(0, b"k", KeyShared, WAIT).await?;
    deleter.lock(0, b"k", KeyShared, WAIT).await?;
    let mut delete = pin!(deleter.lock(0, b"k", Exclusive, WAIT));
    let mut update = pin!(updater.lock(0, b"k", NoKeyExclusive, WAIT));
    assert!(is_waiting(delete.as_mut()) && is_waiting(update.as_mut()));
    holder.rollback();
    assert!(update.await?);
    updater.rollback();
    assert!(delete.await?);
    Ok(())
}

#[tokio::test]
async fn rollback_undoes_each_upgrade_and_wakes_waiters() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    let holder = begin(&store);
    let waiter = begin(&store);
    let mut savepoints = vec![];
    for mode in MODES {
        savepoints.push(holder.savepoint());
        holder.lock(0, b"k", mode, WAIT).await?;
    }
    let mut request = pin!(waiter.lock(0, b"k", KeyShared, WAIT));
    assert!(is_waiting(request.as_mut()));
    holder.rollback_to(savepoints[3]);
    assert!(request.await?);
    waiter.rollback();
    for (n, savepoint) in savepoints.into_iter().enumerate().rev() {
        holder.rollback_to(savepoint);
        assert_eq!(available(&store, b"k").await?, MODES[..4 - n]);
    }
    assert_eq!(store.locked_keys(), 0);
    // A coordinator that has seen the locks expects to find the prepared transaction.
    holder.prepare("t").await?;
    assert!(store.finish("t", true, 0).await?);
    Ok(())
}

#[tokio::test]
async fn rollback_releases_only_newer_bulk_locks() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    let holder = begin(&store);
    let outer = holder.savepoint();
    holder.lock_run(0, &[b"a", b"b"], WAIT).await?;
    let inner = holder.savepoint();
    holder.lock_run(0, &[b"b", b"c", b"d"], WAIT).await?;
    // These requests make one older and one newer lock explicit.
    assert!(available(&store, b"a").await?.is_empty() && available(&store, b"c").await?.is_empty());
    holder.rollback_to(inner);
    for (key, modes) in [(b"a", 0), (b"b", 0), (b"c", 4), (b"d", 4)] {
        assert_eq!(available(&store, key).await?.len(), modes, "{key:?}");
    }
    holder.rollback_to(outer);
    assert_eq!(store.locked_keys(), 0);
    Ok(())
}

#[tokio::test]
async fn rollback_withdraws_a_queued_request() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    let holder = begin(&store);
    let waiter = begin(&store);
    holder.lock(0, b"k", Exclusive, WAIT).await?;
    let savepoint = waiter.savepoint();
    let mut request = pin!(waiter.lock(0, b"k", Exclusive, WAIT));
    assert!(is_waiting(request.as_mut()));
    waiter.rollback_to(savepoint);
    holder.rollback();
    assert!(request.await.is_err());
    assert_eq!(store.locked_keys(), 0);
    Ok(())
}
