//! The functions on `bytea` and bit strings, encodings, hashes and random UUIDs.
//!
//! Invariant: positions in SQL count from 1, except those of the `get_…` and `set_…` functions, which count from 0.

mod bits;
mod bytes;
mod character_set;
mod encoding;
pub(super) mod position;

pub(super) use encoding::encode_base64;

use super::Environment;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::{Datum, Interval, TimestampTz, Uuid};
use atoll_model::{Error, ErrorKind, Result};
use md5::Md5;
use sha2::{Digest, Sha224, Sha256, Sha384, Sha512};

/// The limit of `gen_random_bytes`, as in the extension `pgcrypto`.
const MAX_RANDOM_BYTES: i32 = 1024;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "md5_text" (text: &str) => md5_hex(text.as_bytes());
        "md5_bytea" (data: &[u8]) => md5_hex(data);
        "sha224_bytea" (data: &[u8]) => Sha224::digest(data).to_vec();
        "sha256_bytea" (data: &[u8]) => Sha256::digest(data).to_vec();
        "sha384_bytea" (data: &[u8]) => Sha384::digest(data).to_vec();
        "sha512_bytea" (data: &[u8]) => Sha512::digest(data).to_vec();
        "gen_random_bytes" | "pg_random_bytes" (count: i32) => random_bytes(count, call.environment)?;
        "gen_random_uuid" | "pg_random_uuid" | "uuid_generate_v4" () => random_uuid(call.environment);
        "bytea_reverse" (data: &[u8]) => data.iter().rev().copied().collect::<Vec<u8>>();
        "crc32" (data: &[u8]) => crc(data, 0xEDB8_8320);
        "crc32c" (data: &[u8]) => crc(data, 0x82F6_3B78);
        "uuidv7_interval" (shift: Interval) => shifted_uuid(shift, call.environment)?;
        "uuid_extract_version" (uuid: Uuid) => (uuid.0[8] >> 6 == 2).then_some(i16::from(uuid.0[6] >> 4));
        "uuid_extract_timestamp" (uuid: Uuid) => uuid.unix_micros().map(TimestampTz::from_unix_micros);
    }
    bits::register(registry);
    bytes::register(registry);
    character_set::register(registry);
    encoding::register(registry);
}

/// Computes the 32-bit CRC with a polynomial whose bits are reversed.
fn crc(data: &[u8], polynomial: u32) -> i64 {
    let add = |crc: u32, byte: &u8| (0..8).fold(crc ^ u32::from(*byte), |crc, _| (crc >> 1) ^ ((crc & 1) * polynomial));
    i64::from(!data.iter().fold(u32::MAX, add))
}

/// Returns a version 7 UUID for the current time plus `shift`.
fn shifted_uuid(shift: Interval, environment: &dyn Environment) -> Result<Uuid> {
    if !shift.is_finite() {
        return Err(Error::new(ErrorKind::DatetimeOverflow, "interval out of range for UUID version 7"));
    }
    let time = environment.clock_time().checked_add(shift, &environment.settings().zone)?;
    let micros = u64::try_from(time.micros().saturating_sub(TimestampTz::from_unix_micros(0).micros()));
    let Some(micros) = micros.ok().filter(|micros| micros / 1000 < (1 << 48)) else {
        return Err(Error::invalid_value("timestamp out of range for UUID version 7"));
    };
    let mut uuid = random_uuid(environment);
    uuid.0[..8].copy_from_slice(&(((micros / 1000) << 16) | 0x7000 | (micros % 1000 * 4096 / 1000)).to_be_bytes());
    Ok(uuid)
}

fn md5_hex(data: &[u8]) -> String {
    let mut text = String::new();
    Datum::write_hex(&Md5::digest(data), &mut text);
    text
}

fn random_bytes(count: i32, environment: &dyn Environment) -> Result<Vec<u8>> {
    if !(1..=MAX_RANDOM_BYTES).contains(&count) {
        return Err(Error::invalid_value(format!("number of random bytes must be between 1 and {MAX_RANDOM_BYTES}")));
    }
    let mut bytes = vec![0; count as usize];
    environment.secure_random(&mut bytes);
    Ok(bytes)
}

/// Returns a UUID of version 4 (RFC 9562).
fn random_uuid(environment: &dyn Environment) -> Uuid {
    let mut bytes = [0_u8; 16];
    environment.secure_random(&mut bytes);
    bytes[6] = (bytes[6] & 0x0f) | 0x40;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    Uuid(bytes)
}

#[cfg(test)]
mod tests {
    #[test]
    fn md5_is_written_in_hexadecimal() {
        assert_eq!(super::md5_hex(b"abc"), "900150983cd24fb0d6963f7d28e17f72");
    }
}
