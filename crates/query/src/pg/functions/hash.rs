//! `hashtext` and `hashtextextended`, which applications use to derive advisory lock keys from names.
//!
//! Invariant: the results equal PostgreSQL's, which uses Bob Jenkins' lookup3 hash over the bytes.

use super::scalar::{Scalar, integer, text};
use atoll_model::{SqlType, Value};

pub(super) fn functions() -> Vec<Scalar> {
    vec![
        // The low half of the hash, reinterpreted as signed.
        Scalar::new("hashtext", 1..=1, SqlType::Int4, |_, args| {
            Ok(Value::Int4(hash(text(&args[0]).as_bytes(), 0).1.cast_signed()))
        }),
        Scalar::new("hashtextextended", 2..=2, SqlType::Int8, |_, args| {
            let (high, low) = hash(text(&args[0]).as_bytes(), integer(&args[1]).cast_unsigned());
            Ok(Value::Int8((u64::from(high) << 32 | u64::from(low)).cast_signed()))
        }),
    ]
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

/// Returns the high and low halves of the hash.
fn hash(bytes: &[u8], seed: u64) -> (u32, u32) {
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
    (b, c)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from PostgreSQL 15.
    #[test]
    fn hashes_match_postgresql() {
        let short = |text: &str| hash(text.as_bytes(), 0).1.cast_signed();
        assert_eq!(short(""), -1_477_818_771);
        assert_eq!(short("migrations"), 331_260_518);
        assert_eq!(short("a longer text than twelve bytes"), 39_646_714);
        let (high, low) = hash(b"migrations", 7);
        assert_eq!((u64::from(high) << 32 | u64::from(low)).cast_signed(), -6_132_126_226_279_743_133);
    }
}
