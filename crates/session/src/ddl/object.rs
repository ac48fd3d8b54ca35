//! Resolves and describes objects of any kind, and checks their ownership.
//!
//! Invariant: a missing object gives an error for which [`is_missing`] is true. An object of another kind gives 42809.

use super::clauses::type_definition;
use super::names::{split_column, undefined_column, wrong_kind};
use super::ownership::{name_of, owns};
use super::{Binder, endpoint_name, plain_name, routine, undefined_table};
use atoll_model::{
    AuxiliaryKind, Catalog, Error, ErrorKind, NamedObject, ObjectId, RelationId, RelationName, Result, RoutineKind,
    Securable, Table, TypeKind, choose_name,
};
use atoll_query::routines;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::syntax::tree::{ObjectAction, ObjectKind, ObjectName, Phrase, QualifiedName, Statement};

const AUXILIARY_KINDS: [(AuxiliaryKind, ObjectKind); 4] = [
    (AuxiliaryKind::Statistics, ObjectKind::Statistics),
    (AuxiliaryKind::EventTrigger, ObjectKind::EventTrigger),
    (AuxiliaryKind::Configuration, ObjectKind::TextSearchConfiguration),
    (AuxiliaryKind::Dictionary, ObjectKind::TextSearchDictionary),
];

/// Returns true if IF EXISTS suppresses an error of [`resolve`].
pub(super) fn is_missing(error: &Error) -> bool {
    use ErrorKind::{InvalidSchema, UndefinedFunction, UndefinedObject, UndefinedTable};
    matches!(error.kind(), InvalidSchema | UndefinedFunction | UndefinedObject | UndefinedTable)
}

/// Returns the name of a kind of object in messages.
pub(super) fn noun(kind: ObjectKind) -> String {
    if kind == ObjectKind::Statistics {
        AuxiliaryKind::Statistics.noun().to_owned()
    } else {
        kind.keywords().to_lowercase()
    }
}

/// Resolves the name of an object of the given kind.
pub(super) fn resolve(binder: &Binder<'_>, kind: ObjectKind, name: &ObjectName) -> Result<ObjectId> {
    match name {
        ObjectName::Type(ty) => resolve_type(binder, kind, &ty.name).map(ObjectId::Type),
        ObjectName::Function(signature) => Ok(ObjectId::Routine(routine::find(binder, kind, signature)?.id)),
        ObjectName::Operator(name, types) => routine::find_operator(binder, name, types).map(ObjectId::Routine),
        ObjectName::Cast(types) => routine::find_cast(binder, types).map(ObjectId::Routine),
        ObjectName::Member { name, parent, on_domain: true } => {
            part(binder.catalog, kind, resolve_type(binder, ObjectKind::Domain, parent)?, name)
        }
        ObjectName::Member { name, parent, .. }
            if let ObjectId::Fragment(table, fragment) = relation(binder, parent)? =>
        {
            match kind {
                ObjectKind::Constraint => constraint(binder.catalog, table, Some(fragment.as_str()), name),
                ObjectKind::Trigger => partition_trigger(binder.catalog, table, &fragment, name),
                _ => Err(Error::unsupported("a fragment has no policies of its own").hint("Name its table instead.")),
            }
        }
        ObjectName::Member { name, parent, .. } if kind == ObjectKind::Constraint => {
            constraint(binder.catalog, relation_id(binder, parent)?, None, name)
        }
        ObjectName::Member { name, parent, .. } => part(binder.catalog, kind, relation_id(binder, parent)?, name),
        ObjectName::Endpoint(name) => {
            let name = endpoint_name(name);
            let missing = || Error::new(ErrorKind::UndefinedObject, format!("endpoint {name} does not exist"));
            binder.catalog.endpoint(&name).map(|endpoint| ObjectId::Relation(endpoint.id)).ok_or_else(missing)
        }
        ObjectName::Plain(_) | ObjectName::Number(_) => resolve_plain(binder, kind, plain_name(name)?),
    }
}

fn resolve_plain(binder: &Binder<'_>, kind: ObjectKind, name: &QualifiedName) -> Result<ObjectId> {
    let catalog = binder.catalog;
    let bare = name.name.as_str();
    let found = match kind {
        ObjectKind::Schema => Some(ObjectId::Schema(binder.schema_named(bare)?)),
        ObjectKind::Database => catalog.databases().named(bare).map(|database| ObjectId::Database(database.id)),
        ObjectKind::Role => catalog.roles().contains_key(bare).then(|| ObjectId::Role(bare.to_owned())),
        ObjectKind::Consumer => catalog.consumers().named(bare).map(|consumer| ObjectId::Consumer(consumer.id)),
        ObjectKind::Extension => catalog.extension(binder.identity.database, bare).map(|e| ObjectId::Extension(e.id)),
        ObjectKind::Publication => {
            catalog.publications().named(binder.identity.database, bare).map(|own| ObjectId::Publication(own.id))
        }
        ObjectKind::EventTrigger => {
            catalog.auxiliaries().event_trigger(binder.identity.database, bare).map(|own| ObjectId::Auxiliary(own.id))
        }
        _ if let Some((own, _)) = AUXILIARY_KINDS.into_iter().find(|(_, syntax)| *syntax == kind) => {
            (binder.schemas_for(name)?.into_iter())
                .find_map(|schema| catalog.auxiliaries().named(own, &RelationName::new(schema, bare)))
                .map(|object| ObjectId::Auxiliary(object.id))
        }
        ObjectKind::Collation => (binder.schemas_for(name)?.into_iter())
            .find_map(|schema| catalog.collations().named(&RelationName::new(schema, bare)))
            .map(|collation| ObjectId::Collation(collation.id)),
        ObjectKind::Column => {
            let (parent, name) = split_column(name)?;
            let composite = |error| resolve_type(binder, ObjectKind::Type, &parent).or(Err(error));
            Some(column(catalog, relation_id(binder, &parent).or_else(composite)?, &name)?)
        }
        ObjectKind::Site => return Err(Error::unsupported("this statement is not supported for sites")),
        _ => {
            let object = relation(binder, name)?;
            return if kind_of(catalog, &object) == kind { Ok(object) } else { Err(wrong_kind(bare, &noun(kind))) };
        }
    };
    let error = if kind == ObjectKind::Database { ErrorKind::InvalidCatalog } else { ErrorKind::UndefinedObject };
    found.ok_or_else(|| Error::new(error, format!("{} \"{bare}\" does not exist", noun(kind))))
}

fn resolve_type(binder: &Binder<'_>, kind: ObjectKind, name: &QualifiedName) -> Result<RelationId> {
    match type_definition::find(binder, name)? {
        Some(ty) if kind == ObjectKind::Domain && !matches!(ty.kind, TypeKind::Domain(_)) => {
            Err(wrong_kind(&name.name, "domain"))
        }
        Some(ty) => Ok(ty.id),
        None => Err(Error::new(ErrorKind::UndefinedObject, format!("type \"{}\" does not exist", as_written(name)))),
    }
}

/// Formats a name without quotes.
fn as_written(name: &QualifiedName) -> String {
    name.qualifiers.iter().chain([&name.name]).map(AsRef::as_ref).collect::<Vec<&str>>().join(".")
}

/// Resolves the name of a relation of any kind.
pub(super) fn relation(binder: &Binder<'_>, name: &QualifiedName) -> Result<ObjectId> {
    let resolved = binder.relation_name(name)?;
    Ok(match *binder.catalog.names().get(&resolved).ok_or_else(|| undefined_table(&as_written(name)))? {
        NamedObject::Fragment(table) => ObjectId::Fragment(table, resolved.to_string()),
        NamedObject::Index(table) => ObjectId::Index(table, resolved.to_string()),
        NamedObject::Table(id) | NamedObject::View(id) | NamedObject::Sequence(id) | NamedObject::Endpoint(id) => {
            ObjectId::Relation(id)
        }
    })
}

/// Resolves the name of a relation that can have parts. The parts of a fragment are stored with its table.
fn relation_id(binder: &Binder<'_>, name: &QualifiedName) -> Result<RelationId> {
    match relation(binder, name)? {
        ObjectId::Relation(id) | ObjectId::Fragment(id, _) => Ok(id),
        _ => Err(wrong_kind(&name.name, "table")),
    }
}

/// Returns the existing objects that a statement names, if the catalog alone would not show which it has changed.
pub(crate) fn targets(binder: &Binder<'_>, statement: &Statement) -> Vec<ObjectId> {
    let found = match statement {
        Statement::Drop(drop) => {
            return drop.names.iter().filter_map(|name| resolve(binder, drop.kind, name).ok()).collect();
        }
        Statement::AlterTable(alter) => relation(binder, &alter.table.name),
        Statement::RefreshMaterializedView { name, .. } | Statement::AlterSequence { name, .. } => {
            relation(binder, name)
        }
        Statement::CreateTrigger(create) if create.or_replace => {
            let member =
                ObjectName::Member { name: create.name.clone(), parent: create.table.clone(), on_domain: false };
            resolve(binder, ObjectKind::Trigger, &member)
        }
        Statement::Publication(name, _) => {
            let found = binder.catalog.publications().named(binder.identity.database, name);
            return Vec::from_iter(found.map(|publication| ObjectId::Publication(publication.id)));
        }
        Statement::AlterObject(alter) => resolve(binder, alter.object.kind, &alter.object.name),
        Statement::Comment { object, .. } => resolve(binder, object.kind, &object.name),
        Statement::AlterPolicy(policy) => {
            relation_id(binder, &policy.table).map(|table| ObjectId::Policy(table, policy.name.to_string()))
        }
        _ => return vec![],
    };
    let renamed_part = |object: ObjectId| match (statement, object.root()) {
        (Statement::AlterObject(alter), Some(id)) => match &alter.action {
            ObjectAction::RenameColumn { from, .. } => column(binder.catalog, id, from),
            ObjectAction::RenameConstraint { from, .. } => {
                let fragment = if let ObjectId::Fragment(_, name) = &object { Some(name.as_str()) } else { None };
                constraint(binder.catalog, id, fragment, from)
            }
            _ => Ok(object),
        },
        _ => Ok(object),
    };
    found.and_then(renamed_part).into_iter().collect()
}

/// Looks up a column of a table, view or composite type.
pub(super) fn column(catalog: &Catalog, parent: RelationId, name: &str) -> Result<ObjectId> {
    let found = catalog.objects().columns_of(parent).into_iter().find(|(_, column)| *column == name);
    found.map(|(id, _)| ObjectId::Column(parent, id)).ok_or_else(|| undefined_column(name, name_of(catalog, parent)))
}

/// Looks up a trigger that was declared on a fragment.
fn partition_trigger(catalog: &Catalog, table: RelationId, fragment: &str, name: &str) -> Result<ObjectId> {
    let named = || catalog.triggers().of(table).iter().filter(|own| own.declared_name() == name);
    if let Some(trigger) = named().find(|own| own.fragment() == Some(fragment)) {
        return Ok(ObjectId::Trigger(table, trigger.name.clone()));
    }
    let (kind, problem) = match catalog.tables().get(&table) {
        Some(table) if named().any(|own| own.is_inherited_by(table, fragment)) => {
            (ErrorKind::DependentObjects, "is inherited")
        }
        _ => (ErrorKind::UndefinedObject, "does not exist"),
    };
    Err(Error::new(kind, format!("trigger \"{name}\" for table \"{fragment}\" {problem}")))
}

/// Looks up a constraint of a fragment, or else of its table or of a domain.
pub(super) fn constraint(
    catalog: &Catalog,
    parent: RelationId,
    fragment: Option<&str>,
    name: &str,
) -> Result<ObjectId> {
    if let Some(table) = catalog.tables().get(&parent) {
        if let Some(stored) = stored_constraint(table, fragment, name) {
            return part(catalog, ObjectKind::Constraint, parent, &stored);
        }
        if table.has_constraint(name) {
            let relation = fragment.unwrap_or(table.name.as_str());
            let message = format!("constraint \"{name}\" for table \"{relation}\" does not exist");
            return Err(Error::new(ErrorKind::UndefinedObject, message));
        }
    }
    part(catalog, ObjectKind::Constraint, parent, name)
}

/// A generated name that had to be truncated keeps at least this many bytes of each of its two parts.
const MIN_TRUNCATED_PART: usize = 24;

/// Returns the stored name of a constraint that applies to all rows of a fragment, or else of the table.
///
/// A table stores the constraints of all its fragments, so one gets a prefix if another fragment uses its name. It is
/// still found by the declared name, unless the stored one [may stand for several](possible_constraint).
pub(super) fn stored_constraint(table: &Table, fragment: Option<&str>, name: &str) -> Option<String> {
    let position = fragment.and_then(|own| table.fragments.position_of(own));
    if table.has_constraint(name) && table.applies_to(name, position) {
        return Some(name.to_owned());
    }
    let fragment = fragment?;
    let is_prefixed = |stored: &str| {
        let Some((stem, label)) = split_label(stored) else { return false };
        stem == format!("{fragment}_{name}")
            || (name.len() < MIN_TRUNCATED_PART && stored == choose_name(fragment, name, label, |_| false))
    };
    let mut members = table.partition_members.iter().filter(|member| member.fragment == fragment);
    let found = members.find(|member| is_prefixed(&member.name) && table.has_constraint(&member.name))?;
    Some(found.name.clone())
}

/// Returns a constraint of a fragment, or else of the table, that may have been declared as `name`. The stored name no
/// longer proves that if it was truncated, or if its partition has been renamed or detached.
pub(super) fn possible_constraint<'t>(table: &'t Table, fragment: Option<&str>, name: &str) -> Option<&'t str> {
    let position = fragment.and_then(|own| table.fragments.position_of(own));
    let is_possible = |stored: &str| {
        let Some((stem, _)) = split_label(stored) else { return false };
        // A constraint that has all of the rest as its name explains the prefix, unless one also has `name`.
        let member = table.partition_member(stored);
        let rest = member.and_then(|own| stem.strip_prefix(own.fragment.as_str())?.strip_prefix('_'));
        if rest.is_some_and(|rest| rest != name && table.has_constraint(rest)) && !table.has_constraint(name) {
            return false;
        }
        let mut tails = stem.match_indices('_').map(|(at, _)| &stem[at + 1..]);
        tails.any(|tail| tail == name || (tail.len() >= MIN_TRUNCATED_PART && name.starts_with(tail)))
    };
    let checks = table.checks.iter().map(|check| check.name.as_str());
    let foreign_keys = table.foreign_keys.iter().map(|key| key.name.as_str());
    let not_null = table.columns.iter().filter_map(|column| column.not_null_name.as_deref());
    let mut names = checks.chain(foreign_keys).chain(not_null);
    names.find(|stored| is_possible(stored) && table.applies_to(stored, position))
}

/// Splits the label, `part` and an optional number, from a constraint's name that has a prefix.
fn split_label(stored: &str) -> Option<(&str, &str)> {
    stored.rsplit_once('_').filter(|(_, label)| label.trim_end_matches(|c: char| c.is_ascii_digit()) == "part")
}

/// Returns true if a fragment has a constraint because its parent has it.
pub(super) fn inherits_constraint(table: &Table, fragment: &str, name: &str) -> bool {
    let parent = table.fragments.position_of(fragment).and_then(|own| table.fragments.parent(own));
    table.has_constraint(name) && table.applies_to(name, parent)
}

/// Looks up a trigger, policy or constraint.
fn part(catalog: &Catalog, kind: ObjectKind, parent: RelationId, name: &str) -> Result<ObjectId> {
    let object = match kind {
        ObjectKind::Trigger => ObjectId::Trigger(parent, name.to_owned()),
        ObjectKind::Policy => ObjectId::Policy(parent, name.to_owned()),
        _ => ObjectId::Constraint(parent, name.to_owned()),
    };
    if catalog.objects().contains(&object) {
        return Ok(object);
    }
    let is_not_null = catalog
        .tables()
        .get(&parent)
        .is_some_and(|table| table.columns.iter().any(|column| column.not_null_name.as_deref() == Some(name)));
    if kind == ObjectKind::Constraint && is_not_null {
        return Err(Error::unsupported(format!("this statement is not supported for NOT NULL constraint \"{name}\"")));
    }
    let parent_kind = if catalog.types().contains_key(&parent) { "domain" } else { "table" };
    let message =
        format!("{} \"{name}\" for {parent_kind} \"{}\" does not exist", noun(kind), name_of(catalog, parent));
    Err(Error::new(ErrorKind::UndefinedObject, message))
}

/// Returns the kind of an object. As in PostgreSQL's messages, a domain is a type and every routine is a function.
pub(super) fn kind_of(catalog: &Catalog, object: &ObjectId) -> ObjectKind {
    match object {
        ObjectId::Relation(id) if catalog.materialized().contains_key(id) => ObjectKind::MaterializedView,
        ObjectId::Relation(id) if catalog.topics().contains_key(id) => ObjectKind::Topic,
        ObjectId::Relation(id) if catalog.views().contains_key(id) => ObjectKind::View,
        ObjectId::Relation(id) if catalog.sequences().contains_key(id) => ObjectKind::Sequence,
        ObjectId::Relation(id) if catalog.endpoints().contains_key(id) => ObjectKind::Endpoint,
        ObjectId::Relation(_) | ObjectId::Fragment(..) => ObjectKind::Table,
        ObjectId::Database(_) => ObjectKind::Database,
        ObjectId::Role(_) => ObjectKind::Role,
        ObjectId::Schema(_) => ObjectKind::Schema,
        ObjectId::Extension(_) => ObjectKind::Extension,
        ObjectId::Consumer(_) => ObjectKind::Consumer,
        ObjectId::Column(..) | ObjectId::Default(..) => ObjectKind::Column,
        ObjectId::Index(..) => ObjectKind::Index,
        ObjectId::Constraint(..) => ObjectKind::Constraint,
        ObjectId::Trigger(..) => ObjectKind::Trigger,
        ObjectId::Policy(..) => ObjectKind::Policy,
        ObjectId::Type(_) => ObjectKind::Type,
        ObjectId::Routine(id) => match catalog.routines().get(id).map(|routine| routine.kind) {
            Some(RoutineKind::Operator) => ObjectKind::Operator,
            Some(RoutineKind::Cast) => ObjectKind::Cast,
            _ => ObjectKind::Function,
        },
        ObjectId::Collation(_) => ObjectKind::Collation,
        ObjectId::Auxiliary(id) => {
            let kind = catalog.auxiliaries().get(id).map(|object| object.kind());
            AUXILIARY_KINDS.into_iter().find(|(own, _)| Some(*own) == kind).map_or(ObjectKind::Statistics, |own| own.1)
        }
        ObjectId::Publication(_) | ObjectId::PublicationMember(..) => ObjectKind::Publication,
    }
}

/// Returns the relation or type that has this ID.
pub(super) fn whole(catalog: &Catalog, id: RelationId) -> ObjectId {
    if catalog.types().contains_key(&id) { ObjectId::Type(id) } else { ObjectId::Relation(id) }
}

/// Describes an object as PostgreSQL does, for example as `column a of table t`.
pub(super) fn describe(binder: &Binder<'_>, object: &ObjectId) -> String {
    let catalog = binder.catalog;
    let qualifier = |id: &RelationId| match name_of(catalog, *id).schema() {
        schema if binder.path().schemas().contains(&schema) => String::new(),
        schema => format!("{}.", quote_identifier(catalog.schemas().name_of(schema))),
    };
    let parent = |id: &RelationId| describe(binder, &whole(catalog, *id));
    let name = match object {
        ObjectId::Default(id, column) => {
            return format!("default value for {}", describe(binder, &ObjectId::Column(*id, *column)));
        }
        ObjectId::Column(id, column) => {
            let composite = if catalog.types().contains_key(id) { "composite " } else { "" };
            format!("{} of {composite}{}", catalog.objects().column_name(*id, *column).unwrap_or_default(), parent(id))
        }
        ObjectId::Trigger(id, name)
            if let Some(own) = catalog.triggers().of(*id).iter().find(|own| own.name == *name)
                && let Some(partition) = &own.partition =>
        {
            format!("{} on {}", partition.name, describe(binder, &ObjectId::Fragment(*id, partition.fragment.clone())))
        }
        ObjectId::Constraint(id, name) if catalog.types().contains_key(id) => name.clone(),
        ObjectId::Constraint(id, name) | ObjectId::Trigger(id, name) | ObjectId::Policy(id, name) => {
            format!("{name} on {}", parent(id))
        }
        ObjectId::Fragment(id, name) | ObjectId::Index(id, name) => {
            format!("{}{}", qualifier(id), quote_identifier(name))
        }
        ObjectId::Database(id) => catalog.databases().name_of(*id).to_owned(),
        ObjectId::Schema(id) => catalog.schemas().name_of(*id).to_owned(),
        ObjectId::Role(name) => name.clone(),
        ObjectId::Extension(id) | ObjectId::Consumer(id) => name_of(catalog, *id).to_string(),
        ObjectId::Publication(id) => name_of(catalog, *id).to_string(),
        ObjectId::Auxiliary(id) => match catalog.auxiliaries().get(id).and_then(|object| object.schema) {
            Some(_) => format!("{}{}", qualifier(id), quote_identifier(&name_of(catalog, *id))),
            None => name_of(catalog, *id).to_string(),
        },
        ObjectId::PublicationMember(table, id) => {
            let publication = catalog.publishing().member(*table, *id).map_or(*id, |member| member.publication);
            format!("of {} in publication {}", parent(table), name_of(catalog, publication))
        }
        ObjectId::Relation(id) if catalog.endpoints().contains_key(id) => name_of(catalog, *id).to_string(),
        ObjectId::Relation(id) | ObjectId::Type(id) | ObjectId::Routine(id) | ObjectId::Collation(id) => {
            match catalog.routines().get(id).and_then(|routine| routines::signature(binder.definitions, routine).ok()) {
                Some(signature) if signature.kind == RoutineKind::Cast => signature.to_string(),
                Some(signature) => format!("{}{signature}", qualifier(id)),
                None => format!("{}{}", qualifier(id), quote_identifier(&name_of(catalog, *id))),
            }
        }
    };
    format!("{} {name}", noun(kind_of(catalog, object)))
}

/// Checks that the current role may change an object. A part has the owner of its relation or type.
pub(super) fn check_owner(binder: &Binder<'_>, object: &ObjectId) -> Result<()> {
    let catalog = binder.catalog;
    let (owned, name) = match (object, object.root()) {
        (ObjectId::Database(id), _) => (Securable::Database(*id), catalog.databases().name_of(*id).to_owned()),
        (ObjectId::Schema(id), _) => (Securable::Schema(*id), catalog.schemas().name_of(*id).to_owned()),
        (ObjectId::Fragment(id, name) | ObjectId::Index(id, name), _) => (Securable::Relation(*id), name.clone()),
        (_, Some(id)) if object.parent().is_some() => return check_owner(binder, &whole(catalog, id)),
        (_, Some(id)) => {
            let owned = catalog.consumers().get(&id).map_or(id, |consumer| consumer.queue_table);
            (Securable::Relation(owned), name_of(catalog, id).to_string())
        }
        (_, None) => {
            let role = catalog.roles().get(&*binder.identity.current_user);
            let is_protected = matches!(object, ObjectId::Role(name) if catalog.roles().is_superuser(name));
            let role = role.filter(|role| role.superuser || (role.create_role && !is_protected));
            return role
                .map(drop)
                .ok_or_else(|| Error::new(ErrorKind::InsufficientPrivilege, "must have CREATEROLE privilege"));
        }
    };
    if owns(binder, owned) {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::InsufficientPrivilege,
        format!("must be owner of {} {name}", noun(kind_of(catalog, object))),
    ))
}

/// Returns the command tags of ALTER and DROP.
pub(super) fn tags(kind: ObjectKind) -> Result<(&'static str, &'static str)> {
    macro_rules! tags {
        ($($kind:ident $keywords:literal),+) => {
            match kind {
                $(ObjectKind::$kind => Ok((concat!("ALTER ", $keywords), concat!("DROP ", $keywords))),)+
                _ => Err(Error::unsupported(format!("this statement is not supported for a {}", noun(kind)))),
            }
        };
    }
    tags!(
        Table "TABLE", View "VIEW", MaterializedView "MATERIALIZED VIEW", Index "INDEX", Sequence "SEQUENCE",
        Schema "SCHEMA", Type "TYPE", Domain "DOMAIN", Function "FUNCTION", Procedure "PROCEDURE", Routine "ROUTINE",
        Aggregate "AGGREGATE", Trigger "TRIGGER", Policy "POLICY", Extension "EXTENSION", Collation "COLLATION",
        Topic "TOPIC", Consumer "CONSUMER", Endpoint "ENDPOINT", Operator "OPERATOR", Cast "CAST",
        Publication "PUBLICATION", Statistics "STATISTICS", EventTrigger "EVENT TRIGGER",
        TextSearchConfiguration "TEXT SEARCH CONFIGURATION", TextSearchDictionary "TEXT SEARCH DICTIONARY"
    )
}
