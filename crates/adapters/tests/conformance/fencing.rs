//! Tests of fencing a node's ended incarnations at an external database that all nodes access directly.

use crate::faults::create_accounts;
use crate::fixture::{TestResult, begin, definition, insert, key};
use crate::maria::Maria;
use crate::server::Server;
use atoll_adapters::site::{Owner, open_database};
use atoll_model::{ClusterId, Error, Result, SiteEngine};
use atoll_ports::site::{FenceTarget, Isolation, Site};
use std::sync::Arc;

/// Checks that a fenced incarnation cannot commit its open transactions, and that others are unaffected.
async fn check_fencing(open: impl Fn(u64, u32) -> Result<Arc<dyn Site>>) -> TestResult {
    let (lost, present, next, other_cluster) = (open(1, 1)?, open(1, 2)?, open(1, 12)?, open(2, 1)?);
    let at = create_accounts(&lost, 1).await?;
    let writing = async |site: &Arc<dyn Site>, id: i32| {
        let branch = begin(site, Isolation::ReadCommitted).await?;
        branch.apply(&at, vec![insert(id, &id.to_string(), 1)]).await?;
        Ok::<_, Error>(branch)
    };
    let too_late = writing(&lost, 10).await?;
    let (other, foreign) = (writing(&next, 11).await?, writing(&other_cluster, 12).await?);
    present.fence_incarnations(FenceTarget::Incarnation(1)).await?;
    // The fenced incarnation's locks are released immediately.
    writing(&present, 10).await?.commit().await?;
    assert!(too_late.commit().await.is_err());
    other.commit().await?;
    foreign.commit().await?;

    let (too_late, foreign) = (writing(&next, 20).await?, writing(&other_cluster, 21).await?);
    present.fence_incarnations(FenceTarget::AllOthers).await?;
    writing(&present, 20).await?.commit().await?;
    assert!(too_late.commit().await.is_err());
    foreign.commit().await?;
    let reading = begin(&present, Isolation::ReadCommitted).await?;
    for id in [10, 11, 12, 20, 21] {
        assert!(reading.get(&at, &key(id)).await?.is_some(), "{id}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_fences_ended_incarnations() -> TestResult {
    let server = Server::start().await?;
    let url = server.url("postgres");
    check_fencing(|cluster, incarnation| {
        let site = definition(SiteEngine::Postgres, 1, &url, &[]);
        open_database(&site, Some(Owner::new(ClusterId(cluster), incarnation)))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb_fences_ended_incarnations() -> TestResult {
    let server = Maria::start().await?;
    let url = server.url("app");
    check_fencing(|cluster, incarnation| {
        let site = definition(SiteEngine::Mysql, 1, &url, &[]);
        open_database(&site, Some(Owner::new(ClusterId(cluster), incarnation)))
    })
    .await
}
