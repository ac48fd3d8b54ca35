//! Checks each published catalog against the invariants of layouts and global indexes. Only tests run these checks.

use crate::metadata::persist::Purge;
use atoll_model::{Catalog, Fragment, Table, invariant};
use std::collections::BTreeSet;

/// Checks the catalog that replaces `previous`, which may be several versions older.
pub(super) fn check_change(previous: &Catalog, next: &Catalog, dropped: &[Purge]) {
    invariant!(previous.version() < next.version(), "catalogs are published in the order of their versions");
    for (_, table) in next.tables().updated_since(previous.tables()) {
        check_table(next, table);
    }
    for (id, state) in next.global_index_states().iter() {
        let Some(old) = previous.global_index_states().get(id) else { continue };
        invariant!(
            (old.generation, old.is_complete) <= (state.generation, state.is_complete),
            "the index with entry table {id} becomes incomplete only in a new generation"
        );
    }
    for (site, fragment) in dropped {
        invariant!(!has_replica(next, (*site, *fragment)), "dropped fragment {fragment} has left site {site}");
    }
}

/// Returns true if a fragment has a replica on a site, in any state.
pub(crate) fn has_replica(catalog: &Catalog, (site, fragment): Purge) -> bool {
    let owner = catalog.placement().fragment_by_id(fragment);
    owner.is_some_and(|(table, position)| table.fragments[position].all_replicas().any(|own| own == site))
}

fn check_table(catalog: &Catalog, table: &Table) {
    let mut ids = BTreeSet::new();
    for fragment in table.fragments.iter().chain(table.target_fragments()) {
        invariant!(ids.insert(fragment.id), "the fragments and targets of table {} are distinct", table.name);
        check_fragment(catalog, fragment);
    }
    for global in &table.global_indexes {
        let has_entries = catalog.tables().contains_key(&global.entries);
        let has_state = catalog.global_index_states().contains_key(&global.entries);
        invariant!(has_entries && has_state, "each global index of table {} has entries and a state", table.name);
    }
}

fn check_fragment(catalog: &Catalog, fragment: &Fragment) {
    let id = fragment.id;
    invariant!(!fragment.replicas.is_empty(), "fragment {id} has a serving replica");
    let mut sites = BTreeSet::new();
    for site in fragment.all_replicas() {
        invariant!(sites.insert(site), "the replica of fragment {id} on site {site} is in one state");
        invariant!(catalog.sites().contains_key(&site), "site {site} of fragment {id} exists");
    }
}
