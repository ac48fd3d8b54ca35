//! The items of FROM.
//!
//! Invariant: a join is in parentheses only if it has an alias or is the right operand of another join.

use super::{Commas, Names, Quoted, separated, write_column_names, write_if, write_optional};
use crate::stack::grow;
use crate::syntax::tree::{
    Alias, ColumnType, Expr, ExprKind, FromFunctions, FromItem, Join, JoinCondition, JoinKind, TableReference,
    TableSample,
};
use std::fmt::{self, Display, Formatter};

impl Display for FromItem {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            FromItem::Table { table, alias, sample } => {
                table.fmt(f)?;
                write_optional(f, " AS ", alias.as_ref())?;
                write_optional(f, " TABLESAMPLE ", sample.as_ref())
            }
            FromItem::Subquery { query, alias, lateral } => {
                write_if(f, *lateral, "LATERAL ")?;
                write!(f, "({query})")?;
                write_optional(f, " AS ", alias.as_ref())
            }
            FromItem::Functions(functions) => functions.fmt(f),
            FromItem::Join(join) => {
                write_if(f, join.alias.is_some(), "(")?;
                grow(|| write_join(f, join))?;
                write_optional(f, ") AS ", join.alias.as_ref())
            }
        }
    }
}

fn write_join(f: &mut Formatter<'_>, join: &Join) -> fmt::Result {
    let prefix = match join.condition {
        JoinCondition::Cross => "CROSS ",
        JoinCondition::Natural => "NATURAL ",
        JoinCondition::On(_) | JoinCondition::Using { .. } => "",
    };
    let kind = match join.kind {
        JoinKind::Inner => "",
        JoinKind::Left => "LEFT ",
        JoinKind::Right => "RIGHT ",
        JoinKind::Full => "FULL ",
    };
    write!(f, "{} {prefix}{kind}JOIN ", join.left)?;
    match &join.right {
        FromItem::Join(right) if right.alias.is_none() => write!(f, "({})", join.right)?,
        right => right.fmt(f)?,
    }
    match &join.condition {
        JoinCondition::Cross | JoinCondition::Natural => Ok(()),
        JoinCondition::On(condition) => write!(f, " ON {condition}"),
        JoinCondition::Using { columns, alias } => {
            write!(f, " USING ({})", Names(columns))?;
            write_optional(f, " AS ", alias.as_deref().map(Quoted))
        }
    }
}

impl Display for TableReference {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_if(f, self.only, "ONLY ")?;
        self.name.fmt(f)
    }
}

impl Display for Alias {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        Quoted(&self.name).fmt(f)?;
        write_column_names(f, &self.columns)
    }
}

impl Display for TableSample {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.method, Commas(&self.arguments))?;
        self.repeatable.iter().try_for_each(|seed| write!(f, " REPEATABLE ({seed})"))
    }
}

impl Display for FromFunctions {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_if(f, self.lateral, "LATERAL ")?;
        write_if(f, self.rows_from, "ROWS FROM (")?;
        separated(f, &self.calls, ", ", |f, (call, columns)| {
            write_function(f, call)?;
            write_column_types(f, " AS ", columns)
        })?;
        write_if(f, self.rows_from, ")")?;
        write_if(f, self.ordinality, " WITH ORDINALITY")?;
        write_optional(f, " AS ", self.alias.as_ref())?;
        write_column_types(f, if self.alias.is_some() { " " } else { " AS " }, &self.column_types)
    }
}

/// Writes an expression where only the syntax of a function is valid.
fn write_function(f: &mut Formatter<'_>, function: &Expr) -> fmt::Result {
    match &function.kind {
        ExprKind::Cast { operand, target } => write!(f, "CAST({operand} AS {target})"),
        _ => function.fmt(f),
    }
}

fn write_column_types(f: &mut Formatter<'_>, prefix: &str, columns: &[ColumnType]) -> fmt::Result {
    if columns.is_empty() { Ok(()) } else { write!(f, "{prefix}({})", Commas(columns)) }
}

impl Display for ColumnType {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.name, self.ty)?;
        write_optional(f, " COLLATE ", self.collation.as_ref())
    }
}
