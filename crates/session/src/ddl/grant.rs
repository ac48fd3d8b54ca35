//! Binds GRANT and REVOKE of privileges: the catalog changes, the grantor, and PostgreSQL's warnings.
//!
//! Invariant: every grant that is accepted is enforced. Privileges on columns, functions and other kinds of objects
//! are rejected by name.

use super::roles::{check_granted_by, grantee};
use super::{Binder, BoundDdl, endpoint_name, plain_name, public_name, undefined_table};
use atoll_model::{
    BLOBS_TABLE, Catalog, CatalogCommand, Error, ErrorKind, Grant, NamedObject, Privileges, RelationId, RelationName,
    Result, SYSTEM_SCHEMA, Securable,
};
use atoll_query::names::PUBLIC;
use atoll_sql::syntax::tree::{
    self, GrantChange, GrantTarget, ObjectClass, ObjectKind, ObjectName, Phrase, Privilege, QualifiedName, Statement,
};

/// An object on which privileges are granted.
struct Target {
    /// `None` for the schema.
    relation: Option<RelationName>,
    securable: Securable,
    /// The kind of object, as PostgreSQL's messages name it.
    kind: &'static str,
}

impl Target {
    fn relation(name: &RelationName, kind: &'static str, id: RelationId) -> Self {
        Target { relation: Some(name.clone()), securable: Securable::Relation(id), kind }
    }
}

/// Binds GRANT or REVOKE of privileges. Returns `None` for any other statement.
pub(super) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    let Statement::Grant(grant) = statement else { return Ok(None) };
    if grant.privileges.iter().any(|privilege| !privilege.columns.is_empty()) {
        return Err(Error::unsupported("column privileges are not supported")
            .hint("Grant the privileges on the table, or on a view of the columns."));
    }
    let mut bound = BoundDdl::empty(if grant.change.revoke { "REVOKE" } else { "GRANT" });
    if targets_blob_table(&grant.target) && binder.catalog.table(BLOBS_TABLE).is_none() {
        bound.apply(CatalogCommand::CreateBlobs);
        bind_privileges(
            grant,
            &Binder { catalog: &binder.catalog.apply(&CatalogCommand::CreateBlobs)?, ..*binder },
            &mut bound,
        )?;
    } else {
        bind_privileges(grant, binder, &mut bound)?;
    }
    Ok(Some(bound))
}

/// Returns the catalog name of a relation in schema `public`, or of the blob table.
///
/// # Errors
/// `NotSupported` for any other relation.
pub(crate) fn user_relation_name(binder: &Binder<'_>, name: &QualifiedName) -> Result<RelationName> {
    if is_blob_table(name) { Ok(BLOBS_TABLE.into()) } else { binder.relation_name(name) }
}

fn is_blob_table(name: &QualifiedName) -> bool {
    *name == public_name(BLOBS_TABLE)
}

fn targets_blob_table(target: &GrantTarget) -> bool {
    let GrantTarget::Objects { kind: ObjectKind::Table, names } = target else { return false };
    names.iter().any(|name| plain_name(name).is_ok_and(is_blob_table))
}

fn bind_privileges(grant: &tree::Grant, binder: &Binder<'_>, bound: &mut BoundDdl) -> Result<()> {
    let catalog = binder.catalog;
    let GrantChange { revoke, ref grantees, with_option, ref granted_by, cascade } = grant.change;
    check_granted_by(granted_by.as_ref())?;
    let grantees: Vec<Option<String>> = grantees.iter().map(|role| grantee(role, binder.identity)).collect();
    let targets = resolve_targets(grant, binder)?;
    for name in grantees.iter().flatten() {
        catalog.role_named(name)?;
    }
    let is_all = grant.privileges.iter().any(|privilege| privilege.name.is_none());
    for object in targets {
        let requested = requested_privileges(&grant.privileges, &object, catalog)?;
        if object.securable == Securable::Schema && revoke && requested.contains(Privileges::USAGE) {
            return Err(Error::unsupported("revoking USAGE on schema public is not supported")
                .hint("Use REVOKE CREATE ON SCHEMA public, or revoke privileges on the objects in the schema."));
        }
        let (grantor, grantable) = catalog.grantor_for(&binder.identity.current_user, object.securable, requested);
        let granted = requested.intersection(grantable);
        let name = object.relation.as_deref().unwrap_or(PUBLIC);
        if grantable.is_empty() && catalog.privileges_of(&binder.identity.current_user, object.securable).is_empty() {
            let message = format!("permission denied for {} {name}", object.kind);
            return Err(Error::new(ErrorKind::InsufficientPrivilege, message));
        }
        // ALL means all privileges that the grantor may grant.
        if granted.is_empty() || (granted != requested && !is_all) {
            let quantifier = if granted.is_empty() { "no" } else { "not all" };
            let (verb, sqlstate) = if revoke { ("could be revoked", "01006") } else { ("were granted", "01007") };
            bound.warning(sqlstate, format!("{quantifier} privileges {verb} for \"{name}\""));
        }
        if granted.is_empty() {
            continue;
        }
        let change = Grant {
            relation: object.relation,
            privileges: granted,
            grantees: grantees.clone(),
            grantor,
            grantable: with_option,
        };
        bound.apply(if revoke {
            CatalogCommand::Revoke { from: change, cascade }
        } else {
            CatalogCommand::Grant(change)
        });
    }
    Ok(())
}

/// Returns the privileges that the statement names. Fails if one does not apply to the object.
fn requested_privileges(privileges: &[Privilege], object: &Target, catalog: &Catalog) -> Result<Privileges> {
    let applicable = catalog.applicable_privileges(object.securable);
    let mut requested = Privileges::NONE;
    for privilege in privileges {
        let Some(name) = privilege.name.as_deref() else { return Ok(applicable) };
        let keyword = name.to_ascii_uppercase();
        let privilege = Privileges::from_name(&keyword)
            .ok_or_else(|| Error::new(ErrorKind::Syntax, format!("unrecognized privilege type \"{name}\"")))?;
        if !applicable.contains(privilege) {
            let kind = if matches!(object.kind, "table" | "view") { "relation" } else { object.kind };
            return Err(Error::new(ErrorKind::InvalidGrant, format!("invalid privilege type {keyword} for {kind}")));
        }
        requested = requested.union(privilege);
    }
    Ok(requested)
}

fn resolve_targets(grant: &tree::Grant, binder: &Binder<'_>) -> Result<Vec<Target>> {
    let catalog = binder.catalog;
    match &grant.target {
        GrantTarget::Objects { kind: ObjectKind::Database, .. } => check_database_grant(grant).map(|()| vec![]),
        GrantTarget::Objects { kind, names } => names.iter().map(|name| resolve_target(*kind, name, binder)).collect(),
        GrantTarget::AllInSchemas { class, schemas } => {
            schemas.iter().try_for_each(|schema| check_schema(schema))?;
            all_of_class(*class, catalog)
        }
        GrantTarget::Future(_) => Err(Error::unsupported("default privileges are not supported")),
    }
}

fn all_of_class(class: ObjectClass, catalog: &Catalog) -> Result<Vec<Target>> {
    match class {
        ObjectClass::Tables => {
            let tables = catalog.tables.values().filter(|table| !table.name.starts_with(SYSTEM_SCHEMA));
            let views = catalog.views.values().map(|view| Target::relation(&view.name, "view", view.id));
            Ok(tables.map(|table| Target::relation(&table.name, "table", table.id)).chain(views).collect())
        }
        ObjectClass::Sequences => Ok(catalog
            .sequences
            .values()
            .map(|sequence| Target::relation(&sequence.name, "sequence", sequence.id))
            .collect()),
        _ => Err(Error::unsupported(format!("privileges ON ALL {} are not supported", class.keywords()))),
    }
}

fn resolve_target(kind: ObjectKind, name: &ObjectName, binder: &Binder<'_>) -> Result<Target> {
    let catalog = binder.catalog;
    match (kind, name) {
        (ObjectKind::Table | ObjectKind::Sequence, ObjectName::Plain(name)) => {
            resolve_relation(kind, &user_relation_name(binder, name)?, catalog)
        }
        (ObjectKind::Schema, ObjectName::Plain(schema)) => {
            check_schema(&schema.name)?;
            Ok(Target { relation: None, securable: Securable::Schema, kind: "schema" })
        }
        (_, ObjectName::Endpoint(name)) => {
            let name = RelationName::public(&endpoint_name(name));
            match catalog.endpoint(&name) {
                Some(endpoint) => Ok(Target::relation(&name, "endpoint", endpoint.id)),
                None => Err(Error::new(ErrorKind::UndefinedObject, format!("endpoint {name} does not exist"))),
            }
        }
        _ => Err(Error::unsupported(format!("privileges ON {} are not supported", kind.keywords()))),
    }
}

fn resolve_relation(kind: ObjectKind, name: &RelationName, catalog: &Catalog) -> Result<Target> {
    let wrong_type = |problem: &str| Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" {problem}")));
    match catalog.names.get(name) {
        Some(NamedObject::Sequence(id)) => Ok(Target::relation(name, "sequence", *id)),
        Some(_) if kind == ObjectKind::Sequence => wrong_type("is not a sequence"),
        Some(NamedObject::Table(id)) => Ok(Target::relation(name, "table", *id)),
        Some(NamedObject::View(id)) => Ok(Target::relation(name, "view", *id)),
        Some(NamedObject::Fragment(_)) => {
            Err(Error::unsupported(format!("privileges on fragment \"{name}\" are not supported"))
                .hint("A fragment has the privileges of its table. Grant them on the table instead."))
        }
        Some(NamedObject::Index(_)) => wrong_type("is an index"),
        // An endpoint is not a relation, even though they share a namespace.
        Some(NamedObject::Endpoint(_)) | None => Err(undefined_table(name)),
    }
}

fn check_schema(name: &str) -> Result<()> {
    if name == PUBLIC {
        return Ok(());
    }
    Err(Error::unsupported(format!("privileges on schema \"{name}\" are not supported"))
        .detail("All tables are in schema \"public\"."))
}

/// Accepts only GRANT CONNECT. It has no effect, because every role that can log in may connect.
fn check_database_grant(grant: &tree::Grant) -> Result<()> {
    let is_connect = grant.privileges.iter().all(|privilege| privilege.name.as_deref() == Some("connect"));
    if is_connect && !grant.change.revoke && !grant.change.with_option {
        return Ok(());
    }
    Err(Error::unsupported("privileges on the database other than GRANT CONNECT are not supported").hint(
        "Use ALTER ROLE ... NOLOGIN to prevent a role from connecting. To allow creating tables, grant CREATE \
         ON SCHEMA public.",
    ))
}
