//! CREATE TABLE with its columns, constraints and partitioning.
//!
//! Invariant: the clauses are written in PostgreSQL's order.

use super::phrases::{IF_NOT_EXISTS, Spaced, when, write_create, write_name, write_parenthesized};
use crate::syntax::deparse::{
    Commas, Names, OperatorName, Quoted, separated, write_column_names, write_if, write_optional,
};
use crate::syntax::tree::{
    ColumnDefinition, Constraint, ConstraintAttributes, ConstraintKind, CreateTable, Exclusion, ExprKind, ForeignKey,
    Identity, IndexParameters, PartitionBound, Phrase, RangeBound, ReferentialAction, TableElement, TableSource,
    UniqueKey,
};
use std::fmt::{self, Display, Formatter};

impl Display for CreateTable {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_create(f, false, self.persistence)?;
        write!(f, " {}{} {}", self.kind.keywords(), when(self.if_not_exists, IF_NOT_EXISTS), self.name)?;
        write_optional(f, " OF ", self.of_type.as_ref())?;
        write_optional(f, " PARTITION OF ", self.partition_of.as_ref().map(|partition| &partition.table))?;
        let has_own_columns = self.of_type.is_none() && self.partition_of.is_none() && self.query.is_none();
        if has_own_columns || !self.elements.is_empty() {
            write!(f, " ({})", Commas(&self.elements))?;
        }
        if let Some(query) = &self.query {
            write_column_names(f, &query.columns)?;
        }
        write_optional(f, " ", self.partition_of.as_ref().map(|partition| &partition.bound))?;
        write_parenthesized(f, " INHERITS ", &self.inherits)?;
        if let Some(partition_by) = &self.partition_by {
            write!(f, " PARTITION BY {} ({})", partition_by.strategy.keywords(), Commas(&partition_by.keys))?;
        }
        write_name(f, " USING ", &self.access_method)?;
        write_parenthesized(f, " WITH ", &self.options)?;
        write_optional(f, " ON COMMIT ", self.on_commit.map(Phrase::keywords))?;
        write_name(f, " TABLESPACE ", &self.tablespace)?;
        write_parenthesized(f, " OPTIONS ", &self.site_options)?;
        let Some(query) = &self.query else { return Ok(()) };
        match &query.source {
            TableSource::Query(source) => write!(f, " AS {source}")?,
            TableSource::Execute(source) => write!(f, " AS {source}")?,
        }
        write_if(f, !query.with_data, " WITH NO DATA")
    }
}

impl Display for TableElement {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            TableElement::Column(column) => column.fmt(f),
            TableElement::Constraint(constraint) => constraint.fmt(f),
            TableElement::Like { table, options } => {
                write!(f, "LIKE {table}")?;
                options.iter().try_for_each(|(option, including)| {
                    write!(f, " {} {}", if *including { "INCLUDING" } else { "EXCLUDING" }, option.keywords())
                })
            }
        }
    }
}

impl Display for ColumnDefinition {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)?;
        write_optional(f, " ", self.ty.as_ref())?;
        write_name(f, " COMPRESSION ", &self.compression)?;
        write_parenthesized(f, " OPTIONS ", &self.foreign_options)?;
        write_optional(f, " COLLATE ", self.collation.as_ref())?;
        Spaced(&self.constraints).fmt(f)
    }
}

impl Display for Constraint {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if let Some(name) = &self.name {
            write!(f, "CONSTRAINT {} ", Quoted(name))?;
        }
        match &self.kind {
            ConstraintKind::Null => f.write_str("NULL"),
            ConstraintKind::NotNull => f.write_str("NOT NULL"),
            ConstraintKind::NotNullColumn(column) => write!(f, "NOT NULL {}", Quoted(column)),
            ConstraintKind::Default(value) if matches!(value.kind, ExprKind::Literal(_)) => {
                write!(f, "DEFAULT {value}")
            }
            // Operators such as AND and COLLATE would end the default.
            ConstraintKind::Default(value) => write!(f, "DEFAULT ({value})"),
            ConstraintKind::Identity(identity) => identity.fmt(f),
            ConstraintKind::Generated(value) => write!(f, "GENERATED ALWAYS AS ({value}) STORED"),
            ConstraintKind::Check(condition) => write!(f, "CHECK ({condition})"),
            ConstraintKind::Unique(key) => write_key(f, "UNIQUE", key),
            ConstraintKind::PrimaryKey(key) => write_key(f, "PRIMARY KEY", key),
            ConstraintKind::Exclude(exclusion) => exclusion.fmt(f),
            ConstraintKind::ForeignKey(key) => key.fmt(f),
        }?;
        write_attributes(f, self.attributes)
    }
}

pub(super) fn write_attributes(f: &mut Formatter<'_>, attributes: ConstraintAttributes) -> fmt::Result {
    write_if(f, attributes.deferrable, " DEFERRABLE")?;
    write_if(f, attributes.initially_deferred, " INITIALLY DEFERRED")?;
    write_if(f, attributes.no_inherit, " NO INHERIT")?;
    write_if(f, attributes.not_valid, " NOT VALID")
}

/// Returns the keywords that say when an identity column generates a value.
pub(super) fn generated(always: bool) -> &'static str {
    if always { "GENERATED ALWAYS" } else { "GENERATED BY DEFAULT" }
}

impl Display for Identity {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} AS IDENTITY", generated(self.always))?;
        if self.options.is_empty() {
            return Ok(());
        }
        f.write_str(" (")?;
        separated(f, &self.options, " ", |f, option| option.fmt(f))?;
        f.write_str(")")
    }
}

fn write_key(f: &mut Formatter<'_>, keywords: &str, key: &UniqueKey) -> fmt::Result {
    f.write_str(keywords)?;
    write_name(f, " USING INDEX ", &key.existing_index)?;
    write_if(f, key.nulls_not_distinct, " NULLS NOT DISTINCT")?;
    if key.without_overlaps {
        write!(f, " ({} WITHOUT OVERLAPS)", Names(&key.columns))?;
    } else {
        write_column_names(f, &key.columns)?;
    }
    write_index_parameters(f, &key.index)
}

fn write_index_parameters(f: &mut Formatter<'_>, index: &IndexParameters) -> fmt::Result {
    write_if(f, !index.include.is_empty(), " INCLUDE")?;
    write_column_names(f, &index.include)?;
    write_parenthesized(f, " WITH ", &index.options)?;
    write_name(f, " USING INDEX TABLESPACE ", &index.tablespace)
}

impl Display for Exclusion {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("EXCLUDE")?;
        write_name(f, " USING ", &self.access_method)?;
        f.write_str(" (")?;
        separated(f, &self.elements, ", ", |f, (key, operator)| write!(f, "{key} WITH {}", OperatorName(operator)))?;
        f.write_str(")")?;
        write_index_parameters(f, &self.index)?;
        write_parenthesized(f, " WHERE ", self.filter.as_slice())
    }
}

impl Display for ForeignKey {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if !self.columns.is_empty() {
            write!(f, "FOREIGN KEY ({}) ", Names(&self.columns))?;
        }
        write!(f, "REFERENCES {}", self.table)?;
        write_column_names(f, &self.referenced_columns)?;
        write_if(f, self.match_full, " MATCH FULL")?;
        for (event, action) in [("UPDATE", self.on_update), ("DELETE", self.on_delete)] {
            if action != ReferentialAction::NoAction {
                write!(f, " ON {event} {}", action.keywords())?;
            }
        }
        write_column_names(f, &self.on_delete_columns)
    }
}

impl Display for PartitionBound {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            PartitionBound::List(values) => write!(f, "FOR VALUES IN ({})", Commas(values)),
            PartitionBound::Range { from, to } => write!(f, "FOR VALUES FROM ({}) TO ({})", Commas(from), Commas(to)),
            PartitionBound::Hash { modulus, remainder } => {
                write!(f, "FOR VALUES WITH (MODULUS {modulus}, REMAINDER {remainder})")
            }
            PartitionBound::Default => f.write_str("DEFAULT"),
        }
    }
}

impl Display for RangeBound {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            RangeBound::MinValue => f.write_str("MINVALUE"),
            RangeBound::MaxValue => f.write_str("MAXVALUE"),
            RangeBound::Value(value) => value.fmt(f),
        }
    }
}
