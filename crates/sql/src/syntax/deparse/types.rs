//! Type names.
//!
//! Invariant: a type has the SQL standard's spelling only if that spelling is parsed into the same name and modifiers.

use super::{Commas, write_if};
use crate::syntax::Keyword;
use crate::syntax::parser::types::{ALL_INTERVAL_FIELDS, INTERVAL_FIELDS, interval_mask, interval_range_ends};
use crate::syntax::tree::{ExprKind, Literal, TypeName};
use std::fmt::{self, Display, Formatter};

impl Display for TypeName {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_if(f, self.set_of, "SETOF ")?;
        match standard_spelling(self) {
            Some(spelling) => f.write_str(&spelling)?,
            None => write_generic_type(f, self)?,
        }
        self.array_bounds.iter().try_for_each(|bound| match bound {
            Some(size) => write!(f, "[{size}]"),
            None => f.write_str("[]"),
        })
    }
}

/// Writes the type's name and modifiers without any keywords.
pub(super) fn write_generic_type(f: &mut Formatter<'_>, ty: &TypeName) -> fmt::Result {
    if ty.modifiers.is_empty() { ty.name.fmt(f) } else { write!(f, "{}({})", ty.name, Commas(&ty.modifiers)) }
}

fn standard_spelling(ty: &TypeName) -> Option<String> {
    if !matches!(ty.name.qualifiers.as_slice(), [schema] if schema.as_str() == "pg_catalog") {
        return None;
    }
    let numbers = ty.modifiers.iter().map(|modifier| match modifier.kind {
        ExprKind::Literal(Literal::Integer(value)) if value >= 0 => Some(value),
        _ => None,
    });
    let numbers: Vec<i32> = numbers.collect::<Option<_>>()?;
    let (name, suffix) = match (ty.name.name.as_str(), numbers.len()) {
        ("bool", 0) => ("boolean", ""),
        ("int2", 0) => ("smallint", ""),
        ("int4", 0) => ("integer", ""),
        ("int8", 0) => ("bigint", ""),
        ("float4", 0) => ("real", ""),
        ("float8", 0) => ("double precision", ""),
        ("numeric", _) => ("numeric", ""),
        ("bit", 1..) => ("bit", ""),
        ("varbit", _) => ("bit varying", ""),
        ("bpchar", 1) => ("character", ""),
        ("varchar", 0 | 1) => ("character varying", ""),
        ("time", 0 | 1) => ("time", " without time zone"),
        ("timetz", 0 | 1) => ("time", " with time zone"),
        ("timestamp", 0 | 1) => ("timestamp", " without time zone"),
        ("timestamptz", 0 | 1) => ("timestamp", " with time zone"),
        ("interval", _) => return interval_spelling(&numbers),
        _ => return None,
    };
    Some(if numbers.is_empty() { format!("{name}{suffix}") } else { format!("{name}({}){suffix}", Commas(&numbers)) })
}

fn interval_spelling(modifiers: &[i32]) -> Option<String> {
    let (mask, precision) = match *modifiers {
        [] => return Some("interval".to_owned()),
        [ALL_INTERVAL_FIELDS, precision] => return Some(format!("interval({precision})")),
        [mask] => (mask, String::new()),
        [mask, precision] => (mask, format!("({precision})")),
        _ => return None,
    };
    let first = INTERVAL_FIELDS.iter().position(|(_, bit)| mask & bit != 0)?;
    let last = (first..interval_range_ends(first).end).find(|last| interval_mask(first, *last) == mask)?;
    let from = INTERVAL_FIELDS[first].0;
    let to = INTERVAL_FIELDS[last].0;
    if !precision.is_empty() && to != Keyword::Second {
        None
    } else if from == to {
        Some(format!("interval {}{precision}", to.as_str()))
    } else {
        Some(format!("interval {} to {}{precision}", from.as_str(), to.as_str()))
    }
}
