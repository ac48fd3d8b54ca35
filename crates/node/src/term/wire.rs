//! Messages between the nodes of a term.
//!
//! Every message starts with a version and the term's epoch. The rest is encoded with `postcard`, so the order of enum
//! variants is part of the format.
//!
//! Two releases must interoperate during a rolling upgrade, so existing messages never change. New variants are
//! appended, and [`NodeRequest::since`] gives the version that introduced each. A message carries the oldest version
//! that understands it, so an older node rejects only the requests that it does not support, and the sender proceeds
//! without them.
//!
//! Invariant: a message sent in one term is never accepted in another.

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

/// The newest version of this format.
const VERSION: u8 = 7;
const FIRST: u8 = 1;

/// The object of a cluster-wide lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) enum Resource {
    /// The catalog. The lock's attached value is the next free object ID.
    Catalog,
    /// The set of serving replicas, locked exclusively while it changes.
    Serving,
    /// A table: shared while a node's transactions write to it, exclusive while one changes its definition.
    Table(RelationId),
}

/// The first message of a stream.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Opening {
    /// Requests admission to the term, with the node's writer ID for the replicated metadata. The node then sends
    /// [`MemberMessage`]s and receives [`LeaderMessage`]s.
    Enter { writer: u64 },
    /// Registers a read on these participants. The reader receives [`ReadInstruction`]s, and responds to each
    /// [`ReadInstruction::Open`] with `()` once it has taken its snapshots.
    Read(Vec<ParticipantId>),
}

/// A message from a member to the coordinator.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Said {
    /// Requests a lock.
    Wants(Resource, Mode),
    /// Releases or downgrades a lock, with the mode that remains and the attached value.
    Keeps(Resource, Option<Mode>, u64),
    /// A heartbeat. Its timestamp is echoed in [`LeaderMessage::Lease`].
    Alive(u64),
    /// Acknowledges this version of the view.
    Knows(u64),
    /// The member has finished all its work and is leaving.
    Leaves,
}

/// A message from the coordinator to a member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Heard {
    /// The member is admitted with this incarnation.
    Admitted(Incarnation),
    /// The version and the members of the view.
    View(u64, Vec<Incarnation>),
    /// A lock grant or recall.
    Lock(Told<Resource>),
    /// Grants a lease of this duration, starting at the timestamp of a [`MemberMessage::Heartbeat`].
    Lease(u64, Duration),
}

/// An instruction from a node to a read across participants.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Turn {
    /// Take the snapshots.
    Open,
    /// Use the snapshots. No commit of this node was partially applied in the meantime.
    Use,
    /// Consistent snapshots cannot be taken.
    Fail(Error),
}

/// A request to another node. Each variant documents its response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Question {
    /// Announces a committed catalog and the replicas that it dropped. Response: `()`, once the catalog is current.
    Catalog { stored: Vec<u8>, dropped: Vec<Purge> },
    /// Announces that these replicas were purged. Response: `()`.
    Purged(Vec<Purge>),
    /// Announces acknowledged commits that these participants have not applied yet. Response: `()`.
    Overdue(Vec<ParticipantId>),
    /// Checks that none of the node's commits spanning `new` and one of `others` was partially applied within
    /// `max_age`. Response: `bool`.
    Fits { others: Vec<ParticipantId>, new: ParticipantId, of_late: Duration },
    /// Requests the oldest catalog version that a transaction still uses. Response: `CatalogVersion`.
    InUse,
    /// Reports that a site is down, so that its replicas are marked stale. Response: `()`.
    SetAside(SiteId),
    /// Requests the error that stopped a replica's backfill. Response: `Option<Error>`.
    HeldUp(FragmentId, SiteId),
    /// Lists the moves. Response: `Vec<MoveInfo>`.
    Moves,
    /// Runs a [`RebalanceOrder`](atoll_ports::cluster::RebalanceOrder). Response: `()`.
    Rebalance { leaving: Option<NodeId>, remove: bool, wait: bool },
    /// Lists the node's open transactions. Response: `Vec<TransactionInfo>`.
    Transactions,
    /// Lists the node's recently finished transactions. Response: `Vec<EndedTransaction>`.
    Ended,
    /// Lists the lock waits of the node's transactions. Response: `Vec<TxnWaits>`.
    Waits,
    /// Manually resolves a transaction. Response: `u64`, the number of branches resolved.
    Resolve(String, bool),
    /// Allocates this many values of a sequence. Response: `i64`, the first value.
    Next(RelationId, u32),
    /// Sets a sequence's position. Response: `()`.
    Set(RelationId, i64, bool),
    /// Requests a sequence's position. Response: `(i64, bool)`.
    Position(RelationId),
    /// Checks that none of the node's commits spanning two of `participants` was partially applied within `max_age`.
    /// Response: `bool`.
    FitTogether { participants: Vec<ParticipantId>, of_late: Duration },
    /// Lists the cluster-wide locks that the node's transactions hold and wait for. Response: `Vec<TxnClusterLocks>`.
    Shares,
    /// Lists the commit timestamps of the transactions in [`NodeRequest::EndedTransactions`], by name. Response:
    /// `Vec<(String, Timestamp)>`.
    Stamps,
    /// Tries to acquire an advisory lock for a session of this incarnation. Response: `bool`.
    TakeAdvisory(Incarnation, AdvisoryLock),
    /// Releases advisory locks of this incarnation. Response: `()`.
    GiveAdvisory(Incarnation, Vec<AdvisoryLock>),
    /// Lists the replica groups that the node drives. Response: `Vec<GroupInfo>`.
    Groups,
    /// Elects a group's leader, optionally with a policy. Response: `GroupElection`.
    Elect(String, Option<String>),
    /// Requests the node's fragment loads: with key samples for the given tables, or without for all tables. Response:
    /// `Vec<LoadReading>`.
    Loads(Option<Vec<RelationId>>),
    /// Resets the load counters. Response: `()`.
    ResetLoads,
    /// Runs a repair. Response: `Vec<String>`, which describes the results.
    Repair(Repair),
}

impl Question {
    /// Returns the format version that introduced this request.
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

/// Encodes a request for a term.
pub(crate) fn question(epoch: u64, question: &Question) -> Result<Bytes> {
    write(question.since(), epoch, question)
}

/// Encodes any other message for a term.
pub(crate) fn encode(epoch: u64, message: &impl Serialize) -> Result<Bytes> {
    write(FIRST, epoch, message)
}

fn write(version: u8, epoch: u64, message: &impl Serialize) -> Result<Bytes> {
    let bytes = postcard::to_extend(&(epoch, message), vec![version]);
    Ok(bytes.map_err(|error| Error::internal(format!("could not encode message: {error}")))?.into())
}

/// Decodes a message of the term `epoch`.
///
/// # Errors
/// - `CoordinatorChanged` if the message belongs to another term.
/// - `NotSupported` if it requires a later version.
/// - `ProtocolViolation` if it is malformed.
pub(crate) fn decode<T: DeserializeOwned>(epoch: u64, message: &[u8]) -> Result<T> {
    let malformed = |error| Error::new(ErrorKind::ProtocolViolation, format!("malformed message: {error}"));
    match message.split_first() {
        Some((FIRST..=VERSION, rest)) => {
            let (theirs, rest) = postcard::take_from_bytes::<u64>(rest).map_err(malformed)?;
            if theirs != epoch {
                return Err(super::over());
            }
            postcard::from_bytes(rest).map_err(malformed)
        }
        _ => {
            Err(Error::unsupported("message from a node of a later version is not supported")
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

    /// Checks a sample of each message against its released encoding. Add lines but never change them, because nodes
    /// that are not upgraded yet must decode them.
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
