//! The SQL texts that the catalog stores: queries, defaults, conditions and bodies.
//!
//! Invariant: an object's texts have a fixed order, in which they are both listed and replaced.

use super::{Catalog, ObjectId, RoutineBody, Table, TypeKind};
use crate::{ColumnId, Error, Result};
use std::sync::Arc;

/// An object with its texts.
pub type StoredTexts<'a> = (ObjectId, Vec<&'a String>);

impl Catalog {
    /// Returns the objects that have texts whose names are resolved when the object is created. That excludes the body
    /// of a routine if it is a string.
    pub fn stored_texts(&self) -> Vec<StoredTexts<'_>> {
        let mut all: Vec<StoredTexts<'_>> = vec![];
        self.tables.values().for_each(|table| table_texts(table, &mut all));
        all.extend(self.views.values().map(|view| (ObjectId::Relation(view.id), vec![&view.query])));
        all.extend(self.materialized.iter().map(|(id, view)| (ObjectId::Relation(*id), vec![&view.query])));
        for (id, options) in &self.view_options {
            let column = |index: &usize| ObjectId::Default(*id, ColumnId(*index as u16 + 1));
            all.extend(options.defaults.iter().map(|(index, text)| (column(index), vec![text])));
        }
        for (id, triggers) in &self.triggers {
            for trigger in triggers {
                all.push((ObjectId::Trigger(*id, trigger.name.clone()), trigger.condition.iter().collect()));
            }
        }
        for (id, security) in &self.row_security {
            for policy in &security.policies {
                let texts = policy.using.iter().chain(&policy.check);
                all.push((ObjectId::Policy(*id, policy.name.clone()), texts.collect()));
            }
        }
        for ty in self.types.values() {
            let TypeKind::Domain(domain) = &ty.kind else { continue };
            all.push((ObjectId::Type(ty.id), domain.default.iter().collect()));
            for check in &domain.checks {
                all.push((ObjectId::Constraint(ty.id, check.name.clone()), vec![&check.expression]));
            }
        }
        for routine in self.routines.values() {
            let defaults = routine.parameters.iter().filter_map(|parameter| parameter.default.as_ref());
            let body = if let RoutineBody::Standard(text) = &routine.body { Some(text) } else { None };
            all.push((ObjectId::Routine(routine.id), defaults.chain(body).collect()));
        }
        for endpoint in self.endpoints.values() {
            let statements = endpoint.definition.statements.iter().map(|statement| &statement.sql);
            all.push((ObjectId::Relation(endpoint.id), statements.collect()));
        }
        for consumer in self.consumers.values() {
            all.push((ObjectId::Consumer(consumer.id), consumer.definition.statements.iter().collect()));
        }
        all.retain(|(_, texts)| !texts.is_empty());
        all
    }

    /// Applies [`CatalogCommand::ReplaceTexts`](super::CatalogCommand::ReplaceTexts).
    pub(super) fn replace_texts(&mut self, replacements: &[(ObjectId, Vec<String>)]) -> Result<()> {
        for (object, texts) in replacements {
            let stored = self.texts_mut(object).filter(|stored| stored.len() == texts.len());
            let stored = stored.ok_or_else(|| Error::internal(format!("cannot replace the text of {object:?}")))?;
            stored.into_iter().zip(texts).for_each(|(stored, text)| stored.clone_from(text));
        }
        Ok(())
    }

    fn texts_mut(&mut self, object: &ObjectId) -> Option<Vec<&mut String>> {
        Some(match object {
            ObjectId::Relation(id) => match self.views.get_mut(id) {
                Some(view) => vec![&mut Arc::make_mut(view).query],
                None => vec![&mut Arc::make_mut(self.materialized.get_mut(id)?).query],
            },
            ObjectId::Default(id, column) if self.views.contains_key(id) => {
                vec![self.view_options.get_mut(id)?.defaults.get_mut(&usize::from(column.0.checked_sub(1)?))?]
            }
            ObjectId::Default(id, column) | ObjectId::Column(id, column) => {
                let column =
                    Arc::make_mut(self.tables.get_mut(id)?).columns.iter_mut().find(|own| own.id == *column)?;
                column.default.iter_mut().chain(&mut column.expression).collect()
            }
            ObjectId::Constraint(id, _) | ObjectId::Type(id) if self.types.contains_key(id) => {
                let TypeKind::Domain(domain) = &mut Arc::make_mut(self.types.get_mut(id)?).kind else { return None };
                let ObjectId::Constraint(_, name) = object else { return Some(domain.default.iter_mut().collect()) };
                vec![&mut domain.checks.iter_mut().find(|check| check.name == *name)?.expression]
            }
            ObjectId::Constraint(id, name) => {
                let checks = &mut Arc::make_mut(self.tables.get_mut(id)?).checks;
                vec![&mut checks.iter_mut().find(|check| check.name == *name)?.expression]
            }
            ObjectId::Index(id, name) => {
                let indexes = &mut Arc::make_mut(self.tables.get_mut(id)?).indexes;
                indexes.iter_mut().find(|index| index.name == *name)?.expressions_mut().collect()
            }
            ObjectId::Trigger(id, name) => {
                let trigger = self.triggers.get_mut(id)?.iter_mut().find(|trigger| trigger.name == *name)?;
                Arc::make_mut(trigger).condition.iter_mut().collect()
            }
            ObjectId::Policy(id, name) => {
                let policies = &mut self.row_security.get_mut(id)?.policies;
                let policy = Arc::make_mut(policies.iter_mut().find(|policy| policy.name == *name)?);
                policy.using.iter_mut().chain(&mut policy.check).collect()
            }
            ObjectId::Routine(id) => {
                let routine = Arc::make_mut(self.routines.get_mut(id)?);
                let body = if let RoutineBody::Standard(text) = &mut routine.body { Some(text) } else { None };
                routine.parameters.iter_mut().filter_map(|parameter| parameter.default.as_mut()).chain(body).collect()
            }
            _ => return None,
        })
    }
}

fn table_texts<'a>(table: &'a Table, all: &mut Vec<StoredTexts<'a>>) {
    for column in &table.columns {
        all.extend(column.default.iter().map(|text| (ObjectId::Default(table.id, column.id), vec![text])));
        all.extend(column.expression.iter().map(|text| (ObjectId::Column(table.id, column.id), vec![text])));
    }
    for check in &table.checks {
        all.push((ObjectId::Constraint(table.id, check.name.clone()), vec![&check.expression]));
    }
    for index in table.indexes.iter().filter(|index| index.definition.is_some()) {
        all.push((ObjectId::Index(table.id, index.name.clone()), index.expressions().collect()));
    }
}
