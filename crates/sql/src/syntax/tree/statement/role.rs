//! Roles and privileges.
//!
//! Invariant: GRANT and REVOKE share their trees.

use crate::syntax::tree::{Name, ObjectKind, ObjectName, Secret};
use smol_str::SmolStr;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RoleName {
    Named(Name),
    /// CURRENT_USER or CURRENT_ROLE.
    CurrentUser,
    SessionUser,
    Public,
}

#[derive(Clone, PartialEq, Debug)]
pub enum RoleOption {
    /// An attribute such as LOGIN, or NOLOGIN if the flag is false.
    Attribute(RoleAttribute, bool),
    /// `None` for PASSWORD NULL.
    Password(Option<Secret>),
    ConnectionLimit(i32),
    ValidUntil(SmolStr),
    /// IN ROLE or IN GROUP.
    InRoles(Vec<RoleName>),
    /// ROLE or USER.
    Members(Vec<RoleName>),
    Admins(Vec<RoleName>),
    SystemId(i32),
}

phrases! {
    RoleAttribute {
        Superuser = "SUPERUSER",
        CreateDatabase = "CREATEDB",
        CreateRole = "CREATEROLE",
        Inherit = "INHERIT",
        Login = "LOGIN",
        Replication = "REPLICATION",
        BypassRowSecurity = "BYPASSRLS",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct Grant {
    pub privileges: Vec<Privilege>,
    pub target: GrantTarget,
    pub change: GrantChange,
}

/// The clauses that the statements for privileges and for role membership share.
#[derive(Clone, PartialEq, Debug)]
pub struct GrantChange {
    pub revoke: bool,
    pub grantees: Vec<RoleName>,
    /// WITH GRANT OPTION or WITH ADMIN OPTION. In REVOKE, only the option is revoked.
    pub with_option: bool,
    /// The other options of a membership. In REVOKE, the option that is turned off.
    pub options: Vec<(MembershipOption, bool)>,
    pub granted_by: Option<RoleName>,
    pub cascade: bool,
}

phrases! {
    MembershipOption {
        Admin = "ADMIN",
        Inherit = "INHERIT",
        Set = "SET",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct Privilege {
    /// The name in lower case, such as `select` or `alter system`. `None` for ALL, which stands alone.
    pub name: Option<Name>,
    pub columns: Vec<Name>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum GrantTarget {
    Objects {
        kind: ObjectKind,
        names: Vec<ObjectName>,
    },
    /// `ALL TABLES IN SCHEMA …` and similar.
    AllInSchemas {
        class: ObjectClass,
        schemas: Vec<Name>,
    },
    /// The future objects of ALTER DEFAULT PRIVILEGES.
    Future(ObjectClass),
}

phrases! {
    ObjectClass {
        Tables = "TABLES",
        Sequences = "SEQUENCES",
        Functions = "FUNCTIONS",
        Procedures = "PROCEDURES",
        Routines = "ROUTINES",
        Types = "TYPES",
        Schemas = "SCHEMAS",
    }
}
