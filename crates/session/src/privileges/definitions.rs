//! Privilege checks for DDL. Owners may change their own objects, administrators may make cluster-wide changes, and
//! roles with CREATEROLE may manage other roles.
//!
//! Invariant: all catalog commands of a DDL statement are checked before the first one is applied. The match on
//! commands is exhaustive, so a new kind of command does not compile until it has a privilege rule here.

use super::{audit_roles, check_administrator, roles};
use crate::ddl::{Binder, DdlStep, check_schema_create, endpoint_name};
use atoll_model::{
    BLOBS_TABLE, BOOTSTRAP_ROLE, Catalog, CatalogCommand, Grant, GrantObject, NamedObject, NewColumn, NewForeignKey,
    NewFragmentation, NewTable, Privileges, RelationName, Result, SchemaId, Securable, TableChange,
};
use atoll_query::access::Identity;
use atoll_query::authorization::{
    AuthorizationContext, check_relation, insufficient_privilege, permission_denied, relation_kind,
};
use atoll_sql::syntax::tree::{CreateTable, ObjectKind, ObjectName, QualifiedName, Statement, TableElement};

/// Checks privileges before a DDL statement is bound.
///
/// This covers requirements that the bound steps do not reveal, and privileges on the relation to be changed. As in
/// PostgreSQL, an unprivileged role gets the permission error first, so binding errors do not disclose details of the
/// relation.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn check_before_binding(
    statement: &Statement,
    context: &AuthorizationContext,
    binder: &Binder<'_>,
) -> Result<()> {
    let role = &*binder.identity.current_user;
    let catalog: &Catalog = context.current();
    // Let an invalid name pass here, because the binder reports it.
    let check_named_owner =
        |name: &QualifiedName| binder.relation_name(name).map_or(Ok(()), |name| check_owner(catalog, role, &name));
    match statement {
        // Without this check, any role could read everything that the site's credentials allow.
        Statement::ImportForeignSchema(_) => check_administrator(catalog, role, "adopt tables of a site"),
        Statement::AlterTable(alter) => check_named_owner(&alter.table.name),
        Statement::AlterSequence { name, .. } => check_named_owner(name),
        Statement::AlterConsumer { name, .. } => check_consumer_owner(catalog, role, name),
        Statement::AlterObject(alter) => match (alter.object.kind, &alter.object.name) {
            (ObjectKind::Table, ObjectName::Plain(name)) => check_named_owner(name),
            (ObjectKind::Consumer, ObjectName::Plain(name)) => check_consumer_owner(catalog, role, &name.name),
            (_, ObjectName::Endpoint(name)) => check_owner(catalog, role, &RelationName::public(&endpoint_name(name))),
            _ => Ok(()),
        },
        Statement::CreateIndex(create) => check_named_owner(&create.table.name),
        Statement::CreateTable(create) => check_like_clauses(create, context, binder),
        // Skip relations that are not tables, so that the wrong-object-type error takes precedence.
        Statement::Truncate { tables, .. } => tables
            .iter()
            .filter_map(|table| binder.relation_name(&table.name).ok())
            .filter(|name| catalog.table(name).is_some() || catalog.fragment(name).is_some())
            .try_for_each(|name| check_privileges(catalog, role, &name, Privileges::TRUNCATE)),
        _ => Ok(()),
    }
}

/// Checks that a role may read the tables whose definitions CREATE TABLE copies.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn check_like_clauses(
    create: &CreateTable,
    context: &AuthorizationContext,
    binder: &Binder<'_>,
) -> Result<()> {
    let role = &*binder.identity.current_user;
    create.elements.iter().try_for_each(|element| match element {
        TableElement::Like { table, .. } => {
            binder.relation_name(table).map_or(Ok(()), |name| check_relation(context, role, &name, Privileges::SELECT))
        }
        TableElement::Column(_) | TableElement::Constraint(_) => Ok(()),
    })
}

/// Checks that the current role may execute all steps of a DDL statement.
///
/// # Errors
/// `InsufficientPrivilege`, or `ObjectInUse` if a step drops the current user or the session user.
pub(crate) fn check_steps(steps: &[DdlStep], catalog: &Catalog, identity: &Identity) -> Result<()> {
    let role = &*identity.current_user;
    if catalog.roles().is_superuser(role) {
        return commands(steps).try_for_each(|command| roles::check_not_removing_own_role(command, identity));
    }
    for command in commands(steps) {
        roles::check_not_removing_own_role(command, identity)?;
        check_command(command, catalog, role)?;
        audit_roles::check_command(command, catalog)?;
    }
    for step in steps {
        if let DdlStep::Restart { sequence, .. } = step {
            check_owner(catalog, role, sequence)?;
        }
    }
    Ok(())
}

fn commands(steps: &[DdlStep]) -> impl Iterator<Item = &CatalogCommand> {
    steps.iter().filter_map(|step| match step {
        DdlStep::Apply(command) => Some(command),
        _ => None,
    })
}

/// Checks that `role` may apply a catalog command. Missing objects pass the check, and the catalog reports them later.
fn check_command(command: &CatalogCommand, catalog: &Catalog, role: &str) -> Result<()> {
    match command {
        // If the blob table exists, the statement's other commands check the privileges on it. Otherwise treat it as a
        // table that the bootstrap role owns and on which nothing is granted.
        CatalogCommand::CreateBlobs
            if catalog.table(BLOBS_TABLE).is_some()
                || catalog.security().has_privileges_of_role(role, BOOTSTRAP_ROLE) =>
        {
            Ok(())
        }
        CatalogCommand::CreateBlobs => Err(permission_denied(catalog, &BLOBS_TABLE.into())),
        CatalogCommand::CreateResponseTable | CatalogCommand::SetStreamScope(_) => {
            check_administrator(catalog, role, "create a system table")
        }
        CatalogCommand::SetClusterSettings(_) => check_administrator(catalog, role, "change cluster settings"),
        CatalogCommand::SetHostRules(_) => super::check_superuser(catalog, role, "change host rules"),
        CatalogCommand::Restore(..) => check_administrator(catalog, role, "restore a backup"),
        CatalogCommand::CreateSite { .. } => check_administrator(catalog, role, "create site"),
        CatalogCommand::Repository(_) => super::check_superuser(catalog, role, "change repositories"),
        CatalogCommand::Standby(_) | CatalogCommand::Follow(_) => {
            super::check_superuser(catalog, role, "change the role of the cluster")
        }
        CatalogCommand::AlterSite { .. } => check_administrator(catalog, role, "alter site"),
        CatalogCommand::DropSite { .. } => check_administrator(catalog, role, "drop site"),
        CatalogCommand::BeginMove { .. }
        | CatalogCommand::CancelMove { .. }
        | CatalogCommand::PromoteReplica { .. }
        | CatalogCommand::MarkSiteStale { .. }
        | CatalogCommand::MarkSiteDataLost { .. }
        | CatalogCommand::RebuildReplica { .. }
        | CatalogCommand::AcceptLoss { .. }
        | CatalogCommand::Rejoin { .. } => check_administrator(catalog, role, "move a fragment"),
        CatalogCommand::Layout { table, step } => {
            if let atoll_model::LayoutStep::Begin(request) = step
                && let Some(NewFragmentation::Derived { parent, .. }) = &request.fragmentation
            {
                check_privileges(catalog, role, parent, Privileges::REFERENCES)?;
            }
            check_owner(catalog, role, table)
        }
        CatalogCommand::Repartition { .. } => check_administrator(catalog, role, "split a fragment"),
        CatalogCommand::CreateTable(new) => check_create_table(new, catalog, role),
        CatalogCommand::CreateFragment { table, fragment } => {
            if fragment.adopted.is_some() {
                check_administrator(catalog, role, "adopt a table of a site")?;
            }
            check_owner(catalog, role, table)
        }
        CatalogCommand::DropFragment { name }
        | CatalogCommand::DropTable { name, .. }
        | CatalogCommand::DropView { name, .. }
        | CatalogCommand::DropSequence { name }
        | CatalogCommand::RestartSequence { name }
        | CatalogCommand::DropIndex { name } => check_owner(catalog, role, name),
        CatalogCommand::Truncate { tables, restart_identity, .. } => {
            for table in tables {
                check_privileges(catalog, role, table, Privileges::TRUNCATE)?;
                if *restart_identity {
                    owned_sequences(catalog, table).try_for_each(|sequence| check_owner(catalog, role, sequence))?;
                }
            }
            Ok(())
        }
        CatalogCommand::AlterTable { table, change } => {
            check_owner(catalog, role, table)?;
            match change {
                TableChange::AddForeignKey(key) => check_references(catalog, role, key),
                TableChange::Rename(_) => check_schema_create(catalog, role, table.schema()),
                TableChange::OwnSequence { sequence, .. } => check_owner(catalog, role, sequence),
                TableChange::AddColumn(column) | TableChange::SetType(column) => check_type(catalog, role, column),
                _ => Ok(()),
            }
        }
        CatalogCommand::CreateIndex { table, .. } => {
            check_owner(catalog, role, table)?;
            check_schema_create(catalog, role, table.schema())
        }
        CatalogCommand::CreateView { name, replace, .. } => {
            check_schema_create(catalog, role, name.schema())?;
            if *replace && catalog.view(name).is_some() { check_owner(catalog, role, name) } else { Ok(()) }
        }
        CatalogCommand::CreateEndpoint { definition, replace, .. } => {
            check_schema_create(catalog, role, SchemaId::PUBLIC)?;
            if definition.shadows_built_in_route() {
                check_administrator(catalog, role, "create an endpoint under /data or /cluster")?;
            }
            // An overlapping endpoint could intercept requests to another role's endpoint.
            let others = catalog.endpoints().values().filter(|other| other.definition.overlaps(definition));
            match others
                .into_iter()
                .find(|other| !catalog.security().has_privileges_of_role(role, catalog.security().owner_of(other.id)))
            {
                Some(other) if other.definition.path != definition.path || *replace => {
                    Err(insufficient_privilege(format!(
                        "must be owner of endpoint {}, which matches some of the same requests",
                        other.definition.name()
                    )))
                }
                _ => Ok(()),
            }
        }
        CatalogCommand::DropEndpoint { name } => check_owner(catalog, role, &RelationName::public(name)),
        // The topic would be read and written with the site's credentials.
        CatalogCommand::CreateTopic { broker: Some(_), .. } if !catalog.roles().is_superuser(role) => {
            Err(insufficient_privilege("must be superuser to create a topic on a broker"))
        }
        CatalogCommand::CreateTopic { table, .. } | CatalogCommand::CreateMaterialized { table, .. } => {
            check_create_table(table, catalog, role)
        }
        CatalogCommand::Refresh { name, .. }
            if catalog.names().secured_relation(name).is_some_and(|id| catalog.security().may_maintain(role, id)) =>
        {
            Ok(())
        }
        CatalogCommand::SetRetention { topic: name, .. }
        | CatalogCommand::SetUnknownFields { topic: name, .. }
        | CatalogCommand::Refresh { name, .. }
        | CatalogCommand::SetRefresh { name, .. } => check_owner(catalog, role, name),
        CatalogCommand::CreateConsumer { definition, .. } => {
            check_schema_create(catalog, role, SchemaId::PUBLIC)?;
            // Require REFERENCES, because every later write to the topic also writes to the consumer's queue table.
            check_privileges(catalog, role, &definition.topic, Privileges::SELECT.union(Privileges::REFERENCES))?;
            check_consumer_owner(catalog, role, &definition.name)
        }
        CatalogCommand::Changefeed(..) => Err(insufficient_privilege("must be superuser to manage changefeeds")),
        CatalogCommand::DropConsumer { name } => check_consumer_owner(catalog, role, name),
        CatalogCommand::CreateSequence(new) => check_schema_create(catalog, role, new.name.schema()),
        CatalogCommand::CreateRole { name, attributes } => roles::check_create_role(name, attributes, catalog, role),
        CatalogCommand::AlterRole { name, attributes } => roles::check_alter_role(name, attributes, catalog, role),
        CatalogCommand::RenameRole { name, to } => {
            roles::check_remove_role("rename", name, catalog, role)?;
            roles::check_create_role(to, &atoll_model::RoleChange::default(), catalog, role)
        }
        CatalogCommand::DropRole { name } => roles::check_remove_role("drop", name, catalog, role),
        CatalogCommand::GrantRole { role: granted, .. } | CatalogCommand::RevokeRole { role: granted, .. } => {
            roles::check_grant_membership(granted, catalog, role)
        }
        CatalogCommand::SetOwner { relation, owner } => catalog
            .names()
            .secured_relation(relation)
            .map_or(Ok(()), |id| check_transfer(catalog, role, Securable::Relation(id), owner)),
        CatalogCommand::ChangeOwner { object, owner } => check_transfer(catalog, role, *object, owner),
        CatalogCommand::InitializeAccess { .. } => Err(insufficient_privilege("must be superuser to claim objects")),
        // The binders of these commands check the privileges when they resolve the object.
        CatalogCommand::Namespace(_)
        | CatalogCommand::CopyDatabase { .. }
        | CatalogCommand::Transfer(_)
        | CatalogCommand::Object(_)
        | CatalogCommand::Type(_)
        | CatalogCommand::Rule(..)
        | CatalogCommand::Publication(_)
        | CatalogCommand::DefineAuxiliary(_)
        | CatalogCommand::DefineRoutine { .. }
        | CatalogCommand::CreateExtension { .. }
        | CatalogCommand::CreateCollation { .. }
        | CatalogCommand::ReplaceTexts(_)
        | CatalogCommand::RevokeAll { .. } => Ok(()),
        CatalogCommand::ReassignOwned { from, to, .. } => {
            for other in [from, to] {
                if !catalog.security().has_privileges_of_role(role, other) {
                    return Err(insufficient_privilege("permission denied to reassign objects"));
                }
            }
            Ok(())
        }
        CatalogCommand::Grant(grant) | CatalogCommand::Revoke { from: grant, .. } => {
            check_grantor(grant, catalog, role)
        }
    }
}

/// Checks that `role` may grant the privileges as the grantor that `grant` records.
fn check_grantor(grant: &Grant, catalog: &Catalog, role: &str) -> Result<()> {
    let object = match &grant.object {
        GrantObject::Existing(object) => *object,
        GrantObject::Named(name) if let Some(id) = catalog.names().secured_relation(name) => Securable::Relation(id),
        GrantObject::Named(_) | GrantObject::Future(..) => return Ok(()),
    };
    let (grantor, grantable) = catalog.security().grantor_for(role, object, grant.privileges);
    if grantor == grant.grantor && grantable.contains(grant.privileges) {
        return Ok(());
    }
    Err(catalog.security().permission_denied(object))
}

fn check_create_table(new: &NewTable, catalog: &Catalog, role: &str) -> Result<()> {
    check_schema_create(catalog, role, new.name.schema())?;
    if new.adopted.is_some() {
        check_administrator(catalog, role, "adopt a table of a site")?;
    }
    // Co-location constrains the parent table as a foreign key does, so it also requires REFERENCES.
    if let NewFragmentation::Derived { parent, .. } = &new.fragmentation {
        check_privileges(catalog, role, parent, Privileges::REFERENCES)?;
    }
    new.columns.iter().try_for_each(|column| check_type(catalog, role, column))?;
    new.foreign_keys
        .iter()
        .filter(|key| key.parent != new.name)
        .try_for_each(|key| check_references(catalog, role, key))
}

/// Checks that `role` has USAGE on a column's type.
fn check_type(catalog: &Catalog, role: &str, column: &NewColumn) -> Result<()> {
    let ty = column
        .declared
        .as_ref()
        .and_then(|declared| declared.ty.object())
        .filter(|id| catalog.types().contains_key(id));
    ty.map_or(Ok(()), |id| catalog.security().check_privileges(role, Securable::Relation(id), Privileges::USAGE))
}

/// Checks that `role` has REFERENCES on the parent of a foreign key, or on each referenced column.
fn check_references(catalog: &Catalog, role: &str, key: &NewForeignKey) -> Result<()> {
    let Some(parent) = catalog.table(&key.parent) else { return Ok(()) };
    let named = key.parent_columns.iter().filter_map(|name| Some(parent.columns[parent.position_of(name)?].id));
    let mut columns = named.chain(parent.key.iter().copied().filter(|_| key.parent_columns.is_empty()));
    columns.try_for_each(|id| {
        catalog.security().check_privileges(role, Securable::Column(parent.id, id), Privileges::REFERENCES)
    })
}

/// Checks that `role` may make another role the owner of an object.
fn check_transfer(catalog: &Catalog, role: &str, object: Securable, owner: &str) -> Result<()> {
    if !catalog.security().has_privileges_of_role(role, catalog.security().owner(object)) {
        let (kind, name) = catalog.objects().kind_and_name(object);
        return Err(insufficient_privilege(format!("must be owner of {kind} {name}")));
    }
    if !catalog.roles().contains_key(owner) || catalog.security().owner(object) == owner {
        return Ok(());
    }
    if !catalog.security().can_set_role(role, owner) {
        return Err(insufficient_privilege(format!("must be member of role \"{owner}\"")));
    }
    match catalog.objects().location_of(object) {
        (_, Some(schema)) => check_schema_create(catalog, owner, schema),
        (database, None) => {
            catalog.security().check_privileges(role, Securable::Database(database), Privileges::CREATE)
        }
    }
}

fn check_privileges(catalog: &Catalog, role: &str, relation: &RelationName, required: Privileges) -> Result<()> {
    match catalog.names().secured_relation(relation) {
        Some(id) if !catalog.security().privileges_of(role, Securable::Relation(id)).contains(required) => {
            Err(permission_denied(catalog, relation))
        }
        _ => Ok(()),
    }
}

/// Checks that `role` has the privileges of the relation's owner. An index or fragment has the owner of its table.
fn check_owner(catalog: &Catalog, role: &str, relation: &RelationName) -> Result<()> {
    match catalog.names().secured_relation(relation) {
        Some(id) if !catalog.security().has_privileges_of_role(role, catalog.security().owner_of(id)) => {
            Err(insufficient_privilege(format!("must be owner of {} {relation}", relation_kind(catalog, relation)))
                .table(relation))
        }
        _ => Ok(()),
    }
}

/// Checks that `role` has the privileges of the consumer's owner, if the consumer exists.
fn check_consumer_owner(catalog: &Catalog, role: &str, name: &str) -> Result<()> {
    match catalog.consumers().named(name) {
        Some(consumer)
            if !catalog.security().has_privileges_of_role(role, catalog.security().owner_of(consumer.queue_table)) =>
        {
            Err(insufficient_privilege(format!("must be owner of consumer {name}")))
        }
        _ => Ok(()),
    }
}

fn owned_sequences<'c>(catalog: &'c Catalog, table: &RelationName) -> impl Iterator<Item = &'c RelationName> {
    let table = match catalog.names().get(table) {
        Some(NamedObject::Table(id)) => Some(*id),
        _ => None,
    };
    table.map(|table| catalog.tags().owned_sequences(table)).unwrap_or_default().map(|s| &s.name)
}
