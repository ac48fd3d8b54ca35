//! A simulated group member: a store that executes requests.
//!
//! A batch is identified by its index and epoch, so a log is a list of epochs. The list always starts at index 1, even
//! after trimming. The entries up to the checkpoint represent the rows.
//!
//! Invariant: a request that its sender abandoned is executed before the next `Seal` request or never.

use super::InjectedBug;
use atoll_protocol::group::{Epoch, History, Index, MemberLog, MemberResponse, MemberRole, Request};

/// A request in flight, with its epoch and data.
#[derive(Clone, Debug)]
pub(crate) struct SentRequest {
    pub(crate) epoch: Epoch,
    pub(crate) request: Request,
    /// The batches of an `Append`, or the rows of a `Rebuild`.
    pub(crate) batches: Vec<Epoch>,
}

#[derive(Default, Debug)]
pub(crate) struct Member {
    pub(crate) role: MemberRole,
    pub(crate) promised: Epoch,
    pub(crate) history: History,
    pub(crate) log: Vec<Epoch>,
    pub(crate) trimmed: Index,
    pub(crate) checkpoint: Index,
    /// True if the member's rows are corrupt. It then applies no batches.
    pub(crate) diverged: bool,
    pub(crate) is_down: bool,
    /// Abandoned requests that may still be executed.
    pub(crate) delayed: Vec<SentRequest>,
    /// The number of batches at the end of the log that are not on disk.
    unflushed: usize,
}

impl Member {
    /// Creates a member of a new group.
    pub(crate) fn voter() -> Member {
        Member { role: MemberRole::Voter, ..Member::default() }
    }

    pub(crate) fn last(&self) -> Index {
        self.log.len() as Index
    }

    pub(crate) fn crash(&mut self) {
        self.is_down = true;
        self.delayed.clear();
        self.log.truncate((self.log.len() - self.unflushed).max(self.checkpoint as usize));
        self.unflushed = 0;
    }

    /// Discards the member's data, as the first step of a `Rebuild`.
    pub(crate) fn clear(&mut self) {
        *self = Member { promised: self.promised, delayed: std::mem::take(&mut self.delayed), ..Member::default() };
    }

    pub(crate) fn execute(&mut self, sent: &SentRequest, bug: InjectedBug) -> MemberResponse {
        let is_seal = sent.request == Request::Seal;
        if sent.epoch < self.promised && (is_seal || bug != InjectedBug::OlderEpochAccepted) {
            return MemberResponse::Fenced;
        }
        if sent.epoch > self.promised && !is_seal {
            return MemberResponse::Failed;
        }
        self.unflushed = 0;
        match &sent.request {
            Request::Seal => return self.seal(sent.epoch, bug),
            Request::Align { keep, history } => {
                self.log.truncate(*keep as usize);
                self.history = history.clone();
            }
            Request::Append { first, .. } if *first != self.last() + 1 => return MemberResponse::Failed,
            Request::Append { .. } => {
                self.log.extend(&sent.batches);
                self.unflushed = if bug == InjectedBug::AcknowledgedEarly { sent.batches.len() } else { 0 };
                return MemberResponse::Appended(self.last());
            }
            Request::Trim(through) => self.trimmed = *through,
            Request::Admit => self.role = MemberRole::Voter,
            Request::Rebuild(history) => {
                self.clear();
                (self.log, self.history, self.role) = (sent.batches.clone(), history.clone(), MemberRole::Learner);
                (self.trimmed, self.checkpoint) = (self.last(), self.last());
            }
        }
        MemberResponse::Done
    }

    fn seal(&mut self, epoch: Epoch, bug: InjectedBug) -> MemberResponse {
        self.promised = epoch;
        self.delayed.retain(|sent| sent.epoch != epoch);
        let role = match (bug, self.role) {
            (InjectedBug::BlankCounted, MemberRole::Blank) | (InjectedBug::LearnerCounted, MemberRole::Learner) => {
                MemberRole::Voter
            }
            (_, role) => role,
        };
        MemberResponse::Sealed(MemberLog {
            role,
            history: self.history.clone(),
            trimmed: self.trimmed,
            last: self.last(),
        })
    }
}
