//! Finds the objects that depend directly on an object: through the catalog's structure, or through stored SQL text.
//!
//! Invariant: dependencies are derived from the catalog when they are needed, so they are never out of date.

use super::extension_members;
use crate::ddl::{Binder, ownership};
use atoll_model::{
    Auxiliary, Catalog, CollationRef, Column, ColumnId, DictionaryTemplate, ForeignKey, IndexKey, NamedObject,
    ObjectId, RelationId, RelationName, SchemaId, Table, Tag, Trigger, TriggerFunction, TypeKind, TypeRef,
};
use atoll_query::references;
use atoll_sql::catalog::{extension_named, extension_of};
use atoll_sql::syntax::parse_type;
use atoll_sql::types::UNACCENT;

/// Returns the dependents of an object, roughly in the order of their creation. The parts of a relation are included
/// only if they refer to it.
pub(crate) fn of(binder: &Binder<'_>, object: &ObjectId) -> Vec<ObjectId> {
    let catalog = binder.catalog;
    let mut found = match object {
        ObjectId::Schema(id) => schema_members(catalog, *id),
        ObjectId::Relation(id) => of_relation(catalog, *id),
        ObjectId::Column(id, column) => of_column(catalog, *id, *column),
        ObjectId::Index(id, name) | ObjectId::Constraint(id, name) => {
            let needs_key =
                |key: &ForeignKey, table: &Table| table.keys_on(&key.parent_columns).all(|other| other == name);
            foreign_keys(catalog, *id, |key| catalog.tables().get(id).is_some_and(|t| needs_key(key, t)))
        }
        ObjectId::Fragment(id, name) => {
            let members = catalog.tables().get(id).map_or(vec![], |table| partition_members(table, name));
            [members, triggers(catalog, [*id], |own| own.fragment() == Some(name.as_str()))].concat()
        }
        ObjectId::Type(id) => users_of_type(catalog, *id),
        ObjectId::Routine(id) => {
            let aggregates =
                catalog.routines().values().filter(|routine| routine.support_functions().any(|f| f == *id));
            let calls = |trigger: &Trigger| trigger.function == TriggerFunction::Routine(*id);
            aggregates
                .map(|routine| ObjectId::Routine(routine.id))
                .chain(triggers(catalog, catalog.triggers().keys().copied(), calls))
                .collect()
        }
        ObjectId::Collation(id) => columns(catalog, &catalog.tags().ids(Tag::Collated), |_, column| {
            column.collation == Some(CollationRef::Defined(*id))
        }),
        ObjectId::Extension(id) => {
            let all = catalog.tables().keys().chain(catalog.types().keys()).chain(catalog.routines().keys());
            let mut found = type_users(catalog, &Vec::from_iter(all.copied()), |ty, user| {
                let database = catalog.schemas().database_of(user.schema());
                let installed = extension_of(ty.oid).and_then(|extension| catalog.extension(database, extension.name));
                installed.is_some_and(|extension| extension.id == *id)
            });
            let requiring = catalog.extensions().values().filter(|other| other.requires().contains(id));
            found.extend(requiring.map(|other| ObjectId::Extension(other.id)));
            found.extend(extension_members::members(catalog, *id));
            let declared = catalog.annotations().extension_dependencies.iter().filter(|(_, own)| own == id);
            found.extend(declared.map(|(dependent, _)| dependent.clone()));
            found
        }
        _ => vec![],
    };
    found.extend(index_users(catalog, object));
    found.extend(auxiliaries(catalog, object));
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
        (ObjectId::Extension(id), _) => catalog.annotations().extensions_of(dependent).contains(id),
        (ObjectId::Relation(_) | ObjectId::Column(..), ObjectId::Relation(id)) => catalog.sequences().contains_key(id),
        (
            ObjectId::Column(own, _) | ObjectId::Fragment(own, _),
            ObjectId::Index(id, _) | ObjectId::Constraint(id, _),
        ) => own == id,
        (ObjectId::Relation(_) | ObjectId::Column(..), ObjectId::Auxiliary(_)) => true,
        (ObjectId::Fragment(..), ObjectId::Fragment(..) | ObjectId::Trigger(..)) => true,
        (ObjectId::Relation(own), ObjectId::Trigger(id, name)) => {
            catalog.triggers().of(*id).iter().any(|t| t.name == *name && t.referenced_table == Some(*own))
        }
        _ => false,
    }
}

/// Replaces the index of a constraint with that constraint, and a generation expression with its column.
fn droppable(catalog: &Catalog, object: ObjectId) -> ObjectId {
    let Some(table) = object.parent().and_then(|id| catalog.tables().get(&id)) else { return object };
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
    let relations = catalog.names().iter().filter_map(|(name, object)| match *object {
        NamedObject::Table(id) | NamedObject::View(id) | NamedObject::Sequence(id) | NamedObject::Endpoint(id) => {
            Some((name, ObjectId::Relation(id)))
        }
        NamedObject::Fragment(_) | NamedObject::Index(_) => None,
    });
    relations
        .chain(catalog.types().values().map(|ty| (&ty.name, ObjectId::Type(ty.id))))
        .chain(catalog.routines().values().map(|routine| (&routine.name, ObjectId::Routine(routine.id))))
        .chain(catalog.collations().values().map(|collation| (&collation.name, ObjectId::Collation(collation.id))))
        .chain(catalog.extensions().values().map(|extension| (&extension.name, ObjectId::Extension(extension.id))))
        .filter(|(name, _)| name.schema() == schema && name.system_name().is_none())
        .map(|(_, object)| object)
        .collect()
}

fn of_relation(catalog: &Catalog, id: RelationId) -> Vec<ObjectId> {
    let reader = |id: RelationId| {
        if catalog.consumers().contains_key(&id) { ObjectId::Consumer(id) } else { ObjectId::Relation(id) }
    };
    // This also covers stored statements that can no longer be bound.
    let mut found: Vec<_> = catalog.tags().ids(Tag::Reads(id)).into_iter().map(reader).collect();
    found.extend(catalog.tags().ids(Tag::OwnedBy(id)).into_iter().map(ObjectId::Relation));
    found.extend(foreign_keys(catalog, id, |_| true));
    found.extend(triggers(catalog, catalog.tags().ids(Tag::TriggerFrom(id)), |own| own.referenced_table == Some(id)));
    found.extend(users_of_type(catalog, id));
    for table in catalog.tags().tables(Tag::UsesSequence(id)) {
        let generated =
            table.columns.iter().filter(|column| catalog.sequences().of_column(column).is_some_and(|s| s.id == id));
        found.extend(generated.map(|column| ObjectId::Default(table.id, column.id)));
    }
    found
}

fn of_column(catalog: &Catalog, id: RelationId, column: ColumnId) -> Vec<ObjectId> {
    let Some(table) = catalog.tables().get(&id) else { return vec![] };
    let mut found = foreign_keys(catalog, id, |key| key.parent_columns.contains(&column));
    let owned = catalog.tags().owned_sequences(id).filter(|sequence| sequence.owned_by == Some((id, column)));
    found.extend(owned.map(|sequence| ObjectId::Relation(sequence.id)));
    found.extend(triggers(catalog, [id], |trigger| trigger.columns.contains(&column)));
    let members = catalog.publishing().members(id).iter();
    let listing = members.filter(|member| member.columns.as_ref().is_some_and(|listed| listed.contains(&column)));
    found.extend(listing.map(|member| ObjectId::PublicationMember(id, member.id)));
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
    let name = ownership::name_of(catalog, *id);
    let uses = |method: &str, key: &IndexKey| match (object, name.as_str()) {
        (ObjectId::Collation(_), name) => {
            key.collation.as_deref().is_some_and(|own| parse_type(own).is_ok_and(|own| own.name.name == name))
        }
        (_, "pg_trgm") => key.operator_class.as_ref().is_some_and(|class| class.ends_with("_trgm_ops")),
        (_, "btree_gist") => method == "gist" && matches!(key.operator.as_deref(), Some("=" | "<>")),
        (_, name) => method == name && extension_named(name).is_some(),
    };
    let database = catalog.schemas().database_of(name.schema());
    let tables =
        catalog.tables().values().filter(|table| catalog.schemas().database_of(table.name.schema()) == database);
    let all = tables.flat_map(|table| table.declared_indexes().map(|index| (table.id, index)));
    all.filter(|(_, index)| index.definition.iter().any(|own| own.keys.iter().any(|key| uses(&own.method, key))))
        .map(|(id, index)| ObjectId::Index(id, index.name.clone()))
        .collect()
}

/// Returns the auxiliary objects that depend on an object other than through an expression.
fn auxiliaries(catalog: &Catalog, object: &ObjectId) -> Vec<ObjectId> {
    let depends = |own: &Auxiliary| match object {
        ObjectId::Schema(id) => own.schema == Some(*id),
        ObjectId::Relation(id) | ObjectId::Routine(id) | ObjectId::Auxiliary(id) => own.requirements().contains(id),
        ObjectId::Column(id, column) => {
            own.statistics().is_some_and(|it| it.table == *id && it.columns.contains(column))
        }
        ObjectId::Extension(id) => {
            let uses_unaccent = own.requirements().contains(&RelationId(UNACCENT))
                || own.dictionary().is_some_and(|it| it.template == DictionaryTemplate::Unaccent);
            uses_unaccent && catalog.extension(own.database, "unaccent").is_some_and(|it| it.id == *id)
        }
        _ => false,
    };
    catalog.auxiliaries().values().filter(|own| depends(own)).map(|own| ObjectId::Auxiliary(own.id)).collect()
}

fn partition_members(table: &Table, fragment: &str) -> Vec<ObjectId> {
    let members = table.partition_members.iter().filter(|member| member.fragment == fragment);
    let children = table.fragments.position_of(fragment).into_iter().flat_map(|at| table.fragments.children(Some(at)));
    let children = children.filter(|child| table.fragments[*child].bounds.is_partition());
    let children = children.map(|child| ObjectId::Fragment(table.id, table.fragments[child].name.clone()));
    members.map(|member| ObjectId::Index(table.id, member.name.clone())).chain(children).collect()
}

fn users_of_type(catalog: &Catalog, id: RelationId) -> Vec<ObjectId> {
    let mut found = type_users(catalog, &catalog.tags().ids(Tag::UsesType(id)), |ty, _| ty.object() == Some(id));
    found.extend(catalog.annotations().tables_of_type(id).map(ObjectId::Relation));
    found
}

/// Returns the columns, types and routines that are declared with a type. `is_used` also gets the user's name.
fn type_users(
    catalog: &Catalog,
    among: &[RelationId],
    is_used: impl Fn(&TypeRef, &RelationName) -> bool,
) -> Vec<ObjectId> {
    let mut found =
        columns(catalog, among, |table, column| column.declared.is_some_and(|own| is_used(&own.ty, &table.name)));
    for ty in among.iter().filter_map(|id| catalog.types().get(id)) {
        let used = (1..).zip(ty.components()).filter(|(_, component)| is_used(component, &ty.name));
        found.extend(used.map(|(number, _)| match ty.kind {
            TypeKind::Composite(_) => ObjectId::Column(ty.id, ColumnId(number)),
            _ => ObjectId::Type(ty.id),
        }));
    }
    let routines = among.iter().filter_map(|id| catalog.routines().get(id));
    let routines = routines.filter(|routine| routine.types().any(|ty| is_used(ty, &routine.name)));
    found.extend(routines.map(|routine| ObjectId::Routine(routine.id)));
    found
}

/// Returns the matching columns. A materialized view stands for its columns, and a table for those of its partition
/// key, because they cannot be dropped separately.
fn columns(catalog: &Catalog, tables: &[RelationId], matches: impl Fn(&Table, &Column) -> bool) -> Vec<ObjectId> {
    let tables = tables.iter().filter_map(|id| catalog.tables().get(id));
    let all = tables.flat_map(|table| table.columns.iter().map(move |column| (table, column)));
    all.filter(|(table, column)| matches(table, column))
        .map(|(table, column)| {
            let is_key = table.partition_key(None).columns().contains(&column.id)
                && catalog.placement().has_declared_fragments(table);
            if is_key || catalog.materialized().contains_key(&table.id) {
                ObjectId::Relation(table.id)
            } else {
                ObjectId::Column(table.id, column.id)
            }
        })
        .collect()
}

fn foreign_keys(catalog: &Catalog, parent: RelationId, matches: impl Fn(&ForeignKey) -> bool) -> Vec<ObjectId> {
    let found = catalog.tags().references_to(parent).filter(|(_, key)| matches(key));
    found.map(|(table, key)| ObjectId::Constraint(table.id, key.name.clone())).collect()
}

fn triggers(
    catalog: &Catalog,
    relations: impl IntoIterator<Item = RelationId>,
    matches: impl Fn(&Trigger) -> bool,
) -> Vec<ObjectId> {
    let all = relations.into_iter().flat_map(|id| catalog.triggers().of(id).iter().map(move |trigger| (id, trigger)));
    all.filter(|(_, trigger)| matches(trigger)).map(|(id, t)| ObjectId::Trigger(id, t.name.clone())).collect()
}
