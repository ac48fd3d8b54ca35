//! GRANT, REVOKE, ALTER and COMMENT for large objects, and the effects of commands for roles on them.
//!
//! Invariant: an object mentions only existing roles. A command for a role locks the table of objects exclusively, and
//! a writer checks its roles after it has locked that table. While the table is being created, the DDL lock excludes
//! the commands that drop or rename a role.

use crate::ddl::{self, BoundDdl, DdlStep};
use crate::statement::StatementContext;
use crate::statement::large_objects::{LargeObject, LargeObjectStore, decode_access, encode_access};
use atoll_model::{
    AccessEntry, CatalogCommand, Error, ErrorKind, LargeObjectAccess, Privileges, Result, large_object_tables,
};
use atoll_ports::cluster::TableLock;
use atoll_ports::session::Notice;
use atoll_ports::site::Isolation;
use atoll_sql::syntax::tree::{Grant, GrantTarget, ObjectAction, ObjectKind, ObjectName, RoleName, Statement};
use atoll_sql::types::Datum;

/// Binds the creation of the current database's missing tables.
pub(super) fn bind_tables(binder: &ddl::Binder<'_>) -> Result<BoundDdl> {
    let tables = large_object_tables(binder.identity.database).into_iter();
    let missing = tables.filter(|table| binder.catalog.table(&table.name).is_none());
    let steps = missing.map(|table| DdlStep::Apply(CatalogCommand::CreateTable(Box::new(table)))).collect();
    Ok(BoundDdl { steps, notices: Vec::new(), tag: "CREATE LARGE OBJECT" })
}

/// Runs a statement if it is about large objects, and returns its tag.
pub(super) async fn run(cx: &StatementContext, statement: &Statement) -> Result<Option<&'static str>> {
    let store = LargeObjectStore::new(cx);
    Ok(Some(match statement {
        Statement::Grant(grant) => {
            let GrantTarget::Objects { kind: ObjectKind::LargeObject, names } = &grant.target else { return Ok(None) };
            for name in names {
                let mut object = lock(store, name).await?;
                change_privileges(cx, &mut object, grant)?;
                store_access(store, &object).await?;
            }
            if grant.change.revoke { "REVOKE" } else { "GRANT" }
        }
        Statement::AlterObject(alter) if alter.object.kind == ObjectKind::LargeObject => {
            let ObjectAction::OwnerTo(owner) = &alter.action else { return Ok(None) };
            let mut object = lock(store, &alter.object.name).await?;
            change_owner(cx, &mut object, owner)?;
            store_access(store, &object).await?;
            "ALTER LARGE OBJECT"
        }
        Statement::Comment { object, text } if object.kind == ObjectKind::LargeObject => {
            let object = lock(store, &object.name).await?;
            object.check_owner(cx)?;
            store.run("DELETE FROM @comments WHERE id = $1", &[object.key()]).await?;
            if let Some(text) = text.as_deref().filter(|text| !text.is_empty()) {
                store.run("INSERT INTO @comments VALUES ($1, $2)", &[object.key(), text.into()]).await?;
            }
            "COMMENT"
        }
        _ => return Ok(None),
    }))
}

async fn lock(store: LargeObjectStore<'_>, name: &ObjectName) -> Result<LargeObject> {
    let ObjectName::Number(number) = name else { return Err(Error::internal("a large object has no number")) };
    let id = number.parse().map_err(|_| atoll_model::text::invalid_text("oid", number))?;
    store.lock(id).await
}

async fn store_access(store: LargeObjectStore<'_>, object: &LargeObject) -> Result<()> {
    let values = [object.key(), encode_access(&object.access)?];
    store.run("UPDATE @objects SET access = $2 WHERE id = $1", &values).await.map(drop)
}

fn change_owner(cx: &StatementContext, object: &mut LargeObject, owner: &RoleName) -> Result<()> {
    let catalog = cx.txn.latest_catalog();
    let old = object.access.owner.clone();
    let new = ddl::role_name(owner, cx.identity())?;
    catalog.roles().require(&new)?;
    if new != old {
        object.check_owner(cx)?;
        if !catalog.security().can_set_role(&cx.identity().current_user, &new) {
            return Err(Error::new(ErrorKind::InsufficientPrivilege, format!("must be member of role \"{new}\"")));
        }
        object.access.replace_role(&old, &new);
    }
    Ok(())
}

/// Grants or revokes as many of the requested privileges as the role may.
fn change_privileges(cx: &StatementContext, object: &mut LargeObject, grant: &Grant) -> Result<()> {
    let catalog = cx.txn.latest_catalog();
    let identity = cx.identity();
    let change = &grant.change;
    ddl::check_granted_by(change.granted_by.as_ref(), identity)?;
    if grant.privileges.iter().any(|privilege| !privilege.columns.is_empty()) {
        return Err(Error::new(ErrorKind::InvalidGrant, "column privileges are only valid for relations"));
    }
    let requested = ddl::parse_privileges(&grant.privileges, LargeObjectAccess::applicable(), "large object", change)?;
    let (grantor, privileges) = object.access.grantor_for(&catalog, &identity.current_user, requested);
    if privileges.is_empty() {
        object.check_privileges(cx, Privileges::NONE)?;
    }
    if let Some((sqlstate, message)) = ddl::incomplete_grant(grant, requested, privileges) {
        cx.notice(Notice::new("WARNING", sqlstate, format!("{message} for \"large object {}\"", object.id)));
    }
    let grantable = if change.with_option { privileges } else { Privileges::NONE };
    for grantee in change.grantees.iter().map(|role| ddl::grantee(role, identity)) {
        if let Some(name) = &grantee {
            catalog.roles().require(name)?;
        }
        let entry = AccessEntry { grantee, grantor: grantor.clone(), privileges, grantable };
        if change.revoke {
            object.access.revoke(&entry, change.cascade)?;
        } else if !privileges.is_empty() {
            object.access.grant(entry)?;
        }
    }
    Ok(())
}

/// Applies an authorized catalog command to the large objects that mention its role, if it has one.
pub(super) async fn follow_role(cx: &StatementContext, command: &CatalogCommand) -> Result<()> {
    let (role, databases): (&str, Vec<_>) = match command {
        CatalogCommand::DropRole { name } | CatalogCommand::RenameRole { name, .. } => {
            (name.as_str(), cx.catalog().databases().keys().copied().collect())
        }
        CatalogCommand::ReassignOwned { database, from: role, .. } | CatalogCommand::RevokeAll { database, role } => {
            (role.as_str(), vec![*database])
        }
        _ => return Ok(()),
    };
    for database in databases {
        let store = LargeObjectStore { cx, database };
        let Some(table) = store.table() else { continue };
        if cx.txn.options().isolation != Isolation::ReadCommitted {
            return Err(Error::unsupported("this command for a role requires isolation level READ COMMITTED")
                .detail("The transaction's snapshot may lack large objects of the role."));
        }
        cx.txn.lock_table(&table, TableLock::Exclusive).await?;
        for row in store.run("SELECT access, min(id) FROM @objects GROUP BY access", &[]).await? {
            follow_in_group(store, command, role, &row).await?;
        }
    }
    Ok(())
}

/// Changes all objects with the same owner and privileges. `group` has these, and the ID of one object.
async fn follow_in_group(
    store: LargeObjectStore<'_>,
    command: &CatalogCommand,
    role: &str,
    group: &[Datum],
) -> Result<()> {
    let mut access = decode_access(&group[0])?;
    let is_owner = access.owner == role;
    match command {
        _ if !access.mentions(role) => return Ok(()),
        CatalogCommand::DropRole { .. } => {
            let message = format!("role \"{role}\" cannot be dropped because some objects depend on it");
            let relation = if is_owner { "owner of" } else { "privileges for" };
            let id = group[1].get::<i64>()?;
            let detail = format!(
                "{relation} large object {id} in database {}",
                store.cx.catalog().databases().name_of(store.database)
            );
            return Err(Error::new(ErrorKind::DependentObjects, message).detail(detail));
        }
        CatalogCommand::RevokeAll { .. } if is_owner => {
            for row in store.run("SELECT id FROM @objects WHERE access = $1", &group[..1]).await? {
                store.delete(row[0].clone()).await?;
            }
            return Ok(());
        }
        CatalogCommand::RevokeAll { .. } => access.revoke_all(role)?,
        CatalogCommand::RenameRole { to, .. } => access.replace_role(role, to),
        CatalogCommand::ReassignOwned { to, .. } if is_owner => access.replace_role(role, to),
        _ => return Ok(()),
    }
    let values = [group[0].clone(), encode_access(&access)?];
    store.run("UPDATE @objects SET access = $2 WHERE access = $1", &values).await.map(drop)
}
