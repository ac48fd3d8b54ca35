//! The Bloom filter of a spill's partition. All bits of a key are in one *line*, which ends with its own checksum, so
//! that a lookup can read only that line.

use xxhash_rust::xxh3::xxh3_64;

pub(super) const LINE_BYTES: usize = 64;

/// The bytes of a line before its checksum.
const BIT_BYTES: usize = LINE_BYTES - size_of::<u32>();

/// These give a false-positive rate of about 0.5%.
const KEYS_PER_LINE: usize = 38;
const BITS_PER_KEY: u32 = 5;

pub(super) fn hash(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// Returns the filter of the keys with these hashes.
pub(super) fn build(hashes: &[u64]) -> Vec<u8> {
    let length = (hashes.len() / KEYS_PER_LINE + 1) * LINE_BYTES;
    let mut filter = vec![0_u8; length];
    for hash in hashes {
        let line = &mut filter[line_offset(*hash, length)..];
        bits(*hash).for_each(|bit| line[bit / 8] |= 1 << (bit % 8));
    }
    for line in filter.chunks_mut(LINE_BYTES) {
        let checksum = crc32fast::hash(&line[..BIT_BYTES]);
        line[BIT_BYTES..].copy_from_slice(&checksum.to_le_bytes());
    }
    filter
}

/// Returns the position of a key's line in a filter of `length` bytes.
pub(super) fn line_offset(hash: u64, length: usize) -> usize {
    (hash >> 45) as usize % (length / LINE_BYTES) * LINE_BYTES
}

pub(super) fn line_contains(line: &[u8], hash: u64) -> bool {
    bits(hash).all(|bit| line[bit / 8] & (1 << (bit % 8)) != 0)
}

pub(super) fn is_intact(line: &[u8; LINE_BYTES]) -> bool {
    crc32fast::hash(&line[..BIT_BYTES]).to_le_bytes()[..] == line[BIT_BYTES..]
}

fn bits(hash: u64) -> impl Iterator<Item = usize> {
    (0..BITS_PER_KEY).map(move |nth| ((hash >> (9 * nth)) & 511) as usize % (8 * BIT_BYTES))
}
