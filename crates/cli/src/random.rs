//! Random numbers for generated data.
//!
//! Invariant: the numbers are the same on every machine and in every release.

/// The random seed. Changing it changes every row.
const SEED: u64 = 0x41_74_6f_6c_6c;

/// A SplitMix64 generator (Steele, Lea and Flood, OOPSLA 2014), seeded separately for each row.
pub struct Random(u64);

impl Random {
    /// Creates the generator for one row. Each table uses its own `stream`.
    pub fn new(stream: u64, row: u64) -> Self {
        let mut random = Self(SEED ^ (stream + 1).wrapping_mul(0xd6e8_feb8_6659_fd93));
        // Advance once before mixing in the row number, so that rows of different tables are uncorrelated.
        let start = random.next();
        Self(start ^ row.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(17))
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number in `0..n`, using the high half of the product. The bias is less than n / 2^64.
    pub fn below(&mut self, n: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(n)) >> 64) as u64
    }

    /// Returns a number in `0.0..1.0`.
    pub fn fraction(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1u64 << 53) as f64
    }

    /// Returns true with a probability in percent.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Returns one of the words.
    pub fn pick<'a>(&mut self, words: &[&'a str]) -> &'a str {
        words[self.below(words.len() as u64) as usize]
    }
}
