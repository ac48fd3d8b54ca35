//! Tests of features specific to embedded sites: preparing node metadata with a transaction, and fencing by coordinator
//! epoch.

use crate::fixture::{TestResult, accounts, begin, error_kind_of, full_scan, insert, replica, rows};
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_model::{ErrorKind, Result, SiteId};
use atoll_ports::site::{Branch, FinishOutcome, Isolation, Meta, ParticipantId, PreparedName};
use atoll_storage::{Store, StoreOptions};
use std::path::Path;
use std::sync::Arc;

fn open(dir: &Path) -> Result<Arc<EmbeddedEngine>> {
    let store = Store::open(dir, StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
    EmbeddedEngine::new(Arc::new(store), ParticipantId(1), 1 << 20)
}

fn meta(branch: &dyn Branch) -> std::result::Result<&dyn Meta, &'static str> {
    branch.meta().ok_or("the branch has no node metadata")
}

#[tokio::test]
async fn next_coordinator_finishes_in_doubt_transactions() -> TestResult {
    let dir = tempfile::tempdir()?;
    let at = replica(&accounts(), 0, SiteId(1));
    let name = PreparedName::new("atoll_test:1")?;
    let engine = open(dir.path())?;
    engine.admit(1).await?;
    let first = engine.site_for_epoch(SiteId(1), 1)?;
    let branch = begin(&first, Isolation::ReadCommitted).await?;
    branch.apply(&at, vec![insert(1, "1@x", 1)]).await?;
    meta(&*branch)?.put(b"own", Some(b"value".to_vec()));
    branch.prepare(&name).await?;
    let stale_branch = begin(&first, Isolation::ReadCommitted).await?;
    stale_branch.apply(&at, vec![insert(2, "2@x", 1)]).await?;
    engine.admit(2).await?;
    assert_eq!(error_kind_of(stale_branch.commit().await), Some(ErrorKind::CoordinatorChanged));
    assert_eq!(error_kind_of(first.finish(&name, false).await), Some(ErrorKind::CoordinatorChanged));
    assert_eq!(error_kind_of(engine.admit(1).await), Some(ErrorKind::CoordinatorChanged));
    drop((branch, stale_branch, first, engine));

    let engine = open(dir.path())?;
    let second = engine.site_for_epoch(SiteId(1), 2)?;
    let prepared = second.prepared().await?;
    assert!(prepared.len() == 1 && prepared[0].name == name && prepared[0].prepared_at > Some(0), "{prepared:?}");
    let branch = begin(&second, Isolation::ReadCommitted).await?;
    assert_eq!(error_kind_of(branch.apply(&at, vec![insert(1, "2@x", 1)]).await), Some(ErrorKind::LockTimeout));
    assert!(meta(&*branch)?.get(b"own")?.is_none());
    drop(branch);
    assert_eq!(second.finish(&name, true).await?, FinishOutcome::Resolved);
    let branch = begin(&second, Isolation::ReadCommitted).await?;
    assert_eq!(rows(&*branch, &at, full_scan(&at)).await?.len(), 1);
    assert_eq!(meta(&*branch)?.get(b"own")?.as_deref(), Some(b"value".as_slice()));
    assert_eq!(second.statistics(at.fragment).rows, 1);
    Ok(())
}
