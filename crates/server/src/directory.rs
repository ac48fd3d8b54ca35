//! The identity of a data directory, which tells a restart from the start of a copy.
//!
//! Invariant: two directories that are in use at the same time have different identities. The identity of one
//! directory may change, for example at a reboot; that only delays its takeover of external sites.

use atoll_model::{Value, hash_values};
use std::hash::{BuildHasher as _, RandomState};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::LazyLock;

/// Differs between machines and between boots, so it also tells apart clones of a whole disk.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Stands in where the system has no boot id: every start then counts as a start in another place.
static PROCESS_ID: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(std::process::id()));

/// Returns the identity of the directory at `path`.
pub fn identity(path: &Path) -> u64 {
    match (std::fs::read_to_string(BOOT_ID), std::fs::metadata(path)) {
        (Ok(boot), Ok(file)) => hash_values(&[&Value::Text(format!("{boot}/{}/{}", file.dev(), file.ino()))]),
        _ => *PROCESS_ID,
    }
}
