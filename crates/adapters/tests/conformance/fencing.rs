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
    let ended_site = open(1, 1)?;
    let current_site = open(1, 2)?;
    let other_node_site = open(1, 12)?;
    let other_cluster = open(2, 1)?;
    let replica = create_accounts(&ended_site, 1).await?;
    let begin_insert = async |site: &Arc<dyn Site>, id: i32| {
        let branch = begin(site, Isolation::ReadCommitted).await?;
        branch.apply(&replica, vec![insert(id, &id.to_string(), 1)]).await?;
        Ok::<_, Error>(branch)
    };
    let fenced_branch = begin_insert(&ended_site, 10).await?;
    let other = begin_insert(&other_node_site, 11).await?;
    let foreign = begin_insert(&other_cluster, 12).await?;
    current_site.fence_incarnations(FenceTarget::Incarnation(1)).await?;
    // The fenced incarnation's locks are released immediately.
    begin_insert(&current_site, 10).await?.commit().await?;
    assert!(fenced_branch.commit().await.is_err());
    other.commit().await?;
    foreign.commit().await?;

    let fenced_branch = begin_insert(&other_node_site, 20).await?;
    let foreign = begin_insert(&other_cluster, 21).await?;
    current_site.fence_incarnations(FenceTarget::AllOthers).await?;
    begin_insert(&current_site, 20).await?.commit().await?;
    assert!(fenced_branch.commit().await.is_err());
    foreign.commit().await?;
    let reader = begin(&current_site, Isolation::ReadCommitted).await?;
    for id in [10, 11, 12, 20, 21] {
        assert!(reader.get(&replica, &key(id)).await?.is_some(), "{id}");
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
