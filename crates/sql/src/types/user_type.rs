//! The definitions of enum types, domains, composite types and range types.
//!
//! Invariant: a definition is complete, so values can be read and printed without the catalog.

use super::{RowType, Settings, Type};
use crate::syntax::quote_identifier;
use crate::syntax::tree::{Expr, Name};
use atoll_model::{Error, ErrorKind, Result};
use std::fmt;
use std::sync::Arc;

/// A type that is not built in.
#[derive(PartialEq, Debug)]
pub struct UserType {
    /// The object ID.
    pub oid: u32,
    /// The schema.
    pub schema: Name,
    /// The name within the schema.
    pub name: Name,
    /// The values.
    pub kind: UserKind,
}

impl Eq for UserType {}

/// What the values of a [`UserType`] are.
#[derive(PartialEq, Debug)]
pub enum UserKind {
    /// One of these values, which are in ascending order.
    Enum(Vec<EnumValue>),
    /// The values of another type that satisfy constraints.
    Domain(Box<Domain>),
    /// Rows with these fields.
    Composite(Arc<RowType>),
    /// Ranges.
    Range {
        /// The type of the bounds.
        subtype: Type,
        /// The name of the multirange type.
        multirange: Name,
    },
    /// Sets of values of this range type.
    Multirange(Type),
    /// Arrays with elements of this type.
    Array(Type),
}

/// A domain, including the constraints of the domains that it is based on.
#[derive(PartialEq, Debug)]
pub struct Domain {
    /// The underlying type, which is not a domain.
    pub base: Type,
    /// True if the domain rejects NULL.
    pub not_null: bool,
    /// The CHECK constraints by name, in the order in which they are tested.
    pub checks: Vec<(Name, Expr)>,
    /// The default for columns that have none.
    pub default: Option<Expr>,
}

impl UserType {
    /// Returns a type in the same schema.
    pub(super) fn derive(&self, oid: u32, name: &str, kind: UserKind) -> Type {
        Type::defined(UserType { oid, schema: self.schema.clone(), name: name.into(), kind })
    }

    /// Returns the name in SQL, optionally with its schema.
    pub fn sql_name(&self, qualified: bool) -> String {
        match &self.kind {
            UserKind::Array(Type { user: Some(element), .. }) => element.sql_name(qualified) + "[]",
            _ if qualified => format!("{}.{}", quote_identifier(&self.schema), quote_identifier(&self.name)),
            _ => quote_identifier(&self.name).to_string(),
        }
    }
}

/// Writes the name as it appears with the default search path.
impl fmt::Display for UserType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.sql_name(self.schema != "public" && !self.schema.starts_with("pg_")))
    }
}

impl Domain {
    /// Returns the error for a value of the domain `ty` that violates the check with this index, or else NOT NULL.
    pub(crate) fn violation(ty: &Type, check: Option<usize>) -> Error {
        let error = match check.and_then(|index| ty.domain()?.checks.get(index)) {
            Some((name, _)) => {
                let message = format!("value for domain {ty} violates check constraint \"{name}\"");
                Error::new(ErrorKind::CheckViolation, message).constraint(name.as_str())
            }
            None => Error::new(ErrorKind::NotNullViolation, format!("domain {ty} does not allow null values")),
        };
        let Some(domain) = &ty.user else { return error };
        error.schema(domain.schema.as_str()).data_type(domain.name.as_str())
    }
}

/// A value of an enum type.
#[derive(Clone, PartialEq, Debug)]
pub struct EnumValue(Arc<Label>);

#[derive(PartialEq, Debug)]
struct Label {
    rank: Vec<i32>,
    current: Name,
    stored: Name,
}

impl EnumValue {
    /// Creates a value. Tables spell it as `stored`, which does not change when the label is renamed.
    pub fn new(rank: &[i32], label: &str, stored: &str) -> Self {
        EnumValue(Arc::new(Label { rank: rank.to_vec(), current: label.into(), stored: stored.into() }))
    }

    /// Returns the numbers by which the value is sorted.
    pub fn rank(&self) -> &[i32] {
        &self.0.rank
    }

    pub(super) fn append_key(&self, out: &mut Vec<u8>) {
        for number in self.rank() {
            out.push(1);
            out.extend((number ^ i32::MIN).to_be_bytes());
        }
        out.push(0);
    }

    /// Returns the label.
    pub fn label(&self) -> &str {
        &self.0.current
    }

    pub(super) fn stored_label(&self) -> &str {
        &self.0.stored
    }

    pub(super) fn text(&self, settings: &Settings) -> &str {
        if settings.stored_form { &self.0.stored } else { &self.0.current }
    }

    pub(super) fn parse(text: &str, ty: &Type, settings: &Settings) -> Result<EnumValue> {
        ty.enum_values().iter().find(|value| value.text(settings) == text).cloned().ok_or_else(|| {
            let message = format!("invalid input value for enum {}: \"{text}\"", ty.base());
            if settings.stored_form {
                // A statement that waits for a lock can read a row that is newer than its catalog.
                let cause = "could not serialize access due to concurrent change of an enum type";
                return Error::new(ErrorKind::SerializationFailure, cause).detail(message);
            }
            Error::new(ErrorKind::InvalidText, message)
        })
    }
}
