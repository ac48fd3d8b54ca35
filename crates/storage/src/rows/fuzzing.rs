//! Properties of the storage encodings that must hold for any input. They are run by proptest (below) and by the
//! coverage-guided fuzzer in `fuzz/`.
//!
//! Each property takes a byte string and derives types, values and corruptions from it. One harness therefore serves
//! both drivers, and a failing fuzzer input can be pasted into a test unchanged. A property fails by panicking.

use super::batch::BatchBuilder;
use super::codec::TableCodec;
use super::key::{encode_value, key_prefix};
use super::key_type::{KeyType, byte_range};
use super::row::{RowReader, encode_row};
use arrow_array::cast::AsArray as _;
use arrow_array::types::{
    Date32Type, Decimal128Type, Float32Type, Float64Type, Int16Type, Int32Type, Int64Type, Time64MicrosecondType,
    TimestampMicrosecondType,
};
use arrow_array::{Array, ArrayRef};
use atoll_model::{
    Column, ColumnId, ErrorKind, ExactType, Index, IndexId, RelationId, Row, SqlType, Table, UNCONSTRAINED_SCALE,
    Value, text,
};
use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;

/// A generator that derives its choices from input bytes. When the input is exhausted, it makes the simplest choices.
pub(crate) struct Generator<'a>(pub(crate) &'a [u8]);

impl Generator<'_> {
    pub(crate) fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    pub(crate) fn below(&mut self, n: usize) -> usize {
        usize::from(self.byte()) % n
    }

    fn array<const N: usize>(&mut self) -> [u8; N] {
        std::array::from_fn(|_| self.byte())
    }

    fn bytes(&mut self, max_len: usize) -> Vec<u8> {
        (0..self.below(max_len + 1)).map(|_| self.byte()).collect()
    }

    /// Generates an integer that is small, near a limit of the range, or arbitrary.
    fn integer(&mut self, bits: u32) -> i128 {
        let low = i128::MIN >> (128 - bits);
        let high = i128::MAX >> (128 - bits);
        match self.below(8) {
            0..4 => i128::from(self.byte() as i8) % 4,
            4 => low + i128::from(self.byte() % 2),
            5 => high - i128::from(self.byte() % 2),
            _ => (i128::from_be_bytes(self.array()) >> (128 - bits)).clamp(low, high),
        }
    }

    fn scalar(&mut self) -> SqlType {
        match self.below(18) {
            0 => SqlType::Bool,
            1 => SqlType::Int2,
            2 => SqlType::Int4,
            3 => SqlType::Int8,
            4 => SqlType::Float4,
            5 => SqlType::Float8,
            6 => SqlType::Numeric(None),
            7 => SqlType::Numeric(Some((38, (self.below(49) as i8) - 10))),
            8 => SqlType::Text,
            9 => SqlType::Varchar(Some(1 + self.below(20) as u32)),
            10 => SqlType::Char(1 + self.below(20) as u32),
            11 => SqlType::Bytea,
            12 => SqlType::Date,
            13 => SqlType::Time(None),
            14 => SqlType::Timestamp(None),
            15 => SqlType::TimestampTz(None),
            16 => SqlType::Uuid,
            _ => SqlType::Jsonb,
        }
    }

    pub(crate) fn sql_type(&mut self) -> SqlType {
        let scalar = self.scalar();
        match self.below(8) {
            0 => SqlType::Array(Box::new(scalar)),
            1 => SqlType::Array(Box::new(SqlType::Array(Box::new(scalar)))),
            2 => SqlType::Exact(match self.below(4) {
                0 => ExactType::Numeric(None),
                1 => ExactType::Interval,
                2 => ExactType::Jsonb,
                _ => ExactType::Array(Box::new(SqlType::Exact(ExactType::Numeric(None)))),
            }),
            _ => scalar,
        }
    }

    /// Generates a value, favoring edge cases: bytes that keys must escape, numeric limits, NaN and signed zeros.
    pub(crate) fn value(&mut self, ty: &SqlType, nullable: bool) -> Value {
        if nullable && self.below(6) == 0 {
            return Value::Null;
        }
        match ty {
            SqlType::Bool => Value::Bool(self.byte() & 1 == 1),
            SqlType::Int2 => Value::Int2(self.integer(16) as i16),
            SqlType::Int4 => Value::Int4(self.integer(32) as i32),
            SqlType::Int8 => Value::Int8(self.integer(64) as i64),
            SqlType::Float4 => Value::Float4(match self.below(8) {
                0 => -0.0,
                1 => f32::NAN,
                2 => f32::NEG_INFINITY,
                3 => f32::from_bits(self.byte().into()),
                _ => f32::from_bits(u32::from_be_bytes(self.array())),
            }),
            SqlType::Float8 => Value::Float8(match self.below(8) {
                0 => -0.0,
                1 => -f64::NAN,
                2 => f64::INFINITY,
                3 => f64::from_bits(self.byte().into()),
                _ => f64::from_bits(u64::from_be_bytes(self.array())),
            }),
            SqlType::Numeric(limits) => {
                let limit = 10i128.pow(38) - 1;
                let scale = limits.map_or(UNCONSTRAINED_SCALE, |(_, scale)| scale);
                let bits = if self.below(2) == 0 { 64 } else { 128 };
                Value::Numeric(self.integer(bits).clamp(-limit, limit), scale)
            }
            SqlType::Text
            | SqlType::Varchar(_)
            | SqlType::Char(_)
            | SqlType::Uuid
            | SqlType::Json
            | SqlType::Jsonb
            | SqlType::Inet => {
                let alphabet = ['\0', '\u{1}', 'a', 'b', 'é', '\u{ff}', '\u{10ffff}'];
                let length = if self.below(16) == 0 { 300 } else { self.below(5) };
                Value::Text((0..length).map(|_| alphabet[self.below(alphabet.len())]).collect())
            }
            SqlType::Bytea => Value::Bytea(match self.below(3) {
                0 => self.bytes(6),
                _ => (0..self.below(5)).map(|_| [0, 1, 0xfe, 0xff][self.below(4)]).collect(),
            }),
            SqlType::Exact(exact) => {
                let texts: &[&str] = match exact {
                    ExactType::Numeric(_) => {
                        &["-Infinity", "-1.01", "-1", "0.00", "1e-60", "1.0", "1.00", "1e60", "NaN"]
                    }
                    ExactType::Interval => &["-1 day", "1 day", "24 hours", "30 days", "1 month", "3000000 hours"],
                    ExactType::Jsonb => &["null", "1", "1.0", "\"\"", "[]", "[1]", "[1, []]", "{}", "{\"a\": 1}"],
                    ExactType::Array(_) => &["{}", "{1}", "{1.0}", "{1,NULL}", "{1,2}", "{{1},{2}}", "[0:1]={1,2}"],
                };
                text::parse(ty, texts[self.below(texts.len())]).expect("the text should be valid for its type")
            }
            SqlType::Date => Value::Date(self.integer(32) as i32),
            SqlType::Time(_) => Value::Time(self.integer(64).rem_euclid(86_400_000_000) as i64),
            SqlType::Timestamp(_) => Value::Timestamp(self.integer(64) as i64),
            SqlType::TimestampTz(_) => Value::TimestampTz(self.integer(64) as i64),
            SqlType::Interval => unreachable!("intervals are never generated"),
            SqlType::Array(item) => {
                let length = self.below(4);
                Value::Array((0..length).map(|_| self.value(item, true)).collect())
            }
        }
    }

    /// Simulates file corruption by flipping bits, overwriting, truncating, inserting or deleting bytes.
    pub(crate) fn mutate(&mut self, bytes: &mut Vec<u8>) {
        for _ in 0..=self.below(3) {
            let position = usize::from(u16::from_be_bytes(self.array())) % (bytes.len() + 1);
            match self.below(5) {
                0 if position < bytes.len() => bytes[position] ^= 1 << self.below(8),
                1 if position < bytes.len() => bytes[position] = self.byte(),
                2 => bytes.truncate(position),
                3 => {
                    let new = self.bytes(9);
                    bytes.splice(position..position, new);
                }
                _ => {
                    let end = (position + self.below(9)).min(bytes.len());
                    bytes.drain(position..end);
                }
            }
        }
    }
}

/// Returns true if the values are bitwise identical, ignoring NaN payloads.
fn is_identical(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Float4(a), Value::Float4(b)) => a.to_bits() == b.to_bits() || (a.is_nan() && b.is_nan()),
        (Value::Float8(a), Value::Float8(b)) => a.to_bits() == b.to_bits() || (a.is_nan() && b.is_nan()),
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_identical(a, b)),
        _ => a == b,
    }
}

/// Compares values in PostgreSQL's index order: NULL sorts last, also within arrays.
fn compare_in_index_order(a: &Value, b: &Value) -> Ordering {
    match (a, b) {
        (Value::Array(a), Value::Array(b)) => {
            let differing = a.iter().zip(b).map(|(x, y)| compare_in_index_order(x, y)).find(|o| o.is_ne());
            differing.unwrap_or(a.len().cmp(&b.len()))
        }
        _ => a.is_null().cmp(&b.is_null()).then_with(|| a.compare(b).unwrap_or(Ordering::Equal)),
    }
}

/// Returns the element at `position` of an Arrow array of type `ty`.
fn value_at(ty: &SqlType, array: &ArrayRef, position: usize) -> Value {
    if array.is_null(position) {
        return Value::Null;
    }
    match ty {
        SqlType::Bool => Value::Bool(array.as_boolean().value(position)),
        SqlType::Int2 => Value::Int2(array.as_primitive::<Int16Type>().value(position)),
        SqlType::Int4 => Value::Int4(array.as_primitive::<Int32Type>().value(position)),
        SqlType::Int8 => Value::Int8(array.as_primitive::<Int64Type>().value(position)),
        SqlType::Float4 => Value::Float4(array.as_primitive::<Float32Type>().value(position)),
        SqlType::Float8 => Value::Float8(array.as_primitive::<Float64Type>().value(position)),
        SqlType::Numeric(limits) => Value::Numeric(
            array.as_primitive::<Decimal128Type>().value(position),
            limits.map_or(UNCONSTRAINED_SCALE, |(_, scale)| scale),
        ),
        SqlType::Text
        | SqlType::Varchar(_)
        | SqlType::Char(_)
        | SqlType::Uuid
        | SqlType::Json
        | SqlType::Jsonb
        | SqlType::Inet => Value::Text(array.as_string::<i32>().value(position).into()),
        SqlType::Exact(exact) => Value::exact(exact, array.as_string::<i32>().value(position).into()),
        SqlType::Bytea => Value::Bytea(array.as_binary::<i32>().value(position).into()),
        SqlType::Date => Value::Date(array.as_primitive::<Date32Type>().value(position)),
        SqlType::Time(_) => Value::Time(array.as_primitive::<Time64MicrosecondType>().value(position)),
        SqlType::Timestamp(_) => Value::Timestamp(array.as_primitive::<TimestampMicrosecondType>().value(position)),
        SqlType::TimestampTz(_) => Value::TimestampTz(array.as_primitive::<TimestampMicrosecondType>().value(position)),
        SqlType::Interval => unreachable!("intervals are never generated"),
        SqlType::Array(item) => {
            let items = array.as_list::<i32>().value(position);
            Value::Array((0..items.len()).map(|position| value_at(item, &items, position)).collect())
        }
    }
}

pub(crate) fn codec(columns: &[(u16, SqlType)], indexes: Vec<Index>) -> TableCodec {
    let column = |(id, ty): &(u16, SqlType)| Column::new(ColumnId(*id), format!("c{id}"), ty.clone());
    let table = Table {
        next_column: columns.last().map_or(0, |(id, _)| id + 1),
        key: columns.first().map(|(id, _)| ColumnId(*id)).into_iter().collect(),
        next_index: indexes.len() as u16 + 1,
        indexes,
        ..Table::new(RelationId(1), "t".into(), columns.iter().map(column).collect())
    };
    TableCodec::new(Arc::new(table)).expect("the key and the indexes should refer to existing columns")
}

/// Checks the row encoding:
/// - Rows round-trip.
/// - Decoding a corrupt row returns values of the right type or `DataCorrupted`. It never panics or reads past the row.
/// - Decoding to Arrow and decoding to values agree, including on whether the row is corrupt.
pub fn row_encoding_properties_hold(data: &[u8]) {
    let mut generator = Generator(data);
    let mut columns: Vec<(u16, SqlType)> = vec![];
    for _ in 0..=generator.below(9) {
        let slot = columns.last().map_or(0, |(slot, _)| slot + 1) + generator.below(3) as u16;
        columns.push((slot, generator.sql_type()));
    }
    let row: Row = columns.iter().map(|(_, ty)| generator.value(ty, true)).collect();
    let mut stored = vec![];
    encode_row(&columns, &row, &mut stored).expect("values should match the column types");

    let missing = Value::Text("added later".into());
    let reader = RowReader::new(&stored).expect("a freshly encoded row should be readable");
    for ((slot, ty), value) in columns.iter().zip(&row) {
        let decoded = reader.value(*slot, ty, &missing).expect("a freshly encoded row should be readable");
        assert!(is_identical(&decoded, value), "{ty}: {value:?} was decoded as {decoded:?}");
    }
    let last = columns.last().map_or(0, |(slot, _)| *slot);
    for slot in (0..last).filter(|slot| columns.iter().all(|(used_slot, _)| used_slot != slot)) {
        assert_eq!(
            reader.value(slot, &SqlType::Text, &missing).ok(),
            Some(Value::Null),
            "an unused slot should read as NULL"
        );
    }
    assert_eq!(reader.value(last + 1, &SqlType::Text, &missing).ok(), Some(missing.clone()));

    // Trailing bytes must be ignored, and a truncated row must never yield wrong values.
    let longer = [&stored[..], &[0xa5; 9]].concat();
    let truncated = &stored[..usize::from(u16::from_be_bytes(generator.array())) % (stored.len() + 1)];
    for (bytes, is_complete) in [(&longer[..], true), (truncated, false)] {
        let Ok(reader) = RowReader::new(bytes) else {
            assert!(!is_complete);
            continue;
        };
        for ((slot, ty), value) in columns.iter().zip(&row) {
            match reader.value(*slot, ty, &missing) {
                Ok(decoded) => assert!(is_identical(&decoded, value), "{ty}: {value:?} became {decoded:?}"),
                Err(error) => assert!(!is_complete && error.kind() == ErrorKind::DataCorrupted),
            }
        }
    }

    generator.mutate(&mut stored);
    check_corrupt_row(&columns, &stored);
    check_corrupt_row(&columns, generator.0);
}

/// A damaged integer can look like that of a widened column.
pub(crate) fn is_decoding_error(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::DataCorrupted | ErrorKind::SerializationFailure)
}

/// Decodes arbitrary bytes through every read path and checks that the results agree.
fn check_corrupt_row(columns: &[(u16, SqlType)], stored: &[u8]) {
    let codec = codec(columns, vec![]);
    let values = codec.decode(stored);
    if let Err(error) = &values {
        assert!(is_decoding_error(error.kind()));
    }
    for (position, (slot, ty)) in columns.iter().enumerate() {
        let value = RowReader::new(stored).and_then(|reader| reader.value(*slot, ty, &Value::Null));
        let mut batch = BatchBuilder::new(&codec, &[position], 1).expect("the column should exist");
        let arrow = batch.push(stored).and_then(|()| batch.finish());
        match (value, arrow) {
            (Ok(value), Ok(arrow)) => {
                let from_arrow = value_at(ty, arrow.column(0), 0);
                assert!(is_identical(&value, &from_arrow), "{ty}: {value:?} is {from_arrow:?} in Arrow");
                // Any decoded value can be formatted as text and encoded as a key, unless it is corrupt exact text.
                text::to_text(ty, &value);
                let key = encode_value(ty, &value, true, &mut vec![]);
                assert!(key.is_ok() || matches!(ty, SqlType::Exact(_)), "{ty}: {value:?} has no key: {key:?}");
            }
            (Err(value), Err(arrow)) => {
                assert!(value.kind() == arrow.kind() && is_decoding_error(value.kind()))
            }
            (value, arrow) => panic!("{ty}: value decoding returned {value:?}, but Arrow decoding returned {arrow:?}"),
        }
    }
}

/// Checks the key encoding:
/// - Byte order matches value order, column by column.
/// - No key is a proper prefix of another.
/// - An encoded range contains exactly the keys within its bounds.
/// - An index entry resolves to its row. A corrupt entry yields `DataCorrupted` or an arbitrary key.
pub fn key_encoding_properties_hold(data: &[u8]) {
    let mut generator = Generator(data);
    let nullable = generator.below(2) == 1;
    let types: Vec<(usize, SqlType)> =
        (0..=generator.below(3)).map(|position| (position, generator.sql_type())).collect();
    let tuple =
        |generator: &mut Generator<'_>| -> Row { types.iter().map(|(_, ty)| generator.value(ty, nullable)).collect() };
    let prefix = key_prefix(u32::from_be_bytes(generator.array()), u16::from_be_bytes(generator.array()));
    let encode = |values: &[Value]| {
        let mut out = prefix.clone();
        for ((_, ty), value) in types.iter().zip(values) {
            encode_value(ty, value, nullable, &mut out).expect("the value should match its type");
        }
        out
    };
    let compare = |a: &[Value], b: &[Value]| {
        a.iter().zip(b).map(|(a, b)| compare_in_index_order(a, b)).find(|o| o.is_ne()).unwrap_or(Ordering::Equal)
    };

    let mut tuples: Vec<Row> = (0..4).map(|_| tuple(&mut generator)).collect();
    // Add a tuple that differs from the first in at most one column.
    let mut similar = tuples[0].clone();
    let position = generator.below(types.len());
    similar[position] = generator.value(&types[position].1, nullable);
    tuples.push(similar);
    let encoded: Vec<Vec<u8>> = tuples.iter().map(|t| encode(t)).collect();
    for (a, key_a) in tuples.iter().zip(&encoded) {
        for (b, key_b) in tuples.iter().zip(&encoded) {
            let expected = compare(a, b);
            assert_eq!(key_a.cmp(key_b), expected, "{types:?}: {a:?} and {b:?}");
            assert!(
                expected.is_eq() || !key_a.starts_with(key_b),
                "{types:?}: the key of {b:?} is a prefix of the key of {a:?}"
            );
        }
    }

    let mut bound = |values: &Row| {
        let values = values[..=generator.below(types.len())].to_vec();
        match generator.below(5) {
            0 => Bound::Unbounded,
            1 | 2 => Bound::Included(values),
            _ => Bound::Excluded(values),
        }
    };
    let lower = bound(&tuples[1]);
    let upper = bound(&tuples[2]);
    let key_types: Vec<_> =
        types.iter().map(|(at, ty)| (*at, KeyType { ty: ty.clone(), widened_from: None })).collect();
    let (from, to) =
        byte_range(&prefix, &key_types, nullable, &lower, &upper).expect("the bounds should match the key types");
    for (values, key) in tuples.iter().zip(&encoded) {
        // `zip` compares only as many columns as the bound has.
        let above = match &lower {
            Bound::Unbounded => true,
            Bound::Included(bound) => compare(values, bound).is_ge(),
            Bound::Excluded(bound) => compare(values, bound).is_gt(),
        };
        let below = match &upper {
            Bound::Unbounded => true,
            Bound::Included(bound) => compare(values, bound).is_le(),
            Bound::Excluded(bound) => compare(values, bound).is_lt(),
        };
        let inside = *key >= from && to.as_ref().is_none_or(|to| key < to);
        assert_eq!(inside, above && below, "{types:?}: {values:?} in {lower:?}..{upper:?}");
    }
    check_index_entries(&mut generator);
}

/// Checks the entries of an index on all columns of a table whose primary key is the first column.
fn check_index_entries(generator: &mut Generator<'_>) {
    let columns: Vec<(u16, SqlType)> =
        (0..=generator.below(3) as u16).map(|slot| (slot, generator.sql_type())).collect();
    let index = Index {
        unique: generator.below(2) == 1,
        ..Index::new(IndexId(1), "i", columns.iter().map(|(slot, _)| ColumnId(*slot)).collect())
    };
    let codec = codec(&columns, vec![index]);
    let mut row: Row = columns.iter().map(|(_, ty)| generator.value(ty, true)).collect();
    row[0] = generator.value(&columns[0].1, false);
    let row_key = codec.key_of(7, &row).expect("the row should match the table");
    let index = codec.index(1).expect("the index should exist");
    let Ok(Some(entry)) = codec.index_entries(index, 7, &row, &row_key).map(Iterator::last) else {
        // The values are too long for an index entry.
        return;
    };
    assert_eq!(codec.row_key_of_entry(index, 7, &entry.key, &entry.payload).ok().as_ref(), Some(&row_key));
    assert_eq!(entry.exclusive, index.unique && !row.iter().any(Value::is_null));
    let mut key = entry.key;
    let mut payload = entry.payload;
    generator.mutate(&mut key);
    generator.mutate(&mut payload);
    if let Err(error) = codec.row_key_of_entry(index, 7, &key, &payload) {
        assert_eq!(error.kind(), ErrorKind::DataCorrupted);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    /// Returns the proptest configuration. `PROPTEST_CASES` overrides the number of cases. A failure prints the minimal
    /// input and how to reproduce it.
    fn cases(default: u32) -> ProptestConfig {
        let configured = std::env::var("PROPTEST_CASES").ok().and_then(|n| n.parse().ok());
        ProptestConfig::with_cases(configured.unwrap_or(default))
    }

    proptest! {
        #![proptest_config(cases(4_000))]

        #[test]
        fn row_encoding_properties_hold(data in prop::collection::vec(any::<u8>(), 0..400)) {
            super::row_encoding_properties_hold(&data);
        }

        #[test]
        fn key_encoding_properties_hold(data in prop::collection::vec(any::<u8>(), 0..400)) {
            super::key_encoding_properties_hold(&data);
        }
    }
}
