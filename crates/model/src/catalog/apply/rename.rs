//! RENAME and SET SCHEMA.
//!
//! Invariant: a table is in the same schema as its indexes, declared fragments and sequences. An object keeps its
//! comment.

use super::create::duplicate_constraint_error;
use super::names;
use super::objects::unexpected_object;
use crate::catalog::{Catalog, NamedObject, ObjectId, Routine, Table};
use crate::{ColumnId, Error, ErrorKind, RelationId, RelationName, Result, SchemaId};
use std::sync::Arc;

impl Catalog {
    pub(super) fn rename_object(&mut self, object: &ObjectId, to: &str) -> Result<()> {
        names::check(to)?;
        match object {
            ObjectId::Column(id, column) => self.rename_column(*id, *column, to),
            ObjectId::Fragment(id, from) => self.rename_fragment(*id, from, to),
            ObjectId::Index(id, from) => self.rename_index(*id, from, to),
            ObjectId::Constraint(id, from) => self.rename_constraint(*id, from, to),
            ObjectId::Trigger(id, from) => {
                let trigger = self.triggers.get_or_default(*id).iter_mut().find(|own| own.name == *from);
                if let Some(partition) = trigger.and_then(|own| Arc::make_mut(own).partition.as_mut()) {
                    partition.name = to.into();
                    return Ok(());
                }
                self.claim_part_name(
                    object,
                    &ObjectId::Trigger(*id, to.into()),
                    &format!("trigger \"{to}\" for relation"),
                )?;
                let triggers = self.triggers.get_or_default(*id);
                triggers.iter_mut().filter(|t| t.name == *from).for_each(|t| Arc::make_mut(t).name = to.into());
                triggers.sort_by(|a, b| a.name.cmp(&b.name));
                Ok(())
            }
            ObjectId::Policy(id, from) => {
                self.claim_part_name(object, &ObjectId::Policy(*id, to.into()), &format!("policy \"{to}\" for table"))?;
                let policies = self.row_security.get_mut(id).into_iter().flat_map(|security| &mut security.policies);
                policies.filter(|p| p.name == *from).for_each(|p| Arc::make_mut(p).name = to.into());
                Ok(())
            }
            _ => {
                let name = self.name_mut(object)?.sibling(to);
                self.set_name(object, name)
            }
        }
    }

    pub(super) fn move_object(&mut self, object: &ObjectId, schema: SchemaId) -> Result<()> {
        let name = self.name_mut(object)?.clone();
        if name.schema() == schema {
            return Ok(());
        }
        self.set_name(object, RelationName::new(schema, &name))?;
        let ObjectId::Relation(id) = *object else { return Ok(()) };
        let parts =
            self.names.iter().filter(|(_, part)| [NamedObject::Index(id), NamedObject::Fragment(id)].contains(part));
        for part in parts.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.move_name(&part, RelationName::new(schema, &part))?;
        }
        let owned: Vec<_> = self.owned_sequences(id).map(|sequence| ObjectId::Relation(sequence.id)).collect();
        owned.iter().try_for_each(|sequence| self.move_object(sequence, schema))
    }

    /// Returns the name of a relation, routine, collation or extension.
    fn name_mut(&mut self, object: &ObjectId) -> Result<&mut RelationName> {
        let Catalog { tables, views, sequences, routines, collations, extensions, .. } = self;
        let name = match object {
            ObjectId::Relation(id) => (tables.get_mut(id).map(|table| &mut Arc::make_mut(table).name))
                .or(views.get_mut(id).map(|view| &mut Arc::make_mut(view).name))
                .or(sequences.get_mut(id).map(|sequence| &mut Arc::make_mut(sequence).name)),
            ObjectId::Routine(id) => routines.get_mut(id).map(|routine| &mut Arc::make_mut(routine).name),
            ObjectId::Collation(id) => collations.get_mut(id).map(|collation| &mut Arc::make_mut(collation).name),
            ObjectId::Extension(id) => extensions.get_mut(id).map(|extension| &mut Arc::make_mut(extension).name),
            _ => None,
        };
        name.ok_or_else(|| unexpected_object(object))
    }

    fn set_name(&mut self, object: &ObjectId, name: RelationName) -> Result<()> {
        let schema = self.schema_name(name.schema());
        let duplicate =
            |kind, noun| Err(Error::new(kind, format!("{noun} \"{name}\" already exists in schema \"{schema}\"")));
        match object {
            ObjectId::Collation(_) if self.collation(&name).is_some() => {
                return duplicate(ErrorKind::DuplicateObject, "collation");
            }
            ObjectId::Routine(id) => {
                let renamed =
                    self.routines.get(id).map(|routine| Routine { name: name.clone(), ..(**routine).clone() });
                if renamed.is_some_and(|renamed| self.routines.values().any(|other| other.has_signature_of(&renamed))) {
                    return duplicate(ErrorKind::DuplicateFunction, "function");
                }
            }
            _ => {}
        }
        let old = std::mem::replace(self.name_mut(object)?, name.clone());
        if matches!(object, ObjectId::Relation(_)) { self.move_name(&old, name) } else { Ok(()) }
    }

    /// Moves an entry of [`Catalog::names`].
    fn move_name(&mut self, from: &RelationName, to: RelationName) -> Result<()> {
        if from.schema() != to.schema() && self.names.contains_key(&to) {
            let message = format!("relation \"{to}\" already exists in schema \"{}\"", self.schema_name(to.schema()));
            return Err(Error::new(ErrorKind::DuplicateTable, message));
        }
        self.check_name_unused(&to)?;
        let object = self.names.remove(from).ok_or_else(|| names::no_relation(from))?;
        self.names.insert(to, object);
        Ok(())
    }

    /// Checks that the new name of a trigger or policy is free, and moves the comment to it.
    fn claim_part_name(&mut self, old: &ObjectId, new: &ObjectId, description: &str) -> Result<()> {
        if let Some(parent) = new.parent().and_then(|id| self.relation_name(id)).filter(|_| self.has_object(new)) {
            return Err(Error::new(ErrorKind::DuplicateObject, format!("{description} \"{parent}\" already exists")));
        }
        self.copy_comment(old, new);
        Ok(())
    }

    fn renamed_table(&mut self, id: RelationId) -> Result<&mut Table> {
        self.tables.get_mut(&id).map(Arc::make_mut).ok_or_else(|| unexpected_object(&ObjectId::Relation(id)))
    }

    fn rename_column(&mut self, id: RelationId, column: ColumnId, to: &str) -> Result<()> {
        let is_taken = match self.tables.get(&id) {
            Some(table) => table.position_of(to).is_some() || to == crate::ROW_ID_COLUMN,
            None => self.columns_of(id).iter().any(|(_, name)| *name == to),
        };
        if let Some(relation) = self.relation_name(id).filter(|_| is_taken) {
            let message = format!("column \"{to}\" of relation \"{relation}\" already exists");
            return Err(Error::new(ErrorKind::DuplicateColumn, message));
        }
        let name = match self.views.get_mut(&id) {
            Some(view) => Arc::make_mut(view).columns.get_mut(usize::from(column.0).wrapping_sub(1)),
            None => self.renamed_table(id)?.columns.iter_mut().find(|c| c.id == column).map(|c| &mut c.name),
        };
        *name.ok_or_else(|| unexpected_object(&ObjectId::Column(id, column)))? = to.into();
        Ok(())
    }

    fn rename_fragment(&mut self, id: RelationId, from: &str, to: &str) -> Result<()> {
        let table = self.renamed_table(id)?;
        if table.fragments.iter().any(|fragment| fragment.name == to) {
            return Err(names::duplicate_relation(to));
        }
        replace(table.fragments.iter_mut().map(|fragment| &mut fragment.name), from, to);
        replace(table.partition_members.iter_mut().map(|member| &mut member.fragment), from, to);
        let name = table.name.sibling(from);
        let triggers = self.triggers.get_mut(&id).into_iter().flatten().filter(|own| own.fragment() == Some(from));
        replace(triggers.filter_map(|own| Some(&mut Arc::make_mut(own).partition.as_mut()?.fragment)), from, to);
        self.copy_comment(&ObjectId::Fragment(id, from.into()), &ObjectId::Fragment(id, to.into()));
        self.move_name(&name, name.sibling(to))
    }

    /// Renames an index, and the constraint that it implements.
    fn rename_index(&mut self, id: RelationId, from: &str, to: &str) -> Result<()> {
        let name = self.renamed_table(id)?.name.sibling(from);
        self.move_name(&name, name.sibling(to))?;
        let table = self.renamed_table(id)?;
        let is_constraint = is_key(table, from);
        if is_constraint && table.has_constraint(to) {
            return Err(duplicate_constraint_error(table, to));
        }
        replace(table.primary_key.iter_mut().chain(table.indexes.iter_mut().map(|index| &mut index.name)), from, to);
        replace(table.partition_members.iter_mut().map(|member| &mut member.name), from, to);
        if is_constraint {
            self.copy_comment(&ObjectId::Constraint(id, from.into()), &ObjectId::Constraint(id, to.into()));
        }
        self.copy_comment(&ObjectId::Index(id, from.into()), &ObjectId::Index(id, to.into()));
        Ok(())
    }

    fn rename_constraint(&mut self, id: RelationId, from: &str, to: &str) -> Result<()> {
        let table = self.renamed_table(id)?;
        if is_key(table, from) {
            return self.rename_index(id, from, to);
        }
        if table.has_constraint(to) {
            return Err(duplicate_constraint_error(table, to));
        }
        replace(table.checks.iter_mut().map(|check| &mut check.name), from, to);
        replace(table.foreign_keys.iter_mut().map(|key| &mut key.name), from, to);
        replace(table.partition_members.iter_mut().map(|member| &mut member.name), from, to);
        self.copy_comment(&ObjectId::Constraint(id, from.into()), &ObjectId::Constraint(id, to.into()));
        Ok(())
    }
}

/// Returns true if the name is that of both a constraint and its index.
fn is_key(table: &Table, name: &str) -> bool {
    table.primary_key.as_deref() == Some(name)
        || table.indexes.iter().any(|index| index.constraint && index.name == name)
}

fn replace<'a>(names: impl Iterator<Item = &'a mut String>, from: &str, to: &str) {
    names.filter(|name| *name == from).for_each(|name| *name = to.into());
}
