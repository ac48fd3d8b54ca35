//! The embedded sites of another node, and the replica groups that it drives.
//!
//! | module | what it knows |
//! |---|---|
//! | `wire`, `frames` | what nodes say to each other, and how it is put into messages |
//! | `definitions` | tables' definitions by numbers, at both sides |
//! | `peer` | the way to a node, and whether it is there |
//! | `runs` | whose requests are refused, as their nodes were lost |
//! | `line`, `branch`, `scan` | a branch, as a conversation: the client's end |
//! | `server` | the other end |
//!
//! What a call costs: a statement by key, a lock, a write and a commit are one round trip each. Beginning, savepoints and rollbacks are none, as they
//! go along with the next request, or as the end of the conversation. Committed rows that are read by themselves go together
//! on a line that all of them share.
//!
//! Invariants: whatever is said to a node carries the coordinator's epoch, and a node that has admitted a newer one refuses it with
//! `CoordinatorChanged`. A conversation that breaks off takes its branch along, unless that is prepared; what became of a commit is then asked, and
//! is unknown only if the node's process is gone or cannot be reached for long.

use self::branch::RemoteBranch;
use self::definitions::Known;
use self::line::Line;
use self::peer::Peer;
use self::wire::{At, Columns, Outcome, Question, Request, Sender, Wanted};
use crate::nearby::Nearby;
use crate::site::batcher::Batcher;
use crate::site::clock::Clock;
use crate::site::postgres::in_words;
use crate::site::statistics::Statistics;
use atoll_macros::dyn_async;
use atoll_model::{ErrorKind, FragmentId, Result, Row, SiteEngine, SiteId, Value};
use atoll_ports::query::SiteQuery;
use atoll_ports::site::{
    Branch, BranchOptions, Finished, FragmentStatistics, Lost, ParticipantId, PreparedBranch, PreparedName, Replica,
    Site,
};
use atoll_ports::transport::{Service, Transport};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

mod branch;
mod definitions;
mod frames;
mod line;
mod peer;
mod runs;
mod scan;
mod server;
mod wire;

pub use peer::Pace;
pub use runs::Runs;
pub use server::{Host, SiteServer};

/// How long a line is used for what is about no branch. One that was begun by way of a third node stays there, also when the node is reached directly again.
const RENEWED: Duration = Duration::from_secs(10);

/// How long to wait before a node is asked once more what has become of a commit.
const RETRY: Duration = Duration::from_millis(50);

/// In whose name a node's sites are used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Caller {
    /// The coordinator's epoch.
    pub epoch: u64,
    /// The number of the caller's run, by which it is [refused](SiteServer::learn) when it was lost.
    pub run: u32,
}

/// What is reached at another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// Its embedded sites, which are this participant.
    Sites(ParticipantId),
    /// A replica group, which is a participant of its own.
    Group(SiteId),
}

impl From<ParticipantId> for Target {
    fn from(participant: ParticipantId) -> Target {
        Target::Sites(participant)
    }
}

/// One participant at another node.
pub struct RemoteNode {
    participant: ParticipantId,
    peer: Arc<Peer>,
    /// The line for what is about no branch, and since when it is used.
    beside: Nearby<Mutex<Common>>,
    reads: Batcher<Read, Result<Option<Row>>>,
    statistics: Statistics,
    /// Numbers of commits.
    commits: Clock,
}

/// A line that is used by whoever needs one, and since when.
type Common = Option<(Instant, Arc<Line>)>;

/// A committed row that somebody wants.
#[derive(Clone)]
struct Read {
    at: At,
    table: Arc<Known>,
    key: Vec<Value>,
    columns: Columns,
}

impl RemoteNode {
    /// The sites of the node that listens where `address` says, used in this name. The node is told of the epoch, and of the `runs` that are over, at
    /// once and when they change, and watched for as long as this is there. `has_left` says whether it is to be expected that nobody answers.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    pub fn new(
        transport: Arc<dyn Transport>,
        address: impl Fn() -> Option<String> + Send + Sync + 'static,
        has_left: impl Fn() -> bool + Send + Sync + 'static,
        target: impl Into<Target>,
        caller: Caller,
        pace: Pace,
        runs: watch::Receiver<Runs>,
    ) -> Arc<Self> {
        let (service, participant) = match target.into() {
            Target::Sites(participant) => (Service::Sites, participant),
            Target::Group(group) => (Service::Groups, ParticipantId(group.0)),
        };
        let sender = Sender { version: wire::FIRST, epoch: caller.epoch, run: caller.run };
        Arc::new(RemoteNode {
            participant,
            peer: Peer::new(transport, service, Box::new(address), Box::new(has_left), sender, pace, runs),
            beside: Nearby::default(),
            reads: Batcher::default(),
            statistics: Statistics::default(),
            commits: Clock::default(),
        })
    }

    /// One of the node's sites.
    pub fn site(self: &Arc<Self>, id: SiteId) -> Arc<dyn Site> {
        Arc::new(RemoteSite { node: self.clone(), id })
    }

    /// Asks for something that is about no branch.
    async fn ask<T: DeserializeOwned>(&self, question: Question<'_>) -> Result<T> {
        self.peer.check()?;
        self.line()?.ask(Request::Beside(question)).await?.outcome
    }

    fn line(&self) -> Result<Arc<Line>> {
        let beside = self.beside.get();
        let mut common = beside.lock();
        match &*common {
            Some((begun, line)) if begun.elapsed() < RENEWED && line.goes_on() => Ok(line.clone()),
            _ => {
                let line = Line::new(self.peer.clone(), wire::BESIDE, BranchOptions::default())?;
                *common = Some((Instant::now(), line.clone()));
                Ok(line)
            }
        }
    }

    /// Takes note of what an answer says of a definition that was sent or not.
    fn heard_of<T>(&self, table: &Known, outcome: &Result<T>) {
        match outcome {
            // It knows none, as it is another process, or has not understood what was said.
            Err(error) if matches!(error.kind(), ErrorKind::SiteUnavailable | ErrorKind::ProtocolViolation) => {
                self.peer.numbers.forget()
            }
            _ => table.mark_sent(),
        }
    }

    /// What has become of a commit whose answer was lost, if the process that was asked for it still tells.
    async fn outcome(&self, run: Option<u64>, commit: u64) -> Outcome {
        let Some(run) = run else { return Outcome::Forgotten };
        let asking = async {
            loop {
                match self.ask(Question::Outcome { run, commit }).await {
                    Ok(outcome) => return outcome,
                    Err(error) if error.kind() == ErrorKind::SiteUnavailable => tokio::time::sleep(RETRY).await,
                    Err(_) => return Outcome::Forgotten,
                }
            }
        };
        tokio::time::timeout(self.peer.pace.patience, asking).await.unwrap_or(Outcome::Forgotten)
    }

    async fn read(&self, reads: Vec<Read>) -> Vec<Result<Option<Row>>> {
        let wanted = |Read { at, table, key, columns }| (table, Wanted { at, key: Cow::Owned(key), columns });
        let (tables, wanted): (Vec<Arc<Known>>, Vec<Wanted<'_>>) = reads.into_iter().map(wanted).unzip();
        let mut rows = match self.ask::<Vec<Result<Option<Row>>>>(Question::Read(wanted)).await {
            Ok(rows) => rows,
            Err(error) => vec![Err(error); tables.len()],
        };
        tables.iter().zip(&rows).for_each(|(table, row)| self.heard_of(table, row));
        rows.resize_with(tables.len(), || Err(wire::damaged(&"a row is missing")));
        rows
    }
}

impl fmt::Debug for RemoteNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RemoteNode")
            .field("participant", &self.participant)
            .field("epoch", &self.peer.sender.epoch)
            .finish()
    }
}

/// One embedded site of another node.
#[derive(Debug)]
struct RemoteSite {
    node: Arc<RemoteNode>,
    id: SiteId,
}

#[dyn_async]
impl Site for RemoteSite {
    fn id(&self) -> SiteId {
        self.id
    }

    fn engine(&self) -> SiteEngine {
        if self.node.peer.is_for_groups() { SiteEngine::Quorum } else { SiteEngine::Embedded }
    }

    fn participant(&self) -> ParticipantId {
        self.node.participant
    }

    fn is_down(&self) -> bool {
        self.node.peer.is_down()
    }

    fn round_trip(&self) -> Option<Duration> {
        self.node.peer.round_trip()
    }

    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>> {
        self.node.peer.met().await?;
        let line = Line::new(self.node.peer.clone(), self.id, options)?;
        Ok(Arc::new(RemoteBranch::new(self.node.clone(), line, &options)))
    }

    fn answers_queries(&self) -> bool {
        true
    }

    /// The node has the same engine as whoever asks, which takes the query as it is.
    fn statement(&self, query: &SiteQuery) -> Result<String> {
        in_words(query)
    }

    fn updates_rows(&self) -> bool {
        true
    }

    async fn read(&self, at: &Replica, key: &[Value], wanted: &[usize]) -> Result<Option<Row>> {
        let peer = &self.node.peer;
        peer.met().await?;
        let table = peer.numbers.of(&at.table);
        let read = Read { at: table.at(at, peer), table, key: key.to_vec(), columns: Columns::new(wanted) };
        self.node.reads.ask(read, |reads| self.node.read(reads)).await
    }

    fn statistics(&self, fragment: FragmentId) -> FragmentStatistics {
        let known = self.node.statistics.of(fragment, |runtime| {
            let (node, site) = (self.node.clone(), self.id);
            runtime.spawn(async move {
                // Whoever wants to know asks again.
                if let Ok(found) = node.ask::<FragmentStatistics>(Question::Statistics(site, fragment)).await {
                    node.statistics.learn(fragment, found.rows, found.bytes);
                }
            });
        });
        // What was written since is not known, so nothing is said to be the same.
        FragmentStatistics { modifications: self.node.peer.clock.now().0, ..known }
    }

    async fn purge(&self, fragment: FragmentId) -> Result<()> {
        self.node.ask::<()>(Question::Purge(self.id, fragment)).await?;
        self.node.statistics.forget(fragment);
        Ok(())
    }

    async fn in_doubt(&self) -> Result<Vec<PreparedName>> {
        Ok(self.prepared().await?.into_iter().map(|branch| branch.name).collect())
    }

    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        self.node.ask(Question::Prepared(self.id)).await
    }

    async fn finish(&self, name: &PreparedName, commit: bool) -> Result<Finished> {
        self.node.ask(Question::Finish(self.id, Cow::Borrowed(name), commit)).await
    }

    /// Tells the node what this one knows of runs. One that is down hears it before anybody uses it again.
    async fn refuse(&self, _: Lost) -> Result<()> {
        self.node.peer.check()?;
        let peer = self.node.peer.clone();
        // Goes on when nobody waits any more, so that a node that does not answer is taken for down.
        let _ = tokio::spawn(async move { peer.look_after().await }).await;
        self.node.peer.check()
    }
}
