//! Tests of another node's sites: network faults between nodes, and coordinator changes.

use crate::faults::{
    CheckResult, create_accounts, create_accounts_with_domain, read_first_account, wait_until_available,
};
use crate::fixture::{
    TestResult, account, begin, column, engine, failure, full_scan, insert, key, lock, no_ended_incarnations, replica,
    rows, set, table, text,
};
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::site::remote::{Caller, Incarnations, ProbeTiming, RemoteNode, SiteHost, SiteServer};
use atoll_adapters::transport::grpc::{GrpcServer, GrpcTransport, Options, listen};
use atoll_adapters::transport::memory::Network;
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Outcome, ParticipantId, Result, SiteId, SqlType, Value};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, BranchOptions, FenceTarget, FinishOutcome, Isolation, PreparedName, RowChange, Site};
use atoll_ports::transport::{RpcError, RpcHandlers, RpcStream, Service, Transport};
use bytes::Bytes;
use futures::StreamExt as _;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::sync::watch;

const HERE: &str = "here:1";
const THERE: &str = "there:1";

/// A timeout far longer than any operation that does not block.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A listening node and the transport that reaches it.
pub struct RemoteEndpoint {
    pub transport: Arc<dyn Transport>,
    pub address: String,
    /// The gRPC server, which stops when it is dropped.
    pub server: Option<GrpcServer>,
}

/// Serves the handlers on an in-process network.
pub async fn in_memory(handlers: RpcHandlers) -> CheckResult<RemoteEndpoint> {
    let network = Network::default();
    network.listen(THERE, handlers);
    Ok(RemoteEndpoint { transport: network.transport(NodeId(1), HERE), address: THERE.to_owned(), server: None })
}

/// Serves the handlers over gRPC on a free loopback port.
pub async fn over_grpc(handlers: RpcHandlers) -> CheckResult<RemoteEndpoint> {
    let listening = listen("127.0.0.1:0".parse()?, handlers, Options::new(NodeId(2), THERE)).await?;
    let transport = GrpcTransport::new(Options::new(NodeId(1), HERE));
    listening.set_cluster(ClusterId(7));
    transport.set_cluster(ClusterId(7));
    Ok(RemoteEndpoint {
        transport: Arc::new(transport),
        address: listening.addr().to_string(),
        server: Some(listening),
    })
}

/// Returns the RPC handlers of a node with the given engine.
pub fn site_handlers(engine: &Arc<EmbeddedEngine>) -> RpcHandlers {
    RpcHandlers::default().with(Service::Sites, SiteServer::new(Arc::new(Engine(engine.clone()))))
}

struct Engine(Arc<EmbeddedEngine>);

#[dyn_async]
impl SiteHost for Engine {
    async fn admit(&self, epoch: u64) -> Result<()> {
        self.0.admit(epoch).await
    }

    fn site(&self, id: SiteId, epoch: u64) -> Result<Arc<dyn Site>> {
        self.0.site_for_epoch(id, epoch)
    }

    /// The query executor belongs to another layer and is tested with complete nodes.
    async fn query(&self, _: &Arc<dyn Branch>, _: SiteQuery) -> Result<BatchStream> {
        Err(Error::unsupported("queries"))
    }
}

/// Two nodes connected by a network with fault injection.
struct Nodes {
    network: Network,
    transport: Arc<FaultyTransport>,
    engine: Arc<EmbeddedEngine>,
    _dir: TempDir,
}

impl Nodes {
    fn new() -> CheckResult<Nodes> {
        let (engine, dir) = engine()?;
        let network = Network::default();
        network.listen(THERE, site_handlers(&engine));
        let transport =
            Arc::new(FaultyTransport { inner: network.transport(NodeId(1), HERE), next_fault: Arc::default() });
        Ok(Nodes { network, transport, engine, _dir: dir })
    }

    /// Returns a site of the other node, accessed in the given epoch.
    fn site(&self, epoch: u64) -> Arc<dyn Site> {
        self.site_for(Caller { epoch, incarnation: 1 })
    }

    fn site_for(&self, caller: Caller) -> Arc<dyn Site> {
        self.site_with_incarnations(no_ended_incarnations(), caller)
    }

    fn site_with_incarnations(&self, incarnations: watch::Receiver<Incarnations>, caller: Caller) -> Arc<dyn Site> {
        let timing = ProbeTiming { probe_interval: Duration::from_millis(50), outcome_timeout: Duration::from_secs(2) };
        let address = || Some(THERE.to_owned());
        RemoteNode::new(self.transport.clone(), address, || false, ParticipantId(1), caller, timing, incarnations)
            .site(SiteId(1))
    }

    /// Simulates a restart of the other node's process.
    fn restart(&self) {
        self.network.kill(THERE);
        self.network.listen(THERE, site_handlers(&self.engine));
    }
}

/// The fault to inject at the next message on an open stream.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
enum Fault {
    #[default]
    Deliver,
    /// The message is lost and the stream fails.
    DropRequest,
    /// The message is delivered, but its response is lost and the stream fails.
    DropResponse,
    /// All traffic stops without an error.
    Hang,
}

#[derive(Debug)]
struct FaultyTransport {
    inner: Arc<dyn Transport>,
    next_fault: Arc<Mutex<Fault>>,
}

#[dyn_async]
impl Transport for FaultyTransport {
    async fn call(
        &self,
        address: &str,
        service: Service,
        request: Bytes,
        within: Duration,
    ) -> std::result::Result<Bytes, RpcError> {
        if *self.next_fault.lock() == Fault::Hang {
            tokio::time::sleep(within).await;
            return Err(RpcError::no_response(address, "the node is not responding"));
        }
        self.inner.call(address, service, request, within).await
    }

    async fn open_stream(
        &self,
        address: &str,
        service: Service,
        opening: Bytes,
    ) -> std::result::Result<RpcStream, RpcError> {
        let mut there = self.inner.open_stream(address, service, opening).await?;
        let (here, mut carrier) = RpcStream::pair();
        let next = self.next_fault.clone();
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    message = carrier.incoming.next() => {
                        let Some(Ok(message)) = message else { return };
                        let fault = *next.lock();
                        match fault {
                            Fault::Deliver => {
                                if there.outgoing.send(message).await.is_err() {
                                    continue;
                                }
                            }
                            Fault::Hang => std::future::pending().await,
                            Fault::DropRequest | Fault::DropResponse => {
                                if fault == Fault::DropResponse && there.outgoing.send(message).await.is_ok() {
                                    there.incoming.next().await;
                                }
                                *next.lock() = Fault::Deliver;
                                let lost = RpcError::no_response(THERE, "the network was partitioned").error();
                                drop(carrier.outgoing.fail(lost).await);
                                return;
                            }
                        }
                    }
                    message = there.incoming.next() => {
                        let sent = match message {
                            Some(Ok(message)) => carrier.outgoing.send(message).await,
                            Some(Err(error)) => return drop(carrier.outgoing.fail(error).await),
                            None => return,
                        };
                        if sent.is_err() {
                            return;
                        }
                    }
                }
            }
        });
        Ok(here)
    }
}

async fn wait_until(message: &str, condition: impl Fn() -> bool) -> TestResult {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !condition() {
        if Instant::now() > deadline {
            return Err(message.into());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// If a commit's response is lost, the client queries its outcome.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resolves_outcome_of_lost_commit() -> TestResult {
    let nodes = Nodes::new()?;
    let site = nodes.site(1);
    let at = create_accounts(&site, 2).await?;
    let writing = async |id: i32| {
        let branch = begin(&site, Isolation::ReadCommitted).await?;
        branch.apply(&at, vec![insert(id, &format!("{id}"), 1)]).await?;
        Ok::<_, Error>(branch)
    };
    let there = async |id: i32| {
        // The next request could still use the stream that has just failed.
        wait_until_available(&site, &at).await?;
        Ok::<_, Box<dyn std::error::Error>>(begin(&site, Isolation::ReadCommitted).await?.get(&at, &key(id)).await?)
    };

    let branch = writing(10).await?;
    *nodes.transport.next_fault.lock() = Fault::DropResponse;
    branch.commit().await?;
    assert_eq!(there(10).await?, Some(account(10, "10", 1)));

    let branch = writing(11).await?;
    *nodes.transport.next_fault.lock() = Fault::DropRequest;
    let error = branch.commit().await.expect_err("the commit was not delivered");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::SiteUnavailable, Outcome::Determinate));
    assert_eq!(there(11).await?, None);

    // A restarted process no longer has the outcomes of earlier commits.
    let branch = writing(12).await?;
    *nodes.transport.next_fault.lock() = Fault::DropResponse;
    let (committed, ()) = tokio::join!(branch.commit(), async {
        while *nodes.transport.next_fault.lock() != Fault::Deliver {
            tokio::task::yield_now().await;
        }
        nodes.restart();
    });
    if let Err(error) = committed {
        assert_eq!(error.outcome(), Outcome::Indeterminate, "{error:?}");
    }
    assert_eq!(there(12).await?, Some(account(12, "12", 1)));

    // The transaction coordinator resolves a lost prepare itself.
    let name = PreparedName::new("atoll_lost:1")?;
    for (id, fault) in [(13, Fault::DropResponse), (14, Fault::DropRequest)] {
        let branch = writing(id).await?;
        *nodes.transport.next_fault.lock() = fault;
        assert_eq!(failure(branch.prepare(&name).await), Some(ErrorKind::SiteUnavailable));
        wait_until_available(&site, &at).await?;
        let is_prepared = fault == Fault::DropResponse;
        assert_eq!(site.in_doubt().await?.contains(&name), is_prepared);
        let finished = if is_prepared { FinishOutcome::Now } else { FinishOutcome::Missing };
        assert_eq!(site.finish(&name, true).await?, finished);
        assert_eq!(there(id).await?.is_some(), is_prepared);
    }
    Ok(())
}

/// The first request after a restart does not use the closed stream, even if no probe has run since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnects_after_restart_between_requests() -> TestResult {
    let nodes = Nodes::new()?;
    let (way, address) = (nodes.network.transport(NodeId(1), HERE), || Some(THERE.to_owned()));
    let timing = ProbeTiming { probe_interval: Duration::from_secs(3600), outcome_timeout: TEST_TIMEOUT };
    let site = RemoteNode::new(
        way,
        address,
        || false,
        ParticipantId(1),
        Caller { epoch: 1, incarnation: 1 },
        timing,
        no_ended_incarnations(),
    );
    let site = site.site(SiteId(1));
    // The only probe runs at the start.
    tokio::time::sleep(Duration::from_millis(100)).await;
    for _ in 0..10 {
        site.in_doubt().await?;
        nodes.restart();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    site.in_doubt().await?;
    Ok(())
}

/// Losing the connection to the node fails an open scan and an open transaction and releases their locks. The site is
/// usable again once the node is reachable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_after_partition_or_restart() -> TestResult {
    let nodes = Nodes::new()?;
    let site = nodes.site(1);
    let at = create_accounts_with_domain(&site, 20_000, "x").await?;
    for is_restarted in [false, true] {
        let reader = begin(&site, Isolation::ReadCommitted).await?;
        let mut scan = reader.scan(&at, full_scan(&at))?;
        scan.next().await.ok_or("rows")??;
        let writer = begin(&site, Isolation::ReadCommitted).await?;
        set(&*writer, &at, 1, 5).await?;
        if is_restarted {
            nodes.network.kill(THERE);
        } else {
            nodes.network.cut(HERE, THERE);
        }
        let mut ended = None;
        while let Some(batch) = scan.next().await {
            ended = batch.err();
        }
        assert_eq!(ended.map(|e| e.kind()), Some(ErrorKind::SiteUnavailable), "a truncated scan must fail");
        assert_eq!(failure(writer.get(&at, &key(1)).await), Some(ErrorKind::SiteUnavailable));
        let lost = writer.commit().await.expect_err("the transaction was rolled back");
        assert_eq!(lost.outcome(), Outcome::Determinate, "{lost:?}");
        wait_until("the node was not marked as down", || site.is_down()).await?;
        let began = Instant::now();
        assert_eq!(failure(begin(&site, Isolation::ReadCommitted).await.map(drop)), Some(ErrorKind::SiteUnavailable));
        assert_eq!(failure(site.read(&at, &key(1), &[0]).await), Some(ErrorKind::SiteUnavailable));
        assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());

        nodes.network.heal();
        if is_restarted {
            nodes.restart();
        }
        wait_until("the node was not marked as up", || !site.is_down()).await?;
        let next = site.begin(BranchOptions::default()).await?;
        assert_eq!(lock(&*next, &at, 1).await?.row, Some(account(1, "1@x", 100)));
        assert!(site.read(&at, &key(1), &[0]).await?.is_some());
    }
    Ok(())
}

/// A hung node is detected by probes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn detects_hung_node() -> TestResult {
    let nodes = Nodes::new()?;
    let site = nodes.site(1);
    let at = create_accounts(&site, 2).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    set(&*branch, &at, 1, 5).await?;
    *nodes.transport.next_fault.lock() = Fault::Hang;
    let began = Instant::now();
    assert_eq!(failure(branch.get(&at, &key(1)).await), Some(ErrorKind::SiteUnavailable));
    assert!(site.is_down() && began.elapsed() < TEST_TIMEOUT, "{:?}", began.elapsed());
    *nodes.transport.next_fault.lock() = Fault::Deliver;
    wait_until_available(&site, &at).await
}

/// A new coordinator is not blocked by the old one's locks, and the old one is fenced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_epoch_fences_old_coordinator() -> TestResult {
    let nodes = Nodes::new()?;
    let old = nodes.site(1);
    let at = create_accounts(&old, 3).await?;
    let branch = begin(&old, Isolation::ReadCommitted).await?;
    set(&*branch, &at, 1, 5).await?;
    let idle = begin(&old, Isolation::ReadCommitted).await?;
    let (name, prepared) = (PreparedName::new("atoll_old:1")?, begin(&old, Isolation::ReadCommitted).await?);
    set(&*prepared, &at, 2, 6).await?;
    prepared.prepare(&name).await?;

    let new = nodes.site(2);
    let next = new.begin(BranchOptions::default()).await?;
    assert_eq!(lock(&*next, &at, 1).await?.row, Some(account(1, "1@x", 100)));
    for outcome in [
        failure(branch.get(&at, &key(1)).await),
        failure(branch.commit().await),
        failure(idle.get(&at, &key(1)).await),
        failure(old.read(&at, &key(1), &[0]).await),
        failure(old.in_doubt().await),
        failure(read_first_account(&nodes.site(1), &at).await),
    ] {
        assert_eq!(outcome, Some(ErrorKind::CoordinatorChanged));
    }
    set(&*next, &at, 1, 7).await?;
    next.commit().await?;
    // The new coordinator can finish the old one's prepared transaction.
    assert_eq!(new.finish(&name, true).await?, FinishOutcome::Now);
    assert_eq!(new.read(&at, &key(2), &[0, 1, 2]).await?, Some(account(2, "2@x", 6)));
    Ok(())
}

/// A fenced incarnation cannot change anything, even before it detects that it is fenced. The node's next incarnation
/// can write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fences_ended_incarnation() -> TestResult {
    let nodes = Nodes::new()?;
    let server = SiteServer::new(Arc::new(Engine(nodes.engine.clone())));
    nodes.network.kill(THERE);
    nodes.network.listen(THERE, RpcHandlers::default().with(Service::Sites, server.clone()));
    let (lost, next) =
        (nodes.site_for(Caller { epoch: 1, incarnation: 3 }), nodes.site_for(Caller { epoch: 1, incarnation: 4 }));
    let at = create_accounts(&lost, 3).await?;
    let branch = begin(&lost, Isolation::ReadCommitted).await?;
    set(&*branch, &at, 1, 5).await?;
    server.fence_incarnations(&Incarnations::new(3, [1, 2]), 1).await?;
    // The commit may have been sent before the client noticed the fence. Its outcome is then unknown.
    let outcome = failure(branch.commit().await);
    assert!(
        matches!(outcome, Some(ErrorKind::CoordinatorChanged | ErrorKind::StatementCompletionUnknown)),
        "{outcome:?}"
    );
    assert_eq!(failure(read_first_account(&lost, &at).await), Some(ErrorKind::CoordinatorChanged));
    let branch = begin(&next, Isolation::ReadCommitted).await?;
    assert_eq!(lock(&*branch, &at, 1).await?.row, Some(account(1, "1@x", 100)));
    set(&*branch, &at, 1, 7).await?;
    branch.commit().await?;
    // The server also receives ended incarnations from other nodes' probes.
    let branch = begin(&next, Isolation::ReadCommitted).await?;
    set(&*branch, &at, 1, 8).await?;
    let (known, incarnations) = watch::channel(Incarnations::default());
    let present = nodes.site_with_incarnations(incarnations, Caller { epoch: 1, incarnation: 5 });
    known.send(Incarnations::new(5, [1, 5]))?;
    present.fence_incarnations(FenceTarget::Incarnation(4)).await?;
    assert!(branch.commit().await.is_err());
    let branch = begin(&present, Isolation::ReadCommitted).await?;
    assert_eq!(lock(&*branch, &at, 1).await?.row, Some(account(1, "1@x", 7)));
    branch.rollback();
    // Fencing works in a new epoch in which no other node has used the sites yet.
    nodes.engine.admit(2).await?;
    server.fence_incarnations(&Incarnations::new(5, [1]), 2).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_lock_blockers() -> TestResult {
    let nodes = Nodes::new()?;
    let site = nodes.site(1);
    let at = create_accounts(&site, 3).await?;
    let holder = begin(&site, Isolation::ReadCommitted).await?;
    lock(&*holder, &at, 1).await?;
    let waiting = site.begin(BranchOptions::default()).await?;
    let seen = async {
        wait_until("the blocker was not reported", || waiting.blocked_by() == [holder.lock_owner()]).await?;
        holder.rollback();
        Ok::<_, Box<dyn std::error::Error>>(())
    };
    let (locked, seen) = tokio::join!(lock(&*waiting, &at, 1), seen);
    seen?;
    assert!(locked?.locked);
    assert!(waiting.get(&at, &key(1)).await?.is_some());
    wait_until("the blocker was not cleared", || waiting.blocked_by().is_empty()).await
}

/// A request that is no longer being polled does not block other requests of the branch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unpolled_request_does_not_block_others() -> TestResult {
    let nodes = Nodes::new()?;
    let site = nodes.site(1);
    let at = create_accounts(&site, 3).await?;
    let holder = begin(&site, Isolation::ReadCommitted).await?;
    lock(&*holder, &at, 1).await?;
    let branch = site.begin(BranchOptions::default()).await?;
    let mut locking = std::pin::pin!(lock(&*branch, &at, 1));
    assert!(futures::poll!(&mut locking).is_pending());
    for id in [1, 2] {
        let found = tokio::time::timeout(TEST_TIMEOUT, branch.get(&at, &key(id))).await??;
        assert_eq!(found, Some(account(id, &format!("{id}@x"), 100)));
    }
    holder.rollback();
    assert!(locking.await?.locked);
    Ok(())
}

/// Rows can be larger than a transport message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_rows_larger_than_a_message() -> TestResult {
    let nodes = Nodes::new()?;
    let site = nodes.site(1);
    let columns = vec![column(1, "id", SqlType::Int4, true), column(2, "x", SqlType::Text, false)];
    let at = replica(&Arc::new(table("large", columns, 1, vec![])), 0, site.id());
    let large = |id: i32| vec![Value::Int4(id), text(&format!("{id}{}", "x".repeat(3 << 20)))];
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    branch.apply(&at, vec![RowChange::Insert(large(1)), RowChange::Insert(large(2))]).await?;
    assert_eq!(branch.get(&at, &key(2)).await?, Some(large(2)));
    assert_eq!(rows(&*branch, &at, full_scan(&at)).await?, [large(1), large(2)]);
    Ok(())
}
