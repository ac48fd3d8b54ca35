//! The key space of one site, and the names under which the store keeps spaces and its own metadata.

use fjall::Keyspace;

/// The metadata key of the clock lease, an upper bound on the timestamps that have been issued.
pub(crate) const CLOCK_KEY: &[u8] = b"clock";

/// The metadata key of the latest epoch. A new epoch begins when the cluster's coordinator changes.
pub(crate) const EPOCH_KEY: &[u8] = b"epoch";

/// One embedded site's key space.
pub struct Space {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) keyspace: Keyspace,
}

impl Space {
    /// Returns the space's name.
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl std::fmt::Debug for Space {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Space({})", self.name)
    }
}

/// Returns the name of a site's LSM keyspace.
pub(crate) fn keyspace_name(space: &str) -> String {
    format!("site:{space}")
}

/// Returns the key prefix of a site's fragment size records.
pub(crate) fn size_prefix(name: &str) -> Vec<u8> {
    [b"size:", name.as_bytes(), b"\0"].concat()
}
