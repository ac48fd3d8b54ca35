//! Binding of GRANT, REVOKE, ALTER ROLE and other statements that can refer to CURRENT_USER. Determines the catalog
//! changes, the grantor, and the warnings that PostgreSQL would issue.

use super::Identity;
use crate::ddl::{self, BoundDdl, DdlStep};
use crate::pg::parse::{GrantObjects, GrantPrivileges, Owned, RoleName, Statement};
use crate::syntax::fold;
use atoll_model::{
    BLOBS_TABLE, Catalog, CatalogCommand, Error, ErrorKind, Grant, NamedObject, Privileges, Result, SYSTEM_SCHEMA,
    Securable,
};
use datafusion::sql::sqlparser::ast::{AlterTableOperation, Owner, Statement as Ast};

/// Binds a statement that changes privileges, role membership or ownership. Returns `None` for any other statement.
///
/// # Errors
/// Fails if the statement is invalid, or names an object or role that does not exist.
pub(crate) fn bind(statement: &Statement, catalog: &Catalog, identity: &Identity) -> Result<Option<BoundDdl>> {
    Ok(Some(match statement {
        Statement::Grant(grant) if targets_blob_table(&grant.on) && catalog.table(BLOBS_TABLE).is_none() => {
            let mut bound = bind_privileges(grant, &catalog.apply(&CatalogCommand::CreateBlobs)?, identity)?;
            bound.steps.insert(0, DdlStep::Apply(CatalogCommand::CreateBlobs));
            bound
        }
        Statement::Grant(grant) => bind_privileges(grant, catalog, identity)?,
        Statement::GrantRoles { roles, members, option, revoke } => {
            bind_membership(roles, members, *option, *revoke, catalog, identity)?
        }
        Statement::CreateRole { name, attributes, if_not_exists } if !attributes.in_roles.is_empty() => {
            let mut bound = ddl::create_role(name, attributes, *if_not_exists, catalog)?;
            // With IF NOT EXISTS, an existing role is left unchanged.
            if !bound.steps.is_empty() {
                for role in &attributes.in_roles {
                    let (role, member, grantor) = (role.clone(), name.clone(), identity.current_user.to_string());
                    bound.apply(CatalogCommand::GrantRole { role, member, admin: false, grantor });
                }
            }
            bound
        }
        Statement::AlterRole { role, attributes } => ddl::alter_role(resolve_role_name(role, identity)?, attributes)?,
        Statement::SetOwner { name, kind, if_exists, owner } => {
            bind_set_owner(name, *kind, *if_exists, &resolve_role_name(owner, identity)?, catalog)?
        }
        Statement::Sql(ast) => match ast.as_ref() {
            Ast::AlterTable(alter) => match alter.operations.as_slice() {
                [AlterTableOperation::OwnerTo { new_owner }] => {
                    let name = ddl::relation_name(&alter.name)?;
                    if alter.if_exists && !catalog.names.contains_key(&name) {
                        return Ok(None);
                    }
                    let owner = match new_owner {
                        Owner::Ident(ident) => RoleName::Named(fold(ident)),
                        Owner::CurrentRole | Owner::CurrentUser => RoleName::CurrentUser,
                        Owner::SessionUser => RoleName::SessionUser,
                    };
                    BoundDdl::single(
                        "ALTER TABLE",
                        CatalogCommand::SetOwner { relation: name, owner: resolve_role_name(&owner, identity)? },
                    )
                }
                _ => return Ok(None),
            },
            _ => return Ok(None),
        },
        Statement::ReassignOwned { from, to } => {
            let mut bound = BoundDdl::empty("REASSIGN OWNED");
            for from in from {
                bound.apply(CatalogCommand::ReassignOwned {
                    from: resolve_role_name(from, identity)?,
                    to: resolve_role_name(to, identity)?,
                });
            }
            bound
        }
        Statement::DropOwned { roles } => {
            let mut bound = BoundDdl::empty("DROP OWNED");
            for role in roles {
                bound.apply(CatalogCommand::RevokeAll { role: resolve_role_name(role, identity)? });
            }
            bound
        }
        _ => return Ok(None),
    }))
}

/// Binds `ALTER … OWNER TO`.
fn bind_set_owner(name: &str, kind: Owned, if_exists: bool, owner: &str, catalog: &Catalog) -> Result<BoundDdl> {
    let object = catalog.names.get(name);
    let consumer = catalog.consumer(name).filter(|_| kind == Owned::Consumer);
    let (tag, kind_name, kind_matches) = match kind {
        Owned::View => ("ALTER VIEW", "view", matches!(object, Some(NamedObject::View(_)))),
        Owned::Sequence => ("ALTER SEQUENCE", "sequence", matches!(object, Some(NamedObject::Sequence(_)))),
        Owned::Materialized => {
            let kind_matches = catalog.table(name).is_some_and(|table| catalog.materialized.contains_key(&table.id));
            ("ALTER MATERIALIZED VIEW", "materialized view", kind_matches)
        }
        Owned::Topic => ("ALTER TOPIC", "topic", catalog.is_topic(name)),
        Owned::Consumer => ("ALTER CONSUMER", "consumer", consumer.is_some()),
        Owned::Endpoint => ("ALTER ENDPOINT", "endpoint", catalog.endpoint(name).is_some()),
    };
    if !kind_matches {
        let not_found_error = match (kind, object) {
            (Owned::Consumer | Owned::Endpoint, _) => {
                Error::new(ErrorKind::UndefinedObject, format!("{kind_name} {name} does not exist"))
            }
            (_, None) => ddl::undefined_table(name),
            (_, Some(_)) => {
                return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a {kind_name}")));
            }
        };
        return if if_exists {
            Ok(BoundDdl::skipped(tag, "00000", format!("{}, skipping", not_found_error.message())))
        } else {
            Err(not_found_error)
        };
    }
    // A consumer's owner is the owner of its tables.
    let relations = match consumer {
        Some(consumer) => vec![consumer.definition.queue_table_name(), consumer.definition.dead_letter_table_name()],
        None => vec![name.to_owned()],
    };
    let mut bound = BoundDdl::empty(tag);
    for relation in relations {
        bound.apply(CatalogCommand::SetOwner { relation, owner: owner.to_owned() });
    }
    Ok(bound)
}

/// Resolves a role specification to a role name. Rejects PUBLIC.
fn resolve_role_name(role: &RoleName, identity: &Identity) -> Result<String> {
    grantee(role, identity)?.ok_or_else(|| Error::new(ErrorKind::Syntax, "PUBLIC cannot be used as a role name here"))
}

fn grantee(role: &RoleName, identity: &Identity) -> Result<Option<String>> {
    Ok(match role {
        RoleName::Named(name) => Some(name.clone()),
        RoleName::CurrentUser => Some(identity.current_user.to_string()),
        RoleName::SessionUser => Some(identity.session_user.to_string()),
        RoleName::Public => None,
    })
}

fn bind_membership(
    roles: &[String],
    members: &[RoleName],
    option: bool,
    revoke: bool,
    catalog: &Catalog,
    identity: &Identity,
) -> Result<BoundDdl> {
    let mut bound = BoundDdl::empty(if revoke { "REVOKE ROLE" } else { "GRANT ROLE" });
    for role in roles {
        for member in members {
            let member = resolve_role_name(member, identity)?;
            let existing = catalog.access.members.get(role).and_then(|m| m.get(&member));
            let roles_exist = catalog.roles.contains_key(role) && catalog.roles.contains_key(&member);
            let role = role.clone();
            if roles_exist && !revoke && existing.is_some_and(|m| m.admin || !option) {
                bound.notice("00000", format!("role \"{member}\" is already a member of role \"{role}\""));
            }
            if roles_exist && revoke && existing.is_none() {
                bound.warning("01000", format!("role \"{member}\" is not a member of role \"{role}\""));
            }
            bound.apply(if revoke {
                CatalogCommand::RevokeRole { role, member, admin_only: option }
            } else {
                CatalogCommand::GrantRole { role, member, admin: option, grantor: identity.current_user.to_string() }
            });
        }
    }
    Ok(bound)
}

/// The target of a GRANT: its name (`None` for the schema), its catalog identity, and its kind as named in PostgreSQL's
/// messages.
struct GrantTarget {
    relation: Option<String>,
    securable: Securable,
    kind: &'static str,
}

fn bind_privileges(grant: &GrantPrivileges, catalog: &Catalog, identity: &Identity) -> Result<BoundDdl> {
    let revoke = grant.revoke.is_some();
    let mut bound = BoundDdl::empty(if revoke { "REVOKE" } else { "GRANT" });
    let grantees: Vec<Option<String>> = grant.roles.iter().map(|r| grantee(r, identity)).collect::<Result<_>>()?;
    for name in grantees.iter().flatten() {
        catalog.role_named(name)?;
    }
    if grant.on == GrantObjects::Database {
        return bind_database_grant(grant, bound);
    }
    for object in resolve_targets(&grant.on, catalog)? {
        let valid_privileges = catalog.applicable_privileges(object.securable);
        let requested = requested_privileges(grant, valid_privileges, &object)?;
        if object.securable == Securable::Schema && revoke && requested.contains(Privileges::USAGE) {
            return Err(Error::unsupported("revoking USAGE on schema public is not supported")
                .hint("Use REVOKE CREATE ON SCHEMA public, or revoke privileges on the objects in the schema."));
        }
        let (grantor, grantable) = catalog.grantor_for(&identity.current_user, object.securable, requested);
        let granted = requested.intersection(grantable);
        let name = object.relation.as_deref().unwrap_or("public");
        if grantable.is_empty() && catalog.privileges_of(&identity.current_user, object.securable).is_empty() {
            return Err(super::insufficient_privilege(format!("permission denied for {} {name}", object.kind)));
        }
        // ALL means all privileges that the grantor may grant.
        if granted.is_empty() || (granted != requested && !is_all(grant)) {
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
            grantable: grant.option,
        };
        bound.apply(match grant.revoke {
            None => CatalogCommand::Grant(change),
            Some(cascade) => CatalogCommand::Revoke { from: change, cascade },
        });
    }
    Ok(bound)
}

fn is_all(grant: &GrantPrivileges) -> bool {
    matches!(grant.privileges.as_slice(), [privilege] if privilege == "ALL")
}

/// Returns the privileges that the statement names. Fails if one does not apply to the object.
fn requested_privileges(
    grant: &GrantPrivileges,
    valid_privileges: Privileges,
    object: &GrantTarget,
) -> Result<Privileges> {
    if is_all(grant) {
        return Ok(valid_privileges);
    }
    let mut requested = Privileges::NONE;
    for name in &grant.privileges {
        let privilege = Privileges::from_name(name).ok_or_else(|| {
            Error::new(ErrorKind::Syntax, format!("unrecognized privilege type \"{}\"", name.to_lowercase()))
        })?;
        if !valid_privileges.contains(privilege) {
            let kind = if object.kind == "view" { "table" } else { object.kind };
            let kind = if kind == "table" { "relation" } else { kind };
            return Err(Error::new(ErrorKind::InvalidGrant, format!("invalid privilege type {name} for {kind}")));
        }
        requested = requested.union(privilege);
    }
    Ok(requested)
}

/// Binds GRANT or REVOKE on the database. Only GRANT CONNECT is accepted. It has no effect, because every role that can
/// log in may connect.
fn bind_database_grant(grant: &GrantPrivileges, bound: BoundDdl) -> Result<BoundDdl> {
    if grant.revoke.is_none() && !grant.option && grant.privileges.iter().all(|p| p == "CONNECT") {
        return Ok(bound);
    }
    Err(Error::unsupported("privileges on the database other than GRANT CONNECT are not supported").hint(
        "Use ALTER ROLE ... NOLOGIN to prevent a role from connecting. To allow creating tables, grant CREATE \
ON SCHEMA public.",
    ))
}

fn targets_blob_table(on: &GrantObjects) -> bool {
    matches!(on, GrantObjects::Relations(names) if names.iter().any(|name| name == BLOBS_TABLE))
}

fn resolve_targets(on: &GrantObjects, catalog: &Catalog) -> Result<Vec<GrantTarget>> {
    let relation = |name: &String, kind, id| GrantTarget {
        relation: Some(name.clone()),
        securable: Securable::Relation(id),
        kind,
    };
    Ok(match on {
        GrantObjects::Schema => vec![GrantTarget { relation: None, securable: Securable::Schema, kind: "schema" }],
        GrantObjects::Database => vec![],
        GrantObjects::AllTables => {
            let tables = catalog.tables.values().filter(|t| !t.name.starts_with(SYSTEM_SCHEMA));
            let tables = tables.map(|t| relation(&t.name, "table", t.id));
            tables.chain(catalog.views.values().map(|v| relation(&v.name, "view", v.id))).collect()
        }
        GrantObjects::AllSequences => catalog.sequences.values().map(|s| relation(&s.name, "sequence", s.id)).collect(),
        GrantObjects::Endpoints(names) => {
            let endpoint = |name: &String| match catalog.endpoint(name) {
                Some(endpoint) => Ok(relation(name, "endpoint", endpoint.id)),
                None => Err(Error::new(ErrorKind::UndefinedObject, format!("endpoint {name} does not exist"))),
            };
            names.iter().map(endpoint).collect::<Result<_>>()?
        }
        GrantObjects::Relations(names) | GrantObjects::Sequences(names) => {
            let sequences = matches!(on, GrantObjects::Sequences(_));
            let mut targets = vec![];
            for name in names {
                targets.push(match catalog.names.get(name) {
                    Some(NamedObject::Sequence(id)) => relation(name, "sequence", *id),
                    Some(_) if sequences => {
                        return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a sequence")));
                    }
                    Some(NamedObject::Table(id)) => relation(name, "table", *id),
                    Some(NamedObject::View(id)) => relation(name, "view", *id),
                    Some(NamedObject::Fragment(_)) => {
                        return Err(Error::unsupported(format!("privileges on fragment \"{name}\" are not supported"))
                            .hint("A fragment has the privileges of its table. Grant them on the table instead."));
                    }
                    Some(NamedObject::Index(_)) => {
                        return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is an index")));
                    }
                    // An endpoint is not a relation, even though they share a namespace.
                    Some(NamedObject::Endpoint(_)) | None => return Err(ddl::undefined_table(name)),
                });
            }
            targets
        }
    })
}
