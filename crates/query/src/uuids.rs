//! Time-ordered UUIDs (version 7) in PostgreSQL 18's layout: milliseconds, a 12-bit fraction of a millisecond, and
//! random bits.
//!
//! Invariant: each UUID is greater than the previous one from this process, even if the clock goes backwards.

use atoll_model::clock;
use atoll_ports::broker::Record;
use std::sync::atomic::{AtomicU64, Ordering};
use uuid::Uuid;

/// Number of bits in the sub-millisecond fraction.
const FRACTION_BITS: u32 = 12;

/// Bit offset of the timestamp.
const TIME_SHIFT: u32 = 80;

/// The version field, shifted into position.
const VERSION: u128 = 7 << 76;

/// The time of the last UUID, in 4096ths of a millisecond.
static LAST: AtomicU64 = AtomicU64::new(0);

fn ticks(micros: i64) -> u64 {
    let micros = u64::try_from(micros).unwrap_or_default();
    ((micros / 1000) << FRACTION_BITS) + (((micros % 1000) << FRACTION_BITS) / 1000)
}

fn of_ticks(ticks: u64, random: u128) -> Uuid {
    let millis = u128::from(ticks >> FRACTION_BITS);
    let fraction = u128::from(ticks & ((1 << FRACTION_BITS) - 1));
    Uuid::from_u128((millis << TIME_SHIFT) | VERSION | (fraction << 64) | random)
}

fn ticks_of(uuid: Uuid) -> u64 {
    let (high, _) = uuid.as_u64_pair();
    ((high >> (TIME_SHIFT - 64)) << FRACTION_BITS) | (high & ((1 << FRACTION_BITS) - 1))
}

/// Generates a UUID that is greater than `previous`, which may come from a clock that was ahead of this one.
pub fn next_after(previous: Uuid) -> Uuid {
    let next = next();
    if next > previous { next } else { of_ticks(ticks_of(previous) + 1, next.as_u128() & u128::from(u64::MAX)) }
}

/// Generates the next UUID.
pub fn next() -> Uuid {
    let now = ticks(clock::now());
    let advance = |last: u64| Some(now.max(last + 1));
    // The closure always returns `Some`, so the update cannot fail.
    let last = LAST.try_update(Ordering::Relaxed, Ordering::Relaxed, advance).unwrap_or_else(|last| last);
    // The low 64 bits of a version 4 UUID are the variant and 62 random bits.
    let random = Uuid::new_v4().as_u128() & u128::from(u64::MAX);
    of_ticks(now.max(last + 1), random)
}

/// Returns the smallest UUID for a time in microseconds since the Unix epoch.
pub fn min_for_time(micros: i64) -> String {
    of_ticks(ticks(micros), 1 << 63).to_string()
}

/// Derives an event ID for a Kafka record that has none. The ID contains the record's timestamp, with the topic,
/// partition and offset in place of the fraction and random bits.
pub fn of_record(topic: &str, record: &Record) -> String {
    // Use FNV-1a, because the hash must be stable across releases.
    let topic = topic.bytes().fold(0x811c_9dc5, |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let partition_hash = u64::from(topic.wrapping_add_signed(record.partition));
    let millis = ticks(record.time) >> FRACTION_BITS;
    let rest = (1 << 63) | ((partition_hash & 0xf_ffff) << 42) | (record.offset.unsigned_abs() & ((1 << 42) - 1));
    let uuid = of_ticks((millis << FRACTION_BITS) | (partition_hash >> 20), rest.into());
    uuid.hyphenated().encode_lower(&mut Uuid::encode_buffer()).to_owned()
}

/// Returns the time of a version 7 UUID, in microseconds since the Unix epoch.
pub fn time_of(uuid: &str) -> Option<i64> {
    atoll_sql::types::Uuid::parse(uuid).ok()?.unix_micros()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uuids_increase_and_encode_their_time() {
        let before = clock::now();
        let uuids: Vec<String> = (0..10_000).map(|_| next().to_string()).collect();
        assert!(uuids.is_sorted_by(|a, b| a < b));
        let time = time_of(&uuids[0]).unwrap_or_default();
        assert!((before - 1..=clock::now()).contains(&time), "{time} {before}");
        assert_eq!(uuids[0].as_bytes()[14], b'7');
        assert!(matches!(uuids[0].as_bytes()[19], b'8'..=b'b'), "{}", uuids[0]);
        assert!(min_for_time(before) < uuids[0] && min_for_time(time + 3_600_000_000) > uuids[9_999]);
        assert_eq!(time_of("0190163d-8694-739b-aea5-966c26f8ad91"), Some(1_718_360_049_300_225));
        assert_eq!(
            (time_of("00000000-0000-0000-0000-000000000000"), time_of("5b30857f-0bfa-48b5-ac0b-5c64e28078d1")),
            (None, None)
        );
    }
}
