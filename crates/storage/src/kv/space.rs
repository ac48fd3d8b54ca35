//! The key space of one site, and the names under which the store keeps spaces and its own metadata.

use super::damage::Damage;
use super::debt::DebtAccount;
use super::error::lsm_error;
use super::gaps::Gaps;
use atoll_model::Error;
use fjall::Keyspace;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The metadata key of the clock lease, an upper bound on the timestamps that have been issued.
pub(crate) const CLOCK_KEY: &[u8] = b"clock";

/// The metadata key of the latest epoch. A new epoch begins when the cluster's coordinator changes.
pub(crate) const EPOCH_KEY: &[u8] = b"epoch";

/// The names of the trees with the store's metadata, with the prepare records and with the undo log.
pub(super) const METADATA_TREE: &str = "atoll";
pub(super) const RECORDS_TREE: &str = "prepared";
pub(super) const UNDO_TREE: &str = "undo";

/// The start of the name of a site's tree.
pub(super) const SITE_PREFIX: &str = "site:";

/// One embedded site's key space.
pub struct Space {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) keyspace: Keyspace,
    pub(crate) damage: Arc<Damage>,
    pub(super) gaps: Gaps,
    pub(super) skips: SkipCounts,
    /// The number of tombstones that the last [cleanup](super::cleanup) could not drop.
    pub(super) kept_tombstones: AtomicU64,
    /// The number of tombstones with which a search for dense ranges was last in vain.
    pub(super) searched_tombstones: AtomicU64,
    pub(super) debt: DebtAccount,
    /// That of the undo log, which all spaces share.
    pub(super) undo_debt: Arc<DebtAccount>,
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

/// Counts the tombstones and other versions that the scans of a space have passed.
#[derive(Default)]
pub(super) struct SkipCounts {
    #[cfg(test)]
    total: AtomicU64,
    /// Those since the last [cleanup](super::cleanup) that have made their scans much slower.
    excess: AtomicU64,
}

impl SkipCounts {
    pub(super) fn add(&self, skipped: u64, excess: u64) {
        metrics::counter!("atoll_storage_skipped_entries_total").increment(skipped);
        #[cfg(test)]
        self.total.fetch_add(skipped, Ordering::Relaxed);
        self.excess.fetch_add(excess, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub(super) fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    pub(super) fn excess(&self) -> u64 {
        self.excess.load(Ordering::Relaxed)
    }

    pub(super) fn clear_excess(&self) {
        self.excess.store(0, Ordering::Relaxed);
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
