//! Roles and privileges.
//!
//! Invariant: the output contains passwords, so it must not be logged.

use super::object::write_bare_name;
use super::phrases::when;
use crate::syntax::deparse::{
    Commas, Names, Quoted, quote_literal, separated, write_column_names, write_if, write_list, write_optional,
};
use crate::syntax::tree::{Grant, GrantChange, GrantTarget, Name, Phrase, Privilege, RoleName, RoleOption};
use std::fmt::{self, Display, Formatter};

impl Display for RoleName {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            RoleName::Named(name) => Quoted(name).fmt(f),
            RoleName::CurrentUser => f.write_str("CURRENT_USER"),
            RoleName::SessionUser => f.write_str("SESSION_USER"),
            RoleName::Public => f.write_str("PUBLIC"),
        }
    }
}

impl Display for RoleOption {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            RoleOption::Attribute(attribute, enabled) => write!(f, "{}{}", when(!enabled, "NO"), attribute.keywords()),
            RoleOption::Password(Some(password)) => write!(f, "PASSWORD {}", quote_literal(&password.0)),
            RoleOption::Password(None) => f.write_str("PASSWORD NULL"),
            RoleOption::ConnectionLimit(limit) => write!(f, "CONNECTION LIMIT {limit}"),
            RoleOption::ValidUntil(time) => write!(f, "VALID UNTIL {}", quote_literal(time)),
            RoleOption::InRoles(roles) => write!(f, "IN ROLE {}", Commas(roles)),
            RoleOption::Members(roles) => write!(f, "USER {}", Commas(roles)),
            RoleOption::Admins(roles) => write!(f, "ADMIN {}", Commas(roles)),
            RoleOption::SystemId(id) => write!(f, "SYSID {id}"),
        }
    }
}

impl Display for Grant {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_change(f, &self.change, "GRANT", format_args!("{} ON {}", Commas(&self.privileges), self.target))
    }
}

pub(super) fn write_grant_role(f: &mut Formatter<'_>, roles: &[Name], change: &GrantChange) -> fmt::Result {
    write_change(f, change, "ADMIN", Names(roles))
}

/// Writes GRANT or REVOKE of `subject`. `option` is the word before OPTION.
fn write_change(f: &mut Formatter<'_>, change: &GrantChange, option: &str, subject: impl Display) -> fmt::Result {
    let grantees = Commas(&change.grantees);
    let revoked = change.options.first().filter(|_| change.revoke);
    let option = revoked.map_or(option, |(name, _)| name.keywords());
    match (change.revoke, change.with_option || revoked.is_some()) {
        (false, false) => write!(f, "GRANT {subject} TO {grantees}"),
        (false, true) => write!(f, "GRANT {subject} TO {grantees} WITH {option} OPTION"),
        (true, false) => write!(f, "REVOKE {subject} FROM {grantees}"),
        (true, true) => write!(f, "REVOKE {option} OPTION FOR {subject} FROM {grantees}"),
    }?;
    for (index, (name, value)) in change.options.iter().enumerate().filter(|_| !change.revoke) {
        write!(f, "{} {} {value}", if index > 0 || change.with_option { "," } else { " WITH" }, name.keywords())?;
    }
    write_optional(f, " GRANTED BY ", change.granted_by.as_ref())?;
    write_if(f, change.cascade, " CASCADE")
}

impl Display for Privilege {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.name.as_deref() {
            None => f.write_str("ALL"),
            Some(keywords @ ("select" | "references" | "create" | "alter system")) => f.write_str(keywords),
            Some(name) => Quoted(name).fmt(f),
        }?;
        write_column_names(f, &self.columns)
    }
}

impl Display for GrantTarget {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            GrantTarget::Objects { kind, names } => {
                write!(f, "{} ", kind.keywords())?;
                separated(f, names, ", ", write_bare_name)
            }
            GrantTarget::AllInSchemas { class, schemas } => {
                write!(f, "ALL {} IN SCHEMA {}", class.keywords(), Names(schemas))
            }
            GrantTarget::Future(class) => f.write_str(class.keywords()),
        }
    }
}

pub(super) fn write_default_privileges(
    f: &mut Formatter<'_>,
    roles: &[RoleName],
    schemas: &[Name],
    grant: &Grant,
) -> fmt::Result {
    f.write_str("ALTER DEFAULT PRIVILEGES")?;
    write_list(f, " FOR ROLE ", roles)?;
    write!(f, "{}{} {grant}", when(!schemas.is_empty(), " IN SCHEMA "), Names(schemas))
}
