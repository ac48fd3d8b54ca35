//! Checks of isolation, commit and rollback.

use crate::fixture::{
    Fixture, LOCK_TIMEOUT, TestResult, account, accounts, begin, count, failure, full_scan, insert, key, lock, replica,
    set,
};
use atoll_model::{ErrorKind, Row, Value};
use atoll_ports::site::{BranchOptions, Isolation, LockMode, LockWait, RowChange, ScanRequest};
use futures::FutureExt as _;
use futures::future::maybe_done;
use std::pin::pin;
use std::time::{Duration, Instant};

const LEVELS: [Isolation; 3] = [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable];

pub async fn writes_are_invisible_before_commit(world: &Fixture) -> TestResult {
    let at = world.accounts(0).await?;
    let writer = world.begin(Isolation::ReadCommitted).await?;
    writer.apply(&at, vec![insert(1, "1@x", 1)]).await?;
    let [here, there] = &world.sites;
    let shared = here.participant() == there.participant();
    let other = replica(&at.table, 0, there.id());
    if shared {
        // One branch covers every site of a participant, and commits them atomically.
        writer.apply(&other, vec![insert(1, "1@x", 1)]).await?;
    }
    let reader = world.begin(Isolation::RepeatableRead).await?;
    assert_eq!(reader.get(&at, &key(1)).await?, None);
    let committed = writer.commit().await?;
    assert_eq!(reader.get(&at, &key(1)).await?, None, "the reader keeps its snapshot");
    let reader = world.begin(Isolation::RepeatableRead).await?;
    assert!(reader.snapshot() >= committed);
    assert_eq!(reader.get(&at, &key(1)).await?, Some(account(1, "1@x", 1)));
    if shared {
        assert_eq!(reader.get(&other, &key(1)).await?, Some(account(1, "1@x", 1)));
    }
    // A branch that has ended rejects further calls.
    assert!(failure(writer.apply(&at, vec![insert(2, "2@x", 1)]).await).is_some());
    Ok(())
}

/// Checks that under `ReadCommitted`, all reads of a statement share one snapshot, and the next statement gets a newer
/// one.
pub async fn one_snapshot_for_a_statement(world: &Fixture) -> TestResult {
    let (at, other) = (world.accounts(2).await?, world.accounts(2).await?);
    let branch = world.begin(Isolation::ReadCommitted).await?;
    assert_eq!(count(&*branch, &at, full_scan(&at)).await?, 2);
    world.write(&at, vec![insert(3, "3@x", 1)]).await?;
    world.write(&other, vec![insert(3, "3@x", 1)]).await?;
    assert_eq!(count(&*branch, &other, full_scan(&other)).await?, 2);
    assert_eq!(branch.get(&at, &key(3)).await?, None);
    branch.begin_statement();
    assert_eq!(count(&*branch, &at, full_scan(&at)).await?, 3);
    assert_eq!(count(&*branch, &other, full_scan(&other)).await?, 3);

    // The snapshot can be taken before the first read.
    for &isolation in world.snapshot_levels() {
        let branch = world.begin(isolation).await?;
        branch.take_snapshot().await?;
        let before = world.rows(&at).await?.len();
        let id = 10 + before as i32;
        world.write(&at, vec![insert(id, &format!("{id}"), 1)]).await?;
        assert_eq!(count(&*branch, &at, full_scan(&at)).await?, before, "{isolation:?}");
    }
    Ok(())
}

pub async fn one_snapshot_for_a_transaction(world: &Fixture) -> TestResult {
    let at = world.accounts(2).await?;
    for &isolation in &world.snapshot_levels()[1..] {
        let branch = world.begin(isolation).await?;
        let before = count(&*branch, &at, full_scan(&at)).await?;
        let id = 10 + before as i32;
        world.write(&at, vec![insert(id, &format!("{id}"), 1)]).await?;
        branch.begin_statement();
        assert_eq!(count(&*branch, &at, full_scan(&at)).await?, before);
        assert_eq!(branch.get(&at, &key(id)).await?, None);
    }
    Ok(())
}

pub async fn own_writes(world: &Fixture) -> TestResult {
    let at = world.accounts(2).await?;
    for isolation in LEVELS {
        let branch = world.begin(isolation).await?;
        assert!(!branch.has_writes());
        branch.apply(&at, vec![insert(3, "3@x", 1)]).await?;
        assert!(branch.has_writes());
        set(&*branch, &at, 1, 7).await?;
        assert_eq!(branch.get(&at, &key(3)).await?, Some(account(3, "3@x", 1)));
        assert_eq!(branch.get(&at, &key(1)).await?, Some(account(1, "1@x", 7)));
        assert_eq!(count(&*branch, &at, full_scan(&at)).await?, 3);
        branch.begin_statement();
        let locked = lock(&*branch, &at, 3).await?;
        assert!(locked.row == Some(account(3, "3@x", 1)) && !locked.changed, "{locked:?}");
        branch.rollback();
    }
    assert_eq!(world.rows(&at).await?.len(), 2);
    Ok(())
}

pub async fn dropping_rolls_back(world: &Fixture) -> TestResult {
    let at = world.accounts(1).await?;
    let dropped = world.begin(Isolation::ReadCommitted).await?;
    dropped.apply(&at, vec![insert(8, "8@x", 1)]).await?;
    set(&*dropped, &at, 1, 0).await?;
    let began = Instant::now();
    drop(dropped);
    assert!(began.elapsed() < Duration::from_millis(50), "dropping a branch must not block");
    // Its locks are released shortly afterwards.
    let waiter = world.first_site().begin(BranchOptions::default()).await?;
    waiter.apply(&at, vec![insert(8, "8@x", 2)]).await?;
    set(&*waiter, &at, 1, 5).await?;
    waiter.commit().await?;
    assert_eq!(world.rows(&at).await?, [account(1, "1@x", 5), account(8, "8@x", 2)]);

    // A branch that is dropped while it waits for a lock also releases its locks.
    let holder = world.begin(Isolation::ReadCommitted).await?;
    lock(&*holder, &at, 1).await?;
    let waiting = world.first_site().begin(BranchOptions::default()).await?;
    waiting.apply(&at, vec![insert(9, "9@x", 1)]).await?;
    let timed_out = tokio::time::timeout(LOCK_TIMEOUT, lock(&*waiting, &at, 1)).await;
    assert!(timed_out.is_err());
    drop(waiting);
    let next = world.first_site().begin(BranchOptions::default()).await?;
    let taken = tokio::time::timeout(Duration::from_secs(5), next.apply(&at, vec![insert(9, "9@x", 2)])).await;
    taken.map_err(|_| "the dropped branch still holds its locks")??;
    Ok(())
}

/// Checks that another task can roll a branch back at any await point of a call.
pub async fn rollback_during_a_call(world: &Fixture) -> TestResult {
    for steps in 1..8 {
        // Use a new table, so that statements have to be prepared first.
        let (at, branch) = (world.accounts(0).await?, world.begin(Isolation::ReadCommitted).await?);
        let mut call = pin!(maybe_done(branch.apply(&at, vec![insert(1, "1@x", 1)])));
        for _ in 0..steps {
            let _ = call.as_mut().now_or_never();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        branch.rollback();
        call.await;
        assert_eq!(world.rows(&at).await?, Vec::<Row>::new(), "after {steps} steps");
        // The branch holds no locks either.
        world.first_site().begin(BranchOptions::default()).await?.apply(&at, vec![insert(1, "1@x", 2)]).await?;
    }
    Ok(())
}

pub async fn read_only(world: &Fixture) -> TestResult {
    let at = world.accounts(1).await?;
    for isolation in LEVELS {
        let options = BranchOptions { isolation, read_only: true, ..BranchOptions::default() };
        let branch = world.first_site().begin(options).await?;
        assert!(branch.get(&at, &key(1)).await?.is_some());
        let rejected = branch.apply(&at, vec![RowChange::Delete(account(1, "1@x", 100))]).await;
        assert_eq!(failure(rejected), Some(ErrorKind::ReadOnlyTransaction));
        assert!(!branch.has_writes());
    }
    Ok(())
}

pub async fn lost_updates(world: &Fixture) -> TestResult {
    let at = world.accounts(1).await?;
    for &isolation in &world.snapshot_levels()[1..] {
        let late = world.begin(isolation).await?;
        assert!(late.get(&at, &key(1)).await?.is_some());
        let early = world.begin(Isolation::ReadCommitted).await?;
        set(&*early, &at, 1, 5).await?;
        early.commit().await?;
        assert_eq!(failure(lock(&*late, &at, 1).await), Some(ErrorKind::SerializationFailure));
        late.rollback();
    }
    Ok(())
}

/// Checks that only `Serializable` prevents write skew, either by validation at commit or by read locks.
pub async fn write_skew(world: &Fixture) -> TestResult {
    for (isolation, passes) in [(Isolation::RepeatableRead, true), (Isolation::Serializable, false)] {
        let at = world.accounts(2).await?;
        let (a, b) = (world.begin(isolation).await?, world.begin(isolation).await?);
        for branch in [&a, &b] {
            for id in [1, 2] {
                branch.get(&at, &key(id)).await?;
            }
        }
        let both = tokio::join!(
            async {
                set(&*a, &at, 1, -1).await?;
                a.commit().await
            },
            async {
                set(&*b, &at, 2, -1).await?;
                b.commit().await
            }
        );
        let failed: Vec<_> = [both.0, both.1].into_iter().filter_map(failure).collect();
        assert_eq!(failed.is_empty(), passes, "{isolation:?}: {failed:?}");
        let locking = [ErrorKind::SerializationFailure, ErrorKind::LockTimeout, ErrorKind::Deadlock];
        let known = if world.capabilities.optimistic { &locking[..1] } else { &locking[..] };
        assert!(failed.iter().all(|kind| known.contains(kind)), "{failed:?}");
    }
    Ok(())
}

/// Checks that where `Serializable` locks its reads, other transactions cannot update those rows or insert phantoms.
pub async fn serializable_locks_reads(world: &Fixture) -> TestResult {
    if world.capabilities.optimistic {
        return Ok(());
    }
    let at = world.accounts(3).await?;
    let reader = world.begin(Isolation::Serializable).await?;
    assert_eq!(count(&*reader, &at, full_scan(&at)).await?, 3);
    let writer = world.begin(Isolation::ReadCommitted).await?;
    assert_eq!(failure(set(&*writer, &at, 1, 5).await), Some(ErrorKind::LockTimeout));
    writer.rollback();
    assert_eq!(failure(world.write(&at, vec![insert(4, "4@x", 1)]).await), Some(ErrorKind::LockTimeout));
    assert_eq!(count(&*reader, &at, full_scan(&at)).await?, 3);
    reader.commit().await?;
    world.write(&at, vec![insert(4, "4@x", 1)]).await?;
    // Every kind of read fails on a row that has changed since the snapshot.
    for read_kind in 0..4 {
        let reader = world.begin(Isolation::Serializable).await?;
        reader.take_snapshot().await?;
        let id = 10 + read_kind;
        world.write(&at, vec![insert(id, &format!("{id}@x"), 1)]).await?;
        let all = full_scan(&at);
        let failed = match read_kind {
            0 => failure(reader.get(&at, &key(id)).await),
            1 => failure(lock(&*reader, &at, id).await),
            2 => failure(count(&*reader, &at, ScanRequest { columns: vec![], ..all }).await),
            _ => failure(count(&*reader, &at, all).await),
        };
        assert_eq!(failed, Some(ErrorKind::SerializationFailure), "{read_kind}");
    }
    Ok(())
}

pub async fn deadlocks(world: &Fixture) -> TestResult {
    let at = world.accounts(2).await?;
    let waiter = BranchOptions { lock_timeout: Duration::from_secs(20), ..BranchOptions::default() };
    let (a, b) = (world.first_site().begin(waiter).await?, world.first_site().begin(waiter).await?);
    lock(&*a, &at, 1).await?;
    lock(&*b, &at, 2).await?;
    let cross = |branch: std::sync::Arc<dyn atoll_ports::site::Branch>, at, id| async move {
        let outcome = lock(&*branch, &at, id).await;
        if outcome.is_err() {
            branch.rollback();
        }
        outcome.map(|_| branch)
    };
    let (first, second) = tokio::join!(cross(a, at.clone(), 2), cross(b, at.clone(), 1));
    let ends = [first.map(|_| ()), second.map(|_| ())].map(failure);
    assert!(ends.contains(&Some(ErrorKind::Deadlock)) && ends.contains(&None), "{ends:?}");
    Ok(())
}

fn ids(rows: &[Row]) -> Vec<Value> {
    rows.iter().map(|row| row[0].clone()).collect()
}

pub async fn savepoints(world: &Fixture) -> TestResult {
    for isolation in LEVELS {
        let at = world.accounts(1).await?;
        let branch = world.begin(isolation).await?;
        let outer = branch.savepoint();
        branch.rollback_to(outer);
        branch.apply(&at, vec![insert(2, "2@x", 1)]).await?;
        let inner = branch.savepoint();
        let unused = branch.savepoint();
        branch.apply(&at, vec![insert(3, "3@x", 1)]).await?;
        set(&*branch, &at, 2, 9).await?;
        branch.rollback_to(unused);
        branch.apply(&at, vec![insert(4, "4@x", 1)]).await?;
        branch.rollback_to(inner);
        branch.rollback_to(inner);
        assert_eq!(branch.get(&at, &key(2)).await?, Some(account(2, "2@x", 1)));
        branch.apply(&at, vec![insert(5, "5@x", 1)]).await?;
        branch.commit().await?;
        assert_eq!(ids(&world.rows(&at).await?), [1, 2, 5].map(Value::Int4));

        let branch = world.begin(isolation).await?;
        let start = branch.savepoint();
        branch.apply(&at, vec![insert(6, "6@x", 1)]).await?;
        branch.rollback_to(start);
        assert!(!branch.has_writes(), "all writes were rolled back");
        branch.commit().await?;
        assert_eq!(world.rows(&at).await?.len(), 3);
    }
    Ok(())
}

/// Checks that a failed call requires a rollback and is never partially committed.
pub async fn failed_calls(world: &Fixture) -> TestResult {
    let at = world.accounts(2).await?;
    let branch = world.begin(Isolation::ReadCommitted).await?;
    branch.apply(&at, vec![insert(3, "3@x", 1)]).await?;
    let mark = branch.savepoint();
    let violation = branch.apply(&at, vec![insert(4, "4@x", 1), insert(5, "1@x", 1)]).await;
    assert_eq!(failure(violation), Some(ErrorKind::UniqueViolation));
    branch.rollback_to(mark);
    branch.apply(&at, vec![insert(6, "6@x", 1)]).await?;
    branch.commit().await?;
    assert_eq!(ids(&world.rows(&at).await?), [1, 2, 3, 6].map(Value::Int4));

    let branch = world.begin(Isolation::ReadCommitted).await?;
    branch.apply(&at, vec![insert(7, "7@x", 1)]).await?;
    let violation = branch.apply(&at, vec![insert(8, "8@x", 1), insert(9, "1@x", 1)]).await;
    assert_eq!(failure(violation), Some(ErrorKind::UniqueViolation));
    // The engine may commit the earlier calls or roll them back, but the commit's result must report which.
    let committed = branch.commit().await.is_ok();
    let left = world.rows(&at).await?;
    assert!(!ids(&left).contains(&Value::Int4(8)), "part of a failed call was committed");
    assert_eq!(ids(&left).contains(&Value::Int4(7)), committed);

    let holder = world.begin(Isolation::ReadCommitted).await?;
    lock(&*holder, &at, 1).await?;
    let branch = world.begin(Isolation::ReadCommitted).await?;
    let mark = branch.savepoint();
    for wait in [LockWait::Wait, LockWait::NoWait] {
        let rejected = branch.lock(&at, &[key(1)], LockMode::Shared, wait).await;
        assert_eq!(failure(rejected), Some(ErrorKind::LockTimeout));
        branch.rollback_to(mark);
    }
    holder.rollback();
    assert!(lock(&*branch, &at, 1).await?.locked);
    Ok(())
}

pub async fn statistics(world: &Fixture) -> TestResult {
    let at = world.create(&accounts()).await?;
    world.write(&at, (0..500).map(|i| insert(i, &format!("{i}"), 0)).collect()).await?;
    world.analyze(&at).await?;
    let deadline = Instant::now() + Duration::from_secs(10);
    // Statistics are approximate and are fetched in the background.
    loop {
        let found = world.first_site().statistics(at.fragment);
        if found.rows == 500 && found.bytes > 0 {
            break;
        }
        assert!(Instant::now() < deadline, "{found:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let before = world.first_site().statistics(at.fragment).modifications;
    world.write(&at, vec![insert(-1, "-1", 0)]).await?;
    assert!(world.first_site().statistics(at.fragment).modifications > before);
    // A replica that does not exist has no rows.
    let unknown = begin(world.first_site(), Isolation::ReadCommitted).await?;
    drop(unknown);
    assert_eq!(world.first_site().statistics(accounts().fragments[0].id).rows, 0);
    Ok(())
}
