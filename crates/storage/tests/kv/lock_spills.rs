//! Tests for transactions whose row locks do not fit in memory.

use super::{TestResult, WAIT, options, write_context};
use atoll_model::{ErrorKind, Result};
use atoll_storage::LockMode::{self, Exclusive, KeyShared, NoKeyExclusive, Shared};
use atoll_storage::{Isolation, LockWait, Store, StoreOptions, Txn, TxnOptions};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Waker};

const MODES: [LockMode; 4] = [KeyShared, Shared, NoKeyExclusive, Exclusive];

/// Enough locks for two tiers of merges.
const LOCKS: u32 = 10_000;

/// Opens a store in which a few hundred locks spill.
fn open(dir: &Path) -> Result<Store> {
    Store::open(dir, StoreOptions { transaction_bytes: 64 << 10, ..options() })
}

fn begin(store: &Store) -> Txn {
    store.begin(TxnOptions::default())
}

/// Maps `number` to a distinct key in pseudo-random order.
fn key(number: u32) -> [u8; 4] {
    number.wrapping_mul(2_654_435_761).to_be_bytes()
}

fn conflicts(first: LockMode, second: LockMode) -> bool {
    first as u8 + second as u8 >= 3
}

async fn lock_all(txn: &Txn, numbers: Range<u32>, mode: LockMode) -> Result<()> {
    for number in numbers {
        assert!(txn.lock(1, &key(number), mode, LockWait::Never).await?, "{number}");
    }
    Ok(())
}

/// Returns the number of modes in which a new transaction can lock a key.
async fn available_modes(store: &Store, number: u32) -> Result<usize> {
    let mut count = 0;
    for mode in MODES {
        count += usize::from(begin(store).lock(1, &key(number), mode, LockWait::Never).await?);
    }
    Ok(count)
}

fn is_waiting(request: Pin<&mut impl Future>) -> bool {
    request.poll(&mut Context::from_waker(Waker::noop())).is_pending()
}

#[tokio::test]
async fn spilled_locks_keep_their_keys_and_modes_through_recovery() -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut store = open(dir.path())?;
    let holder = begin(&store);
    // Every fifth key stays free.
    for number in 0..LOCKS {
        if let Some(mode) = MODES.get(number as usize % 5) {
            assert!(holder.lock(1, &key(number), *mode, WAIT).await?);
        }
    }
    holder.prepare("large").await?;
    drop(holder);
    for _ in 0..2 {
        for number in (0..LOCKS).step_by(3) {
            assert_eq!(available_modes(&store, number).await?, [3, 2, 1, 0, 4][number as usize % 5], "{number}");
        }
        assert_eq!(store.locked_keys(), LOCKS as usize / 5 * 4, "refused requests should make no lock explicit");
        drop(store);
        store = open(dir.path())?;
    }
    assert!(store.finish("large", true, 0).await?);
    assert_eq!((available_modes(&store, 3).await?, store.locked_keys()), (4, 0));
    Ok(())
}

#[tokio::test]
async fn waits_for_spilled_locks_are_queued_and_detect_deadlocks() -> TestResult {
    let dir = tempfile::tempdir()?;
    let store = open(dir.path())?;
    let [first, second, writer, late] = [(); 4].map(|()| begin(&store));
    lock_all(&first, 0..LOCKS, Shared).await?;
    lock_all(&second, 0..LOCKS, Shared).await?;
    lock_all(&late, 2 * LOCKS..3 * LOCKS, Shared).await?;
    let contended = key(1000);
    lock_all(&writer, LOCKS..LOCKS + 1, Exclusive).await?;
    let mut write = pin!(writer.lock(1, &contended, NoKeyExclusive, WAIT));
    assert!(is_waiting(write.as_mut()));
    assert_eq!(writer.blocked_by(), [first.id(), second.id()]);
    assert!(!late.lock(1, &contended, Shared, LockWait::Never).await?, "the waiter should not be overtaken");
    assert!(first.lock(1, &contended, Shared, LockWait::Never).await?);

    let deadlock = second.lock(1, &key(LOCKS), KeyShared, WAIT).await;
    assert_eq!(deadlock.map_err(|error| error.kind()), Err(ErrorKind::Deadlock));
    second.rollback();
    assert!(is_waiting(write.as_mut()));
    // An upgrade passes the waiter, which waits for its owner.
    assert!(first.lock(1, &contended, Exclusive, LockWait::Never).await?);
    first.rollback();
    assert!(write.await?);
    Ok(())
}

#[tokio::test]
async fn rollback_weakens_a_spilled_lock_and_wakes_only_its_compatible_waiters() -> TestResult {
    let dir = tempfile::tempdir()?;
    let store = open(dir.path())?;
    let [holder, updater, deleter] = [(); 3].map(|()| begin(&store));
    lock_all(&holder, 0..LOCKS, KeyShared).await?;
    let savepoint = holder.savepoint();
    lock_all(&holder, 0..LOCKS, Exclusive).await?;
    let contended = key(1000);
    let mut update = pin!(updater.lock(1, &contended, NoKeyExclusive, WAIT));
    let mut delete = pin!(deleter.lock(1, &contended, Exclusive, WAIT));
    assert!(is_waiting(update.as_mut()) && is_waiting(delete.as_mut()));
    holder.rollback_to(savepoint);
    assert!(update.await?);
    updater.rollback();
    assert!(is_waiting(delete.as_mut()));
    assert_eq!((deleter.blocked_by(), available_modes(&store, 1001).await?), (vec![holder.id()], 3));
    holder.rollback();
    assert!(delete.await?);
    Ok(())
}

type Held = BTreeMap<u32, LockMode>;

struct Client {
    txn: Txn,
    held: Held,
    savepoints: Vec<(u64, Held)>,
}

#[tokio::test]
async fn spilled_locks_match_the_model() -> TestResult {
    const KEYS: u32 = 6000;
    let dir = tempfile::tempdir()?;
    let store = open(dir.path())?;
    let mut state = 88_172_645_463_325_252_u64;
    let mut random = |bound: u32| -> u32 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 32) as u32 % bound
    };
    let new_client = || Client { txn: begin(&store), held: Held::new(), savepoints: Vec::new() };
    let mut clients = [(); 3].map(|()| new_client());
    for step in 0..40_000 {
        clients.rotate_left(random(3) as usize);
        let [client, others @ ..] = &mut clients;
        let is_free = |number: u32, mode: LockMode| {
            others.iter().filter_map(|other| other.held.get(&number)).all(|held| !conflicts(*held, mode))
        };
        match random(10_000) {
            0 => *client = new_client(),
            1..40 => client.savepoints.push((client.txn.savepoint(), client.held.clone())),
            40..60 if !client.savepoints.is_empty() => {
                let count = client.savepoints.len();
                client.savepoints.truncate(count - random(count.min(3) as u32) as usize);
                if let Some((savepoint, held)) = client.savepoints.last() {
                    client.txn.rollback_to(*savepoint);
                    client.held = held.clone();
                }
            }
            60..300 => {
                let numbers = (0..5).map(|_| random(KEYS)).filter(|number| is_free(*number, Exclusive));
                let batch: BTreeMap<[u8; 4], u32> = numbers.map(|number| (key(number), number)).collect();
                let keys: Vec<&[u8]> = batch.keys().map(|key| key.as_slice()).collect();
                assert!(client.txn.lock_run(1, &keys, LockWait::Never).await?, "step {step}");
                client.held.extend(batch.values().map(|number| (*number, Exclusive)));
            }
            choice => {
                let number = random(KEYS);
                let mode = MODES[random(4).min(random(4)) as usize];
                let locked = key(number);
                let is_granted = is_free(number, mode);
                if is_granted || choice < 7000 {
                    assert_eq!(client.txn.lock(1, &locked, mode, LockWait::Never).await?, is_granted, "step {step}");
                } else if choice < 8000 {
                    assert!(!client.txn.lock_run(1, &[locked.as_slice()], LockWait::Never).await?, "step {step}");
                } else {
                    // A wait that is abandoned leaves the locks on its key explicit.
                    assert!(is_waiting(pin!(client.txn.lock(1, &locked, mode, WAIT))), "step {step}");
                }
                if is_granted {
                    let held = client.held.entry(number).or_insert(mode);
                    *held = mode.max(*held);
                }
            }
        }
    }
    drop(clients);
    assert_eq!(store.locked_keys(), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn concurrent_large_transactions_exclude_each_other() -> TestResult {
    let dir = tempfile::tempdir()?;
    let store = open(dir.path())?;
    let mut tasks = Vec::new();
    for contender in 0..3_u32 {
        let txn = Arc::new(begin(&store));
        let task_txn = txn.clone();
        let lock_free_keys = async move {
            let mut won: Vec<u32> = Vec::new();
            for step in 0..LOCKS {
                let number = if contender == 0 { LOCKS - 1 - step } else { step };
                let locked = key(number);
                let outcome = match contender {
                    1 => task_txn.lock_run(1, &[locked.as_slice()], LockWait::Never).await,
                    _ => task_txn.lock(1, &locked, NoKeyExclusive, LockWait::Never).await,
                };
                if outcome.expect("the request is answered") {
                    won.push(number);
                }
            }
            won
        };
        tasks.push((txn, tokio::spawn(lock_free_keys)));
    }
    let mut won = Vec::new();
    for (_, task) in &mut tasks {
        won.extend(task.await?);
    }
    won.sort_unstable();
    assert!(won.into_iter().eq(0..LOCKS), "each key should have exactly one owner");
    Ok(())
}

#[tokio::test]
async fn lock_spill_on_a_full_disk_fails_the_request_and_keeps_the_locks() -> TestResult {
    let dir = tempfile::tempdir()?;
    let store = open(dir.path())?;
    let prepared = begin(&store);
    lock_all(&prepared, LOCKS..2 * LOCKS, Exclusive).await?;
    prepared.prepare("large").await?;
    drop((prepared, store));

    let full = StoreOptions { transaction_bytes: 64 << 10, disk_reserve: u64::MAX / 4, ..options() };
    let store = Store::open(dir.path(), full)?;
    let holder = begin(&store);
    let mut locked = 0;
    let error = loop {
        match holder.lock(1, &key(locked), Exclusive, WAIT).await {
            Ok(_) => locked += 1,
            Err(error) => break error,
        }
        assert!(locked < LOCKS);
    };
    assert_eq!(error.kind(), ErrorKind::DiskFull);
    for number in (0..locked).chain((LOCKS..2 * LOCKS).step_by(7)) {
        assert_eq!(available_modes(&store, number).await?, 0, "{number}");
    }
    assert_eq!(available_modes(&store, locked).await?, 4);
    Ok(())
}

/// Returns a key as the row layer builds it.
fn row_key(fragment: u32, number: u32) -> Vec<u8> {
    [&fragment.to_be_bytes()[..], &[0_u8, 0][..], &number.to_be_bytes()[..]].concat()
}

#[tokio::test]
async fn spilled_change_conflicts_only_with_reads_within_its_bounds() -> TestResult {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path(), StoreOptions { transaction_bytes: 2 << 20, ..options() })?;
    let space = store.space("main")?;
    let large = begin(&store);
    for number in 100..30_000 {
        large.put_new(&space, &row_key(2, number), &[7; 100])?;
    }
    let cases = [(2, 5000, Some(ErrorKind::SerializationFailure)), (2, 99, None), (1, 5000, None), (3, 5000, None)];
    let readers = cases.map(|case| (store.begin(write_context(Isolation::Serializable)), case));
    large.commit().await?;
    for (reader, (fragment, number, expected)) in readers {
        assert!(reader.get(&space, &row_key(fragment, number))?.is_none());
        reader.put(&space, &row_key(9, 0), b"")?;
        assert_eq!(reader.commit().await.err().map(|error| error.kind()), expected, "{fragment}, {number}");
    }
    Ok(())
}

#[tokio::test]
async fn large_read_set_conflicts_only_with_writes_within_its_bounds() -> TestResult {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path(), options())?;
    let space = store.space("main")?;
    let reader = store.begin(write_context(Isolation::Serializable));
    for (fragment, numbers) in [(1, 10..11), (1, 30..31), (2, 10..100_100)] {
        for number in numbers {
            reader.get(&space, &row_key(fragment, number))?;
        }
    }
    reader.put(&space, &row_key(9, 0), b"")?;
    reader.prepare("reader").await?;
    for (fragment, number, is_read) in [(1, 10, true), (1, 20, false), (2, 9, false), (2, 77, true), (3, 77, false)] {
        let writer = begin(&store);
        writer.put(&space, &row_key(fragment, number), b"")?;
        assert_eq!(writer.commit().await.is_err(), is_read, "{fragment}, {number}");
    }
    Ok(())
}
