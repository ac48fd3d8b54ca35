//! Roles. PostgreSQL's predefined roles, such as `pg_monitor`, exist in every catalog, which stores only what is
//! granted to them and who their members are.
//!
//! Invariants:
//! - A predefined role has the default attributes, and owns no object.
//! - Membership alone gives no privilege on a table of the schema `atoll` or on a temporary object.
//! - At least one superuser can log in.
//! - Whatever refers to a role from outside the catalog, and cannot follow its commands, stores its [key](Role::key).

use crate::catalog::objects::{limits, names};
use crate::{Error, ErrorKind, Privileges, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock};

/// The role whose members see the activity and the statistics of all other roles.
pub const READ_ALL_STATS_ROLE: &str = "pg_read_all_stats";

/// The role whose members may cancel and terminate the sessions of all roles but superusers.
pub const SIGNAL_BACKEND_ROLE: &str = "pg_signal_backend";

/// The role that stands for the owner of a database.
pub(crate) const DATABASE_OWNER_ROLE: &str = "pg_database_owner";

/// The role whose members may read every table.
pub const READ_ALL_DATA_ROLE: &str = "pg_read_all_data";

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
pub(crate) const IMPLIED_PRIVILEGES: [(&str, &[Privileges]); 3] = [
    (READ_ALL_DATA_ROLE, &[Privileges::USAGE, Privileges::SELECT]),
    (WRITE_ALL_DATA_ROLE, &[Privileges::USAGE, Privileges::INSERT, Privileges::UPDATE, Privileges::DELETE]),
    (MAINTAIN_ROLE, &[Privileges::MAINTAIN]),
];

static ROLES: LazyLock<[Arc<Role>; OIDS.len()]> = LazyLock::new(|| OIDS.map(|(name, _)| Arc::new(Role::new(name))));

/// The superuser created in a new data directory. Owns every object that has no other owner, and cannot be dropped.
pub const BOOTSTRAP_ROLE: &str = "atoll";

/// The role whose members may administer the cluster: manage sites, move fragments, run `VERIFY` and resolve in-doubt
/// transactions.
pub const ADMIN_ROLE: &str = "atoll_admin";

/// The name that stands for a role that has been dropped. No role can have it.
pub const DROPPED_ROLE: &str = "pg_dropped_role";

/// Separates the first name of a role from the random part of its key.
const KEY_SEPARATOR: char = '#';

/// Returns the [key](Role::key) of a new role, given a text that no other role has.
pub fn new_role_key(name: &str, unique: impl fmt::Display) -> String {
    format!("{name}{KEY_SEPARATOR}{unique}")
}

/// Returns the OID of a role if it is predefined.
pub fn predefined_role_oid(name: &str) -> Option<u32> {
    OIDS.iter().find(|(own, _)| *own == name).map(|(_, oid)| *oid)
}

pub(crate) fn is_predefined(name: &str) -> bool {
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

/// Returns true for PostgreSQL's MD5 form of a password: `md5`, and the digest of the password and the role's name.
pub fn is_md5_hash(password: &str) -> bool {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    password.strip_prefix("md5").is_some_and(|digest| digest.len() == 32 && digest.bytes().all(is_digit))
}

/// A role.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Role {
    /// The role's name.
    pub name: String,
    /// True if the role can log in.
    pub login: bool,
    /// True if the role bypasses all privilege checks.
    pub superuser: bool,
    /// A SCRAM-SHA-256 verifier or an [MD5 hash](is_md5_hash), if a password is set.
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
    /// The attribute REPLICATION, which allows replication connections and the use of slots.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replication: bool,
    /// The password's expiry time in microseconds since the Unix epoch, or `None` if it never expires.
    #[serde(default)]
    pub valid_until: Option<i64>,
    /// The maximum number of the role's sessions on each node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_limit: Option<u32>,
    /// The [key](Role::key), unless it is the name. A release before 0.5.0 discards it, and identifies roles by name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<String>,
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
            key: None,
        }
    }

    /// Returns the text that identifies the role. It survives a rename, and a later role of the same name has another.
    /// For a role that an earlier release has created, it is the name under which that release knew the role.
    pub fn key(&self) -> &str {
        self.key.as_deref().unwrap_or(&self.name)
    }

    /// Returns true if the password is stored as an [MD5 hash](is_md5_hash).
    pub fn has_md5_password(&self) -> bool {
        self.password.as_deref().is_some_and(is_md5_hash)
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
    /// PASSWORD: a SCRAM verifier or an MD5 hash; `Some(None)` removes it.
    pub password: Option<Option<String>>,
    /// VALID UNTIL. `Some(None)` means that the password never expires.
    pub valid_until: Option<Option<i64>>,
    /// CONNECTION LIMIT. `Some(None)` removes the limit.
    pub connection_limit: Option<Option<u32>>,
    /// The [key](new_role_key) of a new role. That of an existing role never changes.
    pub key: Option<String>,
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
            .field("key", &self.key)
            .finish()
    }
}

collection! {
    /// The stored roles, by name.
    Roles(BTreeMap<String, Arc<Role>>)
}

impl Roles {
    /// Returns true if at least one role can log in with a password. Otherwise only local connections can log in.
    pub fn has_password(&self) -> bool {
        self.values().any(|role| role.login && role.password.is_some())
    }

    /// Returns true if `role` is a superuser.
    pub fn is_superuser(&self, role: &str) -> bool {
        self.get(role).is_some_and(|r| r.superuser)
    }

    /// Looks up a stored or predefined role.
    pub fn named(&self, name: &str) -> Option<&Arc<Role>> {
        self.get(name).or_else(|| ROLES.iter().find(|role| role.name == name))
    }

    /// Returns the [key](Role::key) of the role with this name. Without such a role, returns a key that none has.
    pub fn key_of(&self, name: &str) -> &str {
        self.named(name).map_or(DROPPED_ROLE, |role| role.key())
    }

    /// Looks up a role by its [key](Role::key).
    pub fn with_key(&self, key: &str) -> Option<&Arc<Role>> {
        let first_name = key.rsplit_once(KEY_SEPARATOR).map_or(key, |(name, _)| name);
        self.named(first_name).into_iter().chain(self.values()).find(|role| role.key() == key)
    }

    /// Returns the current name of the role with this [key](Role::key), or [`DROPPED_ROLE`].
    pub fn name_of(&self, key: &str) -> &str {
        self.with_key(key).map_or(DROPPED_ROLE, |role| &role.name)
    }

    /// Returns the stored roles, followed by the predefined ones.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Role>> {
        self.values().chain(ROLES.iter())
    }

    /// Looks up a role by name.
    ///
    /// # Errors
    /// `UndefinedObject` if the role does not exist.
    pub fn require(&self, name: &str) -> Result<&Arc<Role>> {
        self.named(name).ok_or_else(|| names::no_role(name))
    }

    pub(crate) fn create(&mut self, name: &str, attributes: &RoleChange) -> Result<()> {
        names::check(name)?;
        if name == "public" || name == "none" || name.starts_with("pg_") {
            return Err(Error::new(ErrorKind::ReservedName, format!("role name \"{name}\" is reserved")));
        }
        if self.contains_key(name) {
            return Err(Error::new(ErrorKind::DuplicateObject, format!("role \"{name}\" already exists")));
        }
        limits::check("roles", self.len(), limits::MAX_ROLES)?;
        let mut role = Role { key: attributes.key.clone(), ..Role::new(name) };
        apply_attributes(&mut role, attributes);
        self.insert(name.into(), Arc::new(role));
        Ok(())
    }

    pub(crate) fn alter(&mut self, name: &str, attributes: &RoleChange) -> Result<()> {
        check_role_is_alterable(name)?;
        let role = self.get_mut(name).ok_or_else(|| names::no_role(name))?;
        apply_attributes(Arc::make_mut(role), attributes);
        self.check_superuser_remains()
    }

    /// Checks that at least one superuser can still log in.
    pub(crate) fn check_superuser_remains(&self) -> Result<()> {
        if self.values().any(|r| r.superuser && r.login) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::NotInPrerequisiteState, "at least one superuser with LOGIN must remain")
            .hint("Make another role a superuser first."))
    }
}

fn default_true() -> bool {
    true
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
