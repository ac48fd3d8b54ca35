//! Deltas: chunks that are stored as their difference from a whole chunk of an earlier backup, the *base*. A delta is a
//! zstd frame that has the base's payload as its dictionary. Without deltas, a few scattered updates would replace
//! every chunk of a table.
//!
//! Invariants:
//!
//! - A base is never a delta, so a chunk needs at most two objects.
//! - A delta is stored only after it has been decoded again, and has given the original payload.

use crate::envelope::{COMPRESSION_LEVEL, read_payload};
use atoll_model::{Error, Result, probes};
use std::io::{self, Write as _};

/// The oldest catalog format whose readers know deltas. A manifest that lists one has at least this format.
pub(crate) const MANIFEST_FORMAT: u32 = 13;

/// The binary logarithm of the bytes that a base and a payload may have together.
const WINDOW_LOG: u32 = 26;

/// The stored size from which a chunk is worth a second object.
const MIN_BASE_BYTES: u64 = 16 << 10;

/// The least ratio between the sizes of a base and its delta. Deltas grow with each backup, until a whole chunk becomes
/// the new base.
const MIN_RATIO: u64 = 4;

/// How a payload compares with a base.
pub(crate) enum Difference {
    None,
    Small(Vec<u8>),
    Large,
}

/// Returns true if a whole chunk has a suitable size for a base.
pub(crate) fn can_be_base(stored_bytes: u64) -> bool {
    let min_bytes = probes::threshold("backup: least bytes of a base", 16, MIN_BASE_BYTES);
    (min_bytes..1 << WINDOW_LOG).contains(&stored_bytes)
}

/// Compares a payload with that of a base, which takes `stored_bytes` in the repository.
pub(crate) fn compare(base: &[u8], stored_bytes: u64, payload: &[u8]) -> Result<Difference> {
    if payload == base {
        return Ok(Difference::None);
    }
    if base.len() + payload.len() > 1 << WINDOW_LOG {
        return Ok(Difference::Large);
    }
    let delta = encode(base, payload).map_err(|error| Error::internal(format!("could not compress: {error}")))?;
    let min_ratio = probes::threshold("backup: least ratio of a base to its delta", 1, MIN_RATIO);
    if delta.len() as u64 > stored_bytes / min_ratio {
        return Ok(Difference::Large);
    }
    if !apply(base, &delta).is_ok_and(|decoded| decoded == payload) {
        return Err(Error::internal("the delta of a chunk does not restore its rows"));
    }
    Ok(Difference::Small(delta))
}

fn encode(base: &[u8], payload: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = zstd::Encoder::with_ref_prefix(Vec::new(), COMPRESSION_LEVEL, base)?;
    // A match is as far away as the base is long, which is beyond the reach of the ordinary search.
    encoder.window_log(WINDOW_LOG)?;
    encoder.long_distance_matching(true)?;
    // Another base could otherwise give other rows without an error.
    encoder.include_checksum(true)?;
    encoder.set_pledged_src_size(Some(payload.len() as u64))?;
    encoder.write_all(payload)?;
    encoder.finish()
}

/// Returns the payload that a delta makes of the payload of its base.
pub(crate) fn apply(base: &[u8], delta: &[u8]) -> Result<Vec<u8>> {
    read_payload(zstd::Decoder::with_ref_prefix(delta, base))
}
