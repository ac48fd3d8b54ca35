//! The encoding of a split row, and the keys of chunks.
//!
//! ```text
//! row:       [0x20][references: u16][length of the key: u16][references][storage key][inline row]
//! reference: [slot: u16][bytes: u32][characters: u32][checksum: u64]
//! chunk key: [fragment][FFFF][slot: u16][row key without its prefix][number: u32]
//! ```
//!
//! The inline row has the ordinary encoding, with NULL for each reference. Numbers in a row are little-endian, and
//! those in a key are big-endian. No index has the number FFFF.

use crate::rows::key::key_prefix;
use crate::rows::row::corrupt;
use atoll_model::{Error, ErrorKind, Result, UnreadValue};
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// The size of a chunk. The LSM engine reads whole blocks, and the block of a row's neighbor can end with a chunk.
pub(super) const CHUNK_BYTES: usize = 32 << 10;

/// The longest storage key of a split row. Each chunk repeats it.
pub(super) const MAX_KEY_BYTES: usize = 1024;

/// The length of the prefix that the chunks of one column share.
pub(super) const COLUMN_PREFIX_LEN: usize = 8;

/// Version 2 of the row format.
const MARK: u8 = 0x20;
const INDEX: u16 = 0xFFFF;
const REFERENCE_LEN: usize = 18;

/// The lengths of the fragment in a key, and of the fragment and the index.
const FRAGMENT_LEN: usize = 4;
const INDEX_PREFIX_LEN: usize = 6;

/// What a row has in place of a large value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Reference {
    pub(crate) slot: u16,
    pub(crate) value: UnreadValue,
}

impl Reference {
    /// Describes an encoded cell.
    pub(super) fn new(slot: u16, cell: &[u8]) -> Result<Reference> {
        let bytes =
            u32::try_from(cell.len()).map_err(|_| Error::new(ErrorKind::ProgramLimit, "value is larger than 4 GiB"))?;
        let characters = std::str::from_utf8(cell).map_or(0, |text| text.chars().count() as u32);
        Ok(Reference { slot, value: UnreadValue { bytes, characters, checksum: xxh3_64(cell) } })
    }

    pub(crate) fn bytes(self) -> usize {
        self.value.bytes as usize
    }

    pub(crate) fn chunks(self) -> u32 {
        self.value.bytes.div_ceil(CHUNK_BYTES as u32)
    }

    fn decode(encoded: &[u8; REFERENCE_LEN]) -> Reference {
        fn field<const N: usize>(encoded: &[u8], start: usize) -> [u8; N] {
            std::array::from_fn(|offset| encoded[start + offset])
        }
        let bytes = u32::from_le_bytes(field(encoded, 2));
        let characters = u32::from_le_bytes(field(encoded, 6));
        let checksum = u64::from_le_bytes(field(encoded, 10));
        Reference { slot: u16::from_le_bytes(field(encoded, 0)), value: UnreadValue { bytes, characters, checksum } }
    }
}

/// A stored row with references.
#[derive(Clone, Copy)]
pub(crate) struct SplitRow<'a> {
    references: &'a [[u8; REFERENCE_LEN]],
    /// The row's storage key.
    pub(crate) key: &'a [u8],
    /// The other values.
    pub(in crate::rows) inline: &'a [u8],
}

impl<'a> SplitRow<'a> {
    /// Returns `None` for a row that has all its values.
    #[inline]
    pub(crate) fn of(payload: &'a [u8]) -> Result<Option<SplitRow<'a>>> {
        match payload {
            [MARK, rest @ ..] => SplitRow::parse(rest).map(Some).ok_or_else(|| corrupt("references")),
            _ => Ok(None),
        }
    }

    fn parse(bytes: &'a [u8]) -> Option<SplitRow<'a>> {
        let (count, bytes) = bytes.split_first_chunk::<2>()?;
        let (key_len, bytes) = bytes.split_first_chunk::<2>()?;
        let (references, bytes) = bytes.split_at_checked(usize::from(u16::from_le_bytes(*count)) * REFERENCE_LEN)?;
        let (key, inline) = bytes.split_at_checked(usize::from(u16::from_le_bytes(*key_len)))?;
        let references = references.as_chunks::<REFERENCE_LEN>().0;
        (key.len() >= INDEX_PREFIX_LEN).then_some(SplitRow { references, key, inline })
    }

    /// Appends what precedes the inline row. The key must be within [`MAX_KEY_BYTES`].
    pub(super) fn write_head(key: &[u8], references: &[Reference], out: &mut Vec<u8>) {
        out.push(MARK);
        out.extend((references.len() as u16).to_le_bytes());
        out.extend((key.len() as u16).to_le_bytes());
        for reference in references {
            out.extend(reference.slot.to_le_bytes());
            out.extend(reference.value.bytes.to_le_bytes());
            out.extend(reference.value.characters.to_le_bytes());
            out.extend(reference.value.checksum.to_le_bytes());
        }
        out.extend_from_slice(key);
    }

    /// Returns all references, including those of dropped columns.
    pub(crate) fn references(self) -> impl Iterator<Item = Reference> + use<'a> {
        self.references.iter().map(Reference::decode)
    }

    pub(crate) fn reference(self, slot: u16) -> Option<Reference> {
        self.references().find(|reference| reference.slot == slot)
    }
}

/// Returns an ordinary row with the cell that a stored row has in `slot`. Its other cells may be wrong.
///
/// # Errors
/// `Internal` if that value is stored apart.
pub(crate) fn inline_part(payload: &[u8], slot: u16) -> Result<&[u8]> {
    let Some(row) = SplitRow::of(payload)? else { return Ok(payload) };
    row.reference(slot).map_or(Ok(row.inline), |reference| Err(reference.value.error()))
}

/// Returns the size of a stored row together with its large values.
pub(crate) fn whole_size(payload: &[u8]) -> usize {
    let row = SplitRow::of(payload).ok().flatten();
    payload.len() + row.map_or(0, |row| row.references().map(Reference::bytes).sum::<usize>())
}

/// Returns the range of the keys of a fragment's large values.
pub fn key_range(fragment: u32) -> Range<Vec<u8>> {
    // No column has the last ID.
    column_prefix(fragment, 0)..column_prefix(fragment, u16::MAX)
}

pub(crate) fn column_prefix(fragment: u32, slot: u16) -> Vec<u8> {
    let mut prefix = key_prefix(fragment, INDEX);
    prefix.extend(slot.to_be_bytes());
    prefix
}

pub(super) fn chunk_key(row_key: &[u8], slot: u16, number: u32) -> Vec<u8> {
    let mut key = Vec::with_capacity(row_key.len() + size_of::<u16>() + size_of::<u32>());
    key.extend_from_slice(&row_key[..FRAGMENT_LEN]);
    key.extend(INDEX.to_be_bytes());
    key.extend(slot.to_be_bytes());
    key.extend_from_slice(&row_key[INDEX_PREFIX_LEN..]);
    key.extend(number.to_be_bytes());
    key
}

/// Returns the storage key of a chunk's row, and the chunk's number.
pub(crate) fn parse_chunk_key(key: &[u8]) -> Option<(Vec<u8>, u32)> {
    let (rest, number) = key.get(COLUMN_PREFIX_LEN..)?.split_last_chunk::<4>()?;
    let mut row_key = key_prefix(u32::from_be_bytes(*key.first_chunk::<FRAGMENT_LEN>()?), 0);
    row_key.extend_from_slice(rest);
    Some((row_key, u32::from_be_bytes(*number)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::RowReader;

    #[test]
    fn split_row_keeps_its_format_and_is_no_ordinary_row() -> Result<()> {
        let _tolerance = atoll_defects::tolerate();
        let key = [0, 0, 0, 3, 0, 0, 9];
        let reference = Reference { slot: 2, value: UnreadValue { bytes: 70_000, characters: 5, checksum: 7 } };
        let mut payload = Vec::new();
        SplitRow::write_head(&key, &[reference], &mut payload);
        let numbers = [0x20, 1, 0, 7, 0, 2, 0, 0x70, 0x11, 1, 0, 5, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(payload, [numbers.as_slice(), key.as_slice()].concat());
        assert!(RowReader::new(&payload).is_err());
        assert_eq!(SplitRow::of(&payload)?.and_then(|row| row.reference(2)), Some(reference));
        assert!(inline_part(&payload, 2).is_err());
        for length in 1..payload.len() {
            assert!(SplitRow::of(&payload[..length]).is_err(), "{length}");
        }

        assert_eq!(reference.chunks(), 3);
        let chunk = chunk_key(&key, 2, 1);
        assert_eq!(chunk, [0, 0, 0, 3, 0xff, 0xff, 0, 2, 9, 0, 0, 0, 1]);
        assert_eq!(parse_chunk_key(&chunk), Some((key.to_vec(), 1)));
        assert!(key_range(3).contains(&chunk));
        Ok(())
    }
}
