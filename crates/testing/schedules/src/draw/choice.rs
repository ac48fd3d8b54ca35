//! Chooses among values that can be copied.

use atoll_e2e::rng::Rng;

pub trait Choose {
    /// Returns a random element. The slice must not be empty.
    fn choose<T: Copy>(&mut self, from: &[T]) -> T;
}

impl Choose for Rng {
    fn choose<T: Copy>(&mut self, from: &[T]) -> T {
        *self.pick(from)
    }
}
