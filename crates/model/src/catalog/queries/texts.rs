//! The SQL texts that the catalog stores: queries, defaults, conditions and bodies.
//!
//! Invariant: an object's texts have a fixed order, in which they are both listed and replaced.

use crate::{ColumnId, ObjectId, RelationId, RoutineBody, Table, TypeKind};
use std::collections::BTreeSet;

/// An object with its texts.
pub type StoredTexts<'a> = (ObjectId, Vec<&'a String>);

queries! {
    /// Queries about stored SQL texts.
    texts: Texts
}

impl<'a> Texts<'a> {
    /// Returns the objects that have texts whose names are resolved when the object is created. That excludes the body
    /// of a routine if it is a string.
    pub fn all(self) -> Vec<StoredTexts<'a>> {
        let ids: BTreeSet<&RelationId> = (self
            .catalog
            .tables
            .keys()
            .chain(self.catalog.views.keys())
            .chain(self.catalog.types.keys()))
        .chain(self.catalog.routines.keys().chain(self.catalog.endpoints.keys()).chain(self.catalog.consumers.keys()))
        .chain(self.catalog.auxiliaries.keys())
        .collect();
        ids.into_iter().flat_map(|id| self.of(*id)).collect()
    }

    /// Returns the [stored texts](Texts::all) of one object and of its parts.
    pub fn of(self, id: RelationId) -> Vec<StoredTexts<'a>> {
        let mut all: Vec<StoredTexts<'_>> = vec![];
        if let Some(table) = self.catalog.tables.get(&id) {
            table_texts(table, &mut all);
        }
        all.extend(self.catalog.views.get(&id).map(|view| (ObjectId::Relation(id), vec![&view.query])));
        all.extend(self.catalog.materialized.get(&id).map(|view| (ObjectId::Relation(id), vec![&view.query])));
        if let Some(options) = self.catalog.view_options.get(&id) {
            let column = |index: &usize| ObjectId::Default(id, ColumnId(*index as u16 + 1));
            all.extend(options.defaults.iter().map(|(index, text)| (column(index), vec![text])));
        }
        for trigger in self.catalog.triggers.of(id) {
            all.push((ObjectId::Trigger(id, trigger.name.clone()), trigger.condition.iter().collect()));
        }
        for policy in self.catalog.row_security.get(&id).into_iter().flat_map(|security| &security.policies) {
            let texts = policy.using.iter().chain(&policy.check);
            all.push((ObjectId::Policy(id, policy.name.clone()), texts.collect()));
        }
        for member in self.catalog.table_publishing.get(&id).into_iter().flat_map(|own| &own.members) {
            all.push((ObjectId::PublicationMember(id, member.id), member.filter.iter().collect()));
        }
        if let Some(ty) = self.catalog.types.get(&id)
            && let TypeKind::Domain(domain) = &ty.kind
        {
            all.push((ObjectId::Type(ty.id), domain.default.iter().collect()));
            for check in &domain.checks {
                all.push((ObjectId::Constraint(ty.id, check.name.clone()), vec![&check.expression]));
            }
        }
        if let Some(routine) = self.catalog.routines.get(&id) {
            let defaults = routine.parameters.iter().filter_map(|parameter| parameter.default.as_ref());
            let body = if let RoutineBody::Standard(text) = &routine.body { Some(text) } else { None };
            all.push((ObjectId::Routine(routine.id), defaults.chain(body).collect()));
        }
        if let Some(endpoint) = self.catalog.endpoints.get(&id) {
            let statements = endpoint.definition.statements.iter().map(|statement| &statement.sql);
            all.push((ObjectId::Relation(endpoint.id), statements.collect()));
        }
        if let Some(consumer) = self.catalog.consumers.get(&id) {
            all.push((ObjectId::Consumer(consumer.id), consumer.definition.statements.iter().collect()));
        }
        if let Some(statistics) = self.catalog.auxiliaries.get(&id).and_then(|object| object.statistics()) {
            all.push((ObjectId::Auxiliary(id), statistics.expressions.iter().collect()));
        }
        all.retain(|(_, texts)| !texts.is_empty());
        all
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
