//! The lengths and precisions with which the SQL standard describes a type.
//!
//! Invariant: only a built-in type that is not an array has any.

use atoll_model::{MAX_SECOND_DIGITS, TypeRef};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::Type;

/// A type with its modifier, which can be any number.
pub(crate) struct Measures {
    /// The type, if it is built in and not an array.
    pub scalar: Option<TypeId>,
    modifier: i32,
}

impl Measures {
    pub fn of(ty: TypeRef) -> Self {
        Measures { scalar: TypeId::from_oid(ty.oid).filter(|_| !ty.array), modifier: ty.modifier }
    }

    /// Returns the modifier without the length of a value's header, which it includes for strings and `numeric`.
    fn packed(&self) -> Option<i32> {
        self.modifier.checked_sub(4).filter(|packed| *packed >= 0)
    }

    pub fn length(&self) -> Option<i32> {
        match self.scalar? {
            TypeId::VARCHAR | TypeId::BPCHAR => self.packed(),
            TypeId::BIT | TypeId::VARBIT => Some(self.modifier).filter(|length| *length >= 0),
            _ => None,
        }
    }

    pub fn octets(&self) -> Option<i32> {
        let is_string = matches!(self.scalar?, TypeId::TEXT | TypeId::VARCHAR | TypeId::BPCHAR);
        is_string.then(|| self.length().map_or(1 << 30, |length| length.saturating_mul(4)))
    }

    pub fn precision(&self) -> Option<i32> {
        match self.scalar? {
            id @ (TypeId::INT2 | TypeId::INT4 | TypeId::INT8) => Some(8 * i32::from(id.info().length)),
            TypeId::FLOAT4 => Some(24),
            TypeId::FLOAT8 => Some(53),
            TypeId::NUMERIC => Some(self.packed()? >> 16),
            _ => None,
        }
    }

    pub fn radix(&self) -> Option<i32> {
        if self.scalar? == TypeId::NUMERIC { Some(10) } else { self.precision().map(|_| 2) }
    }

    pub fn scale(&self) -> Option<i32> {
        match self.scalar? {
            TypeId::INT2 | TypeId::INT4 | TypeId::INT8 => Some(0),
            // The scale is signed and has eleven bits.
            TypeId::NUMERIC => Some(((self.packed()? & 0x7ff) ^ 0x400) - 0x400),
            _ => None,
        }
    }

    pub fn second_digits(&self) -> Option<i32> {
        match self.scalar? {
            TypeId::DATE => Some(0),
            TypeId::TIME | TypeId::TIMETZ | TypeId::TIMESTAMP | TypeId::TIMESTAMPTZ | TypeId::INTERVAL => {
                Some((self.modifier & 0xffff).min(MAX_SECOND_DIGITS.into()))
            }
            _ => None,
        }
    }

    pub fn interval_fields(&self) -> Option<String> {
        let text = Type::with_modifier(self.scalar?, self.modifier).to_string();
        text.strip_prefix("interval ").map(str::to_uppercase)
    }
}
