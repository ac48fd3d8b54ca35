//! The generator behind `random()` and `setseed(…)`.
//!
//! Invariant: after `setseed`, the outputs are those of PostgreSQL 15, which uses xoroshiro128**.

use parking_lot::Mutex;
use std::sync::OnceLock;

/// A session's random number generator. Until it is seeded, it uses the thread's generator and takes no lock.
#[derive(Debug, Default)]
pub struct RandomGenerator {
    state: OnceLock<Mutex<[u64; 2]>>,
}

impl RandomGenerator {
    /// Returns the next output.
    pub fn next_u64(&self) -> u64 {
        let Some(state) = self.state.get() else { return rand::random() };
        let mut state = state.lock();
        let first = state[0];
        let mixed = state[0] ^ state[1];
        *state = [first.rotate_left(24) ^ mixed ^ (mixed << 16), mixed.rotate_left(37)];
        first.wrapping_mul(5).rotate_left(7).wrapping_mul(9)
    }

    /// Returns true if the outputs are repeatable.
    pub fn is_seeded(&self) -> bool {
        self.state.get().is_some()
    }

    /// Restarts the generator from `seed`.
    pub fn set_seed(&self, mut seed: u64) {
        let state = [split_mix(&mut seed), split_mix(&mut seed)];
        *self.state.get_or_init(|| Mutex::new(state)).lock() = state;
    }
}

/// Returns the next output of SplitMix64, which spreads a seed over the state.
fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let value = (*state ^ (*state >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    value ^ (value >> 31)
}
