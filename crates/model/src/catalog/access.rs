//! Access control: roles, role memberships, relation owners and privileges.
//!
//! The rules follow PostgreSQL (see chapter 22 and section 5.7 of its manual).
//!
//! Invariants:
//! - A relation with no recorded owner belongs to [`BOOTSTRAP_ROLE`]. That role therefore owns everything in a catalog
//!   whose format predates ownership.
//! - An object with no stored access control list has the default list, which grants all privileges to the owner.
//! - Every entry refers to existing roles: [`Catalog::apply`](super::Catalog::apply) does not drop a role that is still
//!   referenced.

use super::{Catalog, DefaultPrivileges, NamedObject, PREDEFINED_MEMBERSHIPS, Privileges};
use crate::{ColumnId, DatabaseId, PersistentMap, RelationId, RelationName, SchemaId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The superuser created in a new data directory. Owns every object that has no other owner, and cannot be dropped.
pub const BOOTSTRAP_ROLE: &str = "atoll";

/// The role whose members may administer the cluster: manage sites, move fragments, run `VERIFY` and resolve in-doubt
/// transactions.
pub const ADMIN_ROLE: &str = "atoll_admin";

/// A role.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Role {
    /// The role's name.
    pub name: String,
    /// True if the role can log in.
    pub login: bool,
    /// True if the role bypasses all privilege checks.
    pub superuser: bool,
    /// SCRAM-SHA-256 verifier, if a password is set.
    pub password: Option<String>,
    /// True if the role automatically has the privileges of the roles that it belongs to, without running `SET ROLE`.
    #[serde(default = "default_true")]
    pub inherit: bool,
    /// True if the role can create, alter and drop non-superuser roles.
    #[serde(default)]
    pub create_role: bool,
    /// True if the role can create databases.
    #[serde(default)]
    pub create_db: bool,
    /// True if row-level security does not apply to the role.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bypass_rls: bool,
    /// The attribute REPLICATION. It is only recorded, because there are no replication connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replication: bool,
    /// The password's expiry time in microseconds since the Unix epoch, or `None` if it never expires.
    #[serde(default)]
    pub valid_until: Option<i64>,
    /// The maximum number of the role's sessions on each node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_limit: Option<u32>,
}

fn default_true() -> bool {
    true
}

impl Role {
    /// Creates a role with default attributes.
    pub fn new(name: impl Into<String>) -> Self {
        Role {
            name: name.into(),
            login: false,
            superuser: false,
            password: None,
            inherit: true,
            create_role: false,
            create_db: false,
            bypass_rls: false,
            replication: false,
            valid_until: None,
            connection_limit: None,
        }
    }
}

/// The attributes specified in `CREATE ROLE` or `ALTER ROLE`. `None` leaves an attribute unchanged.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoleChange {
    /// LOGIN
    pub login: Option<bool>,
    /// SUPERUSER
    pub superuser: Option<bool>,
    /// INHERIT
    pub inherit: Option<bool>,
    /// CREATEROLE
    pub create_role: Option<bool>,
    /// CREATEDB
    pub create_db: Option<bool>,
    /// BYPASSRLS
    pub bypass_rls: Option<bool>,
    /// REPLICATION
    pub replication: Option<bool>,
    /// PASSWORD: a SCRAM verifier; `Some(None)` removes it.
    pub password: Option<Option<String>>,
    /// VALID UNTIL. `Some(None)` means that the password never expires.
    pub valid_until: Option<Option<i64>>,
    /// CONNECTION LIMIT. `Some(None)` removes the limit.
    pub connection_limit: Option<Option<u32>>,
}

impl fmt::Debug for RoleChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RoleChange")
            .field("login", &self.login)
            .field("superuser", &self.superuser)
            .field("inherit", &self.inherit)
            .field("create_role", &self.create_role)
            .field("create_db", &self.create_db)
            .field("bypass_rls", &self.bypass_rls)
            .field("replication", &self.replication)
            .field("password", &self.password.as_ref().map(Option::is_some))
            .field("valid_until", &self.valid_until)
            .field("connection_limit", &self.connection_limit)
            .finish()
    }
}

/// An object on which privileges can be granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Securable {
    /// A table, view, sequence, endpoint, type, routine, collation or extension.
    Relation(RelationId),
    /// A column of a table or view. The ID of a view's column is its position, starting at 1.
    Column(RelationId, ColumnId),
    /// A schema.
    Schema(SchemaId),
    /// A database.
    Database(DatabaseId),
}

impl Securable {
    /// Returns the key of the object, or of a column's relation, in [`AccessControl`]. All objects share one ID space.
    pub(super) fn key(self) -> RelationId {
        match self {
            Securable::Relation(id) | Securable::Column(id, _) => id,
            Securable::Schema(SchemaId(id)) | Securable::Database(DatabaseId(id)) => RelationId(id),
        }
    }
}

/// An entry of an access control list: the privileges that one role has granted to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessEntry {
    /// The role that holds the privileges. `None` means PUBLIC.
    pub grantee: Option<String>,
    /// The role that granted the privileges.
    pub grantor: String,
    /// The granted privileges.
    pub privileges: Privileges,
    /// The subset of `privileges` that was granted WITH GRANT OPTION.
    #[serde(default)]
    pub grantable: Privileges,
}

impl AccessEntry {
    pub(super) fn new(grantee: Option<&str>, grantor: &str, privileges: Privileges) -> Self {
        AccessEntry {
            grantee: grantee.map(Into::into),
            grantor: grantor.into(),
            privileges,
            grantable: Privileges::NONE,
        }
    }

    /// Returns a list that gives `all` privileges to the owner, and `public` to every role.
    pub(super) fn default_list(owner: &str, all: Privileges, public: Privileges) -> Vec<Self> {
        let entries = [AccessEntry::new(None, owner, public), AccessEntry::new(Some(owner), owner, all)];
        entries.into_iter().filter(|entry| !entry.privileges.is_empty()).collect()
    }

    pub(super) fn mentions(&self, role: &str) -> bool {
        self.grantee.as_deref() == Some(role) || self.grantor == role
    }
}

/// A role's membership in another role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The role that granted the membership.
    pub grantor: String,
    /// True if the member can grant the membership to others (WITH ADMIN OPTION).
    #[serde(default)]
    pub admin: bool,
    /// The options INHERIT and SET.
    #[serde(default, skip_serializing_if = "MembershipOptions::are_unset")]
    pub options: MembershipOptions,
}

/// The ways in which a member can use a role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipOptions {
    /// Whether the member has the role's privileges. By default, its attribute [`Role::inherit`] decides.
    pub inherit: Option<bool>,
    /// Whether the member can switch to the role. By default, it can.
    pub set: Option<bool>,
}

impl MembershipOptions {
    /// Returns true if both options have their defaults.
    pub fn are_unset(&self) -> bool {
        *self == MembershipOptions::default()
    }

    /// Takes the options that are unset from `previous`.
    pub(super) fn or(self, previous: Self) -> Self {
        MembershipOptions { inherit: self.inherit.or(previous.inherit), set: self.set.or(previous.set) }
    }

    /// Returns the options that allow whatever one of two grants allows.
    pub(super) fn union(self, other: Self) -> Self {
        let wider = |a: Option<bool>, b: Option<bool>| if a == Some(true) || b == Some(false) { a } else { b };
        MembershipOptions { inherit: wider(self.inherit, other.inherit), set: wider(self.set, other.set) }
    }
}

/// The catalog's record of owners, privileges and role memberships.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessControl {
    /// The owners of objects not owned by [`BOOTSTRAP_ROLE`]. A sequence owned by a column belongs to the table's
    /// owner.
    #[serde(skip_serializing_if = "PersistentMap::is_empty")]
    pub owners: PersistentMap<RelationId, String>,
    /// The access control lists of objects that do not use the default list.
    #[serde(skip_serializing_if = "PersistentMap::is_empty")]
    pub lists: PersistentMap<RelationId, Vec<AccessEntry>>,
    /// The access control list of [`SchemaId::PUBLIC`], unless it uses the default list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<Vec<AccessEntry>>,
    /// The access control lists of columns. They add to the privileges on the relation.
    #[serde(skip_serializing_if = "PersistentMap::is_empty")]
    pub columns: PersistentMap<RelationId, BTreeMap<ColumnId, Vec<AccessEntry>>>,
    /// The privileges on future objects.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub defaults: Vec<DefaultPrivileges>,
    /// Role memberships, keyed by role and then by member.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub members: BTreeMap<String, BTreeMap<String, Membership>>,
}

impl AccessControl {
    /// Returns true if no owners, privileges or memberships are recorded.
    pub fn is_empty(&self) -> bool {
        *self == AccessControl::default()
    }

    /// Returns true if MAINTAIN is granted on an existing or future table.
    pub(super) fn grants_maintain(&self) -> bool {
        let lists = self.lists.values().chain(self.defaults.iter().map(|default| &default.entries));
        lists.flatten().any(|entry| entry.privileges.contains(Privileges::MAINTAIN))
    }
}

impl Catalog {
    /// Returns true if at least one role can log in with a password. Otherwise only local connections can log in.
    pub fn has_password(&self) -> bool {
        self.roles.values().any(|role| role.login && role.password.is_some())
    }

    /// Returns true if `role` is a superuser.
    pub fn is_superuser(&self, role: &str) -> bool {
        self.roles.get(role).is_some_and(|r| r.superuser)
    }

    /// Returns true if `role` may administer the cluster.
    pub fn is_administrator(&self, role: &str) -> bool {
        self.is_superuser(role)
            || (self.roles.contains_key(ADMIN_ROLE) && self.has_privileges_of_role(role, ADMIN_ROLE))
    }

    /// Returns true if `role` satisfies [`Catalog::is_administrator`], or can switch to a role that does with
    /// `SET ROLE`.
    ///
    /// CREATEROLE does not allow managing such a role, because setting its password or joining it would escalate
    /// privileges.
    pub fn may_become_administrator(&self, role: &str) -> bool {
        self.reachable_roles(role, |_, _| true).into_iter().any(|other| other == ADMIN_ROLE || self.is_superuser(other))
    }

    /// Returns the owner of the object with this ID.
    pub fn owner_of(&self, relation: RelationId) -> &str {
        let relation = match self.sequences.get(&relation).and_then(|s| s.owned_by) {
            Some((table, _)) => table,
            None => relation,
        };
        self.access.owners.get(&relation).map_or(BOOTSTRAP_ROLE, String::as_str)
    }

    /// Returns the relation whose owner and privileges control access to `name`. For a declared fragment or an index,
    /// this is its table.
    pub fn secured_relation(&self, name: impl Into<RelationName>) -> Option<RelationId> {
        self.names.get(&name.into()).map(|object| match object {
            NamedObject::Table(id)
            | NamedObject::Fragment(id)
            | NamedObject::Index(id)
            | NamedObject::View(id)
            | NamedObject::Sequence(id)
            | NamedObject::Endpoint(id) => *id,
        })
    }

    /// Returns true if a [`Securable::Relation`] with this ID exists.
    pub fn has_relation(&self, id: RelationId) -> bool {
        self.tables.contains_key(&id)
            || self.views.contains_key(&id)
            || self.sequences.contains_key(&id)
            || self.endpoints.contains_key(&id)
            || self.types.contains_key(&id)
            || self.routines.contains_key(&id)
            || self.collations.contains_key(&id)
            || self.extensions.contains_key(&id)
    }

    /// Returns the owner of `object`.
    pub fn owner(&self, object: Securable) -> &str {
        self.owner_of(object.key())
    }

    /// Returns all privileges that can be granted on `object`.
    pub fn applicable_privileges(&self, object: Securable) -> Privileges {
        match object {
            Securable::Relation(id) if self.sequences.contains_key(&id) => Privileges::SEQUENCE,
            Securable::Relation(id) if self.endpoints.contains_key(&id) => Privileges::EXECUTE,
            Securable::Relation(id) if self.routines.contains_key(&id) => Privileges::EXECUTE,
            Securable::Relation(id) if self.types.contains_key(&id) => Privileges::USAGE,
            Securable::Relation(_) => Privileges::TABLE,
            Securable::Column(..) => Privileges::COLUMN,
            Securable::Database(_) => Privileges::DATABASE,
            Securable::Schema(_) => Privileges::SCHEMA,
        }
    }

    /// Returns the stored access control list of `object`, or `None` if it uses the default list.
    pub fn stored_acl(&self, object: Securable) -> Option<&Vec<AccessEntry>> {
        match object {
            Securable::Schema(SchemaId::PUBLIC) => self.access.schema.as_ref(),
            Securable::Column(relation, column) => self.access.columns.get(&relation)?.get(&column),
            _ => self.access.lists.get(&object.key()),
        }
    }

    /// Returns the effective access control list of `object`.
    pub fn effective_acl(&self, object: Securable) -> Vec<AccessEntry> {
        if let Some(list) = self.stored_acl(object) {
            return list.clone();
        }
        let public = match object {
            Securable::Column(..) => return vec![],
            Securable::Schema(SchemaId::PUBLIC) => Privileges::USAGE,
            Securable::Database(_) => Privileges::CONNECT.union(Privileges::TEMPORARY),
            _ => self.default_kind(object).map_or(Privileges::NONE, super::DefaultKind::public_privileges),
        };
        AccessEntry::default_list(self.owner(object), self.applicable_privileges(object), public)
    }

    /// Returns the roles whose privileges `role` has: the role itself and those that it belongs to through INHERIT.
    pub fn inherited_roles(&self, role: &str) -> BTreeSet<&str> {
        self.reachable_roles(role, |member, options| {
            options.inherit.unwrap_or_else(|| self.role(member).is_some_and(|r| r.inherit))
        })
    }

    /// Returns true if `role` has the privileges of `other`.
    pub fn has_privileges_of_role(&self, role: &str, other: &str) -> bool {
        role == other || self.is_superuser(role) || self.inherited_roles(role).contains(other)
    }

    /// Returns true if `role` can switch to `other` with `SET ROLE`.
    pub fn can_set_role(&self, role: &str, other: &str) -> bool {
        role == other
            || self.is_superuser(role)
            || self.reachable_roles(role, |_, options| options.set != Some(false)).contains(other)
    }

    /// Returns true if `role` belongs to `other`, whatever the options of the memberships.
    pub fn is_member(&self, role: &str, other: &str) -> bool {
        role == other || self.is_superuser(role) || self.reachable_roles(role, |_, _| true).contains(other)
    }

    /// Returns true if `role` can grant membership in `other`. This requires superuser status or the ADMIN OPTION.
    pub fn can_grant_membership(&self, role: &str, other: &str) -> bool {
        let admin = |member: &str| self.access.members.get(other).and_then(|m| m.get(member)).is_some_and(|m| m.admin);
        self.is_superuser(role) || self.reachable_roles(role, |_, _| true).into_iter().any(admin)
    }

    /// Returns `role` and all roles that it belongs to, directly or indirectly. A membership is followed only if
    /// `should_follow` returns true for its member and its options.
    pub(super) fn reachable_roles(
        &self,
        role: &str,
        should_follow: impl Fn(&str, MembershipOptions) -> bool,
    ) -> BTreeSet<&str> {
        let mut reachable = BTreeSet::new();
        let Some(role) = self.role(role) else { return reachable };
        reachable.insert(role.name.as_str());
        let mut pending = vec![role.name.as_str()];
        while let Some(member) = pending.pop() {
            for (parent_role, own_member) in PREDEFINED_MEMBERSHIPS {
                if own_member == member && reachable.insert(parent_role) {
                    pending.push(parent_role);
                }
            }
            for (parent_role, members) in &self.access.members {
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
    pub fn privileges_of(&self, role: &str, object: Securable) -> Privileges {
        if self.is_superuser(role) {
            return self.applicable_privileges(object);
        }
        let roles = self.inherited_roles(role);
        let is_held = |grantee: &str| roles.contains(grantee) || roles.contains(self.resolve_role(grantee, object));
        let applies = |e: &&AccessEntry| e.grantee.as_deref().is_none_or(is_held);
        let sum = |entries: &[AccessEntry]| {
            entries.iter().filter(applies).fold(Privileges::NONE, |sum, e| sum.union(e.privileges))
        };
        let on = |object| {
            let granted = self.stored_acl(object).map_or_else(|| sum(&self.effective_acl(object)), |list| sum(list));
            granted.union(self.implied_privileges(&roles, object))
        };
        match object {
            Securable::Column(id, _) => on(object).union(on(Securable::Relation(id)).intersection(Privileges::COLUMN)),
            _ => on(object),
        }
    }

    /// Returns true if `role` may analyze, reindex or refresh a relation.
    pub fn may_maintain(&self, role: &str, relation: RelationId) -> bool {
        self.has_privileges_of_role(role, self.owner_of(relation))
            || self.privileges_of(role, Securable::Relation(relation)).contains(Privileges::MAINTAIN)
    }

    /// Returns the grantor to record when `role` grants privileges, and the privileges that this grantor can grant.
    /// Corresponds to PostgreSQL's `select_best_grantor`.
    ///
    /// If `role` has the owner's privileges, the grantor is the owner. Otherwise it is whichever of `role` and its
    /// inherited roles can grant the most of `requested`.
    pub fn grantor_for(&self, role: &str, object: Securable, requested: Privileges) -> (String, Privileges) {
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
    pub(super) fn best_grantor(&self, list: &[AccessEntry], role: &str, requested: Privileges) -> (String, Privileges) {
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
}
