//! Named options and their values.
//!
//! Invariant: a value that was a word is written as a string, which is valid in every list of options.

use crate::syntax::deparse::{Names, OperatorName, Quoted, quote_literal, write_optional};
use crate::syntax::tree::{ForeignOption, ForeignOptionChange, OptionValue, StorageOption, UtilityOption};
use std::fmt::{self, Display, Formatter};

impl Display for StorageOption {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if let Some(namespace) = &self.namespace {
            write!(f, "{}.", Quoted(namespace))?;
        }
        Quoted(&self.name).fmt(f)?;
        write_optional(f, " = ", self.value.as_ref())
    }
}

impl Display for UtilityOption {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        Quoted(&self.name).fmt(f)?;
        write_optional(f, " ", self.value.as_ref())
    }
}

impl Display for OptionValue {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            OptionValue::String(text) => f.write_str(&quote_literal(text)),
            OptionValue::Integer(value) => write!(f, "{value}"),
            OptionValue::Number(digits) => f.write_str(digits),
            OptionValue::Type(ty) => ty.fmt(f),
            OptionValue::Operator(name) => OperatorName(name).fmt(f),
            OptionValue::Star => f.write_str("*"),
            OptionValue::List(names) => write!(f, "({})", Names(names)),
        }
    }
}

impl Display for ForeignOption {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", Quoted(&self.name), quote_literal(&self.value.0))
    }
}

impl Display for ForeignOptionChange {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            ForeignOptionChange::Add(option) => write!(f, "ADD {option}"),
            ForeignOptionChange::Set(option) => write!(f, "SET {option}"),
            ForeignOptionChange::Drop(name) => write!(f, "DROP {}", Quoted(name)),
        }
    }
}
