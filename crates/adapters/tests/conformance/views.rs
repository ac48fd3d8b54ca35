//! Tests of the views that local and remote branches share with the tasks of distributed queries.

use crate::faults::{CheckResult, create_accounts};
use crate::fixture::{
    TestResult, begin, engine, error_kind_of, fragmented_accounts, full_scan, insert, no_ended_incarnations, replica,
    set_balance,
};
use crate::remote::site_handlers;
use arrow_array::cast::AsArray as _;
use arrow_array::types::Int64Type;
use atoll_adapters::site::remote::{Caller, ProbeTiming, RemoteNode};
use atoll_adapters::transport::memory::Network;
use atoll_model::{ErrorKind, NodeId, ParticipantId, SiteId};
use atoll_ports::exchange::{BranchViews, ViewRegistry, ViewToken};
use atoll_ports::site::{Branch, Isolation, Replica, ScanFilter, Site};
use futures::{FutureExt as _, TryStreamExt as _};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::coop::consume_budget;
use tokio::time::{sleep, timeout};

const FORMAT: &str = "test";
const ADDRESS: &str = "holder:1";
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A node that holds views, and one of its sites as seen from this node and from another.
struct Holder {
    registry: Arc<dyn ViewRegistry>,
    local: Arc<dyn Site>,
    remote: Arc<dyn Site>,
    network: Network,
    _dir: TempDir,
}

impl Holder {
    async fn start() -> CheckResult<Holder> {
        let (engine, dir) = engine()?;
        let network = Network::default();
        engine.views().set_plan_format(FORMAT);
        network.listen(ADDRESS, site_handlers(&engine));
        let client = RemoteNode::new(
            network.transport(NodeId(1), "client:1"),
            || Some(ADDRESS.to_owned()),
            || false,
            ParticipantId(1),
            Caller { epoch: 1, incarnation: 1 },
            ProbeTiming::default(),
            no_ended_incarnations(),
        );
        let local = engine.site(SiteId(1))?;
        let remote = client.site(SiteId(1));
        Ok(Holder { registry: engine.views(), local, remote, network, _dir: dir })
    }

    async fn balances(&self, token: ViewToken) -> CheckResult<Vec<i64>> {
        let view = self.registry.resolve(token)?;
        let batches: Vec<_> =
            view.scan_filtered(full_scan(view.replica()), ScanFilter::default())?.try_collect().await?;
        Ok(batches.iter().flat_map(|batch| batch.column(2).as_primitive::<Int64Type>().values().to_vec()).collect())
    }

    async fn wait_until_ended(&self, token: ViewToken) -> TestResult {
        let ended = async {
            while self.registry.resolve(token).is_ok() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        Ok(timeout(TEST_TIMEOUT, ended).await?)
    }
}

async fn share(branch: &dyn Branch, replica: &Replica) -> CheckResult<BranchViews> {
    Ok(branch.share_views(std::slice::from_ref(replica), FORMAT).await?.ok_or("no views were shared")?)
}

#[tokio::test]
async fn a_view_has_earlier_writes_and_no_later_changes() -> TestResult {
    let holder = Holder::start().await?;
    for site in [&holder.local, &holder.remote] {
        let accounts = create_accounts(site, 3).await?;
        let branch = begin(site, Isolation::ReadCommitted).await?;
        let savepoint = branch.savepoint();
        set_balance(&*branch, &accounts, 0, 1).await?;
        let other = begin(site, Isolation::ReadCommitted).await?;
        set_balance(&*other, &accounts, 1, 2).await?;
        other.commit().await?;
        let first = share(&*branch, &accounts).await?;

        branch.rollback_to(savepoint);
        branch.begin_statement();
        set_balance(&*branch, &accounts, 2, 3).await?;
        let second = share(&*branch, &accounts).await?;
        // A replica group purges a former leader before it rebuilds that member.
        site.purge(accounts.fragment).await?;
        assert_eq!(holder.balances(first.tokens[0]).await?, [1, 100, 100]);
        assert_eq!(holder.balances(second.tokens[0]).await?, [100, 2, 3]);
    }
    Ok(())
}

#[tokio::test]
async fn each_replica_gets_its_own_token() -> TestResult {
    let holder = Holder::start().await?;
    let table = fragmented_accounts();
    let replicas = [(1, 1), (0, 2), (0, 1)].map(|(fragment, site)| replica(&table, fragment, SiteId(site)));
    let writer = begin(&holder.local, Isolation::ReadCommitted).await?;
    for (id, replica) in (0..).zip(&replicas) {
        writer.apply(replica, vec![insert(id, &format!("{id}@x"), i64::from(id))]).await?;
    }
    writer.commit().await?;
    // The remote client has not sent the table's definition yet.
    for site in [&holder.local, &holder.remote] {
        let branch = begin(site, Isolation::ReadCommitted).await?;
        assert!(branch.share_views(&replicas, "another format").await?.is_none());
        let views = branch.share_views(&replicas, FORMAT).await?.ok_or("no views were shared")?;
        assert_eq!((views.holder, views.tokens.len()), (site.participant(), 3));
        for (balance, token) in (0_i64..).zip(&views.tokens) {
            assert_eq!(holder.balances(*token).await?, [balance]);
        }
    }
    Ok(())
}

#[tokio::test]
async fn reads_through_views_prevent_write_skew() -> TestResult {
    let holder = Holder::start().await?;
    for site in [&holder.local, &holder.remote] {
        let accounts = create_accounts(site, 2).await?;
        let branches = [begin(site, Isolation::Serializable).await?, begin(site, Isolation::Serializable).await?];
        for (id, branch) in (0..).zip(&branches) {
            let views = share(&**branch, &accounts).await?;
            assert_eq!(holder.balances(views.tokens[0]).await?, [100, 100]);
            set_balance(&**branch, &accounts, id, 0).await?;
        }
        branches[0].commit().await?;
        assert_eq!(error_kind_of(branches[1].commit().await), Some(ErrorKind::SerializationFailure));
    }
    Ok(())
}

#[tokio::test]
async fn a_token_ends_with_its_guard() -> TestResult {
    let holder = Holder::start().await?;
    for site in [&holder.local, &holder.remote] {
        let accounts = create_accounts(site, 1).await?;
        let branch = begin(site, Isolation::ReadCommitted).await?;
        let dropped = share(&*branch, &accounts).await?;
        let kept = share(&*branch, &accounts).await?;
        drop(dropped.guard);
        holder.wait_until_ended(dropped.tokens[0]).await?;
        assert_eq!(holder.balances(kept.tokens[0]).await?, [100]);

        let of_other_process = ViewToken { registry: !kept.tokens[0].registry, ..kept.tokens[0] };
        assert_eq!(error_kind_of(holder.registry.resolve(of_other_process)), Some(ErrorKind::SiteUnavailable));
    }
    Ok(())
}

#[tokio::test]
async fn a_token_ends_even_if_its_cancellation_cannot_be_sent_at_once() -> TestResult {
    let holder = Holder::start().await?;
    let accounts = create_accounts(&holder.remote, 1).await?;
    let branch = begin(&holder.remote, Isolation::ReadCommitted).await?;
    let BranchViews { tokens, guard, .. } = share(&*branch, &accounts).await?;
    // A task that has used up its budget can send nothing until it yields.
    assert!((0..1000).any(|_| consume_budget().now_or_never().is_none()));
    drop(guard);
    holder.wait_until_ended(tokens[0]).await
}

#[tokio::test]
async fn both_nodes_notice_a_lost_connection() -> TestResult {
    let holder = Holder::start().await?;
    let accounts = create_accounts(&holder.remote, 1).await?;
    let branch = begin(&holder.remote, Isolation::ReadCommitted).await?;
    let BranchViews { tokens, guard, .. } = share(&*branch, &accounts).await?;
    holder.network.kill(ADDRESS);
    holder.wait_until_ended(tokens[0]).await?;
    assert_eq!(timeout(TEST_TIMEOUT, guard).await?.kind(), ErrorKind::SiteUnavailable);
    Ok(())
}
