//! The messages with which a driver copies the keys of one embedded member, the *donor*, to a blank one.
//!
//! Release 0.5.0 lacks them, and uses [`PhysicalRequest::Copy`](super::PhysicalRequest::Copy) instead.

use super::batch::Blob;
use atoll_model::FragmentId;
use serde::{Deserialize, Serialize};

/// A fragment as a donor has it when a copy begins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FragmentOutline {
    /// The fragment.
    pub id: FragmentId,
    /// Its opaque definition.
    pub definition: String,
    /// The approximate number of its rows.
    pub rows: u64,
    /// Their approximate size.
    pub bytes: u64,
}

/// The keys that remain to be copied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRange {
    /// The fragments, in ascending order.
    pub fragments: Vec<FragmentId>,
    /// The keys before this one have been copied. It is empty at first.
    pub next_key: Blob,
}

/// The first keys of a [`CopyRange`], from one snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CopiedPiece {
    /// The keys and their values.
    pub piece: Blob,
    /// The last batch that the donor had applied in the snapshot.
    pub applied: u64,
    /// The keys that follow, if any.
    pub rest: Option<CopyRange>,
}
