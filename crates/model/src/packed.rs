//! Lists of byte strings within one `bytea` value, as the hidden columns of indexes hold them.
//!
//! Invariant: each item follows its length, which has seven bits in each byte, least significant first.

use crate::Value;

/// Packs a list.
pub fn pack<T: AsRef<[u8]>>(items: impl IntoIterator<Item = T>) -> Value {
    let mut bytes = Vec::new();
    for item in items {
        let mut length = item.as_ref().len();
        while length >= 0x80 {
            bytes.push(length as u8 | 0x80);
            length >>= 7;
        }
        bytes.push(length as u8);
        bytes.extend_from_slice(item.as_ref());
    }
    Value::Bytea(bytes)
}

/// Returns the items of a packed list, up to the first invalid one. NULL has no items.
pub fn items(list: &Value) -> impl Iterator<Item = &[u8]> {
    let mut rest: &[u8] = if let Value::Bytea(bytes) = list { bytes } else { &[] };
    std::iter::from_fn(move || {
        let (digits, body) = rest.split_at(rest.iter().take(5).position(|byte| *byte < 0x80)? + 1);
        let length = digits.iter().rev().fold(0, |length, digit| length << 7 | usize::from(digit & 0x7f));
        let (item, tail) = body.split_at_checked(length)?;
        rest = tail;
        Some(item)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_round_trip() {
        let list = [0, 1, 127, 128, 20_000].map(|length| vec![0xff_u8; length]);
        assert_eq!(items(&pack(&list)).collect::<Vec<_>>(), list);
        assert_eq!(items(&Value::Null).count(), 0);
    }

    #[test]
    fn damaged_lists_stay_within_their_bytes() {
        for seed in 0..10_000_u64 {
            let list = Value::Bytea(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes().to_vec());
            assert!(items(&list).map(|item| item.len() + 1).sum::<usize>() <= 8);
        }
    }
}
