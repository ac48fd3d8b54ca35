//! Restarts a server after an error of its disk.
//!
//! After a failed write, the state of the files is unknown, so the store rejects writes until it is opened again. A
//! failed read can stop a node's replica of the cluster's state. Only a new process resumes either.
//!
//! Invariant: the server keeps serving reads until its disk works again. A damaged store causes no restart here,
//! because it might not open.

use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_model::{Error, ErrorKind, probes};
use atoll_peers::disks::DiskProbe;
use atoll_ports::ticks;
use atoll_storage::Store;
use tokio::time::{Instant, sleep_until};

const CHECK_INTERVAL: Duration = Duration::from_millis(600);
/// Limits the rate of restarts if the store meets an error that the probe of the disk does not.
const MIN_UPTIME: Duration = Duration::from_secs(10);

/// Waits until the store rejects writes or `has_replica_failed`, and then until the disk works again.
pub(crate) async fn wait_until_restart_helps(
    store: Weak<Store>,
    disk: Arc<DiskProbe>,
    has_replica_failed: impl Fn() -> bool,
) {
    let earliest_restart = Instant::now() + MIN_UPTIME;
    let needs_restart = || {
        let Some(store) = store.upgrade() else { return false };
        store.damage().is_none()
            && (store.write_error().is_some_and(|error| is_disk_error(&error)) || has_replica_failed())
    };
    loop {
        if needs_restart() {
            tracing::warn!("an error has stopped writes; this server restarts once its disk works");
            sleep_until(earliest_restart).await;
            disk.wait_until_working().await;
            if needs_restart() {
                probes::rare("disk: a server restarts itself after an error");
                return;
            }
        }
        ticks::pause(CHECK_INTERVAL).await;
    }
}

/// Returns true for an error that may pass when the disk is repaired or gets more space.
pub(crate) fn is_disk_error(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Io | ErrorKind::DiskFull)
}
