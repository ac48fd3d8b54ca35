//! Draws the statements that change single fragments.
//!
//! Invariant: a statement keeps the number of a fragment's replicas, and the kind of their sites.

use atoll_model::{Catalog, Fragment, FragmentBounds, Fragmentation, Site, SiteId, SqlType, Table};
use atoll_sim::Rng;

use crate::cluster::simulation::search::workload::Shape;

/// The number of fragments from which a table is no longer split. Each one makes scans cost more.
const MAX_FRAGMENTS: usize = 14;

/// The value that is salted. Most columns of small integers have it.
const SALTED_KEY: i32 = 1;

#[derive(Clone, Copy, Debug)]
pub enum FragmentChange {
    Move,
    Split,
    Merge,
    Salt,
    Rebuild,
}

impl FragmentChange {
    /// Returns a statement for a table that is not co-located with a parent, unless its layout rules the change out.
    pub fn draw_statement(self, shape: Shape, catalog: &Catalog, table: &Table, rng: &mut Rng) -> Option<String> {
        // A node without a majority shows this site in place of the replicas that it must not use.
        if catalog.sites().named("(withheld)").is_some() {
            return None;
        }
        // The copies of a global table follow the default groups.
        if table.is_global() {
            return None;
        }
        let fragment = rng.pick(&table.fragments)?;
        let name = qualified_name(table, fragment);
        let wait = rng.chance(600);
        match self {
            FragmentChange::Move => {
                let from = *rng.pick(&fragment.replicas)?;
                let to = *rng.pick(&move_targets(catalog, table, fragment, from))?;
                let from = catalog.sites().name_of(from);
                let to = catalog.sites().name_of(to);
                Some(format!("MOVE FRAGMENT {name} FROM {from} TO {to} WITH (wait = {wait})"))
            }
            FragmentChange::Split => {
                let is_divisible =
                    matches!(fragment.bounds, FragmentBounds::Hash { .. } | FragmentBounds::Range { .. });
                (is_divisible && table.fragments.len() < MAX_FRAGMENTS).then(|| format!("SPLIT FRAGMENT {name}"))
            }
            FragmentChange::Merge => {
                let other = table.fragments.iter().find(|other| {
                    fragment.bounds.merged_with(&other.bounds).or(other.bounds.merged_with(&fragment.bounds)).is_some()
                })?;
                Some(format!("MERGE FRAGMENTS \"{}\", {name}", other.name))
            }
            FragmentChange::Salt if table.fragments.are_salted() => {
                Some(format!("ALTER TABLE \"{}\" UNSALT KEY ({SALTED_KEY})", table.name))
            }
            FragmentChange::Salt => {
                let buckets = rng.between(2, 3);
                let statement =
                    format!("ALTER TABLE \"{}\" SALT KEY ({SALTED_KEY}) INTO {buckets} BUCKETS", table.name);
                can_be_salted(table).then_some(statement)
            }
            // Together with the loss of a node, this would be a second failure.
            FragmentChange::Rebuild if shape.may_lose_node => None,
            FragmentChange::Rebuild => {
                let sites: Vec<SiteId> =
                    fragment.replicas.iter().flat_map(|site| catalog.sites().storage_sites(*site)).collect();
                let least = if catalog.sites().is_group(fragment.replicas[0]) { 3 } else { 2 };
                let site = catalog.sites().name_of(*rng.pick(&sites)?);
                (sites.len() >= least).then(|| format!("REBUILD FRAGMENT {name} AT {site} WITH (wait = {wait})"))
            }
        }
    }
}

pub fn qualified_name(table: &Table, fragment: &Fragment) -> String {
    format!("\"{}\" OF \"{}\"", fragment.name, table.name)
}

/// Returns the sites to which a replica can move. A move to a member of its group changes the group's leader.
fn move_targets(catalog: &Catalog, table: &Table, fragment: &Fragment, from: SiteId) -> Vec<SiteId> {
    let sites = catalog.sites();
    let is_suitable = |site: &Site| {
        if !sites.is_group(from) {
            sites.is_stored_embedded(site.id) && !sites.is_group(site.id)
        } else if table.is_entry_table() {
            sites.is_default_group(site.id)
        } else {
            sites.is_group(site.id) || sites.storage_sites(from).contains(&site.id)
        }
    };
    let suitable = sites.values().filter(|site| is_suitable(site) && site.region().is_none()).map(|site| site.id);
    suitable.filter(|site| fragment.all_replicas().all(|own| own != *site)).collect()
}

/// Returns true if a table is hashed by one integer column that several rows can share.
fn can_be_salted(table: &Table) -> bool {
    let Fragmentation::Hash(columns) = &table.fragmentation else { return false };
    let [position] = table.fragmentation_positions()[..] else { return false };
    *columns != table.key
        && !table.is_entry_table()
        && matches!(table.columns[position].ty, SqlType::Int4 | SqlType::Int8)
}
