//! ALTER TABLE and its subcommands.
//!
//! Invariant: the columns of a composite type are called attributes.

use super::phrases::{IF_EXISTS, IF_NOT_EXISTS, when};
use super::table::{generated, write_attributes};
use crate::syntax::deparse::{Commas, Quoted, separated, write_optional};
use crate::syntax::tree::{
    AlterTable, ColumnAction, IdentityChange, ObjectKind, Phrase, SequenceOption, TableAction, TriggerSelection,
};
use std::fmt::{self, Display, Formatter};

impl Display for AlterTable {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "ALTER {}{} {} ", self.kind.keywords(), when(self.if_exists, IF_EXISTS), self.table)?;
        separated(f, &self.actions, ", ", |f, action| write_action(f, action, column_keyword(self.kind)))
    }
}

pub(super) fn column_keyword(kind: ObjectKind) -> &'static str {
    if kind == ObjectKind::Type { "ATTRIBUTE" } else { "COLUMN" }
}

fn write_action(f: &mut Formatter<'_>, action: &TableAction, keyword: &str) -> fmt::Result {
    match action {
        TableAction::AddColumn { column, if_not_exists, cascade } => {
            write!(f, "ADD {keyword}{} {column}{}", when(*if_not_exists, IF_NOT_EXISTS), when(*cascade, " CASCADE"))
        }
        TableAction::DropColumn { name, if_exists, cascade } => write_drop(f, keyword, name, *if_exists, *cascade),
        TableAction::AlterColumn { name, action, cascade } => {
            write!(f, "ALTER {keyword} {name} {action}{}", when(*cascade, " CASCADE"))
        }
        TableAction::SetKeyStatistics { number, target } => write!(f, "ALTER COLUMN {number} SET STATISTICS {target}"),
        TableAction::AddConstraint(constraint) => write!(f, "ADD {constraint}"),
        TableAction::AlterConstraint { name, attributes } => {
            write!(f, "ALTER CONSTRAINT {}{}", Quoted(name), when(!attributes.deferrable, " NOT DEFERRABLE"))?;
            write_attributes(f, *attributes)
        }
        TableAction::ValidateConstraint(name) => write!(f, "VALIDATE CONSTRAINT {}", Quoted(name)),
        TableAction::DropConstraint { name, if_exists, cascade } => {
            write_drop(f, "CONSTRAINT", name, *if_exists, *cascade)
        }
        TableAction::OwnerTo(role) => write!(f, "OWNER TO {role}"),
        TableAction::SetOptions(options) => write!(f, "SET ({})", Commas(options)),
        TableAction::ResetOptions(options) => write!(f, "RESET ({})", Commas(options)),
        TableAction::SetTablespace(name) => write!(f, "SET TABLESPACE {}", Quoted(name)),
        TableAction::SetAccessMethod(name) => write!(f, "SET ACCESS METHOD {}", Quoted(name)),
        TableAction::ClusterOn(index) => write!(f, "CLUSTER ON {}", Quoted(index)),
        TableAction::Toggle(toggle) => f.write_str(toggle.keywords()),
        TableAction::SetTrigger { mode, triggers } => write!(f, "{} TRIGGER {triggers}", mode.keywords()),
        TableAction::SetRule { mode, name } => write!(f, "{} RULE {}", mode.keywords(), Quoted(name)),
        TableAction::Inherit(parent) => write!(f, "INHERIT {parent}"),
        TableAction::NoInherit(parent) => write!(f, "NO INHERIT {parent}"),
        TableAction::OfType(name) => write!(f, "OF {name}"),
        TableAction::ReplicaIdentityIndex(index) => write!(f, "REPLICA IDENTITY USING INDEX {}", Quoted(index)),
        TableAction::ForeignOptions(changes) => write!(f, "OPTIONS ({})", Commas(changes)),
        TableAction::AttachPartition(partition) => {
            write!(f, "ATTACH PARTITION {} {}", partition.table, partition.bound)
        }
        TableAction::AttachIndex(index) => write!(f, "ATTACH PARTITION {index}"),
        TableAction::DetachPartition { name, mode } => {
            write!(f, "DETACH PARTITION {name}")?;
            write_optional(f, " ", mode.map(Phrase::keywords))
        }
    }
}

/// Writes the subcommand that drops a column, attribute or constraint.
pub(super) fn write_drop(
    f: &mut Formatter<'_>,
    keyword: &str,
    name: &str,
    if_exists: bool,
    cascade: bool,
) -> fmt::Result {
    write!(f, "DROP {keyword}{} {}{}", when(if_exists, IF_EXISTS), Quoted(name), when(cascade, " CASCADE"))
}

impl Display for TriggerSelection {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            TriggerSelection::Named(name) => Quoted(name).fmt(f),
            TriggerSelection::All => f.write_str("ALL"),
            TriggerSelection::User => f.write_str("USER"),
        }
    }
}

impl Display for ColumnAction {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            ColumnAction::SetType { ty, collation, using } => {
                write!(f, "TYPE {ty}")?;
                write_optional(f, " COLLATE ", collation.as_ref())?;
                write_optional(f, " USING ", using.as_ref())
            }
            ColumnAction::SetDefault(value) => write!(f, "SET DEFAULT {value}"),
            ColumnAction::DropDefault => f.write_str("DROP DEFAULT"),
            ColumnAction::SetNotNull => f.write_str("SET NOT NULL"),
            ColumnAction::DropNotNull => f.write_str("DROP NOT NULL"),
            ColumnAction::SetExpression(value) => write!(f, "SET EXPRESSION AS ({value})"),
            ColumnAction::DropExpression { if_exists } => write!(f, "DROP EXPRESSION{}", when(*if_exists, IF_EXISTS)),
            ColumnAction::AddIdentity(identity) => write!(f, "ADD {identity}"),
            ColumnAction::AlterIdentity(changes) => separated(f, changes, " ", |f, change| change.fmt(f)),
            ColumnAction::DropIdentity { if_exists } => write!(f, "DROP IDENTITY{}", when(*if_exists, IF_EXISTS)),
            ColumnAction::SetStatistics(target) => write!(f, "SET STATISTICS {target}"),
            ColumnAction::SetOptions(options) => write!(f, "SET ({})", Commas(options)),
            ColumnAction::ResetOptions(options) => write!(f, "RESET ({})", Commas(options)),
            ColumnAction::SetStorage(mode) => write!(f, "SET STORAGE {}", Quoted(mode)),
            ColumnAction::SetCompression(method) => write!(f, "SET COMPRESSION {}", Quoted(method)),
            ColumnAction::ForeignOptions(changes) => write!(f, "OPTIONS ({})", Commas(changes)),
        }
    }
}

impl Display for IdentityChange {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            IdentityChange::Generated { always } => write!(f, "SET {}", generated(*always)),
            IdentityChange::Sequence(option @ SequenceOption::Restart(_)) => option.fmt(f),
            IdentityChange::Sequence(option) => write!(f, "SET {option}"),
        }
    }
}
