//! DROP and TRUNCATE of tables, indexes and sequences.

use super::dependencies::{dependent_objects_error, format_dependents};
use crate::catalog::{Catalog, NamedObject, Sequence, Table};
use crate::{Error, ErrorKind, FragmentBounds, FragmentId, RelationId, RelationName, Result, Tag};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Catalog {
    pub(super) fn drop_table(&mut self, name: &RelationName, cascade: bool) -> Result<()> {
        let table = match self.names.get(name) {
            Some(NamedObject::Table(id)) => self.tables.get(id).cloned(),
            Some(NamedObject::Fragment(_)) => return self.drop_fragment(name),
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
        self.drop_topic_consumers(&table, cascade)?;
        let object = format!("table {name}");
        let derived: Vec<String> =
            self.derived_from(table.id).iter().map(|t| format!("table {} is derived from {object}", t.name)).collect();
        if !derived.is_empty() {
            return Err(Error::new(
                ErrorKind::DependentObjects,
                format!("cannot drop {object} because other objects depend on it"),
            )
            .detail(format_dependents(&derived))
            .hint("Drop the derived tables first. Their placement depends on this table."));
        }
        let children: Vec<(RelationId, String)> = self
            .references_to(table.id)
            .filter(|(child, _)| child.id != table.id)
            .map(|(child, key)| {
                (child.id, format!("constraint {} on table {} depends on {object}", key.name, child.name))
            })
            .collect();
        if !cascade && !children.is_empty() {
            let lines: Vec<String> = children.into_iter().map(|(_, line)| line).collect();
            return Err(dependent_objects_error(&object, &lines));
        }
        self.drop_dependents(&object, table.id, cascade)?;
        for (child, _) in children {
            if let Some(child) = self.tables.get_mut(&child) {
                Arc::make_mut(child).foreign_keys.retain(|k| k.parent != table.id);
            }
        }
        self.remove_table_entries(&table);
        Ok(())
    }

    pub(super) fn remove_table_entries(&mut self, table: &Table) {
        self.names.remove(&table.name);
        if let Some(name) = &table.primary_key {
            self.names.remove(&table.name.sibling(name));
        }
        for index in &table.indexes {
            self.names.remove(&table.name.sibling(&index.name));
        }
        for fragment in &table.fragments {
            if self.names.get(&table.name.sibling(&fragment.name)) == Some(&NamedObject::Fragment(table.id)) {
                self.names.remove(&table.name.sibling(&fragment.name));
            }
        }
        let owned: Vec<_> = self.owned_sequences(table.id).cloned().collect();
        for sequence in owned {
            self.remove_sequence_entries(&sequence);
        }
        self.allocations.remove(&table.id);
        self.cache_ttls.remove(&table.id);
        self.topics.remove(&table.id);
        self.materialized.remove(&table.id);
        self.tables.remove(&table.id);
    }

    pub(super) fn remove_sequence_entries(&mut self, sequence: &Sequence) {
        self.names.remove(&sequence.name);
        self.sequences.remove(&sequence.id);
    }

    pub(super) fn drop_sequence(&mut self, name: &RelationName) -> Result<()> {
        let sequence = match self.names.get(name) {
            Some(NamedObject::Sequence(id)) => self.sequences.get(id).cloned(),
            Some(_) => return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a sequence"))),
            None => None,
        }
        .ok_or_else(|| Error::new(ErrorKind::UndefinedTable, format!("sequence \"{name}\" does not exist")))?;
        let object = format!("sequence {name}");
        let dependents: Vec<String> = self
            .tables_tagged(Tag::UsesSequence(sequence.id))
            .flat_map(|t| t.columns.iter().map(move |c| (t, c)))
            .filter(|(_, c)| self.sequence_of(c).is_some_and(|used| used.id == sequence.id))
            .map(|(t, c)| format!("default value for column {} of table {} depends on {object}", c.name, t.name))
            .collect();
        if !dependents.is_empty() {
            return Err(dependent_objects_error(&object, &dependents));
        }
        self.drop_dependents(&object, sequence.id, false)?;
        self.remove_sequence_entries(&sequence);
        Ok(())
    }

    pub(super) fn drop_index(&mut self, name: &RelationName) -> Result<()> {
        let table = match self.names.get(name) {
            Some(NamedObject::Index(id)) => self.tables.get(id).cloned(),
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
        self.remove_index((*table).clone(), name, false)
    }

    /// Removes a secondary index. If foreign keys depend on it, drops them with `cascade` and fails otherwise.
    pub(super) fn remove_index(&mut self, mut table: Table, name: &str, cascade: bool) -> Result<()> {
        let Some(index) = table.take_index(name) else { return Ok(()) };
        table.partition_members.retain(|member| member.name != name);
        self.names.remove(&table.name.sibling(name));
        let id = table.id;
        self.tables.insert(id, Arc::new(table));
        if !index.unique {
            return Ok(());
        }
        let Some(table) = self.tables.get(&id).cloned() else { return Ok(()) };
        let orphaned: Vec<(RelationId, String)> = self
            .references_to(id)
            .filter(|(_, key)| table.keys_on(&key.parent_columns).next().is_none())
            .map(|(child, key)| (child.id, key.name.clone()))
            .collect();
        if !orphaned.is_empty() && !cascade {
            let lines: Vec<String> = orphaned
                .iter()
                .map(|(child, key)| {
                    let child = self.tables.get(child).map_or("", |t| t.name.as_str());
                    format!("constraint {key} on table {child} depends on index {name}")
                })
                .collect();
            return Err(dependent_objects_error(&format!("index {name}"), &lines));
        }
        for (child, key) in orphaned {
            if let Some(child) = self.tables.get_mut(&child) {
                Arc::make_mut(child).foreign_keys.retain(|k| k.name != key);
            }
        }
        Ok(())
    }

    /// Empties the tables by assigning a new ID to each of their fragments. Adopted fragments keep their IDs, so the
    /// caller must delete their rows.
    pub(super) fn truncate(&mut self, tables: &[RelationName], restart_identity: bool) -> Result<()> {
        let mut truncated = vec![];
        for name in tables {
            let table = self.table_named(name)?;
            if !truncated.contains(&table.id) {
                truncated.push(table.id);
            }
        }
        for id in &truncated {
            if let Some((child, _)) = self.references_to(*id).find(|(child, _)| !truncated.contains(&child.id)) {
                let (c, p) = (&child.name, self.tables.get(id).map_or("", |t| t.name.as_str()));
                return Err(Error::unsupported("cannot truncate a table referenced in a foreign key constraint")
                    .detail(format!("Table \"{c}\" references \"{p}\"."))
                    .hint(format!("Truncate table \"{c}\" at the same time, or use TRUNCATE ... CASCADE.")));
            }
        }
        let mut new_ids: BTreeMap<FragmentId, FragmentId> = BTreeMap::new();
        for id in &truncated {
            let Some(table) = self.tables.get(id) else { continue };
            let mut table = (**table).clone();
            for fragment in table.fragments.iter_mut().filter(|f| f.adopted.is_empty()) {
                let new_id = FragmentId(self.fresh_id()?);
                new_ids.insert(fragment.id, new_id);
                fragment.id = new_id;
                fragment.lost = false;
            }
            self.tables.insert(*id, Arc::new(table));
            if restart_identity {
                self.restart_owned_sequences(*id)?;
            }
        }
        let derived: Vec<RelationId> = truncated.iter().flat_map(|id| self.tagged(Tag::DerivedFrom(*id))).collect();
        for id in derived {
            let Some(table) = self.tables.get_mut(&id) else { continue };
            let stale =
                |f: &crate::Fragment| matches!(f.bounds, FragmentBounds::Derived(p) if new_ids.contains_key(&p));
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
}
