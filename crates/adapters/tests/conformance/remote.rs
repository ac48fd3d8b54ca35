//! Tests of another node's sites: network faults between nodes, and coordinator changes.

use crate::faults::{
    CheckResult, create_accounts, create_accounts_with_domain, read_first_account, wait_until_available,
};
use crate::fixture::{
    TestResult, account, begin, column, engine, error_kind_of, full_scan, insert, key, lock, no_ended_incarnations,
    replica, rows, set_balance, table, text,
};
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::site::remote::{Caller, Incarnations, ProbeTiming, RemoteNode, SiteHost, SiteServer};
use atoll_adapters::transport::memory::Network;
use atoll_adapters::transport::tcp::{Options, RpcServer, TcpTransport, listen};
use atoll_macros::dyn_async;
use atoll_model::{
    CatalogVersion, ClusterId, CommitId, CommitTime, DatabaseId, Error, ErrorKind, NodeId, Outcome, ParticipantId,
    Result, SiteId, SqlType, Value,
};
use atoll_ports::calls::{
    CallAnswer, CallCommit, CallEffects, CallOutcome, CallOutput, CallScope, CallSettings, CallStatement,
    SequenceValues, ShippedCall,
};
use atoll_ports::group::VoteRequest;
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Buffering, FenceTarget, FinishOutcome, Isolation, PreparedName, Replica, RowChange, Site,
};
use atoll_ports::transport::{RpcError, RpcHandlers, RpcStream, Service, Transport};
use bytes::Bytes;
use futures::StreamExt as _;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::sync::watch;

const LOCAL_ADDRESS: &str = "here:1";
const REMOTE_ADDRESS: &str = "there:1";

/// A timeout far longer than any operation that does not block.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A listening node and the transport that reaches it.
pub struct RemoteEndpoint {
    pub transport: Arc<dyn Transport>,
    pub address: String,
    /// The RPC server, which stops when it is dropped.
    pub server: Option<RpcServer>,
}

/// Serves the handlers on an in-process network.
pub async fn in_memory(handlers: RpcHandlers) -> CheckResult<RemoteEndpoint> {
    let network = Network::default();
    network.listen(REMOTE_ADDRESS, handlers);
    Ok(RemoteEndpoint {
        transport: network.transport(NodeId(1), LOCAL_ADDRESS),
        address: REMOTE_ADDRESS.to_owned(),
        server: None,
    })
}

/// Serves the handlers over TCP on a free loopback port.
pub async fn over_tcp(handlers: RpcHandlers) -> CheckResult<RemoteEndpoint> {
    let rpc_server = listen("127.0.0.1:0".parse()?, handlers, Options::new(NodeId(2), REMOTE_ADDRESS)).await?;
    let transport = TcpTransport::new(Options::new(NodeId(1), LOCAL_ADDRESS));
    rpc_server.set_cluster(ClusterId(7));
    transport.set_cluster(ClusterId(7));
    Ok(RemoteEndpoint {
        transport: Arc::new(transport),
        address: rpc_server.addr().to_string(),
        server: Some(rpc_server),
    })
}

/// Returns the RPC handlers of a node with the given engine.
pub fn site_handlers(engine: &Arc<EmbeddedEngine>) -> RpcHandlers {
    RpcHandlers::default().with(Service::Sites, SiteServer::new(Arc::new(TestSiteHost(engine.clone()))))
}

struct TestSiteHost(Arc<EmbeddedEngine>);

#[dyn_async]
impl SiteHost for TestSiteHost {
    async fn admit(&self, epoch: u64) -> Result<()> {
        self.0.admit(epoch).await
    }

    fn site(&self, id: SiteId, epoch: u64) -> Result<Arc<dyn Site>> {
        self.0.site_for_epoch(id, epoch)
    }

    fn embedded_engine(&self) -> Option<Arc<EmbeddedEngine>> {
        Some(self.0.clone())
    }

    /// Rejects every query. The query executor belongs to another layer and is tested with complete nodes.
    async fn query(&self, _: &Arc<dyn Branch>, _: SiteQuery) -> Result<BatchStream> {
        Err(Error::unsupported("queries"))
    }
}

/// A host whose calls update a row, and whose commits are paused as by a backup.
struct PausedHost {
    sites: TestSiteHost,
    accounts: Mutex<Option<Replica>>,
    /// Each commit that waits holds a reference.
    waiters: Arc<()>,
}

#[dyn_async]
impl SiteHost for PausedHost {
    async fn admit(&self, epoch: u64) -> Result<()> {
        self.sites.admit(epoch).await
    }

    fn site(&self, id: SiteId, epoch: u64) -> Result<Arc<dyn Site>> {
        self.sites.site(id, epoch)
    }

    fn embedded_engine(&self) -> Option<Arc<EmbeddedEngine>> {
        self.sites.embedded_engine()
    }

    async fn query(&self, branch: &Arc<dyn Branch>, query: SiteQuery) -> Result<BatchStream> {
        self.sites.query(branch, query).await
    }

    async fn run_call(&self, branch: &Arc<dyn Branch>, _: &ShippedCall, _: bool) -> CallOutcome {
        let accounts = self.accounts.lock().clone().expect("the test has created the table");
        set_balance(&**branch, &accounts, 1, 5).await.expect("the row should be free");
        let result = Ok(CallOutput::Done(Some(1)));
        let answer = CallAnswer { result, notices: vec![], sequences: SequenceValues::default() };
        CallOutcome::Answered(Box::new(answer), CallEffects::default())
    }

    async fn admit_commit(&self) -> Result<()> {
        let _waiter = self.waiters.clone();
        std::future::pending().await
    }
}

/// Sends a call with the request to commit it, and returns the vote.
async fn call_and_commit(branch: &dyn Branch, time_limit: Duration) -> Result<Option<CommitTime>> {
    let vote = VoteRequest {
        id: CommitId { coordinator: (NodeId(1), 3), sequence: 1 },
        floor: CommitTime::default(),
        peers: vec![],
        is_parallel: false,
        finished_through: 0,
        allowance: Duration::ZERO,
    };
    let statement = CallStatement {
        sql: String::new(),
        declared_types: vec![],
        values: vec![],
        types: vec![],
        settings: CallSettings { database: DatabaseId(1), values: vec![], has_fixed_role: false },
        process_id: 1,
        addresses: None,
        transaction_start: 0,
        statement_start: 0,
        sequences: SequenceValues::default(),
    };
    let scope = CallScope {
        site: SiteId(1),
        transaction: 1,
        options: BranchOptions::default(),
        catalog: CatalogVersion(1),
        locked: vec![],
        log: None,
        row_version: None,
    };
    let call = ShippedCall { statement, scope };
    let voting = branch.commit_next_call(vote, CallCommit { time_limit, is_short: false });
    futures::future::join(voting, branch.run_call(&call)).await.0
}

/// Two nodes connected by a network with fault injection.
struct NodePair {
    network: Network,
    transport: Arc<FaultyTransport>,
    engine: Arc<EmbeddedEngine>,
    _dir: TempDir,
}

impl NodePair {
    fn new() -> CheckResult<NodePair> {
        let (engine, dir) = engine()?;
        let network = Network::default();
        network.listen(REMOTE_ADDRESS, site_handlers(&engine));
        let transport = Arc::new(FaultyTransport {
            inner: network.transport(NodeId(1), LOCAL_ADDRESS),
            next_fault: Arc::default(),
        });
        Ok(NodePair { network, transport, engine, _dir: dir })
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
        let address = || Some(REMOTE_ADDRESS.to_owned());
        RemoteNode::new(self.transport.clone(), address, || false, ParticipantId(1), caller, timing, incarnations)
            .site(SiteId(1))
    }

    /// Simulates a restart of the other node's process.
    fn restart(&self) {
        self.network.kill(REMOTE_ADDRESS);
        self.network.listen(REMOTE_ADDRESS, site_handlers(&self.engine));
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
        timeout: Duration,
    ) -> std::result::Result<Bytes, RpcError> {
        if *self.next_fault.lock() == Fault::Hang {
            tokio::time::sleep(timeout).await;
            return Err(RpcError::no_response(address, "the node is not responding"));
        }
        self.inner.call(address, service, request, timeout).await
    }

    async fn open_stream(
        &self,
        address: &str,
        service: Service,
        opening: Bytes,
    ) -> std::result::Result<RpcStream, RpcError> {
        let mut remote_stream = self.inner.open_stream(address, service, opening).await?;
        let (caller_stream, mut relay) = RpcStream::pair();
        let next = self.next_fault.clone();
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    message = relay.incoming.next() => {
                        let Some(Ok(message)) = message else { return };
                        let fault = *next.lock();
                        match fault {
                            Fault::Deliver => {
                                if remote_stream.outgoing.send(message).await.is_err() {
                                    continue;
                                }
                            }
                            Fault::Hang => std::future::pending().await,
                            Fault::DropRequest | Fault::DropResponse => {
                                if fault == Fault::DropResponse && remote_stream.outgoing.send(message).await.is_ok() {
                                    remote_stream.incoming.next().await;
                                }
                                *next.lock() = Fault::Deliver;
                                let partition_error = RpcError::no_response(REMOTE_ADDRESS, "the network was partitioned").error();
                                drop(relay.outgoing.fail(partition_error).await);
                                return;
                            }
                        }
                    }
                    message = remote_stream.incoming.next() => {
                        let sent = match message {
                            Some(Ok(message)) => relay.outgoing.send(message).await,
                            Some(Err(error)) => return drop(relay.outgoing.fail(error).await),
                            None => return,
                        };
                        if sent.is_err() {
                            return;
                        }
                    }
                }
            }
        });
        Ok(caller_stream)
    }

    fn fail_pending(&self, address: &str) {
        self.inner.fail_pending(address);
    }

    fn route_generation(&self) -> u64 {
        self.inner.route_generation()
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
    let nodes = NodePair::new()?;
    let site = nodes.site(1);
    let replica = create_accounts(&site, 2).await?;
    let begin_insert = async |id: i32| {
        let branch = begin(&site, Isolation::ReadCommitted).await?;
        branch.apply(&replica, vec![insert(id, &format!("{id}"), 1)]).await?;
        Ok::<_, Error>(branch)
    };
    let read_account = async |id: i32| {
        // Wait for the site first, because the next request could otherwise use the stream that has just failed.
        wait_until_available(&site, &replica).await?;
        Ok::<_, Box<dyn std::error::Error>>(
            begin(&site, Isolation::ReadCommitted).await?.get(&replica, &key(id)).await?,
        )
    };

    let branch = begin_insert(10).await?;
    *nodes.transport.next_fault.lock() = Fault::DropResponse;
    branch.commit().await?;
    assert_eq!(read_account(10).await?, Some(account(10, "10", 1)));

    let branch = begin_insert(11).await?;
    *nodes.transport.next_fault.lock() = Fault::DropRequest;
    let error = branch.commit().await.expect_err("the commit was not delivered");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::SiteUnavailable, Outcome::Determinate));
    assert_eq!(read_account(11).await?, None);

    // A restarted process no longer has the outcomes of earlier commits.
    let branch = begin_insert(12).await?;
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
    assert_eq!(read_account(12).await?, Some(account(12, "12", 1)));

    // The site client does not query the outcome of a lost prepare. The transaction coordinator resolves it, as this
    // test does.
    let name = PreparedName::new("atoll_lost:1")?;
    for (id, fault) in [(13, Fault::DropResponse), (14, Fault::DropRequest)] {
        let branch = begin_insert(id).await?;
        *nodes.transport.next_fault.lock() = fault;
        assert_eq!(error_kind_of(branch.prepare(&name).await), Some(ErrorKind::SiteUnavailable));
        wait_until_available(&site, &replica).await?;
        let is_prepared = fault == Fault::DropResponse;
        assert_eq!(site.in_doubt().await?.contains(&name), is_prepared);
        let finished = if is_prepared { FinishOutcome::Resolved } else { FinishOutcome::Missing };
        assert_eq!(site.finish(&name, true).await?, finished);
        assert_eq!(read_account(id).await?.is_some(), is_prepared);
    }
    Ok(())
}

/// The first request after a restart does not use the closed stream, even if no probe has run since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnects_after_restart_between_requests() -> TestResult {
    let nodes = NodePair::new()?;
    let transport = nodes.network.transport(NodeId(1), LOCAL_ADDRESS);
    let address = || Some(REMOTE_ADDRESS.to_owned());
    let timing = ProbeTiming { probe_interval: Duration::from_secs(3600), outcome_timeout: TEST_TIMEOUT };
    let site = RemoteNode::new(
        transport,
        address,
        || false,
        ParticipantId(1),
        Caller { epoch: 1, incarnation: 1 },
        timing,
        no_ended_incarnations(),
    );
    let site = site.site(SiteId(1));
    // Wait for the initial probe. The probe interval is so long that no periodic probe follows.
    tokio::time::sleep(Duration::from_millis(100)).await;
    for _ in 0..10 {
        site.in_doubt().await?;
        nodes.restart();
        tokio::time::sleep(Duration::from_millis(50)).await;
        // A new process causes one probe, which may have run during the next restart.
        wait_until("the node was not marked as up", || !site.is_down()).await?;
    }
    site.in_doubt().await?;
    Ok(())
}

/// Another client's definitions evict those of two tables, of which the branch has used only one.
#[tokio::test]
async fn buffered_writes_survive_the_eviction_of_definitions() -> TestResult {
    let nodes = NodePair::new()?;
    let site = nodes.site(1);
    let other_client = nodes.site(1);
    let accounts = create_accounts(&site, 2).await?;
    let mut log = table("log", vec![column(1, "id", SqlType::Int8, true)], 1, vec![]);
    log.primary_key = None;
    let log = replica(&Arc::new(log), 0, site.id());
    assert_eq!(site.read(&log, &[Value::Int8(1)], &[0]).await?, None);
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    lock(&*branch, &accounts, 1).await?;
    for _ in 0..8192 {
        let copy = replica(&Arc::new((*log.table).clone()), 0, site.id());
        other_client.read(&copy, &[Value::Int8(1)], &[0]).await?;
    }
    let change = RowChange::Update { old: account(1, "1@x", 100), new: account(1, "1@x", 7) };
    branch.apply_buffered(&accounts, vec![change], Buffering::IfInfallible).await?;
    branch.apply_buffered(&log, vec![RowChange::Insert(vec![Value::Int8(1)])], Buffering::IfInfallible).await?;
    branch.commit().await?;
    assert!(other_client.read(&log, &[Value::Int8(1)], &[0]).await?.is_some());
    assert_eq!(other_client.read(&accounts, &key(1), &[0, 1, 2]).await?, Some(account(1, "1@x", 7)));
    Ok(())
}

/// Losing the connection to the node fails an open scan and an open transaction and releases their locks. The site is
/// usable again once the node is reachable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_after_partition_or_restart() -> TestResult {
    let nodes = NodePair::new()?;
    let site = nodes.site(1);
    let replica = create_accounts_with_domain(&site, 20_000, "x").await?;
    for is_restarted in [false, true] {
        let reader = begin(&site, Isolation::ReadCommitted).await?;
        let mut scan = reader.scan(&replica, full_scan(&replica))?;
        scan.next().await.ok_or("rows")??;
        let writer = begin(&site, Isolation::ReadCommitted).await?;
        set_balance(&*writer, &replica, 1, 5).await?;
        if is_restarted {
            nodes.network.kill(REMOTE_ADDRESS);
        } else {
            nodes.network.cut(LOCAL_ADDRESS, REMOTE_ADDRESS);
        }
        let mut scan_error = None;
        while let Some(batch) = scan.next().await {
            scan_error = batch.err();
        }
        assert_eq!(scan_error.map(|e| e.kind()), Some(ErrorKind::SiteUnavailable), "a truncated scan must fail");
        assert_eq!(error_kind_of(writer.get(&replica, &key(1)).await), Some(ErrorKind::SiteUnavailable));
        let commit_error = writer.commit().await.expect_err("the transaction was rolled back");
        assert_eq!(commit_error.outcome(), Outcome::Determinate, "{commit_error:?}");
        wait_until("the node was not marked as down", || site.is_down()).await?;
        let start = Instant::now();
        assert_eq!(
            error_kind_of(begin(&site, Isolation::ReadCommitted).await.map(drop)),
            Some(ErrorKind::SiteUnavailable)
        );
        assert_eq!(error_kind_of(site.read(&replica, &key(1), &[0]).await), Some(ErrorKind::SiteUnavailable));
        assert!(start.elapsed() < Duration::from_secs(1), "{:?}", start.elapsed());

        nodes.network.heal();
        if is_restarted {
            nodes.restart();
        }
        wait_until("the node was not marked as up", || !site.is_down()).await?;
        let next = site.begin(BranchOptions::default()).await?;
        assert_eq!(lock(&*next, &replica, 1).await?.row, Some(account(1, "1@x", 100)));
        assert!(site.read(&replica, &key(1), &[0]).await?.is_some());
    }
    Ok(())
}

/// A hung node is detected by probes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn detects_hung_node() -> TestResult {
    let nodes = NodePair::new()?;
    let site = nodes.site(1);
    let replica = create_accounts(&site, 2).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    set_balance(&*branch, &replica, 1, 5).await?;
    *nodes.transport.next_fault.lock() = Fault::Hang;
    let start = Instant::now();
    assert_eq!(error_kind_of(branch.get(&replica, &key(1)).await), Some(ErrorKind::SiteUnavailable));
    assert!(site.is_down() && start.elapsed() < TEST_TIMEOUT, "{:?}", start.elapsed());
    *nodes.transport.next_fault.lock() = Fault::Deliver;
    wait_until_available(&site, &replica).await
}

/// A new coordinator is not blocked by the old one's locks, and the old one is fenced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_epoch_fences_old_coordinator() -> TestResult {
    let nodes = NodePair::new()?;
    let old = nodes.site(1);
    let replica = create_accounts(&old, 3).await?;
    let branch = begin(&old, Isolation::ReadCommitted).await?;
    set_balance(&*branch, &replica, 1, 5).await?;
    let idle = begin(&old, Isolation::ReadCommitted).await?;
    let name = PreparedName::new("atoll_old:1")?;
    let prepared = begin(&old, Isolation::ReadCommitted).await?;
    set_balance(&*prepared, &replica, 2, 6).await?;
    prepared.prepare(&name).await?;

    let new = nodes.site(2);
    let next = new.begin(BranchOptions::default()).await?;
    assert_eq!(lock(&*next, &replica, 1).await?.row, Some(account(1, "1@x", 100)));
    for outcome in [
        error_kind_of(branch.get(&replica, &key(1)).await),
        error_kind_of(branch.commit().await),
        error_kind_of(idle.get(&replica, &key(1)).await),
        error_kind_of(old.read(&replica, &key(1), &[0]).await),
        error_kind_of(old.in_doubt().await),
        error_kind_of(read_first_account(&nodes.site(1), &replica).await),
    ] {
        assert_eq!(outcome, Some(ErrorKind::CoordinatorChanged));
    }
    set_balance(&*next, &replica, 1, 7).await?;
    next.commit().await?;
    // The new coordinator can finish the old one's prepared transaction.
    assert_eq!(new.finish(&name, true).await?, FinishOutcome::Resolved);
    assert_eq!(new.read(&replica, &key(2), &[0, 1, 2]).await?, Some(account(2, "2@x", 6)));
    Ok(())
}

/// A fenced incarnation cannot change anything, even before it detects that it is fenced. The node's next incarnation
/// can write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fences_ended_incarnation() -> TestResult {
    let nodes = NodePair::new()?;
    let server = SiteServer::new(Arc::new(TestSiteHost(nodes.engine.clone())));
    nodes.network.kill(REMOTE_ADDRESS);
    nodes.network.listen(REMOTE_ADDRESS, RpcHandlers::default().with(Service::Sites, server.clone()));
    let ended_site = nodes.site_for(Caller { epoch: 1, incarnation: 3 });
    let next = nodes.site_for(Caller { epoch: 1, incarnation: 4 });
    let replica = create_accounts(&ended_site, 3).await?;
    let branch = begin(&ended_site, Isolation::ReadCommitted).await?;
    set_balance(&*branch, &replica, 1, 5).await?;
    server.fence_incarnations(&Incarnations::new(3, [1, 2]), 1).await?;
    // The commit may have been sent before the client noticed the fence. Its outcome is then unknown.
    let outcome = error_kind_of(branch.commit().await);
    assert!(
        matches!(outcome, Some(ErrorKind::CoordinatorChanged | ErrorKind::StatementCompletionUnknown)),
        "{outcome:?}"
    );
    assert_eq!(error_kind_of(read_first_account(&ended_site, &replica).await), Some(ErrorKind::CoordinatorChanged));
    let branch = begin(&next, Isolation::ReadCommitted).await?;
    assert_eq!(lock(&*branch, &replica, 1).await?.row, Some(account(1, "1@x", 100)));
    set_balance(&*branch, &replica, 1, 7).await?;
    branch.commit().await?;
    // The server also receives ended incarnations from other nodes' probes.
    let branch = begin(&next, Isolation::ReadCommitted).await?;
    set_balance(&*branch, &replica, 1, 8).await?;
    let (incarnations_sender, incarnations) = watch::channel(Incarnations::default());
    let current_site = nodes.site_with_incarnations(incarnations, Caller { epoch: 1, incarnation: 5 });
    incarnations_sender.send(Incarnations::new(5, [1, 5]))?;
    current_site.fence_incarnations(FenceTarget::Incarnation(4)).await?;
    assert!(branch.commit().await.is_err());
    let branch = begin(&current_site, Isolation::ReadCommitted).await?;
    assert_eq!(lock(&*branch, &replica, 1).await?.row, Some(account(1, "1@x", 7)));
    branch.rollback();
    // Fencing works in a new epoch in which no other node has used the sites yet.
    nodes.engine.admit(2).await?;
    server.fence_incarnations(&Incarnations::new(5, [1]), 2).await?;
    Ok(())
}

/// A node that fails loses its table locks, so DDL would miss the rows of a commit that began later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_commit_of_a_call_ends_with_its_caller() -> TestResult {
    let nodes = NodePair::new()?;
    let sites = TestSiteHost(nodes.engine.clone());
    let host = Arc::new(PausedHost { sites, accounts: Mutex::default(), waiters: Arc::default() });
    let server = SiteServer::new(host.clone());
    nodes.network.kill(REMOTE_ADDRESS);
    nodes.network.listen(REMOTE_ADDRESS, RpcHandlers::default().with(Service::Sites, server.clone()));
    let failing_site = nodes.site_for(Caller { epoch: 1, incarnation: 3 });
    let accounts = create_accounts(&failing_site, 3).await?;
    *host.accounts.lock() = Some(accounts.clone());
    let waiters = || Arc::strong_count(&host.waiters) - 1;

    let branch = begin(&failing_site, Isolation::ReadCommitted).await?;
    let voting = tokio::spawn(async move { call_and_commit(&*branch, 100 * TEST_TIMEOUT).await });
    wait_until("the commit does not wait", || waiters() == 1).await?;
    server.fence_incarnations(&Incarnations::new(3, [1, 2]), 1).await?;
    assert!(voting.await?.is_err());
    wait_until("the commit outlives its caller", || waiters() == 0).await?;

    // A pause that outlasts the time limit leaves the commit to the caller.
    let site = nodes.site_for(Caller { epoch: 1, incarnation: 4 });
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    assert_eq!(call_and_commit(&*branch, Duration::from_millis(50)).await?, None);
    branch.commit().await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    assert_eq!(lock(&*branch, &accounts, 1).await?.row, Some(account(1, "1@x", 5)));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_lock_blockers() -> TestResult {
    let nodes = NodePair::new()?;
    let site = nodes.site(1);
    let replica = create_accounts(&site, 3).await?;
    let holder = begin(&site, Isolation::ReadCommitted).await?;
    lock(&*holder, &replica, 1).await?;
    let waiter = site.begin(BranchOptions::default()).await?;
    let blocker_check = async {
        wait_until("the blocker was not reported", || waiter.blocked_by() == [holder.lock_owner()]).await?;
        holder.rollback();
        Ok::<_, Box<dyn std::error::Error>>(())
    };
    let (locked, blocker_check) = tokio::join!(lock(&*waiter, &replica, 1), blocker_check);
    blocker_check?;
    assert!(locked?.locked);
    assert!(waiter.get(&replica, &key(1)).await?.is_some());
    wait_until("the blocker was not cleared", || waiter.blocked_by().is_empty()).await
}

/// A request that is no longer being polled does not block other requests of the branch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unpolled_request_does_not_block_others() -> TestResult {
    let nodes = NodePair::new()?;
    let site = nodes.site(1);
    let replica = create_accounts(&site, 3).await?;
    let holder = begin(&site, Isolation::ReadCommitted).await?;
    lock(&*holder, &replica, 1).await?;
    let branch = site.begin(BranchOptions::default()).await?;
    let mut locking = std::pin::pin!(lock(&*branch, &replica, 1));
    assert!(futures::poll!(&mut locking).is_pending());
    for id in [1, 2] {
        let row = tokio::time::timeout(TEST_TIMEOUT, branch.get(&replica, &key(id))).await??;
        assert_eq!(row, Some(account(id, &format!("{id}@x"), 100)));
    }
    holder.rollback();
    assert!(locking.await?.locked);
    Ok(())
}

/// Rows can be larger than a transport message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_rows_larger_than_a_message() -> TestResult {
    let nodes = NodePair::new()?;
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
