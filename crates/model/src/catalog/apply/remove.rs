//! Drops relations with their dependents, and truncates tables.

use super::dependencies::{StoredStatement, dependent_objects_error, format_dependents};
use super::{dependencies, sequences};
use crate::{
    Catalog, Consumer, Endpoint, Error, ErrorKind, Fragment, FragmentBounds, FragmentId, NamedObject, RelationId,
    RelationName, Result, Sequence, Table, Tag, View,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) fn drop_table(catalog: &mut Catalog, name: &RelationName, cascade: bool) -> Result<()> {
    let table = match catalog.names.get(name) {
        Some(NamedObject::Table(id)) => catalog.tables.get(id).cloned(),
        Some(NamedObject::Fragment(_)) => return drop_fragment(catalog, name),
        Some(object) => {
            let hint = match object {
                NamedObject::View(_) => "Use DROP VIEW to remove a view.",
                NamedObject::Index(_) => "Use DROP INDEX to remove an index.",
                _ => "Use DROP SEQUENCE to remove a sequence.",
            };
            return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a table")).hint(hint));
        }
        None => None,
    }
    .ok_or_else(|| Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist")))?;
    drop_topic_consumers(catalog, &table, cascade)?;
    let object = format!("table {name}");
    let derived: Vec<String> = catalog
        .tags()
        .derived_from(table.id)
        .iter()
        .map(|t| format!("table {} is derived from {object}", t.name))
        .collect();
    if !derived.is_empty() {
        return Err(Error::new(
            ErrorKind::DependentObjects,
            format!("cannot drop {object} because other objects depend on it"),
        )
        .detail(format_dependents(&derived))
        .hint("Drop the derived tables first. Their placement depends on this table."));
    }
    let children: Vec<(RelationId, String)> = catalog
        .tags()
        .references_to(table.id)
        .filter(|(child, _)| child.id != table.id)
        .map(|(child, key)| (child.id, format!("constraint {} on table {} depends on {object}", key.name, child.name)))
        .collect();
    if !cascade && !children.is_empty() {
        let lines: Vec<String> = children.into_iter().map(|(_, line)| line).collect();
        return Err(dependent_objects_error(&object, &lines));
    }
    drop_dependents(catalog, &object, table.id, cascade)?;
    for (child, _) in children {
        if let Some(child) = catalog.tables.get_mut(&child) {
            Arc::make_mut(child).foreign_keys.retain(|k| k.parent != table.id);
        }
    }
    remove_table_entries(catalog, &table);
    Ok(())
}

pub(super) fn remove_table_entries(catalog: &mut Catalog, table: &Table) {
    catalog.names.remove(&table.name);
    if let Some(name) = &table.primary_key {
        catalog.names.remove(&table.name.sibling(name));
    }
    for index in table.declared_indexes() {
        catalog.names.remove(&table.name.sibling(&index.name));
    }
    for fragment in &table.fragments {
        if catalog.names.get(&table.name.sibling(&fragment.name)) == Some(&NamedObject::Fragment(table.id)) {
            catalog.names.remove(&table.name.sibling(&fragment.name));
        }
    }
    let owned: Vec<_> = catalog.tags().owned_sequences(table.id).cloned().collect();
    for sequence in owned {
        remove_sequence_entries(catalog, &sequence);
    }
    catalog.allocations.remove(&table.id);
    catalog.cache_ttls.remove(&table.id);
    catalog.topics.remove(&table.id);
    catalog.materialized.remove(&table.id);
    catalog.tables.remove(&table.id);
}

pub(super) fn remove_sequence_entries(catalog: &mut Catalog, sequence: &Sequence) {
    catalog.names.remove(&sequence.name);
    catalog.sequences.remove(&sequence.id);
}

pub(super) fn drop_sequence(catalog: &mut Catalog, name: &RelationName) -> Result<()> {
    let sequence = match catalog.names.get(name) {
        Some(NamedObject::Sequence(id)) => catalog.sequences.get(id).cloned(),
        Some(_) => return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a sequence"))),
        None => None,
    }
    .ok_or_else(|| Error::new(ErrorKind::UndefinedTable, format!("sequence \"{name}\" does not exist")))?;
    let object = format!("sequence {name}");
    let dependents: Vec<String> = catalog
        .tags()
        .tables(Tag::UsesSequence(sequence.id))
        .flat_map(|t| t.columns.iter().map(move |c| (t, c)))
        .filter(|(_, c)| catalog.sequences.of_column(c).is_some_and(|used| used.id == sequence.id))
        .map(|(t, c)| format!("default value for column {} of table {} depends on {object}", c.name, t.name))
        .collect();
    if !dependents.is_empty() {
        return Err(dependent_objects_error(&object, &dependents));
    }
    drop_dependents(catalog, &object, sequence.id, false)?;
    remove_sequence_entries(catalog, &sequence);
    Ok(())
}

pub(super) fn drop_index(catalog: &mut Catalog, name: &RelationName) -> Result<()> {
    let table = match catalog.names.get(name) {
        Some(NamedObject::Index(id)) => catalog.tables.get(id).cloned(),
        Some(_) => return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not an index"))),
        None => None,
    }
    .ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("index \"{name}\" does not exist")))?;
    let index = table.indexes.iter().find(|i| i.name == name.as_str());
    if index.is_none_or(|i| i.constraint) {
        return Err(Error::new(
            ErrorKind::DependentObjects,
            format!("cannot drop index {name} because constraint {name} on table {} requires it", table.name),
        )
        .hint(format!("You can drop constraint {name} on table {} instead.", table.name)));
    }
    remove_index(catalog, (*table).clone(), name)
}

/// Removes a secondary index. Fails if foreign keys depend on it.
pub(super) fn remove_index(catalog: &mut Catalog, mut table: Table, name: &str) -> Result<()> {
    let Some(index) = table.take_index(name) else { return Ok(()) };
    table.partition_members.retain(|member| member.name != name);
    catalog.names.remove(&table.name.sibling(name));
    let id = table.id;
    catalog.tables.insert(id, Arc::new(table));
    if !index.unique {
        return Ok(());
    }
    let Some(table) = catalog.tables.get(&id).cloned() else { return Ok(()) };
    let orphaned: Vec<(RelationId, String)> = catalog
        .tags()
        .references_to(id)
        .filter(|(_, key)| table.keys_on(&key.parent_columns).next().is_none())
        .map(|(child, key)| (child.id, key.name.clone()))
        .collect();
    drop_foreign_keys(catalog, &format!("index {name}"), orphaned, false)
}

/// Drops the foreign keys that depend on `object` with `cascade`, and otherwise fails if there are any.
pub(super) fn drop_foreign_keys(
    catalog: &mut Catalog,
    object: &str,
    keys: Vec<(RelationId, String)>,
    cascade: bool,
) -> Result<()> {
    if !keys.is_empty() && !cascade {
        let lines: Vec<String> = keys
            .iter()
            .map(|(child, key)| {
                let child = catalog.tables.get(child).map_or("", |t| t.name.as_str());
                format!("constraint {key} on table {child} depends on {object}")
            })
            .collect();
        return Err(dependent_objects_error(object, &lines));
    }
    for (child, key) in keys {
        if let Some(child) = catalog.tables.get_mut(&child) {
            Arc::make_mut(child).foreign_keys.retain(|k| k.name != key);
        }
    }
    Ok(())
}

/// Empties tables and partitions by assigning a new ID to each of their fragments. Adopted fragments keep their IDs, so
/// the caller must delete their rows.
pub(super) fn truncate(catalog: &mut Catalog, names: &[RelationName], restart_identity: bool) -> Result<()> {
    let mut truncated = vec![];
    let mut whole = vec![];
    for name in names {
        let (id, is_whole) = match catalog.fragment(name) {
            Some((table, _)) => (table.id, false),
            None => (catalog.table_named(name)?.id, true),
        };
        truncated.push(id);
        if is_whole && !whole.contains(&id) {
            whole.push(id);
        }
    }
    for id in &truncated {
        if let Some((child, _)) = catalog.tags().references_to(*id).find(|(child, _)| !whole.contains(&child.id)) {
            let c = &child.name;
            let p = catalog.tables.get(id).map_or("", |t| t.name.as_str());
            return Err(Error::unsupported("cannot truncate a table referenced in a foreign key constraint")
                .detail(format!("Table \"{c}\" references \"{p}\"."))
                .hint(format!("Truncate table \"{c}\" at the same time, or use TRUNCATE ... CASCADE.")));
        }
    }
    let mut new_ids: BTreeMap<FragmentId, FragmentId> = BTreeMap::new();
    let mut emptied = BTreeSet::new();
    for name in names {
        let Some((table, partition)) = catalog.relation(name) else { continue };
        let mut table = Table::clone(table);
        // Co-located tables keep a fragment beside each shard.
        if !catalog.tags().any(Tag::DerivedFrom(table.id)) {
            for position in table.positions_within(partition).into_iter().rev() {
                table.remove_shards(position);
            }
        }
        for position in table.positions_within(partition) {
            let fragment = &mut table.fragments[position];
            if fragment.adopted.is_empty() && !emptied.contains(&fragment.id) {
                let new_id = FragmentId(catalog.fresh_id()?);
                new_ids.insert(fragment.id, new_id);
                emptied.insert(new_id);
                fragment.id = new_id;
                fragment.lost = false;
            }
        }
        catalog.tables.insert(table.id, Arc::new(table));
    }
    for id in whole.into_iter().filter(|_| restart_identity) {
        sequences::restart_owned_sequences(catalog, id)?;
    }
    let derived: Vec<RelationId> = truncated.iter().flat_map(|id| catalog.tags().ids(Tag::DerivedFrom(*id))).collect();
    for id in derived {
        let Some(table) = catalog.tables.get_mut(&id) else { continue };
        let stale = |f: &Fragment| matches!(f.bounds, FragmentBounds::Derived(p) if new_ids.contains_key(&p));
        if !table.fragments.iter().any(stale) {
            continue;
        }
        for fragment in &mut Arc::make_mut(table).fragments {
            if let FragmentBounds::Derived(parent) = &mut fragment.bounds
                && let Some(new_id) = new_ids.get(parent)
            {
                *parent = *new_id;
            }
        }
    }
    Ok(())
}

fn remove_statement(catalog: &mut Catalog, statement: &StoredStatement) -> Result<()> {
    match statement {
        StoredStatement::Endpoint(endpoint) => remove_endpoint(catalog, endpoint),
        StoredStatement::Consumer(consumer) => remove_consumer(catalog, consumer, true)?,
        // An earlier cascading drop may already have removed this materialized view.
        StoredStatement::Materialized(name) if catalog.table(name).is_some() => drop_table(catalog, name, true)?,
        StoredStatement::Materialized(..) => {}
    }
    Ok(())
}

/// Drops the views and stored statements that depend on a relation. Without `cascade`, fails if there are any.
pub(super) fn drop_dependents(catalog: &mut Catalog, object: &str, relation: RelationId, cascade: bool) -> Result<()> {
    let views = dependencies::dependent_views(catalog, relation);
    let is_dropped = |id: &RelationId| *id == relation || views.iter().any(|view| view.id == *id);
    let stored = dependencies::dependent_statements(catalog, is_dropped);
    if !(cascade || views.is_empty() && stored.is_empty()) {
        let views = views.iter().map(|view| format!("view {} depends on {object}", view.name));
        let stored = stored.iter().map(|stored| format!("{} depends on {object}", stored.name()));
        return Err(dependent_objects_error(object, &views.chain(stored).collect::<Vec<_>>()));
    }
    for view in views {
        remove_view(catalog, &view);
    }
    stored.iter().try_for_each(|stored| remove_statement(catalog, stored))
}

pub(super) fn remove_view(catalog: &mut Catalog, view: &View) {
    catalog.views.remove(&view.id);
    catalog.names.remove(&view.name);
}

pub(super) fn remove_endpoint(catalog: &mut Catalog, endpoint: &Endpoint) {
    catalog.endpoints.remove(&endpoint.id);
    catalog.names.remove(&RelationName::public(&endpoint.definition.name()));
}

/// Drops a declared fragment (`DROP TABLE` on a partition).
pub(super) fn drop_fragment(catalog: &mut Catalog, name: &RelationName) -> Result<()> {
    let mut references = vec![];
    if let Some((table, _)) = catalog.fragment(name) {
        // Self-references count too, because rows in other fragments may reference rows in this one.
        references.extend(catalog.tags().references_to(table.id).map(|(child, key)| {
            format!("constraint {} on table {} depends on table {}", key.name, child.name, table.name)
        }));
    }
    remove_fragment(catalog, name, references)
}

/// Removes a declared fragment with its subpartitions. `references` describes the foreign keys that prevent it.
pub(super) fn remove_fragment(catalog: &mut Catalog, name: &RelationName, references: Vec<String>) -> Result<()> {
    let Some((table, position)) = catalog.fragment(name) else {
        return Err(Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist")));
    };
    if table.fragments.are_salted() && table.fragments.with_buckets(position).len() > 1 {
        return Err(Error::new(
            ErrorKind::DependentObjects,
            format!("cannot drop table {name} because it covers a salted key"),
        )
        .hint("Use ALTER TABLE … UNSALT KEY first."));
    }
    let mut table = (**table).clone();
    let mut dependents: Vec<String> = catalog
        .tags()
        .derived_from(table.id)
        .iter()
        .map(|t| format!("table {} is derived from table {}", t.name, table.name))
        .collect();
    dependents.extend(references);
    if !dependents.is_empty() {
        return Err(Error::new(
            ErrorKind::DependentObjects,
            format!("cannot drop table {name} because other objects depend on it"),
        )
        .detail(format_dependents(&dependents))
        .hint("DELETE the fragment's rows instead, or drop the dependent objects first."));
    }
    for removed in table.remove_partition(position) {
        catalog.names.remove(&name.sibling(&removed.name));
    }
    catalog.tables.insert(table.id, Arc::new(table));
    Ok(())
}

/// Drops a consumer and its tables. Objects that depend on those tables are dropped with `cascade` and cause an
/// error otherwise.
pub(super) fn remove_consumer(catalog: &mut Catalog, consumer: &Consumer, cascade: bool) -> Result<()> {
    for table in [consumer.queue_table, consumer.dead_letter_table] {
        drop_dependents(catalog, &format!("consumer {}", consumer.definition.name), table, cascade)?;
    }
    if let Some(topic) = catalog.topics.get_mut(&consumer.topic) {
        topic.queue_tables.retain(|table| *table != consumer.queue_table);
    }
    for table in [consumer.queue_table, consumer.dead_letter_table] {
        if let Some(table) = catalog.tables.get(&table).cloned() {
            remove_table_entries(catalog, &table);
        }
    }
    catalog.consumers.remove(&consumer.id);
    Ok(())
}

/// Drops the consumers of a topic that is being dropped. Without `cascade`, fails if there are any.
fn drop_topic_consumers(catalog: &mut Catalog, topic: &Table, cascade: bool) -> Result<()> {
    let consumers: Vec<Arc<Consumer>> = catalog.consumers.of_topic(topic.id).cloned().collect();
    if !cascade && !consumers.is_empty() {
        let object = format!("topic {}", topic.name);
        let lines = consumers.iter().map(|c| format!("consumer {} depends on {object}", c.definition.name));
        return Err(dependent_objects_error(&object, &lines.collect::<Vec<_>>()));
    }
    consumers.iter().try_for_each(|consumer| remove_consumer(catalog, consumer, true))
}
