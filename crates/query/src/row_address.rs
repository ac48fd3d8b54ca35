//! The `ctid` of a row, which encodes its key.
//!
//! Invariant: an address changes only with the key. Addresses of non-negative integer keys have the order of the keys,
//! so those of a table without a primary key follow the order of insertion on each node.

use crate::datums;
use atoll_model::{ColumnId, Domain, Error, ErrorKind, Result, SqlType, Table, Value};
use atoll_sql::eval::Restriction;
use atoll_sql::types::{Datum, Tid};
use std::cmp::Ordering;

/// Precedes an encoded key, so that the address is greater than that of any integer key.
const KEY_PREFIX: [u8; 8] = [1, 0, 0, 0, 0, 0, 0, 0];
/// Maximum size of a key that is decoded. A client can supply the bytes, so this also bounds their nesting.
const MAX_DECODED_BYTES: usize = 96;

/// Returns the address for a row ID of the row executor.
pub(crate) fn of(id: &[u8]) -> Result<Tid> {
    let invalid = |_| Error::new(ErrorKind::InvalidParameterValue, "invalid row ID");
    let (_fragment, key) = postcard::take_from_bytes::<usize>(id).map_err(invalid)?;
    Ok(match decode(key).as_deref() {
        Some([Datum::Int8(number @ 0..)]) => Tid::new(&number.to_be_bytes()),
        _ => Tid::new(&[&KEY_PREFIX[..], key].concat()),
    })
}

/// Returns the values of a key. Those of less common types are NULL.
fn decode(key: &[u8]) -> Option<Vec<Datum>> {
    let values: Vec<Value> = postcard::from_bytes(Some(key).filter(|key| key.len() <= MAX_DECODED_BYTES)?).ok()?;
    let values = values.into_iter().map(|value| match value {
        Value::Int2(number) => Datum::Int8(number.into()),
        Value::Int4(number) => Datum::Int8(number.into()),
        Value::Int8(number) => Datum::Int8(number),
        Value::Text(text) => Datum::from(text),
        _ => Datum::Null,
    });
    Some(values.collect())
}

fn key_of(address: &Datum) -> Option<Vec<Datum>> {
    match address.get::<&Tid>().ok()?.bytes() {
        number if number.len() <= KEY_PREFIX.len() => {
            Some(vec![Datum::Int8(number.iter().fold(0, |high, byte| high << 8 | i64::from(*byte)))])
        }
        bytes => decode(bytes.strip_prefix(&KEY_PREFIX)?),
    }
}

/// Returns the values that a restriction on `ctid` allows in the key columns, as far as they are known.
pub(crate) fn key_domains(table: &Table, restriction: &Restriction) -> Vec<(ColumnId, Domain)> {
    let Restriction::OneOf(addresses) = restriction else { return Vec::new() };
    let Some(keys) = addresses.iter().map(key_of).collect::<Option<Vec<_>>>() else { return Vec::new() };
    let domain = |(nth, position): (usize, usize)| {
        let column = &table.columns[position];
        let mut values: Vec<Value> = keys.iter().map(|key| stored(key.get(nth)?, &column.ty)).collect::<Option<_>>()?;
        values.sort_by(|a, b| a.compare(b).unwrap_or(Ordering::Equal));
        values.dedup();
        Some((column.id, Domain::Values(values)))
    };
    table.key_positions().into_iter().enumerate().filter_map(domain).collect()
}

fn stored(value: &Datum, ty: &SqlType) -> Option<Value> {
    match (value, ty) {
        (Datum::Int8(_), SqlType::Int2 | SqlType::Int4 | SqlType::Int8) => datums::equal_stored(value, ty),
        (Datum::Text(text), SqlType::Text | SqlType::Varchar(_) | SqlType::Uuid) => {
            datums::equal_stored(&datums::from_stored(Value::Text(text.to_string()), ty).ok()?, ty)
        }
        _ => None,
    }
}
