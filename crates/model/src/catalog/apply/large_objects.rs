//! The tables that store large objects, and the privileges on one object.
//!
//! Invariant: a database has all of its tables or none. The catalog records nothing about a single object.

use super::privileges::{add_entry, replace_role, revoke_from_all_grantors, revoke_recursively};
use crate::{
    AccessEntry, Catalog, DatabaseId, NewColumn, NewTable, Privileges, RelationName, Result, SYSTEM_SCHEMA, SqlType,
};
use serde::{Deserialize, Serialize};

/// Returns the definitions of a database's tables of large objects, their pages and their comments.
pub fn large_object_tables(database: DatabaseId) -> [NewTable; 3] {
    let table = |part: &str, key: &[&str], others: &[(&str, SqlType)]| {
        let columns = key.iter().map(|name| NewColumn::required(name, SqlType::Int8));
        let columns = columns.chain(others.iter().map(|(name, ty)| NewColumn::required(name, ty.clone())));
        let name = large_object_table(database, part);
        NewTable { fragments: Some(1), ..NewTable::system_table(name, columns.collect(), key) }
    };
    [
        table("objects", &["id"], &[("size", SqlType::Int8), ("version", SqlType::Int8), ("access", SqlType::Text)]),
        table("pages", &["id", "page"], &[("data", SqlType::Bytea)]),
        table("comments", &["id"], &[("comment", SqlType::Text)]),
    ]
}

/// Returns the name of one of the [`large_object_tables`].
pub fn large_object_table(database: DatabaseId, part: &str) -> RelationName {
    RelationName::public(&format!("{SYSTEM_SCHEMA}lo_{}_{part}", database.0))
}

/// The owner and the privileges of a large object. The column `access` holds them as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargeObjectAccess {
    /// The owning role.
    pub owner: String,
    /// The access control list, unless it is the default one.
    pub list: Option<Vec<AccessEntry>>,
}

impl LargeObjectAccess {
    /// Returns the privileges that apply to large objects.
    pub fn applicable() -> Privileges {
        Privileges::SELECT.union(Privileges::UPDATE)
    }

    fn entries(&self) -> Vec<AccessEntry> {
        let default = || AccessEntry::default_list(&self.owner, Self::applicable(), Privileges::NONE);
        self.list.clone().unwrap_or_else(default)
    }

    /// Returns the privileges of a role.
    pub fn privileges_of(&self, catalog: &Catalog, role: &str) -> Privileges {
        if catalog.roles.is_superuser(role) {
            return Self::applicable();
        }
        let (roles, mut entries) = (catalog.security().inherited_roles(role), self.entries());
        entries.retain(|entry| entry.grantee.as_deref().is_none_or(|grantee| roles.contains(grantee)));
        entries.iter().fold(Privileges::NONE, |sum, entry| sum.union(entry.privileges))
    }

    /// Returns the grantor to record when `role` grants privileges, and those of them that it can grant.
    pub fn grantor_for(&self, catalog: &Catalog, role: &str, requested: Privileges) -> (String, Privileges) {
        if catalog.security().has_privileges_of_role(role, &self.owner) {
            return (self.owner.clone(), requested);
        }
        catalog.security().best_grantor(&self.entries(), role, requested)
    }

    /// Grants the privileges of an entry.
    ///
    /// # Errors
    /// `InvalidGrant` or `ProgramLimit`.
    pub fn grant(&mut self, entry: AccessEntry) -> Result<()> {
        let entries = self.entries();
        add_entry(self.list.insert(entries), &self.owner, entry, &[])
    }

    /// Revokes the privileges of an entry, or only its grant options if it has any.
    ///
    /// # Errors
    /// `DependentObjects`.
    pub fn revoke(&mut self, entry: &AccessEntry, cascade: bool) -> Result<()> {
        let (entries, grantee, option_only) = (self.entries(), entry.grantee.as_deref(), !entry.grantable.is_empty());
        let list = self.list.insert(entries);
        revoke_recursively(list, &self.owner, grantee, &entry.grantor, entry.privileges, option_only, cascade)
    }

    /// Revokes all privileges of a role, and those that it has granted.
    ///
    /// # Errors
    /// As for [`LargeObjectAccess::revoke`].
    pub fn revoke_all(&mut self, role: &str) -> Result<()> {
        let Some(list) = &mut self.list else { return Ok(()) };
        revoke_from_all_grantors(list, &self.owner, role, Self::applicable())
    }

    /// Returns true if a role is the owner, a grantor or a grantee.
    pub fn mentions(&self, role: &str) -> bool {
        self.owner == role || self.list.iter().flatten().any(|entry| entry.mentions(role))
    }

    /// Replaces a role wherever it is mentioned.
    pub fn replace_role(&mut self, old: &str, new: &str) {
        if self.owner == old {
            new.clone_into(&mut self.owner);
        }
        if let Some(list) = &mut self.list {
            replace_role(list, old, new);
        }
    }
}
