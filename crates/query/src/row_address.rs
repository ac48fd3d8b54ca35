//! The `ctid` of a row, which encodes its key.
//!
//! Each key has a *slot*, which determines the block and the offset. Keys that share a slot differ in the offset's
//! fraction. PostgreSQL's formats have none, so a client receives a [short address](crate::access::ShortAddresses).
//!
//! Invariants:
//! - An address changes only with the key. Addresses of positive integer keys have the order of the keys, so those of a
//!   table without a primary key follow the order of insertion on each node.
//! - The block fits a signed 32-bit integer, and the offset is a positive signed 16-bit integer. Clients rely on this
//!   when they decode an address, and when they divide a table into ranges of blocks.

use crate::{datums, row_id};
use atoll_model::{ColumnId, Domain, Result, SqlType, Table, Value};
use atoll_sql::algebra::ROW_ADDRESS;
use atoll_sql::eval::Restriction;
use atoll_sql::types::{Datum, Tid};
use std::cmp::Ordering;
use std::ops::Bound;

/// The size of the pages in which the catalog reports the size of a table.
pub(crate) const PAGE_BYTES: u64 = 8192;
pub(crate) const SLOTS_PER_BLOCK: u64 = (1 << 15) - 1;
/// The integer keys from 1 to this one have consecutive slots.
const SMALL_KEYS: u64 = 1 << 44;
/// Each incarnation of a node allocates hidden keys from the start of its own range of this size.
const RANGE_KEYS: u64 = 1 << 40;
/// The number of slots for each such range above the small keys. The rest of the range shares the last one.
const RANGE_SLOTS: u64 = 1 << 32;
/// The slot that all remaining integer keys share.
const OVERFLOW_SLOT: u64 = 3 * SMALL_KEYS;
/// The slot of the key 0. Negative keys count down from it.
pub(crate) const ZERO_SLOT: u64 = OVERFLOW_SLOT + RANGE_KEYS;
/// Maximum size of a key that is decoded. A client can supply the bytes, so this also bounds their nesting.
const MAX_DECODED_BYTES: usize = 96;

/// Returns the address for a row ID of the row executor.
pub(crate) fn of(id: &[u8]) -> Result<Tid> {
    row_id::key_bytes(id).map(of_key)
}

/// Returns the address for the encoded values of a key.
pub(crate) fn of_key(key: &[u8]) -> Tid {
    let (slot, fraction) = match decode(key).as_deref() {
        Some([Datum::Int8(number)]) => match slot_of(*number) {
            slot if first_key(slot) == *number => (slot, String::new()),
            slot => (slot, format!("{:020}", number.cast_unsigned())),
        },
        _ => {
            let digits = key.iter().flat_map(|byte| [byte / 100, byte / 10 % 10, byte % 10]);
            (0, digits.map(|digit| char::from(b'0' + digit)).collect())
        }
    };
    at_slot(slot, fraction)
}

/// Returns the address of a slot.
pub(crate) fn at_slot(slot: u64, fraction: String) -> Tid {
    Tid::new((slot / SLOTS_PER_BLOCK) as u32, (slot % SLOTS_PER_BLOCK) as u16 + 1, fraction)
}

fn slot_of(key: i64) -> u64 {
    if key <= 0 {
        return ZERO_SLOT - key.unsigned_abs().min(RANGE_KEYS);
    }
    let index = key.unsigned_abs() - 1;
    let Some(rest) = index.checked_sub(SMALL_KEYS) else { return index };
    OVERFLOW_SLOT.min(SMALL_KEYS + rest / RANGE_KEYS * RANGE_SLOTS + (rest % RANGE_KEYS).min(RANGE_SLOTS - 1))
}

/// Returns the integer key whose address is the slot without a fraction.
pub(crate) fn first_key(slot: u64) -> i64 {
    if slot > OVERFLOW_SLOT {
        return slot.cast_signed() - ZERO_SLOT.cast_signed();
    }
    let large = |rest: u64| SMALL_KEYS + rest / RANGE_SLOTS * RANGE_KEYS + rest % RANGE_SLOTS;
    slot.checked_sub(SMALL_KEYS).map_or(slot, large).cast_signed() + 1
}

/// Returns the slot of an address. For an offset that no row has, it is the nearest slot of the block.
pub(crate) fn slot_at(address: &Datum) -> Option<u64> {
    let (block, offset) = address.try_get::<&Tid>()?.position()?;
    Some(u64::from(block) * SLOTS_PER_BLOCK + u64::from(offset).clamp(1, SLOTS_PER_BLOCK) - 1)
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
    match (slot_at(address)?, address.try_get::<&Tid>()?.fraction()) {
        (slot, "") => Some(vec![Datum::Int8(first_key(slot))]),
        (0, digits) => {
            let bytes = (0..digits.len()).step_by(3).map(|at| digits.get(at..at + 3)?.parse::<u8>().ok());
            decode(&bytes.collect::<Option<Vec<u8>>>()?)
        }
        (_, digits) => Some(vec![Datum::Int8(digits.parse::<u64>().ok()?.cast_signed())]),
    }
}

/// Returns the values that the restrictions on `ctid` allow in the key columns, as far as they are known.
pub(crate) fn key_domains(table: &Table, restrictions: &[(usize, Restriction)]) -> Vec<(ColumnId, Domain)> {
    let mut first = 0;
    let mut last = u64::MAX;
    for (_, restriction) in restrictions.iter().filter(|(column, _)| *column == ROW_ADDRESS) {
        match restriction {
            Restriction::OneOf(addresses) => return listed_keys(table, addresses),
            Restriction::Above(address, _) => first = slot_at(address).unwrap_or(first),
            Restriction::Below(address, _) => last = slot_at(address).unwrap_or(last),
            Restriction::IsNull
            | Restriction::IsNotNull
            | Restriction::StartsWith(_)
            | Restriction::Terms(..)
            | Restriction::Near(_)
            | Restriction::Passes(_) => {}
        }
    }
    key_range(table, first, last).into_iter().collect()
}

/// Returns the values that the first key column can have in the slots from `first` to `last`.
fn key_range(table: &Table, first: u64, last: u64) -> Option<(ColumnId, Domain)> {
    if first == 0 && last >= OVERFLOW_SLOT {
        return None;
    }
    let column = &table.columns[*table.key_positions().first()?];
    let no_rows = (column.id, Domain::Values(Vec::new()));
    if table.key.len() > 1 || !matches!(column.ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8) {
        return (first > 0).then_some(no_rows);
    }
    if last >= OVERFLOW_SLOT {
        return None;
    }
    let key = |slot| datums::equal_stored(&Datum::Int8(first_key(slot)), &column.ty);
    let Some(lower) = key(first).filter(|_| first <= last) else { return Some(no_rows) };
    Some((column.id, Domain::Range(Bound::Included(lower), key(last + 1).map_or(Bound::Unbounded, Bound::Excluded))))
}

fn listed_keys(table: &Table, addresses: &[Datum]) -> Vec<(ColumnId, Domain)> {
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
