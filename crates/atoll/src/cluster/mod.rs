//! A node of a cluster: what a process is that was given a `node_id`.
//!
//! Every node has a replica of what all agree on, serves its embedded sites to the others, takes clients and runs their transactions. One of them leads at a
//! time ([`term`]): it sees to what concerns all.
//!
//! Invariant: whoever leads does so in an epoch, and each place that is changed in it has admitted that epoch before.

mod current;
mod groups;
mod island;
mod links;
mod missing;
mod process;
#[cfg(test)]
mod simulation;
mod surroundings;
mod term;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::site::remote::{Host, SiteServer};
use atoll_adapters::transport::EventLoop;
use atoll_adapters::transport::detour::Detours;
use atoll_adapters::transport::grpc::{self, GrpcTransport, Listening};
use atoll_adapters::transport::sockets::{Sockets, Tcp};
use atoll_front::{Availability, FrontConfig, FrontHandle};
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Result, SiteId};
use atoll_node::{Peers, Replicator, membership as node_membership};
use atoll_peers::consensus::{self, Consensus, Registry as _};
use atoll_peers::coordinator::{self, Coordination, Policy};
use atoll_peers::membership::{self, Identity, Members, Run};
use atoll_peers::timestamps::{self, ClusterTimestamps};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, ParticipantId, Replica, Site};
use atoll_ports::transport::{Answerer, Answerers, Conversation, Service, Transport};
use atoll_query::Workspace;
use atoll_storage::Store;
use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::config::{Election, ServeConfig};
use crate::memory::MemorySizes;
use crate::password;
use crate::wiring::{self, StartError};
use process::ThisNode;
use term::Terms;

/// The site that a fresh process begins with: any would do to reach the values that are kept with embedded sites.
const FIRST_SITE: SiteId = SiteId(1);

/// The embedded sites of a node are one participant. Databases are participants by the ids of their sites, which are far below.
fn participant(node: NodeId) -> ParticipantId {
    ParticipantId(1 << 31 | u32::from(node.0))
}

/// What a node shares with the other nodes.
pub struct Member {
    store: Arc<Store>,
    listening: Listening,
    consensus: Arc<Consensus>,
    members: Arc<Members>,
    coordination: Arc<Coordination>,
    run: Run,
    terms: Arc<Terms>,
    running: JoinHandle<()>,
    /// The thread on which it listens. The last to go.
    _event_loop: Option<EventLoop>,
}

/// What sessions are opened at, while this node runs transactions.
type Place = watch::Receiver<Availability>;

/// Starts a node, and lets clients in.
pub async fn start(config: &ServeConfig, me: NodeId, store: Arc<Store>) -> Result<(Member, FrontHandle), StartError> {
    let first = wiring::first_password(config)?;
    let event_loop = EventLoop::start("atoll-nodes")?;
    let (member, place, process) = begin(config, me, store, Arc::new(Tcp), Some(event_loop)).await?;
    // Clients beyond loopback are let in before this node takes part again, also when it cannot.
    let front = FrontConfig { is_guarded: has_password(&member.consensus).await, ..wiring::front(config)? };
    let front = atoll_front::serve(front, place.clone(), process).await?;
    if let Some(password) = first {
        tokio::spawn(password::give(place, password));
    }
    Ok((member, front))
}

/// Whether anybody has a password, as far as this node has heard.
async fn has_password(consensus: &Arc<Consensus>) -> bool {
    // Another epoch may arrive meanwhile.
    for _ in 0..3 {
        let Some(register) = *consensus.register().borrow() else { return false };
        let home = consensus.home(register.epoch, Consensus::draw_run());
        if let Ok(known) = node_membership::has_password(&*home).await {
            return known;
        }
    }
    false
}

/// Has a node take part: it founds a cluster or joins one at the first time, and is a member of it later. `event_loop`: where it listens to the others, if that is a thread of its
/// own.
async fn begin(
    config: &ServeConfig,
    me: NodeId,
    store: Arc<Store>,
    sockets: Arc<dyn Sockets>,
    event_loop: Option<EventLoop>,
) -> Result<(Member, Place, Arc<ThisNode>), StartError> {
    let address = config.cluster.advertise.clone().unwrap_or_else(|| config.cluster.addr.to_string());
    let tls = wiring::peer_tls(config)?;
    let engine = EmbeddedEngine::new(store.clone(), participant(me), MemorySizes::of(config).columns.0)?;
    let options = grpc::Options {
        tls,
        sockets,
        event_loop: event_loop.as_ref().map(|event_loop| event_loop.handle().clone()),
        compresses: config.cluster.compress,
        ..grpc::Options::new(me, address.clone())
    };
    let direct = Arc::new(GrpcTransport::new(options.clone()));
    let detours = Detours::around(direct.clone());
    let transport: Arc<dyn Transport> = Arc::new(detours.clone());
    let consensus =
        Consensus::open(consensus::Options::new(me, address.clone()), store.clone(), transport.clone()).await?;
    let workspace = wiring::workspace(config)?;
    let [membership, transactions, timestamps] = std::array::from_fn(|_| Arc::new(Changing::default()));
    let sites = SiteServer::new(Arc::new(Sites { engine: engine.clone(), workspace: workspace.clone() }));
    let groups = groups::Groups::new(workspace.clone());
    let group_sites = SiteServer::new(groups.clone());
    let known = consensus.clone();
    let peers = Peers { me, transport: transport.clone(), address: Box::new(move |node| known.address(node)) };
    let replicator = Replicator::new(engine.clone(), Some(peers));
    let answerers = Answerers::default()
        .with(Service::Leaderless, replicator.clone())
        .with(Service::Consensus, consensus.clone())
        .with(Service::Sites, sites.clone())
        .with(Service::Groups, group_sites.clone())
        .with(Service::Membership, membership.clone())
        .with(Service::Transactions, transactions.clone())
        .with(Service::Timestamps, timestamps.clone());
    let severing = options.severing.clone();
    let passing_on = detours.answerer(answerers.clone(), move |node| severing.sever(node));
    let answerers = answerers.with(Service::Detours, passing_on);
    let listening = grpc::listen(config.cluster.addr, answerers, options).await?;
    let belongs_to = |cluster| {
        direct.belongs_to(cluster);
        listening.belongs_to(cluster);
    };
    if let Some(cluster) = consensus.cluster() {
        belongs_to(cluster);
    }
    let cluster = enter(config, me, &*engine.site(FIRST_SITE)?, &consensus, &address, &belongs_to).await?;
    belongs_to(cluster);

    let run = Run::begin(&store).await?;
    let identity = Identity { cluster, node: me, run, address: address.clone() };
    let seeds = consensus.members().into_iter().map(|member| member.address).chain(config.join.iter().cloned());
    let times = membership::Options::new(config.cluster.heartbeat.0, config.cluster.timeout.0)
        .map_err(|error| Error::new(ErrorKind::InvalidParameterValue, error.to_string()))?;
    let members = Members::begin(times, transport.clone(), identity, seeds);
    membership.is(members.clone());
    members.measure(&store)?;
    let options = coordinator::Options { policy: policy(config.cluster.election), ..coordinator::Options::default() };
    let coordination = Coordination::begin(options, consensus.clone(), members.clone());
    let here = timestamps::Place {
        store: store.clone(),
        transport: transport.clone(),
        consensus: consensus.clone(),
        members: members.clone(),
        coordination: coordination.clone(),
    };
    let clock = ClusterTimestamps::begin(timestamps::Options::default(), here).await?;
    timestamps.is(clock.clone());

    let (place, places) = watch::channel(Err(term::vacant()));
    let terms = Arc::new(Terms {
        config: config.clone(),
        me,
        engine,
        replicator,
        workspace,
        transport,
        consensus: consensus.clone(),
        members: members.clone(),
        coordination: coordination.clone(),
        sites,
        groups,
        group_sites,
        timestamps: clock.clone(),
        sessions: parking_lot::Mutex::default(),
        answering: transactions,
        since: tokio::time::Instant::now(),
        is_ending: AtomicBool::new(false),
    });
    let process = Arc::new(ThisNode { terms: terms.clone(), timestamps: clock });
    let running = tokio::spawn(terms.clone().run(place));
    let member =
        Member { store, listening, consensus, members, coordination, run, terms, running, _event_loop: event_loop };
    Ok((member, places, process))
}

/// Makes sure that this node belongs to a cluster. `belongs_to` has it listen to no other one.
async fn enter(
    config: &ServeConfig,
    me: NodeId,
    own: &dyn Site,
    consensus: &Consensus,
    address: &str,
    belongs_to: &(dyn Fn(ClusterId) + Sync),
) -> Result<ClusterId> {
    // Those that it knows from before, also if it was stopped while it joined.
    let others = || -> Vec<String> {
        let known = consensus.members().into_iter().filter(|member| member.node != me).map(|member| member.address);
        known.chain(config.join.iter().cloned()).collect()
    };
    if let Some(cluster) = consensus.cluster() {
        consensus.check_cluster(&config.join).await?;
        let has_moved = consensus.members().iter().any(|member| member.node == me && member.address != address);
        if has_moved {
            tracing::info!(address, "telling the others of this node's new address");
        }
        if has_moved || !node_membership::has_entered(own).await? {
            consensus.join(&others()).await?;
            node_membership::mark(own, true).await?;
        }
        return Ok(cluster);
    }
    let mut through = others();
    if through.is_empty() && !config.spare {
        let founding = node_membership::founding(own, me).await?;
        node_membership::mark(own, true).await?;
        consensus.found(founding.cluster, founding.values).await?;
        tracing::info!(cluster = %founding.cluster, "founded a cluster");
        return Ok(founding.cluster);
    }
    node_membership::check_fresh(own).await?;
    if through.is_empty() {
        let invited = consensus.invited();
        tracing::info!("waiting for a cluster to take this node in: ADD NODE '{address}'");
        through = invited.await;
    }
    node_membership::mark(own, false).await?;
    tracing::info!(?through, "joining a cluster");
    // Another cluster, to which a node at this address has belonged, may still send what it has sent to that one.
    if let Some(cluster) = consensus.cluster_of(&through).await? {
        belongs_to(cluster);
    }
    let cluster = consensus.join(&through).await?;
    node_membership::mark(own, true).await?;
    Ok(cluster)
}

fn policy(election: Election) -> Policy {
    match election {
        Election::Raft => Policy::Raft,
        Election::Bully => Policy::Bully,
        Election::Seer => Policy::Seer,
    }
}

impl Member {
    /// Has another node coordinate, if this one does, so that clients notice little of this one's end.
    pub async fn resign(&self) {
        self.terms.is_ending.store(true, Ordering::Relaxed);
        self.coordination.resign().await;
    }

    /// Says goodbye, and stops.
    pub async fn shutdown(self) {
        self.terms.leave().await;
        self.running.abort();
        self.terms.abandon();
        self.terms.replicator.stop();
        self.members.leave().await;
        if let Err(error) = self.run.end(&self.store).await {
            tracing::warn!(%error, "this run will be taken for one that has crashed");
        }
        self.consensus.close().await;
        self.listening.shutdown().await;
    }
}

/// This node's embedded sites, for other nodes.
struct Sites {
    engine: Arc<EmbeddedEngine>,
    workspace: Workspace,
}

#[async_trait]
impl Host for Sites {
    async fn admit(&self, epoch: u64) -> Result<()> {
        self.engine.admit(epoch).await
    }

    fn site(&self, id: SiteId, epoch: u64) -> Result<Arc<dyn Site>> {
        self.engine.site_in(id, epoch)
    }

    async fn query(&self, branch: &Arc<dyn Branch>, query: SiteQuery) -> Result<BatchStream> {
        let size =
            |at: &Replica| self.engine.site(at.site).map(|site| site.statistics(at.fragment)).unwrap_or_default();
        self.workspace.answer(branch, &query, size).await
    }
}

/// An answerer that comes later than the address at which it is asked, and may go before that does.
#[derive(Default)]
struct Changing(RwLock<Option<Arc<dyn Answerer>>>);

impl Changing {
    /// It is this one from now on.
    fn is(&self, answerer: Arc<dyn Answerer>) {
        *self.0.write() = Some(answerer);
    }

    /// There is none.
    fn is_not(&self) {
        *self.0.write() = None;
    }

    fn get(&self) -> Result<Arc<dyn Answerer>> {
        let nobody = || Error::new(ErrorKind::CannotConnectNow, "this node does not take part yet");
        self.0.read().clone().ok_or_else(nobody)
    }
}

#[async_trait]
impl Answerer for Changing {
    async fn answer(&self, from: NodeId, question: Bytes) -> Result<Bytes> {
        self.get()?.answer(from, question).await
    }

    async fn converse(&self, from: NodeId, opening: Bytes, conversation: Conversation) -> Result<()> {
        self.get()?.converse(from, opening, conversation).await
    }
}
