//! The data model of leaderless tables: the write history of a row ([`Version`]), the value that readers see, and the
//! messages that replicas exchange.
//!
//! Invariant: [`Version::join`] is commutative, associative and idempotent, and the visible row depends only on the
//! version. Replicas that have joined the same writes therefore return the same row, regardless of order and
//! repetition.

mod clock;
mod json;
mod replica;
mod resolution;
#[cfg(test)]
mod tests;
mod undo;
mod version;

pub use clock::{Clock, Dot};
pub use replica::{
    GcBounds, ReplicaProgress, ReplicaRole, RequestRecord, SchemaFingerprint, TransferChunk, TransferHeader,
    TransferItem, TransferItemKind, TransferRequest,
};
pub use resolution::{DiscardedWrite, Operation};
pub use version::{Increment, MAX_SET_BYTES, Rules, Version, Writer};

/// The constraint name reported when a write repeats a request that was already executed.
pub const REQUEST_CONSTRAINT: &str = "atoll_request_id";
