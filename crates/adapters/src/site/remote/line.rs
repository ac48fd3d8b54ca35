//! The client's end of a conversation: numbered requests from several tasks at once, and answers in whatever order.
//!
//! No task serves a line. Whoever waits for an answer moves the whole line on when polled: begins the conversation, sends what was said, reads what has
//! come and puts it where those will find it who wait for it. What needs no answer is written down, and goes along with the next request in one message.
//!
//! Invariants: what is said arrives in the order in which it was said. Nobody holds anything that others need while not being polled: what is under way
//! lies in the line itself, and wakes everybody who waits, so one who has stopped halfway keeps nobody waiting.

use super::frames::{Inbox, Outbox};
use super::peer::Peer;
use super::wire::{self, Command, Greeting, Note, Opening, Request, Standing, WINDOW};
use atoll_model::{Error, ErrorKind, Result, SiteId};
use atoll_ports::site::BranchOptions;
use atoll_ports::transport::Conversation;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

/// A conversation with a node.
pub(super) struct Line {
    peer: Arc<Peer>,
    state: Mutex<State>,
    waiting: Arc<Everybody>,
    /// Wakes them.
    waker: Waker,
}

struct State {
    out: Outbox,
    way: Way,
    /// The number of the next request.
    next: u64,
    /// What has come for whoever waits for it, by the requests' numbers.
    answers: HashMap<u64, VecDeque<Bytes>>,
    greeting: Option<Greeting>,
    blocked: Vec<u64>,
}

enum Way {
    /// The node has not heard of it.
    New,
    /// It is on its way there, with the first message.
    Begins(BoxFuture<'static, Result<Conversation>>),
    Open(Open),
    /// Why nothing more can be said.
    Over(Error),
}

struct Open {
    conversation: Conversation,
    inbox: Inbox,
    /// A message that waits until there is room for it.
    sending: Option<BoxFuture<'static, Result<()>>>,
}

/// What was answered.
pub(super) struct Answer<T> {
    /// The request's number.
    pub(super) number: u64,
    /// What the branch had done by then.
    pub(super) standing: Standing,
    pub(super) outcome: Result<T>,
}

impl Line {
    /// A line on which nothing was said yet: the node hears of it with the first request.
    ///
    /// # Errors
    /// Those of writing.
    pub(super) fn new(peer: Arc<Peer>, site: SiteId, options: BranchOptions) -> Result<Arc<Line>> {
        let mut out = Outbox::default();
        out.frame(|to| {
            wire::write(&peer.sender, to)?;
            wire::write(&Opening { site, options }, to)
        })?;
        let state = State {
            out,
            way: Way::New,
            next: wire::NOTE + 1,
            answers: HashMap::new(),
            greeting: None,
            blocked: vec![],
        };
        let waiting = Arc::new(Everybody::default());
        let waker = waiting.clone().into();
        let line = Arc::new(Line { peer, state: Mutex::new(state), waiting, waker });
        line.peer.watch(&line);
        Ok(line)
    }

    /// Says something that needs no answer: it goes ahead of the next request, whose number is returned. Once the line is over, nobody hears it.
    pub(super) fn say(&self, command: &Command<'_>) -> u64 {
        let mut state = self.state.lock();
        if !matches!(state.way, Way::Over(_))
            && let Err(error) = state.out.frame(|to| wire::write(command, to))
        {
            self.end(&mut state, error);
        }
        state.next
    }

    /// The answer to a request.
    ///
    /// # Errors
    /// Why the line is over; what has become of the request is not known then.
    pub(super) async fn ask<T: DeserializeOwned>(&self, request: Request<'_>) -> Result<Answer<T>> {
        let mut asked = Asked { line: self, number: self.put(request)?, is_answered: false };
        let answer = self.answer(asked.number).await?;
        asked.is_answered = true;
        let mut bytes = &answer[..];
        let standing = wire::read(&mut bytes)?;
        Ok(Answer { number: asked.number, standing, outcome: wire::read(&mut bytes)? })
    }

    /// Puts a request among what is said, and gives its number. It is sent as soon as somebody waits for anything.
    ///
    /// # Errors
    /// Why the line is over; those of writing.
    pub(super) fn put(&self, request: Request<'_>) -> Result<u64> {
        let mut state = self.state.lock();
        if let Way::Over(why) = &state.way {
            return Err(why.clone());
        }
        let number = state.next;
        state.out.frame(|to| wire::write(&Command::Ask(number, request), to))?;
        state.next += 1;
        state.answers.insert(number, VecDeque::new());
        Ok(number)
    }

    /// The next that the server says to a request.
    ///
    /// # Errors
    /// Why the line is over.
    pub(super) async fn answer(&self, number: u64) -> Result<Bytes> {
        poll_fn(|context| {
            let state = &mut *self.state.lock();
            if let Some(known) = state.answer(number) {
                return Poll::Ready(known);
            }
            self.waiting.join(context.waker());
            self.advance(state);
            state.answer(number).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Nobody waits for what the server says to a request any more.
    pub(super) fn leave(&self, number: u64, is_answered: bool) {
        let state = &mut *self.state.lock();
        state.answers.remove(&number);
        // Of whom it has waited for, nobody may hear more until somebody waits again.
        state.blocked.clear();
        if is_answered || matches!(state.way, Way::Over(_)) {
            return;
        }
        // So little can be written.
        let _ = state.out.frame(|to| wire::write(&Command::Cancel(number), to));
        // At once, if that goes without waiting: others may wait for what is given up.
        if !matches!(state.way, Way::New) {
            self.advance(state);
        }
    }

    /// Ends the conversation. The server rolls back what is not prepared or committed.
    pub(super) fn close(&self, why: Error) {
        self.end(&mut self.state.lock(), why);
    }

    /// The same for a branch that has locks: they are given back when the server ends the conversation too.
    pub(super) fn close_with_locks(&self, why: Error) {
        let mut state = self.state.lock();
        if matches!(state.way, Way::Over(_)) {
            return;
        }
        if let Way::Open(open) = std::mem::replace(&mut state.way, Way::Over(why)) {
            let mut incoming = open.conversation.incoming;
            self.peer.rollbacks.begin().until(async move { while let Some(Ok(_)) = incoming.next().await {} });
        }
        self.waiting.wake_by_ref();
    }

    /// Why nothing more can be said, if so.
    pub(super) fn over(&self) -> Option<Error> {
        match &self.state.lock().way {
            Way::Over(why) => Some(why.clone()),
            _ => None,
        }
    }

    /// Whether more can be said, as far as is known by now: its end is read only when somebody looks.
    pub(super) fn goes_on(&self) -> bool {
        let state = &mut *self.state.lock();
        if matches!(state.way, Way::Open(_)) {
            self.advance(state);
        }
        !matches!(state.way, Way::Over(_))
    }

    /// Whether nothing was asked yet.
    pub(super) fn is_new(&self) -> bool {
        self.state.lock().next == wire::NOTE + 1
    }

    /// What the server has said of itself.
    pub(super) fn greeting(&self) -> Option<Greeting> {
        self.state.lock().greeting
    }

    /// The owners of locks for which the branch waits, as last heard.
    pub(super) fn blocked(&self) -> Vec<u64> {
        self.state.lock().blocked.clone()
    }

    fn end(&self, state: &mut State, why: Error) {
        if !matches!(state.way, Way::Over(_)) {
            state.way = Way::Over(why);
            self.waiting.wake_by_ref();
        }
    }

    /// Does all that can be done without waiting.
    fn advance(&self, state: &mut State) {
        let context = &mut Context::from_waker(&self.waker);
        if matches!(state.way, Way::New)
            && let Some(opening) = state.out.message()
        {
            let peer = self.peer.clone();
            state.way = Way::Begins(async move { peer.converse(opening).await }.boxed());
        }
        if let Way::Begins(beginning) = &mut state.way {
            match beginning.as_mut().poll(context) {
                Poll::Pending => return,
                Poll::Ready(Err(error)) => return self.end(state, error),
                Poll::Ready(Ok(conversation)) => {
                    state.out.sent();
                    state.way = Way::Open(Open { conversation, inbox: Inbox::default(), sending: None });
                }
            }
        }
        if let Err(error) = self.exchange(state, context) {
            if error.kind() == ErrorKind::SiteUnavailable {
                self.peer.look();
            }
            self.end(state, error);
        }
    }

    /// Sends what was said and reads what has come, as far as that goes.
    fn exchange(&self, state: &mut State, context: &mut Context<'_>) -> Result<()> {
        let State { out, way: Way::Open(open), answers, greeting, blocked, .. } = state else { return Ok(()) };
        open.send(out, context);
        while let Poll::Ready(next) = open.conversation.incoming.poll_next(context) {
            let mut message = next.unwrap_or_else(|| Err(self.peer.unavailable("it has ended the transaction")))?;
            while let Some(frame) = open.inbox.frame(&mut message)? {
                let mut rest = &frame[..];
                let number: u64 = wire::read(&mut rest)?;
                if number != wire::NOTE {
                    // Who has given up has no place for it any more.
                    let Some(place) = answers.get_mut(&number) else { continue };
                    if place.len() > WINDOW as usize {
                        return Err(wire::damaged(&"more batches than were allowed"));
                    }
                    place.push_back(frame.slice(frame.len() - rest.len()..));
                    continue;
                }
                match wire::read(&mut rest)? {
                    Note::Greeting(theirs) => {
                        self.peer.greeted(theirs.run);
                        *greeting = Some(theirs);
                    }
                    Note::Blocked(owners) => *blocked = owners,
                }
            }
        }
        Ok(())
    }
}

impl State {
    /// What has come for a request, or why nothing will.
    fn answer(&mut self, number: u64) -> Option<Result<Bytes>> {
        // What was read before the end still counts.
        let answer = self.answers.get_mut(&number).and_then(VecDeque::pop_front);
        match (answer, &self.way) {
            (Some(answer), _) => Some(Ok(answer)),
            (None, Way::Over(why)) => Some(Err(why.clone())),
            (None, _) => None,
        }
    }
}

impl Open {
    /// Sends as much as there is room for. If it cannot be sent, the reason comes in.
    fn send(&mut self, out: &mut Outbox, context: &mut Context<'_>) {
        loop {
            let sent = match &mut self.sending {
                Some(sending) => sending.as_mut().poll(context),
                None => {
                    let Some(message) = out.message() else { return };
                    let outgoing = self.conversation.outgoing.clone();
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
            out.sent();
        }
    }
}

/// Those who wait for something on a line.
#[derive(Default)]
struct Everybody(Mutex<Vec<Waker>>);

impl Everybody {
    fn join(&self, waker: &Waker) {
        let mut all = self.0.lock();
        if !all.iter().any(|known| known.will_wake(waker)) {
            all.push(waker.clone());
        }
    }
}

impl Wake for Everybody {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let all = std::mem::take(&mut *self.0.lock());
        all.into_iter().for_each(Waker::wake);
    }
}

/// A request for whose answer somebody waits.
struct Asked<'a> {
    line: &'a Line,
    number: u64,
    is_answered: bool,
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        self.line.leave(self.number, self.is_answered);
    }
}
