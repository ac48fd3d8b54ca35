//! Checks of two-phase commit.

use crate::fixture::{Fixture, LOCK_TIMEOUT, TestResult, account, begin, failure, insert, key, lock, set};
use atoll_model::ErrorKind;
use atoll_ports::site::{FinishOutcome, Isolation, LockMode, LockWait, PreparedName};

pub async fn prepared_and_finished(world: &Fixture) -> TestResult {
    let at = world.accounts(2).await?;
    let site = world.first_site();
    let (keep, undo) = (PreparedName::new("atoll_test:1")?, PreparedName::new("atoll_test:2")?);
    if !world.capabilities.prepares {
        let branch = world.begin(Isolation::ReadCommitted).await?;
        branch.apply(&at, vec![insert(3, "3@x", 1)]).await?;
        assert_eq!(failure(branch.prepare(&keep).await), Some(ErrorKind::NotSupported));
        branch.rollback();
        assert!(site.in_doubt().await?.is_empty());
        return Ok(());
    }
    for (gid, id) in [(&keep, 3), (&undo, 4)] {
        let branch = world.begin(Isolation::ReadCommitted).await?;
        branch.apply(&at, vec![insert(id, &format!("{id}@x"), 1)]).await?;
        branch.prepare(gid).await?;
        assert!(
            failure(branch.apply(&at, vec![insert(9, "9@x", 1)]).await).is_some(),
            "a prepared branch accepts no further calls"
        );
        branch.rollback();
    }
    assert_eq!(world.rows(&at).await?.len(), 2);
    assert_eq!(site.in_doubt().await?, [keep.clone(), undo.clone()]);
    assert_eq!(site.finish(&keep, true).await?, FinishOutcome::Now);
    assert_eq!(site.finish(&undo, false).await?, FinishOutcome::Now);
    assert!(site.in_doubt().await?.is_empty());
    // Finishing is idempotent.
    assert_eq!(site.finish(&keep, true).await?, FinishOutcome::Missing);
    assert_eq!(site.finish(&undo, false).await?, FinishOutcome::Missing);
    assert_eq!(world.rows(&at).await?[2], account(3, "3@x", 1));

    // A failed branch cannot be prepared.
    let branch = world.begin(Isolation::ReadCommitted).await?;
    branch.apply(&at, vec![insert(5, "5@x", 1)]).await?;
    assert!(branch.apply(&at, vec![insert(6, "1@x", 1)]).await.is_err());
    assert!(branch.prepare(&keep).await.is_err());
    assert!(site.in_doubt().await?.is_empty());
    // Two prepared transactions cannot share a name.
    let (a, b) = (world.begin(Isolation::ReadCommitted).await?, world.begin(Isolation::ReadCommitted).await?);
    a.apply(&at, vec![insert(7, "7@x", 1)]).await?;
    b.apply(&at, vec![insert(8, "8@x", 1)]).await?;
    a.prepare(&keep).await?;
    assert_eq!(failure(b.prepare(&keep).await), Some(ErrorKind::DuplicateObject));
    site.finish(&keep, true).await?;
    assert_eq!(world.rows(&at).await?.len(), 4);
    Ok(())
}

/// Checks that a prepared branch keeps its locks until it is finished, even if it has written nothing.
pub async fn prepared_branch_keeps_locks(world: &Fixture) -> TestResult {
    if !world.capabilities.prepares {
        return Ok(());
    }
    let at = world.accounts(2).await?;
    let gid = PreparedName::new("atoll_test:locks")?;
    let branch = world.begin(Isolation::ReadCommitted).await?;
    lock(&*branch, &at, 1).await?;
    branch.prepare(&gid).await?;
    drop(branch);
    let other = world.begin(Isolation::ReadCommitted).await?;
    assert_eq!(failure(lock(&*other, &at, 1).await), Some(ErrorKind::LockTimeout));
    other.rollback();
    world.first_site().finish(&gid, true).await?;
    let other = world.begin(Isolation::ReadCommitted).await?;
    set(&*other, &at, 1, 3).await?;
    other.commit().await?;

    // A branch that got none of its requested locks must either report that it holds no locks or accept a prepare.
    let holder = world.begin(Isolation::ReadCommitted).await?;
    lock(&*holder, &at, 1).await?;
    let empty = world.begin(Isolation::ReadCommitted).await?;
    let found = empty.lock(&at, &[key(1)], LockMode::Exclusive, LockWait::SkipLocked).await?;
    assert!(!found[0].locked);
    if empty.has_locks() {
        empty.prepare(&gid).await?;
        assert_eq!(world.first_site().finish(&gid, true).await?, FinishOutcome::Now);
    }
    empty.rollback();
    holder.rollback();

    // A branch that has neither locked nor written leaves no prepared transaction behind.
    let idle = begin(world.first_site(), Isolation::ReadCommitted).await?;
    assert!(idle.get(&at, &key(1)).await?.is_some());
    idle.prepare(&gid).await?;
    world.first_site().finish(&gid, true).await?;
    tokio::time::sleep(LOCK_TIMEOUT / 10).await;
    assert!(world.first_site().in_doubt().await?.is_empty());
    Ok(())
}

pub async fn unknown_names(world: &Fixture) -> TestResult {
    let unknown = PreparedName::new("atoll_test:unknown")?;
    assert_eq!(world.first_site().finish(&unknown, true).await?, FinishOutcome::Missing);
    for bad in ["x", "atoll_a'b", "atoll_a b", ""] {
        assert!(PreparedName::new(bad).is_err(), "{bad}");
    }
    assert!(PreparedName::new(format!("atoll_{}", "x".repeat(199))).is_err());
    Ok(())
}
