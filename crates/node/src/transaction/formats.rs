//! Keeps new formats out of the catalog and the rows during a rolling upgrade.
//!
//! Invariant: until all nodes run a release, a transaction stores nothing that the previous one would misread or
//! discard.

use crate::cluster::role::ClusterRole;
use atoll_model::{Catalog, Error, Result, Value};
use atoll_ports::cluster::Release;
use atoll_ports::site::RowChange;

/// The newest catalog format that release 0.4.0 reads.
const CATALOG_FORMAT_OF_0_4: u32 = 11;

/// Returns the successor of `base` in a form that all nodes preserve. A format that `base` has is always allowed,
/// because another node may have learned of the upgrade first.
///
/// # Errors
/// `NotSupported` if there is no such form.
pub(super) fn restrict_catalog(role: &ClusterRole, base: &Catalog, next: Catalog) -> Result<Catalog> {
    if role.all_nodes_run(Release::V0_5) {
        return Ok(next);
    }
    if next.format() > base.format().max(CATALOG_FORMAT_OF_0_4) {
        let detail = format!("The statement needs catalog format {}, which release 0.4.0 cannot read.", next.format());
        return Err(awaits_upgrade().detail(detail));
    }
    Ok(if base.roles().have_keys() { next } else { next.without_role_keys() })
}

/// Rejects new rows with values that some nodes cannot read.
pub(super) fn check_rows(role: &ClusterRole, changes: &[RowChange]) -> Result<()> {
    let is_new = |change: &RowChange| match change {
        RowChange::Insert(new) | RowChange::Update { new, .. } => new.iter().any(Value::has_infinite_interval),
        RowChange::Delete(_) => false,
    };
    if changes.iter().any(is_new) && !role.all_nodes_run(Release::V0_5) {
        return Err(awaits_upgrade().detail("Release 0.4.0 cannot read infinite intervals."));
    }
    Ok(())
}

/// Returns the error for a statement that needs all nodes to run this release.
pub(crate) fn awaits_upgrade() -> Error {
    Error::unsupported("this statement is not supported until the upgrade of the cluster is complete")
        .hint("Upgrade and start all nodes first.")
}
