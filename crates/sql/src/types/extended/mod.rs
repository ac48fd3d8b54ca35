//! The less common types: those of full-text search and of extensions, `money`, geometry, `pg_lsn`,
//! `pg_snapshot` and MAC addresses.
//!
//! Invariant: the text of a value is canonical and reads back as the same value, so a column can store that text.

mod cube;
pub(crate) mod geometry;
mod hstore;
mod input;
pub(crate) mod language;
mod lsn;
pub(crate) mod ltree;
mod mac_address;
mod money;
mod point;
mod scanner;
mod snapshot;
mod sparse_vector;
#[cfg(test)]
mod tests;
mod tid;
pub(crate) mod tsquery;
pub(crate) mod tsvector;
mod vector;

pub use cube::Cube;
pub use geometry::Geometry;
pub use hstore::Hstore;
pub use language::{Language, UNACCENT};
pub use lsn::Lsn;
pub use ltree::{Lquery, Ltree, Ltxtquery};
pub use mac_address::MacAddress;
pub use money::Money;
pub use point::Point;
pub use snapshot::Snapshot;
pub use sparse_vector::SparseVector;
pub use tid::Tid;
pub use tsquery::TsQuery;
pub use tsvector::TsVector;
pub use vector::Vector;
pub(crate) use vector::vector_modifier;

use super::bytes_key::append_bytes_key;
use super::{Datum, FromDatum};
use crate::catalog::TypeId;
use atoll_model::binary::read_exactly;
use atoll_model::text::check_text;
use atoll_model::{Error, Result};
use input::invalid_binary;
pub(crate) use input::lowercase;
use std::cmp::Ordering;
use std::sync::Arc;

/// The first byte of the binary format of the `ltree` types, which their text follows.
const LTREE_FORMAT: u8 = 1;

/// A value of one of the less common types.
#[derive(Clone, Debug)]
pub enum Extended {
    /// `citext`
    Citext(Arc<str>),
    /// `hstore`
    Hstore(Arc<Hstore>),
    /// `ltree`
    Ltree(Arc<Ltree>),
    /// `lquery`
    Lquery(Arc<Lquery>),
    /// `ltxtquery`
    Ltxtquery(Arc<Ltxtquery>),
    /// `tsvector`
    TsVector(Arc<TsVector>),
    /// `tsquery`
    TsQuery(Arc<TsQuery>),
    /// `macaddr` and `macaddr8`
    MacAddress(Arc<MacAddress>),
    /// `money`
    Money(Arc<Money>),
    /// `point`
    Point(Arc<Point>),
    /// `tid`
    Tid(Arc<Tid>),
    /// `pg_lsn`
    Lsn(Arc<Lsn>),
    /// `pg_snapshot` and `txid_snapshot`
    Snapshot(Arc<Snapshot>),
    /// `vector` and `halfvec`
    Vector(Arc<Vector>),
    /// `sparsevec`
    SparseVector(Arc<SparseVector>),
    /// `lseg`, `line`, `box`, `path`, `polygon` and `circle`
    Geometry(Arc<Geometry>),
    /// `cube`
    Cube(Arc<Cube>),
}

/// Implements the conversions from and to [`Datum`] for each type that has the name of its variant.
macro_rules! conversions {
    ($($name:ident),*) => {$(
        impl From<$name> for Datum {
            fn from(value: $name) -> Self {
                Datum::Extended(Extended::$name(Arc::new(value)))
            }
        }

        impl<'a> FromDatum<'a> for &'a $name {
            fn from_datum(datum: &'a Datum) -> Option<Self> {
                if let Datum::Extended(Extended::$name(value)) = datum { Some(&**value) } else { None }
            }
        }
    )*};
}

conversions!(Hstore, Tid, Ltree, Lquery, Ltxtquery, TsVector, TsQuery, MacAddress, Money, Point, Lsn, Geometry);
conversions!(Vector, SparseVector, Snapshot, Cube);

impl Extended {
    /// Returns true if this module reads the values of the type. These include `regconfig` and `regdictionary`.
    pub fn reads(ty: TypeId) -> bool {
        matches!(ty, TypeId::CITEXT | TypeId::HSTORE | TypeId::LTREE | TypeId::LQUERY | TypeId::LTXTQUERY)
            || matches!(ty, TypeId::TSVECTOR | TypeId::TSQUERY | TypeId::REGCONFIG | TypeId::REGDICTIONARY)
            || matches!(ty, TypeId::MACADDR | TypeId::MACADDR8 | TypeId::MONEY | TypeId::POINT | TypeId::TID)
            || matches!(ty, TypeId::PG_LSN | TypeId::VECTOR | TypeId::HALFVEC | TypeId::SPARSEVEC)
            || matches!(ty, TypeId::PG_SNAPSHOT | TypeId::TXID_SNAPSHOT | TypeId::CUBE)
            || Geometry::reads(ty)
    }

    pub(crate) fn parse(text: &str, ty: TypeId) -> Result<Datum> {
        let text = check_text(text)?;
        Ok(match ty {
            TypeId::CITEXT => Datum::Extended(Extended::Citext(text.into())),
            TypeId::HSTORE => Hstore::parse(text)?.into(),
            TypeId::LTREE => Ltree::parse(text)?.into(),
            TypeId::LQUERY => Lquery::parse(text)?.into(),
            TypeId::LTXTQUERY => Ltxtquery::parse(text)?.into(),
            TypeId::TSVECTOR => TsVector::parse(text)?.into(),
            TypeId::TSQUERY => TsQuery::parse(text)?.into(),
            TypeId::MACADDR | TypeId::MACADDR8 => MacAddress::parse(text, ty)?.into(),
            TypeId::MONEY => Money::parse(text)?.into(),
            TypeId::POINT => Point::parse(text)?.into(),
            _ if Geometry::reads(ty) => Geometry::parse(text, ty)?.into(),
            TypeId::TID => Tid::parse(text)?.into(),
            TypeId::PG_LSN => Lsn::parse(text)?.into(),
            TypeId::PG_SNAPSHOT | TypeId::TXID_SNAPSHOT => Snapshot::parse(text, ty)?.into(),
            TypeId::VECTOR | TypeId::HALFVEC => Vector::parse(text, ty)?.into(),
            TypeId::SPARSEVEC => SparseVector::parse(text)?.into(),
            TypeId::CUBE => Cube::parse(text)?.into(),
            TypeId::REGCONFIG => Language::of_configuration(text)?.configuration(),
            TypeId::REGDICTIONARY => language::parse_dictionary(text)?,
            _ => return Err(Error::internal(format!("type {ty} has another input function"))),
        })
    }

    pub(super) fn decode(bytes: &[u8], ty: TypeId) -> Result<Datum> {
        match (ty, bytes) {
            (TypeId::MACADDR | TypeId::MACADDR8, _) => {
                Ok(MacAddress::new(bytes, ty).ok_or_else(invalid_binary)?.into())
            }
            (TypeId::MONEY, _) => Ok(Money(i64::from_be_bytes(read_exactly(bytes)?)).into()),
            (TypeId::PG_LSN, _) => Ok(Lsn(u64::from_be_bytes(read_exactly(bytes)?)).into()),
            (TypeId::VECTOR | TypeId::HALFVEC, _) => Vector::decode(bytes, ty).map(Datum::from),
            (TypeId::PG_SNAPSHOT | TypeId::TXID_SNAPSHOT, _) => Snapshot::decode(bytes, ty).map(Datum::from),
            (TypeId::SPARSEVEC, _) => SparseVector::decode(bytes).map(Datum::from),
            (TypeId::CUBE, _) => Cube::decode(bytes).map(Datum::from),
            (TypeId::TID, _) => Tid::decode(bytes).map(Datum::from),
            (TypeId::POINT, _) => Point::decode(bytes).map(Datum::from),
            _ if Geometry::reads(ty) => Geometry::decode(bytes, ty).map(Datum::from),
            (TypeId::HSTORE, _) => Hstore::decode(bytes).map(Datum::from),
            (TypeId::TSVECTOR, _) => TsVector::decode(bytes).map(Datum::from),
            (TypeId::TSQUERY, _) => TsQuery::decode(bytes).map(Datum::from),
            (TypeId::REGCONFIG | TypeId::REGDICTIONARY, &[a, b, c, d]) => {
                Extended::parse(&u32::from_be_bytes([a, b, c, d]).to_string(), ty)
            }
            (TypeId::CITEXT, text)
            | (TypeId::LTREE | TypeId::LQUERY | TypeId::LTXTQUERY, [LTREE_FORMAT, text @ ..]) => {
                Extended::parse(Datum::validate_utf8(text)?, ty)
            }
            _ => Err(invalid_binary()),
        }
    }

    pub(super) fn write(&self, out: &mut String) {
        match self {
            Extended::Citext(text) => out.push_str(text),
            Extended::Hstore(value) => value.write(out),
            Extended::Ltree(value) => out.push_str(value.as_str()),
            Extended::Lquery(value) => value.write(out),
            Extended::Ltxtquery(value) => value.write(out),
            Extended::TsVector(value) => value.write(out),
            Extended::TsQuery(value) => value.write(out),
            Extended::MacAddress(value) => value.write(out),
            Extended::Money(value) => value.write(out),
            Extended::Point(value) => value.write(out),
            Extended::Geometry(value) => value.write(out),
            Extended::Tid(value) => value.write(out),
            Extended::Cube(value) => value.write(out),
            Extended::Lsn(value) => value.write(out),
            Extended::Snapshot(value) => value.write(out),
            Extended::Vector(value) => value.write(out),
            Extended::SparseVector(value) => value.write(out),
        }
    }

    fn text(&self) -> String {
        let mut text = String::new();
        self.write(&mut text);
        text
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Extended::Citext(text) => out.extend(text.as_bytes()),
            Extended::Hstore(value) => value.encode(out),
            Extended::Geometry(value) => value.encode(out),
            Extended::Tid(value) => value.encode(out),
            Extended::Cube(value) => value.encode(out),
            Extended::Snapshot(value) => value.encode(out),
            Extended::Vector(value) => value.encode(out),
            Extended::SparseVector(value) => value.encode(out),
            Extended::TsVector(value) => value.encode(out),
            Extended::TsQuery(value) => value.encode(out),
            Extended::MacAddress(value) => out.extend(&value.0),
            Extended::Money(value) => out.extend(value.0.to_be_bytes()),
            Extended::Lsn(value) => out.extend(value.0.to_be_bytes()),
            Extended::Point(value) => out.extend(value.0.into_iter().flat_map(f64::to_be_bytes)),
            Extended::Ltree(_) | Extended::Lquery(_) | Extended::Ltxtquery(_) => {
                out.push(LTREE_FORMAT);
                out.extend(self.text().as_bytes());
            }
        }
    }

    /// Returns the approximate number of bytes that the value occupies.
    pub(super) fn size(&self) -> usize {
        match self {
            Extended::Citext(text) => text.len(),
            Extended::Hstore(value) => value.size(),
            Extended::Geometry(value) => value.size(),
            Extended::Tid(value) => value.size(),
            Extended::Cube(value) => value.size(),
            Extended::Snapshot(value) => size_of::<Snapshot>() + size_of_val(value.running()),
            Extended::Vector(value) => size_of_val(value.elements()),
            Extended::SparseVector(value) => 2 * size_of_val(value.values()),
            Extended::MacAddress(_) | Extended::Money(_) | Extended::Point(_) | Extended::Lsn(_) => size_of::<Point>(),
            Extended::TsVector(value) => value.size() + size_of_val(value.lexemes()),
            Extended::TsQuery(value) => value.size() + value.nodes().count() * size_of::<TsQuery>(),
            Extended::Ltree(_) | Extended::Lquery(_) | Extended::Ltxtquery(_) => self.text().len(),
        }
    }

    pub(super) fn compare(&self, other: &Extended) -> Ordering {
        match (self, other) {
            (Extended::Money(a), Extended::Money(b)) => a.0.cmp(&b.0),
            (Extended::Citext(a), Extended::Citext(b)) => lowercase(a).cmp(lowercase(b)),
            (Extended::Ltree(a), Extended::Ltree(b)) => a.as_str().cmp(b.as_str()),
            _ => {
                let mut left = Vec::new();
                let mut right = Vec::new();
                self.append_key(&mut left);
                other.append_key(&mut right);
                left.cmp(&right)
            }
        }
    }

    /// Appends the comparison key. It starts with what PostgreSQL compares first, and the text decides ties.
    pub(super) fn append_key(&self, out: &mut Vec<u8>) {
        let counts = |counts: [usize; 2]| counts.into_iter().flat_map(|count| (count as u64).to_be_bytes());
        match self {
            Extended::Citext(text) => return append_bytes_key(lowercase(text).collect::<String>().as_bytes(), out),
            Extended::Hstore(value) => {
                let strings: String = value.pairs().flat_map(|(key, value)| [key, value.unwrap_or("")]).collect();
                append_bytes_key(strings.as_bytes(), out);
            }
            Extended::TsVector(value) => out.extend(counts([value.size(), value.lexemes().len()])),
            Extended::TsQuery(value) => out.extend(counts([value.nodes().count(), value.size()])),
            Extended::Money(value) => return out.extend((value.0 ^ i64::MIN).to_be_bytes()),
            Extended::Tid(value) => return value.append_key(out),
            Extended::Cube(value) => return value.append_key(out),
            Extended::Vector(value) => return value.append_key(out),
            Extended::SparseVector(value) => return value.append_key(out),
            Extended::Lsn(value) => return out.extend(value.0.to_be_bytes()),
            // In a path, the dot sorts before every character of a label.
            Extended::Ltree(_)
            | Extended::Lquery(_)
            | Extended::Ltxtquery(_)
            | Extended::MacAddress(_)
            | Extended::Geometry(_)
            | Extended::Snapshot(_)
            | Extended::Point(_) => {}
        }
        append_bytes_key(self.text().as_bytes(), out);
    }
}

impl PartialEq for Extended {
    fn eq(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other) && self.text() == other.text()
    }
}
