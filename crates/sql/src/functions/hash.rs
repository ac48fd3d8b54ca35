//! `hashtext` and related functions, which applications use for advisory lock keys and to assign rows to buckets.
//!
//! Invariant: the results equal PostgreSQL's, which uses Bob Jenkins' lookup3 hash over the bytes.

use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Uuid;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "hashtext" | "hashname" (text: &str) => hash(text.as_bytes(), 0) as i32;
        "hashint2" | "hashint4" | "hashint8" (value: i64) => hash(&fold(value), 0) as i32;
        "uuid_hash" (uuid: Uuid) => hash(&uuid.0, 0) as i32;
        "hashtextextended" | "hashnameextended" (text: &str, seed: i64) => hash(text.as_bytes(), seed);
        "hashint2extended" | "hashint4extended" | "hashint8extended" (value: i64, seed: i64) =>
            hash(&fold(value), seed);
        "uuid_hash_extended" (uuid: Uuid, seed: i64) => hash(&uuid.0, seed);
    }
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
    let mut chunks = bytes.chunks_exact(12);
    for chunk in &mut chunks {
        for (word, four) in state.iter_mut().zip(chunk.chunks_exact(4)) {
            *word = word.wrapping_add(u32::from_le_bytes([four[0], four[1], four[2], four[3]]));
        }
        state = mix(state);
    }
    for (offset, byte) in chunks.remainder().iter().enumerate() {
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
