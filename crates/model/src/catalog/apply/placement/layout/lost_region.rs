//! Gives up the rows that a table stores only in a region that is lost for good.
//!
//! Invariant: a fragment that survives its region, or belongs to another one, keeps its ID and therefore its rows.

use super::regions;
use crate::catalog::apply::placement::repartition_plan;
use crate::catalog::apply::tables::{fragments, rebuild};
use crate::{Allocation, Catalog, Fragment, FragmentId, Locality, Result, Survival, Table};
use std::sync::Arc;

/// Drops the region from a table with a region column. Any other table gets empty fragments in its remaining groups.
pub(super) fn abandon_region(catalog: &mut Catalog, root: &Table, region: &str) -> Result<()> {
    let tables = catalog.placement().co_located(root.id);
    repartition_plan::abort_repartition(catalog, &tables);
    let lost = Some(Locality::new(region, Survival::Zone));
    let is_lost = |position: &usize| catalog.placement().locality_of(&root.fragments[*position]) == lost;
    let positions: Vec<usize> = (0..root.fragments.len()).filter(is_lost).collect();
    if root.region_column().is_some() {
        return if positions.is_empty() { Ok(()) } else { regions::drop_region(catalog, root, region) };
    }
    if let Some(allocation) = catalog.allocations.get(&root.id).filter(|own| own.locality() == lost).cloned() {
        catalog.allocations.insert(root.id, Allocation { region: None, ..allocation });
    }
    let placement = catalog.placement();
    let locality = placement.locality_of_table(root);
    let groups = match root.fragments.len() {
        1 => vec![placement.home_group(catalog.schemas.database_of(root.name.schema()), locality.as_ref())?],
        _ => placement.groups_in(locality.as_ref())?,
    };
    for id in tables {
        let Some(old) = catalog.tables.get(&id).cloned() else { continue };
        let mut table = Table::clone(&old);
        for position in positions.iter().copied() {
            let Fragment { name, bounds, .. } = old.fragments[position].clone();
            let replicas = fragments::round_robin_sites(&groups, position, 1);
            table.fragments[position] = Fragment::serving(FragmentId(catalog.fresh_id()?), name, bounds, replicas);
        }
        rebuild::redirect_children(catalog, &old, &table);
        catalog.tables.insert(id, Arc::new(table));
    }
    Ok(())
}
