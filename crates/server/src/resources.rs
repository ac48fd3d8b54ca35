//! The latest sample of this process's resource usage, for `atoll.node_resources`.
//!
//! Invariant: readers never wait for the operating system. The tasks that update the gauges also update the sample.

use atoll_ports::monitor::Resources;
use parking_lot::{Mutex, MutexGuard};
use std::sync::LazyLock;

static SAMPLE: LazyLock<Mutex<Resources>> = LazyLock::new(Mutex::default);

/// Sets the version that the server reports.
pub fn set_version(version: &str) {
    lock().version = version.into();
}

pub(crate) fn latest() -> Resources {
    lock().clone()
}

/// Locks the sample for an update.
pub(crate) fn lock() -> MutexGuard<'static, Resources> {
    SAMPLE.lock()
}
