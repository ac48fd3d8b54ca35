//! The SplitMix64 random number generator (Steele, Lea, Flood: *Fast Splittable Pseudorandom Number Generators*, OOPSLA
//! 2014).
//!
//! Invariant: the sequence for a seed never changes and depends on no other crate. A recorded seed therefore replays
//! its run as long as the simulation consumes numbers in the same order.

/// A seeded random number generator.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    /// Returns a random seed that is short enough to type.
    pub(crate) fn fresh_seed() -> u64 {
        use std::hash::{BuildHasher, Hasher};
        // `RandomState` is seeded by the operating system.
        std::collections::hash_map::RandomState::new().build_hasher().finish() % 100_000_000
    }

    /// Returns the next 64 random bits.
    pub fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// Returns a number in `0..n`. `n` must not be zero.
    pub fn below(&mut self, n: usize) -> usize {
        (self.bits() % n as u64) as usize
    }

    /// Returns a number in `min..=max`, or `min` if `max` is smaller.
    pub fn between(&mut self, min: u64, max: u64) -> u64 {
        match max.saturating_sub(min).checked_add(1) {
            Some(range) => min + self.bits() % range,
            None => self.bits(),
        }
    }

    /// Returns true with a probability of `n` in 1000.
    pub fn chance(&mut self, n: usize) -> bool {
        self.below(1000) < n
    }

    /// Returns a random element, or `None` if the slice is empty.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> Option<&'a T> {
        if from.is_empty() { None } else { from.get(self.below(from.len())) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares with the reference output of SplitMix64 for the seed 1234567.
    #[test]
    fn matches_published_reference_output() {
        let mut rng = Rng::new(1_234_567);
        let numbers: Vec<u64> = (0..5).map(|_| rng.bits()).collect();
        let published = [
            6_457_827_717_110_365_317,
            3_203_168_211_198_807_973,
            9_817_491_932_198_370_423,
            4_593_380_528_125_082_431,
            16_408_922_859_458_223_821,
        ];
        assert_eq!(numbers, published);
    }

    #[test]
    fn numbers_cover_their_range_and_stay_within_bounds() {
        let mut rng = Rng::new(1);
        let mut seen = [0; 5];
        (0..1000).for_each(|_| seen[rng.between(3, 7) as usize - 3] += 1);
        assert!(seen.iter().all(|times| *times > 100), "{seen:?}");
        assert_eq!((rng.between(7, 7), rng.between(7, 3), rng.below(1)), (7, 7, 0));
        assert_ne!(rng.between(0, u64::MAX), rng.between(0, u64::MAX));
        assert_eq!((rng.chance(0), rng.chance(1000)), (false, true));
        assert_eq!((rng.pick::<u8>(&[]), rng.pick(&[5])), (None, Some(&5)));
    }
}
