//! References to objects, DROP, and the ALTER statements that many kinds of objects share.
//!
//! Invariant: ALTER and GRANT refer to a type by its name alone, so they never use a spelling such as `integer`.

use super::alter_table::column_keyword;
use super::phrases::{IF_EXISTS, when};
use crate::syntax::deparse::{Commas, Quoted, write_if};
use crate::syntax::tree::{AlterObject, DropObjects, Object, ObjectAction, ObjectName, Phrase, QualifiedName};
use std::fmt::{self, Display, Formatter};

impl Display for Object {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.keywords(), self.name)
    }
}

impl Display for ObjectName {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            ObjectName::Plain(name) => name.fmt(f),
            ObjectName::Type(ty) => ty.fmt(f),
            ObjectName::Function(signature) => signature.fmt(f),
            ObjectName::Member { name, parent, on_domain } => {
                write!(f, "{} ON{} {parent}", Quoted(name), when(*on_domain, " DOMAIN"))
            }
            ObjectName::Operator(name, types) => {
                write_symbol(f, name)?;
                write!(f, " ({}{})", when(types.len() == 1, "NONE, "), Commas(types))
            }
            ObjectName::Cast(types) => write!(f, "({} AS {})", types[0], types[1]),
            ObjectName::Endpoint(name) => name.fmt(f),
            ObjectName::Number(digits) => f.write_str(digits),
        }
    }
}

/// Writes the name of an operator in DDL.
pub(super) fn write_symbol(f: &mut Formatter<'_>, name: &QualifiedName) -> fmt::Result {
    name.qualifiers.iter().try_for_each(|qualifier| write!(f, "{}.", Quoted(qualifier)))?;
    f.write_str(&name.name)
}

/// Writes the name of an object in ALTER or GRANT.
pub(super) fn write_bare_name(f: &mut Formatter<'_>, name: &ObjectName) -> fmt::Result {
    match name {
        ObjectName::Type(ty) => ty.name.fmt(f),
        other => other.fmt(f),
    }
}

impl Display for AlterObject {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let kind = self.object.kind;
        write!(f, "ALTER {}{}{} ", kind.keywords(), when(self.if_exists, IF_EXISTS), when(self.only, " ONLY"))?;
        write_bare_name(f, &self.object.name)?;
        match &self.action {
            ObjectAction::Rename(name) => write!(f, " RENAME TO {}", Quoted(name)),
            ObjectAction::RenameColumn { from, to, cascade } => {
                write!(f, " RENAME {} {} TO {}", column_keyword(kind), Quoted(from), Quoted(to))?;
                write_if(f, *cascade, " CASCADE")
            }
            ObjectAction::RenameConstraint { from, to } => {
                write!(f, " RENAME CONSTRAINT {} TO {}", Quoted(from), Quoted(to))
            }
            ObjectAction::SetSchema(name) => write!(f, " SET SCHEMA {}", Quoted(name)),
            ObjectAction::OwnerTo(role) => write!(f, " OWNER TO {role}"),
            ObjectAction::DependsOnExtension { extension, negated } => {
                write!(f, "{} DEPENDS ON EXTENSION {}", when(*negated, " NO"), Quoted(extension))
            }
            ObjectAction::RefreshVersion => f.write_str(" REFRESH VERSION"),
        }
    }
}

impl Display for DropObjects {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "DROP {}{}", self.kind.keywords(), when(self.concurrently, " CONCURRENTLY"))?;
        write!(f, "{} {}", when(self.if_exists, IF_EXISTS), Commas(&self.names))?;
        write_if(f, self.force, " WITH (FORCE)")?;
        write_if(f, self.cascade, " CASCADE")
    }
}
