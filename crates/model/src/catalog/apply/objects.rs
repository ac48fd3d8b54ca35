//! Dispatches the commands on existing objects, and maintains comments.
//!
//! Invariant: no comment or storage parameter outlives its object.

use super::names::no_relation;
use crate::catalog::object::comment_keys;
use crate::catalog::{Catalog, NewSequence, ObjectCommand, ObjectId, Sequence};
use crate::{Error, RelationName, Result};
use std::sync::Arc;

impl Catalog {
    pub(super) fn apply_object_command(&mut self, command: &ObjectCommand) -> Result<()> {
        match command {
            ObjectCommand::Remove(object) => self.remove_object(object),
            ObjectCommand::Rename { object, name } => self.rename_object(object, name),
            ObjectCommand::SetSchema { object, schema } => self.move_object(object, *schema),
            ObjectCommand::Comment { object, text } => {
                self.set_comment(object, text.clone().filter(|text| !text.is_empty()));
                Ok(())
            }
            ObjectCommand::CopyComments { from, to } => self.copy_comments(from, to),
            ObjectCommand::AlterSequence(new) => {
                let NewSequence { name, start, increment, min, max, cycle, traits } = new.clone();
                let sequence = self.sequence_mut(&name)?;
                *sequence = Sequence { start, increment, min, max, cycle, traits, ..sequence.clone() };
                Ok(())
            }
            ObjectCommand::DisownSequence(name) => {
                let sequence = self.sequence_mut(name)?;
                let (id, owned_by) = (sequence.id, sequence.owned_by.take());
                if let Some((table, _)) = owned_by {
                    match self.access.owners.get(&table).cloned() {
                        Some(owner) => self.access.owners.insert(id, owner),
                        None => self.access.owners.remove(&id),
                    };
                }
                Ok(())
            }
            ObjectCommand::BeginRebuild { table, staging, layout } => self.begin_rebuild(table, staging, layout),
            ObjectCommand::FinishRebuild { table, staging } => self.finish_rebuild(table, staging),
        }
    }

    pub(super) fn sequence_mut(&mut self, name: &RelationName) -> Result<&mut Sequence> {
        let id = self.sequence(name).map(|sequence| sequence.id);
        id.and_then(|id| self.sequences.get_mut(&id)).map(Arc::make_mut).ok_or_else(|| no_relation(name))
    }

    fn remove_object(&mut self, object: &ObjectId) -> Result<()> {
        let missing = || unexpected_object(object);
        match object {
            ObjectId::Routine(id) => drop(self.routines.remove(id)),
            ObjectId::Collation(id) => drop(self.collations.remove(id)),
            ObjectId::Extension(id) => drop(self.extensions.remove(id)),
            ObjectId::Trigger(id, name) => {
                self.triggers.get_mut(id).ok_or_else(missing)?.retain(|trigger| trigger.name != *name);
            }
            ObjectId::Policy(id, name) => {
                self.row_security.get_mut(id).ok_or_else(missing)?.policies.retain(|policy| policy.name != *name);
            }
            ObjectId::Default(id, column) => {
                let defaults = &mut self.view_options.get_mut(id).ok_or_else(missing)?.defaults;
                defaults.retain(|position, _| position + 1 != usize::from(column.0));
            }
            _ => return Err(missing()),
        }
        Ok(())
    }

    pub(super) fn set_comment(&mut self, object: &ObjectId, text: Option<String>) {
        if let Some((id, column)) = comment_keys(object) {
            let comments = self.comments.get_or_default(id);
            comments.remove(&column);
            comments.extend(text.map(|text| (column, text)));
        } else {
            self.annotations.comments.retain(|(other, _)| other != object);
            self.annotations.comments.extend(text.map(|text| (object.clone(), text)));
        }
    }

    pub(super) fn copy_comment(&mut self, from: &ObjectId, to: &ObjectId) {
        self.set_comment(to, self.comment_on(from).map(str::to_owned));
    }

    fn copy_comments(&mut self, from: &RelationName, to: &RelationName) -> Result<()> {
        let (from, to) = (self.table_named(from)?, self.table_named(to)?);
        for column in &from.columns {
            if let Some(copy) = to.columns.iter().find(|copy| copy.name == column.name) {
                self.copy_comment(&ObjectId::Column(from.id, column.id), &ObjectId::Column(to.id, copy.id));
            }
        }
        for check in &from.checks {
            let constraint = |table| ObjectId::Constraint(table, check.name.clone());
            self.copy_comment(&constraint(from.id), &constraint(to.id));
        }
        Ok(())
    }

    /// Removes the comments and storage parameters of dropped objects.
    pub(super) fn remove_orphaned_comments(&mut self, checked: &Catalog) {
        let mut changed = self.relations_changed_since(checked);
        changed.extend(self.comments.keys_changed_since(&checked.comments));
        let (mut comments, mut annotations) =
            (std::mem::take(&mut self.comments), std::mem::take(&mut self.annotations));
        for id in &changed {
            comments.retain_entry(id, |comments| {
                let columns = self.columns_of(*id);
                comments.retain(|number, _| match number {
                    0 => self.has_relation(*id),
                    _ => columns.iter().any(|(column, _)| u32::from(column.0) == *number),
                });
                !comments.is_empty()
            });
        }
        annotations.comments.retain(|(object, _)| self.has_object(object));
        annotations.parameters.retain(|id, parameters| self.tables.contains_key(id) && !parameters.is_empty());
        (self.comments, self.annotations) = (comments, annotations);
    }
}

pub(super) fn unexpected_object(object: &ObjectId) -> Error {
    Error::internal(format!("the command does not apply to {object:?}"))
}
