//! Gives a standby the definitions of its primary. The change log has catalogs instead of commands, so a [`Follow`]
//! replaces all definitions at once, and keeps the storage that still suits them.
//!
//! Invariants:
//! - Objects have the primary's IDs. Fragments, sites and entry tables are the standby's own.
//! - The result depends on no earlier catalog of the primary. Following the same catalog again changes no table.
//! - The primary has checked the definitions, so only their placement is checked here.

mod identifiers;
mod layouts;
mod removed_rows;
mod sites;

pub use removed_rows::RemovedRows;

use super::placement::{global_tables, groups, layout, repartition, replica_moves};
use super::services::changefeeds;
use super::tables::global_indexes;
use super::{change_log, privileges};
use crate::{Catalog, CatalogCommand, Follow, HiddenValue, PreparedPart, Result, SessionKey, SiteMapping, Table};
use layouts::Layouts;
use std::sync::Arc;

impl Follow {
    /// Plans to give the standby `own` the definitions of `primary`. The caller must hold the catalog lock until it
    /// has applied the command, and must move the [displaced rows](RemovedRows::displaced).
    ///
    /// # Errors
    /// `UndefinedObject` if the standby lacks a site that `mapping` names, or the broker of a topic.
    pub fn new(primary: &Catalog, own: &Catalog, mapping: &SiteMapping, removed: &RemovedRows) -> Result<Self> {
        let mut source = primary.clone();
        global_indexes::drop_all(&mut source);
        change_log::remove_stream(&mut source);
        changefeeds::remove_changefeeds(&mut source);
        privileges::remove_orphaned_access(&mut source, primary);
        sites::map_brokers(&mut source, own, mapping)?;
        mark_temporary_schemas(&mut source);
        let unfinished = source.tables.values().filter(|table| table.has_unfinished_parts());
        let suspended: Vec<Table> = unfinished.map(|table| suspend_builds(table)).collect();
        source.tables.extend(suspended.into_iter().map(|table| (table.id, Arc::new(table))));
        let sites = sites::map_sites(&source, own, mapping)?;
        Ok(Follow { source, sites, replaced: removed.affected_fragments(own) })
    }
}

/// Detaches the temporary schemas from the primary's nodes. They are kept, because permanent objects can depend on them.
fn mark_temporary_schemas(source: &mut Catalog) {
    for schema in source.schemas.values_mut().filter(|schema| schema.temporary.is_some()) {
        if let Some(key) = &mut Arc::make_mut(schema).temporary {
            key.node = Some(SessionKey::NODE_OF_PRIMARY);
        }
    }
}

/// Returns a table whose invalid indexes are in the first phase of their builds, in which they have no entries. The log
/// lacks the later phases, so the standby builds each index when it becomes valid.
fn suspend_builds(table: &Table) -> Table {
    let mut table = table.clone();
    for index in table.indexes.iter_mut().filter(|index| index.invalid) {
        index.removals = None;
        if let Some(flag) = index.hidden_column(HiddenValue::Pending) {
            index.hidden.retain(|(column, _)| *column != flag);
            table.columns.retain(|column| column.id != flag);
        }
    }
    table.forget_part(&PreparedPart::Targets);
    table
}

pub(super) fn apply(catalog: &mut Catalog, follow: &Follow, command: &CatalogCommand) -> Result<()> {
    let mut own = catalog.clone();
    identifiers::drop_overtaken_entry_tables(&mut own, &follow.source);
    let mut next = with_definitions(&own, follow)?;
    global_indexes::reconcile(&mut next, &own, command);
    repartition::abort_invalidated_repartitions(&mut next, catalog);
    layout::reconcile(&mut next, catalog, command)?;
    global_tables::reconcile(&mut next, catalog, command)?;
    replica_moves::check_replicas_up_to_date(&next.tables, catalog)?;
    groups::check_groups(&next, catalog, catalog)?;
    *catalog = next;
    Ok(())
}

/// Returns the primary's catalog with the standby's own parts and placement.
pub(super) fn with_definitions(own: &Catalog, follow: &Follow) -> Result<Catalog> {
    // A part that is not listed here is followed.
    let mut next = Catalog {
        version: own.version,
        next_id: identifiers::next_own_id(own, &follow.source),
        lookups: own.lookups.clone(),
        standby: own.standby.clone(),
        cluster_settings: own.cluster_settings.clone(),
        sites: own.sites.clone(),
        services: own.services.clone(),
        repositories: own.repositories.clone(),
        change_log: own.change_log.clone(),
        host_rules: own.host_rules.clone(),
        global_index_states: own.global_index_states.clone(),
        ..follow.source.clone()
    };
    Layouts { own, follow, next: &mut next }.place_all()?;
    for id in own.global_index_states.keys() {
        let Some(entries) = own.tables.get(id) else { continue };
        next.tables.insert(*id, entries.clone());
        next.allocations.extend(own.allocations.get(id).map(|allocation| (*id, allocation.clone())));
        for name in entries.index_names().map(|name| entries.name.sibling(name)).chain([entries.name.clone()]) {
            if let Some(object) = own.names.get(&name) {
                next.names.insert(name, *object);
            }
        }
    }
    if next.roles == own.roles {
        next.roles = own.roles.clone();
    }
    if next.databases == own.databases {
        next.databases = own.databases.clone();
    }
    Ok(next.sharing_definitions_with(own))
}
