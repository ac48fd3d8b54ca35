//! Sorts bytewise keys as integers.
//!
//! Most bytes of a key are the same in all rows, such as the high bytes of a number. The first bytes that differ are
//! packed into one integer with the position of the key. Whole keys are compared only to break ties.
//!
//! Invariant: equal keys keep their order.

/// The number of keys from which packing them pays.
pub(super) const MIN_PACKED_KEYS: usize = 256;
/// The length of the prefix from which bytes are packed. A shorter key counts as padded with zeros.
const EXAMINED_BYTES: usize = 64;
const PACKED_BYTES: usize = 12;

/// Returns the positions of keys in the order of the keys.
///
/// # Panics
/// If a position does not fit into 32 bits.
pub(super) fn sorted_positions(keys: &[&[u8]]) -> Vec<u32> {
    let count = u32::try_from(keys.len()).expect("the caller limits the number of keys");
    let offsets = varying_offsets(keys);
    let pack = |(key, position): (&&[u8], u32)| {
        let bytes = offsets.iter().map(|offset| key.get(*offset).copied().unwrap_or(0));
        bytes.fold(0_u128, |packed, byte| packed << 8 | u128::from(byte)) << 32 | u128::from(position)
    };
    let mut entries: Vec<u128> = keys.iter().zip(0..count).map(pack).collect();
    entries.sort_unstable();
    for ties in entries.chunk_by_mut(|a, b| a >> 32 == b >> 32) {
        ties.sort_by_key(|entry| keys[*entry as u32 as usize]);
    }
    entries.iter().map(|entry| *entry as u32).collect()
}

/// Returns the first offsets at which the keys may differ.
fn varying_offsets(keys: &[&[u8]]) -> Vec<usize> {
    let mut differences = [0_u8; EXAMINED_BYTES];
    let mut shortest = usize::MAX;
    let mut longest = 0;
    for key in keys {
        (shortest, longest) = (shortest.min(key.len()), key.len().max(longest));
        for ((difference, own), first) in differences.iter_mut().zip(*key).zip(keys[0]) {
            *difference |= own ^ first;
        }
    }
    let offsets = (0..EXAMINED_BYTES.min(longest)).filter(|offset| *offset >= shortest || differences[*offset] != 0);
    offsets.take(PACKED_BYTES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;

    proptest::proptest! {
        #[test]
        fn order_is_that_of_a_stable_sort(prefix in 0_usize..70, ends in vec(vec(0_u8..2, 0..16), 0..100)) {
            let owned: Vec<Vec<u8>> = ends.into_iter().map(|end| [vec![7; prefix], end].concat()).collect();
            let keys: Vec<&[u8]> = owned.iter().map(Vec::as_slice).collect();
            let mut expected: Vec<u32> = (0..keys.len() as u32).collect();
            expected.sort_by_key(|position| keys[*position as usize]);
            assert_eq!(sorted_positions(&keys), expected);
        }
    }
}
