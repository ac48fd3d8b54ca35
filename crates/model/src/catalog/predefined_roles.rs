//! PostgreSQL's predefined roles, such as `pg_monitor`. They exist in every catalog, which stores only what is granted
//! to them and who their members are.
//!
//! Invariants:
//! - A predefined role has the default attributes, and owns no object.
//! - Membership alone gives no privilege on a table of the schema `atoll` or on a temporary object.

use super::{Catalog, Privileges, Role, Securable};
use crate::{Error, ErrorKind, Result};
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

/// The role whose members see the activity and the statistics of all other roles.
pub const READ_ALL_STATS_ROLE: &str = "pg_read_all_stats";
/// The role whose members may cancel and terminate the sessions of all roles but superusers.
pub const SIGNAL_BACKEND_ROLE: &str = "pg_signal_backend";
/// The role that stands for the owner of a database.
pub(super) const DATABASE_OWNER_ROLE: &str = "pg_database_owner";

const READ_ALL_DATA_ROLE: &str = "pg_read_all_data";
const WRITE_ALL_DATA_ROLE: &str = "pg_write_all_data";
const MAINTAIN_ROLE: &str = "pg_maintain";

/// The roles of PostgreSQL 15 to 18, with their OIDs.
const OIDS: [(&str, u32); 16] = [
    ("pg_checkpoint", 4544),
    ("pg_create_subscription", 6304),
    (DATABASE_OWNER_ROLE, 6171),
    ("pg_execute_server_program", 4571),
    (MAINTAIN_ROLE, 6337),
    ("pg_monitor", 3373),
    (READ_ALL_DATA_ROLE, 6181),
    ("pg_read_all_settings", 3374),
    (READ_ALL_STATS_ROLE, 3375),
    ("pg_read_server_files", 4569),
    ("pg_signal_autovacuum_worker", 6392),
    (SIGNAL_BACKEND_ROLE, 4200),
    ("pg_stat_scan_tables", 3377),
    ("pg_use_reserved_connections", 4550),
    (WRITE_ALL_DATA_ROLE, 6182),
    ("pg_write_server_files", 4570),
];

/// The fixed memberships among the predefined roles, as pairs of role and member.
pub const PREDEFINED_MEMBERSHIPS: [(&str, &str); 3] = [
    ("pg_read_all_settings", "pg_monitor"),
    (READ_ALL_STATS_ROLE, "pg_monitor"),
    ("pg_stat_scan_tables", "pg_monitor"),
];

/// The privileges that a role has on every object to which they apply. USAGE is that on schemas.
const IMPLIED_PRIVILEGES: [(&str, &[Privileges]); 3] = [
    (READ_ALL_DATA_ROLE, &[Privileges::USAGE, Privileges::SELECT]),
    (WRITE_ALL_DATA_ROLE, &[Privileges::USAGE, Privileges::INSERT, Privileges::UPDATE, Privileges::DELETE]),
    (MAINTAIN_ROLE, &[Privileges::MAINTAIN]),
];

static ROLES: LazyLock<[Arc<Role>; OIDS.len()]> = LazyLock::new(|| OIDS.map(|(name, _)| Arc::new(Role::new(name))));

/// Returns the OID of a role if it is predefined.
pub fn predefined_role_oid(name: &str) -> Option<u32> {
    OIDS.iter().find(|(own, _)| *own == name).map(|(_, oid)| *oid)
}

pub(super) fn is_predefined(name: &str) -> bool {
    name.starts_with("pg_") && predefined_role_oid(name).is_some()
}

/// Checks that the name, attributes and settings of a role can change.
///
/// # Errors
/// `ReservedName` for a predefined role.
pub fn check_role_is_alterable(name: &str) -> Result<()> {
    if is_predefined(name) {
        return Err(Error::new(ErrorKind::ReservedName, format!("role name \"{name}\" is reserved"))
            .detail("Cannot alter reserved roles."));
    }
    Ok(())
}

impl Catalog {
    /// Looks up a stored or predefined role.
    pub fn role(&self, name: &str) -> Option<&Arc<Role>> {
        self.roles.get(name).or_else(|| ROLES.iter().find(|role| role.name == name))
    }

    /// Returns the stored roles, followed by the predefined ones.
    pub fn all_roles(&self) -> impl Iterator<Item = &Arc<Role>> {
        self.roles.values().chain(ROLES.iter())
    }

    /// Returns `role`, or for `pg_database_owner` the owner of the database that contains `object`.
    pub fn resolve_role<'a>(&'a self, role: &'a str, object: Securable) -> &'a str {
        if role == DATABASE_OWNER_ROLE { self.owner(Securable::Database(self.location_of(object).0)) } else { role }
    }

    /// Returns true if CREATEROLE gives no control over `role`, because it [may become an
    /// administrator](Catalog::may_become_administrator), or is a predefined role or a member of one.
    pub fn is_protected_role(&self, role: &str) -> bool {
        self.may_become_administrator(role) || self.reachable_roles(role, |_, _| true).into_iter().any(is_predefined)
    }

    /// Returns the privileges that the predefined roles among `roles` have on a schema or relation without a grant.
    pub(super) fn implied_privileges(&self, roles: &BTreeSet<&str>, object: Securable) -> Privileges {
        let implied = IMPLIED_PRIVILEGES.into_iter().filter(|(role, _)| roles.contains(*role)).flat_map(|(_, all)| all);
        let implied = implied.fold(Privileges::NONE, |sum, privilege| sum.union(*privilege));
        let is_ordinary = |id| {
            self.relation_name(id).is_some_and(|own| own.system_name().is_none() && !self.is_temporary(own.schema()))
        };
        match object {
            Securable::Schema(id) if !self.is_temporary(id) => implied.intersection(Privileges::USAGE),
            Securable::Relation(id) if !implied.is_empty() && is_ordinary(id) => {
                implied.without(Privileges::USAGE).intersection(self.applicable_privileges(object).nameable())
            }
            _ => Privileges::NONE,
        }
    }

    /// Returns true if a membership, a grant or a policy names a predefined role. Older releases do not know them.
    pub(super) fn uses_predefined_roles(&self) -> bool {
        let access = &self.access;
        let lists = (access.lists.values().chain(&access.schema))
            .chain(access.columns.values().flat_map(|columns| columns.values()))
            .chain(access.defaults.iter().map(|default| &default.entries));
        let members = access.members.values().flatten().flat_map(|(member, own)| [member, &own.grantor]);
        let policies = self.row_security.values().flat_map(|security| &security.policies);
        (lists.flatten().flat_map(|entry| &entry.grantee))
            .chain(access.defaults.iter().map(|default| &default.role))
            .chain(access.members.keys().chain(members))
            .chain(policies.flat_map(|policy| &policy.roles))
            .any(|name| is_predefined(name))
    }
}
