//! Names of distributed transactions and their branches, as used for prepared transactions at the sites.
//!
//! A transaction is named `atoll_<cluster>_<node>-<incarnation>_<sequence>`. The parts are the cluster ID in 16
//! hexadecimal digits, the coordinating node and its incarnation number, and a counter that restarts with each
//! incarnation. Names are unique, provided that the incarnation number is durable before it is used.
//!
//! A branch name ([`Gid`]) appends `_<participant>`, because the databases of one PostgreSQL server share a namespace
//! for prepared transactions. If a participant stores the decision instead of the coordinator's log, `_<ledger>` is
//! appended too, so that recovery can find the decision from the name.
//!
//! Invariants:
//! - [`FromStr`] accepts exactly what [`Display`](fmt::Display) writes. A transaction prepared by another program or
//!   cluster is never mistaken for one of this cluster. Tests: `names_round_trip`, `rejects_foreign_names`.
//! - A full name fits PostgreSQL's limit (199 bytes), and its `gtrid` and `bqual` parts fit XA's (64 bytes each).
//!   Test: `names_fit_postgres_and_xa_limits`.

use atoll_model::{ClusterId, CommitId, NodeId, ParticipantId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;

const PREFIX: &str = "atoll";

/// One start of a node, identified by the node ID and an incarnation number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Incarnation {
    /// The node.
    pub node: NodeId,
    /// The incarnation number, which increases with each start. It is durable before it is used.
    #[serde(rename = "epoch")]
    pub number: u32,
}

/// The ID of a transaction that spans several participants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TransactionId {
    /// The cluster that runs the transaction.
    pub cluster: ClusterId,
    /// The node incarnation that coordinates the transaction.
    pub coordinator: Incarnation,
    /// The sequence number within the coordinator's incarnation.
    pub sequence: u64,
}

impl TransactionId {
    /// Returns the transaction of a commit in `cluster`.
    pub fn of(cluster: ClusterId, id: CommitId) -> TransactionId {
        let CommitId { coordinator: (node, number), sequence } = id;
        TransactionId { cluster, coordinator: Incarnation { node, number }, sequence }
    }

    /// Returns the ID without the cluster.
    pub fn commit_id(self) -> CommitId {
        CommitId { coordinator: (self.coordinator.node, self.coordinator.number), sequence: self.sequence }
    }

    /// Returns the name of the transaction's branch at `participant`. `ledger` is the participant that stores the
    /// decision, if it is not in the coordinator's log.
    pub fn branch(self, participant: ParticipantId, ledger: Option<ParticipantId>) -> Gid {
        Gid { transaction: self, participant, ledger }
    }
}

/// The name of a branch ("global transaction id").
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Gid {
    /// The transaction.
    pub transaction: TransactionId,
    /// The participant that runs the branch.
    pub participant: ParticipantId,
    /// The participant that stores the decision, if it is not in the coordinator's log.
    pub ledger: Option<ParticipantId>,
}

impl Gid {
    /// The ledger in the names of a [parallel commit](crate::parallel), which stores no decision. It is no group's ID.
    pub const PARALLEL: Option<ParticipantId> = Some(ParticipantId(0));

    /// Returns true if the branch belongs to a parallel commit.
    pub fn is_parallel(&self) -> bool {
        self.ledger == Gid::PARALLEL
    }

    /// Returns the XA branch qualifier (`bqual`). The `gtrid` is the transaction name.
    pub fn qualifier(&self) -> String {
        match self.ledger {
            None => self.participant.to_string(),
            Some(ledger) => format!("{}_{ledger}", self.participant),
        }
    }
}

/// The error for a transaction name that Atoll did not generate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not an Atoll transaction name")]
pub struct ForeignName;

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.node, self.number)
    }
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}_{:016x}_{}_{}", self.cluster.0, self.coordinator, self.sequence)
    }
}

impl fmt::Display for Gid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}", self.transaction, self.qualifier())
    }
}

impl FromStr for TransactionId {
    type Err = ForeignName;

    fn from_str(text: &str) -> Result<Self, ForeignName> {
        let mut parts = text.split('_');
        let id = Self::parse_parts(&mut parts)?;
        require_canonical(id, parts.next().is_none(), text)
    }
}

impl FromStr for Gid {
    type Err = ForeignName;

    fn from_str(text: &str) -> Result<Self, ForeignName> {
        let mut parts = text.split('_');
        let transaction = TransactionId::parse_parts(&mut parts)?;
        let participant = ParticipantId(parse_number(parts.next())?);
        let ledger = match parts.next() {
            None => None,
            ledger_part => Some(ParticipantId(parse_number(ledger_part)?)),
        };
        require_canonical(Gid { transaction, participant, ledger }, parts.next().is_none(), text)
    }
}

impl TransactionId {
    fn parse_parts<'a>(parts: &mut impl Iterator<Item = &'a str>) -> Result<Self, ForeignName> {
        if parts.next() != Some(PREFIX) {
            return Err(ForeignName);
        }
        let cluster = u64::from_str_radix(parts.next().ok_or(ForeignName)?, 16).map_err(|_| ForeignName)?;
        let (node, incarnation) = parts.next().and_then(|part| part.split_once('-')).ok_or(ForeignName)?;
        let coordinator =
            Incarnation { node: NodeId(parse_number(Some(node))?), number: parse_number(Some(incarnation))? };
        Ok(TransactionId { cluster: ClusterId(cluster), coordinator, sequence: parse_number(parts.next())? })
    }
}

fn parse_number<T: FromStr>(part: Option<&str>) -> Result<T, ForeignName> {
    part.ok_or(ForeignName)?.parse().map_err(|_| ForeignName)
}

/// Accepts only the canonical spelling of a name. Variants such as `+1`, `01` or uppercase digits are foreign.
fn require_canonical<T: fmt::Display>(value: T, at_end: bool, text: &str) -> Result<T, ForeignName> {
    if at_end && value.to_string() == text { Ok(value) } else { Err(ForeignName) }
}

// Decision records store the ID as text.
impl Serialize for TransactionId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for TransactionId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = std::borrow::Cow::<'de, str>::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGEST: TransactionId = TransactionId {
        cluster: ClusterId(u64::MAX),
        coordinator: Incarnation { node: NodeId(u16::MAX), number: u32::MAX },
        sequence: u64::MAX,
    };

    fn transaction() -> TransactionId {
        let coordinator = Incarnation { node: NodeId(3), number: 17 };
        TransactionId { cluster: ClusterId(0xc0ffee), coordinator, sequence: 42 }
    }

    #[test]
    fn names_round_trip() -> Result<(), ForeignName> {
        let gid = transaction().branch(ParticipantId(2), None);
        assert_eq!(gid.to_string(), "atoll_0000000000c0ffee_3-17_42_2");
        assert_eq!(transaction().to_string(), "atoll_0000000000c0ffee_3-17_42");
        let with_ledger = transaction().branch(ParticipantId(2), Some(ParticipantId(5)));
        assert_eq!(with_ledger.to_string(), "atoll_0000000000c0ffee_3-17_42_2_5");
        for gid in [gid, with_ledger, LARGEST.branch(ParticipantId(u32::MAX), Some(ParticipantId(u32::MAX)))] {
            assert_eq!(gid.to_string().parse(), Ok(gid));
        }
        assert_eq!(transaction().to_string().parse(), Ok(transaction()));
        Ok(())
    }

    #[test]
    fn names_fit_postgres_and_xa_limits() {
        let gid = LARGEST.branch(ParticipantId(u32::MAX), Some(ParticipantId(u32::MAX)));
        assert!(gid.to_string().len() <= 199, "PostgreSQL's GIDSIZE is 200, including the terminating zero");
        assert!(gid.transaction.to_string().len() <= 64, "MAXGTRIDSIZE of XA");
        assert!(gid.qualifier().len() <= 64, "MAXBQUALSIZE of XA");
    }

    #[test]
    fn rejects_foreign_names() {
        let foreign = [
            "",
            "atoll",
            "atoll_",
            "prepared by hand",
            "atoll_0000000000c0ffee_3-17_42",
            "atoll_0000000000c0ffee_3-17_42_",
            "atoll_0000000000c0ffee_3-17_42_2_",
            "atoll_0000000000c0ffee_3-17_42_2_5_1",
            "atoll_0000000000c0ffee_3-17_42_2 ",
            " atoll_0000000000c0ffee_3-17_42_2",
            "Atoll_0000000000c0ffee_3-17_42_2",
            "atoll_0000000000C0FFEE_3-17_42_2",
            "atoll_c0ffee_3-17_42_2",
            "atoll_+000000000c0ffee_3-17_42_2",
            "atoll_0000000000c0ffee_3_42_2",
            "atoll_0000000000c0ffee_3-17-1_42_2",
            "atoll_0000000000c0ffee_03-17_42_2",
            "atoll_0000000000c0ffee_3-+17_42_2",
            "atoll_0000000000c0ffee_3-17_042_2",
            "atoll_0000000000c0ffee_65536-17_42_2",
            "atoll_0000000000c0ffee_3-17_18446744073709551616_2",
            "atoll_0000000000c0ffee_3-17_42_4294967296",
            "atoll_0000000000c0ffee_3-17_42_-1",
        ];
        for name in foreign {
            assert_eq!(name.parse::<Gid>(), Err(ForeignName), "{name:?}");
        }
        assert_eq!("atoll_0000000000c0ffee_3-17_42_2".parse::<TransactionId>(), Err(ForeignName));
    }

    #[test]
    fn serializes_transaction_id_as_text() -> serde_json::Result<()> {
        let json = serde_json::to_string(&transaction())?;
        assert_eq!(json, "\"atoll_0000000000c0ffee_3-17_42\"");
        assert_eq!(serde_json::from_str::<TransactionId>(&json)?, transaction());
        assert!(serde_json::from_str::<TransactionId>("\"atoll_1\"").is_err());
        Ok(())
    }
}
