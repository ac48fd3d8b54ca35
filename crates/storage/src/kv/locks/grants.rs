//! The modes in which an owner has locked one key of a [set](super::set), and the [levels](super::savepoints) at which
//! it has requested them.
//!
//! Each grant is encoded as a variable-length integer, so the concatenation of two encodings is their union.

use super::LockMode;
use super::savepoints::{Level, UndoneLevels};
use fjall::Slice;

const MODE_BITS: u32 = 2;
const MAX_GRANT_BYTES: usize = 10;

/// For each mode, the lowest level at which it was granted.
#[derive(Clone, Copy, Default)]
pub(super) struct Grants([Option<Level>; 4]);

impl Grants {
    pub(super) fn single(mode: LockMode, level: Level) -> Grants {
        let mut grants = Grants::default();
        grants.add(mode, level);
        grants
    }

    /// Decodes the grants that no rollback has undone.
    pub(super) fn decode(bytes: &[u8], undone: &UndoneLevels) -> Grants {
        let mut grants = Grants::default();
        grants.add_encoded(bytes, undone);
        grants
    }

    pub(super) fn add_encoded(&mut self, bytes: &[u8], undone: &UndoneLevels) {
        for digits in bytes.split_inclusive(|byte| *byte < 0x80) {
            let number = digits.iter().rev().fold(0_u64, |number, byte| number << 7 | u64::from(byte & 0x7f));
            let level = number >> MODE_BITS;
            if !undone.contains(level) {
                self.add(LockMode::ALL[(number % (1 << MODE_BITS)) as usize], level);
            }
        }
    }

    /// Adds a grant. The lowest level of a mode is sufficient, because a rollback that undoes it also undoes the others.
    pub(super) fn add(&mut self, mode: LockMode, level: Level) {
        let lowest = &mut self.0[mode as usize];
        *lowest = Some(lowest.map_or(level, |other| other.min(level)));
    }

    /// Returns the grants that have strengthened the lock. Both their modes and their levels ascend.
    pub(super) fn iter(self) -> impl Iterator<Item = (LockMode, Level)> {
        LockMode::ALL.into_iter().filter_map(move |mode| {
            let level = self.0[mode as usize]?;
            let mut stronger = self.0[mode as usize + 1..].iter().flatten();
            stronger.all(|other| *other > level).then_some((mode, level))
        })
    }

    pub(super) fn strongest(self) -> Option<LockMode> {
        LockMode::ALL.into_iter().rfind(|mode| self.0[*mode as usize].is_some())
    }

    pub(super) fn encode(self) -> Slice {
        let mut bytes = [0_u8; 4 * MAX_GRANT_BYTES];
        let mut length = 0;
        for (mode, level) in self.iter() {
            let mut number = level << MODE_BITS | mode as u64;
            while number >= 0x80 {
                bytes[length] = number as u8 | 0x80;
                length += 1;
                number >>= 7;
            }
            bytes[length] = number as u8;
            length += 1;
        }
        Slice::new(&bytes[..length])
    }
}

#[cfg(test)]
mod tests {
    use super::LockMode::{Exclusive, KeyShared, Shared};
    use super::*;

    #[test]
    fn union_keeps_the_earliest_grants_that_are_not_undone() {
        let parts = [(Exclusive, 900), (KeyShared, 7), (Shared, 3), (Exclusive, 1 << 40), (Shared, 40)];
        let bytes = parts.map(|(mode, level)| Grants::single(mode, level).encode().to_vec()).concat();
        let mut undone = UndoneLevels::default();
        assert_eq!(Vec::from_iter(Grants::decode(&bytes, &undone).iter()), [(Shared, 3), (Exclusive, 900)]);
        undone.add(2..5);
        undone.add(100..1000);
        let encoded = Grants::decode(&bytes, &undone).encode();
        let grants = Vec::from_iter(Grants::decode(&encoded, &undone).iter());
        assert_eq!(grants, [(KeyShared, 7), (Shared, 40), (Exclusive, 1 << 40)]);
    }
}
