//! Declares a system table with one expression for each column.
//!
//! Invariant: an expression is evaluated only if the statement reads its column, so it may be expensive.

use super::rows::Cell;
use crate::system::lookup::regproc;
use atoll_model::RelationName;
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Array, Datum};

/// Declares a table that has a row for each item. A column is written as `name: type = value`, with the type's name in
/// `pg_type`. Without a value, it is NULL.
macro_rules! declare {
    ($name:ident($cx:pat) for $item:pat in $items:expr => $($column:ident: $ty:ident $(= $value:expr)?,)+) => {
        $crate::catalogs::table::Declaration {
            name: stringify!($name),
            columns: concat!($(stringify!($column), ":", stringify!($ty), " "),+),
            rows: $crate::catalogs::table::RowGenerator::Columns(|$cx, rows| {
                for $item in $items {
                    $(
                        $(if rows.is_read() {
                            rows.set($value);
                        })?
                        rows.advance();
                    )+
                }
            }),
        }
    };
}
pub(super) use declare;

impl Cell for i64 {
    fn datum(self, ty: TypeId) -> Datum {
        match ty {
            TypeId::INT2 => Datum::Int2(self.try_into().unwrap_or(i16::MAX)),
            TypeId::INT4 => Datum::Int4(self.try_into().unwrap_or(i32::MAX)),
            TypeId::OID | TypeId::XID => Datum::Oid(self as u32),
            TypeId::FLOAT4 => Datum::Float4(self as f32),
            TypeId::TEXT => self.to_string().into(),
            _ => Datum::Int8(self),
        }
    }
}

impl Cell for &str {
    fn datum(self, ty: TypeId) -> Datum {
        match ty {
            TypeId::CHAR => Datum::Char(self.bytes().next().unwrap_or(0)),
            TypeId::REGPROC => regproc(self),
            _ => self.into(),
        }
    }
}

/// Implements [`Cell`] for several types.
macro_rules! cells {
    ($($source:ty => |$value:ident, $ty:pat_param| $datum:expr;)+) => {$(
        impl Cell for $source {
            fn datum(self, $ty: TypeId) -> Datum {
                let $value = self;
                $datum
            }
        }
    )+};
}

cells! {
    Datum => |value, _| value;
    f32 => |value, _| Datum::Float4(value);
    char => |value, _| Datum::Char(value as u8);
    i16 => |value, ty| i64::from(value).datum(ty);
    i32 => |value, ty| i64::from(value).datum(ty);
    u32 => |value, ty| i64::from(value).datum(ty);
    usize => |value, ty| (value as i64).datum(ty);
    String => |value, ty| value.as_str().datum(ty);
    &String => |value, ty| value.as_str().datum(ty);
    &RelationName => |value, ty| value.as_str().datum(ty);
    // The information schema has no booleans.
    bool => |value, ty| if ty == TypeId::BOOL { value.into() } else { Datum::from(if value { "YES" } else { "NO" }) };
}

impl<T: Cell> Cell for Option<T> {
    fn datum(self, ty: TypeId) -> Datum {
        self.map_or(Datum::Null, |value| value.datum(ty))
    }
}

impl<T: Cell> Cell for Vec<T> {
    fn datum(self, ty: TypeId) -> Datum {
        let element = ty.element().unwrap_or(ty);
        let elements = self.into_iter().map(|value| value.datum(element)).collect();
        match ty {
            TypeId::INT2VECTOR | TypeId::OIDVECTOR => Array::vector(element, elements).into(),
            _ => Array::from_elements(element, elements).into(),
        }
    }
}

/// Collects an array.
pub(super) fn list<T>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    // `collect` would compile several specializations for each of the hundred callers.
    let mut all = Vec::new();
    for item in items {
        all.push(item);
    }
    all
}

/// Collects an array, which is NULL if it is empty.
pub(super) fn nonempty<T>(items: impl IntoIterator<Item = T>) -> Option<Vec<T>> {
    Some(list(items)).filter(|items| !items.is_empty())
}

/// Returns options as `name=value`, or NULL if there are none.
pub(super) fn assignments(options: &[(String, String)]) -> Option<Vec<String>> {
    nonempty(options.iter().map(|(name, value)| format!("{name}={value}")))
}
