//! `hashtext` and related functions, which applications use for advisory lock keys and to assign rows to buckets.
//!
//! Invariant: the results equal PostgreSQL's, which uses Bob Jenkins' lookup3 hash over the bytes.

use super::Call;
use super::registry::{Implementation, Registry};
use super::type_io::binary_format;
use crate::stack::grow;
use crate::types::{Datum, Extended, Jsonb, Numeric, Ranges, unpadded};
use atoll_model::{Error, Result};

#[rustfmt::skip]
const FUNCTIONS: &[&str] = &[
    "hash_array", "hash_array_extended", "hash_numeric", "hash_numeric_extended", "hash_record", "hash_record_extended",
    "hashbpchar", "hashbpcharextended", "hashchar", "hashcharextended", "hashfloat4", "hashfloat4extended",
    "hashfloat8", "hashfloat8extended", "hashinet", "hashinetextended", "hashint2", "hashint2extended", "hashint4",
    "hashint4extended", "hashint8", "hashint8extended", "hashmacaddr", "hashmacaddrextended", "hashmacaddr8",
    "hashmacaddr8extended", "hashname", "hashnameextended", "hashoid", "hashoidextended", "hashtext",
    "hashtextextended", "interval_hash", "interval_hash_extended", "jsonb_hash", "jsonb_hash_extended", "pg_lsn_hash",
    "pg_lsn_hash_extended", "time_hash", "time_hash_extended", "timestamp_hash", "timestamp_hash_extended",
    "timetz_hash", "timetz_hash_extended", "uuid_hash", "uuid_hash_extended", "hash_range", "hash_range_extended",
    "hash_multirange", "hash_multirange_extended", "hashtid", "hashtidextended", "hashoidvector",
    "hashoidvectorextended",
];

/// The bits that the start of a `jsonb` array or object flips in each half of the hash.
const JSONB_ARRAY: i64 = 0x4000_0000_4000_0000;
const JSONB_OBJECT: i64 = 0x2000_0000_2000_0000;

pub(super) fn register(registry: &mut Registry) {
    registry.add(FUNCTIONS, Implementation::Scalar(hash_argument));
}

/// A function with a seed returns 64 bits, and one without returns 32.
fn hash_argument(call: &Call<'_>) -> Result<Datum> {
    let seed = call.argument::<Option<i64>>(1)?;
    let result = match call.argument::<&Datum>(0)? {
        Datum::Array(oids) if call.name.starts_with("hashoidvector") => {
            let bytes: Vec<u8> = oids.elements().iter().flat_map(|oid| binary_format(oid).into_iter().rev()).collect();
            hash(&bytes, seed.unwrap_or(0))
        }
        value => hash_value(value, seed.unwrap_or(0))?,
    };
    Ok(if seed.is_some() { Datum::Int8(result) } else { Datum::Int4(result as i32) })
}

fn hash_value(value: &Datum, seed: i64) -> Result<i64> {
    // Hashes a signed big-endian integer.
    let integer = |bytes: &[u8]| {
        let sign = i64::from(bytes[0].cast_signed() >> 7);
        hash(&fold(bytes.iter().fold(sign, |number, byte| (number << 8) | i64::from(*byte))), seed)
    };
    Ok(match value {
        Datum::Null => 0,
        Datum::Text(text) => hash(text.as_bytes(), seed),
        Datum::Bpchar(text) => hash(unpadded(text).as_bytes(), seed),
        Datum::Int2(_) | Datum::Int4(_) | Datum::Int8(_) => hash(&fold(value.get()?), seed),
        Datum::Oid(oid) | Datum::NamedOid(oid, _) => hash(&oid.to_le_bytes(), seed),
        Datum::Bytea(_) | Datum::Uuid(_) | Datum::Extended(Extended::MacAddress(_)) => {
            hash(&binary_format(value), seed)
        }
        Datum::Bool(_) | Datum::Char(_) | Datum::Extended(Extended::Lsn(_)) => integer(&binary_format(value)),
        Datum::Date(_) | Datum::Time(_) | Datum::Timestamp(_) | Datum::TimestampTz(_) => integer(&binary_format(value)),
        // The time, and then the zone.
        Datum::TimeTz(_) => binary_format(value).chunks(8).fold(0, |result, part| result ^ integer(part)),
        Datum::Interval(interval) => hash(&fold(interval.length() as i64), seed),
        Datum::Float4(_) | Datum::Float8(_) => match value.get::<f64>()? {
            0.0 => seed,
            float if float.is_nan() => hash(&f64::NAN.to_le_bytes(), seed),
            float => hash(&float.to_le_bytes(), seed),
        },
        Datum::Extended(Extended::Tid(_)) => {
            let mut bytes = binary_format(value);
            bytes.as_chunks_mut::<2>().0.iter_mut().for_each(|pair| pair.reverse());
            hash(&bytes, seed)
        }
        Datum::Numeric(number) => hash_numeric(number, seed),
        Datum::Inet(_) | Datum::Cidr(_) => {
            // The family and the length of the prefix, and then the address.
            let bytes = binary_format(value);
            hash(&[&bytes[..2], &bytes[4..]].concat(), seed)
        }
        Datum::Jsonb(json) if json.kind().is_scalar() => add_jsonb(JSONB_ARRAY, json, seed),
        Datum::Jsonb(json) if json.text_size() == "[]".len() => seed,
        Datum::Jsonb(json) => add_jsonb(0, json, seed),
        Datum::Range(range) => hash_spans(range, seed)?.pop().unwrap_or_else(|| rotate_halves(hash(&fold(1), seed))),
        Datum::Multirange(ranges) => {
            hash_spans(ranges, seed)?.into_iter().fold(1_i64, |sum, own| sum.wrapping_mul(31).wrapping_add(own))
        }
        Datum::Array(array) => hash_list(1, array.elements(), seed)?,
        Datum::Record(record) => hash_list(0, record.values(), seed)?,
        _ => return Err(Error::unsupported("hashing is not supported for the type of an element or a field")),
    })
}

fn hash_list(start: i64, values: &[Datum], seed: i64) -> Result<i64> {
    let add = |sum: i64, value: &Datum| hash_value(value, seed).map(|own| sum.wrapping_mul(31).wrapping_add(own));
    grow(|| values.iter().try_fold(start, add))
}

/// Hashes the digits and the weight of the binary format, but not the sign.
fn hash_numeric(number: &Numeric, seed: i64) -> i64 {
    let mut bytes = Vec::new();
    number.encode(&mut bytes);
    let (header, digits) = bytes.split_at_mut(8);
    if digits.is_empty() {
        return seed.wrapping_sub(i64::from(number.is_finite()));
    }
    digits.as_chunks_mut::<2>().0.iter_mut().for_each(|pair| pair.reverse());
    hash(digits, seed) ^ i64::from(i16::from_be_bytes([header[2], header[3]]))
}

/// Hashes the bounds of each range with PostgreSQL's flags, of which the lowest marks an empty range.
fn hash_spans(ranges: &Ranges, seed: i64) -> Result<Vec<i64>> {
    let mut hashes = Vec::new();
    for span in ranges.spans() {
        let lower = &span.lower.value;
        let upper = &span.upper.value;
        let flags = [upper.is_null(), lower.is_null(), span.includes_upper(), span.includes_lower(), false];
        let flags = flags.into_iter().fold(0, |all, flag| 2 * all + i64::from(flag));
        hashes.push(rotate_halves(hash(&fold(flags), seed) ^ hash_value(lower, seed)?) ^ hash_value(upper, seed)?);
    }
    Ok(hashes)
}

fn rotate_halves(state: i64) -> i64 {
    let rotate = |half: i64| i64::from((half as u32).rotate_left(1));
    (rotate(state >> 32) << 32) | rotate(state)
}

fn add_jsonb(state: i64, value: &Jsonb, seed: i64) -> i64 {
    let add = |state: i64, own: i64| rotate_halves(state) ^ own;
    grow(|| match value {
        Jsonb::Null => add(state, seed.wrapping_add(1)),
        Jsonb::Bool(flag) if seed == 0 => add(state, if *flag { 2 } else { 4 }),
        Jsonb::Bool(flag) => add(state, hash(&fold(i64::from(*flag)), seed)),
        Jsonb::Number(number) => add(state, hash_numeric(number, seed)),
        Jsonb::String(text) => add(state, hash(text.as_bytes(), seed)),
        Jsonb::Array(elements) => elements.iter().fold(state ^ JSONB_ARRAY, |state, own| add_jsonb(state, own, seed)),
        Jsonb::Object(members) => members.iter().fold(state ^ JSONB_OBJECT, |state, (key, own)| {
            add_jsonb(add(state, hash(key.as_bytes(), seed)), own, seed)
        }),
    })
}

/// Reduces an integer to 32 bits, so that equal integers of different widths have the same hash.
fn fold(value: i64) -> [u8; 4] {
    ((value ^ (value >> 32) ^ (value >> 63)) as u32).to_le_bytes()
}

fn mix([mut a, mut b, mut c]: [u32; 3]) -> [u32; 3] {
    for (first, second) in [(4, 6), (16, 19)] {
        a = a.wrapping_sub(c) ^ c.rotate_left(first);
        c = c.wrapping_add(b);
        b = b.wrapping_sub(a) ^ a.rotate_left(second);
        a = a.wrapping_add(c);
        c = c.wrapping_sub(b) ^ b.rotate_left(if first == 4 { 8 } else { 4 });
        b = b.wrapping_add(a);
    }
    [a, b, c]
}

/// Returns the 64-bit hash. Its low half is the 32-bit hash.
fn hash(bytes: &[u8], seed: i64) -> i64 {
    // As in PostgreSQL, the length is truncated to 32 bits.
    let start = 0x9e37_79b9u32.wrapping_add(bytes.len() as u32).wrapping_add(3_923_095);
    let mut state = [start; 3];
    if seed != 0 {
        state[0] = state[0].wrapping_add((seed >> 32) as u32);
        state[1] = state[1].wrapping_add(seed as u32);
        state = mix(state);
    }
    let (chunks, remainder) = bytes.as_chunks::<12>();
    for chunk in chunks {
        for (word, four) in state.iter_mut().zip(chunk.as_chunks().0) {
            *word = word.wrapping_add(u32::from_le_bytes(*four));
        }
        state = mix(state);
    }
    for (offset, byte) in remainder.iter().enumerate() {
        // The lowest byte of the last word is reserved for the length.
        let shift = if offset < 8 { offset % 4 } else { offset % 4 + 1 } * 8;
        state[offset / 4] = state[offset / 4].wrapping_add(u32::from(*byte) << shift);
    }
    let [mut a, mut b, mut c] = state;
    c = (c ^ b).wrapping_sub(b.rotate_left(14));
    a = (a ^ c).wrapping_sub(c.rotate_left(11));
    b = (b ^ a).wrapping_sub(a.rotate_left(25));
    c = (c ^ b).wrapping_sub(b.rotate_left(16));
    a = (a ^ c).wrapping_sub(c.rotate_left(4));
    b = (b ^ a).wrapping_sub(a.rotate_left(14));
    c = (c ^ b).wrapping_sub(b.rotate_left(24));
    (i64::from(b) << 32) | i64::from(c)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from PostgreSQL 15.
    #[test]
    fn hashes_match_postgresql() {
        let short = |text: &str| hash(text.as_bytes(), 0) as i32;
        assert_eq!(short(""), -1_477_818_771);
        assert_eq!(short("migrations"), 331_260_518);
        assert_eq!(short("a longer text than twelve bytes"), 39_646_714);
        assert_eq!(hash(b"migrations", 7), -6_132_126_226_279_743_133);
    }
}
