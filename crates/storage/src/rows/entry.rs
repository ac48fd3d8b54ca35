//! Reads values from the keys of index entries, so that a scan of the indexed columns and the primary key needs no rows.
//!
//! Invariant: a value that is restored from a key equals the one in the row. Test: `keys_restore_their_values`.

use super::codec::{TableCodec, row_key_in_entry};
use super::key::NULL;
use super::key_type::{KeyType, is_code_of_limit};
use super::row::{corrupt, fixed, integer_cell};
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
    /// The position of each column in the table.
    positions: Vec<usize>,
}

impl EntryDecoder {
    /// Returns `None` unless the keys have all these columns. See [`atoll_model::Table::entry_positions`].
    pub(super) fn new(codec: &TableCodec, index: usize, columns: &[usize]) -> Option<EntryDecoder> {
        let own = &codec.indexes[index];
        if !own.covered.is_empty() || !codec.key.iter().all(|(_, key)| key.ty.has_decodable_keys()) {
            return None;
        }
        // A collated order has the string of a computed key, and not the bytes of its hidden column.
        let is_decodable = |nth: &usize| {
            let ty = &own.columns[*nth].1.ty;
            ty.has_decodable_keys() && !(*ty == SqlType::Bytea && has_sort_key(&own.locales, *nth))
        };
        let decodable = (0..own.columns.len()).take_while(is_decodable).count();
        let source = |wanted: &usize| {
            let mut indexed = own.columns[..decodable].iter();
            let in_key = codec.key.iter().position(|(position, _)| position == wanted).map(Source::RowKey);
            in_key.or_else(|| indexed.position(|(position, _)| position == wanted).map(Source::Indexed))
        };
        let sources = columns.iter().map(source).collect::<Option<_>>()?;
        Some(EntryDecoder { index, sources, positions: columns.to_vec() })
    }

    pub(super) fn positions(&self) -> &[usize] {
        &self.positions
    }

    /// Returns `None` if the values must be read from the row. That is so if the entry holds a limit of an integer
    /// type, whose code is longer if the column has been widened since the reader loaded its definition.
    pub(super) fn decode(&self, codec: &TableCodec, key: &[u8], payload: &[u8]) -> Result<Option<Row>> {
        let indexed = key.get(KEY_PREFIX_LEN..).ok_or_else(|| corrupt("index entry"))?;
        let index = &codec.indexes[self.index];
        let mut row = Vec::with_capacity(self.sources.len());
        for source in &self.sources {
            let value = match *source {
                Source::Indexed(nth) => last_value(&index.columns[..=nth], &index.locales, true, indexed)?,
                Source::RowKey(nth) => last_value(&codec.key[..=nth], &[], false, row_key_in_entry(key, payload)?)?,
            };
            let Some(value) = value else { return Ok(None) };
            row.push(value);
        }
        Ok(Some(row))
    }
}

fn has_sort_key(locales: &[Option<String>], nth: usize) -> bool {
    locales.get(nth).is_some_and(Option::is_some)
}

/// Decodes the last of the columns with which a key starts. A string that has a locale follows its sort key. Returns
/// `None` like [`EntryDecoder::decode`].
fn last_value(
    columns: &[(usize, KeyType)],
    locales: &[Option<String>],
    nullable: bool,
    mut key: &[u8],
) -> Result<Option<Value>> {
    let mut last = None;
    for (nth, (_, column)) in columns.iter().enumerate() {
        let mut ty = column.coded_as();
        let mut bytes = split_value(ty, nullable, &mut key)?;
        if bytes.is_some() && has_sort_key(locales, nth) {
            bytes = split_value(ty, false, &mut key)?;
        }
        if matches!(ty, SqlType::Int2 | SqlType::Int4) && bytes.is_some_and(is_code_of_limit) {
            if column.widened_from.is_none() {
                return Ok(None);
            }
            ty = &SqlType::Int8;
            bytes = split_value(ty, false, &mut key)?;
        }
        last = bytes.map(|bytes| (column, ty, bytes));
    }
    let Some((column, ty, bytes)) = last else { return Ok(Some(Value::Null)) };
    let mut value = decode_value(ty, bytes)?;
    match value {
        _ if column.widened_from.is_none() => {}
        Value::Int8(wide) if column.ty == SqlType::Int4 => value = Value::Int4(integer_cell(&wide.to_le_bytes())?),
        _ => value.widen_to(&column.ty),
    }
    Ok(Some(value))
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

    #[test]
    fn keys_restore_their_values() -> Result<()> {
        let cases = [
            (SqlType::Bool, Value::Bool(true)),
            (SqlType::Int2, Value::Int2(-2)),
            (SqlType::Int4, Value::Int4(i32::MIN + 1)),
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
        let mut cases = Vec::from(cases.map(|(ty, value)| (KeyType { ty, widened_from: None }, value)));
        for value in [i32::MIN, -32768, -32767, 32766, 32767, 32768] {
            cases.push((KeyType { ty: SqlType::Int4, widened_from: Some(SqlType::Int2) }, Value::Int4(value)));
        }
        for value in [i64::MIN, i32::MIN.into(), 0, i32::MAX.into(), 1 << 40] {
            cases.push((KeyType { ty: SqlType::Int8, widened_from: Some(SqlType::Int4) }, Value::Int8(value)));
        }
        let columns: Vec<(usize, KeyType)> = cases.iter().map(|(ty, _)| (0, ty.clone())).collect();
        let mut key = Vec::new();
        cases.iter().try_for_each(|(ty, value)| ty.encode(value, true, &mut key))?;
        for (nth, (_, value)) in cases.iter().enumerate() {
            assert_eq!(last_value(&columns[..=nth], &[], true, &key)?.as_ref(), Some(value));
        }
        for length in 0..key.len() {
            assert!(last_value(&columns, &[], true, &key[..length]).is_err(), "{length}");
        }
        Ok(())
    }
}
