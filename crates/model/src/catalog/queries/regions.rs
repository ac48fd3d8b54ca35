//! The regions of tables and fragments.
//!
//! A *regional table* is a default table that is stored in [regional groups](crate::Locality). Either its allocation
//! names one region, or a column names that of each row. A declared partition has the region of its group.

use super::placement::Placement;
use crate::{Catalog, ColumnId, Error, ErrorKind, Fragment, Locality, Result, Site, SiteId, Survival, Table};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The fewest regions among which a group can survive the loss of one.
const REGIONS_TO_SURVIVE: usize = 3;

/// The number of fragments for each group of a region, so that later nodes can take over some of them.
const FRAGMENTS_PER_GROUP: usize = 4;

impl<'a> Placement<'a> {
    /// Returns true if some of a table's rows belong to a region.
    pub fn is_regional(self, table: &Table) -> bool {
        let is_in_region = |fragment: &Fragment| self.region_of(fragment).is_some();
        table.region_column().is_some()
            || self.locality_of_table(table).is_some()
            || table.fragments.iter().any(is_in_region)
    }

    /// Returns the region of a fragment that is stored in one regional group.
    pub fn region_of(self, fragment: &Fragment) -> Option<&'a str> {
        self.catalog.sites.region_of(only_replica(fragment)?)
    }

    /// Returns the locality of a fragment that is stored in one regional group.
    pub fn locality_of(self, fragment: &Fragment) -> Option<Locality> {
        self.catalog.sites.locality_of(only_replica(fragment)?)
    }

    /// Returns the locality of a table that belongs to one region, or is co-located with one that does.
    pub fn locality_of_table(self, table: &Table) -> Option<Locality> {
        self.catalog.allocations.get(&root_id(self.catalog, table))?.locality()
    }

    /// Returns the value of a table's option `survive`.
    pub fn survival_of(self, table: &Table) -> Survival {
        self.catalog.allocations.get(&root_id(self.catalog, table)).map_or(Survival::Zone, |own| own.survive)
    }

    /// Returns the regions that take new rows: those that are not closed, and have a node that is not drained.
    pub fn open_regions(self) -> BTreeSet<&'a str> {
        let is_open = |group: &&Site| self.catalog.cluster_settings.staying_owner(group).is_some();
        self.catalog.sites.regional_groups().filter(is_open).filter_map(Site::region).collect()
    }

    /// Checks that the cluster can store rows in a locality.
    ///
    /// # Errors
    /// `UndefinedObject` for an unknown region. `NotInPrerequisiteState` if there are too few regions.
    pub fn check_locality(self, locality: &Locality) -> Result<()> {
        let regions = self.open_regions();
        if !regions.contains(locality.region.as_str()) {
            let message = format!("region \"{}\" does not exist", locality.region);
            return Err(Error::new(ErrorKind::UndefinedObject, message)
                .detail(describe_regions(&regions))
                .hint("A region exists once a node has joined the cluster with --region."));
        }
        if locality.survive == Survival::Region && regions.len() < REGIONS_TO_SURVIVE {
            let message = format!("survive = 'region' requires {REGIONS_TO_SURVIVE} regions that store rows");
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message).detail(describe_regions(&regions)));
        }
        Ok(())
    }

    /// Returns each table with a region column that has no fragment in a region yet, together with that region.
    pub fn missing_regions(self) -> Vec<(&'a Arc<Table>, &'a str)> {
        let regions = self.open_regions();
        let mut missing = vec![];
        if regions.is_empty() {
            return missing;
        }
        for table in self.catalog.tables.values().filter(|table| table.region_column().is_some()) {
            let present = table.regions();
            missing.extend(regions.iter().filter(|region| !present.contains(*region)).map(|region| (table, *region)));
        }
        missing
    }

    /// Returns the tables that have rows, or would get them, only in a region.
    pub fn tables_confined_to(self, region: &str) -> Vec<&'a Arc<Table>> {
        let confined = Some(Locality::new(region, Survival::Zone));
        let is_confined = |table: &&Arc<Table>| {
            let is_there = |fragment: &Fragment| self.locality_of(fragment) == confined;
            !table.is_global() && (self.locality_of_table(table) == confined || table.fragments.iter().any(is_there))
        };
        self.catalog.tables.values().filter(is_confined).collect()
    }

    /// Returns the columns by whose hash a table with a region column spreads: the rest of its key, as far as equal
    /// values have equal hashes.
    pub fn key_within_region(self, table: &Table, region_column: ColumnId) -> Vec<ColumnId> {
        self.hashable_key(table, &[region_column])
    }

    /// Returns true if a table with a region column has yet to spread, and can do so without blocking its writers.
    pub fn can_spread_within_regions(self, table: &Table) -> bool {
        let Some(column) = table.region_column().filter(|_| table.has_one_fragment_per_region()) else { return false };
        let key = self.key_within_region(table, column);
        !key.is_empty()
            && self.check_may_be_split(table).is_ok()
            && self.can_hash_online(table, &key)
            && self.co_located_tables(table.id).iter().all(|own| !own.has_unfinished_parts())
    }

    /// Returns the number of fragments that a spread table has in each region.
    pub(crate) fn fragments_per_region(self) -> u32 {
        let size = |region: &str| self.catalog.sites.groups_of(Some(&Locality::new(region, Survival::Zone))).len();
        let largest = self.open_regions().into_iter().map(size).max().unwrap_or(1);
        spread_count(largest)
    }

    /// Returns the number of shards to which a partition spreads among the groups of a locality.
    pub(crate) fn shards_per_partition(self, locality: Option<&Locality>) -> u32 {
        spread_count(self.catalog.sites.groups_of(locality).len())
    }
}

fn spread_count(groups: usize) -> u32 {
    (groups * FRAGMENTS_PER_GROUP).min(256) as u32
}

impl Table {
    /// Returns the values that the table accepts in its region column.
    pub fn regions(&self) -> BTreeSet<&str> {
        self.fragments.iter().filter_map(|fragment| fragment.bounds.region()).collect()
    }

    /// Returns the error for a row whose region column names no region.
    pub fn unknown_region_error(&self, row: &[crate::Value]) -> Option<Error> {
        let position = self.position(self.region_column()?)?;
        let column = &self.columns[position].name;
        let table = &self.name;
        let message = match row.get(position)? {
            crate::Value::Text(region) => {
                format!("unknown region \"{region}\" in column \"{column}\" of table \"{table}\"")
            }
            _ => format!("null value in region column \"{column}\" of table \"{table}\""),
        };
        Some(Error::new(ErrorKind::CheckViolation, message).detail(describe_regions(&self.regions())).table(table))
    }
}

fn describe_regions(regions: &BTreeSet<&str>) -> String {
    if regions.is_empty() {
        return "No node of a cluster with default_replication = 'quorum' has a region.".to_owned();
    }
    format!("The regions are: {}.", Vec::from_iter(regions.iter().copied()).join(", "))
}

fn root_id(catalog: &Catalog, table: &Table) -> crate::RelationId {
    catalog.tables.get(&table.id).map_or(table.id, |table| catalog.tables.root_of(table).id)
}

fn only_replica(fragment: &Fragment) -> Option<SiteId> {
    if let [site] = fragment.replicas[..] { Some(site) } else { None }
}
