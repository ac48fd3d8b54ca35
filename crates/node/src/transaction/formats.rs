//! Keeps new formats out of the catalog during a rolling upgrade.
//!
//! Invariant: until all nodes run a release, a transaction stores no catalog that the previous one would reject.
//! Test: `rolling_upgrade_withholds_new_formats_until_it_is_complete`.

use crate::cluster::role::ClusterRole;
use atoll_model::{Catalog, Result};
use atoll_ports::cluster::{Release, awaits_upgrade};

/// The newest catalog format that release 0.5.0 reads.
const CATALOG_FORMAT_OF_0_5: u32 = 12;

/// Checks that all nodes can read `next`, the successor of `base`. A format that `base` has is always allowed, because
/// another node may have learned of the upgrade first.
///
/// # Errors
/// `NotSupported` if they cannot.
pub(super) fn check_catalog(role: &ClusterRole, base: &Catalog, next: &Catalog) -> Result<()> {
    if next.format() <= base.format().max(CATALOG_FORMAT_OF_0_5) || role.all_nodes_run(Release::V0_6) {
        return Ok(());
    }
    let detail = format!("The statement needs catalog format {}, which release 0.5.0 cannot read.", next.format());
    Err(awaits_upgrade().detail(detail))
}
