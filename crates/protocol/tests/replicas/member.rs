//! A simulated group member: a store that executes requests.
//!
//! A batch is identified by its index and epoch, so a log is a list of epochs. The list always starts at index 1, even
//! after trimming. The entries up to the checkpoint represent the rows.
//!
//! Invariant: an abandoned request is executed before the next seal or never.

use super::Broken;
use atoll_protocol::group::{Answer, Epoch, History, Index, MemberLog, Request, Standing};

/// A request in flight, with its epoch and data.
#[derive(Clone, Debug)]
pub(crate) struct Order {
    pub(crate) epoch: Epoch,
    pub(crate) request: Request,
    /// The batches of an `Append`, or the rows of a `Rebuild`.
    pub(crate) batches: Vec<Epoch>,
}

#[derive(Default, Debug)]
pub(crate) struct Member {
    pub(crate) standing: Standing,
    pub(crate) promised: Epoch,
    pub(crate) history: History,
    pub(crate) log: Vec<Epoch>,
    pub(crate) trimmed: Index,
    pub(crate) checkpoint: Index,
    /// True if the member's rows are corrupt. It then applies no batches.
    pub(crate) differs: bool,
    pub(crate) is_down: bool,
    /// Abandoned requests that may still be executed.
    pub(crate) late: Vec<Order>,
    /// The number of batches at the end of the log that are not on disk.
    unflushed: usize,
}

impl Member {
    /// Creates a member of a new group.
    pub(crate) fn voter() -> Member {
        Member { standing: Standing::Voter, ..Member::default() }
    }

    pub(crate) fn last(&self) -> Index {
        self.log.len() as Index
    }

    pub(crate) fn crash(&mut self) {
        self.is_down = true;
        self.late.clear();
        self.log.truncate((self.log.len() - self.unflushed).max(self.checkpoint as usize));
        self.unflushed = 0;
    }

    /// Discards the member's data, as the first step of a `Rebuild`.
    pub(crate) fn clear(&mut self) {
        *self = Member { promised: self.promised, late: std::mem::take(&mut self.late), ..Member::default() };
    }

    pub(crate) fn carry_out(&mut self, order: &Order, broken: Broken) -> Answer {
        let is_seal = order.request == Request::Seal;
        if order.epoch < self.promised && (is_seal || broken != Broken::OlderEpochAccepted) {
            return Answer::Fenced;
        }
        if order.epoch > self.promised && !is_seal {
            return Answer::Failed;
        }
        self.unflushed = 0;
        match &order.request {
            Request::Seal => return self.seal(order.epoch, broken),
            Request::Align { keep, history } => {
                self.log.truncate(*keep as usize);
                self.history = history.clone();
            }
            Request::Append { first, .. } if *first != self.last() + 1 => return Answer::Failed,
            Request::Append { .. } => {
                self.log.extend(&order.batches);
                self.unflushed = if broken == Broken::AcknowledgedEarly { order.batches.len() } else { 0 };
                return Answer::Appended(self.last());
            }
            Request::Trim(through) => self.trimmed = *through,
            Request::Admit => self.standing = Standing::Voter,
            Request::Rebuild(history) => {
                self.clear();
                (self.log, self.history, self.standing) = (order.batches.clone(), history.clone(), Standing::Learner);
                (self.trimmed, self.checkpoint) = (self.last(), self.last());
            }
        }
        Answer::Done
    }

    fn seal(&mut self, epoch: Epoch, broken: Broken) -> Answer {
        self.promised = epoch;
        self.late.retain(|order| order.epoch != epoch);
        let standing = match (broken, self.standing) {
            (Broken::BlankCounted, Standing::Blank) | (Broken::LearnerCounted, Standing::Learner) => Standing::Voter,
            (_, standing) => standing,
        };
        Answer::Sealed(MemberLog { standing, history: self.history.clone(), trimmed: self.trimmed, last: self.last() })
    }
}
