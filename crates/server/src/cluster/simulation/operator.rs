//! What the manual asks of an operator when failed reads look like damage. It runs in a simulated node's process.
//!
//! Invariant: it intervenes only after an injected read error. Without one, the same symptoms fail the search.

use std::fs;
use std::future::pending;
use std::path::Path;
use std::time::Duration;

use atoll_model::probes;
use atoll_storage::Store;
use tokio::time::{Instant, sleep};

use super::world;

const INSPECTION_INTERVAL: Duration = Duration::from_millis(500);
/// The time that a damaged node gets to begin rebuilding itself.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(15);

/// No crash and no failed write may look like damage, although a node often repairs that unnoticed.
pub fn report_damage() {
    probes::rare("unexpected: disk: an intact store counts as damaged");
}

/// Returns if a running node cannot rebuild itself, for example because it has the only copy of a table.
pub async fn wait_for_lasting_damage(node: u16, store: &Store) {
    let mut damaged_since = None;
    loop {
        if let Some(damage) = store.damage() {
            tracing::debug!(node, %damage, "the store is damaged");
            report_damage();
            if world::has_failed_reads() && damaged_since.get_or_insert_with(Instant::now).elapsed() > REBUILD_TIMEOUT {
                return;
            }
        } else if store.write_error().is_some() && !world::has_failed_writes(node) {
            probes::rare("unexpected: disk: a store rejects writes without an error of its disk");
        }
        sleep(INSPECTION_INTERVAL).await;
    }
}

/// Returns if a starting node may be waiting in vain for the permission to rebuild itself.
pub async fn wait_for_stuck_start() {
    sleep(REBUILD_TIMEOUT).await;
    if !world::has_failed_reads() {
        pending().await
    }
}

/// Declares the files of a stopped node intact, as they are after reads have failed only for a while.
pub fn clear_damage(directory: &Path) {
    if world::has_failed_reads() && fs::remove_file(directory.join("DAMAGED")).is_ok() {
        probes::rare("disk: an operator declares a damaged store intact");
    }
}
