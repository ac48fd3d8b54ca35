//! The points at which the simulator may delay one of the store's threads, as a busy machine would.

use atoll_model::probes;

/// Returns at once, unless a [probe](atoll_model::probes) delays the calling thread. The caller must hold no lock.
#[inline]
pub(crate) fn delay_point(point: &'static str) {
    if let Some(time) = probes::delay(point) {
        std::thread::sleep(time);
    }
}
