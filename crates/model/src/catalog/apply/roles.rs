//! Role and role membership commands.
//!
//! Invariants:
//! - Memberships form no cycle.
//! - [`BOOTSTRAP_ROLE`] always exists, because it owns every object that has no other owner.
//! - A role cannot be dropped while it owns an object or appears in an access control list.

use super::{dependencies, privileges};
use crate::catalog::objects::access::roles::{DATABASE_OWNER_ROLE, is_predefined};
use crate::catalog::objects::limits;
use crate::{
    AccessControl, BOOTSTRAP_ROLE, Catalog, DatabaseId, Error, ErrorKind, Membership, MembershipOptions,
    PREDEFINED_MEMBERSHIPS, PUBLIC_SCHEMA, RelationId, RelationName, Result, Role, RoleChange, Securable,
    check_role_is_alterable,
};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) fn rename_role(catalog: &mut Catalog, name: &str, to: &str) -> Result<()> {
    check_role_is_alterable(name)?;
    let old = catalog.roles.require(name)?;
    let role = Role { name: to.into(), key: Some(old.key().to_owned()), ..Role::clone(old) };
    if name == BOOTSTRAP_ROLE {
        return Err(Error::unsupported(format!("role \"{name}\" cannot be renamed")));
    }
    catalog.roles.create(to, &RoleChange::default())?;
    catalog.roles.remove(name);
    catalog.roles.insert(to.into(), Arc::new(role));
    let AccessControl { owners, lists, schema, columns, defaults, members } = &mut catalog.access;
    let lists = lists.values_mut().chain(schema).chain(columns.values_mut().flat_map(BTreeMap::values_mut));
    for list in lists.chain(defaults.iter_mut().map(|default| &mut default.entries)) {
        privileges::replace_role(list, name, to);
    }
    rename_key(members, name, to);
    members.values_mut().for_each(|members| rename_key(members, name, to));
    let policies = catalog.row_security.values_mut().flat_map(|security| &mut security.policies);
    let mentions = owners
        .values_mut()
        .chain(defaults.iter_mut().map(|default| &mut default.role))
        .chain(members.values_mut().flat_map(BTreeMap::values_mut).map(|membership| &mut membership.grantor))
        .chain(catalog.session_defaults.iter_mut().filter_map(|default| default.role.as_mut()))
        .chain(policies.flat_map(|policy| &mut Arc::make_mut(policy).roles));
    mentions.filter(|mention| *mention == name).for_each(|mention| to.clone_into(mention));
    Ok(())
}

pub(super) fn drop_role(catalog: &mut Catalog, name: &str) -> Result<()> {
    catalog.roles.require(name)?;
    if is_required(name) {
        return Err(Error::new(
            ErrorKind::DependentObjects,
            format!("cannot drop role {name} because it is required by the database system"),
        ));
    }
    let dependents = dependents_of_role(catalog, name);
    if !dependents.is_empty() {
        return Err(Error::new(
            ErrorKind::DependentObjects,
            format!("role \"{name}\" cannot be dropped because some objects depend on it"),
        )
        .detail(dependencies::format_dependents(&dependents))
        .hint("Use REASSIGN OWNED, REVOKE or DROP OWNED first."));
    }
    catalog.roles.remove(name);
    catalog.session_defaults.retain(|default| default.role.as_deref() != Some(name));
    catalog.access.members.remove(name);
    for members in catalog.access.members.values_mut() {
        members.remove(name);
        for membership in members.values_mut().filter(|m| m.grantor == name) {
            membership.grantor = BOOTSTRAP_ROLE.into();
        }
    }
    catalog.access.members.retain(|_, members| !members.is_empty());
    catalog.roles.check_superuser_remains()
}

/// Describes the objects that `role` owns or has privileges on.
fn dependents_of_role(catalog: &Catalog, role: &str) -> Vec<String> {
    let describe = |reason: &str, object| {
        let (kind, name) = catalog.objects().kind_and_name(object);
        format!("{reason} {kind} {name}")
    };
    let mut dependents: Vec<String> =
        catalog.security().objects_owned_by(role).iter().map(|o| describe("owner of", *o)).collect();
    let granted = catalog
        .security()
        .objects_granted_to(role)
        .into_iter()
        .filter(|object| catalog.security().owner(*object) != role);
    dependents.extend(granted.map(|object| describe("privileges for", object)));
    for default in
        catalog.access.defaults.iter().filter(|d| d.role == role || d.entries.iter().any(|e| e.mentions(role)))
    {
        let reason = if default.role == role { "owner of" } else { "privileges for" };
        let kind = default.kind.noun();
        let owner = &default.role;
        dependents.push(format!("{reason} default privileges on new {kind}s belonging to role {owner}"));
    }
    for (table, security) in catalog.row_security.iter() {
        for policy in security.policies.iter().filter(|policy| policy.roles.iter().any(|other| other == role)) {
            dependents.push(describe(&format!("target of policy {} on", policy.name), Securable::Relation(*table)));
        }
    }
    dependents.dedup();
    dependents
}

pub(super) fn grant_role(
    catalog: &mut Catalog,
    role: &str,
    member: &str,
    admin: bool,
    options: MembershipOptions,
    grantor: &str,
) -> Result<()> {
    catalog.roles.require(role)?;
    catalog.roles.require(member)?;
    catalog.roles.require(grantor)?;
    check_not_fixed(role, member)?;
    if role == DATABASE_OWNER_ROLE {
        return Err(Error::unsupported(format!("role \"{role}\" cannot have explicit members")));
    }
    if member == DATABASE_OWNER_ROLE {
        return Err(Error::unsupported(format!("role \"{member}\" cannot be a member of any role")));
    }
    // Follow only explicit memberships when looking for a cycle, because a superuser is implicitly a member of
    // every role.
    if catalog.security().reachable_roles(role, |_, _| true).contains(member) {
        return Err(Error::new(ErrorKind::InvalidGrant, format!("role \"{role}\" is a member of role \"{member}\"")));
    }
    let mut membership = Membership { grantor: grantor.into(), admin, options };
    if let Some(old) = catalog.access.members.get(role).and_then(|members| members.get(member)) {
        // A grantor changes its own grant, but only adds to that of another. All superusers count as one grantor.
        let is_own =
            old.grantor == grantor || (catalog.roles.is_superuser(&old.grantor) && catalog.roles.is_superuser(grantor));
        membership.options = if is_own { options.or(old.options) } else { options.union(old.options) };
        membership.admin |= old.admin;
        if membership.admin == old.admin {
            membership.grantor.clone_from(&old.grantor);
        }
    }
    let members = catalog.access.members.entry(role.into()).or_default();
    if !members.contains_key(member) {
        limits::check("members of a role", members.len(), limits::MAX_ROLES)?;
    }
    members.insert(member.into(), membership);
    Ok(())
}

pub(super) fn revoke_role(
    catalog: &mut Catalog,
    role: &str,
    member: &str,
    admin_only: bool,
    options: MembershipOptions,
) -> Result<()> {
    catalog.roles.require(role)?;
    catalog.roles.require(member)?;
    check_not_fixed(role, member)?;
    let Some(members) = catalog.access.members.get_mut(role) else { return Ok(()) };
    if !admin_only && options.are_unset() {
        members.remove(member);
    } else if let Some(membership) = members.get_mut(member) {
        membership.admin &= !admin_only;
        membership.options = options.or(membership.options);
    }
    if members.is_empty() {
        catalog.access.members.remove(role);
    }
    Ok(())
}

pub(super) fn set_owner(catalog: &mut Catalog, relation: &RelationName, owner: &str) -> Result<()> {
    catalog.roles.require(owner)?;
    change_owner(catalog, Securable::Relation(catalog.names.ownable_relation(relation)?), owner)
}

/// Changes an object's owner, and replaces the old owner in the access control lists of the object, its columns and
/// its sequences.
pub(super) fn change_owner(catalog: &mut Catalog, object: Securable, owner: &str) -> Result<()> {
    if let (Securable::Schema(schema), DATABASE_OWNER_ROLE) = (object, owner) {
        let owner = catalog.security().owner(Securable::Database(catalog.schemas.database_of(schema))).to_owned();
        return change_owner(catalog, object, &owner);
    }
    catalog.roles.require(owner)?;
    if is_predefined(owner) {
        return Err(Error::unsupported(format!("predefined role \"{owner}\" cannot own objects")));
    }
    let id = object.key();
    let old_owner = catalog.security().owner(object).to_owned();
    if old_owner == owner {
        return Ok(());
    }
    if let Some(sequence) = catalog.sequences.get(&id).filter(|sequence| sequence.owned_by.is_some()) {
        return Err(Error::unsupported(format!("cannot change owner of sequence \"{}\"", sequence.name))
            .detail("The sequence is owned by a column, so it has the same owner as that column's table."));
    }
    if owner == BOOTSTRAP_ROLE {
        catalog.access.owners.remove(&id);
    } else {
        catalog.access.owners.insert(id, owner.into());
    }
    let sequences = catalog.tags().owned_sequences(id);
    let parts: Vec<_> =
        sequences.map(|s| Securable::Relation(s.id)).chain(catalog.access.granted_columns(id)).collect();
    for part in parts.into_iter().chain([object]) {
        if let Some(mut list) = catalog.access.stored_acl(part).cloned() {
            privileges::replace_role(&mut list, &old_owner, owner);
            catalog.access.store_acl(part, list);
        }
    }
    // The schema `public` follows its database, as if `pg_database_owner` owned it.
    if let Securable::Database(database) = object
        && let Some(public) = catalog.schemas.named(database, PUBLIC_SCHEMA).map(|schema| Securable::Schema(schema.id))
        && catalog.security().owner(public) == old_owner
    {
        change_owner(catalog, public, owner)?;
    }
    Ok(())
}

pub(super) fn initialize_new_objects(catalog: &mut Catalog, first_id: u32, owner: &str) -> Result<()> {
    for id in (first_id..catalog.next_id).map(RelationId) {
        let Some(object) = catalog.objects().securable(id) else { continue };
        if catalog.sequences.get(&id).is_none_or(|sequence| sequence.owned_by.is_none()) {
            change_owner(catalog, object, owner)?;
        }
        if catalog.access.stored_acl(object).is_none() {
            privileges::apply_default_privileges(catalog, object);
        }
    }
    Ok(())
}

/// Returns true if an object is in a database, or is itself any database.
fn is_reachable_from(catalog: &Catalog, database: DatabaseId, object: Securable) -> bool {
    matches!(object, Securable::Database(_)) || catalog.objects().location_of(object).0 == database
}

pub(super) fn reassign_owned(catalog: &mut Catalog, database: DatabaseId, from: &str, to: &str) -> Result<()> {
    catalog.roles.require(from)?;
    catalog.roles.require(to)?;
    if is_required(from) {
        return Err(Error::new(
            ErrorKind::DependentObjects,
            format!(
                "cannot reassign ownership of objects owned by role {from} because they are required by the database system"
            ),
        ));
    }
    for object in catalog.security().objects_owned_by(from) {
        if catalog.sequences.get(&object.key()).is_some_and(|sequence| sequence.owned_by.is_some()) {
            catalog.access.owners.remove(&object.key());
        } else if is_reachable_from(catalog, database, object) {
            change_owner(catalog, object, to)?;
        }
    }
    Ok(())
}

pub(super) fn revoke_all(catalog: &mut Catalog, database: DatabaseId, role: &str) -> Result<()> {
    catalog.roles.require(role)?;
    // The bootstrap role owns objects implicitly, so they do not appear in `owners`.
    if is_required(role) {
        return Err(Error::new(
            ErrorKind::DependentObjects,
            format!("cannot drop objects owned by role {role} because they are required by the database system"),
        ));
    }
    for object in catalog.security().objects_granted_to(role) {
        if is_reachable_from(catalog, database, object) && catalog.security().owner(object) != role {
            privileges::revoke_all_on(catalog, object, role)?;
        }
    }
    catalog.access.defaults.retain(|default| default.database != database || default.role != role);
    for default in catalog.access.defaults.iter_mut().filter(|default| default.database == database) {
        default.entries.retain(|entry| !entry.mentions(role));
    }
    Ok(())
}

/// Returns true for the roles that every catalog has.
fn is_required(role: &str) -> bool {
    role == BOOTSTRAP_ROLE || is_predefined(role)
}

fn check_not_fixed(role: &str, member: &str) -> Result<()> {
    if PREDEFINED_MEMBERSHIPS.contains(&(role, member)) {
        return Err(Error::unsupported(format!(
            "membership of role \"{member}\" in role \"{role}\" cannot be changed"
        )));
    }
    Ok(())
}

fn rename_key<T>(map: &mut BTreeMap<String, T>, from: &str, to: &str) {
    if let Some(value) = map.remove(from) {
        map.insert(to.into(), value);
    }
}
