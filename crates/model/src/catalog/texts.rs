//! The SQL texts that the catalog stores: queries, defaults, conditions and bodies.
//!
//! Invariant: an object's texts have a fixed order, in which they are both listed and replaced.

use super::{Catalog, ObjectId, RoutineBody, Table, TypeKind, tags};
use crate::{ColumnId, Error, RelationId, Result};
use std::collections::BTreeSet;
use std::sync::Arc;

/// An object with its texts.
pub type StoredTexts<'a> = (ObjectId, Vec<&'a String>);

impl Catalog {
    /// Returns the objects that have texts whose names are resolved when the object is created. That excludes the body
    /// of a routine if it is a string.
    pub fn stored_texts(&self) -> Vec<StoredTexts<'_>> {
        let ids: BTreeSet<&RelationId> = (self.tables.keys().chain(self.views.keys()).chain(self.types.keys()))
            .chain(self.routines.keys().chain(self.endpoints.keys()).chain(self.consumers.keys()))
            .collect();
        ids.into_iter().flat_map(|id| self.texts_of(*id)).collect()
    }

    /// Returns at least those [stored texts](Catalog::stored_texts) that have one of `names` as a sequence of whole
    /// words. Underscores separate words, and ASCII case is ignored.
    pub fn texts_mentioning(&self, names: &[String]) -> Vec<StoredTexts<'_>> {
        let mut ids: BTreeSet<RelationId> = BTreeSet::new();
        for name in names {
            match tags::words(name).min_by_key(|word| self.count_tagged(*word)) {
                Some(rarest) => ids.extend(self.tagged(rarest)),
                None => return self.stored_texts(),
            }
        }
        ids.into_iter().flat_map(|id| self.texts_of(id)).collect()
    }

    /// Returns the [stored texts](Catalog::stored_texts) of one object and of its parts.
    pub fn texts_of(&self, id: RelationId) -> Vec<StoredTexts<'_>> {
        let mut all: Vec<StoredTexts<'_>> = vec![];
        if let Some(table) = self.tables.get(&id) {
            table_texts(table, &mut all);
        }
        all.extend(self.views.get(&id).map(|view| (ObjectId::Relation(id), vec![&view.query])));
        all.extend(self.materialized.get(&id).map(|view| (ObjectId::Relation(id), vec![&view.query])));
        if let Some(options) = self.view_options.get(&id) {
            let column = |index: &usize| ObjectId::Default(id, ColumnId(*index as u16 + 1));
            all.extend(options.defaults.iter().map(|(index, text)| (column(index), vec![text])));
        }
        for trigger in self.triggers_of(id) {
            all.push((ObjectId::Trigger(id, trigger.name.clone()), trigger.condition.iter().collect()));
        }
        for policy in self.row_security.get(&id).into_iter().flat_map(|security| &security.policies) {
            let texts = policy.using.iter().chain(&policy.check);
            all.push((ObjectId::Policy(id, policy.name.clone()), texts.collect()));
        }
        if let Some(ty) = self.types.get(&id)
            && let TypeKind::Domain(domain) = &ty.kind
        {
            all.push((ObjectId::Type(ty.id), domain.default.iter().collect()));
            for check in &domain.checks {
                all.push((ObjectId::Constraint(ty.id, check.name.clone()), vec![&check.expression]));
            }
        }
        if let Some(routine) = self.routines.get(&id) {
            let defaults = routine.parameters.iter().filter_map(|parameter| parameter.default.as_ref());
            let body = if let RoutineBody::Standard(text) = &routine.body { Some(text) } else { None };
            all.push((ObjectId::Routine(routine.id), defaults.chain(body).collect()));
        }
        if let Some(endpoint) = self.endpoints.get(&id) {
            let statements = endpoint.definition.statements.iter().map(|statement| &statement.sql);
            all.push((ObjectId::Relation(endpoint.id), statements.collect()));
        }
        if let Some(consumer) = self.consumers.get(&id) {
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
