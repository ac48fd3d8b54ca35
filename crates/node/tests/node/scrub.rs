//! Tests that the scrub rebuilds a replica whose rows differ from those of the majority, and overwrites nothing else.

use crate::fixture::{TestNode, fully_replicated, int, table};
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_macros::dyn_async;
use atoll_model::{CatalogCommand, NewTable, ParticipantId, Result, SiteEngine};
use atoll_ports::cluster::Cluster as _;
use atoll_ports::scrub::{Damage, StoreFiles};
use atoll_ports::site::{BranchOptions, LockMode, LockWait, Replica, RowChange};
use atoll_ports::verify::VerifyEvent;
use futures::TryStreamExt as _;
use std::time::Duration;

struct IntactFiles;

#[dyn_async]
impl StoreFiles for IntactFiles {
    async fn scrub(&self) -> Result<Vec<Damage>> {
        Ok(vec![])
    }
}

/// Creates the tables `a` and `b` in a group of three sites, and `c` with a replica on each of them.
async fn node_with_tables() -> Result<TestNode> {
    let node = TestNode::new().await?;
    let options = [("members".into(), "s1, s2, s3".into())].into();
    node.ddl(CatalogCommand::CreateSite { name: "g".into(), engine: SiteEngine::Quorum, options }).await?;
    for name in ["a", "b"] {
        node.create(NewTable { sites: vec!["g".into()], ..table(name, "id int key") }).await?;
    }
    node.create(fully_replicated(table("c", "id int key"))).await?;
    for name in ["a", "b", "c"] {
        node.insert(name, vec![vec![int(1)], vec![int(2)]]).await?;
    }
    // This waits until all members have applied the rows.
    assert_eq!(count_differences(&node).await?, 0);
    // The first call only starts the schedule.
    assert_eq!(scrub(&node).await?, [""; 0]);
    Ok(node)
}

/// Deletes a row on one site, bypassing replication.
async fn lose_row(node: &TestNode, table: &str, site: &str) -> Result<()> {
    let catalog = node.node.catalog();
    let site = catalog.sites().named(site).expect("site should exist").id;
    let table = node.table(table);
    let engine = EmbeddedEngine::new(node.store.clone(), ParticipantId(0), 1 << 20)?;
    let branch = engine.site(site)?.begin(BranchOptions::default()).await?;
    let replica = Replica::new(site, table.fragments[0].id, table);
    branch.lock(&replica, &[vec![int(1)]], LockMode::Exclusive, LockWait::Wait).await?;
    branch.apply(&replica, vec![RowChange::Delete(vec![int(1)])]).await?;
    branch.commit().await.map(drop)
}

/// Runs the scrub, and returns the site and the state of each finding.
async fn scrub(node: &TestNode) -> Result<Vec<String>> {
    node.node.scrub(Duration::ZERO, &IntactFiles).await?;
    let describe = |damage: Damage| format!("{} {}", damage.site.unwrap_or_default(), damage.state.name());
    let mut findings: Vec<_> = node.node.views().damage().await.into_iter().map(describe).collect();
    findings.sort();
    Ok(findings)
}

async fn count_differences(node: &TestNode) -> Result<usize> {
    let events: Vec<_> = node.node.maintenance().verify(None).try_collect().await?;
    Ok(events.iter().filter(|event| matches!(event, VerifyEvent::Finding(_))).count())
}

#[tokio::test(flavor = "multi_thread")]
async fn rebuilds_the_replica_that_the_majority_contradicts() -> Result<()> {
    // The first site leads the group, and serves the reads of `c`.
    for site in ["s1", "s3"] {
        let node = node_with_tables().await?;
        assert_eq!(scrub(&node).await?, [""; 0]);
        lose_row(&node, "a", site).await?;
        lose_row(&node, "c", site).await?;
        assert_eq!(count_differences(&node).await?, 2);
        assert_eq!(scrub(&node).await?, [format!("{site} repaired"), format!("{site} repaired")]);
        assert_eq!(count_differences(&node).await?, 0);
        assert_eq!(node.rows("a").await?, ["a_0: 1", "a_0: 2"]);
        assert_eq!(node.rows("c").await?.len(), 2);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn overwrites_nothing_if_two_members_are_faulty() -> Result<()> {
    let node = node_with_tables().await?;
    lose_row(&node, "a", "s1").await?;
    lose_row(&node, "b", "s2").await?;
    assert_eq!(scrub(&node).await?, ["s1 damaged", "s2 damaged"]);
    assert_eq!(scrub(&node).await?, ["s1 damaged", "s2 damaged"]);
    assert_eq!(count_differences(&node).await?, 2);
    Ok(())
}
