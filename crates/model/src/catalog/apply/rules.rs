//! Changes to triggers, policies and the options of views.
//!
//! Invariant: only existing relations have rules, and no leaderless table has a trigger.

use crate::catalog::objects::{limits, names};
use crate::{
    Catalog, DatabaseId, Error, ErrorKind, NamedObject, Policy, RelationId, RelationName, Result, RowSecurity,
    RuleChange, Table, Tag, Trigger, TriggerEvent, ViewOptions, choose_name,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of triggers, and of policies, on one relation.
const MAX_RULES: usize = 1000;

pub(super) fn change(catalog: &mut Catalog, name: &RelationName, change: &RuleChange) -> Result<()> {
    let Some(&(NamedObject::Table(relation) | NamedObject::View(relation))) = catalog.names.get(name) else {
        return Err(names::no_relation(name));
    };
    match change {
        RuleChange::PutTrigger(trigger) => put_trigger(catalog, relation, name, trigger)?,
        RuleChange::PutPolicy(policy) => put_policy(catalog, relation, name, policy)?,
        RuleChange::EnableForeignKeys(true) => _ = catalog.unchecked_tables.remove(&relation),
        RuleChange::EnableForeignKeys(false) => _ = catalog.unchecked_tables.insert(relation),
        RuleChange::EnableRowSecurity(enabled) => catalog.row_security.get_or_default(relation).enabled = *enabled,
        RuleChange::ForceRowSecurity(forced) => catalog.row_security.get_or_default(relation).forced = *forced,
        RuleChange::SetViewOptions(options) => _ = catalog.view_options.insert(relation, options.clone()),
    }
    Ok(())
}

fn put_trigger(catalog: &mut Catalog, relation: RelationId, relation_name: &str, trigger: &Trigger) -> Result<()> {
    names::check(&trigger.name)?;
    let mut triggers = catalog.triggers.remove(&relation).unwrap_or_default();
    let replaces = triggers.extract_if(.., |old| old.id == trigger.id).count() > 0;
    let is_taken = |name: &str| triggers.iter().any(|other| other.name == name);
    let name = match &trigger.partition {
        Some(own) if !replaces => choose_name(&own.name, &own.fragment, "part", is_taken),
        _ if is_taken(&trigger.name) => return Err(duplicate_trigger(&trigger.name, relation_name)),
        _ => trigger.name.clone(),
    };
    limits::check("triggers on a relation", triggers.len(), MAX_RULES)?;
    let id = if replaces { trigger.id } else { RelationId(catalog.fresh_id()?) };
    triggers.push(Arc::new(Trigger { id, name, ..trigger.clone() }));
    catalog.triggers.insert(relation, triggers);
    Ok(())
}

fn duplicate_trigger(name: &str, relation: &str) -> Error {
    Error::new(ErrorKind::DuplicateObject, format!("trigger \"{name}\" for relation \"{relation}\" already exists"))
}

/// Checks that the partitions with triggers exist, and that none has or inherits two triggers of one name.
fn check_partition_triggers(table: &Table, triggers: &[Arc<Trigger>]) -> Result<()> {
    let is_generated =
        |position: usize| table.columns[position].expression.is_some() && !table.columns[position].hidden;
    let has_plain_key = !table.fragments.are_salted() && !table.fragmentation_positions().into_iter().any(is_generated);
    let by_name: BTreeMap<_, _> = triggers.iter().map(|own| ((own.declared_name(), own.fragment()), own)).collect();
    for trigger in triggers {
        let (name, Some(fragment)) = (trigger.declared_name(), trigger.fragment()) else { continue };
        let Some(position) = table.fragments.position_of(fragment).filter(|_| has_plain_key) else {
            return Err(Error::unsupported(format!("partition \"{fragment}\" cannot have triggers"))
                .detail("Its table is being repartitioned, or has a salted or generated partition key."));
        };
        if trigger.old_table.is_some()
            || trigger.new_table.is_some()
            || trigger.events.contains(&TriggerEvent::Truncate)
        {
            return Err(Error::unsupported(format!("trigger \"{name}\" is not supported on partition \"{fragment}\""))
                .detail("The triggers of a partition cannot fire on TRUNCATE or have transition tables."));
        }
        let owners = table.fragments.ancestors(position).map(|at| Some(table.fragments[at].name.as_str()));
        let mut namesakes = owners.chain([None]).filter_map(|owner| by_name.get(&(name, owner)));
        if namesakes.any(|other| other.id != trigger.id && (other.for_each_row || other.fragment() == Some(fragment))) {
            return Err(duplicate_trigger(name, fragment));
        }
    }
    Ok(())
}

fn put_policy(catalog: &mut Catalog, table: RelationId, table_name: &str, policy: &Policy) -> Result<()> {
    names::check(&policy.name)?;
    if let Some(role) = policy.roles.iter().find(|role| catalog.roles.named(role).is_none()) {
        return Err(names::no_role(role));
    }
    let mut security = catalog.row_security.remove(&table).unwrap_or_default();
    let replaces = security.policies.extract_if(.., |old| old.id == policy.id).count() > 0;
    if security.policies.iter().any(|other| other.name == policy.name) {
        let message = format!("policy \"{}\" for table \"{table_name}\" already exists", policy.name);
        return Err(Error::new(ErrorKind::DuplicateObject, message));
    }
    limits::check("policies on a table", security.policies.len(), MAX_RULES)?;
    let id = if replaces { policy.id } else { RelationId(catalog.fresh_id()?) };
    security.policies.push(Arc::new(Policy { id, ..policy.clone() }));
    catalog.row_security.insert(table, security);
    Ok(())
}

/// Removes a role from all policies, for DROP OWNED. A policy that names no other role is dropped.
pub(super) fn remove_role(catalog: &mut Catalog, database: DatabaseId, role: &str) {
    let tables = catalog.tables.values().filter(|table| catalog.schemas.database_of(table.name.schema()) == database);
    let tables: Vec<RelationId> = tables.map(|table| table.id).collect();
    for table in tables {
        let Some(security) = catalog.row_security.get_mut(&table) else { continue };
        security.policies.retain(|policy| policy.roles != [role]);
        security.policies.iter_mut().for_each(|policy| Arc::make_mut(policy).roles.retain(|other| other != role));
    }
}

/// Restores the invariants after any command, or rejects the command.
pub(super) fn normalize(catalog: &mut Catalog, checked: &Catalog) -> Result<()> {
    let affected = catalog.tags().affected_since(checked, Tag::TriggerFrom);
    let Catalog { tables, views, triggers, row_security, view_options, unchecked_tables, .. } = catalog;
    let exists = |id: &RelationId| tables.contains_key(id) || views.contains_key(id);
    for id in &affected {
        triggers.retain_entry(id, |triggers| {
            triggers.retain(|trigger| trigger.referenced_table.iter().all(exists));
            triggers.sort_by(|a, b| a.declared_name().cmp(b.declared_name()));
            exists(id) && !triggers.is_empty()
        });
        row_security.retain_entry(id, |security| {
            security.policies.sort_by(|a, b| a.name.cmp(&b.name));
            exists(id) && *security != RowSecurity::default()
        });
        view_options.retain_entry(id, |options| exists(id) && *options != ViewOptions::default());
    }
    unchecked_tables.retain(exists);

    for (table, own) in affected.iter().filter_map(|id| tables.get(id).zip(triggers.get(id))) {
        check_partition_triggers(table, own)?;
    }
    let mut with_triggers = affected.iter().filter(|id| triggers.contains_key(id)).filter_map(|id| tables.get(id));
    if let Some(table) = with_triggers.find(|table| table.leaderless().is_some()) {
        return Err(Error::unsupported(format!("leaderless table \"{}\" cannot have triggers", table.name))
            .detail("Its replicas merge concurrent changes later, without a statement that could fire a trigger."));
    }
    Ok(())
}
