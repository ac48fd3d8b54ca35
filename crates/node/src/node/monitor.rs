//! Collects the sessions, resource usage, history and jobs of all nodes, and delivers signals to sessions.
//!
//! All nodes are asked when a view is read, and nothing is sent in the background. A signal carries the session's start
//! time, so it cannot reach a later session with the same process ID.
//!
//! Invariant: a node answers a [`MonitorRequest`] from its own state and files, without waiting for other nodes.

use super::lock_waits;
use crate::cluster::term::wire::{self, MonitorRequest};
use crate::cluster::term::{ClusterLock, NodeRequest, Resource};
use crate::concurrency::table_locks::is_ddl_lock;
use crate::shared::context::NodeContext;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::connection::ClientCertificate;
use atoll_ports::counters::{CounterReport, ResetTarget};
use atoll_ports::extensions::ExtensionFiles;
use atoll_ports::join::join_all;
use atoll_ports::monitor::{
    HistoryPeriod, LocalMonitor, LockInfo, LockTarget, Monitor, NoReport, NodeReports, Resources, SessionDetails,
    SessionInfo, Signal, StatementHistory,
};
use atoll_ports::progress::NodeWork;
use atoll_ports::replication::SenderState;
use atoll_ports::scheduler::{self, RoleUsage};
use atoll_ports::supervisor::{self, JobStatus};
use atoll_ports::waits::WaitEvent;
use atoll_protocol::locks::Mode;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

/// The [`Monitor`] of one term.
pub(super) struct ClusterMonitor {
    node: Arc<NodeContext>,
    local: Mutex<Option<Weak<dyn LocalMonitor>>>,
}

/// The reports of the nodes that responded, in node order.
struct Responses<T> {
    reports: Vec<(Option<NodeId>, T)>,
    /// The error from a node that did not respond, although its release supports the request.
    failure: Option<Error>,
    /// The nodes whose release does not support the request.
    outdated: Vec<NodeId>,
}

impl ClusterMonitor {
    pub(super) fn new(node: Arc<NodeContext>) -> Self {
        ClusterMonitor { node, local: Mutex::new(None) }
    }

    /// Takes over the source of reports from the monitor of an earlier term.
    pub(super) fn inherit(&self, previous: &ClusterMonitor) {
        let local = previous.local.lock().clone();
        *self.local.lock() = local;
    }

    /// Returns the encoded response to another node's request.
    pub(super) async fn respond(&self, epoch: u64, request: MonitorRequest) -> Result<Bytes> {
        let local = self.local().ok_or_else(starting_up)?;
        match request {
            MonitorRequest::Sessions(process_id) => wire::encode(epoch, &self.local_sessions(&*local, process_id)),
            MonitorRequest::Signal { process_id, started_at, signal } => {
                wire::encode(epoch, &local.signal(process_id, started_at, signal))
            }
            MonitorRequest::SessionDetails => wire::encode(epoch, &local.session_details()),
            MonitorRequest::Work => wire::encode(epoch, &self.local_work(&*local)),
            MonitorRequest::Certificates => wire::encode(epoch, &local.certificates()),
            MonitorRequest::Senders => wire::encode(epoch, &local.senders()),
            MonitorRequest::Waits => wire::encode(epoch, &local.waits()),
            MonitorRequest::RoleUsage => wire::encode(epoch, &scheduler::role_usage()),
            MonitorRequest::LongCalls => wire::encode(epoch, &lock_waits::local_report(&self.node)),
            MonitorRequest::Resources => wire::encode(epoch, &local.resources()),
            MonitorRequest::History => wire::encode(epoch, &local.history()),
            MonitorRequest::Jobs => wire::encode(epoch, &supervisor::jobs()),
            MonitorRequest::StatementHistory => wire::encode(epoch, &local.statement_history()),
            MonitorRequest::Counters => wire::encode(epoch, &local.counters()),
            MonitorRequest::ResetCounters(target) => {
                local.reset_counters(target);
                wire::encode(epoch, &())
            }
            MonitorRequest::ExtensionFiles(extension) => {
                let files = local.extension_directory().list(extension.as_deref()).await;
                wire::encode(epoch, &files)
            }
            MonitorRequest::ExtensionScript { extension, versions } => {
                let script = local.extension_directory().script(&extension, &versions).await?;
                wire::encode(epoch, &script)
            }
        }
    }

    fn local(&self) -> Option<Arc<dyn LocalMonitor>> {
        self.local.lock().as_ref()?.upgrade()
    }

    fn me(&self) -> Option<NodeId> {
        self.node.role.term.as_ref().map(|term| term.links().me())
    }

    /// Returns this node's sessions, with the locks of their transactions.
    fn local_sessions(&self, local: &dyn LocalMonitor, process_id: Option<i32>) -> Vec<SessionInfo> {
        let mut table_locks = self.node.table_locks.list();
        let mut locks: HashMap<u64, Vec<LockInfo>> = HashMap::new();
        for txn in self.node.active.all() {
            let own =
                LockInfo { target: LockTarget::Transaction(txn.principal()), is_exclusive: true, is_granted: true };
            let locks = locks.entry(txn.principal()).or_insert_with(|| vec![own]);
            locks.extend(table_locks.remove(&txn.number()).unwrap_or_default());
            // A node must request even a free lock.
            if txn.has_cluster_lock_conflict()
                && let (_, Some(request)) = txn.cluster_locks()
            {
                add_awaited_lock(locks, request);
            }
        }
        let mut sessions = local.sessions(process_id);
        for session in &mut sessions {
            session.node = self.me();
            session.locks.extend(session.transaction_id.and_then(|id| locks.remove(&id)).unwrap_or_default());
        }
        sessions
    }

    fn local_work(&self, local: &dyn LocalMonitor) -> NodeWork {
        let mut tasks = self.node.sites.hosts.rebuilds.report();
        tasks.extend(self.node.index_builds.report());
        NodeWork { sessions: local.work(), tasks }
    }

    async fn gather<T: DeserializeOwned + Send>(&self, own: Option<T>, request: MonitorRequest) -> Responses<T> {
        let mut failure = None;
        let mut outdated = Vec::new();
        let mut reports = Vec::from_iter(own.map(|report| (self.me(), report)));
        if let Some(term) = &self.node.role.term {
            let request = NodeRequest::Monitor(request);
            let peers: Vec<NodeId> = term.other_members().into_iter().map(|peer| peer.node).collect();
            let calls: Vec<_> = peers.iter().map(|peer| term.call::<T>(*peer, &request)).collect();
            let responses = join_all(calls).await;
            for (peer, response) in peers.into_iter().zip(responses) {
                match response {
                    Ok(report) => reports.push((Some(peer), report)),
                    Err(error) if error.kind() == ErrorKind::NotSupported => outdated.push(peer),
                    Err(error) => failure = Some(error),
                }
            }
        }
        reports.sort_by_key(|(node, _)| *node);
        Responses { reports, failure, outdated }
    }

    /// Like [`Self::gather`], with an entry for each node that has not responded or is not in the term.
    async fn gather_all<T: DeserializeOwned + Send>(&self, own: Option<T>, request: MonitorRequest) -> NodeReports<T> {
        let Responses { reports, outdated, .. } = self.gather(own, request).await;
        let mut all = NodeReports::<T>::new();
        all.extend(self.node.sites.nodes().iter().map(|member| (Some(member.node), Err(NoReport::NoResponse))));
        all.extend(outdated.into_iter().map(|node| (Some(node), Err(NoReport::NotUpgraded))));
        all.extend(reports.into_iter().map(|(node, report)| (node, Ok(report))));
        all
    }

    async fn gather_sessions(&self, process_id: Option<i32>) -> (Vec<SessionInfo>, Option<Error>) {
        let own = self.local().map(|local| self.local_sessions(&*local, process_id));
        let Responses { reports, failure, .. } = self.gather(own, MonitorRequest::Sessions(process_id)).await;
        (reports.into_iter().flat_map(|(_, sessions)| sessions).collect(), failure)
    }
}

#[dyn_async]
impl Monitor for ClusterMonitor {
    fn attach(&self, local: Weak<dyn LocalMonitor>) {
        *self.local.lock() = Some(local);
    }

    async fn sessions(&self) -> Vec<SessionInfo> {
        self.gather_sessions(None).await.0
    }

    async fn sessions_with_blockers(&self) -> Vec<SessionInfo> {
        let detector = self.node.deadlocks();
        let reported = self.gather_all(self.local().map(|local| local.waits()), MonitorRequest::Waits);
        let calls = self.gather_all(Some(lock_waits::local_report(&self.node)), MonitorRequest::LongCalls);
        let (mut sessions, waits, reported, calls) =
            futures::join!(self.sessions(), detector.all_waits(), reported, calls);
        for session in &mut sessions {
            session.wait = reported_wait(session, &reported);
        }
        let by_transaction: HashMap<_, _> = sessions
            .iter()
            .enumerate()
            .map(|(index, session)| ((session.node, session.transaction_id), index))
            .collect();
        let index_of = |node, number| by_transaction.get(&(self.me().and(Some(node)), Some(number))).copied();
        for ((waiter_node, waiter), participant) in waits.commits {
            let Some(waiter) = index_of(waiter_node.node, waiter) else { continue };
            sessions[waiter].commit_wait_sites.extend(self.node.sites.name_of(participant));
        }
        // A waiter itself learns of a conflict only from its first deadlock check.
        for ((waiter_node, waiter), request) in waits.blocked_requests {
            let Some(waiter) = index_of(waiter_node.node, waiter) else { continue };
            add_awaited_lock(&mut sessions[waiter].locks, request);
        }
        for ((waiter_node, waiter), (holder_node, holder)) in waits.locks {
            let Some(waiter) = index_of(waiter_node.node, waiter) else { continue };
            let blocker = index_of(holder_node.node, holder).map_or(0, |index| sessions[index].process_id);
            let waiter = &mut sessions[waiter];
            waiter.blocked_by.push(blocker);
            if waiter.awaited_lock().is_none() {
                let target = LockTarget::Transaction(holder);
                waiter.locks.push(LockInfo { target, is_exclusive: false, is_granted: false });
            }
        }
        let advisory: Vec<_> = sessions.iter().map(|waiter| advisory_blockers(waiter, &sessions)).collect();
        for (session, blockers) in sessions.iter_mut().zip(advisory) {
            session.blocked_by.extend(blockers);
        }
        lock_waits::describe(&mut sessions, &calls, &self.node.catalog.latest());
        sessions
    }

    async fn session_details(&self) -> NodeReports<Vec<SessionDetails>> {
        let own = self.local().map(|local| local.session_details());
        self.gather_all(own, MonitorRequest::SessionDetails).await
    }

    async fn certificates(&self) -> NodeReports<BTreeMap<i32, ClientCertificate>> {
        let own = self.local().map(|local| local.certificates());
        self.gather_all(own, MonitorRequest::Certificates).await
    }

    async fn work(&self) -> NodeReports<NodeWork> {
        let own = self.local().map(|local| self.local_work(&*local));
        self.gather_all(own, MonitorRequest::Work).await
    }

    async fn senders(&self) -> NodeReports<BTreeMap<i32, SenderState>> {
        let own = self.local().map(|local| local.senders());
        self.gather_all(own, MonitorRequest::Senders).await
    }

    async fn find_sessions(&self, process_id: Option<i32>) -> Result<Vec<SessionInfo>> {
        match self.gather_sessions(process_id).await {
            (sessions, Some(error)) if process_id.is_none() || sessions.is_empty() => Err(error),
            (sessions, _) => Ok(sessions),
        }
    }

    async fn signal(&self, session: &SessionInfo, signal: Signal) -> Result<bool> {
        let process_id = session.process_id;
        let started_at = session.started_at;
        match self.node.role.term.as_ref().zip(session.node).filter(|_| session.node != self.me()) {
            Some((term, node)) => {
                term.call(node, &NodeRequest::Monitor(MonitorRequest::Signal { process_id, started_at, signal })).await
            }
            None => Ok(self.local().is_some_and(|local| local.signal(process_id, started_at, signal))),
        }
    }

    async fn resources(&self) -> Vec<(Option<NodeId>, Resources)> {
        let own = self.local().map(|local| local.resources());
        self.gather(own, MonitorRequest::Resources).await.reports
    }

    async fn role_usage(&self) -> Vec<(Option<NodeId>, Vec<RoleUsage>)> {
        self.gather(Some(scheduler::role_usage()), MonitorRequest::RoleUsage).await.reports
    }

    async fn history(&self) -> Vec<(Option<NodeId>, Vec<HistoryPeriod>)> {
        let own = self.local().map(|local| local.history());
        self.gather(own, MonitorRequest::History).await.reports
    }

    async fn statement_history(&self) -> NodeReports<Option<StatementHistory>> {
        let own = self.local().map(|local| local.statement_history());
        self.gather_all(own, MonitorRequest::StatementHistory).await
    }

    async fn counters(&self) -> NodeReports<CounterReport> {
        let own = self.local().map(|local| local.counters());
        self.gather_all(own, MonitorRequest::Counters).await
    }

    async fn reset_counters(&self, target: ResetTarget) -> NodeReports<()> {
        let own = self.local().map(|local| local.reset_counters(target));
        self.gather_all(own, MonitorRequest::ResetCounters(target)).await
    }

    async fn jobs(&self) -> Vec<(Option<NodeId>, Vec<JobStatus>)> {
        self.gather(Some(supervisor::jobs()), MonitorRequest::Jobs).await.reports
    }

    async fn coordinator_jobs(&self) -> Vec<JobStatus> {
        let Some(term) = self.node.role.follower_term() else { return supervisor::jobs() };
        let request = NodeRequest::Monitor(MonitorRequest::Jobs);
        term.call::<Vec<JobStatus>>(term.coordinator_node(), &request).await.unwrap_or_default()
    }

    async fn extension_files(&self, extension: Option<&str>) -> NodeReports<Result<Vec<ExtensionFiles>>> {
        let own = match self.local() {
            Some(local) => Some(local.extension_directory().list(extension).await),
            None => None,
        };
        self.gather_all(own, MonitorRequest::ExtensionFiles(extension.map(str::to_owned))).await
    }

    async fn extension_script(&self, node: Option<NodeId>, extension: &str, versions: &str) -> Result<Vec<u8>> {
        if let Some((term, node)) = self.node.role.term.as_ref().zip(node).filter(|_| node != self.me()) {
            let request =
                MonitorRequest::ExtensionScript { extension: extension.to_owned(), versions: versions.to_owned() };
            return term.call(node, &NodeRequest::Monitor(request)).await;
        }
        let local = self.local().ok_or_else(starting_up)?;
        local.extension_directory().script(extension, versions).await
    }
}

fn starting_up() -> Error {
    Error::new(ErrorKind::CannotConnectNow, "the node is starting up")
}

/// Returns the wait of a session on its own node, or else on a node that works for it.
fn reported_wait(session: &SessionInfo, reports: &NodeReports<BTreeMap<i32, WaitEvent>>) -> Option<WaitEvent> {
    let wait_on = |node: &Option<NodeId>| reports.get(node)?.as_ref().ok()?.get(&session.process_id).copied();
    // Only the process IDs of clients are unique in a cluster.
    let mut hosts = reports.keys().filter(|_| session.process_id > 0);
    wait_on(&session.node).or_else(|| hosts.find_map(wait_on))
}

/// Adds a blocked request for a cluster-wide lock to the locks of a session, if it is for a table.
fn add_awaited_lock(locks: &mut Vec<LockInfo>, (resource, mode): ClusterLock) {
    let Resource::Table(table) = resource else { return };
    let is_exclusive = mode == Mode::Exclusive;
    let awaited = LockInfo { target: LockTarget::Table(table), is_exclusive, is_granted: false };
    if !is_ddl_lock(table) && !locks.contains(&awaited) {
        locks.push(awaited);
    }
}

/// Returns the sessions that hold the advisory lock for which `waiter` waits.
fn advisory_blockers(waiter: &SessionInfo, sessions: &[SessionInfo]) -> Vec<i32> {
    let Some(awaited @ LockInfo { target: LockTarget::Advisory(_), .. }) = waiter.awaited_lock() else { return vec![] };
    let conflicts = |lock: &LockInfo| {
        lock.is_granted && lock.target == awaited.target && (lock.is_exclusive || awaited.is_exclusive)
    };
    let holders = sessions.iter().filter(|session| session.locks.iter().any(conflicts));
    holders.map(|holder| holder.process_id).filter(|holder| *holder != waiter.process_id).collect()
}
