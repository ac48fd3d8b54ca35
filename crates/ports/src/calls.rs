//! Shipped calls: a statement runs whole on the host of the replica group that has its tables. It runs there in a
//! *guest* transaction, which borrows the caller's branch and table locks. If the statement is the caller's whole
//! transaction, the host can also [commit](CallCommit) it.
//!
//! Invariant: a call that the host declines leaves no write or lock behind, so the caller can run it itself.

use crate::branch_options::BranchOptions;
use crate::codec::ParameterType;
use crate::connection::Addresses;
use crate::counters::SubjectCounts;
use crate::group::Blob;
use crate::mailbox::Notification;
use atoll_model::{CatalogVersion, CompleteError, DatabaseId, FragmentId, RelationId, Row, SiteId, SqlType, Value};
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// A request to run a statement.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShippedCall {
    /// The session's part.
    pub statement: CallStatement,
    /// The transaction's part.
    pub scope: CallScope,
}

/// A client's statement, with the state of its session.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CallStatement {
    /// A query, a change, EXPLAIN ANALYZE of either, CALL or DO.
    pub sql: String,
    /// The parameter types with which the statement was bound.
    pub declared_types: Vec<Option<ParameterType>>,
    /// The parameters.
    pub values: Vec<Value>,
    /// The types of `values`.
    pub types: Vec<SqlType>,
    /// The session's settings and roles.
    pub settings: CallSettings,
    /// The session's process ID.
    pub process_id: i32,
    /// The addresses of the session's connection.
    pub addresses: Option<Addresses>,
    /// The start of the transaction, in microseconds since the Unix epoch.
    pub transaction_start: i64,
    /// The start of the statement, in the same unit.
    pub statement_start: i64,
    /// The values of `currval` and `lastval`.
    pub sequences: SequenceValues,
}

/// The settings of a session.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CallSettings {
    /// The session's database.
    pub database: DatabaseId,
    /// The names and values of the settings that differ from the built-in defaults.
    pub values: Vec<(String, String)>,
    /// True if the session acts as an object's owner.
    pub has_fixed_role: bool,
}

/// The last values that a session obtained from sequences.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SequenceValues {
    /// The last value of each sequence.
    pub by_sequence: BTreeMap<RelationId, i64>,
    /// The sequence that was advanced last.
    pub last: Option<RelationId>,
}

/// Allocations from sequences, oldest first: the sequence, the number of values and the first of them.
pub type SequenceDraws = VecDeque<(RelationId, u32, i64)>;

/// What the caller's transaction lends to its guest.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CallScope {
    /// The replica group.
    pub site: SiteId,
    /// The transaction's ID.
    pub transaction: u64,
    /// The transaction's options.
    pub options: BranchOptions,
    /// The catalog with which the statement must begin.
    pub catalog: CatalogVersion,
    /// The tables and sequences that the transaction has locked for writing. Empty for a statement that only reads.
    pub locked: Vec<RelationId>,
    /// The change log for which the transaction captures its changes.
    pub log: Option<RelationId>,
    /// The transaction's `xmin`, if a locked table stores one. It ends the message, where release 0.5.0 ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "trailing")]
    pub row_version: Option<u32>,
}

/// Reads a field that is absent if the message has ended.
fn trailing<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

impl CallScope {
    /// Returns false if the guest can neither write nor lock rows, because both need a table lock.
    pub fn may_write(&self) -> bool {
        !self.locked.is_empty()
    }
}

/// The terms on which a host commits a call without a further request.
///
/// The caller cannot cancel the statement until it knows whether the host will commit. The host therefore leaves the
/// commit to the caller if the call waits for a lock, or exceeds the time limit.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CallCommit {
    /// The time within which the call must succeed.
    pub time_limit: Duration,
    /// True if the statement is unlikely to delay the other tasks of its thread.
    pub is_short: bool,
}

/// The response to a [`ShippedCall`].
#[derive(Debug, Serialize, Deserialize)]
pub enum CallOutcome {
    /// The caller must run the statement itself. It reuses these values, so that its sequences have no gap.
    Declined(SequenceDraws),
    /// The statement has succeeded or failed.
    Answered(Box<CallAnswer>, CallEffects),
}

impl CallOutcome {
    /// Returns true if the statement has succeeded, and the caller has nothing to add to the commit. Notifications
    /// must take their place in the order of the caller's node while the transaction still holds its locks.
    pub fn is_ready_to_commit(&self) -> bool {
        let CallOutcome::Answered(answer, effects) = self else { return false };
        answer.result.is_ok() && effects.logged.is_empty() && effects.notifications.is_empty()
    }
}

impl Default for CallOutcome {
    fn default() -> Self {
        CallOutcome::Declined(SequenceDraws::new())
    }
}

/// What the caller's session takes over.
#[derive(Debug, Serialize, Deserialize)]
pub struct CallAnswer {
    /// The result for the client.
    pub result: Result<CallOutput, CompleteError>,
    /// The messages that routines have raised.
    pub notices: Vec<CallNotice>,
    /// The new values of `currval` and `lastval`.
    pub sequences: SequenceValues,
}

/// The result of a statement that has succeeded.
#[derive(Debug, Serialize, Deserialize)]
pub enum CallOutput {
    /// The returned rows.
    Rows(Vec<Row>),
    /// The number of affected rows, if the statement reports one.
    Done(Option<u64>),
}

impl CallOutput {
    /// Returns the number of rows that the statement has returned or affected.
    pub fn row_count(&self) -> u64 {
        match self {
            CallOutput::Rows(rows) => rows.len() as u64,
            CallOutput::Done(count) => count.unwrap_or(0),
        }
    }
}

/// The serialized form of a [`Notice`](crate::session::Notice).
#[derive(Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of a notice")]
pub struct CallNotice {
    pub severity: String,
    pub sqlstate: String,
    pub message: String,
    pub hint: Option<String>,
    pub detail: Option<String>,
}

/// What the caller's transaction takes over.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct CallEffects {
    /// The locks in [`CallScope::locked`] that the statement has needed.
    pub locked: Vec<RelationId>,
    /// The fragments that the statement has used, with true for a write.
    pub accesses: Vec<(FragmentId, bool)>,
    /// The entries for the change log.
    pub logged: Vec<Blob>,
    /// The statement's events, for the statistics views.
    pub counts: SubjectCounts,
    /// What the statement has sent with NOTIFY. Release 0.5.0 neither sends nor reads the fields from here on.
    #[serde(deserialize_with = "trailing")]
    pub notifications: Vec<Arc<Notification>>,
    /// The tables and views that the statement has locked for reading, or `None` if the host does not report them.
    #[serde(deserialize_with = "trailing")]
    pub read: Option<Vec<RelationId>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_version_follows_the_released_fields() -> Result<(), Box<dyn std::error::Error>> {
        let old = CallScope {
            site: SiteId(1),
            transaction: 2,
            options: BranchOptions::default(),
            catalog: CatalogVersion(3),
            locked: vec![RelationId(4)],
            log: None,
            row_version: None,
        };
        let new = CallScope { row_version: Some(100_000_007), ..old.clone() };
        let old_bytes = postcard::to_vec(&old)?;
        let new_bytes = postcard::to_vec(&new)?;
        assert!(new_bytes.starts_with(&old_bytes));
        assert_eq!(postcard::from_bytes::<CallScope>(&old_bytes)?.row_version, None);
        assert_eq!(postcard::from_bytes::<CallScope>(&new_bytes)?.row_version, new.row_version);
        Ok(())
    }

    #[test]
    fn effects_may_end_after_the_released_fields() -> Result<(), Box<dyn std::error::Error>> {
        let CallEffects { accesses, logged, counts, .. } = CallEffects::default();
        let old_bytes = postcard::to_vec(&(vec![RelationId(4)], accesses, logged, counts))?;
        let effects = postcard::from_bytes::<CallEffects>(&old_bytes)?;
        assert_eq!(effects.locked, [RelationId(4)]);
        assert!(effects.notifications.is_empty());
        assert_eq!(effects.read, None);
        assert!(postcard::to_vec(&effects)?.starts_with(&old_bytes));
        Ok(())
    }
}
