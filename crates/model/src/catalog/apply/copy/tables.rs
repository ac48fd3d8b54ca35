//! Copies the definitions of a template's tables.
//!
//! Invariant: a copy has the columns, indexes and bounds of its original, and its fragments are in the same order. A
//! stored row of the original is therefore a stored row of the copy.

use super::ids::CopiedIds;
use crate::catalog::apply::tables::global_indexes;
use crate::{
    Allocation, Catalog, CollationRef, Column, ColumnId, DatabaseId, Error, ForeignKey, Fragment, FragmentBounds,
    FragmentId, Fragmentation, Generated, Result, SiteId, Table, Value,
};
use std::sync::Arc;

/// Adds the copies of the tables of `source`, with their allocations and global indexes.
pub(super) fn copy(catalog: &mut Catalog, source: &Catalog, ids: &CopiedIds, database: DatabaseId) -> Result<()> {
    // A server without default groups has no unspread tables.
    let home_group = source.placement().home_groups(None).ok().and_then(|groups| groups.get(&database).copied());
    for old in source.tables.values().filter(|table| ids.copy_of(table.id).is_some()) {
        check_can_copy(source, old)?;
        // The copy of a regional table stays in the groups of its original.
        let is_unspread =
            source.placement().is_unspread(source.tables.root_of(old)) && !source.placement().is_regional(old);
        let new = Arc::new(definition(ids, old, home_group.filter(|_| is_unspread)));
        if let Some(allocation) = source.allocations.get(&old.id) {
            let family = allocation.family.map(|founder| ids.relation(founder));
            catalog.allocations.insert(new.id, Allocation { family, ..allocation.clone() });
        }
        catalog.tables.insert(new.id, new.clone());
        for global in &old.global_indexes {
            global_indexes::create_for_empty_table(catalog, &new, global.index)?;
        }
    }
    Ok(())
}

fn check_can_copy(source: &Catalog, table: &Table) -> Result<()> {
    table.fragments.iter().try_for_each(|fragment| table.check_not_lost(fragment))?;
    let mut sites = table.fragments.iter().flat_map(permanent_replicas);
    let reason = if source.topics.contains_key(&table.id) {
        "It is a topic.".to_owned()
    } else if table.leaderless().is_some() {
        "It is leaderless.".to_owned()
    } else if !sites.all(|site| source.sites.is_stored_embedded(site)) {
        "It is stored in an external database.".to_owned()
    } else if let Some(key) = table.foreign_keys.iter().find(|key| mixes_ids_and_numbers(source, table, key)) {
        format!("Its foreign key \"{}\" compares object IDs, which change in a copy, with numbers.", key.name)
    } else {
        return Ok(());
    };
    Err(Error::unsupported(format!("cannot copy table \"{}\"", table.name)).detail(reason))
}

fn mixes_ids_and_numbers(source: &Catalog, child: &Table, key: &ForeignKey) -> bool {
    let holds_ids =
        |table: &Table, id: ColumnId| table.columns.iter().any(|own| own.id == id && own.holds_object_ids());
    let Some(parent) = source.tables.get(&key.parent) else { return false };
    let mut pairs = key.columns.iter().zip(&key.parent_columns);
    pairs.any(|(own, other)| holds_ids(child, *own) != holds_ids(parent, *other))
}

/// Returns the sites that store a fragment once they have caught up. The targets of unfinished moves do not count.
fn permanent_replicas(fragment: &Fragment) -> Vec<SiteId> {
    let catching_up = fragment.joining.iter().filter(|(_, replica)| replica.stale);
    let behind = catching_up.chain(&fragment.stale_replicas).filter(|(_, replica)| replica.replaces.is_none());
    fragment.replicas.iter().copied().chain(behind.map(|(site, _)| *site)).collect()
}

/// Returns the copy of a table, without its global indexes. Its fragments are in `group`, or else on the same sites.
fn definition(ids: &CopiedIds, old: &Table, group: Option<SiteId>) -> Table {
    let fragment = |old: &Fragment| {
        let bounds = match &old.bounds {
            FragmentBounds::Derived(parent) => FragmentBounds::Derived(FragmentId(ids.id(parent.0))),
            other => other.clone(),
        };
        let replicas = group.map_or_else(|| permanent_replicas(old), |group| vec![group]);
        Fragment::serving(FragmentId(ids.id(old.id.0)), old.name.clone(), bounds, replicas)
    };
    let mut new = Table {
        id: ids.relation(old.id),
        name: ids.name(&old.name),
        global_indexes: vec![],
        numbered_like: old.numbered_like.map(|id| ids.relation(id)),
        fragments: old.fragments.iter().map(fragment).collect(),
        ..old.clone()
    };
    new.repartitioning.in_progress = None;
    new.repartitioning.replica_change = None;
    new.columns.iter_mut().for_each(|column| translate_column(ids, column));
    new.foreign_keys.iter_mut().for_each(|key| key.parent = ids.relation(key.parent));
    if let Fragmentation::Derived { parent, .. } = &mut new.fragmentation {
        *parent = ids.relation(*parent);
    }
    new
}

fn translate_column(ids: &CopiedIds, column: &mut Column) {
    if let Some(declared) = &mut column.declared {
        declared.ty = ids.type_ref(declared.ty);
    }
    if let Some(CollationRef::Defined(collation)) = &mut column.collation {
        *collation = ids.relation(*collation);
    }
    if let Some(Generated::ByDefault(sequence) | Generated::Always(sequence)) = &mut column.generated {
        *sequence = ids.relation(*sequence);
    }
    // The value would name an object of the template, and no copied row lacks the column.
    if column.holds_object_ids() {
        column.missing = Value::Null;
    }
}
