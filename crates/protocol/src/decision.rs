//! The commit decision record.

use crate::gid::TransactionId;
use atoll_model::{ParticipantId, Timestamp};
use serde::{Deserialize, Serialize};

/// The record that a transaction commits, with the locations of its prepared branches. Aborts are not recorded: a
/// transaction is aborted if it has no record and can no longer get one (presumed abort).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Decision {
    /// The transaction.
    pub transaction: TransactionId,
    /// Participants with a prepared branch. All of these must commit before the record is deleted.
    pub prepared: Vec<ParticipantId>,
    /// The participant that stores this record in its ledger (a table of decisions). `None` if the record is in the
    /// coordinator's log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ledger: Option<ParticipantId>,
    /// The cluster-wide commit timestamp, set by the component that records the decision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timestamp: Option<Timestamp>,
}
