//! The digests of the extension `pgcrypto`, and the UUIDs of the extension `uuid-ossp` (RFC 9562).
//!
//! Invariant: no UUID contains a hardware address.

use crate::functions::Environment;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::{Datum, Uuid};
use atoll_model::{Error, Result};
use hmac::{Hmac, KeyInit, Mac};
use md5::Md5;
use sha1::Sha1;
use sha2::{Digest, Sha224, Sha256, Sha384, Sha512};

/// The intervals of 100 ns from the start of the Gregorian calendar to 1970.
const UNIX_EPOCH_TICKS: i64 = 0x01b2_1dd2_1381_4000;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "pg_digest" (data: &Datum, algorithm: &str) => hash(algorithm, bytes(data)?, None)?;
        "pg_hmac" (data: &Datum, key: &Datum, algorithm: &str) => hash(algorithm, bytes(data)?, Some(bytes(key)?))?;
        "uuid_nil" () => Uuid([0; 16]);
        "uuid_ns_dns" () => Uuid::parse("6ba7b810-9dad-11d1-80b4-00c04fd430c8")?;
        "uuid_ns_url" () => Uuid::parse("6ba7b811-9dad-11d1-80b4-00c04fd430c8")?;
        "uuid_ns_oid" () => Uuid::parse("6ba7b812-9dad-11d1-80b4-00c04fd430c8")?;
        "uuid_ns_x500" () => Uuid::parse("6ba7b814-9dad-11d1-80b4-00c04fd430c8")?;
        "uuid_generate_v1" | "uuid_generate_v1mc" () => time_based(call.environment);
        "uuid_generate_v3" (space: Uuid, name: &str) => uuid(3, &Md5::digest([&space.0[..], name.as_bytes()].concat()));
        "uuid_generate_v5" (space: Uuid, name: &str) =>
            uuid(5, &Sha1::digest([&space.0[..], name.as_bytes()].concat()));
    }
}

fn bytes(value: &Datum) -> Result<&[u8]> {
    if let Datum::Text(text) = value { Ok(text.as_bytes()) } else { value.get() }
}

/// Returns the digest of `data`, or its HMAC if there is a key.
fn hash(algorithm: &str, data: &[u8], key: Option<&[u8]>) -> Result<Vec<u8>> {
    macro_rules! with {
        ($hash:ty) => {{
            let Some(key) = key else { return Ok(<$hash>::digest(data).to_vec()) };
            let mac = Hmac::<$hash>::new_from_slice(key).map_err(|_| Error::internal("HMAC rejected the key"))?;
            Ok(mac.chain_update(data).finalize().into_bytes().to_vec())
        }};
    }
    match algorithm.to_ascii_lowercase().replace('-', "").as_str() {
        "md5" => with!(Md5),
        "sha1" => with!(Sha1),
        "sha224" => with!(Sha224),
        "sha256" => with!(Sha256),
        "sha384" => with!(Sha384),
        "sha512" => with!(Sha512),
        _ => Err(Error::invalid_value(format!("Cannot use \"{algorithm}\": No such hash algorithm"))),
    }
}

/// Sets the version and the variant in the first 16 bytes.
fn uuid(version: u8, source: &[u8]) -> Uuid {
    let mut bytes: [u8; 16] = std::array::from_fn(|index| source[index]);
    bytes[6] = (bytes[6] & 0x0f) | (version << 4);
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    Uuid(bytes)
}

/// Returns a UUID of version 1 with a random clock sequence and a random multicast address.
fn time_based(environment: &dyn Environment) -> Uuid {
    let ticks = (environment.clock_time().to_unix_micros().unwrap_or(0) * 10 + UNIX_EPOCH_TICKS).to_be_bytes();
    let mut random = [0; 8];
    environment.secure_random(&mut random);
    random[2] |= 0x03;
    uuid(1, &[&ticks[4..], &ticks[2..4], &ticks[..2], &random[..]].concat())
}
