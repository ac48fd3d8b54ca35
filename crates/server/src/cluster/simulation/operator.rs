//! What the manual asks of an operator after errors of a disk. It runs in the process of a simulated node.
//!
//! Invariant: it intervenes only after an injected error. Without one, the same symptoms fail the search.

use std::fs;
use std::future::pending;
use std::path::Path;
use std::sync::Weak;
use std::time::Duration;

use atoll_model::probes;
use atoll_storage::Store;
use tokio::time::{Instant, sleep};

use super::world;
use crate::cluster::process::ThisNode;

const INSPECTION_INTERVAL: Duration = Duration::from_millis(500);
/// The time for which a store rejects writes before its node is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(2500);
/// The time that a damaged node gets to begin rebuilding itself.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(15);

/// The reason to stop a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    RejectsWrites,
    /// A failed read has stopped the node's replica of the cluster's state, and the log asks for a restart.
    ReplicaStopped,
    /// The node cannot rebuild itself, for example because it has the only copy of a table.
    StaysDamaged,
}

/// No crash and no failed write may look like damage, although a node often repairs that unnoticed.
pub fn report_damage() {
    probes::rare("unexpected: disk: an intact store counts as damaged");
}

/// Watches a running node until it must be restarted.
pub async fn wait_for_trouble(node: u16, store: &Store, process: Weak<ThisNode>) -> Trouble {
    let mut damaged_since = None;
    while store.write_error().is_none() {
        if let Some(damage) = store.damage() {
            tracing::debug!(node, %damage, "the store is damaged");
            report_damage();
            if world::has_failed_reads() && damaged_since.get_or_insert_with(Instant::now).elapsed() > REBUILD_TIMEOUT {
                return Trouble::StaysDamaged;
            }
        }
        if world::has_failed_reads() && has_stopped_replica(&process) {
            sleep(RESTART_DELAY).await;
            return Trouble::ReplicaStopped;
        }
        sleep(INSPECTION_INTERVAL).await;
    }
    if !world::has_failed_writes(node) {
        probes::rare("unexpected: disk: a store rejects writes without an error of its disk");
    }
    sleep(RESTART_DELAY).await;
    Trouble::RejectsWrites
}

fn has_stopped_replica(process: &Weak<ThisNode>) -> bool {
    process.upgrade().is_some_and(|process| process.terms.get().is_some_and(|terms| !terms.consensus.is_running()))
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
