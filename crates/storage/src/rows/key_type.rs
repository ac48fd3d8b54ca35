//! The coding of a column in keys, which differs from that of its type after a [widening](Column::widened_from).
//!
//! A widened column keeps the narrow code for the values strictly between the limits of its narrow type. Any other
//! value has the code of the nearer limit, followed by its code as a `bigint`.
//!
//! Invariant: the coding has the properties that [`super::key`] requires. Test: `widened_keys_sort_like_their_values`.

use super::key::{ByteRange, PRESENT, byte_range_with, encode_value};
use super::row::{decode_cell, integer_cell};
use atoll_model::{Column, Error, Result, SqlType, Value};
use std::ops::Bound;

/// The type of a column of the primary key or an index.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct KeyType {
    /// The type of the values.
    pub(crate) ty: SqlType,
    pub(super) widened_from: Option<SqlType>,
}

impl KeyType {
    pub(super) fn of(column: &Column) -> KeyType {
        KeyType { ty: column.ty.clone(), widened_from: column.widened_from.clone() }
    }

    /// Returns the type whose code most values have.
    pub(crate) fn coded_as(&self) -> &SqlType {
        self.widened_from.as_ref().unwrap_or(&self.ty)
    }

    /// Like [`encode_value`].
    #[inline]
    pub(crate) fn encode(&self, value: &Value, nullable: bool, out: &mut Vec<u8>) -> Result<()> {
        if let Some(narrow) = &self.widened_from
            && let Some(integer) = value.as_i64()
        {
            out.extend(nullable.then_some(PRESENT));
            return encode_widened(narrow, integer, out);
        }
        encode_value(&self.ty, value, nullable, out)
    }

    /// Returns true if a widening of the column would change the code of a value.
    #[inline]
    pub(super) fn is_unescaped_limit(&self, value: &Value) -> bool {
        let is_limit = |integer| self.ty.integer_limits().is_some_and(|limits| limits.contains(&integer));
        self.widened_from.is_none() && self.ty != SqlType::Int8 && value.as_i64().is_some_and(is_limit)
    }
}

impl AsRef<SqlType> for KeyType {
    fn as_ref(&self) -> &SqlType {
        &self.ty
    }
}

fn encode_widened(narrow: &SqlType, integer: i64, out: &mut Vec<u8>) -> Result<()> {
    let [min, max] = narrow.integer_limits().expect("only an integer type is widened");
    encode_value(narrow, &Value::Int8(integer.clamp(min, max)), false, out)?;
    if integer <= min || integer >= max {
        encode_value(&SqlType::Int8, &Value::Int8(integer), false, out)?;
    }
    Ok(())
}

/// Returns true if the bytes are the least or the greatest code of an integer type.
#[inline]
pub(super) fn is_code_of_limit(code: &[u8]) -> bool {
    code.iter().all(|byte| *byte == 0) || code.iter().all(|byte| *byte == 0xff)
}

/// Returns true if a cell was written after a column of type `ty` had been widened.
pub(super) fn is_wider_cell(ty: &SqlType, cell: &[u8]) -> bool {
    matches!((ty, cell.len()), (SqlType::Int2, 4 | 8) | (SqlType::Int4, 8))
}

/// Appends the code of a primary key's cell, given the type that it is [coded as](KeyType::coded_as). The result does
/// not depend on whether the caller knows of a widening, because that writes all cells again whose code it changes.
pub(crate) fn encode_key_cell(coded_as: &SqlType, cell: &[u8], out: &mut Vec<u8>) -> Result<()> {
    if is_wider_cell(coded_as, cell) {
        return encode_widened(coded_as, integer_cell(cell)?, out);
    }
    encode_value(coded_as, &decode_cell(coded_as, cell)?, false, out)
}

/// Appends the values of the leading key columns to `prefix`.
///
/// # Errors
/// See [`encode_value`].
pub(super) fn extend_prefix(
    mut prefix: Vec<u8>,
    types: &[(usize, KeyType)],
    nullable: bool,
    values: &[Value],
) -> Result<Vec<u8>> {
    if values.len() > types.len() {
        return Err(Error::internal("key range bound has more columns than the key"));
    }
    for ((_, ty), value) in types.iter().zip(values) {
        ty.encode(value, nullable, &mut prefix)?;
    }
    Ok(prefix)
}

/// Converts a key range to a byte range under `prefix`. Each bound holds values for the leading key columns.
///
/// # Errors
/// See [`encode_value`].
pub(crate) fn byte_range(
    prefix: &[u8],
    types: &[(usize, KeyType)],
    nullable: bool,
    lower: &Bound<Vec<Value>>,
    upper: &Bound<Vec<Value>>,
) -> Result<ByteRange> {
    byte_range_with(prefix, |values| extend_prefix(prefix.to_vec(), types, nullable, values), lower, upper)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::{Strategy, any, prop, prop_oneof, proptest};

    fn integer() -> impl Strategy<Value = i64> {
        let limits = [SqlType::Int2, SqlType::Int4, SqlType::Int8].map(|ty| ty.integer_limits().expect("an integer"));
        let near_limit = (prop::sample::select(limits.concat()), -2..=2i64);
        prop_oneof![
            4 => near_limit.prop_map(|(limit, offset)| limit.saturating_add(offset)),
            1 => any::<i16>().prop_map(i64::from),
            1 => any::<i32>().prop_map(i64::from),
            1 => any::<i64>(),
        ]
    }

    fn narrow_type() -> impl Strategy<Value = SqlType> {
        prop::sample::select(vec![SqlType::Int2, SqlType::Int4])
    }

    fn key(narrow: &SqlType, values: &[i64], nullable: bool) -> Vec<u8> {
        let ty = KeyType { ty: SqlType::Int8, widened_from: Some(narrow.clone()) };
        let mut key = Vec::new();
        for value in values {
            ty.encode(&Value::Int8(*value), nullable, &mut key).expect("any bigint has a code");
        }
        key
    }

    proptest! {
        #[test]
        fn widened_keys_sort_like_their_values(
            narrow in narrow_type(),
            nullable in any::<bool>(),
            pairs in prop::collection::vec((integer(), integer()), 16),
        ) {
            for a in &pairs {
                for b in &pairs {
                    let key_of_a = key(&narrow, &[a.0, a.1], nullable);
                    assert_eq!(key_of_a.cmp(&key(&narrow, &[b.0, b.1], nullable)), a.cmp(b));
                    assert_eq!(key_of_a.starts_with(&key(&narrow, &[b.0], nullable)), a.0 == b.0);
                }
            }
        }

        #[test]
        fn widening_changes_only_the_codes_of_limits(narrow in narrow_type(), value in integer()) {
            let widened = key(&narrow, &[value], false);
            let mut of_cell = Vec::new();
            encode_key_cell(&narrow, &value.to_le_bytes(), &mut of_cell).expect("any bigint has a code");
            assert_eq!(of_cell, widened);

            let earlier = KeyType { ty: narrow, widened_from: None };
            let mut code = Vec::new();
            if earlier.encode(&Value::Int8(value), false, &mut code).is_ok() {
                assert_eq!(code != widened, earlier.is_unescaped_limit(&Value::Int8(value)));
                assert_eq!(code != widened, is_code_of_limit(&code));
            }
        }
    }
}
