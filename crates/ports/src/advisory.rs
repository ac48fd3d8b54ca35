//! Advisory locks: locks on integer keys whose meaning is defined by the application.

use serde::{Deserialize, Serialize};

/// The key of an advisory lock. One-part and two-part keys never conflict with each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum AdvisoryKey {
    /// A single 64-bit key.
    One(i64),
    /// A pair of 32-bit keys.
    Two(i32, i32),
}

/// An advisory lock requested by a session. Locks of the same session never conflict.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct AdvisoryLock {
    /// The locked key.
    pub key: AdvisoryKey,
    /// True for a shared lock, false for an exclusive one.
    pub shared: bool,
    /// The session's ID, unique within its node.
    pub session: u64,
    /// A sequence number that distinguishes this lock from the session's earlier locks on the same key.
    pub number: u64,
}
