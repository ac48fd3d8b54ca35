//! The identity of a data directory, which distinguishes a restarted server from one that was started on a copy of the
//! directory.
//!
//! Invariant: two directories that are in use at the same time have different identities. The identity of one directory
//! may change, for example at a reboot, which only delays its takeover of external sites.

use atoll_model::{Value, hash_values};
use std::hash::{BuildHasher as _, RandomState};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::LazyLock;

/// The file that holds the boot ID. The ID differs between machines and between boots, so it also distinguishes clones
/// of a whole disk.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// The fallback identity on systems without a boot ID. Every start then counts as a different directory.
static PROCESS_ID: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(std::process::id()));

/// Returns the identity of the directory at `path`.
pub fn identity(path: &Path) -> u64 {
    match (std::fs::read_to_string(BOOT_ID), std::fs::metadata(path)) {
        (Ok(boot), Ok(file)) => hash_values(&[&Value::Text(format!("{boot}/{}/{}", file.dev(), file.ino()))]),
        _ => *PROCESS_ID,
    }
}
