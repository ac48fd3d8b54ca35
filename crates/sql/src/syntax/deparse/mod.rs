//! Converts syntax trees back to SQL, through [`Display`].
//!
//! Invariant: parsing the output returns an equal tree. Each node is visited once, and parentheses appear only where
//! the grammar needs them.

mod call;
mod dml;
mod expr;
mod from;
mod json;
mod layout;
mod query;
mod special;
mod statement;
mod types;

pub use atoll_model::quote::portable_string as quote_literal;
pub use layout::{format_domain_check, format_expression, format_query};

use super::tree::{Identifier, Name, QualifiedName};
use super::{Keyword, KeywordCategory};
use atoll_model::quote;
use std::borrow::Cow;
use std::fmt::{self, Display, Formatter};

/// Quotes `name` if it would not be read back as the same identifier, as `quote_ident` does.
pub fn quote_identifier(name: &str) -> Cow<'_, str> {
    let is_plain = name.starts_with(|first: char| first.is_ascii_lowercase() || first == '_')
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
        && Keyword::lookup(name).is_none_or(|keyword| keyword.category() == KeywordCategory::Unreserved);
    if is_plain { Cow::Borrowed(name) } else { Cow::Owned(quote::identifier(name)) }
}

/// Displays a name, in quotes if necessary.
struct Quoted<'a>(&'a str);

impl Display for Quoted<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.0 {
            // NULLS is unreserved, but it is not a name if the next name is FIRST or LAST.
            "nulls" => f.write_str("\"nulls\""),
            // Nodes of earlier releases read TOP after SELECT as a keyword.
            "top" => f.write_str("\"top\""),
            name => f.write_str(&quote_identifier(name)),
        }
    }
}

/// Displays items with commas between them.
struct Commas<'a, T>(&'a [T]);

impl<T: Display> Display for Commas<'_, T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        separated(f, self.0, ", ", |f, item| item.fmt(f))
    }
}

/// Displays names with commas between them, each in quotes if necessary.
struct Names<'a>(&'a [Name]);

impl Display for Names<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        separated(f, self.0, ", ", |f, name| Quoted(name).fmt(f))
    }
}

/// Writes each item with `write`, and `separator` between them.
fn separated<T>(
    f: &mut Formatter<'_>,
    items: &[T],
    separator: &str,
    mut write: impl FnMut(&mut Formatter<'_>, &T) -> fmt::Result,
) -> fmt::Result {
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            f.write_str(separator)?;
        }
        write(f, item)?;
    }
    Ok(())
}

/// Writes `text` if `condition` is true.
fn write_if(f: &mut Formatter<'_>, condition: bool, text: &str) -> fmt::Result {
    if condition { f.write_str(text) } else { Ok(()) }
}

/// Writes `prefix` and the value, if there is one.
fn write_optional(f: &mut Formatter<'_>, prefix: &str, value: Option<impl Display>) -> fmt::Result {
    value.map_or(Ok(()), |value| write!(f, "{prefix}{value}"))
}

/// Writes `prefix` and the items with commas between them, if there are any.
fn write_list<T: Display>(f: &mut Formatter<'_>, prefix: &str, items: &[T]) -> fmt::Result {
    if items.is_empty() { Ok(()) } else { write!(f, "{prefix}{}", Commas(items)) }
}

/// Writes ` (name, …)`, if there are any names.
fn write_column_names(f: &mut Formatter<'_>, names: &[Name]) -> fmt::Result {
    if names.is_empty() { Ok(()) } else { write!(f, " ({})", Names(names)) }
}

/// Writes each name with a dot after it.
fn write_qualifiers(f: &mut Formatter<'_>, qualifiers: &[Name]) -> fmt::Result {
    qualifiers.iter().try_for_each(|qualifier| write!(f, "{}.", Quoted(qualifier)))
}

impl Display for Identifier {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        Quoted(&self.name).fmt(f)
    }
}

impl Display for QualifiedName {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_qualifiers(f, &self.qualifiers)?;
        Quoted(&self.name).fmt(f)
    }
}

/// Displays the name of an operator: the bare symbol, or `OPERATOR(schema.symbol)`.
struct OperatorName<'a>(&'a QualifiedName);

impl Display for OperatorName<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if self.0.qualifiers.is_empty() {
            return f.write_str(&self.0.name);
        }
        f.write_str("OPERATOR(")?;
        write_qualifiers(f, &self.0.qualifiers)?;
        write!(f, "{})", self.0.name)
    }
}
