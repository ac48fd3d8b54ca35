//! The keys that have entered the logs of ranges since their records were saved.
//!
//! Each commit round that logs new keys stores them as one *addition*, in its own batch. When the additions exceed a
//! limit, a *checkpoint* saves the records of their ranges again, a few in each round, and then removes them.
//!
//! Invariant: an addition is removed only after all ranges that it extends have been saved again, or have lost their
//! records. Test: `crashes_keep_segments_while_their_records_are_saved_again`.

use std::collections::VecDeque;

pub(super) const PREFIX: &[u8] = b"logged:";

/// The approximate cost of a stored addition apart from its keys, in bytes.
const OVERHEAD_BYTES: usize = 64;

/// The most additions that one round removes.
const MAX_REMOVALS: usize = 256;

/// The additions in the store's metadata, and that of the current round.
#[derive(Default)]
pub(super) struct Additions {
    /// The number and the size of each stored addition, oldest first.
    stored: VecDeque<(u64, usize)>,
    stored_bytes: usize,
    /// The number of the current round's addition.
    next_number: u64,
    /// Its entries, each with the ID of a range, the length of a key, and that key.
    entries: Vec<u8>,
    /// The last addition that the checkpoint in progress removes.
    checkpoint: Option<u64>,
}

impl Additions {
    /// Adds a key to the current round's addition, and returns the number of that addition.
    pub(super) fn push(&mut self, range: u64, key: &[u8]) -> u64 {
        let length = u16::try_from(key.len()).expect("a write set rejects longer keys");
        self.entries.extend_from_slice(&range.to_le_bytes());
        self.entries.extend_from_slice(&length.to_le_bytes());
        self.entries.extend_from_slice(key);
        self.next_number
    }

    /// Ends the current round. Returns the key and the value of its addition, if it has one.
    pub(super) fn seal(&mut self) -> Option<(Vec<u8>, Vec<u8>)> {
        if self.entries.is_empty() {
            return None;
        }
        let number = self.next_number;
        self.note_stored(number, self.entries.len());
        Some((key(number), std::mem::take(&mut self.entries)))
    }

    /// Accounts for a stored addition. The numbers must ascend.
    pub(super) fn note_stored(&mut self, number: u64, value_bytes: usize) {
        self.stored.push_back((number, OVERHEAD_BYTES + value_bytes));
        self.stored_bytes += OVERHEAD_BYTES + value_bytes;
        self.next_number = number + 1;
    }

    /// Returns the last addition of the checkpoint in progress. Starts one if the additions exceed `max_bytes`.
    pub(super) fn checkpoint(&mut self, max_bytes: usize) -> Option<u64> {
        if self.checkpoint.is_none() && self.stored_bytes > max_bytes {
            self.checkpoint = self.stored.back().map(|(number, _)| *number);
        }
        self.checkpoint
    }

    /// Forgets the next additions of the checkpoint, and returns their keys. The checkpoint ends with the last of them.
    pub(super) fn remove_checkpointed(&mut self) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        while keys.len() < MAX_REMOVALS
            && let Some(last) = self.checkpoint
            && let Some((number, bytes)) = self.stored.pop_front()
        {
            self.stored_bytes -= bytes;
            keys.push(key(number));
            if number == last {
                self.checkpoint = None;
            }
        }
        keys
    }
}

fn key(number: u64) -> Vec<u8> {
    [PREFIX, &number.to_be_bytes()].concat()
}

/// A stored addition.
pub(super) struct Addition<'a> {
    pub(super) number: u64,
    /// The keys, each with the ID of its range.
    pub(super) keys: Vec<(u64, &'a [u8])>,
}

impl<'a> Addition<'a> {
    /// Returns `None` if the addition is malformed.
    pub(super) fn decode(key: &[u8], mut value: &'a [u8]) -> Option<Addition<'a>> {
        let number = u64::from_be_bytes(key.strip_prefix(PREFIX)?.try_into().ok()?);
        let mut keys = Vec::new();
        while !value.is_empty() {
            let (range, rest) = value.split_first_chunk::<8>()?;
            let (length, rest) = rest.split_first_chunk::<2>()?;
            let (logged, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
            keys.push((u64::from_le_bytes(*range), logged));
            value = rest;
        }
        Some(Addition { number, keys })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_removes_only_the_additions_before_its_start() {
        let mut additions = Additions::default();
        let count = MAX_REMOVALS as u64 + 1;
        for number in 0..count {
            assert_eq!(additions.checkpoint(usize::MAX), None);
            assert_eq!(additions.push(7, b"key"), number);
            additions.seal();
        }
        assert_eq!(additions.checkpoint(0), Some(count - 1));
        additions.push(7, b"later");
        additions.push(8, b"");
        let (later_key, value) = additions.seal().expect("the round has keys");
        assert_eq!(additions.remove_checkpointed().len(), MAX_REMOVALS);
        assert_eq!(additions.checkpoint(0), Some(count - 1));
        assert_eq!(additions.remove_checkpointed(), [key(count - 1)]);
        assert_eq!(additions.checkpoint(OVERHEAD_BYTES + value.len()), None);

        let later = Addition::decode(&later_key, &value).expect("the addition is intact");
        assert_eq!((later.number, later.keys), (count, vec![(7, &b"later"[..]), (8, &b""[..])]));
        assert!(Addition::decode(&later_key, &value[..value.len() - 1]).is_none());
    }
}
