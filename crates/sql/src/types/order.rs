//! SQL's comparison of values, and their comparison keys.
//!
//! Invariant: for two values of one type, [`Datum::compare`], [`Datum::equals`] and the bytewise order of the keys
//! agree. NULL equals NULL and follows all other values, also inside arrays and records.

use super::bytes_key::append_bytes_key;
use super::{Array, Datum, Record, float, unpadded};
use crate::catalog::TypeId;
use crate::stack;
use atoll_model::compare::append_integer_key;
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::cmp::Ordering;

/// The first byte of a key. `END` follows the keys of an array's elements.
const END: u8 = 0;
const VALUE: u8 = 1;
const NULL: u8 = 2;
/// Ends the key of a record in place of its last NULLs, so that a key in an index stays valid if the type gains a
/// field.
const ONLY_NULLS: u8 = 3;

/// What a comparison is needed for. PostgreSQL names it in the error for an unordered type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// The caller only tests whether the result is `Ordering::Equal`.
    Equality,
    /// Values are ordered by their representation, which every type has.
    Identity,
    Order,
}

impl Purpose {
    fn check(self, ty: TypeId) -> Result<()> {
        // Values without an order can still be sorted, to find the equal ones.
        if self == Purpose::Identity || ty.has_equality() { Ok(()) } else { Err(self.unsupported(ty)) }
    }

    fn unsupported(self, ty: TypeId) -> Error {
        let missing = match self {
            Purpose::Equality | Purpose::Identity => "an equality operator",
            Purpose::Order => "a comparison function",
        };
        Error::new(ErrorKind::UndefinedFunction, format!("could not identify {missing} for type {ty}"))
    }
}

impl Datum {
    /// Compares two values in SQL's order. Integers of any width can be compared, and so can floats, a date and a
    /// timestamp, `inet` and `cidr`, and `oid` and its aliases.
    ///
    /// # Errors
    /// 42883 for a type without an order, 42804 for records with different fields, and those of
    /// [`Record::check_limits`].
    #[inline]
    pub fn compare(&self, other: &Datum) -> Result<Ordering> {
        match (self, other) {
            (Datum::Int4(a), Datum::Int4(b)) => Ok(a.cmp(b)),
            (Datum::Int8(a), Datum::Int8(b)) => Ok(a.cmp(b)),
            _ => compare(self, other, Purpose::Order),
        }
    }

    /// Returns true if [`Datum::compare`] would find the values equal.
    ///
    /// # Errors
    /// As [`Datum::compare`].
    #[inline]
    pub fn equals(&self, other: &Datum) -> Result<bool> {
        match (self, other) {
            (Datum::Int4(a), Datum::Int4(b)) => Ok(a == b),
            (Datum::Int8(a), Datum::Int8(b)) => Ok(a == b),
            (Datum::Text(a), Datum::Text(b)) => Ok(a == b),
            _ => compare(self, other, Purpose::Equality).map(Ordering::is_eq),
        }
    }

    /// Compares the fields of two records by their binary format. For example, 1.0 differs from 1.00.
    ///
    /// # Errors
    /// 42804 for records with different fields, and those of [`Record::check_limits`].
    pub(crate) fn compare_images(&self, other: &Datum) -> Result<Ordering> {
        compare(self, other, Purpose::Identity)
    }

    /// Appends the comparison key. All integers share one form of key, and so do all floats. The keys of a date and a
    /// timestamp are not comparable.
    ///
    /// # Errors
    /// 42883 for a type without an order, and those of [`Record::check_limits`].
    pub fn append_key(&self, out: &mut Vec<u8>) -> Result<()> {
        out.push(if self.is_null() { NULL } else { VALUE });
        match self {
            Datum::Null => {}
            Datum::Bool(value) => out.push(u8::from(*value)),
            Datum::Int2(value) => append_integer_key(i64::from(*value), out),
            Datum::Int4(value) => append_integer_key(i64::from(*value), out),
            Datum::Int8(value) => append_integer_key(*value, out),
            Datum::Float4(value) => float::append_key(f64::from(*value), out),
            Datum::Float8(value) => float::append_key(*value, out),
            Datum::Numeric(value) => value.append_key(out),
            Datum::Oid(value) | Datum::NamedOid(value, _) => out.extend_from_slice(&value.to_be_bytes()),
            Datum::Char(value) => out.push(*value),
            Datum::Text(value) | Datum::Json(value) => append_bytes_key(value.as_bytes(), out),
            Datum::Bpchar(value) => append_bytes_key(unpadded(value).as_bytes(), out),
            Datum::Bytea(value) => append_bytes_key(value, out),
            Datum::Bits(value) => value.append_key(out),
            Datum::Date(value) => value.append_key(out),
            Datum::Time(value) => value.append_key(out),
            Datum::TimeTz(value) => value.append_key(out),
            Datum::Timestamp(value) => value.append_key(out),
            Datum::TimestampTz(value) => value.append_key(out),
            Datum::Interval(value) => value.append_key(out),
            Datum::Uuid(value) => value.append_key(out),
            Datum::Inet(value) | Datum::Cidr(value) => value.append_key(out),
            Datum::Jsonb(value) => value.append_key(out),
            Datum::Extended(value) => value.append_key(out),
            Datum::Enum(value) => value.append_key(out),
            Datum::Range(value) | Datum::Multirange(value) => value.append_key(out),
            Datum::Array(value) => append_array_key(value, out)?,
            Datum::Record(value) => append_record_key(value, out)?,
            Datum::JsonPath(_) | Datum::Void => return Err(incomparable(self, Purpose::Order)),
            Datum::Unread(unread) => return Err(unread.error()),
        }
        Ok(())
    }
}

impl Array {
    /// Checks that elements can be tested for equality, even if there are none.
    ///
    /// # Errors
    /// 42883.
    pub(crate) fn require_equality(&self) -> Result<()> {
        Purpose::Equality.check(self.element_type())
    }

    /// Checks that elements can be ordered, even if there are none.
    ///
    /// # Errors
    /// 42883.
    pub(crate) fn require_order(&self) -> Result<()> {
        let ty = self.element_type();
        if ty.is_ordered() { Ok(()) } else { Err(Purpose::Order.unsupported(ty)) }
    }
}

fn compare(left: &Datum, right: &Datum, purpose: Purpose) -> Result<Ordering> {
    use Datum as D;
    Ok(match (left, right) {
        (D::Null, _) | (_, D::Null) => left.is_null().cmp(&right.is_null()),
        (D::Bool(a), D::Bool(b)) => a.cmp(b),
        (D::Int2(_) | D::Int4(_) | D::Int8(_), _) => left.get::<i64>()?.cmp(&right.get::<i64>()?),
        (D::Float4(_) | D::Float8(_), _) => float::compare(left.get()?, right.get()?),
        (D::Numeric(a), D::Numeric(b)) => a.compare(b),
        (D::Oid(a) | D::NamedOid(a, _), D::Oid(b) | D::NamedOid(b, _)) => a.cmp(b),
        (D::Char(a), D::Char(b)) => a.cmp(b),
        (D::Text(a), D::Text(b)) => a.as_str().cmp(b.as_str()),
        (D::Bpchar(a), D::Bpchar(b)) => unpadded(a).cmp(unpadded(b)),
        (D::Bytea(a), D::Bytea(b)) => a.cmp(b),
        (D::Bits(a), D::Bits(b)) => a.compare(b),
        (D::Date(a), D::Date(b)) => a.compare(b),
        (D::Date(a), D::Timestamp(b)) => a.compare_timestamp(b),
        (D::Timestamp(a), D::Date(b)) => b.compare_timestamp(a).reverse(),
        (D::Time(a), D::Time(b)) => a.compare(b),
        (D::TimeTz(a), D::TimeTz(b)) => a.compare(b),
        (D::Timestamp(a), D::Timestamp(b)) => a.compare(b),
        (D::TimestampTz(a), D::TimestampTz(b)) => a.compare(b),
        (D::Interval(a), D::Interval(b)) => a.compare(b),
        (D::Uuid(a), D::Uuid(b)) => a.compare(b),
        (D::Inet(a) | D::Cidr(a), D::Inet(b) | D::Cidr(b)) => a.compare(b),
        (D::Jsonb(a), D::Jsonb(b)) => a.compare(b),
        (D::Extended(a), D::Extended(b)) => a.compare(b),
        (D::Enum(a), D::Enum(b)) => a.rank().cmp(b.rank()),
        (D::Range(a), D::Range(b)) | (D::Multirange(a), D::Multirange(b)) => a.spans().cmp(b.spans()),
        (D::Array(a), D::Array(b)) => compare_arrays(a, b, purpose)?,
        (D::Record(a), D::Record(b)) => stack::grow(|| compare_records(a, b, purpose))?,
        _ => return Err(incomparable(left, purpose)),
    })
}

fn incomparable(value: &Datum, purpose: Purpose) -> Error {
    match value {
        Datum::Json(_) => purpose.unsupported(TypeId::JSON),
        Datum::JsonPath(_) => purpose.unsupported(TypeId::JSONPATH),
        Datum::Void => purpose.unsupported(TypeId::VOID),
        _ => Error::internal("cannot compare values of different types"),
    }
}

/// Returns bytes that are equal exactly for identical values. Those of NULL sort last.
fn image(value: &Datum) -> Vec<u8> {
    let mut bytes = vec![u8::from(value.is_null())];
    value.encode(&mut bytes);
    bytes
}

/// Compares the elements first, then their number, and then the shapes.
fn compare_arrays(left: &Array, right: &Array, purpose: Purpose) -> Result<Ordering> {
    if purpose == Purpose::Equality && left.dimensions() != right.dimensions() {
        return Ok(shape(left).cmp(shape(right)));
    }
    purpose.check(left.element_type())?;
    for (a, b) in left.elements().iter().zip(right.elements()) {
        let order = compare(a, b, purpose)?;
        if order.is_ne() {
            return Ok(order);
        }
    }
    Ok(left.elements().len().cmp(&right.elements().len()).then_with(|| shape(left).cmp(shape(right))))
}

/// Returns the number of dimensions, their lengths and their lower bounds.
fn shape(array: &Array) -> impl Iterator<Item = i32> {
    let dimensions = array.dimensions();
    let lengths = dimensions.iter().map(|dimension| dimension.length);
    let lower_bounds = dimensions.iter().map(|dimension| dimension.lower);
    std::iter::once(dimensions.len() as i32).chain(lengths).chain(lower_bounds)
}

/// Compares field by field. As in PostgreSQL, fields after the first difference may have any number and type.
fn compare_records(left: &Record, right: &Record, purpose: Purpose) -> Result<Ordering> {
    left.check_limits()?;
    right.check_limits()?;
    let fields = left.row_type().fields.iter().zip(&right.row_type().fields);
    let values = left.values().iter().zip(right.values());
    for (index, ((left_field, right_field), (a, b))) in fields.zip(values).enumerate() {
        let left_type = left_field.ty.base();
        let right_type = right_field.ty.base();
        if !left_type.is_same(right_type) && (left_type.id, right_type.id) != (TypeId::RECORD, TypeId::RECORD) {
            let left_type = left_type.name();
            let right_type = right_type.name();
            let column = index + 1;
            let message = format!(
                "cannot compare dissimilar column types {left_type} and {right_type} at record column {column}"
            );
            return Err(Error::new(ErrorKind::DatatypeMismatch, message));
        }
        purpose.check(left_type.id)?;
        let order = if purpose == Purpose::Identity { image(a).cmp(&image(b)) } else { compare(a, b, purpose)? };
        if order.is_ne() {
            return Ok(order);
        }
    }
    if left.values().len() != right.values().len() {
        let message = "cannot compare record types with different numbers of columns";
        return Err(Error::new(ErrorKind::DatatypeMismatch, message));
    }
    Ok(Ordering::Equal)
}

fn append_array_key(array: &Array, out: &mut Vec<u8>) -> Result<()> {
    array.require_order()?;
    append_sequence_key(array.elements(), END, out)?;
    for number in shape(array) {
        out.extend_from_slice(&(number ^ i32::MIN).to_be_bytes());
    }
    Ok(())
}

fn append_record_key(record: &Record, out: &mut Vec<u8>) -> Result<()> {
    record.check_limits()?;
    record.row_type().fields.iter().try_for_each(|field| Purpose::Order.check(field.ty.id))?;
    let length = record.values().iter().rposition(|value| !value.is_null()).map_or(0, |last| last + 1);
    stack::grow(|| append_sequence_key(&record.values()[..length], ONLY_NULLS, out))
}

fn append_sequence_key(values: &[Datum], end: u8, out: &mut Vec<u8>) -> Result<()> {
    let start = out.len();
    for value in values {
        value.append_key(out)?;
        check_value_size(out.len() - start)?;
    }
    out.push(end);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::type_named;
    use crate::types::{Field, RowType, Settings};
    use std::sync::Arc;

    fn parse(type_name: &str, text: &str) -> Datum {
        Datum::parse(text, &type_named(type_name).expect("known type").into(), &Settings::default()).expect(text)
    }

    fn key(value: &Datum) -> Vec<u8> {
        let mut key = Vec::new();
        value.append_key(&mut key).expect("ordered type");
        key
    }

    #[test]
    fn comparisons_and_keys_follow_postgresql() -> Result<()> {
        let ascending: [(&str, &[&str]); 8] = [
            ("int8", &["-9223372036854775808", "-1", "0", "256"]),
            ("char", &["", "a", "\\303"]),
            ("bpchar", &["", "a  ", "a\t", "b"]),
            ("bytea", &["\\x", "\\x00", "\\x0000", "\\x0001", "\\x01", "\\xff"]),
            ("varbit", &["", "0", "00", "000000000", "01", "1", "10", "111111111"]),
            ("inet", &["9.0.0.0", "10.0.0.9/8", "10.0.0.0/16", "10.0.0.1/16", "10.0.0.0", "::/0", "::1"]),
            ("_int4", &["{}", "[0:0]={1}", "{1}", "{1,2}", "{{1,2}}", "{{1},{2}}", "{1,2,0}", "{1,NULL}", "{NULL}"]),
            ("_text", &["{\"\"}", "{a}", "{a,b}", "{ab}"]),
        ];
        for (type_name, texts) in ascending {
            let values: Vec<Datum> = texts.iter().map(|text| parse(type_name, text)).chain([Datum::Null]).collect();
            for (i, a) in values.iter().enumerate() {
                for (j, b) in values.iter().enumerate() {
                    let actual = (a.compare(b)?, a.equals(b)?, key(a).cmp(&key(b)), key(a).starts_with(&key(b)));
                    assert_eq!(actual, (i.cmp(&j), i == j, i.cmp(&j), i == j), "{a:?} {b:?}");
                }
            }
        }
        Ok(())
    }

    #[test]
    fn equal_values_have_identical_keys() -> Result<()> {
        for (a, b) in [
            (Datum::Int2(-7), Datum::Int8(-7)),
            (Datum::Float4(0.5), Datum::Float8(0.5)),
            (Datum::Oid(23), Datum::NamedOid(23, "integer".into())),
            (parse("_bpchar", "{a}"), parse("_bpchar", "{\"a \"}")),
            (parse("inet", "10.0.0.0/8"), parse("cidr", "10")),
        ] {
            assert!(a.equals(&b)? && key(&a) == key(&b), "{a:?} {b:?}");
        }
        Ok(())
    }

    #[test]
    fn nested_types_must_be_ordered_and_equal() {
        let null_row = |ty: TypeId| {
            let row_type = RowType::new(vec![Field { name: "f1".into(), ty: ty.into() }]);
            Datum::from(Record::new(Arc::new(row_type), vec![Datum::Null]))
        };
        let state = |a: &Datum, b: &Datum| a.compare(b).map_err(|error| error.kind().sqlstate());
        assert_eq!(state(&parse("_json", "{}"), &parse("_json", "{}")), Err("42883"));
        assert_eq!(state(&null_row(TypeId::JSON), &null_row(TypeId::JSON)), Err("42883"));
        assert_eq!(state(&null_row(TypeId::INT4), &null_row(TypeId::INT8)), Err("42804"));
    }
}
