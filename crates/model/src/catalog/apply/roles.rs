//! Role and role membership commands.
//!
//! Invariants:
//! - Memberships form no cycle.
//! - At least one superuser can log in.
//! - [`BOOTSTRAP_ROLE`] always exists, because it owns every object that has no other owner.
//! - A role cannot be dropped while it owns an object or appears in an access control list.

use super::{limits, names};
use crate::catalog::{BOOTSTRAP_ROLE, Catalog, Membership, Role, RoleChange, Securable};
use crate::{Error, ErrorKind, RelationName, Result};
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
        let role = self.roles.get_mut(name).ok_or_else(|| names::no_role(name))?;
        apply_attributes(Arc::make_mut(role), attributes);
        self.check_superuser_remains()
    }

    pub(super) fn drop_role(&mut self, name: &str) -> Result<()> {
        self.role_named(name)?;
        if name == BOOTSTRAP_ROLE {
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
        let owned = self.access.owners.iter().filter(|(_, owner)| *owner == role);
        let mut dependents: Vec<String> =
            owned.map(|(id, _)| format!("owner of {}", self.describe_relation(*id))).collect();
        let lists = self.access.lists.iter().map(|(id, list)| (self.describe_relation(*id), list));
        for (object, list) in lists.chain(self.access.schema.iter().map(|list| ("schema public".to_owned(), list))) {
            if list.iter().any(|e| e.grantee.as_deref() == Some(role) || e.grantor == role) {
                dependents.push(format!("privileges for {object}"));
            }
        }
        dependents
    }

    fn describe_relation(&self, id: crate::RelationId) -> String {
        match (self.tables.get(&id), self.views.get(&id), self.sequences.get(&id)) {
            (Some(table), ..) => format!("table {}", table.name),
            (_, Some(view), _) => format!("view {}", view.name),
            (.., Some(sequence)) => format!("sequence {}", sequence.name),
            _ => match self.endpoints.get(&id) {
                Some(endpoint) => format!("endpoint {}", endpoint.definition.name()),
                None => format!("relation {id}"),
            },
        }
    }

    /// Looks up a role by name.
    ///
    /// # Errors
    /// `UndefinedObject` if the role does not exist.
    pub fn role_named(&self, name: &str) -> Result<&Arc<Role>> {
        self.roles.get(name).ok_or_else(|| names::no_role(name))
    }

    /// Checks that at least one superuser can still log in.
    fn check_superuser_remains(&self) -> Result<()> {
        if self.roles.values().any(|r| r.superuser && r.login) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::NotInPrerequisiteState, "at least one superuser with LOGIN must remain")
            .hint("Make another role a superuser first."))
    }

    pub(super) fn grant_role(&mut self, role: &str, member: &str, admin: bool, grantor: &str) -> Result<()> {
        self.role_named(role)?;
        self.role_named(member)?;
        self.role_named(grantor)?;
        // Follow only explicit memberships when looking for a cycle, because a superuser is implicitly a member of
        // every role.
        if self.reachable_roles(role, |_| true).contains(member) {
            return Err(Error::new(
                ErrorKind::InvalidGrant,
                format!("role \"{role}\" is a member of role \"{member}\""),
            ));
        }
        let members = self.access.members.entry(role.into()).or_default();
        if !members.contains_key(member) {
            limits::check("members of a role", members.len(), limits::MAX_ROLES)?;
        }
        let admin = admin || members.get(member).is_some_and(|m| m.admin);
        members.insert(member.into(), Membership { grantor: grantor.into(), admin });
        Ok(())
    }

    pub(super) fn revoke_role(&mut self, role: &str, member: &str, admin_only: bool) -> Result<()> {
        self.role_named(role)?;
        self.role_named(member)?;
        let Some(members) = self.access.members.get_mut(role) else { return Ok(()) };
        if !admin_only {
            members.remove(member);
        } else if let Some(membership) = members.get_mut(member) {
            membership.admin = false;
        }
        if members.is_empty() {
            self.access.members.remove(role);
        }
        Ok(())
    }

    pub(super) fn set_owner(&mut self, relation: &RelationName, owner: &str) -> Result<()> {
        self.role_named(owner)?;
        let id = self.ownable_relation(relation)?;
        if self.owner_of(id) == owner {
            return Ok(());
        }
        if self.sequences.get(&id).is_some_and(|s| s.owned_by.is_some()) {
            return Err(Error::unsupported(format!("cannot change owner of sequence \"{relation}\""))
                .detail("The sequence is owned by a column, so it has the same owner as that column's table."));
        }
        let old_owner = self.owner_of(id).to_owned();
        self.change_owner(id, &old_owner, owner);
        Ok(())
    }

    /// Changes a relation's owner, and replaces the old owner in the access control lists of the relation and its
    /// sequences.
    fn change_owner(&mut self, id: crate::RelationId, old_owner: &str, owner: &str) {
        if old_owner == owner {
            return;
        }
        if owner == BOOTSTRAP_ROLE {
            self.access.owners.remove(&id);
        } else {
            self.access.owners.insert(id, owner.into());
        }
        let owned = self.sequences.values().filter(|s| s.owned_by.is_some_and(|(t, _)| t == id)).map(|s| s.id);
        for object in std::iter::once(id).chain(owned.collect::<Vec<_>>()) {
            if let Some(list) = self.access.lists.get_mut(&object) {
                super::privileges::replace_role(list, old_owner, owner);
            }
        }
    }

    /// Looks up a table, view, sequence or endpoint by name. Only these have their own owner and privileges.
    pub(super) fn ownable_relation(&self, name: &RelationName) -> Result<crate::RelationId> {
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

    pub(super) fn copy_access(&mut self, relation: &RelationName, from: &RelationName) -> Result<()> {
        let (id, from) = (self.ownable_relation(relation)?, self.ownable_relation(from)?);
        match self.access.owners.get(&from).cloned() {
            Some(owner) => self.access.owners.insert(id, owner),
            None => self.access.owners.remove(&id),
        };
        match self.access.lists.get(&from).cloned() {
            Some(list) => self.access.lists.insert(id, list),
            None => self.access.lists.remove(&id),
        };
        Ok(())
    }

    pub(super) fn reassign_owned(&mut self, from: &str, to: &str) -> Result<()> {
        self.role_named(from)?;
        self.role_named(to)?;
        if from == BOOTSTRAP_ROLE {
            return Err(Error::new(
                ErrorKind::DependentObjects,
                format!(
                    "cannot reassign ownership of objects owned by role {from} because they are required by the database system"
                ),
            ));
        }
        let owned = self.access.owners.iter().filter(|(_, owner)| *owner == from).map(|(id, _)| *id);
        for id in owned.collect::<Vec<_>>() {
            self.change_owner(id, from, to);
        }
        Ok(())
    }

    pub(super) fn revoke_all(&mut self, role: &str) -> Result<()> {
        self.role_named(role)?;
        // The bootstrap role owns objects implicitly, so they do not appear in `owners`.
        if role == BOOTSTRAP_ROLE {
            return Err(Error::new(
                ErrorKind::DependentObjects,
                format!("cannot drop objects owned by role {role} because they are required by the database system"),
            ));
        }
        let owned = self.access.owners.iter().find(|(_, owner)| *owner == role);
        if let Some((id, _)) = owned {
            return Err(Error::unsupported("DROP OWNED of a role that owns relations is not supported")
                .detail(format!("The role owns {}.", self.describe_relation(*id)))
                .hint("Drop the objects that the role owns, or transfer them with REASSIGN OWNED."));
        }
        let objects: Vec<Securable> =
            self.access.lists.keys().map(|id| Securable::Relation(*id)).chain([Securable::Schema]).collect();
        for object in objects {
            self.revoke_all_on(object, role)?;
        }
        Ok(())
    }
}

fn apply_attributes(role: &mut Role, attributes: &RoleChange) {
    role.login = attributes.login.unwrap_or(role.login);
    role.superuser = attributes.superuser.unwrap_or(role.superuser);
    role.inherit = attributes.inherit.unwrap_or(role.inherit);
    role.create_role = attributes.create_role.unwrap_or(role.create_role);
    role.create_db = attributes.create_db.unwrap_or(role.create_db);
    if let Some(password) = &attributes.password {
        role.password.clone_from(password);
    }
    role.valid_until = attributes.valid_until.unwrap_or(role.valid_until);
}
