//! The privileges on a large object, which are stored in its row instead of the catalog.

use super::privileges::{add_entry, replace_role, revoke_from_all_grantors, revoke_recursively};
use crate::{AccessEntry, Catalog, Privileges, Result};
use serde::{Deserialize, Serialize};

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
        let roles = catalog.security().inherited_roles(role);
        let mut entries = self.entries();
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
        let entries = self.entries();
        let grantee = entry.grantee.as_deref();
        let option_only = !entry.grantable.is_empty();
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
