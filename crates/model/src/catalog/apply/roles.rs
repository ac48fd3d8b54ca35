//! Role and role membership commands.
//!
//! Invariants:
//! - Memberships form no cycle.
//! - At least one superuser can log in.
//! - [`BOOTSTRAP_ROLE`] always exists, because it owns every object that has no other owner.
//! - A role cannot be dropped while it owns an object or appears in an access control list.

use super::{limits, names};
use crate::catalog::predefined_roles::{DATABASE_OWNER_ROLE, is_predefined};
use crate::catalog::{
    AccessControl, BOOTSTRAP_ROLE, Catalog, Membership, MembershipOptions, PREDEFINED_MEMBERSHIPS, Role, RoleChange,
    Securable, check_role_is_alterable,
};
use crate::{DatabaseId, Error, ErrorKind, PUBLIC_SCHEMA, RelationId, RelationName, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Catalog {
    pub(super) fn create_role(&mut self, name: &str, attributes: &RoleChange) -> Result<()> {
        names::check(name)?;
        if name == "public" || name == "none" || name.starts_with("pg_") {
            return Err(Error::new(ErrorKind::ReservedName, format!("role name \"{name}\" is reserved")));
        }
        if self.roles.contains_key(name) {
            return Err(Error::new(ErrorKind::DuplicateObject, format!("role \"{name}\" already exists")));
        }
        limits::check("roles", self.roles.len(), limits::MAX_ROLES)?;
        let mut role = Role::new(name);
        apply_attributes(&mut role, attributes);
        self.roles.insert(name.into(), Arc::new(role));
        Ok(())
    }

    pub(super) fn alter_role(&mut self, name: &str, attributes: &RoleChange) -> Result<()> {
        check_role_is_alterable(name)?;
        let role = self.roles.get_mut(name).ok_or_else(|| names::no_role(name))?;
        apply_attributes(Arc::make_mut(role), attributes);
        self.check_superuser_remains()
    }

    pub(super) fn rename_role(&mut self, name: &str, to: &str) -> Result<()> {
        check_role_is_alterable(name)?;
        let role = Role { name: to.into(), ..Role::clone(self.role_named(name)?) };
        if name == BOOTSTRAP_ROLE {
            return Err(Error::unsupported(format!("role \"{name}\" cannot be renamed")));
        }
        self.create_role(to, &RoleChange::default())?;
        self.roles.remove(name);
        self.roles.insert(to.into(), Arc::new(role));
        let AccessControl { owners, lists, schema, columns, defaults, members } = &mut self.access;
        let lists = lists.values_mut().chain(schema).chain(columns.values_mut().flat_map(BTreeMap::values_mut));
        for list in lists.chain(defaults.iter_mut().map(|default| &mut default.entries)) {
            super::privileges::replace_role(list, name, to);
        }
        rename_key(members, name, to);
        members.values_mut().for_each(|members| rename_key(members, name, to));
        let policies = self.row_security.values_mut().flat_map(|security| &mut security.policies);
        let mentions = owners
            .values_mut()
            .chain(defaults.iter_mut().map(|default| &mut default.role))
            .chain(members.values_mut().flat_map(BTreeMap::values_mut).map(|membership| &mut membership.grantor))
            .chain(self.session_defaults.iter_mut().filter_map(|default| default.role.as_mut()))
            .chain(policies.flat_map(|policy| &mut Arc::make_mut(policy).roles));
        mentions.filter(|mention| *mention == name).for_each(|mention| to.clone_into(mention));
        Ok(())
    }

    pub(super) fn drop_role(&mut self, name: &str) -> Result<()> {
        self.role_named(name)?;
        if is_required(name) {
            return Err(Error::new(
                ErrorKind::DependentObjects,
                format!("cannot drop role {name} because it is required by the database system"),
            ));
        }
        let dependents = self.dependents_of_role(name);
        if !dependents.is_empty() {
            return Err(Error::new(
                ErrorKind::DependentObjects,
                format!("role \"{name}\" cannot be dropped because some objects depend on it"),
            )
            .detail(super::dependencies::format_dependents(&dependents))
            .hint("Use REASSIGN OWNED, REVOKE or DROP OWNED first."));
        }
        self.roles.remove(name);
        self.session_defaults.retain(|default| default.role.as_deref() != Some(name));
        self.access.members.remove(name);
        for members in self.access.members.values_mut() {
            members.remove(name);
            for membership in members.values_mut().filter(|m| m.grantor == name) {
                membership.grantor = BOOTSTRAP_ROLE.into();
            }
        }
        self.access.members.retain(|_, members| !members.is_empty());
        self.check_superuser_remains()
    }

    /// Describes the objects that `role` owns or has privileges on.
    fn dependents_of_role(&self, role: &str) -> Vec<String> {
        let describe = |reason: &str, object| {
            let (kind, name) = self.kind_and_name(object);
            format!("{reason} {kind} {name}")
        };
        let mut dependents: Vec<String> =
            self.objects_owned_by(role).iter().map(|o| describe("owner of", *o)).collect();
        let granted = self.objects_granted_to(role).into_iter().filter(|object| self.owner(*object) != role);
        dependents.extend(granted.map(|object| describe("privileges for", object)));
        for default in
            self.access.defaults.iter().filter(|d| d.role == role || d.entries.iter().any(|e| e.mentions(role)))
        {
            let reason = if default.role == role { "owner of" } else { "privileges for" };
            let (kind, owner) = (default.kind.noun(), &default.role);
            dependents.push(format!("{reason} default privileges on new {kind}s belonging to role {owner}"));
        }
        for (table, security) in &self.row_security {
            for policy in security.policies.iter().filter(|policy| policy.roles.iter().any(|other| other == role)) {
                dependents.push(describe(&format!("target of policy {} on", policy.name), Securable::Relation(*table)));
            }
        }
        dependents.dedup();
        dependents
    }

    /// Looks up a role by name.
    ///
    /// # Errors
    /// `UndefinedObject` if the role does not exist.
    pub fn role_named(&self, name: &str) -> Result<&Arc<Role>> {
        self.role(name).ok_or_else(|| names::no_role(name))
    }

    /// Checks that at least one superuser can still log in.
    fn check_superuser_remains(&self) -> Result<()> {
        if self.roles.values().any(|r| r.superuser && r.login) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::NotInPrerequisiteState, "at least one superuser with LOGIN must remain")
            .hint("Make another role a superuser first."))
    }

    pub(super) fn grant_role(
        &mut self,
        role: &str,
        member: &str,
        admin: bool,
        options: MembershipOptions,
        grantor: &str,
    ) -> Result<()> {
        self.role_named(role)?;
        self.role_named(member)?;
        self.role_named(grantor)?;
        check_not_fixed(role, member)?;
        if role == DATABASE_OWNER_ROLE {
            return Err(Error::unsupported(format!("role \"{role}\" cannot have explicit members")));
        }
        if member == DATABASE_OWNER_ROLE {
            return Err(Error::unsupported(format!("role \"{member}\" cannot be a member of any role")));
        }
        // Follow only explicit memberships when looking for a cycle, because a superuser is implicitly a member of
        // every role.
        if self.reachable_roles(role, |_, _| true).contains(member) {
            return Err(Error::new(
                ErrorKind::InvalidGrant,
                format!("role \"{role}\" is a member of role \"{member}\""),
            ));
        }
        let mut membership = Membership { grantor: grantor.into(), admin, options };
        if let Some(old) = self.access.members.get(role).and_then(|members| members.get(member)) {
            // A grantor changes its own grant, but only adds to that of another. All superusers count as one grantor.
            let is_own = old.grantor == grantor || (self.is_superuser(&old.grantor) && self.is_superuser(grantor));
            membership.options = if is_own { options.or(old.options) } else { options.union(old.options) };
            membership.admin |= old.admin;
            if membership.admin == old.admin {
                membership.grantor.clone_from(&old.grantor);
            }
        }
        let members = self.access.members.entry(role.into()).or_default();
        if !members.contains_key(member) {
            limits::check("members of a role", members.len(), limits::MAX_ROLES)?;
        }
        members.insert(member.into(), membership);
        Ok(())
    }

    pub(super) fn revoke_role(
        &mut self,
        role: &str,
        member: &str,
        admin_only: bool,
        options: MembershipOptions,
    ) -> Result<()> {
        self.role_named(role)?;
        self.role_named(member)?;
        check_not_fixed(role, member)?;
        let Some(members) = self.access.members.get_mut(role) else { return Ok(()) };
        if !admin_only && options.are_unset() {
            members.remove(member);
        } else if let Some(membership) = members.get_mut(member) {
            membership.admin &= !admin_only;
            membership.options = options.or(membership.options);
        }
        if members.is_empty() {
            self.access.members.remove(role);
        }
        Ok(())
    }

    pub(super) fn set_owner(&mut self, relation: &RelationName, owner: &str) -> Result<()> {
        self.role_named(owner)?;
        self.change_owner(Securable::Relation(self.ownable_relation(relation)?), owner)
    }

    /// Changes an object's owner, and replaces the old owner in the access control lists of the object, its columns and
    /// its sequences.
    pub(super) fn change_owner(&mut self, object: Securable, owner: &str) -> Result<()> {
        if let (Securable::Schema(schema), DATABASE_OWNER_ROLE) = (object, owner) {
            let owner = self.owner(Securable::Database(self.database_of(schema))).to_owned();
            return self.change_owner(object, &owner);
        }
        self.role_named(owner)?;
        if is_predefined(owner) {
            return Err(Error::unsupported(format!("predefined role \"{owner}\" cannot own objects")));
        }
        let (id, old_owner) = (object.key(), self.owner(object).to_owned());
        if old_owner == owner {
            return Ok(());
        }
        if let Some(sequence) = self.sequences.get(&id).filter(|sequence| sequence.owned_by.is_some()) {
            return Err(Error::unsupported(format!("cannot change owner of sequence \"{}\"", sequence.name))
                .detail("The sequence is owned by a column, so it has the same owner as that column's table."));
        }
        if owner == BOOTSTRAP_ROLE {
            self.access.owners.remove(&id);
        } else {
            self.access.owners.insert(id, owner.into());
        }
        let sequences = self.owned_sequences(id);
        let parts: Vec<_> = sequences.map(|s| Securable::Relation(s.id)).chain(self.granted_columns(id)).collect();
        for part in parts.into_iter().chain([object]) {
            if let Some(mut list) = self.stored_acl(part).cloned() {
                super::privileges::replace_role(&mut list, &old_owner, owner);
                self.store_acl(part, list);
            }
        }
        // The schema `public` follows its database, as if `pg_database_owner` owned it.
        if let Securable::Database(database) = object
            && let Some(public) = self.schema(database, PUBLIC_SCHEMA).map(|schema| Securable::Schema(schema.id))
            && self.owner(public) == old_owner
        {
            self.change_owner(public, owner)?;
        }
        Ok(())
    }

    pub(super) fn initialize_new_objects(&mut self, first_id: u32, owner: &str) -> Result<()> {
        for id in (first_id..self.next_id).map(RelationId) {
            let Some(object) = self.securable(id) else { continue };
            if self.sequences.get(&id).is_none_or(|sequence| sequence.owned_by.is_none()) {
                self.change_owner(object, owner)?;
            }
            if self.stored_acl(object).is_none() {
                self.apply_default_privileges(object);
            }
        }
        Ok(())
    }

    /// Returns true if an object is in a database, or is itself any database.
    fn is_reachable_from(&self, database: DatabaseId, object: Securable) -> bool {
        matches!(object, Securable::Database(_)) || self.location_of(object).0 == database
    }

    /// Looks up a table, view, sequence or endpoint by name. Only these have their own owner and privileges.
    pub(super) fn ownable_relation(&self, name: &RelationName) -> Result<RelationId> {
        use crate::catalog::NamedObject as Named;
        match self.names.get(name) {
            Some(Named::Table(id) | Named::View(id) | Named::Sequence(id) | Named::Endpoint(id)) => Ok(*id),
            Some(Named::Fragment(_)) => {
                Err(Error::unsupported(format!("fragment \"{name}\" has no owner or privileges of its own"))
                    .hint("Specify the table that the fragment belongs to."))
            }
            Some(Named::Index(_)) => Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is an index"))),
            None => Err(names::no_relation(name)),
        }
    }

    pub(super) fn reassign_owned(&mut self, database: DatabaseId, from: &str, to: &str) -> Result<()> {
        self.role_named(from)?;
        self.role_named(to)?;
        if is_required(from) {
            return Err(Error::new(
                ErrorKind::DependentObjects,
                format!(
                    "cannot reassign ownership of objects owned by role {from} because they are required by the database system"
                ),
            ));
        }
        for object in self.objects_owned_by(from) {
            if self.sequences.get(&object.key()).is_some_and(|sequence| sequence.owned_by.is_some()) {
                self.access.owners.remove(&object.key());
            } else if self.is_reachable_from(database, object) {
                self.change_owner(object, to)?;
            }
        }
        Ok(())
    }

    pub(super) fn revoke_all(&mut self, database: DatabaseId, role: &str) -> Result<()> {
        self.role_named(role)?;
        // The bootstrap role owns objects implicitly, so they do not appear in `owners`.
        if is_required(role) {
            return Err(Error::new(
                ErrorKind::DependentObjects,
                format!("cannot drop objects owned by role {role} because they are required by the database system"),
            ));
        }
        for object in self.objects_granted_to(role) {
            if self.is_reachable_from(database, object) && self.owner(object) != role {
                self.revoke_all_on(object, role)?;
            }
        }
        self.access.defaults.retain(|default| default.database != database || default.role != role);
        for default in self.access.defaults.iter_mut().filter(|default| default.database == database) {
            default.entries.retain(|entry| !entry.mentions(role));
        }
        Ok(())
    }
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

fn apply_attributes(role: &mut Role, attributes: &RoleChange) {
    role.login = attributes.login.unwrap_or(role.login);
    role.superuser = attributes.superuser.unwrap_or(role.superuser);
    role.inherit = attributes.inherit.unwrap_or(role.inherit);
    role.create_role = attributes.create_role.unwrap_or(role.create_role);
    role.create_db = attributes.create_db.unwrap_or(role.create_db);
    role.bypass_rls = attributes.bypass_rls.unwrap_or(role.bypass_rls);
    role.replication = attributes.replication.unwrap_or(role.replication);
    if let Some(password) = &attributes.password {
        role.password.clone_from(password);
    }
    role.valid_until = attributes.valid_until.unwrap_or(role.valid_until);
    role.connection_limit = attributes.connection_limit.unwrap_or(role.connection_limit);
}
