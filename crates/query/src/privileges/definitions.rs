//! Privilege checks for DDL. Owners may change their own objects, administrators may make cluster-wide changes, and
//! roles with CREATEROLE may manage other roles.
//!
//! Invariant: all catalog commands of a DDL statement are checked before the first one is applied. The match on
//! commands is exhaustive, so a new kind of command does not compile until it has a privilege rule here.

use super::{Identity, administrator, denied, insufficient, kind};
use crate::ddl::{Step, relation_name};
use crate::pg::parse::{Owned, Statement};
use atoll_model::{
    BLOBS, BOOTSTRAP_ROLE, Catalog, CatalogCommand, Error, ErrorKind, Grant, NamedObject, NewFragmentation, NewTable,
    Privileges, Result, RoleChange, Securable, TableChange,
};
use datafusion::sql::sqlparser::ast::{ObjectName, Statement as Ast};

/// Checks privileges before a DDL statement is bound.
///
/// This covers requirements that the bound steps do not reveal, and privileges on the relation to be changed. As in
/// PostgreSQL, an unprivileged role gets the permission error first, so binding errors do not disclose details of the
/// relation.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn may_run(statement: &Statement, catalog: &Catalog, role: &str) -> Result<()> {
    // The binder reports names that are not valid in schema `public`.
    let owns_named = |name: &ObjectName| relation_name(name).map_or(Ok(()), |name| owns(catalog, role, &name));
    match statement {
        // Otherwise any role could access everything that the site's login can access.
        Statement::ImportSchema { .. } => administrator(catalog, role, "adopt tables of a site"),
        Statement::SetOwner { name, kind: Owned::Consumer, .. } => owns_consumer(catalog, role, name),
        Statement::AlterSequence { name, .. } | Statement::SetOwner { name, .. } => owns(catalog, role, name),
        Statement::AddIdentity(identity) => owns(catalog, role, &identity.table),
        Statement::AlterConsumer { name, .. } => owns_consumer(catalog, role, name),
        Statement::Sql(ast) => match ast.as_ref() {
            Ast::AlterTable(alter) => owns_named(&alter.name),
            Ast::CreateIndex(create) => owns_named(&create.table_name),
            // Skip relations that are not tables, so that the wrong-object-type error takes precedence.
            Ast::Truncate(truncate) => {
                let names = truncate.table_names.iter().filter_map(|target| relation_name(&target.name).ok());
                let tables = |name: &String| catalog.table(name).is_some() || catalog.fragment(name).is_some();
                names.filter(tables).try_for_each(|name| has(catalog, role, &name, Privileges::TRUNCATE))
            }
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

/// Checks that the current role may execute all steps of a DDL statement.
///
/// # Errors
/// `InsufficientPrivilege`, or `ObjectInUse` if a step drops the current user or the session user.
pub(crate) fn steps(steps: &[Step], catalog: &Catalog, who: &Identity) -> Result<()> {
    let role = &*who.current_user;
    if catalog.is_superuser(role) {
        return commands(steps).try_for_each(|command| own_role(command, who));
    }
    // A table rewrite (such as ADD PRIMARY KEY) creates a new table, but is checked as a change to the old one.
    let anew = commands(steps).find_map(|command| match command {
        CatalogCommand::TakeAccess { relation, .. } => Some(relation.as_str()),
        _ => None,
    });
    for command in commands(steps) {
        let of = match command {
            CatalogCommand::CreateTable(new) => Some(new.name.as_str()),
            CatalogCommand::AlterTable { table, .. } => Some(table.as_str()),
            _ => None,
        };
        if of.is_none() || of != anew {
            own_role(command, who)?;
            may_apply(command, catalog, role)?;
        }
    }
    for step in steps {
        if let Step::Restart { sequence, .. } = step {
            owns(catalog, role, sequence)?;
        }
    }
    Ok(())
}

fn commands(steps: &[Step]) -> impl Iterator<Item = &CatalogCommand> {
    steps.iter().filter_map(|step| match step {
        Step::Apply(command) => Some(command),
        _ => None,
    })
}

/// Rejects dropping the current user or the session user.
fn own_role(command: &CatalogCommand, who: &Identity) -> Result<()> {
    let CatalogCommand::DropRole { name } = command else { return Ok(()) };
    let in_use = |which: &str| Err(Error::new(ErrorKind::ObjectInUse, format!("{which} user cannot be dropped")));
    match name.as_str() {
        name if name == &*who.current_user => in_use("current"),
        name if name == &*who.session_user => in_use("session"),
        _ => Ok(()),
    }
}

/// Checks that `role` may apply a catalog command. Missing objects pass the check, and the catalog reports them later.
fn may_apply(command: &CatalogCommand, catalog: &Catalog, role: &str) -> Result<()> {
    match command {
        // The statement's other commands check the privileges on the table, but only if it exists. Until then it counts
        // as a table of the bootstrap role on which nothing was granted.
        CatalogCommand::CreateBlobs if catalog.table(BLOBS).is_some() || catalog.acts_for(role, BOOTSTRAP_ROLE) => {
            Ok(())
        }
        CatalogCommand::CreateBlobs => Err(denied(catalog, BLOBS)),
        CatalogCommand::CreateAnswers => administrator(catalog, role, "create a system table"),
        CatalogCommand::CreateSite { .. } => administrator(catalog, role, "create site"),
        CatalogCommand::AlterSite { .. } => administrator(catalog, role, "alter site"),
        CatalogCommand::DropSite { .. } => administrator(catalog, role, "drop site"),
        CatalogCommand::BeginMove { .. }
        | CatalogCommand::CancelMove { .. }
        | CatalogCommand::PromoteCopy { .. }
        | CatalogCommand::SetBehind { .. }
        | CatalogCommand::LoseSite { .. }
        | CatalogCommand::RebuildCopy { .. }
        | CatalogCommand::AcceptLoss { .. }
        | CatalogCommand::Rejoin { .. } => administrator(catalog, role, "move a fragment"),
        CatalogCommand::Succession { .. } => administrator(catalog, role, "split a fragment"),
        CatalogCommand::CreateTable(new) => create_table(new, catalog, role),
        CatalogCommand::CreateFragment { table, fragment } => {
            if fragment.adopted.is_some() {
                administrator(catalog, role, "adopt a table of a site")?;
            }
            owns(catalog, role, table)
        }
        CatalogCommand::DropFragment { name }
        | CatalogCommand::DropTable { name, .. }
        | CatalogCommand::DropView { name, .. }
        | CatalogCommand::DropSequence { name }
        | CatalogCommand::RestartSequence { name }
        | CatalogCommand::DropIndex { name } => owns(catalog, role, name),
        CatalogCommand::Truncate { tables, restart_identity } => {
            for table in tables {
                has(catalog, role, table, Privileges::TRUNCATE)?;
                if *restart_identity {
                    owned_sequences(catalog, table).try_for_each(|sequence| owns(catalog, role, sequence))?;
                }
            }
            Ok(())
        }
        CatalogCommand::AlterTable { table, change } => {
            owns(catalog, role, table)?;
            match change {
                TableChange::AddForeignKey(key) => has(catalog, role, &key.parent, Privileges::REFERENCES),
                TableChange::Rename(_) => may_create(catalog, role),
                TableChange::OwnSequence { sequence, .. } => owns(catalog, role, sequence),
                TableChange::AddColumn(_)
                | TableChange::AddIdentity { .. }
                | TableChange::DropColumn { .. }
                | TableChange::RenameColumn { .. }
                | TableChange::SetDefault { .. }
                | TableChange::SetNotNull { .. }
                | TableChange::SetOnReplicaDown(_)
                | TableChange::SetAutoSplit(_)
                | TableChange::SetCacheTtl(_)
                | TableChange::SetLeaderless(_)
                | TableChange::AddCheck { .. }
                | TableChange::DropConstraint { .. } => Ok(()),
            }
        }
        CatalogCommand::CreateIndex { table, .. } => {
            owns(catalog, role, table)?;
            may_create(catalog, role)
        }
        CatalogCommand::CreateView { name, replace, .. } => {
            may_create(catalog, role)?;
            if *replace && catalog.view(name).is_some() { owns(catalog, role, name) } else { Ok(()) }
        }
        CatalogCommand::CreateEndpoint { definition, replace, .. } => {
            may_create(catalog, role)?;
            if definition.shadows_built_in_route() {
                administrator(catalog, role, "create an endpoint under /data or /cluster")?;
            }
            // An overlapping endpoint could intercept requests to another role's endpoint.
            let others = catalog.endpoints.values().filter(|other| other.definition.overlaps(definition));
            match others.into_iter().find(|other| !catalog.acts_for(role, catalog.owner_of(other.id))) {
                Some(other) if other.definition.path != definition.path || *replace => Err(insufficient(format!(
                    "must be owner of endpoint {}, which matches some of the same requests",
                    other.definition.name()
                ))),
                _ => Ok(()),
            }
        }
        CatalogCommand::DropEndpoint { name } => owns(catalog, role, name),
        // The topic would be read and written with the site's credentials.
        CatalogCommand::CreateTopic { broker: Some(_), .. } if !catalog.is_superuser(role) => {
            Err(insufficient("must be superuser to create a topic on a broker"))
        }
        CatalogCommand::CreateTopic { table, .. } | CatalogCommand::CreateMaterialized { table, .. } => {
            create_table(table, catalog, role)
        }
        CatalogCommand::SetRetention { topic: name, .. }
        | CatalogCommand::SetUnknownFields { topic: name, .. }
        | CatalogCommand::Refresh { name, .. }
        | CatalogCommand::SetRefresh { name, .. } => owns(catalog, role, name),
        CatalogCommand::CreateConsumer { definition, .. } => {
            may_create(catalog, role)?;
            // From now on, every write to the topic also writes on behalf of the consumer.
            has(catalog, role, &definition.topic, Privileges::SELECT.and(Privileges::REFERENCES))?;
            owns_consumer(catalog, role, &definition.name)
        }
        CatalogCommand::DropConsumer { name } => owns_consumer(catalog, role, name),
        CatalogCommand::CreateSequence(_) => may_create(catalog, role),
        CatalogCommand::Comment { relation, .. } => owns(catalog, role, relation),
        CatalogCommand::CreateRole { name, attributes } => {
            manages_roles(catalog, role, "create role")?;
            if attributes.superuser == Some(true) {
                return Err(insufficient("must be superuser to create superusers"));
            }
            if name == atoll_model::ADMINISTRATORS {
                return Err(insufficient(format!("must be superuser to create role \"{name}\"")));
            }
            Ok(())
        }
        CatalogCommand::AlterRole { name, attributes } => alter_role(name, attributes, catalog, role),
        CatalogCommand::DropRole { name } => {
            manages_roles(catalog, role, "drop role")?;
            if catalog.is_superuser(name) {
                return Err(insufficient("must be superuser to drop superusers"));
            }
            if catalog.may_become_administrator(name) {
                return Err(above_create_role("drop", name));
            }
            Ok(())
        }
        CatalogCommand::GrantRole { role: granted, .. } | CatalogCommand::RevokeRole { role: granted, .. } => {
            gives_membership(granted, catalog, role)
        }
        CatalogCommand::SetOwner { relation, owner } => {
            owns(catalog, role, relation)?;
            if !catalog.roles.contains_key(owner) {
                return Ok(());
            }
            if !catalog.is_member(role, owner) {
                return Err(insufficient(format!("must be member of role \"{owner}\"")));
            }
            may_create(catalog, owner)
        }
        // Adding a primary key creates an index, so `TakeAccess` also requires CREATE on the schema.
        CatalogCommand::ReplaceTable { from, .. } => owns(catalog, role, from),
        CatalogCommand::TakeAccess { relation: _, from } => {
            owns(catalog, role, from)?;
            may_create(catalog, role)
        }
        CatalogCommand::ReassignOwned { from, to } => {
            for other in [from, to] {
                if !catalog.acts_for(role, other) {
                    return Err(insufficient("permission denied to reassign objects"));
                }
            }
            Ok(())
        }
        CatalogCommand::RevokeAll { role: of } => {
            if catalog.acts_for(role, of) {
                Ok(())
            } else {
                Err(insufficient("permission denied to drop objects"))
            }
        }
        CatalogCommand::Grant(grant) | CatalogCommand::Revoke { from: grant, .. } => gives(grant, catalog, role),
    }
}

/// Checks that `role` may grant the privileges as the grantor that `grant` records.
fn gives(grant: &Grant, catalog: &Catalog, role: &str) -> Result<()> {
    let object = match grant.relation.as_deref() {
        None => Securable::Schema,
        Some(name) => match catalog.secured_relation(name) {
            Some(id) => Securable::Relation(id),
            None => return Ok(()),
        },
    };
    let (grantor, may_give) = catalog.grantor_for(role, object, grant.privileges);
    if grantor == grant.grantor && may_give.contain(grant.privileges) {
        return Ok(());
    }
    Err(match grant.relation.as_deref() {
        Some(name) => denied(catalog, name),
        None => insufficient("permission denied for schema public"),
    })
}

fn create_table(new: &NewTable, catalog: &Catalog, role: &str) -> Result<()> {
    may_create(catalog, role)?;
    if new.adopted.is_some() {
        administrator(catalog, role, "adopt a table of a site")?;
    }
    let derived = match &new.fragmentation {
        NewFragmentation::Derived { parent, .. } => Some(parent),
        NewFragmentation::Default
        | NewFragmentation::Copies
        | NewFragmentation::List(_)
        | NewFragmentation::Range(_)
        | NewFragmentation::Hash(_) => None,
    };
    // Colocation constrains the parent table as a foreign key does, so it also requires REFERENCES.
    let parents = new.foreign_keys.iter().map(|key| &key.parent).chain(derived);
    parents
        .filter(|parent| **parent != new.name)
        .try_for_each(|parent| has(catalog, role, parent, Privileges::REFERENCES))
}

fn manages_roles(catalog: &Catalog, role: &str, what: &str) -> Result<()> {
    if catalog.is_superuser(role) || catalog.roles.get(role).is_some_and(|r| r.create_role) {
        return Ok(());
    }
    Err(insufficient(format!("permission denied to {what}")).hint("The role must have the CREATEROLE attribute."))
}

fn alter_role(name: &str, attributes: &RoleChange, catalog: &Catalog, role: &str) -> Result<()> {
    let own_password =
        name == role && *attributes == RoleChange { password: attributes.password.clone(), ..RoleChange::default() };
    if own_password || catalog.is_superuser(role) {
        return Ok(());
    }
    if !catalog.roles.contains_key(name) {
        return Ok(());
    }
    if catalog.is_superuser(name) || attributes.superuser.is_some() {
        return Err(insufficient("must be superuser to alter superuser roles or change superuser attribute"));
    }
    if catalog.may_become_administrator(name) {
        return Err(above_create_role("alter", name));
    }
    if catalog.roles.get(role).is_some_and(|r| r.create_role) {
        return Ok(());
    }
    Err(insufficient("permission denied")
        .hint("The role must have the CREATEROLE attribute. Any role can change its own password."))
}

/// Returns the error for a target role that CREATEROLE is not sufficient to manage. This is stricter than PostgreSQL
/// 15, where CREATEROLE can alter and grant members of superuser roles, and so escalate to superuser.
fn above_create_role(what: &str, role: &str) -> Error {
    insufficient(format!("must be superuser to {what} role \"{role}\"")).detail(format!(
        "The role is {0}, a member of that role, or a member of a superuser role.",
        atoll_model::ADMINISTRATORS
    ))
}

/// Checks that `role` may grant or revoke membership in `granted`. CREATEROLE is sufficient unless `granted` can
/// administer the cluster, which requires ADMIN OPTION or a superuser.
fn gives_membership(granted: &str, catalog: &Catalog, role: &str) -> Result<()> {
    if catalog.is_superuser(granted) && !catalog.is_superuser(role) {
        return Err(insufficient("must be superuser to alter superusers"));
    }
    let manages = catalog.roles.get(role).is_some_and(|r| r.create_role) && !catalog.may_become_administrator(granted);
    if manages || !catalog.roles.contains_key(granted) || catalog.may_give_membership(role, granted) {
        return Ok(());
    }
    Err(insufficient(format!("must have admin option on role \"{granted}\"")))
}

/// Checks that `role` has the CREATE privilege on schema `public`.
fn may_create(catalog: &Catalog, role: &str) -> Result<()> {
    if catalog.privileges_of(role, Securable::Schema).contain(Privileges::CREATE) {
        return Ok(());
    }
    Err(insufficient("permission denied for schema public").hint(format!(
        "A superuser can run GRANT CREATE ON SCHEMA public TO {}.",
        crate::pg::functions::definitions::quote_ident(role)
    )))
}

fn has(catalog: &Catalog, role: &str, relation: &str, wanted: Privileges) -> Result<()> {
    match catalog.secured_relation(relation) {
        Some(id) if !catalog.privileges_of(role, Securable::Relation(id)).contain(wanted) => {
            Err(denied(catalog, relation))
        }
        _ => Ok(()),
    }
}

/// Checks that `role` has the privileges of the relation's owner. An index or fragment has the owner of its table.
fn owns(catalog: &Catalog, role: &str, relation: &str) -> Result<()> {
    match catalog.secured_relation(relation) {
        Some(id) if !catalog.acts_for(role, catalog.owner_of(id)) => {
            Err(insufficient(format!("must be owner of {} {relation}", kind(catalog, relation))).table(relation))
        }
        _ => Ok(()),
    }
}

/// Checks that `role` has the privileges of the consumer's owner, if the consumer exists.
fn owns_consumer(catalog: &Catalog, role: &str, name: &str) -> Result<()> {
    match catalog.consumer(name) {
        Some(consumer) if !catalog.acts_for(role, catalog.owner_of(consumer.waiting)) => {
            Err(insufficient(format!("must be owner of consumer {name}")))
        }
        _ => Ok(()),
    }
}

fn owned_sequences<'c>(catalog: &'c Catalog, table: &str) -> impl Iterator<Item = &'c str> {
    let table = match catalog.names.get(table) {
        Some(NamedObject::Table(id)) => Some(*id),
        _ => None,
    };
    let of = move |s: &&std::sync::Arc<atoll_model::Sequence>| s.owned_by.is_some_and(|(t, _)| Some(t) == table);
    catalog.sequences.values().filter(of).map(|s| s.name.as_str())
}
