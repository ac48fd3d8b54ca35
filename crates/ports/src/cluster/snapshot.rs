//! The snapshots that a transaction can use instead of taking its own, and their description for clients.
//!
//! Invariant: an identifier contains no timestamp, so a client cannot name a snapshot that was never taken.

use atoll_model::{Error, ErrorKind, Result};
use std::any::Any;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// A snapshot in terms of transaction IDs. It sees the commit of every ID below `end` that is not in `hidden`.
#[derive(Debug)]
pub struct SnapshotIds {
    /// The lowest ID from which on all are hidden.
    pub end: u64,
    /// The lower IDs that were running at the time of the snapshot, or began after it, in order.
    pub hidden: Vec<u64>,
}

/// A statement's snapshot, which only its transaction can interpret. Its rows are kept for as long as it exists.
pub struct SavedSnapshot(pub Arc<dyn Any + Send + Sync>);

/// The source of a transaction's snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotAt {
    /// A past time, in microseconds since the Unix epoch.
    Time(i64),
    /// The snapshot of another open transaction.
    Exported(SnapshotId),
}

/// The identifier of an exported snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotId {
    /// The incarnation number of the exporting node.
    pub incarnation: u32,
    /// The exporting transaction's ID on that node.
    pub transaction: u64,
    /// The position among the transaction's exports, starting at 1.
    pub number: u32,
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08X}-{:08X}-{}", self.incarnation, self.transaction, self.number)
    }
}

impl FromStr for SnapshotId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (incarnation, rest) = text.split_once('-')?;
            let (transaction, number) = rest.split_once('-')?;
            Some(SnapshotId {
                incarnation: u32::from_str_radix(incarnation, 16).ok()?,
                transaction: u64::from_str_radix(transaction, 16).ok()?,
                number: number.parse().ok()?,
            })
        };
        parse().ok_or_else(|| {
            Error::new(ErrorKind::InvalidParameterValue, format!("invalid snapshot identifier: \"{text}\""))
        })
    }
}
