//! The client side of an RPC stream. Several tasks can send numbered requests concurrently, and responses may arrive in
//! any order.
//!
//! A stream has no task of its own. Any caller that waits for a response drives the whole stream when it is polled: it
//! opens the stream, sends queued commands, and routes received frames to their callers. Commands that need no response
//! are buffered and sent in one message with the next request. Those that release something are sent at once, by a
//! temporary task if the transport does not take them immediately.
//!
//! Invariants: commands arrive in the order in which they were queued. A caller that is not being polled holds nothing
//! that others need. All pending I/O is stored in the stream and wakes every waiting caller, so a stalled caller blocks
//! no other.

use super::frames::{Inbox, Outbox};
use super::peer::{OpenStream, Peer};
use super::wire::{
    self, BranchStatus, Command, Greeting, Notification, Request, SCAN_WINDOW, SiteRequest, StreamHeader,
};
use atoll_model::{Error, ErrorKind, Result, SiteId};
use atoll_ports::scheduler;
use atoll_ports::site::BranchOptions;
use atoll_ports::task::TaskScope;
use atoll_ports::transport::RpcStream;
use atoll_ports::work::{self, Position, WorkCounts};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

/// A multiplexed RPC stream to a node.
pub(super) struct BranchStream {
    peer: Arc<Peer>,
    state: Mutex<State>,
    waiters: Arc<WakerSet>,
    /// Wakes all waiting callers.
    waker: Waker,
}

struct State {
    outbox: Outbox,
    stream_state: StreamState,
    /// The number of the next request.
    next_request_number: u64,
    /// The frames received for each pending request, by request number.
    responses: HashMap<u64, VecDeque<Bytes>>,
    /// The pending requests whose work is counted.
    counted: BTreeMap<u64, CountedRequest>,
    greeting: Option<Greeting>,
    blockers: Vec<u64>,
    /// True if the stream could not be opened.
    is_refused: bool,
}

struct CountedRequest {
    response: Position,
    /// One report for each frame that the caller has not taken. Work that it never asks for thus does not count.
    reports: VecDeque<WorkCounts>,
    /// The rows that have been read for a frame which has not arrived.
    early_rows: u64,
}

enum StreamState {
    /// Nothing has been sent to the node.
    New,
    /// The stream is being opened with its first message.
    Opening(BoxFuture<'static, Result<RpcStream>>),
    Established(Established),
    /// The stream is closed, for the given reason.
    Closed(Error),
}

impl StreamState {
    /// Returns true if a message is waiting for the transport.
    fn is_sending(&self) -> bool {
        match self {
            StreamState::Opening(_) => true,
            StreamState::Established(established) => established.sending.is_some(),
            StreamState::New | StreamState::Closed(_) => false,
        }
    }
}

struct Established {
    rpc: RpcStream,
    inbox: Inbox,
    /// A send that is waiting for buffer space.
    sending: Option<BoxFuture<'static, Result<()>>>,
}

/// The response to a request.
pub(super) struct BranchResponse<T> {
    /// The request's number.
    pub(super) number: u64,
    /// The state of the branch at the time of the response.
    pub(super) status: BranchStatus,
    pub(super) outcome: Result<T>,
    /// See [`wire::LARGE_BRANCH`].
    pub(super) is_large: bool,
}

impl BranchStream {
    /// Creates a stream. It is opened when the first request is sent.
    ///
    /// # Errors
    /// Fails if the opening frame cannot be encoded.
    pub(super) fn new(peer: Arc<Peer>, site: SiteId, options: BranchOptions) -> Result<Arc<BranchStream>> {
        let owner = if site == wire::NO_BRANCH { None } else { scheduler::current_owner() };
        let mut outbox = Outbox::default();
        outbox.push_frame(|buffer| {
            wire::write(&peer.sender, buffer)?;
            wire::write(&StreamHeader { site, options }, buffer)?;
            let Some(owner) = &owner else { return Ok(()) };
            let Some(account) = owner.account() else { return Ok(()) };
            wire::write(&account.terms(), buffer)?;
            wire::write(&owner.client_process_id(), buffer)
        })?;
        let state = State {
            outbox,
            stream_state: StreamState::New,
            next_request_number: wire::NOTIFICATION_NUMBER + 1,
            responses: HashMap::new(),
            counted: BTreeMap::new(),
            greeting: None,
            blockers: vec![],
            is_refused: false,
        };
        let waiters = Arc::new(WakerSet::default());
        let waker = waiters.clone().into();
        let stream = Arc::new(BranchStream { peer, state: Mutex::new(state), waiters, waker });
        stream.peer.register_stream(Arc::<Self>::downgrade(&stream));
        Ok(stream)
    }

    /// Queues a command that has no response, and returns the number of the next request. The command is discarded if
    /// the stream is closed.
    pub(super) fn send_command(&self, command: &Command<'_>) -> u64 {
        let mut state = self.state.lock();
        if !matches!(state.stream_state, StreamState::Closed(_))
            && let Err(error) = state.outbox.push_frame(|buffer| wire::write(command, buffer))
        {
            self.end(&mut state, error);
        }
        state.next_request_number
    }

    /// Sends a request and waits for its response.
    ///
    /// # Errors
    /// The reason why the stream was closed. The outcome of the request is then unknown.
    pub(super) async fn call<T: DeserializeOwned>(self: &Arc<Self>, request: Request<'_>) -> Result<BranchResponse<T>> {
        let shares_message =
            matches!(request, Request::Get(..) | Request::FindUnique(..) | Request::CommitNextCall(..));
        let mut pending = PendingRequest { stream: self, number: self.enqueue_request(request)?, is_complete: false };
        if shares_message {
            gather_requests().await;
        }
        let response = self.next_response(pending.number).await?;
        pending.is_complete = true;
        let mut bytes = &response[..];
        let status = wire::read(&mut bytes)?;
        let outcome: Result<T> = wire::read(&mut bytes)?;
        let is_large = outcome.is_ok() && bytes.first() == Some(&wire::LARGE_BRANCH);
        Ok(BranchResponse { number: pending.number, status, outcome, is_large })
    }

    /// Queues a request and returns its number. It is sent as soon as any caller waits for a response.
    ///
    /// # Errors
    /// The reason why the stream was closed, or an encoding error.
    pub(super) fn enqueue_request(&self, request: Request<'_>) -> Result<u64> {
        let mut state = self.state.lock();
        if let StreamState::Closed(reason) = &state.stream_state {
            return Err(reason.clone());
        }
        let number = state.next_request_number;
        if work::is_counted() {
            if matches!(request, Request::Query(_)) && self.peer.protocol_version() >= wire::ROWS_READ_VERSION {
                state.outbox.push_frame(|buffer| wire::write(&Command::ReportRowsRead, buffer))?;
            }
            state.count_request(number)?;
        }
        state.outbox.push_frame(|buffer| wire::write(&Command::Request(number, request), buffer))?;
        state.next_request_number += 1;
        state.responses.insert(number, VecDeque::new());
        Ok(number)
    }

    /// Waits for the next response frame of a request.
    ///
    /// # Errors
    /// The reason why the stream was closed.
    pub(super) async fn next_response(&self, number: u64) -> Result<Bytes> {
        poll_fn(|context| {
            let state = &mut *self.state.lock();
            if let Some(response) = state.take_response(number) {
                return Poll::Ready(response);
            }
            self.waiters.register(context.waker());
            self.advance(state);
            state.take_response(number).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Stops waiting for a request, and cancels it if it has not completed.
    pub(super) fn release_request(self: &Arc<Self>, number: u64, is_complete: bool) {
        let state = &mut *self.state.lock();
        state.forget_request(number);
        // Clear the reported blockers, because they would not be updated until a caller waits again.
        state.blockers.clear();
        if is_complete || matches!(state.stream_state, StreamState::Closed(_)) {
            return;
        }
        // Encoding a frame this small cannot fail.
        let _ = state.outbox.push_frame(|buffer| wire::write(&Command::Cancel(number), buffer));
        // Send the cancellation now, because other transactions may be waiting for this request's locks.
        if !matches!(state.stream_state, StreamState::New) {
            self.send_queued(state);
        }
    }

    /// Stops waiting for a request that holds no locks, and cancels it with the next message.
    pub(super) fn cancel_later(&self, number: u64) {
        self.state.lock().forget_request(number);
        self.send_command(&Command::Cancel(number));
    }

    /// Closes the stream. The server rolls the branch back unless it is prepared or committed.
    pub(super) fn close(&self, reason: Error) {
        self.end(&mut self.state.lock(), reason);
    }

    /// Closes the stream of a branch that holds locks. The rollback is tracked until the server closes its side, which
    /// means that the locks are released.
    pub(super) fn close_with_locks(&self, reason: Error) {
        let mut state = self.state.lock();
        if matches!(state.stream_state, StreamState::Closed(_)) {
            return;
        }
        if let StreamState::Established(established) =
            std::mem::replace(&mut state.stream_state, StreamState::Closed(reason))
        {
            let mut incoming = established.rpc.incoming;
            self.peer.rollbacks.begin().hold_until(async move { while let Some(Ok(_)) = incoming.next().await {} });
        }
        self.waiters.wake_by_ref();
    }

    /// Tracks a queued rollback to a savepoint until the server has executed it. That command has no response, so it is
    /// followed by a request that reads no rows.
    pub(super) fn track_savepoint_rollback(self: &Arc<Self>) {
        let Ok(number) = self.enqueue_request(Request::Site(SiteRequest::Read(vec![]))) else { return };
        let stream = self.clone();
        self.peer.rollbacks.begin().hold_until(async move {
            // If the stream has failed, the transaction's next request reports the error.
            let _ = stream.next_response(number).await;
            stream.state.lock().forget_request(number);
        });
    }

    /// Sends the queued commands of an established stream, without waiting for them.
    pub(super) fn flush(self: &Arc<Self>) {
        let state = &mut *self.state.lock();
        if matches!(state.stream_state, StreamState::Established(_)) {
            self.send_queued(state);
        }
    }

    /// Returns the reason if the stream is closed.
    pub(super) fn close_reason(&self) -> Option<Error> {
        match &self.state.lock().stream_state {
            StreamState::Closed(reason) => Some(reason.clone()),
            _ => None,
        }
    }

    /// Returns true unless the stream is closed. Polls the stream first, because only polling detects that the server
    /// has closed it.
    pub(super) fn is_usable(self: &Arc<Self>) -> bool {
        self.flush();
        !matches!(self.state.lock().stream_state, StreamState::Closed(_))
    }

    /// Returns true if the stream could not be opened, so that the node has received nothing.
    pub(super) fn is_refused(&self) -> bool {
        self.state.lock().is_refused
    }

    /// Returns true if no request has been queued yet.
    pub(super) fn is_new(&self) -> bool {
        self.state.lock().next_request_number == wire::NOTIFICATION_NUMBER + 1
    }

    /// Returns the server's greeting, which holds its process id and the branch's lock owner id, if it has arrived.
    pub(super) fn greeting(&self) -> Option<Greeting> {
        self.state.lock().greeting
    }

    /// Returns the lock owners that the branch is waiting for, as last reported.
    pub(super) fn blockers(&self) -> Vec<u64> {
        self.state.lock().blockers.clone()
    }

    fn end(&self, state: &mut State, reason: Error) {
        if !matches!(state.stream_state, StreamState::Closed(_)) {
            state.stream_state = StreamState::Closed(reason);
            self.waiters.wake_by_ref();
        }
    }

    /// Sends the queued commands, even if no caller polls the stream again.
    fn send_queued(self: &Arc<Self>, state: &mut State) {
        self.advance(state);
        if !state.stream_state.is_sending() {
            return;
        }
        // If there is no runtime, the process is exiting.
        let Some(tasks) = TaskScope::try_current() else { return };
        let stream = self.clone();
        tasks.spawn(poll_fn(move |context| {
            let state = &mut *stream.state.lock();
            stream.waiters.register(context.waker());
            stream.advance(state);
            if state.stream_state.is_sending() { Poll::Pending } else { Poll::Ready(()) }
        }));
    }

    /// Makes as much progress as possible without blocking.
    fn advance(&self, state: &mut State) {
        let context = &mut Context::from_waker(&self.waker);
        if matches!(state.stream_state, StreamState::New)
            && let Some(first_message) = state.outbox.peek_message()
        {
            let peer = self.peer.clone();
            state.stream_state = StreamState::Opening(async move { peer.open_stream(first_message).await }.boxed());
        }
        if let StreamState::Opening(open_future) = &mut state.stream_state {
            match open_future.as_mut().poll(context) {
                Poll::Pending => return,
                Poll::Ready(Err(error)) => {
                    state.is_refused = true;
                    return self.end(state, error);
                }
                Poll::Ready(Ok(rpc)) => {
                    state.outbox.mark_sent();
                    state.stream_state =
                        StreamState::Established(Established { rpc, inbox: Inbox::default(), sending: None });
                }
            }
        }
        if let Err(error) = self.exchange(state, context) {
            if error.kind() == ErrorKind::SiteUnavailable {
                self.peer.request_probe();
            }
            self.end(state, error);
        }
    }

    /// Sends queued commands and reads received frames without blocking.
    fn exchange(&self, state: &mut State, context: &mut Context<'_>) -> Result<()> {
        let State {
            outbox,
            stream_state: StreamState::Established(established),
            responses,
            counted,
            greeting,
            blockers,
            ..
        } = state
        else {
            return Ok(());
        };
        established.send(outbox, context);
        while let Poll::Ready(next) = established.rpc.incoming.poll_next(context) {
            let mut message =
                next.unwrap_or_else(|| Err(self.peer.unavailable("the node closed the transaction's stream")))?;
            while let Some(frame) = established.inbox.next_frame(&mut message)? {
                let mut rest = &frame[..];
                let number: u64 = wire::read(&mut rest)?;
                if number != wire::NOTIFICATION_NUMBER {
                    // Discard the responses to cancelled requests.
                    let Some(queue) = responses.get_mut(&number) else { continue };
                    if queue.len() > SCAN_WINDOW as usize {
                        return Err(wire::malformed_message(&"more batches than the flow control window allows"));
                    }
                    queue.push_back(frame.slice(frame.len() - rest.len()..));
                    continue;
                }
                match wire::read(&mut rest)? {
                    Notification::Greeting(received) => {
                        self.peer.record_process_id(received.process_id);
                        *greeting = Some(received);
                    }
                    Notification::Blocked(owners) => *blockers = owners,
                    Notification::Work(number, mut report) => {
                        if let Some(request) = counted.get_mut(&number) {
                            report.rows_read += std::mem::take(&mut request.early_rows);
                            request.reports.push_back(report);
                        }
                    }
                    Notification::RowsRead(number, rows) => {
                        if let Some(request) = counted.get_mut(&number) {
                            request.early_rows += rows;
                        }
                    }
                }
            }
        }
        Ok(())
    }
}

impl State {
    /// Counts a request that is about to be queued, and asks the node for its work.
    fn count_request(&mut self, number: u64) -> Result<()> {
        self.outbox.push_frame(|buffer| wire::write(&Command::CountWork(number), buffer))?;
        let request = CountedRequest { response: work::send_request(), reports: VecDeque::new(), early_rows: 0 };
        self.counted.insert(number, request);
        Ok(())
    }

    fn forget_request(&mut self, number: u64) {
        self.responses.remove(&number);
        self.counted.remove(&number);
    }

    /// Takes the next frame for a request, or returns the reason why none will arrive.
    fn take_response(&mut self, number: u64) -> Option<Result<Bytes>> {
        // Frames received before the stream was closed are still delivered.
        let response = self.responses.get_mut(&number).and_then(VecDeque::pop_front);
        match self.counted.get_mut(&number) {
            Some(request) if response.is_some() => {
                request.response.receive(request.reports.pop_front().unwrap_or_default());
            }
            Some(request) => work::receive_rows(std::mem::take(&mut request.early_rows)),
            None => {}
        }
        match (response, &self.stream_state) {
            (Some(response), _) => Some(Ok(response)),
            (None, StreamState::Closed(reason)) => Some(Err(reason.clone())),
            (None, _) => None,
        }
    }
}

impl Established {
    /// Sends as many messages as there is room for. The cause of a send failure arrives on the incoming side.
    fn send(&mut self, outbox: &mut Outbox, context: &mut Context<'_>) {
        loop {
            let sent = match &mut self.sending {
                Some(sending) => sending.as_mut().poll(context),
                None => {
                    let Some(message) = outbox.peek_message() else { return };
                    let outgoing = self.rpc.outgoing.clone();
                    match outgoing.send(message.clone()).now_or_never() {
                        Some(sent) => Poll::Ready(sent),
                        None => {
                            self.sending = Some(async move { outgoing.send(message).await }.boxed());
                            continue;
                        }
                    }
                }
            };
            let Poll::Ready(sent) = sent else { return };
            self.sending = None;
            if sent.is_err() {
                return;
            }
            outbox.mark_sent();
        }
    }
}

/// Lets the task's other futures queue their requests, so that all are sent in one message. Unlike Tokio's `yield_now`,
/// this does not wait until the runtime has polled for I/O.
pub(super) async fn gather_requests() {
    let mut has_yielded = false;
    poll_fn(move |context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// The wakers of all callers that are waiting on a stream.
#[derive(Default)]
struct WakerSet(Mutex<Vec<Waker>>);

impl WakerSet {
    fn register(&self, waker: &Waker) {
        let mut wakers = self.0.lock();
        if !wakers.iter().any(|registered| registered.will_wake(waker)) {
            wakers.push(waker.clone());
        }
    }
}

impl Wake for WakerSet {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let wakers = std::mem::take(&mut *self.0.lock());
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// Guard for a pending request. Dropping it cancels the request unless it has completed.
struct PendingRequest<'a> {
    stream: &'a Arc<BranchStream>,
    number: u64,
    is_complete: bool,
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        self.stream.release_request(self.number, self.is_complete);
    }
}

impl OpenStream for BranchStream {
    /// Returns true if a caller still expects a response.
    fn has_pending_requests(&self) -> bool {
        !self.state.lock().responses.is_empty()
    }

    fn abort(&self, reason: Error) {
        self.close(reason);
    }
}
