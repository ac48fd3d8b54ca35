//! Indexes, views, sequences, schemas, databases, types, domains, policies and extensions.
//!
//! Invariant: options are written in the order in which they were parsed.

use super::alter_table::write_drop;
use super::phrases::{IF_NOT_EXISTS, Spaced, when, write_create, write_name, write_parenthesized, write_string};
use crate::syntax::deparse::{
    Commas, Quoted, quote_literal, separated, write_column_names, write_if, write_list, write_optional,
};
use crate::syntax::tree::{
    CreateDomain, CreateExtension, CreateIndex, CreateSchema, CreateSequence, CreateView, DatabaseAction, DomainAction,
    Phrase, Policy, QualifiedName, SequenceOption, TypeAction, TypeDefinition, UtilityOption,
};
use std::fmt::{self, Display, Formatter};

impl Display for CreateIndex {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "CREATE{} INDEX{}", when(self.unique, " UNIQUE"), when(self.concurrently, " CONCURRENTLY"))?;
        write_if(f, self.if_not_exists, IF_NOT_EXISTS)?;
        write_name(f, " ", &self.name)?;
        write!(f, " ON {}", self.table)?;
        write_name(f, " USING ", &self.access_method)?;
        write_parenthesized(f, " ", &self.keys)?;
        write_parenthesized(f, " INCLUDE ", &self.include)?;
        write_if(f, self.nulls_not_distinct, " NULLS NOT DISTINCT")?;
        write_parenthesized(f, " WITH ", &self.options)?;
        write_name(f, " TABLESPACE ", &self.tablespace)?;
        write_optional(f, " WHERE ", self.filter.as_ref())
    }
}

impl Display for CreateView {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_create(f, self.or_replace, self.persistence)?;
        write!(f, "{} VIEW", when(self.recursive, " RECURSIVE"))?;
        write!(f, "{} {}", when(self.if_not_exists, IF_NOT_EXISTS), self.name)?;
        write_column_names(f, &self.columns)?;
        write_parenthesized(f, " WITH ", &self.options)?;
        write!(f, " AS {}", self.query)?;
        self.check_option.map_or(Ok(()), |option| write!(f, " WITH {} CHECK OPTION", option.keywords()))
    }
}

impl Display for CreateSequence {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_create(f, false, self.persistence)?;
        write!(f, " SEQUENCE{} {}{}", when(self.if_not_exists, IF_NOT_EXISTS), self.name, Spaced(&self.options))
    }
}

impl Display for SequenceOption {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            SequenceOption::As(ty) => write!(f, "AS {ty}"),
            SequenceOption::Increment(step) => write!(f, "INCREMENT BY {step}"),
            SequenceOption::MinValue(Some(value)) => write!(f, "MINVALUE {value}"),
            SequenceOption::MinValue(None) => f.write_str("NO MINVALUE"),
            SequenceOption::MaxValue(Some(value)) => write!(f, "MAXVALUE {value}"),
            SequenceOption::MaxValue(None) => f.write_str("NO MAXVALUE"),
            SequenceOption::Start(value) => write!(f, "START WITH {value}"),
            SequenceOption::Restart(Some(value)) => write!(f, "RESTART WITH {value}"),
            SequenceOption::Restart(None) => f.write_str("RESTART"),
            SequenceOption::Cache(size) => write!(f, "CACHE {size}"),
            SequenceOption::Cycle(cycle) => write!(f, "{}CYCLE", when(!cycle, "NO ")),
            SequenceOption::OwnedBy(Some(column)) => write!(f, "OWNED BY {column}"),
            SequenceOption::OwnedBy(None) => f.write_str("OWNED BY NONE"),
            SequenceOption::Name(name) => write!(f, "SEQUENCE NAME {name}"),
            SequenceOption::Logged(logged) => f.write_str(if *logged { "LOGGED" } else { "UNLOGGED" }),
        }
    }
}

impl Display for CreateSchema {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "CREATE SCHEMA{}", when(self.if_not_exists, IF_NOT_EXISTS))?;
        write_name(f, " ", &self.name)?;
        write_optional(f, " AUTHORIZATION ", self.owner.as_ref())?;
        Spaced(&self.elements).fmt(f)
    }
}

pub(super) fn write_database_options(f: &mut Formatter<'_>, options: &[UtilityOption]) -> fmt::Result {
    write_if(f, !options.is_empty(), " WITH")?;
    options.iter().try_for_each(|option| write!(f, " {option}{}", when(option.value.is_none(), " DEFAULT")))
}

pub(super) fn write_alter_database(f: &mut Formatter<'_>, name: &str, action: &DatabaseAction) -> fmt::Result {
    write!(f, "ALTER DATABASE {}", Quoted(name))?;
    match action {
        DatabaseAction::Options(options) => write_database_options(f, options),
        DatabaseAction::Setting(change) => write!(f, " {change}"),
        DatabaseAction::RefreshCollationVersion => f.write_str(" REFRESH COLLATION VERSION"),
    }
}

pub(super) fn write_create_type(
    f: &mut Formatter<'_>,
    name: &QualifiedName,
    definition: &TypeDefinition,
) -> fmt::Result {
    write!(f, "CREATE TYPE {name}")?;
    match definition {
        TypeDefinition::Enum(labels) => {
            f.write_str(" AS ENUM (")?;
            separated(f, labels, ", ", |f, label| f.write_str(&quote_literal(label)))?;
            f.write_str(")")
        }
        TypeDefinition::Composite(attributes) => write!(f, " AS ({})", Commas(attributes)),
        TypeDefinition::Range(options) => write!(f, " AS RANGE ({})", Commas(options)),
        TypeDefinition::Base(options) => write_parenthesized(f, " ", options),
    }
}

impl Display for TypeAction {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            TypeAction::AddValue { label, if_not_exists, neighbor } => {
                write!(f, "ADD VALUE{} {}", when(*if_not_exists, IF_NOT_EXISTS), quote_literal(label))?;
                match neighbor {
                    Some((placement, other)) => write!(f, " {} {}", placement.keywords(), quote_literal(other)),
                    None => Ok(()),
                }
            }
            TypeAction::RenameValue { from, to } => {
                write!(f, "RENAME VALUE {} TO {}", quote_literal(from), quote_literal(to))
            }
            TypeAction::SetOptions(options) => write!(f, "SET ({})", Commas(options)),
        }
    }
}

impl Display for CreateDomain {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "CREATE DOMAIN {} AS {}", self.name, self.ty)?;
        write_optional(f, " COLLATE ", self.collation.as_ref())?;
        Spaced(&self.constraints).fmt(f)
    }
}

impl Display for DomainAction {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            DomainAction::SetDefault(value) => write!(f, "SET DEFAULT {value}"),
            DomainAction::DropDefault => f.write_str("DROP DEFAULT"),
            DomainAction::SetNotNull => f.write_str("SET NOT NULL"),
            DomainAction::DropNotNull => f.write_str("DROP NOT NULL"),
            DomainAction::AddConstraint(constraint) => write!(f, "ADD {constraint}"),
            DomainAction::DropConstraint { name, if_exists, cascade } => {
                write_drop(f, "CONSTRAINT", name, *if_exists, *cascade)
            }
            DomainAction::ValidateConstraint(name) => write!(f, "VALIDATE CONSTRAINT {}", Quoted(name)),
        }
    }
}

pub(super) fn write_policy_clauses(f: &mut Formatter<'_>, policy: &Policy) -> fmt::Result {
    write_list(f, " TO ", &policy.roles)?;
    write_parenthesized(f, " USING ", policy.using.as_slice())?;
    write_parenthesized(f, " WITH CHECK ", policy.check.as_slice())
}

impl Display for CreateExtension {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "CREATE EXTENSION{} {}", when(self.if_not_exists, IF_NOT_EXISTS), Quoted(&self.name))?;
        write_name(f, " SCHEMA ", &self.schema)?;
        write_string(f, " VERSION ", &self.version)?;
        write_if(f, self.cascade, " CASCADE")
    }
}
