//! Starts a [`ClusterCoordinator`] when this node begins a term, and each time that it is elected during the term.
//!
//! Invariants of a takeover:
//!
//! - The node assumes the recovery of all departed members before it sends a view.
//! - It becomes active only after every member has reconnected or has been fenced, so no earlier coordinator is.
//! - A member that has not reconnected may hold any lock. Shared locks are granted once the sites reject it and all
//!   nodes have the stored catalog. Exclusive locks also wait for the recovery of its transactions.

use super::state::{CoordinatorState, Phase};
use super::streams::{self, MemberStream};
use super::{ClusterCoordinator, allocate_number, removal, wait_until_deposed};
use crate::cluster::term::record::{MemberRecord, TermRecord};
use crate::cluster::term::wire::Resumption;
use crate::cluster::term::{ElectedCoordinator, NodeRequest, Resource, Term, term_ended};
use crate::coordinator::decisions;
use crate::shared::context::NodeContext;
use crate::sites::registry::Sites;
use atoll_model::{Error, ErrorKind, NodeId, Result, costly_invariant, probes};
use atoll_ports::site::{BranchOptions, FenceTarget};
use atoll_ports::task::{self, TaskScope, delay_point};
use atoll_ports::transport::RpcStream;
use atoll_protocol::locks::Mode;
use atoll_protocol::view::{Input, Options, ViewManager};
use atoll_protocol::{Incarnation, Time};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Maximum time that a member's request waits for this node to start its takeover.
const START_TIMEOUT: Duration = Duration::from_millis(500);

/// The silence that is attributed to a coordinator which was replaced because it had stopped responding.
const FAILOVER_SILENCE: Duration = Duration::from_millis(800);

/// The time for which a takeover waits for a member that responds but has not reconnected.
const MAX_STALL: Duration = Duration::from_secs(2);
/// The same time if the member's store is busy.
const MAX_BUSY_STALL: Duration = Duration::from_secs(60);
const PING_INTERVAL: Duration = Duration::from_millis(100);

/// The number of departed incarnations beyond which a new coordinator begins a new term. The replicated state keeps the
/// fence of each until then.
const MAX_DEPARTED: usize = 2000;

/// This node's latest [`ClusterCoordinator`], if it has had one.
#[derive(Clone)]
pub(crate) struct CoordinatorService(watch::Sender<Option<Arc<ClusterCoordinator>>>);

impl CoordinatorService {
    /// Starts to follow the elections. `own_stream` is the stream of this node's membership if it begins the term.
    pub(crate) fn start(node: &Arc<NodeContext>, own_stream: Option<RpcStream>) -> CoordinatorService {
        let service = CoordinatorService(watch::Sender::new(None));
        if let Some(term) = &node.role.term {
            service.0.send_replace(own_stream.map(|stream| begin(term, node, stream)));
            task::spawn(service.clone().follow_elections(term.clone(), Arc::downgrade(node)));
        }
        service
    }

    /// Admits a node to the term, and serves it until its stream ends.
    pub(crate) async fn admit(&self, from: NodeId, writer: u64, stream: RpcStream) -> Result<()> {
        let coordinator = self.0.borrow().clone().ok_or_else(term_ended)?;
        streams::admit(coordinator, from, writer, stream).await
    }

    /// Serves a member that has reconnected, until its stream ends.
    pub(crate) async fn resume(&self, resumption: Resumption, stream: RpcStream) -> Result<()> {
        let mut coordinators = self.0.subscribe();
        let epoch = resumption.coordinator_epoch;
        let started = coordinators.wait_for(|latest| latest.as_ref().is_some_and(|latest| latest.epoch == epoch));
        let coordinator = timeout(START_TIMEOUT, started).await.ok().and_then(|latest| latest.ok()?.clone());
        streams::resume(coordinator.ok_or_else(term_ended)?, resumption, stream).await
    }

    async fn follow_elections(self, term: Arc<Term>, node: Weak<NodeContext>) {
        let mut epoch = term.links().epoch();
        loop {
            tokio::select! {
                biased;
                () = term.ended() => return,
                () = term.links().wait_until_replaced(epoch) => {}
            }
            let elected = term.links().coordinator();
            epoch = elected.epoch;
            let Some(node) = node.upgrade().filter(|_| elected.node == term.me().node) else { continue };
            match take_over(&term, node, elected).await {
                Ok(coordinator) => drop(self.0.send_replace(Some(coordinator))),
                Err(_) if term.links().coordinator().epoch > epoch => {}
                Err(error) => {
                    probes::rare("takeover: an elected member has ended the term");
                    tracing::info!(%error, "could not continue the term as its coordinator; beginning a new one");
                    return term.end();
                }
            }
        }
    }
}

/// Fences the members of the previous term at the external databases, and records this node as the only member.
///
/// # Errors
/// Any error from writing the metadata.
pub(crate) async fn end_previous_term(term: &Term, sites: &Sites) -> Result<()> {
    let unfenced = sites.fence_databases(FenceTarget::AllOthers).await;
    let links = term.links();
    let me = term.me();
    let branch = links.coordinator_home(links.epoch()).begin(BranchOptions::default()).await?;
    delay_point("terms: before the previous members are replaced").await;
    let mut record = TermRecord::read(&*branch)?;
    let members = vec![MemberRecord { incarnation: me, writer: links.writer_id(), is_lost: false }];
    for previous in std::mem::replace(&mut record.members, members) {
        record.add_unfenced(previous.incarnation, &unfenced);
    }
    (record.first_number, record.coordinator) = (me.number, Some(me));
    record.write(&*branch)?;
    branch.commit().await.map(drop)
}

/// Starts the first coordinator of a term.
fn begin(term: &Arc<Term>, node: &Arc<NodeContext>, own_stream: RpcStream) -> Arc<ClusterCoordinator> {
    let links = term.links();
    let me = term.me();
    let view = ViewManager::new(Options::default(), me);
    let mut state = CoordinatorState::new(view, Duration::ZERO, Some(Mode::Exclusive), term.starvation());
    let queue = state.add(me, links.writer_id(), Phase::Active).connect(0);
    let coordinator = ClusterCoordinator::start(term.clone(), Arc::downgrade(node), links.epoch(), state);
    task::spawn(MemberStream { coordinator: coordinator.clone(), member: me, attempt: 0 }.serve(own_stream, queue));
    coordinator
}

/// Starts a coordinator that continues the term from its record.
async fn take_over(
    term: &Arc<Term>,
    node: Arc<NodeContext>,
    elected: ElectedCoordinator,
) -> Result<Arc<ClusterCoordinator>> {
    let me = term.me();
    // This node has applied its election, and therefore all commits of earlier coordinators and of fenced members.
    let branch = term.links().coordinator_home(elected.epoch).begin(BranchOptions::default()).await?;
    let record = TermRecord::read(&*branch)?;
    if !record.members.iter().any(|member| member.incarnation == me && !member.is_lost) {
        return Err(term_ended());
    }
    delay_point("takeover: after the record is read").await;
    let run = allocate_number(term, elected.epoch, |record, _| record.coordinator = Some(me)).await?;
    if (run - record.first_number) as usize > record.members.len() + MAX_DEPARTED {
        return Err(Error::new(ErrorKind::ProgramLimit, "too many nodes have left the term"));
    }
    let members: Vec<Incarnation> = record.members.iter().map(|member| member.incarnation).collect();
    costly_invariant!(members.iter().all(|member| member.number < run), "run {run} follows all of {members:?}");
    node.coordinator.inherit_recovery(run, &members, decisions(&*branch)?);

    // A coordinator is replaced from another region mostly because its whole region has failed.
    let regions = node.sites.regions();
    let previous = record.coordinator.filter(|previous| !regions.is_near(previous.node));
    let silent_region = previous.and_then(|previous| regions.of(previous.node));
    let others = members.into_iter().filter(|member| *member != me).map(|member| {
        let is_in_silent_region = silent_region.is_some() && regions.of(member.node) == silent_region;
        let has_failed = elected.is_failover && (record.coordinator == Some(member) || is_in_silent_region);
        (member, if has_failed { Time(0) } else { Time(0) + FAILOVER_SILENCE })
    });
    let view = ViewManager::take_over(Options::default(), me, others);
    let mut state = CoordinatorState::new(view, FAILOVER_SILENCE, None, term.starvation());
    for member in &record.members {
        state.add(member.incarnation, member.writer, Phase::Active);
    }
    let coordinator = ClusterCoordinator::start(term.clone(), Arc::downgrade(&node), elected.epoch, state);
    for member in record.members.iter().filter(|member| member.incarnation != me) {
        if member.is_lost {
            probes::rare("takeover: a removal is repeated");
            coordinator.step(Input::Left(member.incarnation));
        } else {
            coordinator.tasks.spawn(streams::remove_if_stopped(coordinator.clone(), member.incarnation, None));
            coordinator.tasks.spawn(keep_while_responsive(coordinator.clone(), member.incarnation));
        }
    }
    coordinator.tasks.spawn(complete_takeover(coordinator.clone(), node, run));
    Ok(coordinator)
}

/// Counts the responses of a member as heartbeats until it reconnects. It learns of the election through its disk, which
/// a large commit can occupy. Removing it would abort its transactions and move its groups.
async fn keep_while_responsive(coordinator: Arc<ClusterCoordinator>, member: Incarnation) {
    let is_awaited = || {
        let state = coordinator.state.lock();
        state.members.get(&member).is_some_and(|member| member.attempt.is_none() && member.phase == Phase::Active)
    };
    let started_at = Instant::now();
    while is_awaited() && started_at.elapsed() < MAX_BUSY_STALL {
        let has_more_time = if started_at.elapsed() < MAX_STALL {
            coordinator.term.call::<()>(member.node, &NodeRequest::Ping).await.is_ok()
        } else {
            matches!(coordinator.term.call::<bool>(member.node, &NodeRequest::Ping).await, Ok(true))
        };
        if has_more_time {
            coordinator.step(Input::Heartbeat(member));
        }
        sleep(PING_INTERVAL).await;
    }
}

async fn complete_takeover(coordinator: Arc<ClusterCoordinator>, node: Arc<NodeContext>, run: u32) {
    coordinator.wait_until(|state| state.has_taken_over).await;
    probes::rare("takeover: every member has reconnected or is fenced");
    delay_point("takeover: before the coordinator is active").await;
    // If a member has reported the catalog lock, no absent member was changing the catalog.
    if coordinator.state.lock().locks.holders(Resource::Catalog).is_empty() {
        removal::distribute_stored_catalog(&coordinator, &node).await;
    }
    coordinator.term.role.activate(coordinator.epoch, run);
    tracing::info!(epoch = coordinator.epoch, "this node continues the term as its coordinator");
    coordinator.wait_until(|state| state.absent_members().all(|member| member.phase == Phase::Recovering)).await;
    coordinator.allow_locks(Mode::Shared);
    delay_point("takeover: after shared locks are allowed").await;
    coordinator.wait_until(|state| state.absent_members().next().is_none()).await;
    coordinator.allow_locks(Mode::Exclusive);
}

impl ClusterCoordinator {
    fn start(term: Arc<Term>, node: Weak<NodeContext>, epoch: u64, state: CoordinatorState) -> Arc<Self> {
        let state = Mutex::new(state);
        let changed = watch::Sender::new(());
        let record_lock = tokio::sync::Mutex::default();
        let watched = term.clone();
        let tasks = TaskScope::default().until(move || wait_until_deposed(watched.clone(), epoch));
        let this = Arc::new(ClusterCoordinator { term, node, epoch, state, changed, record_lock, tasks });
        this.tasks.spawn(this.clone().run_timers());
        this.tasks.spawn(removal::retry_database_fences(this.clone()));
        this
    }

    async fn run_timers(self: Arc<Self>) {
        loop {
            let delay = self.state.lock().time_to_next_tick();
            sleep(delay).await;
            self.step(Input::Tick);
        }
    }
}
