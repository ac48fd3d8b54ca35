//! The file that says which node of which cluster a data directory belongs to. It is outside the store, so that a node
//! can find its cluster when the store is unreadable or gone.
//!
//! Invariant: a damaged file reads as missing.

use crate::marks::FormerCluster;
use crate::wire;
use atoll_model::{NodeId, Result};
use serde::{Deserialize, Serialize};

/// A node and its cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// The node.
    pub node: NodeId,
    /// The cluster, with the members that the node last knew.
    pub cluster: FormerCluster,
}

impl NodeIdentity {
    /// Returns the contents of the file: a CRC-32, followed by the value.
    ///
    /// # Errors
    /// `Internal`.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let body = wire::encode(self)?;
        Ok([&crc32fast::hash(&body).to_le_bytes(), &body[..]].concat())
    }

    /// Reads the contents of the file.
    pub fn decode(bytes: &[u8]) -> Option<NodeIdentity> {
        let (checksum, body) = bytes.split_first_chunk::<4>()?;
        wire::decode(body).ok().filter(|_| u32::from_le_bytes(*checksum) == crc32fast::hash(body))
    }
}
