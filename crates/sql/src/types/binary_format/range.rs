//! The binary formats of ranges and multiranges.
//!
//! Invariant: a range is a byte of flags followed by its finite bounds. A multirange is a count followed by ranges.

use super::composite::{decode_item, encode_item};
use crate::types::{Datum, Ranges, Settings, Type};
use atoll_model::binary::Reader;
use atoll_model::{Error, ErrorKind, Result};

const EMPTY: u8 = 1;
const LOWER_INCLUDED: u8 = 2;
const UPPER_INCLUDED: u8 = 4;
const LOWER_INFINITE: u8 = 8;
const UPPER_INFINITE: u8 = 16;

pub(super) fn decode(bytes: &[u8], ty: &Type, settings: &Settings) -> Result<Datum> {
    let mut reader = Reader::new(bytes);
    let value = match ty.range() {
        Some(range) => Datum::Multirange(Ranges::collect(
            (0..reader.i32()?.cast_unsigned()).map(|_| part(&mut reader, &range, settings)?.get::<&Ranges>().cloned()),
        )?),
        None => Datum::Range(decode_range(&mut reader, ty, settings)?),
    };
    reader.finish().map(|()| value)
}

fn decode_range(reader: &mut Reader<'_>, ty: &Type, settings: &Settings) -> Result<Ranges> {
    let [flags] = reader.array::<1>()?;
    let Some(subtype) = ty.subtype().filter(|_| flags & EMPTY == 0) else { return Ok(Ranges::default()) };
    let mut bound =
        |infinite: u8| if flags & infinite == 0 { part(reader, &subtype, settings) } else { Ok(Datum::Null) };
    let lower = bound(LOWER_INFINITE)?;
    let upper = bound(UPPER_INFINITE)?;
    Ranges::new(ty, (lower, flags & LOWER_INCLUDED != 0), (upper, flags & UPPER_INCLUDED != 0))
}

/// Reads a value with its length. It cannot be NULL.
fn part(reader: &mut Reader<'_>, ty: &Type, settings: &Settings) -> Result<Datum> {
    match decode_item(reader, ty, settings)? {
        Datum::Null => Err(Error::new(ErrorKind::ProtocolViolation, "insufficient data left in message")),
        value => Ok(value),
    }
}

pub(super) fn encode(range: &Ranges, out: &mut Vec<u8>) {
    let Some(span) = range.spans().first() else { return out.push(EMPTY) };
    let lower = &span.lower.value;
    let upper = &span.upper.value;
    let flags = [
        (span.includes_lower(), LOWER_INCLUDED),
        (span.includes_upper(), UPPER_INCLUDED),
        (lower.is_null(), LOWER_INFINITE),
        (upper.is_null(), UPPER_INFINITE),
    ];
    out.push(flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).sum());
    for bound in [lower, upper].into_iter().filter(|bound| !bound.is_null()) {
        encode_item(bound, None, out);
    }
}

pub(super) fn encode_multirange(ranges: &Ranges, out: &mut Vec<u8>) {
    out.extend_from_slice(&(ranges.spans().len() as u32).to_be_bytes());
    for span in ranges.spans() {
        encode_item(&Datum::Range(Ranges::of([span.clone()])), None, out);
    }
}
