//! Applies GRANT and REVOKE to access control lists, following PostgreSQL's `aclupdate` and `recursive_revoke`.
//!
//! Invariants: a list has one entry per pair of grantee and grantor. Every grantor either owns the object or still
//! holds the grant option for the privileges that it granted.

use crate::catalog::objects::limits;
use crate::{
    AccessControl, AccessEntry, Catalog, DatabaseId, DefaultKind, DefaultPrivileges, Error, ErrorKind, Grant,
    GrantObject, Privileges, RelationId, Result, SchemaId, Securable,
};

/// Returns the owner and the access control list of a grant's object.
fn load_acl(catalog: &Catalog, grant: &Grant) -> Result<(String, Vec<AccessEntry>)> {
    let object = match grant.object {
        GrantObject::Named(ref name) => Securable::Relation(catalog.names.ownable_relation(name)?),
        GrantObject::Existing(object) => object,
        GrantObject::Future(database, schema, kind) => {
            return Ok((grant.grantor.clone(), default_acl(&catalog.access, &grant.grantor, database, schema, kind)));
        }
    };
    Ok((catalog.security().owner(object).to_owned(), catalog.security().effective_acl(object)))
}

fn save_acl(catalog: &mut Catalog, grant: &Grant, mut entries: Vec<AccessEntry>) -> Result<()> {
    match grant.object {
        GrantObject::Named(ref name) => {
            catalog.access.store_acl(Securable::Relation(catalog.names.ownable_relation(name)?), entries)
        }
        GrantObject::Existing(object) => catalog.access.store_acl(object, entries),
        GrantObject::Future(database, schema, kind) => {
            let defaults = &mut catalog.access.defaults;
            let role = grant.grantor.clone();
            defaults.retain(|d| (&d.role, d.database, d.schema, d.kind) != (&role, database, schema, kind));
            limits::check("default privileges", defaults.len(), limits::MAX_ACCESS_ENTRIES)?;
            entries.sort_by_key(|entry| entry.grantee.is_some());
            defaults.push(DefaultPrivileges { role, database, schema, kind, entries });
        }
    }
    Ok(())
}

fn default_acl(
    access: &AccessControl,
    role: &str,
    database: DatabaseId,
    schema: Option<SchemaId>,
    kind: DefaultKind,
) -> Vec<AccessEntry> {
    let mut defaults = access.defaults.iter();
    let stored = defaults.find(|d| (d.role.as_str(), d.database, d.schema, d.kind) == (role, database, schema, kind));
    stored.map_or_else(|| built_in_defaults(role, schema, kind), |stored| stored.entries.clone())
}

/// Gives a new object the default privileges of its owner.
pub(super) fn apply_default_privileges(catalog: &mut Catalog, object: Securable) {
    let Some(kind) = catalog.security().default_kind(object) else { return };
    let owner = catalog.security().owner(object);
    let (database, schema) = catalog.objects().location_of(object);
    let mut list = default_acl(&catalog.access, owner, database, None, kind);
    if schema.is_some() {
        list.extend(default_acl(&catalog.access, owner, database, schema, kind));
    }
    // This merges the entries for the same grantee.
    replace_role(&mut list, owner, owner);
    if list != built_in_defaults(owner, None, kind) {
        catalog.access.store_acl(object, list);
    }
}

pub(super) fn grant(catalog: &mut Catalog, grant: &Grant) -> Result<()> {
    catalog.roles.require(&grant.grantor)?;
    let (owner, mut list) = load_acl(catalog, grant)?;
    let inherited = match grant.object {
        GrantObject::Existing(Securable::Column(relation, _)) => {
            catalog.security().effective_acl(Securable::Relation(relation))
        }
        _ => Vec::new(),
    };
    let grantable = if grant.grantable { grant.privileges } else { Privileges::NONE };
    for grantee in &grant.grantees {
        if let Some(name) = grantee {
            catalog.roles.require(name)?;
        }
        let entry = AccessEntry::new(grantee.as_deref(), &grant.grantor, grant.privileges);
        add_entry(&mut list, &owner, AccessEntry { grantable, ..entry }, &inherited)?;
    }
    save_acl(catalog, grant, list)
}

pub(super) fn revoke(catalog: &mut Catalog, from: &Grant, cascade: bool) -> Result<()> {
    catalog.roles.require(&from.grantor)?;
    let (owner, mut list) = load_acl(catalog, from)?;
    for grantee in &from.grantees {
        if let Some(name) = grantee {
            catalog.roles.require(name)?;
        }
        revoke_recursively(
            &mut list,
            &owner,
            grantee.as_deref(),
            &from.grantor,
            from.privileges,
            from.grantable,
            cascade,
        )?;
    }
    save_acl(catalog, from, list)
}

/// Revokes all of a role's privileges on an object, regardless of grantor, and those that the role has granted to
/// others. Corresponds to PostgreSQL's `RemoveRoleFromObjectACL`, which always cascades.
pub(super) fn revoke_all_on(catalog: &mut Catalog, object: Securable, role: &str) -> Result<()> {
    let Some(list) = catalog.access.stored_acl(object) else { return Ok(()) };
    let owner = catalog.security().owner(object).to_owned();
    let mut list = list.clone();
    revoke_from_all_grantors(&mut list, &owner, role, catalog.security().applicable_privileges(object).nameable())?;
    catalog.access.store_acl(object, list);
    Ok(())
}

/// Removes the owners and access control lists of dropped objects, and the lists that have no effect.
pub(super) fn remove_orphaned_access(catalog: &mut Catalog, checked: &Catalog) {
    let mut changed = catalog.relations_changed_since(checked);
    changed.extend(catalog.schemas.keys_changed_since(&checked.schemas).map(|id| RelationId(id.0)));
    let dropped_databases = checked.databases.keys().filter(|id| !catalog.databases.contains_key(id));
    changed.extend(dropped_databases.map(|id| RelationId(id.0)));
    let mut access = std::mem::take(&mut catalog.access);
    changed.extend(access.owners.keys_changed_since(&checked.access.owners));
    changed.extend(access.lists.keys_changed_since(&checked.access.lists));
    changed.extend(access.columns.keys_changed_since(&checked.access.columns));
    for id in changed {
        if catalog.objects().securable(id).is_none() {
            access.owners.remove(&id);
            access.lists.remove(&id);
        }
        access.columns.retain_entry(&id, |lists| {
            let columns = catalog.objects().securable_columns(id);
            lists.retain(|column, list| !list.is_empty() && columns.iter().any(|(other, _)| other == column));
            !lists.is_empty()
        });
    }
    access.defaults.retain(|stored| stored.entries != built_in_defaults(&stored.role, stored.schema, stored.kind));
    catalog.access = access;
}

fn built_in_defaults(role: &str, schema: Option<SchemaId>, kind: DefaultKind) -> Vec<AccessEntry> {
    if schema.is_some() { vec![] } else { AccessEntry::default_list(role, kind.privileges(), kind.public_privileges()) }
}

/// Merges a grant into a list. The grantor may also hold its grant options through the `inherited` entries.
pub(super) fn add_entry(
    list: &mut Vec<AccessEntry>,
    owner: &str,
    mut new: AccessEntry,
    inherited: &[AccessEntry],
) -> Result<()> {
    match new.grantee.as_deref() {
        _ if new.grantable.is_empty() => {}
        None => return Err(Error::new(ErrorKind::InvalidGrant, "grant options can only be granted to roles")),
        // The owner implicitly has all grant options.
        Some(grantee) if grantee == owner => new.grantable = Privileges::NONE,
        grantee => check_circularity(&[list.as_slice(), inherited].concat(), owner, grantee, &new)?,
    }
    if let Some(entry) = list.iter_mut().find(|e| e.grantee == new.grantee && e.grantor == new.grantor) {
        entry.privileges = entry.privileges.union(new.privileges);
        entry.grantable = entry.grantable.union(new.grantable);
    } else {
        limits::check("entries in an access control list", list.len(), limits::MAX_ACCESS_ENTRIES)?;
        list.push(new);
    }
    Ok(())
}

pub(super) fn revoke_from_all_grantors(
    list: &mut Vec<AccessEntry>,
    owner: &str,
    role: &str,
    all: Privileges,
) -> Result<()> {
    let grantors: Vec<String> =
        list.iter().filter(|e| e.grantee.as_deref() == Some(role)).map(|e| e.grantor.clone()).collect();
    grantors.iter().try_for_each(|grantor| revoke_recursively(list, owner, Some(role), grantor, all, false, true))
}

/// Revokes privileges from a grantee, along with the grants that depend on them. With `option_only`, revokes only the
/// grant option.
pub(super) fn revoke_recursively(
    list: &mut Vec<AccessEntry>,
    owner: &str,
    grantee: Option<&str>,
    grantor: &str,
    privileges: Privileges,
    option_only: bool,
    cascade: bool,
) -> Result<()> {
    let Some(position) = list.iter().position(|e| e.grantee.as_deref() == grantee && e.grantor == grantor) else {
        return Ok(());
    };
    let entry = &mut list[position];
    let lost = entry.grantable.intersection(privileges);
    entry.grantable = entry.grantable.without(privileges);
    if !option_only {
        entry.privileges = entry.privileges.without(privileges);
    }
    if entry.privileges.is_empty() {
        list.remove(position);
    }
    let Some(grantee) = grantee.filter(|g| *g != owner) else { return Ok(()) };
    // The grantee may still hold the grant option from another grantor.
    let others = list.iter().filter(|e| e.grantee.as_deref() == Some(grantee));
    let lost = lost.without(others.fold(Privileges::NONE, |sum, e| sum.union(e.grantable)));
    while let Some(next) = list.iter().find(|e| e.grantor == grantee && !e.privileges.intersection(lost).is_empty()) {
        if !cascade {
            return Err(Error::new(ErrorKind::DependentObjects, "dependent privileges exist")
                .hint("Use CASCADE to revoke them too."));
        }
        let to = next.grantee.clone();
        let granted = next.privileges.intersection(lost);
        revoke_recursively(list, owner, to.as_deref(), grantee, granted, false, true)?;
    }
    Ok(())
}

/// Rejects circular grant options, which would let the grantor keep its option after the original grant is revoked.
fn check_circularity(list: &[AccessEntry], owner: &str, grantee: Option<&str>, grant: &AccessEntry) -> Result<()> {
    let (Some(grantee), true) = (grantee, grant.grantor != owner) else { return Ok(()) };
    // The grantor must still hold the grant option once everything that derives from the grantee is removed.
    let mut rest = list.to_vec();
    while let Some(entry) = rest.iter().find(|e| e.grantee.as_deref() == Some(grantee) && !e.grantable.is_empty()) {
        let grantor = entry.grantor.clone();
        let options = entry.grantable;
        revoke_recursively(&mut rest, owner, Some(grantee), &grantor, options, true, true)?;
    }
    let grantor_entries = rest.iter().filter(|e| e.grantee.as_deref() == Some(&grant.grantor));
    if grantor_entries.fold(Privileges::NONE, |sum, e| sum.union(e.grantable)).contains(grant.privileges) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::InvalidGrant, "grant options cannot be granted back to your own grantor"))
}

/// Replaces role `before` with `after` in a list, merging entries that end up with the same grantee and grantor.
pub(super) fn replace_role(list: &mut Vec<AccessEntry>, before: &str, after: &str) {
    let mut renamed: Vec<AccessEntry> = Vec::with_capacity(list.len());
    for mut entry in std::mem::take(list) {
        if entry.grantee.as_deref() == Some(before) {
            entry.grantee = Some(after.into());
        }
        if entry.grantor == before {
            entry.grantor = after.into();
        }
        match renamed.iter_mut().find(|e| e.grantee == entry.grantee && e.grantor == entry.grantor) {
            Some(existing) => {
                existing.privileges = existing.privileges.union(entry.privileges);
                existing.grantable = existing.grantable.union(entry.grantable);
            }
            None => renamed.push(entry),
        }
    }
    *list = renamed;
}
