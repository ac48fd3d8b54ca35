//! ALTER SITE: tests new options before they are accepted.
//!
//! Invariant: a site's new options refer to a reachable server that has the replicas which the catalog allocates to the
//! site. Test: `alter_site_validates_and_applies_options`.

use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::sites::registry::Sites;
use crate::sites::route;
use atoll_model::{Catalog, Result, Site as Definition};
use atoll_ports::site::{BranchOptions, KeyRange, ScanRequest};
use futures::TryStreamExt as _;

/// Connects to the sites whose options a command changes.
pub(super) async fn test_altered_sites(
    sites: &Sites,
    options: BranchOptions,
    previous: &IndexedCatalog,
    next: &Catalog,
) -> Result<()> {
    for (id, site) in next.sites().iter() {
        if previous.sites().get(id).is_some_and(|old| old.options != site.options) && !next.sites().is_group(*id) {
            test_site(sites, options, site, next).await?;
        }
    }
    Ok(())
}

async fn test_site(sites: &Sites, options: BranchOptions, definition: &Definition, catalog: &Catalog) -> Result<()> {
    let site = sites.open_uncommitted(definition)?;
    // This tests the connection even if the site has no replicas yet.
    site.in_doubt().await?;
    let branch = site.begin(BranchOptions { read_only: true, ..options }).await?;
    let first_row = ScanRequest {
        columns: vec![],
        index: None,
        range: KeyRange::ALL,
        reverse: false,
        limit: Some(1),
        batch_size: 1,
    };
    for table in catalog.tables().values() {
        for (fragment_index, fragment) in
            table.fragments.iter().enumerate().filter(|(_, f)| f.replicas.contains(&definition.id))
        {
            let replica = route::replica(table, fragment_index, definition.id)?;
            let scanned: Result<Vec<_>> = async { branch.scan(&replica, first_row.clone())?.try_collect().await }.await;
            scanned.map_err(|error| {
                let message = format!(
                    "with these options, site \"{}\" does not have fragment \"{}\"",
                    definition.name, fragment.name
                );
                error.reworded(message).detail(error.message())
            })?;
        }
    }
    branch.rollback();
    Ok(())
}
