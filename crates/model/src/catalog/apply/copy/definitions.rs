//! Copies the definitions of a template's objects other than tables.
//!
//! Invariant: only IDs change. Stored SQL texts resolve their names within the database, so they are kept as they are.

use super::ids::CopiedIds;
use crate::{
    AggregateDefinition, Auxiliary, AuxiliaryDefinition, DatabaseId, Extension, ExtensionVersion, NamedObject, Policy,
    Publication, Routine, RoutineBody, RowSecurity, Sequence, SupportFunction, TablePublishing, Trigger,
    TriggerFunction, TypeKind, UserType, View,
};
use std::sync::Arc;

pub(super) fn view(ids: &CopiedIds, old: &View) -> View {
    let depends_on = ids.relations(&old.depends_on);
    View { id: ids.relation(old.id), name: ids.name(&old.name), depends_on, ..old.clone() }
}

pub(super) fn sequence(ids: &CopiedIds, old: &Sequence) -> Sequence {
    let owned_by = old.owned_by.map(|(table, column)| (ids.relation(table), column));
    Sequence { id: ids.relation(old.id), name: ids.name(&old.name), owned_by, ..old.clone() }
}

pub(super) fn user_type(ids: &CopiedIds, old: &UserType) -> UserType {
    let mut kind = old.kind.clone();
    match &mut kind {
        TypeKind::Enum(labels) => labels.iter_mut().for_each(|label| label.oid = ids.id(label.oid)),
        TypeKind::Domain(domain) => {
            domain.base = ids.type_ref(domain.base);
            domain.checks.iter_mut().for_each(|check| check.oid = ids.id(check.oid));
        }
        TypeKind::Composite(fields) => fields.iter_mut().for_each(|field| field.ty = ids.type_ref(field.ty)),
        TypeKind::Range { subtype, .. } => *subtype = ids.type_ref(*subtype),
    }
    UserType { id: ids.relation(old.id), name: ids.name(&old.name), kind }
}

pub(super) fn routine(ids: &CopiedIds, old: &Routine) -> Routine {
    let result = ids.type_ref(old.result);
    let mut new = Routine { id: ids.relation(old.id), name: ids.name(&old.name), result, ..old.clone() };
    new.parameters.iter_mut().for_each(|parameter| parameter.ty = ids.type_ref(parameter.ty));
    match &mut new.body {
        RoutineBody::Aggregate(definition) => translate_aggregate(ids, definition),
        RoutineBody::Operator(function) | RoutineBody::Cast(Some(function), _) => translate_function(ids, function),
        RoutineBody::Sql(_) | RoutineBody::PlPgSql(_) | RoutineBody::Standard(_) | RoutineBody::Cast(None, _) => {}
    }
    new
}

fn translate_aggregate(ids: &CopiedIds, definition: &mut AggregateDefinition) {
    definition.state = ids.type_ref(definition.state);
    translate_function(ids, &mut definition.transition);
    for function in definition.finish.iter_mut().chain(&mut definition.inverse).chain(&mut definition.tuning.combine) {
        translate_function(ids, function);
    }
    if let Some(moving) = &mut definition.moving {
        translate_aggregate(ids, moving);
    }
}

fn translate_function(ids: &CopiedIds, function: &mut SupportFunction) {
    if let SupportFunction::Defined(id) = function {
        *id = ids.relation(*id);
    }
}

pub(super) fn triggers(ids: &CopiedIds, old: &[Arc<Trigger>]) -> Vec<Arc<Trigger>> {
    let copy = |old: &Arc<Trigger>| {
        let referenced_table = old.referenced_table.map(|table| ids.relation(table));
        let mut new = Trigger { id: ids.relation(old.id), referenced_table, ..Trigger::clone(old) };
        if let TriggerFunction::Routine(id) = &mut new.function {
            *id = ids.relation(*id);
        }
        Arc::new(new)
    };
    old.iter().map(copy).collect()
}

pub(super) fn row_security(ids: &CopiedIds, old: &RowSecurity) -> RowSecurity {
    let copy = |old: &Arc<Policy>| Arc::new(Policy { id: ids.relation(old.id), ..Policy::clone(old) });
    RowSecurity { policies: old.policies.iter().map(copy).collect(), ..*old }
}

pub(super) fn publication(ids: &CopiedIds, database: DatabaseId, old: &Publication) -> Publication {
    let schemas = old.schemas.iter().map(|(schema, entry)| (ids.schema(*schema), ids.relation(*entry))).collect();
    Publication { id: ids.relation(old.id), database, schemas, ..old.clone() }
}

pub(super) fn table_publishing(ids: &CopiedIds, old: &TablePublishing) -> TablePublishing {
    let mut new = old.clone();
    for member in &mut new.members {
        member.id = ids.relation(member.id);
        member.publication = ids.relation(member.publication);
    }
    new
}

pub(super) fn auxiliary(ids: &CopiedIds, database: DatabaseId, old: &Auxiliary) -> Auxiliary {
    let schema = old.schema.map(|schema| ids.schema(schema));
    let mut new = Auxiliary { id: ids.relation(old.id), database, schema, ..old.clone() };
    match &mut new.definition {
        AuxiliaryDefinition::Statistics(statistics) => statistics.table = ids.relation(statistics.table),
        AuxiliaryDefinition::EventTrigger(trigger) => trigger.function = ids.relation(trigger.function),
        AuxiliaryDefinition::Configuration(mappings) => {
            mappings.values_mut().flatten().for_each(|dictionary| *dictionary = ids.id(*dictionary));
        }
        AuxiliaryDefinition::Dictionary(_) => {}
    }
    new
}

/// Returns `None` if the object is not copied.
pub(super) fn named_object(ids: &CopiedIds, old: NamedObject) -> Option<NamedObject> {
    match old {
        NamedObject::Table(id) => ids.copy_of(id).map(NamedObject::Table),
        NamedObject::Fragment(id) => ids.copy_of(id).map(NamedObject::Fragment),
        NamedObject::Index(id) => ids.copy_of(id).map(NamedObject::Index),
        NamedObject::View(id) => ids.copy_of(id).map(NamedObject::View),
        NamedObject::Sequence(id) => ids.copy_of(id).map(NamedObject::Sequence),
        NamedObject::Endpoint(_) => None,
    }
}

pub(super) fn extension(ids: &CopiedIds, old: &Extension) -> Extension {
    let version = old.version.as_ref().map(|version| ExtensionVersion {
        requires: ids.relations(&version.requires),
        no_relocate: ids.relations(&version.no_relocate),
        ..version.clone()
    });
    Extension { id: ids.relation(old.id), name: ids.name(&old.name), version }
}
