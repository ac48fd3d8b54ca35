//! Access control: role memberships, relation owners and privileges.
//!
//! The rules follow PostgreSQL (see chapter 22 and section 5.7 of its manual).
//!
//! Invariants:
//! - A relation with no recorded owner belongs to [`BOOTSTRAP_ROLE`](crate::BOOTSTRAP_ROLE). That role therefore owns
//!   everything in a catalog whose format predates ownership.
//! - An object with no stored access control list has the default list, which grants all privileges to the owner.
//! - Every entry refers to existing roles: [`Catalog::apply`](crate::Catalog::apply) does not drop a role that is still
//!   referenced.
//! - Default privileges are stored only if they differ from the built-in ones.

use crate::{ColumnId, DatabaseId, PersistentMap, Privileges, RelationId, SchemaId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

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
    pub fn key(self) -> RelationId {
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
    pub(crate) fn new(grantee: Option<&str>, grantor: &str, privileges: Privileges) -> Self {
        AccessEntry {
            grantee: grantee.map(Into::into),
            grantor: grantor.into(),
            privileges,
            grantable: Privileges::NONE,
        }
    }

    /// Returns a list that gives `all` privileges to the owner, and `public` to every role.
    pub(crate) fn default_list(owner: &str, all: Privileges, public: Privileges) -> Vec<Self> {
        let entries = [AccessEntry::new(None, owner, public), AccessEntry::new(Some(owner), owner, all)];
        entries.into_iter().filter(|entry| !entry.privileges.is_empty()).collect()
    }

    pub(crate) fn mentions(&self, role: &str) -> bool {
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
    /// Whether the member has the role's privileges. By default, its attribute [`Role::inherit`](crate::Role::inherit)
    /// decides.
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
    pub(crate) fn or(self, previous: Self) -> Self {
        MembershipOptions { inherit: self.inherit.or(previous.inherit), set: self.set.or(previous.set) }
    }

    /// Returns the options that allow whatever one of two grants allows.
    pub(crate) fn union(self, other: Self) -> Self {
        let wider = |a: Option<bool>, b: Option<bool>| if a == Some(true) || b == Some(false) { a } else { b };
        MembershipOptions { inherit: wider(self.inherit, other.inherit), set: wider(self.set, other.set) }
    }
}

/// The catalog's record of owners, privileges and role memberships.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessControl {
    /// The owners of objects not owned by [`BOOTSTRAP_ROLE`](crate::BOOTSTRAP_ROLE). A sequence owned by a column
    /// belongs to the table's owner.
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
    /// Returns the stored access control list of `object`, or `None` if it uses the default list.
    pub fn stored_acl(&self, object: Securable) -> Option<&Vec<AccessEntry>> {
        match object {
            Securable::Schema(SchemaId::PUBLIC) => self.schema.as_ref(),
            Securable::Column(relation, column) => self.columns.get(&relation)?.get(&column),
            _ => self.lists.get(&object.key()),
        }
    }

    /// Returns the columns of a relation that have their own access control lists.
    pub fn granted_columns(&self, relation: RelationId) -> impl Iterator<Item = Securable> {
        self.columns.get(&relation).into_iter().flatten().map(move |(id, _)| Securable::Column(relation, *id))
    }

    pub(crate) fn store_acl(&mut self, object: Securable, list: Vec<AccessEntry>) {
        match object {
            Securable::Schema(SchemaId::PUBLIC) => self.schema.replace(list),
            Securable::Column(relation, column) => self.columns.get_or_default(relation).insert(column, list),
            _ => self.lists.insert(object.key(), list),
        };
    }

    /// Returns true if no owners, privileges or memberships are recorded.
    pub fn is_empty(&self) -> bool {
        *self == AccessControl::default()
    }

    /// Returns true if MAINTAIN is granted on an existing or future table.
    pub(crate) fn grants_maintain(&self) -> bool {
        let lists = self.lists.values().chain(self.defaults.iter().map(|default| &default.entries));
        lists.flatten().any(|entry| entry.privileges.contains(Privileges::MAINTAIN))
    }
}

/// The privileges that new objects of a role receive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultPrivileges {
    /// The role that creates the objects.
    pub role: String,
    /// The database of the objects.
    pub database: DatabaseId,
    /// The schema of the objects. The entries for a schema add to those for the whole database.
    pub schema: Option<SchemaId>,
    /// The kind of the objects.
    pub kind: DefaultKind,
    /// The access control list.
    pub entries: Vec<AccessEntry>,
}

/// A kind of object that can have default privileges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DefaultKind {
    /// Tables and views.
    Tables,
    /// Sequences.
    Sequences,
    /// Functions, procedures and aggregates.
    Routines,
    /// Types and domains.
    Types,
    /// Schemas.
    Schemas,
}

impl DefaultKind {
    /// Returns the privileges that apply to such objects.
    pub fn privileges(self) -> Privileges {
        match self {
            DefaultKind::Tables => Privileges::TABLE,
            DefaultKind::Sequences => Privileges::SEQUENCE,
            DefaultKind::Routines => Privileges::EXECUTE,
            DefaultKind::Types => Privileges::USAGE,
            DefaultKind::Schemas => Privileges::SCHEMA,
        }
    }

    /// Returns the word for such an object in messages.
    pub fn noun(self) -> &'static str {
        match self {
            DefaultKind::Tables => "relation",
            DefaultKind::Sequences => "sequence",
            DefaultKind::Routines => "function",
            DefaultKind::Types => "type",
            DefaultKind::Schemas => "schema",
        }
    }

    pub(crate) fn public_privileges(self) -> Privileges {
        if matches!(self, DefaultKind::Routines | DefaultKind::Types) { self.privileges() } else { Privileges::NONE }
    }
}
