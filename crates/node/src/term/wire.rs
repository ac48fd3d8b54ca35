//! What nodes of a term say to each other.
//!
//! Everything begins with a version and the epoch of the term; the rest is written by `postcard`, so what an enum's variants are is the format.
//!
//! Nodes of two versions work together while a cluster is upgraded one node at a time. So nothing that is here changes any more: what is new is another variant
//! behind the others, and [`Question::since`] says which version brought it. A message begins with the oldest version that understands it, so a node is only refused
//! what it does not know, and whoever has asked does without.
//!
//! Invariant: what was said in one term is not heard in another.

use crate::persist::Purge;
use atoll_model::{Error, ErrorKind, FragmentId, NodeId, ParticipantId, RelationId, Result, SiteId};
use atoll_ports::advisory::AdvisoryLock;
use atoll_ports::repair::Repair;
use atoll_protocol::Incarnation;
use atoll_protocol::locks::{Mode, Told};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The newest version of this format, and the first one.
const VERSION: u8 = 7;
const FIRST: u8 = 1;

/// What a lock between nodes is about.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) enum Resource {
    /// The right to change the catalog. Its number is the next free id of an object.
    Catalog,
    /// Which copies serve: exclusive while that changes.
    Serving,
    /// A table: shared while a node's transactions write to it, exclusive while one changes its definition.
    Table(RelationId),
}

/// How a conversation begins.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Opening {
    /// A node wants to take part in the term, and commits what all agree on under this number. It says [`Said`], and hears [`Heard`].
    Enter { writer: u64 },
    /// A read over these participants. It hears [`Turn`], and answers each [`Turn::Open`] with `()` when its snapshots are taken.
    Read(Vec<ParticipantId>),
}

/// What a node says to the one that keeps the view.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Said {
    /// It wants a lock.
    Wants(Resource, Mode),
    /// It has this left of a lock.
    Keeps(Resource, Option<Mode>, u64),
    /// It is there. The number comes back in [`Heard::Lease`].
    Alive(u64),
    /// It has taken note of this version of the view.
    Knows(u64),
    /// It has ended all that it had under way.
    Leaves,
}

/// What it hears.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Heard {
    /// It takes part, as this run.
    Admitted(Incarnation),
    /// Who takes part, with the version of this list.
    View(u64, Vec<Incarnation>),
    /// About a lock.
    Lock(Told<Resource>),
    /// It may act for so long since it has said [`Said::Alive`] with this number.
    Lease(u64, Duration),
}

/// What a read over several participants is told by each node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Turn {
    /// Take the snapshots.
    Open,
    /// No commit of this node's was half done meanwhile.
    Use,
    /// There are none to be had.
    Fail(Error),
}

/// What a node asks another one; behind each, what the answer is.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Question {
    /// `()`: this catalog is committed, and these copies were dropped with that. Answered when it is in force.
    Catalog { stored: Vec<u8>, dropped: Vec<Purge> },
    /// `()`: nothing is left of these copies.
    Purged(Vec<Purge>),
    /// `()`: clients were told of commits that have yet to be applied there.
    Overdue(Vec<ParticipantId>),
    /// `bool`: whether no commit of this node's over the new participant and one of the others was half done of late.
    Fits { others: Vec<ParticipantId>, new: ParticipantId, of_late: Duration },
    /// `CatalogVersion`: the oldest that a transaction still uses.
    InUse,
    /// `()`: a site is down, and its copies are to be set aside.
    SetAside(SiteId),
    /// `Option<Error>`: why a copy is not built any further.
    HeldUp(FragmentId, SiteId),
    /// `Vec<MoveInfo>`
    Moves,
    /// `()`: a [`RebalanceOrder`](atoll_ports::cluster::RebalanceOrder).
    Rebalance { leaving: Option<NodeId>, remove: bool, wait: bool },
    /// `Vec<TransactionInfo>`: this node's.
    Transactions,
    /// `Vec<EndedTransaction>`: this node's.
    Ended,
    /// `Vec<Waits>`: for whom this node's transactions wait.
    Waits,
    /// `u64`: branches that were ended.
    Resolve(String, bool),
    /// `i64`: the first of so many next values of a sequence.
    Next(RelationId, u32),
    /// `()`: a sequence's position.
    Set(RelationId, i64, bool),
    /// `(i64, bool)`: a sequence's position.
    Position(RelationId),
    /// `bool`: whether no commit of this node's over any two of these participants was half done of late.
    FitTogether { participants: Vec<ParticipantId>, of_late: Duration },
    /// `Vec<Shares>`: what this node's transactions have of locks between nodes, and wait for.
    Shares,
    /// `Vec<(String, Timestamp)>`: when the transactions of [`Question::Ended`] have committed, by their names.
    Stamps,
    /// `bool`: whether a session of this run has got an advisory lock.
    TakeAdvisory(Incarnation, AdvisoryLock),
    /// `()`: advisory locks of this run are given back.
    GiveAdvisory(Incarnation, Vec<AdvisoryLock>),
    /// `Vec<GroupInfo>`: the replica groups that this node drives.
    Groups,
    /// `GroupElection`: of a group's leader, by a policy.
    Elect(String, Option<String>),
    /// `Vec<Reading>`: what this node's transactions have asked of fragments: those of some tables, with samples of keys, or all.
    Loads(Option<Vec<RelationId>>),
    /// `()`: that is counted anew.
    ResetLoads,
    /// `Vec<String>`: what a repair has done.
    Repair(Repair),
}

impl Question {
    /// The version that has brought it.
    fn since(&self) -> u8 {
        match self {
            Question::FitTogether { .. } | Question::Shares => 2,
            Question::Stamps => 3,
            Question::TakeAdvisory(..) | Question::GiveAdvisory(..) => 4,
            Question::Groups | Question::Elect(..) => 5,
            Question::Loads(_) | Question::ResetLoads => 6,
            Question::Repair(_) => 7,
            _ => FIRST,
        }
    }
}

/// A question, in a term.
pub(crate) fn question(epoch: u64, question: &Question) -> Result<Bytes> {
    write(question.since(), epoch, question)
}

/// Any other message of a term.
pub(crate) fn encode(epoch: u64, message: &impl Serialize) -> Result<Bytes> {
    write(FIRST, epoch, message)
}

fn write(version: u8, epoch: u64, message: &impl Serialize) -> Result<Bytes> {
    let bytes = postcard::to_extend(&(epoch, message), vec![version]);
    Ok(bytes.map_err(|error| Error::internal(format!("a message that cannot be written: {error}")))?.into())
}

/// What was said in a term.
///
/// # Errors
/// `CoordinatorChanged`: in another one; `NotSupported`: only later versions understand it; `ProtocolViolation`: damage.
pub(crate) fn decode<T: DeserializeOwned>(epoch: u64, message: &[u8]) -> Result<T> {
    let malformed = |error| Error::new(ErrorKind::ProtocolViolation, format!("a malformed message: {error}"));
    match message.split_first() {
        Some((FIRST..=VERSION, rest)) => {
            let (theirs, rest) = postcard::take_from_bytes::<u64>(rest).map_err(malformed)?;
            if theirs != epoch {
                return Err(super::over());
            }
            postcard::from_bytes(rest).map_err(malformed)
        }
        _ => {
            Err(Error::unsupported("a message of a later version between nodes that run transactions is not supported")
                .hint("Upgrade this node."))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_ports::advisory::AdvisoryKey;

    #[test]
    fn what_is_said_in_another_term_is_not_heard() -> Result<()> {
        let message = encode(3, &Question::InUse)?;
        assert!(matches!(decode(3, &message)?, Question::InUse));
        let refusal = |message: &[u8]| decode::<Question>(4, message).map(drop).map_err(|error| error.kind());
        assert_eq!(refusal(&message), Err(ErrorKind::CoordinatorChanged));
        assert_eq!(refusal(&[VERSION]), Err(ErrorKind::ProtocolViolation));
        assert_eq!(refusal(&[VERSION + 1, 0]), Err(ErrorKind::NotSupported));
        Ok(())
    }

    /// A sample of each message, in the form that its version has given it. Lines are added here, never changed: nodes that are not upgraded yet read them.
    #[test]
    fn what_was_once_said_is_said_in_the_same_way() -> Result<()> {
        let (site, table, who) = (SiteId(3), RelationId(300), Incarnation { node: NodeId(2), run: 5 });
        let participants = || vec![ParticipantId(1), ParticipantId(200)];
        let (text, of_late) = ("atoll_1".to_owned(), Duration::from_millis(7));
        let advisory = AdvisoryLock { key: AdvisoryKey::Two(-1, 300), shared: true, session: 4, number: 5 };
        let said = [
            question(9, &Question::Catalog { stored: vec![1, 2], dropped: vec![(site, FragmentId(4))] }),
            question(9, &Question::Purged(vec![(site, FragmentId(4))])),
            question(9, &Question::Overdue(participants())),
            question(9, &Question::Fits { others: participants(), new: ParticipantId(3), of_late }),
            question(9, &Question::InUse),
            question(9, &Question::SetAside(site)),
            question(9, &Question::HeldUp(FragmentId(4), site)),
            question(9, &Question::Moves),
            question(9, &Question::Rebalance { leaving: Some(NodeId(2)), remove: true, wait: false }),
            question(9, &Question::Transactions),
            question(9, &Question::Ended),
            question(9, &Question::Waits),
            question(9, &Question::Resolve(text, true)),
            question(9, &Question::Next(table, 10)),
            question(9, &Question::Set(table, -1, true)),
            question(9, &Question::Position(table)),
            question(9, &Question::FitTogether { participants: participants(), of_late }),
            question(9, &Question::Shares),
            question(9, &Question::Stamps),
            question(9, &Question::TakeAdvisory(who, advisory)),
            question(9, &Question::GiveAdvisory(who, vec![advisory])),
            question(9, &Question::Groups),
            question(9, &Question::Elect("g".to_owned(), None)),
            encode(9, &Opening::Enter { writer: 6 }),
            encode(9, &Opening::Read(participants())),
            encode(9, &Said::Wants(Resource::Table(table), Mode::Exclusive)),
            encode(9, &Said::Keeps(Resource::Serving, Some(Mode::Shared), 8)),
            encode(9, &Said::Alive(8)),
            encode(9, &Said::Knows(8)),
            encode(9, &Said::Leaves),
            encode(9, &Heard::Admitted(who)),
            encode(9, &Heard::View(8, vec![who])),
            encode(9, &Heard::Lock(Told::Granted(Resource::Catalog, Mode::Exclusive, 8))),
            encode(9, &Heard::Lock(Told::Recalled(Resource::Catalog, None))),
            encode(9, &Heard::Lease(8, of_late)),
            encode(9, &Turn::Open),
            encode(9, &Turn::Use),
            question(9, &Question::Loads(Some(vec![table]))),
            question(9, &Question::ResetLoads),
        ];
        let hex = |message: Bytes| message.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let said = said.into_iter().map(|message| message.map(hex)).collect::<Result<Vec<_>>>()?;
        assert_eq!(said.join("\n"), include_str!("wire.hex").trim_end());
        Ok(())
    }
}
