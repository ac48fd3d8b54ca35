//! A simulated participant, with branches, prepared transactions and decision records.

use atoll_model::{Error, ErrorKind, ParticipantId};
use atoll_protocol::commit::Input;
use atoll_protocol::{Decision, Gid, Incarnation, TransactionId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A request to a participant.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    End(TransactionId),
    Prepare(Gid),
    CommitOnePhase(TransactionId),
    /// Record a decision. If `with_branch` is true, commit the branch in the same durable write.
    Record {
        decision: Decision,
        with_branch: bool,
    },
    /// Check whether the decision is recorded. A negative result is final.
    IsRecorded(TransactionId),
    DeleteDecision(TransactionId),
    Commit(Gid),
    Abort(Gid),
    /// The connection on which the branch was opened is closed.
    Disconnect(TransactionId),
    List,
    Snapshot,
}

impl Request {
    /// Returns true if the request may be delivered twice. Requests that name a prepared transaction may be, but those
    /// tied to a connection may not.
    pub(crate) fn may_be_duplicated(&self) -> bool {
        matches!(
            self,
            Request::Prepare(_)
                | Request::IsRecorded(_)
                | Request::DeleteDecision(_)
                | Request::Commit(_)
                | Request::Abort(_)
                | Request::List
        )
    }
}

/// The format used in traces.
impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Request::End(id) => write!(f, "end {id}"),
            Request::Prepare(gid) => write!(f, "prepare {gid}"),
            Request::CommitOnePhase(id) => write!(f, "commit {id} in one phase"),
            Request::Record { decision, with_branch: true } => write!(f, "commit and record {}", decision.transaction),
            Request::Record { decision, with_branch: false } => write!(f, "record {}", decision.transaction),
            Request::IsRecorded(id) => write!(f, "is {id} recorded"),
            Request::DeleteDecision(id) => write!(f, "delete decision {id}"),
            Request::Commit(gid) => write!(f, "commit {gid}"),
            Request::Abort(gid) => write!(f, "abort {gid}"),
            Request::Disconnect(id) => write!(f, "disconnect {id}"),
            Request::List => write!(f, "list"),
            Request::Snapshot => write!(f, "snapshot"),
        }
    }
}

/// A participant's response.
#[derive(Clone, Debug)]
pub(crate) enum Reply {
    Nothing,
    /// The result, as an input for the coordinator.
    Outcome(Input),
    Recorded(Option<Decision>),
    Listed {
        in_doubt: Vec<Gid>,
        recorded: Vec<Decision>,
    },
    Snapshot(BTreeSet<TransactionId>),
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Nothing => write!(f, "-"),
            Reply::Outcome(Input::Rejected(..) | Input::LogRejected(_)) => write!(f, "rejected"),
            Reply::Outcome(input) => write!(f, "{input:?}"),
            Reply::Recorded(decision) => write!(f, "{}", if decision.is_some() { "yes" } else { "no (final)" }),
            Reply::Listed { in_doubt, recorded } => {
                in_doubt.iter().try_for_each(|gid| write!(f, "{gid} "))?;
                recorded.iter().try_for_each(|decision| write!(f, "recorded {} ", decision.transaction))
            }
            Reply::Snapshot(visible) => visible.iter().try_for_each(|id| write!(f, "{id} ")),
        }
    }
}

/// The behavior of an engine when it handles a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EngineBehavior {
    Normal,
    /// Rejects requests to prepare, end or record.
    Rejecting,
    /// Looks up a branch only by its prepared name, as a different connection would.
    Reconnected,
}

/// The durable and the volatile state of a participant.
#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) id: ParticipantId,
    pub(crate) up: bool,
    /// The open branches, each with the owner of its connection and a flag that is true if it wrote.
    pub(crate) active: BTreeMap<TransactionId, (Incarnation, bool)>,
    pub(crate) prepared: BTreeMap<String, TransactionId>,
    /// Transactions that were prepared by other programs or clusters.
    pub(crate) foreign: BTreeSet<String>,
    /// The number of foreign transactions that were committed or rolled back.
    pub(crate) foreign_finished: usize,
    pub(crate) committed: BTreeSet<TransactionId>,
    /// Branches with writes that were rolled back.
    pub(crate) rolled_back: BTreeSet<TransactionId>,
    /// The decision records. `None` records that the transaction will never get a commit decision.
    pub(crate) records: BTreeMap<TransactionId, Option<Decision>>,
    /// All transactions whose decision was ever recorded.
    pub(crate) ever_recorded: BTreeSet<TransactionId>,
}

impl Site {
    pub(crate) fn new(id: ParticipantId) -> Self {
        let foreign = [
            format!("atoll_000000000000000b_0-1_1_{id}"),
            format!("atoll_000000000000000a_0-1_1_{}", id.0 + 100),
            "atoll_000000000000000a_0-1_1".into(),
            "somebody else's".into(),
        ];
        Site {
            id,
            up: true,
            active: BTreeMap::new(),
            prepared: BTreeMap::new(),
            foreign: foreign.into(),
            foreign_finished: 0,
            committed: BTreeSet::new(),
            rolled_back: BTreeSet::new(),
            records: BTreeMap::new(),
            ever_recorded: BTreeSet::new(),
        }
    }

    /// Simulates a crash, which rolls back the open branches. All other state is durable.
    pub(crate) fn crash(&mut self) {
        let active: Vec<TransactionId> = self.active.keys().copied().collect();
        for transaction in active {
            self.roll_back(transaction);
        }
        self.up = false;
    }

    pub(crate) fn decisions(&self) -> impl Iterator<Item = &Decision> {
        self.records.values().flatten()
    }

    fn roll_back(&mut self, transaction: TransactionId) -> bool {
        match self.active.remove(&transaction) {
            Some((_, wrote)) => {
                if wrote {
                    self.rolled_back.insert(transaction);
                }
                true
            }
            None => false,
        }
    }

    pub(crate) fn handle(&mut self, request: &Request, behavior: EngineBehavior) -> Reply {
        let p = self.id;
        if let Request::Commit(gid) | Request::Abort(gid) = request {
            self.foreign_finished += usize::from(self.foreign.contains(&gid.to_string()));
        }
        match request {
            Request::Disconnect(transaction) => {
                self.roll_back(*transaction);
                Reply::Nothing
            }
            Request::End(transaction) => Reply::Outcome(match (behavior, self.active.remove(transaction)) {
                (EngineBehavior::Rejecting, _) | (_, None) => Input::Rejected(p, rejection()),
                (_, Some(_)) => Input::Ended(p),
            }),
            Request::Prepare(gid) => Reply::Outcome(self.prepare(*gid, behavior)),
            Request::CommitOnePhase(transaction) => {
                Reply::Outcome(match (behavior, self.active.contains_key(transaction)) {
                    (EngineBehavior::Normal | EngineBehavior::Reconnected, true) => {
                        self.active.remove(transaction);
                        self.committed.insert(*transaction);
                        Input::Committed(p)
                    }
                    (EngineBehavior::Rejecting, true) => {
                        self.roll_back(*transaction);
                        Input::Rejected(p, rejection())
                    }
                    (_, false) => Input::Rejected(p, rejection()),
                })
            }
            Request::Record { decision, with_branch } => Reply::Outcome(self.record(decision, *with_branch, behavior)),
            Request::IsRecorded(transaction) => {
                Reply::Recorded(self.records.entry(*transaction).or_insert(None).clone())
            }
            Request::DeleteDecision(transaction) => {
                self.records.remove(transaction);
                Reply::Nothing
            }
            Request::Commit(gid) => Reply::Outcome(match self.prepared.remove(&gid.to_string()) {
                Some(transaction) => {
                    self.committed.insert(transaction);
                    Input::Committed(p)
                }
                None => Input::Missing(p),
            }),
            Request::Abort(gid) => Reply::Outcome(self.abort(*gid, behavior)),
            Request::List => Reply::Listed {
                // An adapter parses the names and omits those that are not Atoll's.
                in_doubt: self.prepared.keys().chain(&self.foreign).filter_map(|name| name.parse().ok()).collect(),
                recorded: self.decisions().filter(|decision| decision.ledger == Some(p)).cloned().collect(),
            },
            Request::Snapshot => Reply::Snapshot(self.committed.clone()),
        }
    }

    fn prepare(&mut self, gid: Gid, behavior: EngineBehavior) -> Input {
        if self.prepared.contains_key(&gid.to_string()) {
            return Input::Prepared(self.id);
        }
        if behavior == EngineBehavior::Rejecting {
            self.roll_back(gid.transaction);
        }
        match self.active.remove(&gid.transaction) {
            Some(_) => {
                self.prepared.insert(gid.to_string(), gid.transaction);
                Input::Prepared(self.id)
            }
            None => Input::Rejected(self.id, rejection()),
        }
    }

    fn record(&mut self, decision: &Decision, with_branch: bool, behavior: EngineBehavior) -> Input {
        let id = decision.transaction;
        let can_record = self.records.get(&id).is_none_or(Option::is_some)
            && (!with_branch || self.active.contains_key(&id))
            && behavior != EngineBehavior::Rejecting;
        if !can_record {
            if with_branch {
                self.roll_back(id);
            }
            return Input::LogRejected(rejection());
        }
        if with_branch {
            self.active.remove(&id);
            self.committed.insert(id);
        }
        self.records.insert(id, Some(decision.clone()));
        self.ever_recorded.insert(id);
        Input::Logged
    }

    fn abort(&mut self, gid: Gid, behavior: EngineBehavior) -> Input {
        if let Some(transaction) = self.prepared.remove(&gid.to_string()) {
            self.rolled_back.insert(transaction);
            Input::Aborted(self.id)
        } else if behavior != EngineBehavior::Reconnected && self.roll_back(gid.transaction) {
            Input::Aborted(self.id)
        } else {
            Input::Missing(self.id)
        }
    }
}

fn rejection() -> Error {
    Error::new(ErrorKind::SerializationFailure, "rejected by the engine")
}
