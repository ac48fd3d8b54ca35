//! Finds the objects that depend directly on an object: through the catalog's structure, or through stored SQL text.
//!
//! Invariant: dependencies are derived from the catalog when they are needed, so they are never out of date.

use super::Binder;
use atoll_model::{
    Catalog, CollationRef, Column, ColumnId, ForeignKey, IndexKey, NamedObject, ObjectId, RelationId, RelationName,
    SchemaId, Table, Trigger, TriggerFunction, TypeKind, TypeRef,
};
use atoll_query::references;
use atoll_sql::catalog::extension_of;
use atoll_sql::syntax::parse_type;

/// Returns the dependents of an object, roughly in the order of their creation. The parts of a relation are included
/// only if they refer to it.
pub(super) fn of(binder: &Binder<'_>, object: &ObjectId) -> Vec<ObjectId> {
    let catalog = binder.catalog;
    let mut found = match object {
        ObjectId::Schema(id) => schema_members(catalog, *id),
        ObjectId::Relation(id) => of_relation(catalog, *id),
        ObjectId::Column(id, column) => of_column(catalog, *id, *column),
        ObjectId::Index(id, name) | ObjectId::Constraint(id, name) => {
            let needs_key =
                |key: &ForeignKey, table: &Table| table.keys_on(&key.parent_columns).all(|other| other == name);
            foreign_keys(catalog, |key| key.parent == *id && catalog.tables.get(id).is_some_and(|t| needs_key(key, t)))
        }
        ObjectId::Fragment(id, name) => catalog.tables.get(id).map_or(vec![], |table| partition_members(table, name)),
        ObjectId::Type(id) => type_users(catalog, |ty, _| ty.object() == Some(*id)),
        ObjectId::Routine(id) => {
            let aggregates = catalog.routines.values().filter(|routine| routine.support_functions().any(|f| f == *id));
            let calls = |_, trigger: &Trigger| trigger.function == TriggerFunction::Routine(*id);
            aggregates.map(|routine| ObjectId::Routine(routine.id)).chain(triggers(catalog, calls)).collect()
        }
        ObjectId::Collation(id) => columns(catalog, |_, column| column.collation == Some(CollationRef::Defined(*id))),
        ObjectId::Extension(id) => type_users(catalog, |ty, user| {
            let database = catalog.database_of(user.schema());
            let installed = extension_of(ty.oid).and_then(|extension| catalog.extension(database, extension.name));
            installed.is_some_and(|extension| extension.id == *id)
        }),
        _ => vec![],
    };
    found.extend(index_users(catalog, object));
    if !matches!(object, ObjectId::Schema(_)) {
        found.extend(references::dependents(binder.definitions, object));
    }
    let mut found: Vec<_> = found.into_iter().map(|dependent| droppable(catalog, dependent)).collect();
    found.sort_by(|a, b| (a.root(), a).cmp(&(b.root(), b)));
    found.dedup();
    found
}

/// Returns true if a dependent is dropped with `object` even without CASCADE.
pub(super) fn is_automatic(catalog: &Catalog, object: &ObjectId, dependent: &ObjectId) -> bool {
    match (object, dependent) {
        (ObjectId::Relation(_) | ObjectId::Column(..), ObjectId::Relation(id)) => catalog.sequences.contains_key(id),
        (
            ObjectId::Column(own, _) | ObjectId::Fragment(own, _),
            ObjectId::Index(id, _) | ObjectId::Constraint(id, _),
        ) => own == id,
        (ObjectId::Relation(own), ObjectId::Trigger(id, name)) => {
            catalog.triggers_of(*id).iter().any(|t| t.name == *name && t.referenced_table == Some(*own))
        }
        _ => false,
    }
}

/// Replaces the index of a constraint with that constraint, and a generation expression with its column.
fn droppable(catalog: &Catalog, object: ObjectId) -> ObjectId {
    let Some(table) = object.parent().and_then(|id| catalog.tables.get(&id)) else { return object };
    match object {
        ObjectId::Index(id, name) if !table.declared_indexes().any(|index| index.name == name && !index.constraint) => {
            ObjectId::Constraint(id, name)
        }
        ObjectId::Default(id, column) if table.columns.iter().any(|c| c.id == column && c.expression.is_some()) => {
            ObjectId::Column(id, column)
        }
        other => other,
    }
}

fn schema_members(catalog: &Catalog, schema: SchemaId) -> Vec<ObjectId> {
    let relations = catalog.names.iter().filter_map(|(name, object)| match *object {
        NamedObject::Table(id) | NamedObject::View(id) | NamedObject::Sequence(id) | NamedObject::Endpoint(id) => {
            Some((name, ObjectId::Relation(id)))
        }
        NamedObject::Fragment(_) | NamedObject::Index(_) => None,
    });
    relations
        .chain(catalog.types.values().map(|ty| (&ty.name, ObjectId::Type(ty.id))))
        .chain(catalog.routines.values().map(|routine| (&routine.name, ObjectId::Routine(routine.id))))
        .chain(catalog.collations.values().map(|collation| (&collation.name, ObjectId::Collation(collation.id))))
        .chain(catalog.extensions.values().map(|extension| (&extension.name, ObjectId::Extension(extension.id))))
        .filter(|(name, _)| name.schema() == schema && name.system_name().is_none())
        .map(|(_, object)| object)
        .collect()
}

fn of_relation(catalog: &Catalog, id: RelationId) -> Vec<ObjectId> {
    // These lists also cover stored statements that can no longer be bound.
    let readers = (catalog.views.iter().map(|(id, view)| (ObjectId::Relation(*id), &view.depends_on)))
        .chain(catalog.materialized.iter().map(|(id, view)| (ObjectId::Relation(*id), &view.depends_on)))
        .chain(catalog.endpoints.iter().map(|(id, endpoint)| (ObjectId::Relation(*id), &endpoint.depends_on)))
        .chain(catalog.consumers.iter().map(|(id, consumer)| (ObjectId::Consumer(*id), &consumer.depends_on)));
    let mut found: Vec<_> = readers.filter(|(_, read)| read.contains(&id)).map(|(reader, _)| reader).collect();
    found.extend(sequences(catalog, |(table, _)| table == id));
    found.extend(foreign_keys(catalog, |key| key.parent == id));
    found.extend(triggers(catalog, |_, trigger| trigger.referenced_table == Some(id)));
    found.extend(type_users(catalog, |ty, _| ty.object() == Some(id)));
    for table in catalog.tables.values().filter(|_| catalog.sequences.contains_key(&id)) {
        let generated = table.columns.iter().filter(|column| catalog.sequence_of(column).is_some_and(|s| s.id == id));
        found.extend(generated.map(|column| ObjectId::Default(table.id, column.id)));
    }
    found
}

fn of_column(catalog: &Catalog, id: RelationId, column: ColumnId) -> Vec<ObjectId> {
    let Some(table) = catalog.tables.get(&id) else { return vec![] };
    let mut found = foreign_keys(catalog, |key| key.parent == id && key.parent_columns.contains(&column));
    found.extend(sequences(catalog, |owner| owner == (id, column)));
    found.extend(triggers(catalog, |table, trigger| table == id && trigger.columns.contains(&column)));
    let indexes = table.declared_indexes().filter(|index| index.declared().columns().any(|own| *own == column));
    found.extend(indexes.map(|index| ObjectId::Index(id, index.name.clone())));
    let keys = table.foreign_keys.iter().filter(|key| key.columns.contains(&column)).map(|key| &key.name);
    let keys = keys.chain(table.primary_key.iter().filter(|_| table.key.contains(&column)));
    found.extend(keys.map(|name| ObjectId::Constraint(id, name.clone())));
    found
}

/// Returns the indexes that name a collation, or a method or operator class of an extension.
fn index_users(catalog: &Catalog, object: &ObjectId) -> Vec<ObjectId> {
    let (ObjectId::Extension(id) | ObjectId::Collation(id)) = object else { return vec![] };
    let name = super::object::name_of(catalog, *id);
    let uses = |method: &str, key: &IndexKey| match (object, name.as_str()) {
        (ObjectId::Collation(_), name) => {
            key.collation.as_deref().is_some_and(|own| parse_type(own).is_ok_and(|own| own.name.name == name))
        }
        (_, "pg_trgm") => key.operator_class.as_ref().is_some_and(|class| class.ends_with("_trgm_ops")),
        (_, "btree_gist") => method == "gist" && matches!(key.operator.as_deref(), Some("=" | "<>")),
        (_, name) => method == name,
    };
    let database = catalog.database_of(name.schema());
    let tables = catalog.tables.values().filter(|table| catalog.database_of(table.name.schema()) == database);
    let all = tables.flat_map(|table| table.declared_indexes().map(|index| (table.id, index)));
    all.filter(|(_, index)| index.definition.iter().any(|own| own.keys.iter().any(|key| uses(&own.method, key))))
        .map(|(id, index)| ObjectId::Index(id, index.name.clone()))
        .collect()
}

fn partition_members(table: &Table, fragment: &str) -> Vec<ObjectId> {
    let members = table.partition_members.iter().filter(|member| member.fragment == fragment);
    members.map(|member| ObjectId::Index(table.id, member.name.clone())).collect()
}

/// Returns the columns, types and routines that are declared with a type. `is_used` also gets the user's name.
pub(super) fn type_users(catalog: &Catalog, is_used: impl Fn(&TypeRef, &RelationName) -> bool) -> Vec<ObjectId> {
    let mut found = columns(catalog, |table, column| column.declared.is_some_and(|own| is_used(&own.ty, &table.name)));
    for ty in catalog.types.values() {
        let used = (1..).zip(ty.components()).filter(|(_, component)| is_used(component, &ty.name));
        found.extend(used.map(|(number, _)| match ty.kind {
            TypeKind::Composite(_) => ObjectId::Column(ty.id, ColumnId(number)),
            _ => ObjectId::Type(ty.id),
        }));
    }
    let routines = catalog.routines.values().filter(|routine| routine.types().any(|ty| is_used(ty, &routine.name)));
    found.extend(routines.map(|routine| ObjectId::Routine(routine.id)));
    found
}

/// Returns the matching columns. A materialized view stands for its columns, which cannot be dropped separately.
fn columns(catalog: &Catalog, matches: impl Fn(&Table, &Column) -> bool) -> Vec<ObjectId> {
    let all = catalog.tables.values().flat_map(|table| table.columns.iter().map(move |column| (table, column)));
    all.filter(|(table, column)| matches(table, column))
        .map(|(table, column)| match catalog.materialized.get(&table.id) {
            Some(_) => ObjectId::Relation(table.id),
            None => ObjectId::Column(table.id, column.id),
        })
        .collect()
}

fn foreign_keys(catalog: &Catalog, matches: impl Fn(&ForeignKey) -> bool) -> Vec<ObjectId> {
    let all = catalog.tables.values().flat_map(|table| table.foreign_keys.iter().map(|key| (table.id, key)));
    all.filter(|(_, key)| matches(key)).map(|(id, key)| ObjectId::Constraint(id, key.name.clone())).collect()
}

fn triggers(catalog: &Catalog, matches: impl Fn(RelationId, &Trigger) -> bool) -> Vec<ObjectId> {
    let all = catalog.triggers.iter().flat_map(|(id, triggers)| triggers.iter().map(|trigger| (*id, trigger)));
    all.filter(|(id, trigger)| matches(*id, trigger)).map(|(id, t)| ObjectId::Trigger(id, t.name.clone())).collect()
}

fn sequences(catalog: &Catalog, is_owner: impl Fn((RelationId, ColumnId)) -> bool) -> Vec<ObjectId> {
    let owned = catalog.sequences.values().filter(|sequence| sequence.owned_by.is_some_and(&is_owner));
    owned.map(|sequence| ObjectId::Relation(sequence.id)).collect()
}
