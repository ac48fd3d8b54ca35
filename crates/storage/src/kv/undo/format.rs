//! The keys of the undo log's tree.
//!
//! ```text
//! event:  [generation: u64][0][stamp: u64][number in the round: u64]
//! record: [generation: u64][1][name of the space][0][escaped key][0 0][time: u64 u64]
//! ```
//!
//! Numbers are big-endian, and escaping appends 0xff to each zero byte. A record's key without the time is its *head*.
//! Its value is the previous stored value, or empty if there was none.
//!
//! Invariant: the records of a generation and space sort by key and then by time, even if one key is a prefix of
//! another. Test: `reads_at_past_times_match_the_model`.

use atoll_model::CommitTime;
use fjall::Slice;

use crate::kv::space::Space;

const EVENT: u8 = 0;
const RECORD: u8 = 1;
const TIME_BYTES: usize = 16;

/// Returns the key that precedes all others of a generation.
pub(super) fn generation_start(generation: u64) -> Slice {
    Slice::new(&generation.to_be_bytes())
}

pub(super) fn event_prefix(generation: u64) -> Vec<u8> {
    [generation.to_be_bytes().as_slice(), &[EVENT]].concat()
}

pub(super) fn event_key(generation: u64, stamp: u64, number: u64) -> Vec<u8> {
    [event_prefix(generation).as_slice(), &stamp.to_be_bytes(), &number.to_be_bytes()].concat()
}

pub(super) fn record_prefix(generation: u64) -> Vec<u8> {
    [generation.to_be_bytes().as_slice(), &[RECORD]].concat()
}

fn prefix_bytes(space: &Space) -> usize {
    size_of::<u64>() + space.name.len() + 2
}

pub(super) fn record_key(generation: u64, space: &Space, key: &[u8], time: CommitTime) -> Vec<u8> {
    let mut out = Vec::with_capacity(prefix_bytes(space) + 2 * (key.len() + 1) + TIME_BYTES);
    out.extend_from_slice(&generation.to_be_bytes());
    out.push(RECORD);
    out.extend_from_slice(space.name.as_bytes());
    out.push(0);
    for &byte in key {
        out.push(byte);
        if byte == 0 {
            out.push(0xff);
        }
    }
    out.extend_from_slice(&[0, 0]);
    out.extend_from_slice(&encode_time(time));
    out
}

/// Returns the key that follows all records of a generation and space.
pub(super) fn records_end(generation: u64, space: &Space) -> Vec<u8> {
    [generation.to_be_bytes().as_slice(), &[RECORD], space.name.as_bytes(), &[1]].concat()
}

pub(super) fn encode_time(time: CommitTime) -> [u8; TIME_BYTES] {
    ((u128::from(time.micros) << 64) | u128::from(time.counter)).to_be_bytes()
}

/// Splits a record's key into its head and its encoded time.
pub(super) fn split(record_key: &[u8]) -> (&[u8], &[u8]) {
    record_key.split_at(record_key.len().saturating_sub(TIME_BYTES))
}

/// Returns the name of the space and the key that a record refers to.
pub(super) fn parse_record_key(record_key: &[u8]) -> Option<(&str, Slice)> {
    let rest = split(record_key).0.get(size_of::<u64>() + 1..)?;
    let (name, key) = rest.split_at(rest.iter().position(|byte| *byte == 0)?);
    Some((std::str::from_utf8(name).ok()?, unescape(key.get(1..key.len().checked_sub(2)?)?)))
}

/// Returns the key that a head refers to.
pub(super) fn key_of(space: &Space, head: &[u8]) -> Slice {
    unescape(head.get(prefix_bytes(space)..head.len().saturating_sub(2)).unwrap_or_default())
}

fn unescape(escaped: &[u8]) -> Slice {
    let mut escaped = escaped.iter();
    let mut key = Vec::with_capacity(escaped.len());
    while let Some(&byte) = escaped.next() {
        key.push(byte);
        if byte == 0 {
            escaped.next();
        }
    }
    Slice::from(key)
}
