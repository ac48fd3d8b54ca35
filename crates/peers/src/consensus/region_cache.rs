//! The decoded regions of the nodes, which statements read too often to decode them each time.

use atoll_model::Regions;
use std::sync::Arc;

/// The decoded value, which is valid until another entry is applied.
#[derive(Default)]
pub(super) struct RegionCache {
    pub(super) applied_index: u64,
    /// The stored value and the index of the membership from which `regions` was derived.
    pub(super) source: (Option<Vec<u8>>, u64),
    pub(super) regions: Arc<Regions>,
}
