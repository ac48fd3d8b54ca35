//! Checks of two-phase commit.

use crate::fixture::{
    Fixture, LOCK_TIMEOUT, TestResult, account, begin, error_kind_of, insert, key, lock, set_balance,
};
use atoll_model::ErrorKind;
use atoll_ports::site::{FinishOutcome, Isolation, LockMode, LockWait, PreparedName};

pub async fn prepared_and_finished(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(2).await?;
    let site = fixture.first_site();
    let to_commit = PreparedName::new("atoll_test:1")?;
    let to_roll_back = PreparedName::new("atoll_test:2")?;
    if !fixture.capabilities.supports_prepare {
        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        branch.apply(&replica, vec![insert(3, "3@x", 1)]).await?;
        assert_eq!(error_kind_of(branch.prepare(&to_commit).await), Some(ErrorKind::NotSupported));
        branch.rollback();
        assert!(site.in_doubt().await?.is_empty());
        return Ok(());
    }
    for (gid, id) in [(&to_commit, 3), (&to_roll_back, 4)] {
        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        branch.apply(&replica, vec![insert(id, &format!("{id}@x"), 1)]).await?;
        branch.prepare(gid).await?;
        assert!(
            error_kind_of(branch.apply(&replica, vec![insert(9, "9@x", 1)]).await).is_some(),
            "a prepared branch accepts no further calls"
        );
        branch.rollback();
    }
    assert_eq!(fixture.rows(&replica).await?.len(), 2);
    assert_eq!(site.in_doubt().await?, [to_commit.clone(), to_roll_back.clone()]);
    assert_eq!(site.finish(&to_commit, true).await?, FinishOutcome::Resolved);
    assert_eq!(site.finish(&to_roll_back, false).await?, FinishOutcome::Resolved);
    assert!(site.in_doubt().await?.is_empty());
    // Finishing is idempotent.
    assert_eq!(site.finish(&to_commit, true).await?, FinishOutcome::Missing);
    assert_eq!(site.finish(&to_roll_back, false).await?, FinishOutcome::Missing);
    assert_eq!(fixture.rows(&replica).await?[2], account(3, "3@x", 1));

    // A failed branch cannot be prepared.
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    branch.apply(&replica, vec![insert(5, "5@x", 1)]).await?;
    assert!(branch.apply(&replica, vec![insert(6, "1@x", 1)]).await.is_err());
    assert!(branch.prepare(&to_commit).await.is_err());
    assert!(site.in_doubt().await?.is_empty());
    // Two prepared transactions cannot share a name.
    let a = fixture.begin(Isolation::ReadCommitted).await?;
    let b = fixture.begin(Isolation::ReadCommitted).await?;
    a.apply(&replica, vec![insert(7, "7@x", 1)]).await?;
    b.apply(&replica, vec![insert(8, "8@x", 1)]).await?;
    a.prepare(&to_commit).await?;
    assert_eq!(error_kind_of(b.prepare(&to_commit).await), Some(ErrorKind::DuplicateObject));
    site.finish(&to_commit, true).await?;
    assert_eq!(fixture.rows(&replica).await?.len(), 4);
    Ok(())
}

/// Checks that a prepared branch keeps its locks until it is finished, even if it has written nothing.
pub async fn prepared_branch_keeps_locks(fixture: &Fixture) -> TestResult {
    if !fixture.capabilities.supports_prepare {
        return Ok(());
    }
    let replica = fixture.accounts(2).await?;
    let gid = PreparedName::new("atoll_test:locks")?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    lock(&*branch, &replica, 1).await?;
    branch.prepare(&gid).await?;
    drop(branch);
    let other = fixture.begin(Isolation::ReadCommitted).await?;
    assert_eq!(error_kind_of(lock(&*other, &replica, 1).await), Some(ErrorKind::LockTimeout));
    other.rollback();
    fixture.first_site().finish(&gid, true).await?;
    let other = fixture.begin(Isolation::ReadCommitted).await?;
    set_balance(&*other, &replica, 1, 3).await?;
    other.commit().await?;

    // A branch that got none of its requested locks must either report that it holds no locks or accept a prepare.
    let holder = fixture.begin(Isolation::ReadCommitted).await?;
    lock(&*holder, &replica, 1).await?;
    let empty = fixture.begin(Isolation::ReadCommitted).await?;
    let locked_rows = empty.lock(&replica, &[key(1)], LockMode::Exclusive, LockWait::SkipLocked).await?;
    assert!(!locked_rows[0].locked);
    if empty.has_locks() {
        empty.prepare(&gid).await?;
        assert_eq!(fixture.first_site().finish(&gid, true).await?, FinishOutcome::Resolved);
    }
    empty.rollback();
    holder.rollback();

    // A branch that has neither locked nor written leaves no prepared transaction behind.
    let idle = begin(fixture.first_site(), Isolation::ReadCommitted).await?;
    assert!(idle.get(&replica, &key(1)).await?.is_some());
    idle.prepare(&gid).await?;
    fixture.first_site().finish(&gid, true).await?;
    tokio::time::sleep(LOCK_TIMEOUT / 10).await;
    assert!(fixture.first_site().in_doubt().await?.is_empty());
    Ok(())
}

pub async fn unknown_names(fixture: &Fixture) -> TestResult {
    let unknown = PreparedName::new("atoll_test:unknown")?;
    assert_eq!(fixture.first_site().finish(&unknown, true).await?, FinishOutcome::Missing);
    for bad in ["x", "atoll_a'b", "atoll_a b", ""] {
        assert!(PreparedName::new(bad).is_err(), "{bad}");
    }
    assert!(PreparedName::new(format!("atoll_{}", "x".repeat(199))).is_err());
    Ok(())
}
