//! Keys that include their commit timestamp, like FoundationDB's versionstamped keys. They let concurrent transactions
//! append to a log in commit order without waiting for each other.
//!
//! Until the commit, such a key has the form `[PLACEHOLDER_PREFIX][length of the head: u8][head][tail]`, which no other
//! key uses.
//!
//! Invariant: such a key must be written with [`Txn::put`](super::Txn::put), never with `put_new`, so that it goes
//! through the committer's batch. Checked in `writes::set`.

use std::borrow::Cow;

const PLACEHOLDER_PREFIX: [u8; 6] = [0xff; 6];

/// A key that never has a value, and is too short for a placeholder.
pub(super) const RESERVED_KEY: &[u8] = &PLACEHOLDER_PREFIX;

/// Returns the placeholder for a key that becomes `[head][timestamp: 8 bytes, big endian][tail]` at commit. The writing
/// transaction cannot read it under its final key.
pub fn stamped_key<const HEAD: usize>(head: [u8; HEAD], tail: &[u8]) -> Vec<u8> {
    const { assert!(HEAD <= u8::MAX as usize) };
    // The trailing byte pads the placeholder to the final length, so that an oversized key is rejected before the
    // commit.
    [&PLACEHOLDER_PREFIX[..], &[HEAD as u8], &head, tail, &[0]].concat()
}

/// Returns true if a key comes from [`stamped_key`].
pub(super) fn is_stamped(key: &[u8]) -> bool {
    key.starts_with(&PLACEHOLDER_PREFIX)
}

/// Returns the final form of a key, substituting the commit timestamp if it is a placeholder.
pub(super) fn finalize_key(key: &[u8], timestamp: u64) -> Cow<'_, [u8]> {
    let parts = match key.strip_prefix(&PLACEHOLDER_PREFIX) {
        Some([head, rest @ .., _]) => rest.split_at_checked(usize::from(*head)),
        _ => None,
    };
    parts.map_or(Cow::Borrowed(key), |(head, tail)| Cow::Owned([head, &timestamp.to_be_bytes(), tail].concat()))
}
