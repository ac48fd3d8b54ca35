//! The server side of a branch's RPC stream.
//!
//! Commands are started in order. Most complete immediately, and their responses are sent together with the responses
//! to the other commands of the same message. A command that has to wait for locks or the disk continues concurrently
//! with later commands, except for a buffered write.
//!
//! Invariant: when the stream ends for any reason, the branch and its pending calls are dropped, which rolls the branch
//! back. A commit or prepare in progress completes first.

use super::calls;
use super::inline::InlinePermit;
use super::requests::{self, ResponseBody};
use super::scan::{self, ScanChunk, ScanTask};
use super::state::{SharedState, closed, coordinator_changed_error};
use crate::site::remote::definitions::PinnedDefinitions;
use crate::site::remote::frames::{Inbox, Outbox};
use crate::site::remote::wire::{
    self, BranchStatus, Command, Greeting, NO_BRANCH, Notification, ReplicaRef, Request, SenderHeader, StreamHeader,
};
use atoll_model::{Error, NodeId, Result, SiteEngine, probes};
use atoll_ports::exchange::BranchViews;
use atoll_ports::scheduler::RoleTerms;
use atoll_ports::site::{Branch, BranchOptions, RangeScan, Replica, RowStream};
use atoll_ports::transport::{Outgoing, RpcStream};
use atoll_ports::work::{self, Chain};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{AbortHandle, Abortable, Aborted, BoxFuture, abortable};
use futures::stream::{FuturesUnordered, StreamExt as _};
use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};

/// The interval between reports of the lock owners that the branch is waiting for.
const BLOCKER_REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum number of batches queued for sending, across all scans.
const MAX_QUEUED_BATCHES: usize = 4;

/// A request that runs concurrently with later ones.
type Call = Abortable<BoxFuture<'static, (u64, Result<ResponseBody>)>>;

/// The server's state for one stream.
pub(super) struct StreamSession {
    server: Arc<SharedState>,
    /// The client's epoch and incarnation.
    sender: SenderHeader,
    header: StreamHeader,
    /// The role for which the branch works, until it is taken.
    role: Option<RoleTerms>,
    /// The process ID of the session for which the branch works.
    pub(super) client_process_id: Option<i32>,
    /// The branch, which is started by the first command that needs it.
    branch: Option<Arc<dyn Branch>>,
    /// The branch's savepoint ids, indexed by the client's savepoint number.
    savepoints: Vec<u64>,
    /// The error of a buffered write. No rollback to a savepoint clears it, because the write's statement has succeeded.
    write_failure: Option<Error>,
    pinned: PinnedDefinitions,
    /// Tells the pending [`Request::CommitNextCall`] that its call has succeeded.
    on_call_success: Option<oneshot::Sender<()>>,
    calls: FuturesUnordered<Call>,
    /// The guards of shared views. Unlike calls, they never wait for locks.
    view_guards: FuturesUnordered<Call>,
    abort_handles: HashMap<u64, AbortHandle>,
    scans: HashMap<u64, ScanTask>,
    /// The chains of the requests whose work the client counts. A scan takes its chain along.
    chains: BTreeMap<u64, Chain>,
    /// Set by [`Command::ReportRowsRead`].
    reports_rows: bool,
    /// The channel through which scan tasks deliver their frames.
    batch_sender: mpsc::Sender<ScanChunk>,
    batches: mpsc::Receiver<ScanChunk>,
    /// The blocking lock owners last reported to the client.
    reported_blockers: Vec<u64>,
    /// The branch's lock owner ID as last reported.
    reported_owner: Option<u64>,
    out: Outbox,
    /// Present while a branch runs on the event loop.
    inline: Option<InlinePermit>,
    /// The client's entry in [`SharedState::last_uses`].
    last_use: Arc<AtomicU64>,
}

impl StreamSession {
    /// Parses the first frame of a stream. Returns the sender's header, the new session and the rest of the message.
    pub(super) fn open(
        server: &Arc<SharedState>,
        from: NodeId,
        mut message: Bytes,
    ) -> Result<(SenderHeader, StreamSession, Bytes)> {
        let first = Inbox::default()
            .next_frame(&mut message)?
            .ok_or_else(|| wire::malformed_message(&"the opening frame is missing"))?;
        let mut first = &first[..];
        let sender: SenderHeader = wire::read(&mut first)?;
        sender.check()?;
        let header = wire::read(&mut first)?;
        let role = if first.is_empty() { None } else { Some(wire::read(&mut first)?) };
        let client_process_id = if first.is_empty() { None } else { wire::read(&mut first)? };
        let (batch_sender, batches) = mpsc::channel(MAX_QUEUED_BATCHES);
        let session = StreamSession {
            server: server.clone(),
            sender,
            header,
            role,
            client_process_id,
            branch: None,
            savepoints: vec![],
            write_failure: None,
            pinned: PinnedDefinitions::default(),
            on_call_success: None,
            calls: FuturesUnordered::new(),
            view_guards: FuturesUnordered::new(),
            abort_handles: HashMap::new(),
            scans: HashMap::new(),
            chains: BTreeMap::new(),
            reports_rows: false,
            batch_sender,
            batches,
            reported_blockers: vec![],
            reported_owner: None,
            out: Outbox::default(),
            inline: None,
            last_use: server.last_uses.lock().entry(from).or_default().clone(),
        };
        Ok((sender, session, message))
    }

    /// Takes the role that the client has named.
    pub(super) fn take_role(&mut self) -> Option<RoleTerms> {
        self.role.take()
    }

    /// Returns true if this is a shared stream, which has no branch.
    pub(super) fn is_shared(&self) -> bool {
        self.header.site == NO_BRANCH
    }

    /// Lets a branch in a group of embedded members start on the event loop. The result resolves when it must leave.
    pub(super) fn start_inline(&mut self) -> Option<oneshot::Receiver<()>> {
        let site = self.server.host.site(self.header.site, self.sender.epoch).ok()?;
        (site.engine() == SiteEngine::Quorum && site.capacity().is_none()).then(|| {
            let (permit, revoked) = InlinePermit::new();
            self.inline = Some(permit);
            revoked
        })
    }

    /// Executes the client's commands until it closes the stream.
    pub(super) async fn serve(mut self, mut message: Bytes, rpc_stream: RpcStream) -> Result<()> {
        let RpcStream { outgoing, mut incoming } = rpc_stream;
        let mut inbox = Inbox::default();
        self.server.record_use(&self.last_use);
        loop {
            while let Some(frame) = inbox.next_frame(&mut message)? {
                let command: Command<'static> = wire::read(&mut &frame[..])?;
                if self.inline.take_if(|permit| !permit.allows(&self.server, &command, frame.len())).is_some() {
                    // The next poll is on a worker.
                    tokio::task::yield_now().await;
                }
                self.execute(command, &outgoing).await?;
            }
            if self.flush(&outgoing).await.is_err() {
                return Ok(());
            }
            let has_pending_request = !self.calls.is_empty() || self.scans.values().any(|scan| !scan.has_started);
            let may_be_blocked = self.branch.is_some() && has_pending_request;
            tokio::select! {
                biased;
                next = incoming.next() => match next {
                    Some(next) => {
                        message = next?;
                        self.server.record_use(&self.last_use);
                    }
                    None => return Ok(()),
                },
                Some(completion) = self.calls.next(), if !self.calls.is_empty() => self.finish_call(completion)?,
                Some(ended) = self.view_guards.next(), if !self.view_guards.is_empty() => self.finish_call(ended)?,
                Some(chunk) = self.batches.recv() => self.forward(chunk)?,
                () = async { tokio::time::sleep(BLOCKER_REPORT_INTERVAL).await }, if may_be_blocked => self.report_blockers()?,
            }
        }
    }

    /// Sends the queued frames. Fails if the client has closed the stream.
    async fn flush(&mut self, outgoing: &Outgoing) -> Result<()> {
        while let Some(message) = self.out.peek_message() {
            outgoing.send(message).await?;
            self.out.mark_sent();
        }
        Ok(())
    }

    /// Queues the frames of a scan task.
    fn forward(&mut self, chunk: ScanChunk) -> Result<()> {
        self.out.append(chunk.frames);
        if chunk.is_last {
            self.scans.remove(&chunk.number);
        } else if let Some(scan) = self.scans.get_mut(&chunk.number) {
            scan.has_started |= chunk.has_response;
        }
        if self.reported_blockers.is_empty() { Ok(()) } else { self.report_blockers() }
    }

    async fn execute(&mut self, command: Command<'static>, outgoing: &Outgoing) -> Result<()> {
        if let Some(error) = self.write_failure.clone() {
            match &command {
                Command::Request(
                    number,
                    Request::Scan(..)
                    | Request::ScanRows(..)
                    | Request::ScanRanges(..)
                    | Request::ScanFirstRows(..)
                    | Request::SkipScan(..)
                    | Request::DistinctScan(..)
                    | Request::Query(_),
                ) => {
                    return scan::write_error(*number, &error, &mut self.out);
                }
                Command::Request(number, _) => return self.respond(*number, &Err(error)),
                Command::Cancel(_)
                | Command::Credit(..)
                | Command::SetLockTimeout(_)
                | Command::CountWork(_)
                | Command::ReportRowsRead => {}
                Command::BeginStatement
                | Command::ReadAt(_)
                | Command::SetCommitTiming(_)
                | Command::Savepoint
                | Command::RollbackTo(_)
                | Command::Release(_)
                | Command::Write(..) => {
                    return Ok(());
                }
            }
        }
        match command {
            Command::Write(replica_ref, changes) => {
                let branch = self.branch().await?;
                let outcome = match self.pinned.replica(&self.server.definitions, replica_ref) {
                    Ok(replica) => branch.apply(&replica, changes.into_owned()).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = outcome {
                    branch.rollback();
                    probes::rare("remote branch: a buffered write has failed");
                    self.write_failure = Some(error);
                }
            }
            Command::BeginStatement => self.branch().await?.begin_statement(),
            Command::ReadAt(at) => self.branch().await?.read_at(at),
            Command::SetCommitTiming(timing) => self.branch().await?.set_commit_timing(timing),
            Command::Savepoint => {
                let savepoint = self.branch().await?.savepoint();
                self.savepoints.push(savepoint);
            }
            Command::RollbackTo(index) => {
                let branch = self.branch().await?;
                if let Some(savepoint) = usize::try_from(index).ok().and_then(|index| self.savepoints.get(index)) {
                    branch.rollback_to(*savepoint);
                }
            }
            Command::Release(index) => {
                let branch = self.branch().await?;
                if let Some(savepoint) = self.savepoints.get(index as usize) {
                    branch.release(*savepoint);
                }
                self.savepoints.truncate(index as usize);
            }
            Command::SetLockTimeout(timeout) => self.branch().await?.set_lock_timeout(timeout),
            Command::CountWork(number) => {
                self.chains.insert(number, Chain::default());
            }
            Command::ReportRowsRead => self.reports_rows = true,
            Command::Cancel(number) => {
                self.chains.remove(&number);
                self.scans.remove(&number);
                if let Some(call) = self.abort_handles.remove(&number) {
                    call.abort();
                }
            }
            Command::Credit(number, batches) => {
                if let Some(scan) = self.scans.get(&number) {
                    scan.add_credit(batches);
                }
            }
            Command::Request(number, Request::Scan(replica_ref, request)) => {
                let branch = self.branch().await?;
                let size = request.batch_size;
                let stream =
                    self.server.definitions.replica(replica_ref).and_then(|replica| branch.scan(&replica, request));
                self.begin_scan(number, stream.map(scan::into_chunks), size)?;
            }
            Command::Request(number, Request::ScanRows(replica_ref, request)) => {
                let branch = self.branch().await?;
                let size = request.batch_size;
                let replica = self.server.definitions.replica(replica_ref);
                self.begin_scan(number, replica.and_then(|replica| branch.scan_rows(&replica, request)), size)?;
            }
            Command::Request(number, Request::ScanRanges(replica_ref, request)) => {
                self.scan_ranges(number, replica_ref, *request).await?;
            }
            Command::Request(number, Request::ScanFirstRows(replica_ref, mut request, rows)) => {
                probes::rare("remote branch: a scan reads the first rows of each range");
                request.rows_per_range = Some(rows);
                self.scan_ranges(number, replica_ref, *request).await?;
            }
            Command::Request(number, Request::SkipScan(replica_ref, mut request, skip_scan)) => {
                request.skip_scan = Some(skip_scan);
                self.scan_ranges(number, replica_ref, *request).await?;
            }
            Command::Request(number, Request::DistinctScan(replica_ref, mut request, mut skip_scan, end)) => {
                skip_scan.only_entry = Some(end);
                request.skip_scan = Some(skip_scan);
                self.scan_ranges(number, replica_ref, *request).await?;
            }
            Command::Request(number, Request::Query(query)) => {
                let branch = self.branch().await?;
                let server = &self.server;
                let chain = self.chains.remove(&number);
                // Wait until the query has started, so that it does not see the writes of later commands.
                let stream = match query.map_replicas(|replica_ref| server.definitions.replica(replica_ref)) {
                    Ok(query) => {
                        work::within(chain.as_ref(), server.host.query(&branch, query)).await.map(scan::into_chunks)
                    }
                    Err(error) => Err(error),
                };
                if let Some(scan) = scan::spawn_query(
                    number,
                    stream,
                    chain,
                    self.reports_rows,
                    &mut self.out,
                    &self.batch_sender,
                    &self.server.workers,
                )? {
                    self.scans.insert(number, scan);
                }
            }
            Command::Request(number, Request::ShareViews(replicas, plan_format)) => {
                self.share_views(number, replicas, &plan_format, outgoing).await?;
            }
            Command::Request(number, Request::CommitNextCall(vote, terms)) => {
                let branch = self.branch().await?;
                let (sender, success) = oneshot::channel();
                self.on_call_success = Some(sender);
                let response = calls::commit(self.server.clone(), branch, success, vote, terms);
                self.call(number, response.map(move |response| (number, response)).boxed())?;
            }
            Command::Request(number, Request::Call(call)) => {
                let branch = self.branch().await?;
                let response =
                    calls::run(self.server.clone(), branch, (*call).into_owned(), self.on_call_success.take());
                self.call(number, response.map(move |response| (number, response)).boxed())?;
            }
            Command::Request(number, Request::Site(site_request)) => {
                let response = requests::handle_site_request(self.server.clone(), self.sender, site_request);
                self.call(number, response.map(move |response| (number, response)).boxed())?;
            }
            Command::Request(number, request) => {
                let branch = self.branch().await?;
                if let Err(error) = self.pinned.add(&self.server.definitions, &request) {
                    return self.respond(number, &Err(error));
                }
                let response =
                    requests::handle_branch_request(self.server.clone(), self.sender.incarnation, branch, request);
                self.call(number, response.map(move |response| (number, response)).boxed())?;
            }
        }
        Ok(())
    }

    fn begin_scan(&mut self, number: u64, stream: Result<RowStream>, batch_size: usize) -> Result<()> {
        let chain = self.chains.remove(&number);
        if let Some(scan) =
            scan::begin(number, stream, chain, batch_size, &mut self.out, &self.batch_sender, &self.server.workers)?
        {
            self.scans.insert(number, scan);
        }
        Ok(())
    }

    async fn scan_ranges(&mut self, number: u64, replica_ref: ReplicaRef, request: RangeScan) -> Result<()> {
        let branch = self.branch().await?;
        let RangeScan { batch_size, may_stop_early, .. } = request;
        let replica = self.server.definitions.replica(replica_ref);
        let stream = replica.and_then(|replica| branch.scan_ranges(&replica, request));
        if !may_stop_early {
            return self.begin_scan(number, stream, batch_size);
        }
        let demand = Arc::new(Notify::new());
        self.begin_scan(number, stream.map(|stream| scan::pause_after_first(stream, demand.clone())), batch_size)?;
        if let Some(scan) = self.scans.get_mut(&number) {
            scan.demand = Some(demand);
        }
        Ok(())
    }

    /// Freezes views before any later command runs, and keeps them until the request is cancelled.
    async fn share_views(
        &mut self,
        number: u64,
        replicas: Vec<ReplicaRef>,
        plan_format: &str,
        outgoing: &Outgoing,
    ) -> Result<()> {
        let branch = self.branch().await?;
        let replicas: Result<Vec<Replica>> =
            replicas.into_iter().map(|replica_ref| self.server.definitions.replica(replica_ref)).collect();
        let shared = match replicas {
            Ok(replicas) => self.await_reporting(branch.share_views(&replicas, plan_format), outgoing).await?,
            Err(error) => Err(error),
        };
        match shared {
            Ok(Some(BranchViews { holder, tokens, guard })) => {
                let (guard, handle) = abortable(guard.map(move |error| (number, Err(error))).boxed());
                self.abort_handles.insert(number, handle);
                self.view_guards.push(guard);
                self.respond(number, &Ok(ResponseBody::Views(Some((holder, tokens)))))
            }
            Ok(None) => self.respond(number, &Ok(ResponseBody::Views(None))),
            Err(error) => self.respond(number, &Err(error)),
        }
    }

    /// Awaits a command that delays all later ones, and meanwhile reports what it waits for.
    async fn await_reporting<F: Future>(&mut self, command: F, outgoing: &Outgoing) -> Result<F::Output> {
        let mut command = pin!(command);
        loop {
            let output = tokio::time::timeout(BLOCKER_REPORT_INTERVAL, &mut command).await;
            self.report_blockers()?;
            match output {
                Ok(output) => return Ok(output),
                Err(_) => self.flush(outgoing).await?,
            }
        }
    }

    async fn branch(&mut self) -> Result<Arc<dyn Branch>> {
        if let Some(branch) = &self.branch {
            return Ok(branch.clone());
        }
        let options = BranchOptions { origin: self.sender.incarnation, ..self.header.options };
        let branch = self.server.host.site(self.header.site, self.sender.epoch)?.begin(options).await?;
        self.branch = Some(branch.clone());
        self.report_owner()?;
        Ok(branch)
    }

    /// Greets the client, and again when the lock owner ID changes. A branch in a group of external databases gets its
    /// ID only with its connection.
    fn report_owner(&mut self) -> Result<()> {
        let owner = self.branch.as_ref().map(|branch| branch.lock_owner());
        let Some(owner) = owner.filter(|owner| self.reported_owner.replace(*owner) != Some(*owner)) else {
            return Ok(());
        };
        self.notify(&Notification::Greeting(Greeting { process_id: self.server.process_id, owner }))
    }

    /// Responds immediately if the call completes without waiting. Otherwise runs it concurrently.
    fn call(&mut self, number: u64, mut call: BoxFuture<'static, (u64, Result<ResponseBody>)>) -> Result<()> {
        if let Some(chain) = self.chains.get(&number) {
            call = chain.count(call).boxed();
        }
        if let Some((_, response)) = (&mut call).now_or_never() {
            return self.respond(number, &response);
        }
        let (call, handle) = abortable(call);
        self.abort_handles.insert(number, handle);
        self.calls.push(call);
        Ok(())
    }

    fn finish_call(&mut self, completion: Result<(u64, Result<ResponseBody>), Aborted>) -> Result<()> {
        // A cancelled request gets no response.
        if let Ok((number, response)) = completion {
            self.abort_handles.remove(&number);
            self.respond(number, &response)?;
        }
        self.report_blockers()
    }

    fn respond(&mut self, number: u64, response: &Result<ResponseBody>) -> Result<()> {
        if let Some(chain) = self.chains.remove(&number) {
            self.notify(&Notification::Work(number, chain.take_report()))?;
        }
        let status = match &self.branch {
            Some(branch) => BranchStatus { writes: branch.has_writes(), locks: branch.has_locks() },
            None => BranchStatus::default(),
        };
        let is_large = status.locks && response.is_ok() && self.branch.as_ref().is_some_and(|own| own.is_large());
        self.out.push_frame(|to| {
            wire::write(&number, to)?;
            wire::write(&status, to)?;
            wire::write(response, to)?;
            to.extend(is_large.then_some(wire::LARGE_BRANCH));
            Ok(())
        })
    }

    fn report_blockers(&mut self) -> Result<()> {
        self.report_owner()?;
        let blockers = self.branch.as_ref().map(|branch| branch.blocked_by()).unwrap_or_default();
        // A wait is reported repeatedly, because the client forgets the blockers whenever it ends another request.
        if blockers.is_empty() && self.reported_blockers.is_empty() {
            return Ok(());
        }
        self.notify(&Notification::Blocked(blockers.clone()))?;
        self.reported_blockers = blockers;
        Ok(())
    }

    fn notify(&mut self, notification: &Notification) -> Result<()> {
        self.out.push_frame(|to| {
            wire::write(&wire::NOTIFICATION_NUMBER, to)?;
            wire::write(notification, to)
        })
    }
}

impl SharedState {
    pub(super) async fn serve_stream(
        &self,
        sender: SenderHeader,
        session: StreamSession,
        opening: Bytes,
        stream: RpcStream,
    ) -> Result<()> {
        let mut closed_receiver = self.closed.subscribe();
        self.check_open()?;
        self.admit(sender.epoch).await?;
        tokio::select! {
            biased;
            // This cannot fail, because `self` owns the sender.
            _ = closed_receiver.wait_for(|closed| *closed) => Err(closed()),
            () = self.wait_until_fenced(sender) => {
                probes::rare("remote branch: its node is fenced");
                Err(coordinator_changed_error())
            }
            outcome = session.serve(opening, stream) => outcome,
        }
    }
}
