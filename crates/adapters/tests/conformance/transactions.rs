//! Checks of isolation, commit and rollback.

use crate::fixture::{
    Fixture, LOCK_TIMEOUT, TestResult, account, accounts, begin, count, error_kind_of, full_scan, insert, key, lock,
    replica, set_balance,
};
use atoll_model::{ErrorKind, Row, Value};
use atoll_ports::site::{BranchOptions, Isolation, LockMode, LockWait, RowChange, ScanRequest};
use futures::FutureExt as _;
use futures::future::maybe_done;
use std::pin::pin;
use std::time::{Duration, Instant};

const LEVELS: [Isolation; 3] = [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable];

pub async fn writes_are_invisible_before_commit(fixture: &Fixture) -> TestResult {
    let target = fixture.accounts(0).await?;
    let writer = fixture.begin(Isolation::ReadCommitted).await?;
    writer.apply(&target, vec![insert(1, "1@x", 1)]).await?;
    let [first_site, second_site] = &fixture.sites;
    let same_participant = first_site.participant() == second_site.participant();
    let other = replica(&target.table, 0, second_site.id());
    if same_participant {
        // One branch covers every site of a participant, and commits them atomically.
        writer.apply(&other, vec![insert(1, "1@x", 1)]).await?;
    }
    let reader = fixture.begin(Isolation::RepeatableRead).await?;
    assert_eq!(reader.get(&target, &key(1)).await?, None);
    let committed = writer.commit().await?;
    assert_eq!(reader.get(&target, &key(1)).await?, None, "the reader keeps its snapshot");
    let reader = fixture.begin(Isolation::RepeatableRead).await?;
    assert!(reader.snapshot() >= committed);
    assert_eq!(reader.get(&target, &key(1)).await?, Some(account(1, "1@x", 1)));
    if same_participant {
        assert_eq!(reader.get(&other, &key(1)).await?, Some(account(1, "1@x", 1)));
    }
    // A branch that has ended rejects further calls.
    assert!(error_kind_of(writer.apply(&target, vec![insert(2, "2@x", 1)]).await).is_some());
    Ok(())
}

/// Checks that under `ReadCommitted`, all reads of a statement share one snapshot, and the next statement gets a newer
/// one.
pub async fn one_snapshot_for_a_statement(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(2).await?;
    let other = fixture.accounts(2).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    assert_eq!(count(&*branch, &replica, full_scan(&replica)).await?, 2);
    fixture.write(&replica, vec![insert(3, "3@x", 1)]).await?;
    fixture.write(&other, vec![insert(3, "3@x", 1)]).await?;
    assert_eq!(count(&*branch, &other, full_scan(&other)).await?, 2);
    assert_eq!(branch.get(&replica, &key(3)).await?, None);
    branch.begin_statement();
    assert_eq!(count(&*branch, &replica, full_scan(&replica)).await?, 3);
    assert_eq!(count(&*branch, &other, full_scan(&other)).await?, 3);

    // The snapshot can be taken before the first read.
    for &isolation in fixture.snapshot_levels() {
        let branch = fixture.begin(isolation).await?;
        branch.take_snapshot().await?;
        let before = fixture.rows(&replica).await?.len();
        let id = 10 + before as i32;
        fixture.write(&replica, vec![insert(id, &format!("{id}"), 1)]).await?;
        assert_eq!(count(&*branch, &replica, full_scan(&replica)).await?, before, "{isolation:?}");
    }
    Ok(())
}

pub async fn one_snapshot_for_a_transaction(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(2).await?;
    for &isolation in &fixture.snapshot_levels()[1..] {
        let branch = fixture.begin(isolation).await?;
        let before = count(&*branch, &replica, full_scan(&replica)).await?;
        let id = 10 + before as i32;
        fixture.write(&replica, vec![insert(id, &format!("{id}"), 1)]).await?;
        branch.begin_statement();
        assert_eq!(count(&*branch, &replica, full_scan(&replica)).await?, before);
        assert_eq!(branch.get(&replica, &key(id)).await?, None);
    }
    Ok(())
}

pub async fn own_writes(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(2).await?;
    for isolation in LEVELS {
        let branch = fixture.begin(isolation).await?;
        assert!(!branch.has_writes());
        branch.apply(&replica, vec![insert(3, "3@x", 1)]).await?;
        assert!(branch.has_writes());
        set_balance(&*branch, &replica, 1, 7).await?;
        assert_eq!(branch.get(&replica, &key(3)).await?, Some(account(3, "3@x", 1)));
        assert_eq!(branch.get(&replica, &key(1)).await?, Some(account(1, "1@x", 7)));
        assert_eq!(count(&*branch, &replica, full_scan(&replica)).await?, 3);
        branch.begin_statement();
        let locked = lock(&*branch, &replica, 3).await?;
        assert!(locked.row == Some(account(3, "3@x", 1)) && !locked.changed, "{locked:?}");
        branch.rollback();
    }
    assert_eq!(fixture.rows(&replica).await?.len(), 2);
    Ok(())
}

pub async fn dropping_rolls_back(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(1).await?;
    let dropped = fixture.begin(Isolation::ReadCommitted).await?;
    dropped.apply(&replica, vec![insert(8, "8@x", 1)]).await?;
    set_balance(&*dropped, &replica, 1, 0).await?;
    let start = Instant::now();
    drop(dropped);
    assert!(start.elapsed() < Duration::from_secs(2), "dropping a branch must not block");
    // Its locks are released shortly afterwards.
    let waiter = fixture.first_site().begin(BranchOptions::default()).await?;
    waiter.apply(&replica, vec![insert(8, "8@x", 2)]).await?;
    set_balance(&*waiter, &replica, 1, 5).await?;
    waiter.commit().await?;
    assert_eq!(fixture.rows(&replica).await?, [account(1, "1@x", 5), account(8, "8@x", 2)]);

    // A branch that is dropped while it waits for a lock also releases its locks.
    let holder = fixture.begin(Isolation::ReadCommitted).await?;
    lock(&*holder, &replica, 1).await?;
    let blocked_branch = fixture.first_site().begin(BranchOptions::default()).await?;
    blocked_branch.apply(&replica, vec![insert(9, "9@x", 1)]).await?;
    let timed_out = tokio::time::timeout(LOCK_TIMEOUT, lock(&*blocked_branch, &replica, 1)).await;
    assert!(timed_out.is_err());
    drop(blocked_branch);
    let next = fixture.first_site().begin(BranchOptions::default()).await?;
    let insert_result =
        tokio::time::timeout(Duration::from_secs(20), next.apply(&replica, vec![insert(9, "9@x", 2)])).await;
    insert_result.map_err(|_| "the dropped branch still holds its locks")??;
    Ok(())
}

/// Checks that another task can roll a branch back at any await point of a call.
pub async fn rollback_during_a_call(fixture: &Fixture) -> TestResult {
    for steps in 1..8 {
        // Use a new table, so that statements have to be prepared first.
        let replica = fixture.accounts(0).await?;
        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        let mut call = pin!(maybe_done(branch.apply(&replica, vec![insert(1, "1@x", 1)])));
        for _ in 0..steps {
            let _ = call.as_mut().now_or_never();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        branch.rollback();
        call.await;
        assert_eq!(fixture.rows(&replica).await?, Vec::<Row>::new(), "after {steps} steps");
        // The branch holds no locks either.
        fixture.first_site().begin(BranchOptions::default()).await?.apply(&replica, vec![insert(1, "1@x", 2)]).await?;
    }
    Ok(())
}

/// Checks that the owner of a branch can retry its transaction after a failover has rolled the branch back.
pub async fn calls_after_a_rollback(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(0).await?;
    for commits in [false, true] {
        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        branch.apply(&replica, vec![insert(1, "1@x", 1)]).await?;
        branch.rollback();
        let result = if commits {
            branch.commit().await.map(drop)
        } else {
            branch.apply(&replica, vec![insert(2, "2@x", 1)]).await
        };
        assert_eq!(error_kind_of(result), Some(ErrorKind::SerializationFailure), "commits: {commits}");
    }
    Ok(())
}

pub async fn read_only(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(1).await?;
    for isolation in LEVELS {
        let options = BranchOptions { isolation, read_only: true, ..BranchOptions::default() };
        let branch = fixture.first_site().begin(options).await?;
        assert!(branch.get(&replica, &key(1)).await?.is_some());
        let rejected = branch.apply(&replica, vec![RowChange::Delete(account(1, "1@x", 100))]).await;
        assert_eq!(error_kind_of(rejected), Some(ErrorKind::ReadOnlyTransaction));
        assert!(!branch.has_writes());
    }
    Ok(())
}

pub async fn lost_updates(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(1).await?;
    for &isolation in &fixture.snapshot_levels()[1..] {
        let stale_branch = fixture.begin(isolation).await?;
        assert!(stale_branch.get(&replica, &key(1)).await?.is_some());
        let writer = fixture.begin(Isolation::ReadCommitted).await?;
        set_balance(&*writer, &replica, 1, 5).await?;
        writer.commit().await?;
        assert_eq!(error_kind_of(lock(&*stale_branch, &replica, 1).await), Some(ErrorKind::SerializationFailure));
        stale_branch.rollback();
    }
    Ok(())
}

/// Checks that only `Serializable` prevents write skew, either by validation at commit or by read locks.
pub async fn write_skew(fixture: &Fixture) -> TestResult {
    for (isolation, both_commit) in [(Isolation::RepeatableRead, true), (Isolation::Serializable, false)] {
        let replica = fixture.accounts(2).await?;
        let a = fixture.begin(isolation).await?;
        let b = fixture.begin(isolation).await?;
        for branch in [&a, &b] {
            for id in [1, 2] {
                branch.get(&replica, &key(id)).await?;
            }
        }
        let results = tokio::join!(
            async {
                set_balance(&*a, &replica, 1, -1).await?;
                a.commit().await
            },
            async {
                set_balance(&*b, &replica, 2, -1).await?;
                b.commit().await
            }
        );
        let failed: Vec<_> = [results.0, results.1].into_iter().filter_map(error_kind_of).collect();
        assert_eq!(failed.is_empty(), both_commit, "{isolation:?}: {failed:?}");
        let lock_errors = [ErrorKind::SerializationFailure, ErrorKind::LockTimeout, ErrorKind::Deadlock];
        let allowed_errors = if fixture.capabilities.optimistic { &lock_errors[..1] } else { &lock_errors[..] };
        assert!(failed.iter().all(|kind| allowed_errors.contains(kind)), "{failed:?}");
    }
    Ok(())
}

/// Checks that where `Serializable` locks its reads, other transactions cannot update those rows or insert phantoms.
pub async fn serializable_locks_reads(fixture: &Fixture) -> TestResult {
    if fixture.capabilities.optimistic {
        return Ok(());
    }
    let replica = fixture.accounts(3).await?;
    let reader = fixture.begin(Isolation::Serializable).await?;
    assert_eq!(count(&*reader, &replica, full_scan(&replica)).await?, 3);
    let writer = fixture.begin(Isolation::ReadCommitted).await?;
    assert_eq!(error_kind_of(set_balance(&*writer, &replica, 1, 5).await), Some(ErrorKind::LockTimeout));
    writer.rollback();
    assert_eq!(error_kind_of(fixture.write(&replica, vec![insert(4, "4@x", 1)]).await), Some(ErrorKind::LockTimeout));
    assert_eq!(count(&*reader, &replica, full_scan(&replica)).await?, 3);
    reader.commit().await?;
    fixture.write(&replica, vec![insert(4, "4@x", 1)]).await?;
    // Every kind of read fails on a row that has changed since the snapshot.
    for read_kind in 0..4 {
        let reader = fixture.begin(Isolation::Serializable).await?;
        reader.take_snapshot().await?;
        let id = 10 + read_kind;
        fixture.write(&replica, vec![insert(id, &format!("{id}@x"), 1)]).await?;
        let all = full_scan(&replica);
        let failed = match read_kind {
            0 => error_kind_of(reader.get(&replica, &key(id)).await),
            1 => error_kind_of(lock(&*reader, &replica, id).await),
            2 => error_kind_of(count(&*reader, &replica, ScanRequest { columns: vec![], ..all }).await),
            _ => error_kind_of(count(&*reader, &replica, all).await),
        };
        assert_eq!(failed, Some(ErrorKind::SerializationFailure), "{read_kind}");
    }
    Ok(())
}

pub async fn deadlocks(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(2).await?;
    let long_timeout = BranchOptions { lock_timeout: Duration::from_secs(20), ..BranchOptions::default() };
    let a = fixture.first_site().begin(long_timeout).await?;
    let b = fixture.first_site().begin(long_timeout).await?;
    lock(&*a, &replica, 1).await?;
    lock(&*b, &replica, 2).await?;
    let lock_or_roll_back = |branch: std::sync::Arc<dyn atoll_ports::site::Branch>, replica, id| async move {
        let outcome = lock(&*branch, &replica, id).await;
        if outcome.is_err() {
            branch.rollback();
        }
        outcome.map(|_| branch)
    };
    let (first, second) =
        tokio::join!(lock_or_roll_back(a, replica.clone(), 2), lock_or_roll_back(b, replica.clone(), 1));
    let outcomes = [first.map(|_| ()), second.map(|_| ())].map(error_kind_of);
    assert!(outcomes.contains(&Some(ErrorKind::Deadlock)) && outcomes.contains(&None), "{outcomes:?}");
    Ok(())
}

fn ids(rows: &[Row]) -> Vec<Value> {
    rows.iter().map(|row| row[0].clone()).collect()
}

pub async fn savepoints(fixture: &Fixture) -> TestResult {
    for isolation in LEVELS {
        let replica = fixture.accounts(1).await?;
        let branch = fixture.begin(isolation).await?;
        let outer = branch.savepoint();
        branch.rollback_to(outer);
        branch.apply(&replica, vec![insert(2, "2@x", 1)]).await?;
        let inner = branch.savepoint();
        let unused = branch.savepoint();
        branch.apply(&replica, vec![insert(3, "3@x", 1)]).await?;
        set_balance(&*branch, &replica, 2, 9).await?;
        branch.rollback_to(unused);
        branch.apply(&replica, vec![insert(4, "4@x", 1)]).await?;
        branch.rollback_to(inner);
        branch.rollback_to(inner);
        assert_eq!(branch.get(&replica, &key(2)).await?, Some(account(2, "2@x", 1)));
        branch.apply(&replica, vec![insert(5, "5@x", 1)]).await?;
        branch.commit().await?;
        assert_eq!(ids(&fixture.rows(&replica).await?), [1, 2, 5].map(Value::Int4));

        let branch = fixture.begin(isolation).await?;
        let start = branch.savepoint();
        branch.apply(&replica, vec![insert(6, "6@x", 1)]).await?;
        branch.rollback_to(start);
        assert!(!branch.has_writes(), "all writes were rolled back");
        branch.commit().await?;
        assert_eq!(fixture.rows(&replica).await?.len(), 3);
    }
    Ok(())
}

/// Checks that a failed call requires a rollback and is never partially committed.
pub async fn failed_calls(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(2).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    branch.apply(&replica, vec![insert(3, "3@x", 1)]).await?;
    let savepoint = branch.savepoint();
    let violation = branch.apply(&replica, vec![insert(4, "4@x", 1), insert(5, "1@x", 1)]).await;
    assert_eq!(error_kind_of(violation), Some(ErrorKind::UniqueViolation));
    branch.rollback_to(savepoint);
    branch.apply(&replica, vec![insert(6, "6@x", 1)]).await?;
    branch.commit().await?;
    assert_eq!(ids(&fixture.rows(&replica).await?), [1, 2, 3, 6].map(Value::Int4));

    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    branch.apply(&replica, vec![insert(7, "7@x", 1)]).await?;
    let violation = branch.apply(&replica, vec![insert(8, "8@x", 1), insert(9, "1@x", 1)]).await;
    assert_eq!(error_kind_of(violation), Some(ErrorKind::UniqueViolation));
    // The engine may commit the earlier calls or roll them back, but the commit's result must report which.
    let committed = branch.commit().await.is_ok();
    let committed_rows = fixture.rows(&replica).await?;
    assert!(!ids(&committed_rows).contains(&Value::Int4(8)), "part of a failed call was committed");
    assert_eq!(ids(&committed_rows).contains(&Value::Int4(7)), committed);

    let holder = fixture.begin(Isolation::ReadCommitted).await?;
    lock(&*holder, &replica, 1).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    let savepoint = branch.savepoint();
    for wait in [LockWait::Wait, LockWait::NoWait] {
        let rejected = branch.lock(&replica, &[key(1)], LockMode::Shared, wait).await;
        assert_eq!(error_kind_of(rejected), Some(ErrorKind::LockTimeout));
        branch.rollback_to(savepoint);
    }
    holder.rollback();
    assert!(lock(&*branch, &replica, 1).await?.locked);
    Ok(())
}

pub async fn statistics(fixture: &Fixture) -> TestResult {
    let replica = fixture.create(&accounts()).await?;
    fixture.write(&replica, (0..500).map(|i| insert(i, &format!("{i}"), 0)).collect()).await?;
    fixture.analyze(&replica).await?;
    let deadline = Instant::now() + Duration::from_secs(25);
    // Statistics are approximate and are fetched in the background.
    loop {
        let stats = fixture.first_site().statistics(replica.fragment);
        if stats.rows == 500 && stats.bytes > 0 {
            break;
        }
        assert!(Instant::now() < deadline, "{stats:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let before = fixture.first_site().statistics(replica.fragment).change_version;
    fixture.write(&replica, vec![insert(-1, "-1", 0)]).await?;
    assert!(fixture.first_site().statistics(replica.fragment).change_version > before);
    // A replica that does not exist has no rows.
    let branch = begin(fixture.first_site(), Isolation::ReadCommitted).await?;
    drop(branch);
    assert_eq!(fixture.first_site().statistics(accounts().fragments[0].id).rows, 0);
    Ok(())
}
