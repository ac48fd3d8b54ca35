//! Reads a growing log transaction by transaction.
//!
//! Invariant: no transaction after a fork is returned, if the fork was recorded before that transaction's segment.

use crate::RepositoryStore;
use crate::log::{Fork, Forks, LogArchive, LogEnd, LogEvent, LogReader, Tail};
use atoll_model::{Error, ErrorKind, LogPosition, Result, Stamp};
use atoll_ports::change_log::{LoggedChange, SequencePositions};
use std::time::Duration;
use tokio::time::Instant;

/// The interval between the listings that would show a hole in an idle log. A running primary archives more often.
const SEARCH_INTERVAL: Duration = Duration::from_secs(15);
/// The same until the first segment is found, which need not begin exactly at the position.
const FIRST_SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// The start of a transaction.
#[derive(Clone, Copy)]
pub(super) struct Begin {
    pub(super) stamp: Stamp,
    /// The stamp of the catalog after the transaction.
    pub(super) catalog: Stamp,
}

/// What follows the last transaction that was read.
pub(super) enum Next {
    Transaction(Begin),
    /// The archive has no more so far.
    End,
    /// The transactions up to this stamp are missing.
    Broken(Stamp),
    /// The log continues in another.
    Fork(Fork),
}

/// A place between two transactions, or within one. It cannot continue after an error or a cancelled call.
pub(super) struct Cursor {
    store: RepositoryStore,
    pub(super) archive: LogArchive,
    log: Stamp,
    reader: LogReader,
    /// The transaction whose changes come next.
    begun: Option<Begin>,
    /// The positions from the readers before the current one.
    sequences: SequencePositions,
    search_due_at: Instant,
    search_interval: Duration,
}

impl Cursor {
    pub(super) fn new(store: &RepositoryStore, LogPosition { log, stamp }: LogPosition) -> Cursor {
        let archive = LogArchive::new(store.objects().clone(), log);
        Cursor {
            store: store.clone(),
            reader: archive.read(stamp, LogEnd::Stamp(stamp)),
            archive,
            log,
            begun: None,
            sequences: SequencePositions::new(),
            search_due_at: Instant::now(),
            search_interval: FIRST_SEARCH_INTERVAL,
        }
    }

    /// Returns the last stamp before the next transaction, or before what the archive does not have yet.
    pub(super) fn position(&self) -> Stamp {
        let before = |begin: Begin| Stamp { time: begin.stamp.time - 1, ..begin.stamp };
        self.begun.map_or_else(|| self.reader.position(), before)
    }

    /// Returns positions of sequences that are not behind any row that has been read.
    pub(super) fn sequences(&mut self) -> &SequencePositions {
        self.sequences.extend(self.reader.sequences());
        &self.sequences
    }

    /// Returns the next transaction of the segments that are already known.
    pub(super) async fn peek_known(&mut self) -> Result<Option<Begin>> {
        if self.begun.is_none() {
            self.begun = match self.reader.next().await? {
                Some(LogEvent::Begin { stamp, catalog }) => Some(Begin { stamp, catalog }),
                Some(_) => return Err(disorder_error()),
                None => None,
            };
        }
        Ok(self.begun)
    }

    /// Returns what comes next. With `is_final`, [`Next::End`] is certain.
    pub(super) async fn peek(&mut self, is_final: bool) -> Result<Next> {
        loop {
            if let Some(begin) = self.peek_known().await? {
                return Ok(Next::Transaction(begin));
            }
            let position = self.reader.position();
            let is_thorough = is_final || Instant::now() >= self.search_due_at;
            let tail = self.archive.tail(position, is_thorough).await?;
            if matches!(tail, Tail::Through(_)) {
                self.search_interval = SEARCH_INTERVAL;
            }
            if is_thorough || matches!(tail, Tail::Through(_)) {
                self.search_due_at = Instant::now() + self.search_interval;
            }
            let fork = Forks::read(self.store.objects()).await?.successor(self.log);
            let last = fork.as_ref().map(|fork| fork.parent.stamp);
            let end = match (tail, fork) {
                (_, Some(fork)) if position >= fork.parent.stamp => return Ok(Next::Fork(fork)),
                (Tail::Through(end), _) => last.map_or(end, |last| last.min(end)),
                (Tail::Broken(until), _) => return Ok(Next::Broken(until)),
                (Tail::End, Some(fork)) if is_thorough => return Ok(Next::Broken(fork.parent.stamp)),
                (Tail::End, _) => return Ok(Next::End),
            };
            self.sequences.extend(self.reader.sequences());
            self.reader = self.archive.read(position, LogEnd::Stamp(end));
        }
    }

    /// Returns the next change of the transaction that was peeked at, or `None` at its end.
    pub(super) async fn next_change(&mut self) -> Result<Option<LoggedChange>> {
        match self.reader.next().await? {
            Some(LogEvent::Change(change)) => Ok(Some(change)),
            Some(LogEvent::Commit) => {
                self.begun = None;
                Ok(None)
            }
            _ => Err(disorder_error()),
        }
    }
}

fn disorder_error() -> Error {
    Error::new(ErrorKind::DataCorrupted, "the change log has an incomplete transaction")
}
