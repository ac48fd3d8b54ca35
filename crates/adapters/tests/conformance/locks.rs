//! Checks of row locks, and of value locks, which protect a unique index value whether or not a row has it.

use crate::fixture::{
    Fixture, LOCK_TIMEOUT, TestResult, account, begin, error_kind_of, fragmented_accounts, full_scan, insert, key,
    lock, replica, rows, set_balance, text, update,
};
use atoll_model::{ErrorKind, IndexId};
use atoll_ports::site::{Branch, BranchOptions, Isolation, LockMode, LockWait, Replica, RowChange};
use std::time::Duration;

const EMAIL: Option<IndexId> = Some(IndexId(1));

pub async fn exclusive_and_shared(fixture: &Fixture) -> TestResult {
    let target = fixture.accounts(2).await?;
    let holder = fixture.begin(Isolation::ReadCommitted).await?;
    let one = [key(1)];
    for (held, requested, is_compatible) in [
        (LockMode::Shared, LockMode::Shared, true),
        (LockMode::Shared, LockMode::Exclusive, false),
        (LockMode::Exclusive, LockMode::Shared, false),
        (LockMode::Exclusive, LockMode::Exclusive, false),
    ] {
        let locked = holder.lock(&target, &one, held, LockWait::Wait).await?;
        assert!(locked[0].locked && !locked[0].changed && locked[0].row == Some(account(1, "1@x", 100)));
        for wait in [LockWait::Wait, LockWait::NoWait] {
            let other = fixture.begin(Isolation::ReadCommitted).await?;
            let outcome = other.lock(&target, &one, requested, wait).await;
            let expected = if is_compatible { None } else { Some(ErrorKind::LockTimeout) };
            assert_eq!(error_kind_of(outcome), expected, "{held:?} {requested:?} {wait:?}");
            other.rollback();
        }
        // Locks do not block readers.
        assert!(fixture.begin(Isolation::ReadCommitted).await?.get(&target, &key(1)).await?.is_some());
    }
    let other = fixture.begin(Isolation::ReadCommitted).await?;
    let rejected =
        other.lock(&target, &one, LockMode::Shared, LockWait::NoWait).await.map_err(|e| e.message().to_owned());
    assert_eq!(rejected.err().as_deref(), Some("could not obtain lock on row in relation \"accounts\""));

    // Replicas at sites of the same participant share their locks.
    let [first_site, second_site] = &fixture.sites;
    if first_site.participant() == second_site.participant() {
        let other_replica = replica(&target.table, 0, second_site.id());
        let other = begin(second_site, Isolation::ReadCommitted).await?;
        assert_eq!(
            error_kind_of(other.lock(&other_replica, &one, LockMode::Shared, LockWait::NoWait).await),
            Some(ErrorKind::LockTimeout)
        );
    }
    Ok(())
}

/// Checks that under `ReadCommitted`, locking reports a row that has changed since the statement read it.
pub async fn changed_rows(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(4).await?;
    // Test both as the transaction's first use of the site and after it has written there.
    for has_own_write in [false, true] {
        let balance = 50 + i64::from(has_own_write);
        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        if has_own_write {
            branch.apply(&replica, vec![insert(100, "100@x", 1)]).await?;
            branch.begin_statement();
        }
        let scanned_rows = rows(&*branch, &replica, full_scan(&replica)).await?;
        let other = fixture.begin(Isolation::ReadCommitted).await?;
        set_balance(&*other, &replica, 1, balance).await?;
        lock(&*other, &replica, 2).await?;
        other.commit().await?;
        let locked = branch.lock(&replica, &[key(1), key(2)], LockMode::Exclusive, LockWait::Wait).await?;
        assert_eq!(locked[0].row, Some(account(1, "1@x", balance)));
        assert_eq!(locked.iter().map(|l| l.changed).collect::<Vec<_>>(), [true, false], "seen: {scanned_rows:?}");

        // The branch's own writes do not count as concurrent changes.
        branch.begin_statement();
        set_balance(&*branch, &replica, 2, 1).await?;
        let savepoint = branch.savepoint();
        set_balance(&*branch, &replica, 3, 1).await?;
        rows(&*branch, &replica, full_scan(&replica)).await?;
        set_balance(&*branch, &replica, 4, 1).await?;
        let keys = [key(2), key(3), key(4)];
        let locked = branch.lock(&replica, &keys, LockMode::Exclusive, LockWait::Wait).await?;
        assert!(locked.iter().all(|l| l.locked && !l.changed), "{locked:?}");
        branch.rollback_to(savepoint);
        branch.rollback();
    }

    // `other` starts before the statement and changes the row after a savepoint. Once `other` has committed, the
    // following statement must see the row as unchanged, even while an older transaction is still running.
    let earlier = fixture.begin(Isolation::ReadCommitted).await?;
    let other = fixture.begin(Isolation::ReadCommitted).await?;
    set_balance(&*earlier, &replica, 1, 7).await?;
    set_balance(&*other, &replica, 2, 7).await?;
    other.savepoint();
    set_balance(&*other, &replica, 3, 7).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    rows(&*branch, &replica, full_scan(&replica)).await?;
    other.commit().await?;
    assert!(lock(&*branch, &replica, 3).await?.changed);
    branch.begin_statement();
    rows(&*branch, &replica, full_scan(&replica)).await?;
    assert!(!lock(&*branch, &replica, 3).await?.changed);
    branch.rollback();
    earlier.rollback();

    // The row is deleted after it was read.
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    rows(&*branch, &replica, full_scan(&replica)).await?;
    let other = fixture.begin(Isolation::ReadCommitted).await?;
    let row = lock(&*other, &replica, 4).await?.row.ok_or("a row")?;
    other.apply(&replica, vec![RowChange::Delete(row)]).await?;
    other.commit().await?;
    let deleted = lock(&*branch, &replica, 4).await?;
    assert!(deleted.locked && deleted.changed && deleted.row.is_none(), "{deleted:?}");
    // The next statement does not report the deleted row as changed.
    branch.begin_statement();
    assert!(!lock(&*branch, &replica, 4).await?.changed);
    Ok(())
}

pub async fn skipped_rows(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(3).await?;
    let holder = fixture.begin(Isolation::ReadCommitted).await?;
    lock(&*holder, &replica, 2).await?;
    let other = fixture.begin(Isolation::ReadCommitted).await?;
    let keys = [key(1), key(2), key(3), key(9)];
    let locked_rows = other.lock(&replica, &keys, LockMode::Exclusive, LockWait::SkipLocked).await?;
    assert_eq!(locked_rows.iter().map(|l| l.locked).collect::<Vec<_>>(), [true, false, true, true]);
    assert_eq!(locked_rows.iter().map(|l| l.row.is_some()).collect::<Vec<_>>(), [true, false, true, false]);
    let locked_rows = other.lock(&replica, &[key(2)], LockMode::Exclusive, LockWait::SkipLocked).await?;
    assert!(!locked_rows[0].locked);
    Ok(())
}

/// Checks that `NOWAIT` and `SKIP LOCKED` never see the locks of a finished transaction, although its rollback at the
/// site is not awaited.
pub async fn locks_end_with_their_transaction(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(2).await?;
    for round in 0..120 {
        let holder = fixture.begin(Isolation::ReadCommitted).await?;
        let next = fixture.begin(Isolation::ReadCommitted).await?;
        // Give this branch its own connection first, so that its next request is sent immediately.
        lock(&*next, &replica, 2).await?;
        lock(&*holder, &replica, 1).await?;
        match round % 3 {
            0 => drop(holder.commit().await?),
            1 => holder.rollback(),
            _ => {
                holder.apply(&replica, (10..60).map(|id| insert(id, &format!("{id}@x"), 0)).collect()).await?;
                drop(holder);
            }
        }
        let wait = [LockWait::NoWait, LockWait::SkipLocked][round % 2];
        assert!(next.lock(&replica, &[key(1)], LockMode::Exclusive, wait).await?[0].locked, "round {round}");
    }
    Ok(())
}

pub async fn missing_rows(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(1).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    let locked_rows = branch.lock(&replica, &[key(9), key(1)], LockMode::Exclusive, LockWait::Wait).await?;
    assert!(locked_rows[0].locked && locked_rows[0].row.is_none() && !locked_rows[0].changed);
    assert!(locked_rows[1].row.is_some());
    Ok(())
}

/// Checks that results are returned in the order of the requested keys.
pub async fn many_keys(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(3000).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    let ids: Vec<i32> = (1..=3000).map(|i| (i * 7919) % 3001).collect();
    let keys: Vec<_> = ids.iter().map(|id| key(*id)).collect();
    let locked_rows = branch.lock(&replica, &keys, LockMode::Exclusive, LockWait::Wait).await?;
    for (id, locked) in ids.iter().zip(locked_rows) {
        assert_eq!(locked.row, Some(account(*id, &format!("{id}@x"), 100)));
    }
    assert!(branch.lock(&replica, &[], LockMode::Exclusive, LockWait::Wait).await?.is_empty());
    Ok(())
}

pub async fn unique_values(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(3).await?;
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead] {
        let branch = fixture.begin(isolation).await?;
        let found = branch.find_unique(&replica, EMAIL, &[text("3@x")], LockMode::Shared).await?;
        assert_eq!(found, Some(account(3, "3@x", 100)));
        assert_eq!(
            branch.find_unique(&replica, None, &key(2), LockMode::Exclusive).await?,
            Some(account(2, "2@x", 100))
        );
        assert_eq!(branch.find_unique(&replica, EMAIL, &[text("none")], LockMode::Exclusive).await?, None);
        assert_eq!(branch.find_unique(&replica, EMAIL, &[atoll_model::Value::Null], LockMode::Exclusive).await?, None);
        // The lookup finds the branch's own insert.
        branch.apply(&replica, vec![insert(4, "4@x", 1)]).await?;
        assert_eq!(
            branch.find_unique(&replica, EMAIL, &[text("4@x")], LockMode::Shared).await?,
            Some(account(4, "4@x", 1))
        );
        // The lookup does not find a row that the branch has deleted, although other transactions still see it.
        branch.lock(&replica, &[key(3)], LockMode::Exclusive, LockWait::Wait).await?;
        branch.apply(&replica, vec![RowChange::Delete(account(3, "3@x", 100))]).await?;
        assert_eq!(branch.find_unique(&replica, EMAIL, &[text("3@x")], LockMode::Shared).await?, None);
        assert_eq!(branch.find_unique(&replica, None, &key(3), LockMode::Exclusive).await?, None);
    }
    Ok(())
}

async fn insert_account(branch: &dyn Branch, replica: &Replica, id: i32, email: &str) -> atoll_model::Result<()> {
    branch.apply(replica, vec![insert(id, email, 1)]).await
}

/// Checks that a value that was not found stays absent until the branch ends.
pub async fn values_without_rows(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(1).await?;
    let holder = fixture.begin(Isolation::ReadCommitted).await?;
    assert_eq!(holder.find_unique(&replica, EMAIL, &[text("new")], LockMode::Exclusive).await?, None);
    assert_eq!(holder.find_unique(&replica, None, &key(7), LockMode::Exclusive).await?, None);
    for attempt in 0..3 {
        let other = fixture.begin(Isolation::ReadCommitted).await?;
        let outcome = match attempt {
            0 => insert_account(&*other, &replica, 8, "new").await,
            1 => insert_account(&*other, &replica, 7, "other").await,
            _ => other.find_unique(&replica, EMAIL, &[text("new")], LockMode::Shared).await.map(|_| ()),
        };
        assert_eq!(error_kind_of(outcome), Some(ErrorKind::LockTimeout), "{attempt}");
    }
    let other = fixture.begin(Isolation::ReadCommitted).await?;
    insert_account(&*other, &replica, 9, "another").await?;
    other.commit().await?;
    // A waiting lookup sees the row that the lock holder inserted.
    insert_account(&*holder, &replica, 7, "new").await?;
    let waiter = fixture
        .first_site()
        .begin(BranchOptions { lock_timeout: Duration::from_secs(10), ..BranchOptions::default() })
        .await?;
    let value = [text("new")];
    let lookup = waiter.find_unique(&replica, EMAIL, &value, LockMode::Exclusive);
    let release = async {
        tokio::time::sleep(LOCK_TIMEOUT).await;
        holder.commit().await
    };
    let (found, committed) = tokio::join!(lookup, release);
    committed?;
    assert_eq!(found?, Some(account(7, "new", 1)));
    Ok(())
}

/// Checks that a value that is unique across fragments is locked in all of them.
pub async fn values_over_fragments(fixture: &Fixture) -> TestResult {
    let table = fragmented_accounts();
    let first = fixture.create(&table).await?;
    let second = replica(&table, 1, fixture.first_site().id());
    let value = [text("both")];
    let holder = fixture.begin(Isolation::ReadCommitted).await?;
    insert_account(&*holder, &first, 1, "both").await?;
    let other = fixture.begin(Isolation::ReadCommitted).await?;
    assert_eq!(error_kind_of(insert_account(&*other, &second, 2, "both").await), Some(ErrorKind::LockTimeout));
    other.rollback();
    holder.commit().await?;
    let other = fixture.begin(Isolation::ReadCommitted).await?;
    insert_account(&*other, &second, 2, "both").await?;
    assert_eq!(other.find_unique(&first, EMAIL, &value, LockMode::Exclusive).await?, Some(account(1, "both", 1)));
    other.rollback();

    // The same holds for bulk inserts, and for a value set by an update.
    let holder = fixture.begin(Isolation::ReadCommitted).await?;
    holder.apply(&first, (10..1000).map(|i| insert(i, &format!("{i}"), 1)).collect()).await?;
    let other = fixture.begin(Isolation::ReadCommitted).await?;
    assert_eq!(error_kind_of(insert_account(&*other, &second, 2000, "500").await), Some(ErrorKind::LockTimeout));
    other.rollback();
    holder.commit().await?;
    let holder = fixture.begin(Isolation::ReadCommitted).await?;
    lock(&*holder, &first, 1).await?;
    holder.apply(&first, vec![update(account(1, "both", 1), account(1, "else", 1))]).await?;
    let other = fixture.begin(Isolation::ReadCommitted).await?;
    assert_eq!(error_kind_of(insert_account(&*other, &second, 2, "else").await), Some(ErrorKind::LockTimeout));
    Ok(())
}

/// Checks that a lookup does not miss a unique value that was committed after the snapshot.
pub async fn stricter_levels_see_new_values(fixture: &Fixture) -> TestResult {
    let table = fragmented_accounts();
    let first = fixture.create(&table).await?;
    for &isolation in &fixture.snapshot_levels()[1..] {
        let branch = fixture.begin(isolation).await?;
        let email = format!("{isolation:?}");
        rows(&*branch, &first, full_scan(&first)).await?;
        let id = if isolation == Isolation::Serializable { 1 } else { 2 };
        fixture.write(&first, vec![insert(id, &email, 1)]).await?;
        let found = branch.find_unique(&first, EMAIL, &[text(&email)], LockMode::Exclusive).await;
        match found {
            Ok(row) => assert_eq!(row, Some(account(id, &email, 1))),
            Err(error) => assert_eq!(error.kind(), ErrorKind::SerializationFailure),
        }
    }
    Ok(())
}
