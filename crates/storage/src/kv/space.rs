//! The key space of one site, and the names under which the store keeps spaces and its own metadata.

use super::damage::Damage;
use super::error::lsm_error;
use atoll_model::Error;
use fjall::Keyspace;
use std::sync::Arc;

/// The metadata key of the clock lease, an upper bound on the timestamps that have been issued.
pub(crate) const CLOCK_KEY: &[u8] = b"clock";

/// The metadata key of the latest epoch. A new epoch begins when the cluster's coordinator changes.
pub(crate) const EPOCH_KEY: &[u8] = b"epoch";

/// The names of the trees with the store's metadata and with the undo log.
pub(super) const METADATA_TREE: &str = "atoll";
pub(super) const UNDO_TREE: &str = "undo";

/// The start of the name of a site's tree.
pub(super) const SITE_PREFIX: &str = "site:";

/// One embedded site's key space.
pub struct Space {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) keyspace: Keyspace,
    pub(crate) damage: Arc<Damage>,
}

impl Space {
    /// Returns the space's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Converts the error of a read, and records any damage that it shows.
    pub(crate) fn read_error(&self, error: &fjall::Error) -> Error {
        self.damage.report(lsm_error("reading", self.keyspace.path(), error))
    }
}

impl std::fmt::Debug for Space {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Space({})", self.name)
    }
}

/// Returns the name of a site's LSM keyspace.
pub(crate) fn keyspace_name(space: &str) -> String {
    format!("{SITE_PREFIX}{space}")
}

/// Returns the key prefix of a site's fragment size records.
pub(crate) fn size_prefix(name: &str) -> Vec<u8> {
    [b"size:", name.as_bytes(), b"\0"].concat()
}
