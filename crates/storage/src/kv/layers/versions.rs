//! The format in which a layer keeps the writes of one key at several savepoint levels.
//!
//! ```text
//! record:  [version]...   newest first
//! version: [flags: u8][level: u32, unless it is 0][length: u32, unless it is the last][payload]
//! ```
//!
//! Invariant: a record has the newest write of each level, which counts as a change if any of that level did.
//! Test: `record_keeps_the_newest_version_of_each_level`.

use std::iter;

const HAS_PAYLOAD: u8 = 1;
const IS_CHANGE: u8 = 2;
const HAS_LEVEL: u8 = 4;
const HAS_OLDER: u8 = 8;

/// One write of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Version<'a> {
    /// The number of savepoints that existed when it was written.
    pub(crate) level: u32,
    /// False if the writer knew the key to have no committed version, or to be deleted by an earlier write.
    pub(crate) is_change: bool,
    /// `None` for a delete.
    pub(crate) payload: Option<&'a [u8]>,
}

/// Appends the record of some versions, which come newest first. Returns the number of those that it keeps.
pub(super) fn encode<'a>(versions: impl Iterator<Item = Version<'a>>, record: &mut Vec<u8>) -> usize {
    let mut versions = versions.peekable();
    let mut count = 0;
    while let Some(Version { level, mut is_change, payload }) = versions.next() {
        // No rollback can uncover these.
        while let Some(shadowed) = versions.next_if(|older| older.level >= level) {
            is_change |= shadowed.is_change;
        }
        let has_older = versions.peek().is_some();
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let contents = flag(payload.is_some(), HAS_PAYLOAD) | flag(is_change, IS_CHANGE);
        record.push(contents | flag(level > 0, HAS_LEVEL) | flag(has_older, HAS_OLDER));
        let payload = payload.unwrap_or_default();
        if level > 0 {
            record.extend_from_slice(&level.to_le_bytes());
        }
        if has_older {
            record.extend_from_slice(&(payload.len() as u32).to_le_bytes());
        }
        record.extend_from_slice(payload);
        count += 1;
    }
    count
}

/// Returns the versions of a record up to `max_level`, newest first.
#[inline]
pub(super) fn decode(mut record: &[u8], max_level: u32) -> impl Iterator<Item = Version<'_>> {
    iter::from_fn(move || take_version(&mut record)).filter(move |version| version.level <= max_level)
}

#[inline]
fn take_version<'a>(record: &mut &'a [u8]) -> Option<Version<'a>> {
    let flags = *record.split_off_first()?;
    let level = if flags & HAS_LEVEL == 0 { 0 } else { take_number(record)? };
    let length = if flags & HAS_OLDER == 0 { record.len() } else { take_number(record)? as usize };
    let payload = record.split_off(..length)?;
    Some(Version { level, is_change: flags & IS_CHANGE != 0, payload: (flags & HAS_PAYLOAD != 0).then_some(payload) })
}

fn take_number(record: &mut &[u8]) -> Option<u32> {
    record.split_off(..size_of::<u32>())?.try_into().ok().map(u32::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_keeps_the_newest_version_of_each_level() {
        let inserted = Version { level: 3, is_change: false, payload: Some(&b"inserted"[..]) };
        let deleted = Version { level: 3, is_change: true, payload: None };
        let empty = Version { level: 1, is_change: true, payload: Some(&b""[..]) };
        let first = Version { level: 0, ..deleted };
        let mut record = Vec::new();
        assert_eq!(encode([inserted, deleted, empty, first].into_iter(), &mut record), 3);
        let versions = |max_level: u32| decode(&record, max_level).collect::<Vec<_>>();
        assert_eq!(versions(3), [Version { is_change: true, ..inserted }, empty, first]);
        assert_eq!(versions(2), [empty, first]);
        assert_eq!(versions(0), [first]);
    }
}
