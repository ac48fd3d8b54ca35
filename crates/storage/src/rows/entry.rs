//! Reads values from the keys of index entries, so that a scan of the indexed columns and the primary key needs no rows.
//!
//! Invariant: a value that is restored from a key equals the one in the row. Test: `keys_restore_their_values`.

use super::codec::{TableCodec, row_key_in_entry};
use super::key::NULL;
use super::row::{corrupt, fixed};
use super::write::KEY_PREFIX_LEN;
use atoll_model::{Result, Row, SqlType, UNCONSTRAINED_SCALE, Value};

/// The place of a value in an entry.
#[derive(Clone, Copy)]
enum Source {
    /// This column of the index.
    Indexed(usize),
    /// This column of the primary key.
    RowKey(usize),
}

/// Decodes some columns from the entries of one index.
pub(super) struct EntryDecoder {
    /// The position of the index in the codec.
    index: usize,
    sources: Vec<Source>,
}

impl EntryDecoder {
    /// Returns `None` unless the keys have all these columns. See [`atoll_model::Table::entry_positions`].
    pub(super) fn new(codec: &TableCodec, index: usize, columns: &[usize]) -> Option<EntryDecoder> {
        let own = &codec.indexes[index];
        if !own.covered.is_empty() || !codec.key.iter().all(|(_, ty)| ty.has_decodable_keys()) {
            return None;
        }
        // A collated order has the string of a computed key, and not the bytes of its hidden column.
        let is_decodable = |nth: &usize| {
            let (_, ty) = &own.columns[*nth];
            ty.has_decodable_keys() && !(*ty == SqlType::Bytea && has_sort_key(&own.locales, *nth))
        };
        let decodable = (0..own.columns.len()).take_while(is_decodable).count();
        let source = |wanted: &usize| {
            let mut indexed = own.columns[..decodable].iter();
            let in_key = codec.key.iter().position(|(position, _)| position == wanted).map(Source::RowKey);
            in_key.or_else(|| indexed.position(|(position, _)| position == wanted).map(Source::Indexed))
        };
        Some(EntryDecoder { index, sources: columns.iter().map(source).collect::<Option<_>>()? })
    }

    pub(super) fn decode(&self, codec: &TableCodec, key: &[u8], payload: &[u8]) -> Result<Row> {
        let indexed = key.get(KEY_PREFIX_LEN..).ok_or_else(|| corrupt("index entry"))?;
        let index = &codec.indexes[self.index];
        let mut row = Vec::with_capacity(self.sources.len());
        for source in &self.sources {
            row.push(match *source {
                Source::Indexed(nth) => last_value(&index.columns[..=nth], &index.locales, true, indexed)?,
                Source::RowKey(nth) => last_value(&codec.key[..=nth], &[], false, row_key_in_entry(key, payload)?)?,
            });
        }
        Ok(row)
    }
}

fn has_sort_key(locales: &[Option<String>], nth: usize) -> bool {
    locales.get(nth).is_some_and(Option::is_some)
}

/// Decodes the last of the columns with which a key starts. A string that has a locale follows its sort key.
fn last_value(
    columns: &[(usize, SqlType)],
    locales: &[Option<String>],
    nullable: bool,
    mut key: &[u8],
) -> Result<Value> {
    let mut last = None;
    for (nth, (_, ty)) in columns.iter().enumerate() {
        let mut bytes = split_value(ty, nullable, &mut key)?;
        if bytes.is_some() && has_sort_key(locales, nth) {
            bytes = split_value(ty, false, &mut key)?;
        }
        last = bytes.map(|bytes| (ty, bytes));
    }
    last.map_or(Ok(Value::Null), |(ty, bytes)| decode_value(ty, bytes))
}

/// Splits the next value off a key. Returns its bytes without marker and terminator, or `None` for NULL. The type must
/// have [decodable keys](SqlType::has_decodable_keys).
fn split_value<'k>(ty: &SqlType, nullable: bool, key: &mut &'k [u8]) -> Result<Option<&'k [u8]>> {
    let truncated = || corrupt("key");
    if nullable && *key.split_off_first().ok_or_else(truncated)? == NULL {
        return Ok(None);
    }
    let (length, terminator) = match ty {
        SqlType::Bool => (1, 0),
        SqlType::Int2 => (2, 0),
        SqlType::Int4 | SqlType::Date => (4, 0),
        SqlType::Int8 | SqlType::Time(_) | SqlType::Timestamp(_) | SqlType::TimestampTz(_) => (8, 0),
        SqlType::Numeric(_) => (16, 0),
        _ => (key.windows(2).position(|pair| pair == [0, 1]).ok_or_else(truncated)?, 2),
    };
    let bytes = key.split_off(..length + terminator).ok_or_else(truncated)?;
    Ok(Some(&bytes[..length]))
}

/// Restores a value from a result of [`split_value`].
fn decode_value(ty: &SqlType, bytes: &[u8]) -> Result<Value> {
    let int4 = || fixed(bytes).map(|bytes| i32::from_be_bytes(bytes) ^ i32::MIN);
    let int8 = || fixed(bytes).map(|bytes| i64::from_be_bytes(bytes) ^ i64::MIN);
    Ok(match ty {
        SqlType::Bool => Value::Bool(fixed::<1>(bytes)? != [0]),
        SqlType::Int2 => Value::Int2(i16::from_be_bytes(fixed(bytes)?) ^ i16::MIN),
        SqlType::Int4 => Value::Int4(int4()?),
        SqlType::Int8 => Value::Int8(int8()?),
        SqlType::Date => Value::Date(int4()?),
        SqlType::Time(_) => Value::Time(int8()?),
        SqlType::Timestamp(_) => Value::Timestamp(int8()?),
        SqlType::TimestampTz(_) => Value::TimestampTz(int8()?),
        SqlType::Numeric(limits) => {
            let scale = limits.map_or(UNCONSTRAINED_SCALE, |(_, scale)| scale);
            Value::Numeric(i128::from_be_bytes(fixed(bytes)?) ^ i128::MIN, scale)
        }
        SqlType::Bytea => Value::Bytea(unescaped(bytes)),
        _ => Value::Text(String::from_utf8(unescaped(bytes)).map_err(|_| corrupt("invalid UTF-8"))?),
    })
}

/// Removes the byte that follows each zero in a key.
fn unescaped(bytes: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(bytes.len());
    for (nth, part) in bytes.split_inclusive(|byte| *byte == 0).enumerate() {
        plain.extend_from_slice(&part[usize::from(nth > 0)..]);
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::encode_value;

    #[test]
    fn keys_restore_their_values() -> Result<()> {
        let cases = [
            (SqlType::Bool, Value::Bool(true)),
            (SqlType::Int2, Value::Int2(-2)),
            (SqlType::Int4, Value::Int4(i32::MIN)),
            (SqlType::Int4, Value::Null),
            (SqlType::Int8, Value::Int8(1 << 40)),
            (SqlType::Numeric(Some((10, 2))), Value::Numeric(-150, 2)),
            (SqlType::Text, Value::Text(String::new())),
            (SqlType::Text, Value::Text("größe".into())),
            (SqlType::Bytea, Value::Bytea(vec![0, 1, 0, 0xff, 0])),
            (SqlType::Date, Value::Date(-1)),
            (SqlType::Time(None), Value::Time(7)),
            (SqlType::Timestamp(None), Value::Timestamp(i64::MAX)),
            (SqlType::TimestampTz(None), Value::TimestampTz(-5)),
        ];
        let columns: Vec<(usize, SqlType)> = cases.iter().map(|(ty, _)| (0, ty.clone())).collect();
        let mut key = Vec::new();
        cases.iter().try_for_each(|(ty, value)| encode_value(ty, value, true, &mut key))?;
        for (nth, (_, value)) in cases.iter().enumerate() {
            assert_eq!(last_value(&columns[..=nth], &[], true, &key)?, *value);
        }
        for length in 0..key.len() {
            assert!(last_value(&columns, &[], true, &key[..length]).is_err(), "{length}");
        }
        Ok(())
    }
}
