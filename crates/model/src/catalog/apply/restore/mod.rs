//! The catalog changes of RESTORE. One command creates staging tables in a temporary schema. After they are loaded,
//! another gives their fragments to the restored tables, and installs all other objects.
//!
//! Invariant: until the second command, dropping the temporary schema undoes the restore.

mod cluster;
mod sites;
mod staging;
mod table;

pub(super) use cluster::check_empty;

use crate::catalog::apply::tables::global_indexes;
use crate::catalog::apply::{change_log, follow};
use crate::{
    Catalog, Follow, RelationId, RelationName, RemovedRows, RestorePlan, RestoreScope, RestoreStep, Result, SchemaId,
    SiteMapping, Table, Tag,
};
use std::collections::BTreeSet;
use std::sync::Arc;

impl RestorePlan {
    /// Plans to restore objects of `source`. Its temporary schemas, if any, are restored as abandoned ones.
    ///
    /// # Errors
    /// - `NotInPrerequisiteState` if the target must be empty and is not.
    /// - `UndefinedObject` if a site has no counterpart in the target.
    pub fn new(mut source: Catalog, scope: RestoreScope, target: &Catalog, mapping: &SiteMapping) -> Result<Self> {
        if target.is_standby() && scope == RestoreScope::Cluster {
            // The log continues the online changes that are in progress, so their hidden columns must be copied.
            check_empty(target, None)?;
            let follow = Follow::new(&source, target, mapping, &RemovedRows::default())?;
            let source = follow::with_definitions(target, &follow)?;
            return Ok(RestorePlan { source, scope, new_groups: vec![], warnings: BTreeSet::new() });
        }
        global_indexes::drop_all(&mut source);
        change_log::remove_stream(&mut source);
        for id in source.tags().ids(Tag::Preparing) {
            if let Some(table) = source.tables.get_mut(&id) {
                Arc::make_mut(table).discard_parts(&[]);
            }
        }
        let mut warnings = BTreeSet::new();
        match &scope {
            RestoreScope::Cluster => cluster::prepare(&mut source, target, mapping, &mut warnings)?,
            RestoreScope::Table(id, _) => table::detach(&mut source, *id, &mut warnings)?,
        }
        let mut plan = RestorePlan { source: source.clone(), scope, new_groups: vec![], warnings };
        let mut placer = sites::Placer::new(&source, target, mapping)?;
        for table in plan.tables().cloned().collect::<Vec<_>>() {
            let (mut table, allocation) = placer.place(&table, &mut plan.warnings)?;
            table.remove_orders(|index, _| index.invalid);
            while let Some(name) = table.indexes.iter().find(|index| index.invalid).map(|index| index.name.clone()) {
                table.take_index(&name);
                table.partition_members.retain(|member| member.name != name);
                plan.source.names.remove(&table.name.sibling(&name));
                plan.warnings.insert(format!("invalid index \"{name}\" is not restored"));
            }
            plan.source.allocations.insert(table.id, allocation);
            plan.source.tables.insert(table.id, Arc::new(table));
        }
        plan.new_groups = placer.into_new_groups();
        Ok(plan)
    }

    /// Returns the tables to restore, with the table and fragment IDs of the backup.
    pub fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.source.tables.values().filter(|table| match self.scope {
            RestoreScope::Cluster => true,
            RestoreScope::Table(id, _) => table.id == id,
        })
    }

    /// Returns the IDs that the restored sequences have in the backup. Their new IDs are in the same order.
    pub fn sequences(&self) -> Vec<RelationId> {
        match self.scope {
            RestoreScope::Cluster => self.source.sequences.keys().copied().collect(),
            RestoreScope::Table(id, _) => table::sequences(&self.source, id).map(|sequence| sequence.id).collect(),
        }
    }

    /// Returns the name of the staging table for a table of the backup.
    pub fn staging_name(schema: SchemaId, table: RelationId) -> RelationName {
        RelationName::new(schema, &format!("restore_{table}"))
    }
}

pub(super) fn apply(catalog: &mut Catalog, plan: &RestorePlan, step: RestoreStep) -> Result<()> {
    match step {
        RestoreStep::ReserveIds => catalog.next_id = catalog.next_id.max(plan.source.next_id),
        RestoreStep::Stage(schema) => {
            if plan.scope == RestoreScope::Cluster {
                check_empty(catalog, Some(schema))?;
            }
            staging::create(catalog, plan, schema)?;
        }
        RestoreStep::Publish(schema) => {
            let tables = plan.tables().map(|table| staging::with_loaded_fragments(catalog, schema, table));
            let tables = tables.collect::<Result<Vec<_>>>()?;
            staging::discard(catalog, schema);
            match &plan.scope {
                RestoreScope::Cluster => cluster::install(catalog, &plan.source, tables)?,
                RestoreScope::Table(id, name) => {
                    tables.into_iter().try_for_each(|new| table::install(catalog, &plan.source, *id, new, name))?;
                }
            }
            // A site that stores no fragment may have been dropped during the load.
            for allocation in catalog.allocations.values_mut() {
                allocation.sites.retain(|site| catalog.sites.contains_key(site));
            }
        }
        RestoreStep::Discard(schema) => staging::discard(catalog, schema),
    }
    Ok(())
}
