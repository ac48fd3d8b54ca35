//! A simulated group member: a store that executes requests.
//!
//! A batch is identified by its index and epoch, so a log is a list of epochs. The list always starts at index 1, even
//! after trimming. The entries up to the checkpoint represent the rows.
//!
//! Invariant: a request that its sender abandoned is executed before the next `Seal` request or never.

use super::InjectedBug;
use atoll_protocol::election::nomination::Position;
use atoll_protocol::group::{Epoch, History, Index, MemberLog, MemberResponse, MemberRole, Request};

/// A request in flight, with its epoch and data.
#[derive(Clone, Debug)]
pub(crate) struct SentRequest {
    pub(crate) epoch: Epoch,
    pub(crate) request: Request,
    /// The batches of an `Append`, or the rows of a `Rebuild`.
    pub(crate) batches: Vec<Epoch>,
    /// The driver's bound on the committed batches, which a `Rebuild` stores.
    pub(crate) commit_bound: Option<Position>,
}

/// The number of its latest writes that a member can lose.
const MAX_LOST_WRITES: usize = 6;

/// What a member had stored before one of its writes.
#[derive(Clone, Debug)]
struct EarlierState {
    role: MemberRole,
    promised: Epoch,
    history: History,
    log: Vec<Epoch>,
    discarded_through: Option<Position>,
}

#[derive(Default, Debug)]
pub(crate) struct Member {
    pub(crate) role: MemberRole,
    pub(crate) promised: Epoch,
    pub(crate) history: History,
    pub(crate) log: Vec<Epoch>,
    pub(crate) trimmed: Index,
    pub(crate) checkpoint: Index,
    pub(crate) discarded_through: Option<Position>,
    /// True if the member's rows are corrupt. It then applies no batches.
    pub(crate) diverged: bool,
    pub(crate) is_down: bool,
    /// Abandoned requests that may still be executed.
    pub(crate) delayed: Vec<SentRequest>,
    /// The number of batches at the end of the log that are not on disk.
    unflushed: usize,
    /// True if the member may have lost writes since it was last admitted.
    pub(crate) is_unsure: bool,
    /// True if it really has.
    pub(crate) is_damaged: bool,
    /// True if the member has become unsure since its last seal.
    pub(crate) needs_seal: bool,
    earlier: Vec<EarlierState>,
}

impl Member {
    /// Creates a member of a new group.
    pub(crate) fn voter() -> Member {
        Member { role: MemberRole::Voter, ..Member::default() }
    }

    pub(crate) fn last(&self) -> Index {
        self.log.len() as Index
    }

    pub(crate) fn position(&self) -> Position {
        Position { epoch: self.log.last().copied().unwrap_or(0), index: self.last() }
    }

    pub(crate) fn crash(&mut self) {
        self.is_down = true;
        self.delayed.clear();
        self.log.truncate((self.log.len() - self.unflushed).max(self.checkpoint as usize));
        self.unflushed = 0;
    }

    /// Crashes the member during a write that it has not acknowledged.
    pub(crate) fn tear_write(&mut self) {
        self.crash();
        self.is_unsure = true;
        self.needs_seal = true;
    }

    /// Crashes the member, and undoes up to `count` acknowledged writes. Its rows keep the batches that it has applied.
    pub(crate) fn lose_writes(&mut self, count: usize) {
        self.tear_write();
        let applied = self.log[..self.checkpoint as usize].to_vec();
        for _ in 0..count {
            let Some(state) = self.earlier.pop_if(|state| state.log.starts_with(&applied)) else { return };
            self.role = state.role;
            self.promised = state.promised;
            self.history = state.history;
            self.log = state.log;
            self.discarded_through = state.discarded_through;
            self.is_damaged = true;
        }
    }

    fn remember_state(&mut self) {
        if self.earlier.len() == MAX_LOST_WRITES {
            self.earlier.remove(0);
        }
        self.earlier.push(EarlierState {
            role: self.role,
            promised: self.promised,
            history: self.history.clone(),
            log: self.log.clone(),
            discarded_through: self.discarded_through,
        });
    }

    /// Discards the member's data, as the first step of a `Rebuild`.
    pub(crate) fn clear(&mut self, sent: &SentRequest) {
        let delayed = std::mem::take(&mut self.delayed);
        *self = Member { promised: self.promised, delayed, discarded_through: sent.commit_bound, ..Member::default() };
    }

    pub(crate) fn execute(&mut self, sent: &SentRequest, bug: InjectedBug) -> MemberResponse {
        let is_seal = sent.request == Request::Seal;
        if sent.epoch < self.promised && (is_seal || bug != InjectedBug::OlderEpochAccepted) {
            return MemberResponse::Fenced;
        }
        if (sent.epoch > self.promised || self.needs_seal) && !is_seal {
            return MemberResponse::Failed;
        }
        self.unflushed = 0;
        self.remember_state();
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
            Request::Admit => {
                self.role = MemberRole::Voter;
                self.is_unsure = false;
                self.is_damaged = false;
                self.discarded_through = None;
            }
            Request::Rebuild(history) => {
                self.clear(sent);
                (self.log, self.history, self.role) = (sent.batches.clone(), history.clone(), MemberRole::Learner);
                (self.trimmed, self.checkpoint) = (self.last(), self.last());
            }
        }
        MemberResponse::Done
    }

    fn seal(&mut self, epoch: Epoch, bug: InjectedBug) -> MemberResponse {
        self.promised = epoch;
        self.needs_seal = false;
        self.delayed.retain(|sent| sent.epoch != epoch);
        let role = match (bug, self.role) {
            (InjectedBug::BlankCounted, MemberRole::Blank) | (InjectedBug::LearnerCounted, MemberRole::Learner) => {
                MemberRole::Voter
            }
            (_, MemberRole::Voter) if self.is_unsure && bug != InjectedBug::UnsureCounted => {
                MemberRole::Unsure { last_lost: 0 }
            }
            (_, role) => role,
        };
        MemberResponse::Sealed(MemberLog {
            role,
            history: self.history.clone(),
            trimmed: self.trimmed,
            last: self.last(),
            discarded_through: self.discarded_through,
        })
    }
}
