//! The clauses of the SQL/JSON functions.
//!
//! Invariant: each clause is written with a space before it.

use super::{Commas, Quoted, quote_literal, write_if, write_list, write_optional};
use crate::stack::grow;
use crate::syntax::tree::{
    Argument, ExprKind, JsonBehavior, JsonClauses, JsonColumn, JsonFunction, JsonHandling, JsonVariable, JsonWrapper,
};
use std::fmt::{self, Display, Formatter};

pub(super) fn write_arguments(f: &mut Formatter<'_>, arguments: &[Argument], json: &JsonClauses) -> fmt::Result {
    for (index, argument) in arguments.iter().enumerate() {
        write_if(f, index > 0, if json.has_pairs && index % 2 == 1 { " : " } else { ", " })?;
        match &argument.value.kind {
            ExprKind::ArraySubquery(query) if json.has_query => {
                // A query that begins with a parenthesis would be read as an expression.
                let text = query.to_string();
                if text.starts_with('(') {
                    write!(f, "SELECT * FROM ({text}) AS elements")?
                } else {
                    f.write_str(&text)?
                }
            }
            _ => argument.fmt(f)?,
        }
        write_if(f, json.formatted.binary_search(&index).is_ok(), " FORMAT JSON")?;
    }
    Ok(())
}

impl Display for JsonClauses {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_optional(f, " AS ", self.path_name.as_deref().map(Quoted))?;
        write_list(f, " PASSING ", &self.passing)?;
        write_columns(f, &self.columns)?;
        write_if(f, self.absent_on_null == Some(true), " ABSENT ON NULL")?;
        write_if(f, self.absent_on_null == Some(false), " NULL ON NULL")?;
        write_if(f, self.unique_keys, " WITH UNIQUE KEYS")?;
        write_optional(f, " RETURNING ", self.returning.as_ref())?;
        self.handling.fmt(f)
    }
}

impl Display for JsonVariable {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.value.fmt(f)?;
        write_if(f, self.is_formatted, " FORMAT JSON")?;
        write!(f, " AS {}", Quoted(&self.name))
    }
}

impl Display for JsonHandling {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self.wrapper {
            Some(JsonWrapper::Without) => " WITHOUT WRAPPER",
            Some(JsonWrapper::Conditional) => " WITH CONDITIONAL WRAPPER",
            Some(JsonWrapper::Unconditional) => " WITH UNCONDITIONAL WRAPPER",
            None => "",
        })?;
        write_if(f, self.omits_quotes == Some(true), " OMIT QUOTES")?;
        write_if(f, self.omits_quotes == Some(false), " KEEP QUOTES")?;
        self.on_empty.iter().try_for_each(|behavior| write!(f, " {behavior} ON EMPTY"))?;
        self.on_error.iter().try_for_each(|behavior| write!(f, " {behavior} ON ERROR"))
    }
}

impl Display for JsonBehavior {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Error => "ERROR",
            Self::Null => "NULL",
            Self::True => "TRUE",
            Self::False => "FALSE",
            Self::Unknown => "UNKNOWN",
            Self::EmptyArray => "EMPTY ARRAY",
            Self::EmptyObject => "EMPTY OBJECT",
            Self::Default(value) => return write!(f, "DEFAULT {value}"),
        })
    }
}

fn write_columns(f: &mut Formatter<'_>, columns: &[JsonColumn]) -> fmt::Result {
    if columns.is_empty() { Ok(()) } else { grow(|| write!(f, " COLUMNS ({})", Commas(columns))) }
}

impl Display for JsonColumn {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ordinality(name) => write!(f, "{} FOR ORDINALITY", Quoted(name)),
            Self::Typed { name, ty, function, path, handling } => {
                write!(f, "{} {ty}", Quoted(name))?;
                write_if(f, *function == JsonFunction::Exists, " EXISTS")?;
                write_if(f, *function == JsonFunction::Query, " FORMAT JSON")?;
                write_optional(f, " PATH ", path.as_deref().map(quote_literal))?;
                handling.fmt(f)
            }
            Self::Nested { path, name, columns } => {
                write!(f, "NESTED PATH {}", quote_literal(path))?;
                write_optional(f, " AS ", name.as_deref().map(Quoted))?;
                write_columns(f, columns)
            }
        }
    }
}
