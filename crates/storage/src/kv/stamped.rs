//! Keys that get the timestamp of their commit, as FoundationDB's versionstamped keys do: so a log can be written in the order of commits, by transactions that do not
//! wait for each other.
//!
//! Until the commit such a key is `[MARK][length of the head: u8][head][tail]`, where no other key lies. Invariant: it is put with [`Txn::put`](super::Txn::put), never as a
//! new one, so that it goes through the committer's batch.

use std::borrow::Cow;

const MARK: [u8; 6] = [0xff; 6];

/// What to put for the key that will be `[head][timestamp: 8 bytes, big endian][tail]`. Its own transaction does not see it there.
pub fn stamped_key<const HEAD: usize>(head: [u8; HEAD], tail: &[u8]) -> Vec<u8> {
    const { assert!(HEAD <= u8::MAX as usize) };
    // A byte at the end makes it as long as it will be, so that one too long is refused now.
    [&MARK[..], &[HEAD as u8], &head, tail, &[0]].concat()
}

/// The key as it is committed.
pub(super) fn completed(key: &[u8], timestamp: u64) -> Cow<'_, [u8]> {
    let parts = match key.strip_prefix(&MARK) {
        Some([head, rest @ .., _]) => rest.split_at_checked(usize::from(*head)),
        _ => None,
    };
    parts.map_or(Cow::Borrowed(key), |(head, tail)| Cow::Owned([head, &timestamp.to_be_bytes(), tail].concat()))
}
