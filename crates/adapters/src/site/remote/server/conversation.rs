//! The server side of a branch's RPC stream.
//!
//! Commands are started in order. Most complete immediately, and their responses are sent together with those to the
//! rest of the message. A command that has to wait for locks or the disk continues concurrently with later commands.
//!
//! Invariant: when the stream ends for any reason, the branch and its pending calls are dropped, which rolls it back. A
//! commit or prepare in progress completes first.

use super::Server;
use super::requests::{self, Answer};
use super::scan::{self, Portion, Scanning};
use crate::site::remote::frames::{Inbox, Outbox};
use crate::site::remote::wire::{self, BESIDE, Command, Greeting, Note, Opening, Request, Sender, Standing};
use atoll_model::Result;
use atoll_ports::site::Branch;
use atoll_ports::transport::Conversation;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{AbortHandle, Abortable, Aborted, BoxFuture, abortable};
use futures::stream::{FuturesUnordered, StreamExt as _};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The interval between reports of the lock owners that the branch is waiting for.
const LOOK: Duration = Duration::from_millis(50);

/// The maximum number of batches queued for sending, across all scans.
const BATCHES: usize = 4;

/// A request that runs concurrently with later ones.
type Call = Abortable<BoxFuture<'static, (u64, Result<Answer>)>>;

/// The server's state for one stream.
pub(super) struct Talk {
    server: Arc<Server>,
    /// The client's epoch and incarnation.
    sender: Sender,
    opening: Opening,
    /// Started by the first command that needs it.
    branch: Option<Arc<dyn Branch>>,
    /// The branch's savepoint ids, indexed by the client's savepoint number.
    savepoints: Vec<u64>,
    calls: FuturesUnordered<Call>,
    calling: HashMap<u64, AbortHandle>,
    scans: HashMap<u64, Scanning>,
    /// The channel through which scan tasks deliver their frames.
    rest: mpsc::Sender<Portion>,
    batches: mpsc::Receiver<Portion>,
    /// The blocking lock owners last reported to the client.
    blocked: Vec<u64>,
    out: Outbox,
}

impl Talk {
    /// Parses the first frame of a stream, and returns the rest of the message too.
    pub(super) fn open(server: &Arc<Server>, mut message: Bytes) -> Result<(Sender, Talk, Bytes)> {
        let first =
            Inbox::default().frame(&mut message)?.ok_or_else(|| wire::damaged(&"the opening frame is missing"))?;
        let mut first = &first[..];
        let sender: Sender = wire::read(&mut first)?;
        sender.check()?;
        let (rest, batches) = mpsc::channel(BATCHES);
        let talk = Talk {
            server: server.clone(),
            sender,
            opening: wire::read(&mut first)?,
            branch: None,
            savepoints: vec![],
            calls: FuturesUnordered::new(),
            calling: HashMap::new(),
            scans: HashMap::new(),
            rest,
            batches,
            blocked: vec![],
            out: Outbox::default(),
        };
        Ok((sender, talk, message))
    }

    /// Returns true if this is a shared stream, which has no branch.
    pub(super) fn is_beside(&self) -> bool {
        self.opening.site == BESIDE
    }

    /// Executes the client's commands until it closes the stream.
    pub(super) async fn hold(mut self, mut message: Bytes, conversation: Conversation) -> Result<()> {
        let Conversation { outgoing, mut incoming } = conversation;
        let mut inbox = Inbox::default();
        self.server.hears();
        loop {
            while let Some(frame) = inbox.frame(&mut message)? {
                self.obey(wire::read(&mut &frame[..])?).await?;
            }
            while let Some(message) = self.out.message() {
                if outgoing.send(message).await.is_err() {
                    return Ok(());
                }
                self.out.sent();
            }
            tokio::select! {
                biased;
                next = incoming.next() => match next {
                    Some(next) => {
                        message = next?;
                        self.server.hears();
                    }
                    None => return Ok(()),
                },
                Some(ended) = self.calls.next(), if !self.calls.is_empty() => self.end(ended)?,
                Some(portion) = self.batches.recv() => {
                    self.out.append(portion.frames);
                    if let Some(number) = portion.last_of {
                        self.scans.remove(&number);
                    }
                }
                () = async { tokio::time::sleep(LOOK).await }, if !self.calls.is_empty() => self.tell_blockers()?,
            }
        }
    }

    async fn obey(&mut self, command: Command<'static>) -> Result<()> {
        match command {
            Command::BeginStatement => self.branch().await?.begin_statement(),
            Command::Savepoint => {
                let mark = self.branch().await?.savepoint();
                self.savepoints.push(mark);
            }
            Command::RollbackTo(at) => {
                let branch = self.branch().await?;
                if let Some(mark) = usize::try_from(at).ok().and_then(|at| self.savepoints.get(at)) {
                    branch.rollback_to(*mark);
                }
            }
            Command::Cancel(number) => {
                self.scans.remove(&number);
                if let Some(call) = self.calling.remove(&number) {
                    call.abort();
                }
            }
            Command::More(number, batches) => {
                if let Some(scan) = self.scans.get(&number) {
                    scan.allow(batches);
                }
            }
            Command::Ask(number, Request::Scan(at, request)) => {
                let branch = self.branch().await?;
                let size = request.batch_size;
                let stream = self.server.definitions.replica(at).and_then(|at| branch.scan(&at, request));
                if let Some(scan) = scan::begin(number, stream, size, &mut self.out, &self.rest)? {
                    self.scans.insert(number, scan);
                }
            }
            Command::Ask(number, Request::Query(query)) => {
                let branch = self.branch().await?;
                let server = &self.server;
                // Wait until the query has started, because later commands may write.
                let stream = match query.map_replicas(|at| server.definitions.replica(at)) {
                    Ok(query) => server.host.query(&branch, query).await,
                    Err(error) => Err(error),
                };
                if let Some(scan) = scan::beside(number, stream, &mut self.out, &self.rest)? {
                    self.scans.insert(number, scan);
                }
            }
            Command::Ask(number, Request::Beside(question)) => {
                let answer = requests::answer_beside(self.server.clone(), self.sender, question);
                self.call(number, answer.map(move |answer| (number, answer)).boxed())?;
            }
            Command::Ask(number, request) => {
                let answer = requests::answer(self.server.clone(), self.sender.run, self.branch().await?, request);
                self.call(number, answer.map(move |answer| (number, answer)).boxed())?;
            }
        }
        Ok(())
    }

    async fn branch(&mut self) -> Result<Arc<dyn Branch>> {
        if let Some(branch) = &self.branch {
            return Ok(branch.clone());
        }
        let branch = self.server.host.site(self.opening.site, self.sender.epoch)?.begin(self.opening.options).await?;
        self.note(&Note::Greeting(Greeting { run: self.server.run, owner: branch.lock_owner() }))?;
        self.branch = Some(branch.clone());
        Ok(branch)
    }

    /// Responds immediately if the call completes without waiting. Otherwise runs it concurrently.
    fn call(&mut self, number: u64, mut call: BoxFuture<'static, (u64, Result<Answer>)>) -> Result<()> {
        if let Some((_, answer)) = (&mut call).now_or_never() {
            return self.answer(number, &answer);
        }
        let (call, handle) = abortable(call);
        self.calling.insert(number, handle);
        self.calls.push(call);
        Ok(())
    }

    fn end(&mut self, ended: Result<(u64, Result<Answer>), Aborted>) -> Result<()> {
        // A cancelled request gets no response.
        if let Ok((number, answer)) = ended {
            self.calling.remove(&number);
            self.answer(number, &answer)?;
        }
        self.tell_blockers()
    }

    fn answer(&mut self, number: u64, answer: &Result<Answer>) -> Result<()> {
        let standing = match &self.branch {
            Some(branch) => Standing { writes: branch.has_writes(), locks: branch.has_locks() },
            None => Standing::default(),
        };
        self.out.frame(|to| {
            wire::write(&number, to)?;
            wire::write(&standing, to)?;
            wire::write(answer, to)
        })
    }

    fn tell_blockers(&mut self) -> Result<()> {
        let blocked = self.branch.as_ref().map(|branch| branch.blocked_by()).unwrap_or_default();
        if blocked == self.blocked {
            return Ok(());
        }
        self.note(&Note::Blocked(blocked.clone()))?;
        self.blocked = blocked;
        Ok(())
    }

    fn note(&mut self, note: &Note) -> Result<()> {
        self.out.frame(|to| {
            wire::write(&wire::NOTE, to)?;
            wire::write(note, to)
        })
    }
}
