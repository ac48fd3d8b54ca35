//! The commands that change sites, and the placement of existing tables.

pub(super) mod global_tables;
pub(super) mod groups;
pub(super) mod layout;
pub(super) mod losses;
pub(super) mod repartition;
mod repartition_plan;
pub(super) mod replica_moves;
pub(super) mod sites;

use crate::{Catalog, CatalogCommand, LayoutStep, Locality, Replication, Result};
use groups::GroupAllocator;
use layout::plan;
use std::collections::BTreeMap;

/// Replaces the sites that `command` specifies for a quorum table with replica groups. Returns the commands that
/// create the groups that do not exist yet.
///
/// # Errors
/// `InvalidParameterValue` if there are too few sites or the options conflict. `UndefinedObject` if a site does not
/// exist.
pub fn allocate_to_groups(catalog: &Catalog, command: &mut CatalogCommand) -> Result<Vec<CatalogCommand>> {
    let mut allocator = GroupAllocator::new(catalog);
    match command {
        CatalogCommand::Layout { table, step: LayoutStep::Begin(request) } => {
            plan::plan(catalog, &mut allocator, &*catalog.table_named(table)?, request)?;
        }
        CatalogCommand::Layout { table, step: LayoutStep::AddRegion(region) } => {
            allocator
                .provide(&Locality::new(region, catalog.placement().survival_of(&*catalog.table_named(table)?)))?;
        }
        CatalogCommand::CreateTable(table)
        | CatalogCommand::CreateTopic { table, .. }
        | CatalogCommand::CreateMaterialized { table, .. } => allocator.allocate_table(table)?,
        CatalogCommand::CreateFragment { table, fragment } => {
            if let Some(own) = catalog.table(&*table)
                && let Some(locality) = super::tables::fragments::locality_of_new_fragment(catalog, own, fragment)?
            {
                allocator.provide(&locality)?;
            }
            let is_quorum = catalog.table(&*table).is_some_and(|table| table.replication == Replication::Quorum);
            let sites = catalog.placement().sites_named(&fragment.sites)?;
            if is_quorum && !sites.iter().all(|site| catalog.sites.is_group(*site)) {
                fragment.sites = vec![allocator.find_or_create(&sites, &BTreeMap::new())?];
            }
        }
        _ => {}
    }
    Ok(allocator.commands)
}

/// Returns the commands that create the groups of a locality, if it has none.
///
/// # Errors
/// Those of [`Placement::check_locality`](crate::Placement::check_locality).
pub fn missing_regional_groups(catalog: &Catalog, locality: &Locality) -> Result<Vec<CatalogCommand>> {
    let mut allocator = GroupAllocator::new(catalog);
    catalog.placement().check_locality(locality)?;
    allocator.provide(locality)?;
    Ok(allocator.commands)
}
