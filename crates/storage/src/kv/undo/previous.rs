//! Reads the previous values of many keys. A large commit often writes adjacent keys, which a scan reads much faster
//! than lookups do.

use crate::kv::cursor;
use crate::kv::snapshots::Published;
use crate::kv::space::Space;
use atoll_model::probes;
use fjall::Slice;
use std::ops::Bound;
use std::sync::Arc;

/// The number of keys whose previous values are first sought with one scan.
const SCAN_KEYS: usize = 128;
/// That scan may pass this many entries, and further ones for each key that it reaches.
const FREE_SCAN_ENTRIES: usize = 16;
const SCAN_ENTRIES_PER_KEY: usize = 4;

/// The size of the values at which a scan ends.
const MAX_SCAN_BYTES: usize = 4 << 20;

/// Returns the number of keys that [`scan_previous`] needs for a scan.
pub(crate) fn scan_keys() -> usize {
    probes::threshold("undo: keys that one scan reads", 2, SCAN_KEYS)
}

/// Returns the stored values of the first of some ascending keys, as far as a short scan gets. The others need lookups.
pub(super) fn scan_previous(space: &Arc<Space>, snapshot: &Arc<Published>, keys: &[&[u8]]) -> Vec<Option<Slice>> {
    let mut values = Vec::new();
    if keys.len() < scan_keys() {
        return values;
    }
    let range = (Bound::Included(Slice::new(keys[0])), Bound::Included(Slice::new(keys[keys.len() - 1])));
    let mut entries = cursor::open(space, snapshot, range, false);
    let mut budget = FREE_SCAN_ENTRIES;
    let mut bytes = 0;
    while budget > 0 && bytes < MAX_SCAN_BYTES {
        budget -= 1;
        let Some(entry) = entries.next() else {
            values.resize(keys.len(), None);
            break;
        };
        // A lookup meets the error again, if it concerns one of the keys.
        let Ok((found, value)) = entry else { break };
        bytes += value.len();
        while let Some(key) = keys.get(values.len()).filter(|key| ***key <= found[..]) {
            budget += SCAN_ENTRIES_PER_KEY;
            values.push((**key == found[..]).then(|| value.clone()));
        }
    }
    values
}
