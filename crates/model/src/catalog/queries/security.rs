//! Decides who owns an object, and what a role may do with it. The rules follow PostgreSQL.

use crate::catalog::objects::access::roles::{DATABASE_OWNER_ROLE, IMPLIED_PRIVILEGES, is_predefined};
use crate::{
    ADMIN_ROLE, AccessEntry, BOOTSTRAP_ROLE, DefaultKind, Error, ErrorKind, MembershipOptions, PREDEFINED_MEMBERSHIPS,
    Privileges, RelationId, Result, SchemaId, Securable,
};
use std::collections::BTreeSet;

queries! {
    /// Queries about owners, privileges and role memberships.
    security: Security
}

impl<'a> Security<'a> {
    /// Returns true if `role` may administer the cluster.
    pub fn is_administrator(self, role: &str) -> bool {
        self.catalog.roles.is_superuser(role)
            || (self.catalog.roles.contains_key(ADMIN_ROLE) && self.has_privileges_of_role(role, ADMIN_ROLE))
    }

    /// Returns true if `role` satisfies [`Security::is_administrator`], or can switch to a role that does with
    /// `SET ROLE`.
    ///
    /// CREATEROLE does not allow managing such a role, because setting its password or joining it would escalate
    /// privileges.
    pub(crate) fn may_become_administrator(self, role: &str) -> bool {
        self.reachable_roles(role, |_, _| true)
            .into_iter()
            .any(|other| other == ADMIN_ROLE || self.catalog.roles.is_superuser(other))
    }

    /// Returns the owner of the object with this ID.
    pub fn owner_of(self, relation: RelationId) -> &'a str {
        let relation = match self.catalog.sequences.get(&relation).and_then(|s| s.owned_by) {
            Some((table, _)) => table,
            None => relation,
        };
        self.catalog.access.owners.get(&relation).map_or(BOOTSTRAP_ROLE, String::as_str)
    }

    /// Returns the owner of `object`.
    pub fn owner(self, object: Securable) -> &'a str {
        self.owner_of(object.key())
    }

    /// Returns all privileges that can be granted on `object`.
    pub fn applicable_privileges(self, object: Securable) -> Privileges {
        match object {
            Securable::Relation(id) if self.catalog.sequences.contains_key(&id) => Privileges::SEQUENCE,
            Securable::Relation(id) if self.catalog.endpoints.contains_key(&id) => Privileges::EXECUTE,
            Securable::Relation(id) if self.catalog.routines.contains_key(&id) => Privileges::EXECUTE,
            Securable::Relation(id) if self.catalog.types.contains_key(&id) => Privileges::USAGE,
            Securable::Relation(_) => Privileges::TABLE,
            Securable::Column(..) => Privileges::COLUMN,
            Securable::Database(_) => Privileges::DATABASE,
            Securable::Schema(_) => Privileges::SCHEMA,
        }
    }

    /// Returns the effective access control list of `object`.
    pub fn effective_acl(self, object: Securable) -> Vec<AccessEntry> {
        if let Some(list) = self.catalog.access.stored_acl(object) {
            return list.clone();
        }
        let public = match object {
            Securable::Column(..) => return vec![],
            Securable::Schema(SchemaId::PUBLIC) => Privileges::USAGE,
            Securable::Database(_) => Privileges::CONNECT.union(Privileges::TEMPORARY),
            _ => self.default_kind(object).map_or(Privileges::NONE, DefaultKind::public_privileges),
        };
        AccessEntry::default_list(self.owner(object), self.applicable_privileges(object), public)
    }

    /// Returns the roles whose privileges `role` has: the role itself and those that it belongs to through INHERIT.
    pub(crate) fn inherited_roles(self, role: &str) -> BTreeSet<&'a str> {
        self.reachable_roles(role, |member, options| {
            options.inherit.unwrap_or_else(|| self.catalog.roles.named(member).is_some_and(|r| r.inherit))
        })
    }

    /// Returns true if `role` has the privileges of `other`.
    pub fn has_privileges_of_role(self, role: &str, other: &str) -> bool {
        role == other || self.catalog.roles.is_superuser(role) || self.inherited_roles(role).contains(other)
    }

    /// Returns true if `role` can switch to `other` with `SET ROLE`.
    pub fn can_set_role(self, role: &str, other: &str) -> bool {
        role == other
            || self.catalog.roles.is_superuser(role)
            || self.reachable_roles(role, |_, options| options.set != Some(false)).contains(other)
    }

    /// Returns true if `role` belongs to `other`, whatever the options of the memberships.
    pub fn is_member(self, role: &str, other: &str) -> bool {
        role == other || self.catalog.roles.is_superuser(role) || self.is_granted_member(role, other)
    }

    /// Like [`Self::is_member`], but a superuser belongs only to the roles that it has been granted. A role that does
    /// not exist belongs to none.
    pub fn is_granted_member(self, role: &str, other: &str) -> bool {
        self.reachable_roles(role, |_, _| true).contains(other)
    }

    /// Returns true if `role` can grant membership in `other`. This requires superuser status or the ADMIN OPTION.
    pub fn can_grant_membership(self, role: &str, other: &str) -> bool {
        let admin =
            |member: &str| self.catalog.access.members.get(other).and_then(|m| m.get(member)).is_some_and(|m| m.admin);
        self.catalog.roles.is_superuser(role) || self.reachable_roles(role, |_, _| true).into_iter().any(admin)
    }

    /// Returns `role` and all roles that it belongs to, directly or indirectly. A membership is followed only if
    /// `should_follow` returns true for its member and its options.
    pub(crate) fn reachable_roles(
        self,
        role: &str,
        should_follow: impl Fn(&str, MembershipOptions) -> bool,
    ) -> BTreeSet<&'a str> {
        let mut reachable = BTreeSet::new();
        let Some(role) = self.catalog.roles.named(role) else { return reachable };
        reachable.insert(role.name.as_str());
        let mut pending = vec![role.name.as_str()];
        while let Some(member) = pending.pop() {
            for (parent_role, own_member) in PREDEFINED_MEMBERSHIPS {
                if own_member == member && reachable.insert(parent_role) {
                    pending.push(parent_role);
                }
            }
            for (parent_role, members) in &self.catalog.access.members {
                if members.get(member).is_some_and(|own| should_follow(member, own.options))
                    && reachable.insert(parent_role)
                {
                    pending.push(parent_role);
                }
            }
        }
        reachable
    }

    /// Returns the privileges that `role` has on `object`.
    pub fn privileges_of(self, role: &str, object: Securable) -> Privileges {
        if self.catalog.roles.is_superuser(role) {
            return self.applicable_privileges(object);
        }
        let roles = self.inherited_roles(role);
        let is_held = |grantee: &str| roles.contains(grantee) || roles.contains(self.resolve_role(grantee, object));
        let applies = |e: &&AccessEntry| e.grantee.as_deref().is_none_or(is_held);
        let sum = |entries: &[AccessEntry]| {
            entries.iter().filter(applies).fold(Privileges::NONE, |sum, e| sum.union(e.privileges))
        };
        let on = |object| {
            let granted = self
                .catalog
                .access
                .stored_acl(object)
                .map_or_else(|| sum(&self.effective_acl(object)), |list| sum(list));
            granted.union(self.implied_privileges(&roles, object))
        };
        match object {
            Securable::Column(id, _) => on(object).union(on(Securable::Relation(id)).intersection(Privileges::COLUMN)),
            _ => on(object),
        }
    }

    /// Returns true if `role` may analyze, reindex or refresh a relation.
    pub fn may_maintain(self, role: &str, relation: RelationId) -> bool {
        self.has_privileges_of_role(role, self.owner_of(relation))
            || self.privileges_of(role, Securable::Relation(relation)).contains(Privileges::MAINTAIN)
    }

    /// Returns the grantor to record when `role` grants privileges, and the privileges that this grantor can grant.
    /// Corresponds to PostgreSQL's `select_best_grantor`.
    ///
    /// If `role` has the owner's privileges, the grantor is the owner. Otherwise it is whichever of `role` and its
    /// inherited roles can grant the most of `requested`.
    pub fn grantor_for(self, role: &str, object: Securable, requested: Privileges) -> (String, Privileges) {
        let owner = self.owner(object);
        if self.has_privileges_of_role(role, owner) {
            let all = self.applicable_privileges(object);
            return (owner.to_owned(), all.union(all.nameable().intersection(requested)));
        }
        let mut list = self.effective_acl(object);
        if let Securable::Column(relation, _) = object {
            list.extend(self.effective_acl(Securable::Relation(relation)));
        }
        self.best_grantor(&list, role, requested)
    }

    /// Chooses the grantor for a role that lacks the owner's privileges.
    pub(crate) fn best_grantor(self, list: &[AccessEntry], role: &str, requested: Privileges) -> (String, Privileges) {
        let grantable_by = |grantor: &str| {
            let own = list.iter().filter(|e| e.grantee.as_deref() == Some(grantor));
            own.fold(Privileges::NONE, |sum, e| sum.union(e.grantable)).intersection(requested)
        };
        let mut best = (role.to_owned(), grantable_by(role));
        for other in self.inherited_roles(role) {
            let grantable = grantable_by(other);
            if grantable.iter().count() > best.1.iter().count() {
                best = (other.to_owned(), grantable);
            }
        }
        best
    }

    /// Returns true if the policies of a table restrict a role.
    pub fn is_row_security_active(self, table: RelationId, role: &str) -> bool {
        let Some(security) = self.catalog.row_security.get(&table).filter(|security| security.enabled) else {
            return false;
        };
        let bypasses = self.catalog.roles.get(role).is_some_and(|role| role.superuser || role.bypass_rls);
        !bypasses && (security.forced || !self.has_privileges_of_role(role, self.owner_of(table)))
    }

    /// Returns `role`, or for `pg_database_owner` the owner of the database that contains `object`.
    pub fn resolve_role(self, role: &'a str, object: Securable) -> &'a str {
        if role == DATABASE_OWNER_ROLE {
            self.owner(Securable::Database(self.catalog.objects().location_of(object).0))
        } else {
            role
        }
    }

    /// Returns true if CREATEROLE gives no control over `role`, because it has privileges that only a superuser can
    /// give, or belongs to a role that has them.
    pub fn is_protected_role(self, role: &str) -> bool {
        let is_privileged = |name: &str| {
            is_predefined(name) || self.catalog.roles.get(name).is_some_and(|own| own.replication || own.bypass_rls)
        };
        self.may_become_administrator(role) || self.reachable_roles(role, |_, _| true).into_iter().any(is_privileged)
    }

    /// Returns the privileges that the predefined roles among `roles` have on a schema or relation without a grant.
    fn implied_privileges(self, roles: &BTreeSet<&str>, object: Securable) -> Privileges {
        let implied = IMPLIED_PRIVILEGES.into_iter().filter(|(role, _)| roles.contains(*role)).flat_map(|(_, all)| all);
        let implied = implied.fold(Privileges::NONE, |sum, privilege| sum.union(*privilege));
        let is_ordinary = |id| {
            self.catalog
                .relation_name(id)
                .is_some_and(|own| own.system_name().is_none() && !self.catalog.schemas.is_temporary(own.schema()))
        };
        match object {
            Securable::Schema(id) if !self.catalog.schemas.is_temporary(id) => implied.intersection(Privileges::USAGE),
            Securable::Relation(id) if !implied.is_empty() && is_ordinary(id) => {
                implied.without(Privileges::USAGE).intersection(self.applicable_privileges(object).nameable())
            }
            _ => Privileges::NONE,
        }
    }

    /// Returns the objects that a role other than the bootstrap role owns.
    pub fn objects_owned_by(self, role: &str) -> Vec<Securable> {
        self.catalog
            .access
            .owners
            .iter()
            .filter(|(_, owner)| *owner == role)
            .filter_map(|(id, _)| self.catalog.objects().securable(*id))
            .collect()
    }

    /// Returns the objects whose stored access control lists mention a role.
    pub(crate) fn objects_granted_to(self, role: &str) -> Vec<Securable> {
        let columns = self.catalog.access.columns.keys().flat_map(|id| self.catalog.access.granted_columns(*id));
        let objects =
            self.catalog.access.lists.keys().filter_map(|id| self.catalog.objects().securable(*id)).chain(columns);
        let is_mentioned = |object: &Securable| {
            self.catalog.access.stored_acl(*object).into_iter().flatten().any(|e| e.mentions(role))
        };
        objects.chain([Securable::Schema(SchemaId::PUBLIC)]).filter(is_mentioned).collect()
    }

    /// Checks that a role has privileges on an object.
    ///
    /// # Errors
    /// `InsufficientPrivilege`.
    pub fn check_privileges(self, role: &str, object: Securable, required: Privileges) -> Result<()> {
        if self.privileges_of(role, object).contains(required) { Ok(()) } else { Err(self.permission_denied(object)) }
    }

    /// Returns an error such as `permission denied for schema s`.
    pub fn permission_denied(self, object: Securable) -> Error {
        let (kind, name) = self.catalog.objects().kind_and_name(object);
        Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied for {kind} {name}"))
    }

    /// Returns the kind of default privileges that applies to an object.
    pub fn default_kind(self, object: Securable) -> Option<DefaultKind> {
        Some(match object {
            Securable::Schema(_) => DefaultKind::Schemas,
            Securable::Relation(id) if self.catalog.sequences.contains_key(&id) => DefaultKind::Sequences,
            Securable::Relation(id) if self.catalog.routines.get(&id).is_some_and(|own| own.kind.is_callable()) => {
                DefaultKind::Routines
            }
            Securable::Relation(id) if self.catalog.types.contains_key(&id) => DefaultKind::Types,
            Securable::Relation(id) if self.catalog.relation_name(id)?.system_name().is_none() => DefaultKind::Tables,
            _ => return None,
        })
    }
}
