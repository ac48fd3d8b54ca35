//! Tells the components below the catalog which region is the primary one.

use std::time::Duration;

use atoll_ports::cluster::Cluster as _;
use atoll_ports::ticks;

use super::term::TermManager;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl TermManager {
    /// Follows the setting `primary_region`. Between terms, its last value stays in force. Never returns.
    pub(super) async fn follow_primary_region(&self) {
        loop {
            ticks::pause(CHECK_INTERVAL).await;
            let catalog = self.sessions.lock().as_ref().map(|(current, _)| current.catalog());
            if let Some(catalog) = catalog {
                self.consensus.set_primary_region(catalog.cluster_settings().primary_region.clone());
            }
        }
    }
}
