//! Creates the fragments of regional tables, and keeps them in their regions.
//!
//! Invariants:
//! - Each replica of a fragment is a regional group of the locality that the table's options ask for. Only a declared
//!   partition may have another region than its table.
//! - The region of a group does not change, and a group that is confined to its region gets no member elsewhere.

use super::columns::check_indexable;
use crate::catalog::apply::errors::invalid;
use crate::catalog::objects::{limits, names};
use crate::{
    Allocation, Catalog, ColumnId, Error, ErrorKind, Fragment, FragmentBounds, FragmentId, Fragmentation, Locality,
    NewFragmentation, NewTable, RegionOptions, RegionSource, Result, SiteId, SqlType, Survival, Table, choose_name,
};

/// Adds the regions of a new table to its allocation.
pub(crate) fn allocation(catalog: &Catalog, new: &NewTable, allocation: Allocation) -> Result<Allocation> {
    let survive = new.regions.survive.unwrap_or_default();
    if !new.regions.is_regional() {
        let has_partitions = new.fragments.is_none()
            && matches!(
                new.fragmentation,
                NewFragmentation::List(_) | NewFragmentation::Range(_) | NewFragmentation::Hash(_)
            );
        return if new.regions.survive.is_none() || has_partitions {
            Ok(Allocation { survive, ..allocation })
        } else {
            Err(survive_without_region_error())
        };
    }
    if catalog.schemas.is_temporary(new.name.schema()) {
        return Err(Error::unsupported("a temporary table cannot belong to a region"));
    }
    if let Some(RegionSource::Fixed(region)) = &new.regions.source {
        catalog.placement().check_locality(&Locality::new(region, survive))?;
    }
    check_has_regions(catalog)?;
    if !allocation.on_default_groups {
        return Err(conflicting_options_error());
    }
    match &new.regions.source {
        Some(RegionSource::Fixed(region)) => Ok(Allocation { region: Some(region.clone()), survive, ..allocation }),
        _ if new.fragmentation == NewFragmentation::Default => Ok(Allocation { survive, ..Allocation::DEFAULT_GROUPS }),
        _ => Err(partitioned_error()),
    }
}

pub(crate) fn check_has_regions(catalog: &Catalog) -> Result<()> {
    if !catalog.placement().open_regions().is_empty() {
        return Ok(());
    }
    Err(Error::new(ErrorKind::NotInPrerequisiteState, "the cluster has no regions")
        .hint("Start its nodes with --region, and set default_replication to 'quorum'."))
}

pub(crate) fn survive_without_region_error() -> Error {
    invalid("option \"survive\" requires option \"region\" or \"region_column\"")
        .detail("A table without placement options is already spread over all regions.")
}

pub(crate) fn conflicting_options_error() -> Error {
    invalid("cannot specify sites, replicas, replication or co-location for a regional table")
        .detail("A regional table is stored in the replica groups of its regions.")
}

pub(crate) fn partitioned_error() -> Error {
    invalid("cannot specify both region_column and PARTITION BY")
        .hint("Give each partition the option \"region\", or set region_column = none.")
}

/// Looks up the column that `region_column` names.
pub(crate) fn bind_column(table: &Table, name: &str) -> Result<ColumnId> {
    let column = table.columns.iter().find(|column| column.name == name && !column.hidden);
    let column = column.ok_or_else(|| names::no_column(table, name))?;
    check_indexable(table, column.id)?;
    check_column_type(table, column.id).map(|()| column.id)
}

fn check_column_type(table: &Table, id: ColumnId) -> Result<()> {
    let Some(column) = table.position(id).map(|position| &table.columns[position]) else { return Ok(()) };
    if matches!(column.ty.base(), SqlType::Text | SqlType::Varchar(_)) && column.has_stored_equality() {
        return Ok(());
    }
    let message = format!("region column \"{}\" must have type text or character varying", column.name);
    Err(Error::new(ErrorKind::DatatypeMismatch, message))
}

/// Returns the scheme of a table with a region column and `count` fragments in each region.
pub(crate) fn fragmentation(catalog: &Catalog, table: &Table, column: ColumnId, count: u32) -> Result<Fragmentation> {
    let mut columns = vec![column];
    if count > 1 {
        columns.extend(catalog.placement().key_within_region(table, column));
        if columns.len() == 1 {
            return Err(invalid(format!("table \"{}\" cannot have several fragments in a region", table.name))
                .detail("Apart from the region, its primary key has no column that can be hashed."));
        }
    }
    Ok(Fragmentation::Regional(columns))
}

/// Returns the number of fragments that a table gets in each region, unless a statement specifies it.
pub(crate) fn default_count(catalog: &Catalog, table: &Table, column: ColumnId, spreads: bool) -> u32 {
    let placement = catalog.placement();
    if spreads && !placement.key_within_region(table, column).is_empty() { placement.fragments_per_region() } else { 1 }
}

/// Gives a new table with a region column its fragments.
pub(super) fn fragment_table(catalog: &mut Catalog, table: &mut Table, new: &NewTable, column: &str) -> Result<()> {
    let column = bind_column(table, column)?;
    let spreads = new.auto_split || !catalog.placement().starts_tables_together();
    let count = new.fragments.unwrap_or_else(|| default_count(catalog, table, column, spreads));
    table.fragmentation = fragmentation(catalog, table, column, count)?;
    for region in catalog.placement().open_regions() {
        append_fragments(catalog, table, &Locality::new(region, new.regions.survive.unwrap_or_default()), count)?;
    }
    for fragment in &mut table.fragments {
        fragment.id = FragmentId(catalog.fresh_id()?);
    }
    Ok(())
}

/// Appends the `count` fragments of a region, which have no IDs yet. A single one goes to the database's home group.
pub(crate) fn append_fragments(catalog: &Catalog, table: &mut Table, locality: &Locality, count: u32) -> Result<()> {
    let placement = catalog.placement();
    let groups = match count {
        1 => vec![placement.home_group(catalog.schemas.database_of(table.name.schema()), Some(locality))?],
        _ => placement.groups_in(Some(locality))?,
    };
    let region = format!("{:.40}", locality.region).replace('-', "_");
    for (remainder, group) in (0..count).zip(groups.into_iter().cycle()) {
        limits::check("fragments in a table", table.fragments.len(), limits::MAX_FRAGMENTS)?;
        let is_taken = |name: &str| table.fragments.position_of(name).is_some();
        let name = choose_name(&table.name, "", &format!("{region}_{remainder}"), is_taken);
        let bounds = FragmentBounds::Regional { region: locality.region.clone(), modulus: count, remainder };
        table.fragments.push(Fragment::serving(FragmentId(0), name, bounds, vec![group]));
    }
    Ok(())
}

/// Returns the locality of a partition with these options. It inherits what they leave open from `inherited`, and then
/// from its table.
///
/// # Errors
/// `InvalidParameterValue` if the options do not suit a partition of this table.
pub fn partition_locality(
    allocation: Option<&Allocation>,
    inherited: Option<Locality>,
    options: &RegionOptions,
) -> Result<Option<Locality>> {
    let of_table = allocation.and_then(Allocation::locality);
    let survive = options.survive.or(inherited.as_ref().map(|own| own.survive)).or(allocation.map(|own| own.survive));
    let region = match &options.source {
        Some(RegionSource::Fixed(region)) => Some(region.clone()),
        Some(RegionSource::Column(_)) => return Err(partitioned_error()),
        Some(RegionSource::None) if of_table.is_some() => {
            return Err(invalid("a partition of a regional table must belong to a region"));
        }
        Some(RegionSource::None) => None,
        None => inherited.or(of_table).map(|own| own.region),
    };
    if region.is_none() && options.survive == Some(Survival::Region) {
        return Err(survive_without_region_error());
    }
    Ok(region.map(|region| Locality { region, survive: survive.unwrap_or_default() }))
}

/// Checks the invariants of this module for the objects that have changed since `before`.
pub(crate) fn check(catalog: &Catalog, before: &Catalog) -> Result<()> {
    if catalog.sites != before.sites {
        check_groups(catalog, before)?;
    }
    for (id, table) in catalog.tables.updated_since(&before.tables) {
        let Some(allocation) = catalog.allocations.get(id) else { continue };
        table.region_column().map_or(Ok(()), |column| check_column_type(table, column))?;
        // The targets of a layout change belong to the next allocation.
        let targets = table.target_fragments().iter().filter(|_| table.target_layout().is_none());
        if let Some((fragment, site)) =
            first_misplaced(catalog, table, allocation, table.fragments.iter().chain(targets))
        {
            let site = catalog.sites.name_of(site);
            let message = format!(
                "cannot store fragment \"{}\" of regional table \"{}\" on site \"{site}\"",
                fragment.name, table.name
            );
            return Err(invalid(message)
                .detail("A regional table stays in the replica groups that suit its options.")
                .hint("Use ALTER TABLE … SET to change its region or what it survives."));
        }
    }
    Ok(())
}

/// Returns a fragment with a replica that contradicts the options of its table, and the site of that replica.
pub(crate) fn first_misplaced<'f>(
    catalog: &Catalog,
    table: &Table,
    allocation: &Allocation,
    mut fragments: impl Iterator<Item = &'f Fragment>,
) -> Option<(&'f Fragment, SiteId)> {
    if allocation.region.is_none() && table.region_column().is_none() {
        return None;
    }
    let is_declared = table.region_column().is_none() && catalog.placement().has_declared_fragments(table);
    fragments.find_map(|fragment| {
        let region = fragment.bounds.region().or(allocation.region.as_deref())?;
        let wanted = Locality::new(region, allocation.survive);
        let suits = |site: SiteId| catalog.sites.locality_of(site).is_some_and(|own| is_declared || own == wanted);
        Some((fragment, fragment.all_replicas().find(|site| !suits(*site))?))
    })
}

fn check_groups(catalog: &Catalog, before: &Catalog) -> Result<()> {
    for group in catalog.sites.groups() {
        let Some(old) = before.sites.get(&group.id).filter(|old| old.options != group.options) else { continue };
        if old.locality() != group.locality() || (group.region().is_some() && old.default_for() != group.default_for())
        {
            return Err(invalid(format!("cannot change the region or the node of replica group \"{}\"", group.name)));
        }
        let Some(region) = group.region().filter(|_| catalog.sites.is_confined(group.id)) else { continue };
        let known = before.sites.storage_sites(group.id);
        for member in catalog.sites.storage_sites(group.id).into_iter().filter(|member| !known.contains(member)) {
            let node = catalog.sites.get(&member).and_then(|site| site.node());
            // A node that has just joined has no group yet.
            if node.and_then(|node| catalog.sites.region_of_node(node)).is_some_and(|own| own != region) {
                let member = catalog.sites.name_of(member);
                return Err(invalid(format!(
                    "site \"{member}\" cannot be a member of replica group \"{}\"",
                    group.name
                ))
                .detail(format!("The members must be in region \"{region}\".")));
            }
        }
    }
    Ok(())
}
