//! Tests of the writes that a branch on another node sends with its next request.

use crate::fixture::{Fixture, TestResult, account, error_kind_of, full_scan, insert, key, lock, rows, text, update};
use crate::remote::in_memory;
use atoll_model::{ErrorKind, Result, Row};
use atoll_ports::site::{Branch, Buffering, Isolation, LockMode, LockWait, PreparedName, Replica, RowChange};

fn first_account(balance: i64) -> Row {
    account(1, "1@x", balance)
}

/// Returns a change that only the site rejects. It stands for a write to a full disk.
fn rejected_change() -> RowChange {
    let mut new = first_account(0);
    new[2] = text("not a number");
    update(first_account(100), new)
}

async fn lock_for_update(branch: &dyn Branch, replica: &Replica) -> Result<Option<Row>> {
    let mut locked = branch.lock(replica, &[key(1)], LockMode::NoKeyExclusive, LockWait::NoWait).await?;
    Ok(locked.pop().and_then(|locked| locked.row))
}

#[tokio::test]
async fn later_requests_see_buffered_writes() -> TestResult {
    let fixture = Fixture::remote(in_memory).await?;
    let replica = fixture.accounts(1).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    lock(&*branch, &replica, 1).await?;
    for balance in 100..103 {
        assert_eq!(lock_for_update(&*branch, &replica).await?, Some(first_account(balance)));
        branch
            .apply_buffered(
                &replica,
                vec![update(first_account(balance), first_account(balance + 1))],
                Buffering::IfInfallible,
            )
            .await?;
        assert!(branch.has_writes());
    }
    let savepoint = branch.savepoint();
    let outcome = branch.apply_buffered(&replica, vec![rejected_change()], Buffering::IfInfallible).await;
    assert_eq!(error_kind_of(outcome), Some(ErrorKind::DatatypeMismatch), "nothing is buffered after a savepoint");
    branch.rollback_to(savepoint);
    branch.commit().await?;
    assert_eq!(fixture.rows(&replica).await?, [first_account(103)]);
    Ok(())
}

#[tokio::test]
async fn violations_are_reported_by_their_own_call() -> TestResult {
    let fixture = Fixture::remote(in_memory).await?;
    for change in [
        insert(2, "new", 0),
        update(first_account(100), account(2, "1@x", 100)),
        update(first_account(100), account(1, "2@x", 100)),
    ] {
        let replica = fixture.accounts(2).await?;
        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        lock(&*branch, &replica, 1).await?;
        let outcome = branch.apply_buffered(&replica, vec![change], Buffering::IfInfallible).await;
        assert_eq!(error_kind_of(outcome), Some(ErrorKind::UniqueViolation));
    }
    Ok(())
}

#[tokio::test]
async fn violation_by_a_fallible_write_fails_the_commit() -> TestResult {
    let fixture = Fixture::remote(in_memory).await?;
    let replica = fixture.accounts(1).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    lock(&*branch, &replica, 1).await?;
    branch.apply_buffered(&replica, vec![insert(1, "new", 0)], Buffering::EvenIfFallible).await?;
    assert_eq!(error_kind_of(branch.commit().await), Some(ErrorKind::UniqueViolation));
    assert_eq!(fixture.rows(&replica).await?, [first_account(100)]);
    Ok(())
}

#[tokio::test]
async fn failed_buffered_write_prevents_the_commit() -> TestResult {
    let fixture = Fixture::remote(in_memory).await?;
    let replica = fixture.accounts(1).await?;
    let failure = Some(ErrorKind::DatatypeMismatch);
    for prepares in [false, true] {
        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        branch.apply(&replica, vec![insert(2, "2@x", 0)]).await?;
        lock(&*branch, &replica, 1).await?;
        branch.apply_buffered(&replica, vec![rejected_change()], Buffering::IfInfallible).await?;
        let savepoint = branch.savepoint();
        assert_eq!(error_kind_of(rows(&*branch, &replica, full_scan(&replica)).await), failure);
        branch.rollback_to(savepoint);
        let name = PreparedName::new("atoll_buffered")?;
        let outcome = if prepares { branch.prepare(&name).await } else { branch.commit().await.map(drop) };
        assert_eq!(error_kind_of(outcome), failure);
        assert_eq!(fixture.rows(&replica).await?, [first_account(100)]);
    }
    Ok(())
}

#[tokio::test]
async fn locked_row_is_read_again_after_a_write_or_rollback() -> TestResult {
    let fixture = Fixture::remote(in_memory).await?;
    let replica = fixture.accounts(1).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    let savepoint = branch.savepoint();
    lock(&*branch, &replica, 1).await?;
    branch.apply(&replica, vec![update(first_account(100), first_account(1))]).await?;
    assert_eq!(lock_for_update(&*branch, &replica).await?, Some(first_account(1)));
    lock(&*branch, &replica, 1).await?;
    branch.rollback_to(savepoint);
    assert_eq!(lock_for_update(&*branch, &replica).await?, Some(first_account(100)));
    Ok(())
}
