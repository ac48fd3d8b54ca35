//! Tests of another node's sites: network faults between nodes, and coordinator changes.

use crate::faults::{Outcomes, back, made, made_of, reads};
use crate::world::{
    TestResult, account, all_go_on, begin, column, engine, everything, failure, insert, key, lock, replica, rows, set,
    table, text,
};
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::site::remote::{Caller, Host, Pace, RemoteNode, Runs, SiteServer};
use atoll_adapters::transport::grpc::{GrpcTransport, Listening, Options, listen};
use atoll_adapters::transport::memory::Network;
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Outcome, ParticipantId, Result, SiteId, SqlType, Value};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, BranchOptions, Finished, Isolation, Lost, PreparedName, RowChange, Site};
use atoll_ports::transport::{Answerers, Conversation, Failure, Service, Transport};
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
const SOON: Duration = Duration::from_secs(20);

/// A listening node and the transport that reaches it.
pub struct There {
    pub way: Arc<dyn Transport>,
    pub address: String,
    /// The gRPC server, which stops when this is dropped.
    pub listening: Option<Listening>,
}

/// Serves the handlers on an in-process network.
pub async fn in_memory(answerers: Answerers) -> Outcomes<There> {
    let network = Network::default();
    network.listen(THERE, answerers);
    Ok(There { way: network.of(NodeId(1), HERE), address: THERE.to_owned(), listening: None })
}

/// Serves the handlers over gRPC on a free loopback port.
pub async fn over_grpc(answerers: Answerers) -> Outcomes<There> {
    let listening = listen("127.0.0.1:0".parse()?, answerers, Options::new(NodeId(2), THERE)).await?;
    let transport = GrpcTransport::new(Options::new(NodeId(1), HERE));
    listening.belongs_to(ClusterId(7));
    transport.belongs_to(ClusterId(7));
    Ok(There { way: Arc::new(transport), address: listening.addr().to_string(), listening: Some(listening) })
}

/// Returns the RPC handlers of a node with the given engine.
pub fn answerers(engine: &Arc<EmbeddedEngine>) -> Answerers {
    Answerers::default().with(Service::Sites, SiteServer::new(Arc::new(Engine(engine.clone()))))
}

struct Engine(Arc<EmbeddedEngine>);

#[dyn_async]
impl Host for Engine {
    async fn admit(&self, epoch: u64) -> Result<()> {
        self.0.admit(epoch).await
    }

    fn site(&self, id: SiteId, epoch: u64) -> Result<Arc<dyn Site>> {
        self.0.site_in(id, epoch)
    }

    /// The query executor belongs to another layer and is tested with complete nodes.
    async fn query(&self, _: &Arc<dyn Branch>, _: SiteQuery) -> Result<BatchStream> {
        Err(Error::unsupported("queries"))
    }
}

/// Two nodes connected by a network with fault injection.
struct Nodes {
    network: Network,
    way: Arc<Lossy>,
    engine: Arc<EmbeddedEngine>,
    _dir: TempDir,
}

impl Nodes {
    fn new() -> Outcomes<Nodes> {
        let (engine, dir) = engine()?;
        let network = Network::default();
        network.listen(THERE, answerers(&engine));
        let way = Arc::new(Lossy { way: network.of(NodeId(1), HERE), next: Arc::default() });
        Ok(Nodes { network, way, engine, _dir: dir })
    }

    /// Returns a site of the other node, accessed in the given epoch.
    fn site(&self, epoch: u64) -> Arc<dyn Site> {
        self.site_for(Caller { epoch, run: 1 })
    }

    fn site_for(&self, caller: Caller) -> Arc<dyn Site> {
        self.site_knowing(all_go_on(), caller)
    }

    fn site_knowing(&self, runs: watch::Receiver<Runs>, caller: Caller) -> Arc<dyn Site> {
        let pace = Pace { every: Duration::from_millis(50), patience: Duration::from_secs(2) };
        let address = || Some(THERE.to_owned());
        RemoteNode::new(self.way.clone(), address, || false, ParticipantId(1), caller, pace, runs).site(SiteId(1))
    }

    /// Simulates a restart of the other node's process.
    fn restart(&self) {
        self.network.kill(THERE);
        self.network.listen(THERE, answerers(&self.engine));
    }
}

/// The fault to inject at the next message on an open stream.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
enum Fate {
    #[default]
    Arrives,
    /// The message is lost and the stream fails.
    Lost,
    /// The message is delivered, but its response is lost and the stream fails.
    Unanswered,
    /// All traffic stops without an error.
    Stuck,
}

#[derive(Debug)]
struct Lossy {
    way: Arc<dyn Transport>,
    next: Arc<Mutex<Fate>>,
}

#[dyn_async]
impl Transport for Lossy {
    async fn ask(
        &self,
        address: &str,
        service: Service,
        question: Bytes,
        within: Duration,
    ) -> std::result::Result<Bytes, Failure> {
        if *self.next.lock() == Fate::Stuck {
            tokio::time::sleep(within).await;
            return Err(Failure::lost(address, "the node is not responding"));
        }
        self.way.ask(address, service, question, within).await
    }

    async fn converse(
        &self,
        address: &str,
        service: Service,
        opening: Bytes,
    ) -> std::result::Result<Conversation, Failure> {
        let mut there = self.way.converse(address, service, opening).await?;
        let (here, mut carrier) = Conversation::pair();
        let next = self.next.clone();
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    message = carrier.incoming.next() => {
                        let Some(Ok(message)) = message else { return };
                        let fate = *next.lock();
                        match fate {
                            Fate::Arrives => {
                                if there.outgoing.send(message).await.is_err() {
                                    continue;
                                }
                            }
                            Fate::Stuck => std::future::pending().await,
                            Fate::Lost | Fate::Unanswered => {
                                if fate == Fate::Unanswered && there.outgoing.send(message).await.is_ok() {
                                    there.incoming.next().await;
                                }
                                *next.lock() = Fate::Arrives;
                                let lost = Failure::lost(THERE, "the network was partitioned").error();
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

async fn until(what: &str, holds: impl Fn() -> bool) -> TestResult {
    let deadline = Instant::now() + SOON;
    while !holds() {
        if Instant::now() > deadline {
            return Err(what.into());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// If a commit's response is lost, the client queries its outcome.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_commits() -> TestResult {
    let nodes = Nodes::new()?;
    let site = nodes.site(1);
    let at = made(&site, 2).await?;
    let writing = async |id: i32| {
        let branch = begin(&site, Isolation::ReadCommitted).await?;
        branch.apply(&at, vec![insert(id, &format!("{id}"), 1)]).await?;
        Ok::<_, Error>(branch)
    };
    let there = async |id: i32| {
        // The next request could still use the stream that has just failed.
        back(&site, &at).await?;
        Ok::<_, Box<dyn std::error::Error>>(begin(&site, Isolation::ReadCommitted).await?.get(&at, &key(id)).await?)
    };

    let branch = writing(10).await?;
    *nodes.way.next.lock() = Fate::Unanswered;
    branch.commit().await?;
    assert_eq!(there(10).await?, Some(account(10, "10", 1)));

    let branch = writing(11).await?;
    *nodes.way.next.lock() = Fate::Lost;
    let error = branch.commit().await.expect_err("the commit was not delivered");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::SiteUnavailable, Outcome::Determinate));
    assert_eq!(there(11).await?, None);

    // A restarted process no longer has the outcomes of earlier commits.
    let branch = writing(12).await?;
    *nodes.way.next.lock() = Fate::Unanswered;
    let (committed, ()) = tokio::join!(branch.commit(), async {
        while *nodes.way.next.lock() != Fate::Arrives {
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
    for (id, fate) in [(13, Fate::Unanswered), (14, Fate::Lost)] {
        let branch = writing(id).await?;
        *nodes.way.next.lock() = fate;
        assert_eq!(failure(branch.prepare(&name).await), Some(ErrorKind::SiteUnavailable));
        back(&site, &at).await?;
        let is_prepared = fate == Fate::Unanswered;
        assert_eq!(site.in_doubt().await?.contains(&name), is_prepared);
        let finished = if is_prepared { Finished::Now } else { Finished::Missing };
        assert_eq!(site.finish(&name, true).await?, finished);
        assert_eq!(there(id).await?.is_some(), is_prepared);
    }
    Ok(())
}

/// The first request after a restart does not use the closed stream, even if no probe has run since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_process_between_two_questions() -> TestResult {
    let nodes = Nodes::new()?;
    let (way, address) = (nodes.network.of(NodeId(1), HERE), || Some(THERE.to_owned()));
    let pace = Pace { every: Duration::from_secs(3600), patience: SOON };
    let site =
        RemoteNode::new(way, address, || false, ParticipantId(1), Caller { epoch: 1, run: 1 }, pace, all_go_on());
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

/// Losing the node fails an open scan and an open transaction and releases their locks. The site is usable again once
/// the node returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gone_and_back() -> TestResult {
    let nodes = Nodes::new()?;
    let site = nodes.site(1);
    let at = made_of(&site, 20_000, "x").await?;
    for is_restarted in [false, true] {
        let reader = begin(&site, Isolation::ReadCommitted).await?;
        let mut scan = reader.scan(&at, everything(&at))?;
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
        until("the node was not marked as down", || site.is_down()).await?;
        let began = Instant::now();
        assert_eq!(failure(begin(&site, Isolation::ReadCommitted).await.map(drop)), Some(ErrorKind::SiteUnavailable));
        assert_eq!(failure(site.read(&at, &key(1), &[0]).await), Some(ErrorKind::SiteUnavailable));
        assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());

        nodes.network.heal();
        if is_restarted {
            nodes.restart();
        }
        until("the node was not marked as up", || !site.is_down()).await?;
        let next = site.begin(BranchOptions::default()).await?;
        assert_eq!(lock(&*next, &at, 1).await?.row, Some(account(1, "1@x", 100)));
        assert!(site.read(&at, &key(1), &[0]).await?.is_some());
    }
    Ok(())
}

/// A hung node is detected by probes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standing_still() -> TestResult {
    let nodes = Nodes::new()?;
    let site = nodes.site(1);
    let at = made(&site, 2).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    set(&*branch, &at, 1, 5).await?;
    *nodes.way.next.lock() = Fate::Stuck;
    let began = Instant::now();
    assert_eq!(failure(branch.get(&at, &key(1)).await), Some(ErrorKind::SiteUnavailable));
    assert!(site.is_down() && began.elapsed() < SOON, "{:?}", began.elapsed());
    *nodes.way.next.lock() = Fate::Arrives;
    back(&site, &at).await
}

/// A new coordinator is not blocked by the old one's locks, and the old one is fenced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_epoch() -> TestResult {
    let nodes = Nodes::new()?;
    let old = nodes.site(1);
    let at = made(&old, 3).await?;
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
        failure(reads(&nodes.site(1), &at).await),
    ] {
        assert_eq!(outcome, Some(ErrorKind::CoordinatorChanged));
    }
    set(&*next, &at, 1, 7).await?;
    next.commit().await?;
    // The new coordinator can finish the old one's prepared transaction.
    assert_eq!(new.finish(&name, true).await?, Finished::Now);
    assert_eq!(new.read(&at, &key(2), &[0, 1, 2]).await?, Some(account(2, "2@x", 6)));
    Ok(())
}

/// A fenced incarnation cannot change anything, even if it has not noticed. The node's next incarnation can.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_that_was_lost() -> TestResult {
    let nodes = Nodes::new()?;
    let server = SiteServer::new(Arc::new(Engine(nodes.engine.clone())));
    nodes.network.kill(THERE);
    nodes.network.listen(THERE, Answerers::default().with(Service::Sites, server.clone()));
    let (lost, next) = (nodes.site_for(Caller { epoch: 1, run: 3 }), nodes.site_for(Caller { epoch: 1, run: 4 }));
    let at = made(&lost, 3).await?;
    let branch = begin(&lost, Isolation::ReadCommitted).await?;
    set(&*branch, &at, 1, 5).await?;
    server.learn(&Runs::new(3, [1, 2]), 1).await?;
    // The commit may have been sent before the client noticed the fence. Its outcome is then unknown.
    let outcome = failure(branch.commit().await);
    assert!(
        matches!(outcome, Some(ErrorKind::CoordinatorChanged | ErrorKind::StatementCompletionUnknown)),
        "{outcome:?}"
    );
    assert_eq!(failure(reads(&lost, &at).await), Some(ErrorKind::CoordinatorChanged));
    let branch = begin(&next, Isolation::ReadCommitted).await?;
    assert_eq!(lock(&*branch, &at, 1).await?.row, Some(account(1, "1@x", 100)));
    set(&*branch, &at, 1, 7).await?;
    branch.commit().await?;
    // The server also receives ended incarnations from other nodes' probes.
    let branch = begin(&next, Isolation::ReadCommitted).await?;
    set(&*branch, &at, 1, 8).await?;
    let (known, runs) = watch::channel(Runs::default());
    let present = nodes.site_knowing(runs, Caller { epoch: 1, run: 5 });
    known.send(Runs::new(5, [1, 5]))?;
    present.refuse(Lost::Run(4)).await?;
    assert!(branch.commit().await.is_err());
    let branch = begin(&present, Isolation::ReadCommitted).await?;
    assert_eq!(lock(&*branch, &at, 1).await?.row, Some(account(1, "1@x", 7)));
    branch.rollback();
    // Fencing works in a new epoch in which no other node has used the sites yet.
    nodes.engine.admit(2).await?;
    server.learn(&Runs::new(5, [1]), 2).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_waits_for_whom() -> TestResult {
    let nodes = Nodes::new()?;
    let site = nodes.site(1);
    let at = made(&site, 3).await?;
    let holder = begin(&site, Isolation::ReadCommitted).await?;
    lock(&*holder, &at, 1).await?;
    let waiting = site.begin(BranchOptions::default()).await?;
    let seen = async {
        until("the blocker was not reported", || waiting.blocked_by() == [holder.lock_owner()]).await?;
        holder.rollback();
        Ok::<_, Box<dyn std::error::Error>>(())
    };
    let (locked, seen) = tokio::join!(lock(&*waiting, &at, 1), seen);
    seen?;
    assert!(locked?.locked);
    assert!(waiting.get(&at, &key(1)).await?.is_some());
    until("the blocker was not cleared", || waiting.blocked_by().is_empty()).await
}

/// A request that is no longer being polled does not block other requests of the branch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn halfway() -> TestResult {
    let nodes = Nodes::new()?;
    let site = nodes.site(1);
    let at = made(&site, 3).await?;
    let holder = begin(&site, Isolation::ReadCommitted).await?;
    lock(&*holder, &at, 1).await?;
    let branch = site.begin(BranchOptions::default()).await?;
    let mut locking = std::pin::pin!(lock(&*branch, &at, 1));
    assert!(futures::poll!(&mut locking).is_pending());
    for id in [1, 2] {
        let found = tokio::time::timeout(SOON, branch.get(&at, &key(id))).await??;
        assert_eq!(found, Some(account(id, &format!("{id}@x"), 100)));
    }
    holder.rollback();
    assert!(locking.await?.locked);
    Ok(())
}

/// Rows can be larger than a transport message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_rows() -> TestResult {
    let nodes = Nodes::new()?;
    let site = nodes.site(1);
    let columns = vec![column(1, "id", SqlType::Int4, true), column(2, "x", SqlType::Text, false)];
    let at = replica(&Arc::new(table("large", columns, 1, vec![])), 0, site.id());
    let large = |id: i32| vec![Value::Int4(id), text(&format!("{id}{}", "x".repeat(3 << 20)))];
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    branch.apply(&at, vec![RowChange::Insert(large(1)), RowChange::Insert(large(2))]).await?;
    assert_eq!(branch.get(&at, &key(2)).await?, Some(large(2)));
    assert_eq!(rows(&*branch, &at, everything(&at)).await?, [large(1), large(2)]);
    Ok(())
}
