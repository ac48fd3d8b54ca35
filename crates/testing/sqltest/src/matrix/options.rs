//! The options of a comparison.

use atoll_e2e::rng::Rng;

/// Selects a part of the matrix.
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    /// Text that a signature must contain, such as `lpad(`, `operator +`, `cast ` or `input of date`.
    pub filter: &'a str,
    /// The number of argument lists for each signature. If there are more combinations, a sample is used.
    pub limit: usize,
    /// The seed of the samples.
    pub seed: u64,
}

impl Options<'_> {
    pub(super) fn selects(self, subject: &str) -> bool {
        subject.contains(self.filter)
    }

    pub(super) fn rng_for(self, subject: &str) -> Rng {
        Rng::new(subject.bytes().fold(self.seed, |state, byte| Rng::new(state ^ u64::from(byte)).bits()))
    }
}
