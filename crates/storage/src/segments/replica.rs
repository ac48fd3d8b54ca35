//! Identifies the rows of one fragment on one site.

use crate::kv::{KeySpan, Space};
use crate::rows::{TableCodec, key_prefix};
use std::sync::Arc;

/// The index of a space and the ID of a fragment.
pub(super) type ReplicaKey = (u32, u32);

/// A fragment's replica, with the table definition through which it is read.
#[derive(Clone, Copy)]
pub struct ReplicaRef<'a> {
    /// The table's codec.
    pub codec: &'a Arc<TableCodec>,
    /// The site's key space.
    pub space: &'a Arc<Space>,
    /// The fragment's ID.
    pub fragment: u32,
}

/// The owned form of [`ReplicaRef`].
#[derive(Clone)]
pub(super) struct Replica {
    pub(super) codec: Arc<TableCodec>,
    pub(super) space: Arc<Space>,
    pub(super) fragment: u32,
}

impl From<ReplicaRef<'_>> for Replica {
    fn from(replica: ReplicaRef<'_>) -> Replica {
        Replica { codec: replica.codec.clone(), space: replica.space.clone(), fragment: replica.fragment }
    }
}

impl Replica {
    pub(super) fn key(&self) -> ReplicaKey {
        (self.space.index, self.fragment)
    }

    /// Returns the span that contains the keys of all rows.
    pub(super) fn span(&self) -> KeySpan {
        KeySpan { lower: key_prefix(self.fragment, 0).into(), upper: key_prefix(self.fragment, 1).into() }
    }

    /// Returns the positions of all columns.
    pub(super) fn all_columns(&self) -> Vec<usize> {
        (0..self.codec.table().columns.len()).collect()
    }
}
