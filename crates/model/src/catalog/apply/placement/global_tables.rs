//! Checks the definitions of global tables, and gives each of their copies the ID under which it is stored.
//!
//! Invariants:
//! - A global table has one fragment, and Atoll alone chooses the sites of its replicas.
//! - A copy keeps its ID for as long as it exists, and no other copy ever has that ID.

use crate::catalog::apply::errors::invalid;
use crate::{
    Catalog, CatalogCommand, Error, Fragment, FragmentId, Fragmentation, Replication, Result, SiteId, StoredCopy, Table,
};
use std::sync::Arc;

/// Checks the tables that a command has changed, and updates their copies.
pub(crate) fn reconcile(catalog: &mut Catalog, before: &Catalog, command: &CatalogCommand) -> Result<()> {
    let changed: Vec<Arc<Table>> = catalog.tables.updated_since(&before.tables).map(|(_, own)| own.clone()).collect();
    for table in changed {
        check(catalog, before, &table, command)?;
        let mut copies = vec![];
        for fragment in global_fragments(&table) {
            for site in fragment.all_replicas() {
                let stored_id = match earlier_id(before, &table, fragment.id, site) {
                    Some(id) => id,
                    None => FragmentId(catalog.fresh_id()?),
                };
                copies.push(StoredCopy { fragment: fragment.id, site, stored_id });
            }
        }
        copies.sort_by_key(|copy| copy.stored_id);
        if copies == table.repartitioning.copies {
            continue;
        }
        let mut table = Arc::unwrap_or_clone(table);
        if let Some(rekey) = table.repartitioning.in_progress.as_mut().and_then(|own| own.rekey.as_deref_mut()) {
            Arc::make_mut(&mut rekey.target).repartitioning.copies.clone_from(&copies);
        }
        table.repartitioning.copies = copies;
        catalog.tables.insert(table.id, Arc::new(table));
    }
    Ok(())
}

/// Returns true if the target fragments of a table, if it has any, will be those of a global table.
fn has_global_targets(table: &Table) -> bool {
    table.target_layout().map_or(table.is_global(), |layout| layout.replication == Replication::Global)
}

/// Returns the fragments and the target fragments whose replicas are copies.
fn global_fragments(table: &Table) -> impl Iterator<Item = &Fragment> {
    let current = table.fragments.iter().filter(move |_| table.is_global());
    current.chain(table.target_fragments().iter().filter(move |_| has_global_targets(table)))
}

/// Returns the ID of an existing copy. The IDs in `table` itself may be those of a template or of a backup.
fn earlier_id(before: &Catalog, table: &Table, fragment: FragmentId, site: SiteId) -> Option<FragmentId> {
    // A rewrite takes the fragment of another table, and a repartition its own target.
    let owner = before.placement().fragment_by_id(fragment).map(|(owner, _)| owner);
    let owner = owner.or_else(|| before.tables.get(&table.id))?;
    Some(owner.stored_id(fragment, site)).filter(|id| *id != fragment)
}

fn check(catalog: &Catalog, before: &Catalog, table: &Table, command: &CatalogCommand) -> Result<()> {
    if matches!(command, CatalogCommand::Transfer(_)) {
        let mut owners = table.fragments.iter().filter_map(|own| before.placement().fragment_by_id(own.id));
        if let Some((owner, _)) = owners.find(|(owner, _)| owner.is_global() != table.is_global()) {
            return Err(Error::unsupported(format!("global table \"{}\" cannot become a partition", owner.name))
                .hint("Use ALTER TABLE … SET (replication = 'default') first."));
        }
    }
    let becomes_global = has_global_targets(table);
    if !table.is_global() && !becomes_global {
        return Ok(());
    }
    if table.is_global() && (matches!(command, CatalogCommand::BeginMove { .. }) || table.is_moving_by_repartition()) {
        return Err(Error::unsupported(format!("cannot move a copy of global table \"{}\"", table.name))
            .detail("A global table has a copy in every default replica group."));
    }
    let target_scheme = table.target_layout().filter(|_| becomes_global).map(|layout| &layout.fragmentation);
    let scheme = target_scheme.unwrap_or(&table.fragmentation);
    let is_adopted = |fragment: &Fragment| !fragment.adopted.is_empty();
    // The staging tables of a restore are in a temporary schema too.
    let is_requested = matches!(command, CatalogCommand::CreateTable(_) | CatalogCommand::Layout { .. });
    let reason = if matches!(scheme, Fragmentation::Derived { .. }) {
        "A table cannot be co-located with a global table, and needs only a foreign key to it."
    } else if *scheme != Fragmentation::None {
        "A global table has one fragment."
    } else if is_requested && catalog.schemas.is_temporary(table.name.schema()) {
        "It is temporary."
    } else if catalog.topics.contains_key(&table.id) {
        "It is a topic."
    } else if global_fragments(table).any(is_adopted) {
        "It is adopted from an external database."
    } else {
        return Ok(());
    };
    Err(invalid(format!("table \"{}\" cannot have replication = 'global'", table.name)).detail(reason))
}
