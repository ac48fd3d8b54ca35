//! Binds GRANT, REVOKE and ALTER DEFAULT PRIVILEGES: the catalog changes, the grantor, and PostgreSQL's warnings.
//!
//! Invariant: every grant that is accepted is enforced. Privileges on other kinds of objects are rejected by name.

use super::database::{check_member, database_named};
use super::roles::{check_granted_by, grantee, role_name};
use crate::ddl::names::undefined_column;
use crate::ddl::{Binder, BoundDdl, as_plain_name, endpoint_name, object, ownership, public_name, undefined_table};
use atoll_model::{
    BLOBS_TABLE, CatalogCommand, DefaultKind, Error, ErrorKind, Grant, GrantObject, NamedObject, ObjectId, Privileges,
    RelationId, RelationName, Result, RoutineKind, SchemaId, Securable,
};
use atoll_query::names::is_system_schema;
use atoll_sql::syntax::tree::{
    self, GrantChange, GrantTarget, Name, ObjectClass, ObjectKind, ObjectName, Phrase, Privilege, QualifiedName,
    RoleName, Statement,
};
use std::collections::BTreeMap;

/// Binds one of these statements. Returns `None` for any other.
pub(crate) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    if let Statement::AlterDefaultPrivileges { roles, schemas, grant } = statement {
        return default_privileges(binder, roles, schemas, grant).map(Some);
    }
    let Statement::Grant(grant) = statement else { return Ok(None) };
    let mut bound = BoundDdl::empty(if grant.change.revoke { "REVOKE" } else { "GRANT" });
    if targets_blob_table(&grant.target) && binder.catalog.table(BLOBS_TABLE).is_none() {
        bound.apply(CatalogCommand::CreateBlobs);
        let catalog = binder.catalog.apply(&CatalogCommand::CreateBlobs)?;
        bind_privileges(&Binder { catalog: &catalog, ..*binder }, grant, &mut bound)?;
    } else {
        bind_privileges(binder, grant, &mut bound)?;
    }
    Ok(Some(bound))
}

/// Resolves the name of a relation in a user schema, or of the blob table.
pub(crate) fn user_relation_name(binder: &Binder<'_>, name: &QualifiedName) -> Result<RelationName> {
    if is_blob_table(name) { Ok(BLOBS_TABLE.into()) } else { binder.relation_name(name) }
}

fn is_blob_table(name: &QualifiedName) -> bool {
    *name == public_name(BLOBS_TABLE)
}

fn targets_blob_table(target: &GrantTarget) -> bool {
    let GrantTarget::Objects { kind: ObjectKind::Table, names } = target else { return false };
    names.iter().any(|name| as_plain_name(name).is_some_and(is_blob_table))
}

fn bind_privileges(binder: &Binder<'_>, grant: &tree::Grant, bound: &mut BoundDdl) -> Result<()> {
    let catalog = binder.catalog;
    let change = &grant.change;
    check_granted_by(change.granted_by.as_ref(), binder.identity)?;
    let targets = resolve_targets(binder, grant, bound)?;
    for name in change.grantees.iter().filter_map(|role| grantee(role, binder.identity)) {
        catalog.roles().require(&name)?;
    }
    let (whole, by_column): (Vec<_>, Vec<_>) = grant.privileges.iter().partition(|p| p.columns.is_empty());
    for object in targets {
        let noun = catalog
            .security()
            .default_kind(object)
            .map_or(catalog.objects().kind_and_name(object).0, DefaultKind::noun);
        let requested =
            parse_privileges(whole.iter().copied(), catalog.security().applicable_privileges(object), noun, change)?;
        if !requested.is_empty() {
            change_privileges(binder, grant, object, None, requested, bound)?;
        }
        if !by_column.is_empty() {
            change_columns(binder, grant, object, &by_column, bound)?;
        }
    }
    Ok(())
}

fn change_columns(
    binder: &Binder<'_>,
    grant: &tree::Grant,
    object: Securable,
    privileges: &[&Privilege],
    bound: &mut BoundDdl,
) -> Result<()> {
    let (Securable::Relation(id), Some(DefaultKind::Tables)) = (object, binder.catalog.security().default_kind(object))
    else {
        return Err(Error::new(ErrorKind::InvalidGrant, "column privileges are only valid for relations"));
    };
    let columns = binder.catalog.objects().securable_columns(id);
    let mut requested = BTreeMap::<_, Privileges>::new();
    for privilege in privileges {
        for name in &privilege.columns {
            let column = columns.iter().find(|(_, other)| name == other).ok_or_else(|| {
                let (_, relation) = binder.catalog.objects().kind_and_name(object);
                undefined_column(name, relation)
            })?;
            let sum = requested.entry(*column).or_default();
            *sum = sum.union(parse_privileges([*privilege], Privileges::COLUMN, "column", &grant.change)?);
        }
    }
    requested.into_iter().try_for_each(|((column, name), requested)| {
        change_privileges(binder, grant, Securable::Column(id, column), Some(name), requested, bound)
    })
}

/// Grants or revokes as many of the requested privileges as the role may.
fn change_privileges(
    binder: &Binder<'_>,
    grant: &tree::Grant,
    object: Securable,
    column: Option<&str>,
    requested: Privileges,
    bound: &mut BoundDdl,
) -> Result<()> {
    let catalog = binder.catalog;
    let role = &binder.identity.current_user;
    let change = &grant.change;
    let (grantor, grantable) = catalog.security().grantor_for(role, object, requested);
    let granted = requested.intersection(grantable);
    if grantable.is_empty() && catalog.security().privileges_of(role, object).is_empty() {
        return Err(catalog.security().permission_denied(object));
    }
    if let Some((sqlstate, message)) = incomplete_grant(grant, requested, granted) {
        let column = column.map(|name| format!("column \"{name}\" of relation ")).unwrap_or_default();
        let (_, name) = catalog.objects().kind_and_name(object);
        bound.warning(sqlstate, format!("{message} for {column}\"{name}\""));
    }
    if granted.is_empty() {
        return Ok(());
    }
    let mut target = GrantObject::Existing(object);
    if let Securable::Relation(id) = object
        && let Some(name) = catalog.relation_name(id)
    {
        target = GrantObject::Named(name.clone());
        // Revoking a privilege on a table also revokes it on each column.
        for column in catalog.access().granted_columns(id).filter(|_| change.revoke) {
            bound.cascade(command(binder, change, GrantObject::Existing(column), granted, &grantor));
        }
    }
    bound.apply(command(binder, change, target, granted, &grantor));
    Ok(())
}

/// Returns the SQLSTATE and the start of a warning, if a statement changes fewer privileges than it requests.
pub(crate) fn incomplete_grant(
    grant: &tree::Grant,
    requested: Privileges,
    granted: Privileges,
) -> Option<(&'static str, String)> {
    // ALL means all privileges that the grantor may grant.
    let is_partial = granted != requested && grant.privileges.iter().all(|p| p.name.is_some());
    let quantifier = if granted.is_empty() { "no" } else { "not all" };
    let (verb, sqlstate) = if grant.change.revoke { ("could be revoked", "01006") } else { ("were granted", "01007") };
    (granted.is_empty() || is_partial).then(|| (sqlstate, format!("{quantifier} privileges {verb}")))
}

fn command(
    binder: &Binder<'_>,
    change: &GrantChange,
    object: GrantObject,
    privileges: Privileges,
    grantor: &str,
) -> CatalogCommand {
    let grantees = change.grantees.iter().map(|role| grantee(role, binder.identity)).collect();
    let grant = Grant { object, privileges, grantees, grantor: grantor.into(), grantable: change.with_option };
    if change.revoke {
        CatalogCommand::Revoke { from: grant, cascade: change.cascade }
    } else {
        CatalogCommand::Grant(grant)
    }
}

/// Returns the privileges that a statement names. Fails if one does not apply to this kind of object.
pub(crate) fn parse_privileges<'p>(
    privileges: impl IntoIterator<Item = &'p Privilege>,
    applicable: Privileges,
    kind: &str,
    change: &GrantChange,
) -> Result<Privileges> {
    let mut requested = Privileges::NONE;
    for privilege in privileges {
        let Some(name) = privilege.name.as_deref() else {
            return Ok(if change.revoke { applicable.nameable() } else { applicable });
        };
        let keyword = name.to_ascii_uppercase();
        let privilege = Privileges::from_name(&keyword)
            .ok_or_else(|| Error::new(ErrorKind::Syntax, format!("unrecognized privilege type \"{name}\"")))?;
        if !applicable.nameable().contains(privilege) {
            return Err(Error::new(ErrorKind::InvalidGrant, format!("invalid privilege type {keyword} for {kind}")));
        }
        requested = requested.union(privilege);
    }
    Ok(requested)
}

fn default_privileges(
    binder: &Binder<'_>,
    roles: &[RoleName],
    schemas: &[Name],
    grant: &tree::Grant,
) -> Result<BoundDdl> {
    let invalid = |message: &'static str| Err(Error::new(ErrorKind::InvalidGrant, message));
    let kind = match grant.target {
        GrantTarget::Future(ObjectClass::Tables) => DefaultKind::Tables,
        GrantTarget::Future(ObjectClass::Sequences) => DefaultKind::Sequences,
        GrantTarget::Future(ObjectClass::Types) => DefaultKind::Types,
        GrantTarget::Future(ObjectClass::Schemas) => DefaultKind::Schemas,
        _ => DefaultKind::Routines,
    };
    if kind == DefaultKind::Schemas && !schemas.is_empty() {
        return invalid("cannot use IN SCHEMA clause when using GRANT/REVOKE ON SCHEMAS");
    }
    if grant.privileges.iter().any(|privilege| !privilege.columns.is_empty()) {
        return invalid("default privileges cannot be set for columns");
    }
    let privileges = parse_privileges(&grant.privileges, kind.privileges(), kind.noun(), &grant.change)?;
    let mut bound = BoundDdl::empty("ALTER DEFAULT PRIVILEGES");
    for role in roles.iter().chain(roles.is_empty().then_some(&RoleName::CurrentUser)) {
        let role = role_name(role, binder.identity)?;
        check_member(binder, &role)?;
        for schema in schemas.iter().map(Some).chain(schemas.is_empty().then_some(None)) {
            let schema = schema.map(|name| binder.schema_named(name)).transpose()?;
            let object = GrantObject::Future(binder.identity.database, schema, kind);
            bound.apply(command(binder, &grant.change, object, privileges, &role));
        }
    }
    Ok(bound)
}

fn resolve_targets(binder: &Binder<'_>, grant: &tree::Grant, bound: &mut BoundDdl) -> Result<Vec<Securable>> {
    match &grant.target {
        GrantTarget::Objects { kind, names } => {
            let names = names.iter().filter(|name| !is_skipped(binder, grant, *kind, name, bound));
            names.map(|name| resolve_target(binder, *kind, name)).collect()
        }
        GrantTarget::AllInSchemas { class, schemas } => {
            let schemas = schemas.iter().map(|name| binder.schema_named(name)).collect::<Result<Vec<_>>>()?;
            Ok(all_of_class(binder, *class, &schemas))
        }
        GrantTarget::Future(_) => Err(Error::internal("GRANT names no objects")),
    }
}

/// Returns true for a grant of what every role has anyway, on an object that is not in the catalog. The same
/// goes for what a partition has through its table, and for revoking what it does not have.
fn is_skipped(
    binder: &Binder<'_>,
    grant: &tree::Grant,
    kind: ObjectKind,
    name: &ObjectName,
    bound: &mut BoundDdl,
) -> bool {
    let ObjectName::Plain(qualified @ QualifiedName { name, .. }) = name else { return false };
    let grants = |only: &str| grant.privileges.iter().all(|privilege| privilege.name.as_deref() == Some(only));
    match kind {
        ObjectKind::Table if grant.change.revoke => is_absent_from_table(binder, grant, qualified),
        _ if grant.change.revoke || grant.change.with_option => false,
        ObjectKind::Table if is_granted_on_table(binder, grant, qualified) => {
            bound.notice("00000", format!("partition \"{name}\" has these privileges through its table, skipping"));
            true
        }
        ObjectKind::Schema => grants("usage") && is_system_schema(name),
        ObjectKind::Language => grants("usage") && matches!(name.as_str(), "sql" | "plpgsql"),
        ObjectKind::Database if grants("connect") && binder.catalog.databases().named(name).is_none() => {
            bound.warning("01007", format!("no privileges were granted, because database \"{name}\" does not exist"));
            true
        }
        _ => false,
    }
}

/// Returns true if the name is that of a partition, and the grantees already have the privileges on its table. A dump
/// repeats such grants for each partition.
fn is_granted_on_table(binder: &Binder<'_>, grant: &tree::Grant, name: &QualifiedName) -> bool {
    let catalog = binder.catalog;
    let Some((table, _)) = binder.relation_name(name).ok().and_then(|name| catalog.fragment(name)) else {
        return false;
    };
    let table = Securable::Relation(table.id);
    let change = &grant.change;
    let requested =
        parse_privileges(&grant.privileges, catalog.security().applicable_privileges(table), "relation", change);
    let held =
        |role| catalog.security().privileges_of(grantee(role, binder.identity).as_deref().unwrap_or("public"), table);
    ownership::owns(binder, table)
        && requested.is_ok_and(|requested| change.grantees.iter().map(held).all(|own| own.contains(requested)))
}

/// Returns true if the name is that of a partition, and neither its table nor a column grants any of the privileges to
/// the grantees. pg_partman revokes those from each new partition.
fn is_absent_from_table(binder: &Binder<'_>, grant: &tree::Grant, name: &QualifiedName) -> bool {
    let catalog = binder.catalog;
    let Some((table, _)) = binder.relation_name(name).ok().and_then(|name| catalog.fragment(name)) else {
        return false;
    };
    let whole = Securable::Relation(table.id);
    let change = &grant.change;
    let applicable = catalog.security().applicable_privileges(whole);
    let Ok(requested) = parse_privileges(&grant.privileges, applicable, "relation", change) else { return false };
    let grantees: Vec<Option<String>> = change.grantees.iter().map(|role| grantee(role, binder.identity)).collect();
    let objects = catalog.access().granted_columns(table.id).chain([whole]);
    let mut entries = objects.flat_map(|object| catalog.security().effective_acl(object));
    ownership::owns(binder, whole)
        && entries.all(|own| !grantees.contains(&own.grantee) || own.privileges.intersection(requested).is_empty())
}

fn all_of_class(binder: &Binder<'_>, class: ObjectClass, schemas: &[SchemaId]) -> Vec<Securable> {
    let catalog = binder.catalog;
    let ids: Vec<&RelationId> = match class {
        ObjectClass::Tables => catalog.tables().keys().chain(catalog.views().keys()).collect(),
        ObjectClass::Sequences => catalog.sequences().keys().collect(),
        ObjectClass::Functions | ObjectClass::Procedures => {
            let is_in_class = |kind| (kind == RoutineKind::Procedure) == (class == ObjectClass::Procedures);
            catalog
                .routines()
                .values()
                .filter(|routine| routine.kind.is_callable() && is_in_class(routine.kind))
                .map(|routine| &routine.id)
                .collect()
        }
        _ => catalog.routines().values().filter(|own| own.kind.is_callable()).map(|own| &own.id).collect(),
    };
    // System tables have no default kind.
    let objects =
        ids.into_iter().map(|id| Securable::Relation(*id)).filter(|o| catalog.security().default_kind(*o).is_some());
    objects
        .filter(|object| catalog.objects().location_of(*object).1.is_some_and(|schema| schemas.contains(&schema)))
        .collect()
}

fn resolve_target(binder: &Binder<'_>, kind: ObjectKind, name: &ObjectName) -> Result<Securable> {
    use ObjectKind::{Database, Domain, Function, Procedure, Routine, Schema, Sequence, Table, Type};
    let unsupported = || Err(Error::unsupported(format!("privileges ON {} are not supported", kind.keywords())));
    match (kind, name) {
        (Table | Sequence, ObjectName::Plain(name)) => {
            resolve_relation(binder, kind, &user_relation_name(binder, name)?)
        }
        (Schema, ObjectName::Plain(name)) => binder.schema_named(&name.name).map(Securable::Schema),
        (Database, ObjectName::Plain(name)) => Ok(Securable::Database(database_named(binder.catalog, &name.name)?.id)),
        (_, ObjectName::Endpoint(name)) => {
            let name = endpoint_name(name);
            let missing = || Error::new(ErrorKind::UndefinedObject, format!("endpoint {name} does not exist"));
            Ok(Securable::Relation(binder.catalog.endpoint(&name).ok_or_else(missing)?.id))
        }
        (Function | Procedure | Routine | Type | Domain, _) => match object::resolve(binder, kind, name)? {
            ObjectId::Type(id) | ObjectId::Routine(id) => Ok(Securable::Relation(id)),
            _ => unsupported(),
        },
        _ => unsupported(),
    }
}

fn resolve_relation(binder: &Binder<'_>, kind: ObjectKind, name: &RelationName) -> Result<Securable> {
    let wrong_type = |problem: &str| Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" {problem}")));
    match binder.catalog.names().get(name) {
        Some(_) if kind == ObjectKind::Sequence && binder.catalog.sequence(name).is_none() => {
            wrong_type("is not a sequence")
        }
        Some(NamedObject::Sequence(id) | NamedObject::Table(id) | NamedObject::View(id)) => {
            Ok(Securable::Relation(*id))
        }
        Some(NamedObject::Fragment(_)) => {
            Err(Error::unsupported(format!("privileges on fragment \"{name}\" are not supported"))
                .hint("A fragment has the privileges of its table. Grant them on the table instead."))
        }
        Some(NamedObject::Index(_)) => wrong_type("is an index"),
        // An endpoint is not a relation, even though they share a namespace.
        Some(NamedObject::Endpoint(_)) | None => Err(undefined_table(name)),
    }
}
