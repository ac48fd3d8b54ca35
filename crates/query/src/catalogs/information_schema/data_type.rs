//! The columns with which the information schema describes a type.

use crate::catalogs::table::Context;
use crate::system::reader::type_ref;
use atoll_model::{MAX_SECOND_DIGITS, RelationName, TypeRef};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::Type;

/// A type in the terms of the SQL standard.
pub(super) struct DataType<'a> {
    cx: Context<'a>,
    ty: TypeRef,
    /// The type, if it is built in and not an array.
    scalar: Option<TypeId>,
}

impl<'a> DataType<'a> {
    pub fn new(cx: &Context<'a>, ty: TypeRef) -> Self {
        DataType { cx: *cx, ty, scalar: TypeId::from_oid(ty.oid).filter(|_| !ty.array) }
    }

    /// Describes a column's type, or the base type of its domain.
    pub fn of_column(cx: &Context<'a>, ty: &Type) -> Self {
        DataType::new(cx, TypeRef { modifier: ty.modifier, ..type_ref(ty.base().oid()) })
    }

    fn defined(&self) -> Option<RelationName> {
        self.cx.reader.defined_type(self.ty)
    }

    pub fn name(&self) -> &'static str {
        match self.scalar {
            _ if self.ty.array => "ARRAY",
            Some(id) if self.defined().is_none() => id.info().sql_name,
            _ => "USER-DEFINED",
        }
    }

    pub fn udt_schema(&self) -> &'a str {
        self.defined().map_or("pg_catalog", |name| self.cx.schema(&name))
    }

    pub fn udt_name(&self) -> Option<String> {
        let built_in = || TypeId::from_oid(self.ty.oid).map(|id| id.info().name.to_owned());
        let name = self.defined().map(|name| name.to_string()).or_else(built_in)?;
        Some(if self.ty.array { format!("_{name}") } else { name })
    }

    /// Returns the modifier without the length of a value's header, which it includes for strings and `numeric`.
    fn packed(&self) -> Option<i32> {
        Some(self.ty.modifier - 4).filter(|packed| *packed >= 0)
    }

    pub fn length(&self) -> Option<i32> {
        match self.scalar? {
            TypeId::VARCHAR | TypeId::BPCHAR => self.packed(),
            TypeId::BIT | TypeId::VARBIT => Some(self.ty.modifier).filter(|length| *length >= 0),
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
                Some((self.ty.modifier & 0xffff).min(MAX_SECOND_DIGITS.into()))
            }
            _ => None,
        }
    }

    pub fn interval_fields(&self) -> Option<String> {
        let text = Type::with_modifier(self.scalar?, self.ty.modifier).to_string();
        text.strip_prefix("interval ").map(str::to_uppercase)
    }
}
