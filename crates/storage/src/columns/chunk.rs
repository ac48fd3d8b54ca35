//! One column of one block, in the encoded form that the cache holds and filters test.
//!
//! ```text
//! chunk:      [cells with a value: bitmap][cells that predate the column: bitmap][encoding: u8][values]
//! bitmap:     [0] if it is not needed, or [1][one bit per row]
//! offsets:    [length of a cell: u8][base: i64][each value minus the base: integers]
//! dictionary: [count: u16][entries: strings][codes: integers]
//! plain:      [strings]
//! jsonb:      [encoding: u8][values], in which a string may have the binary form of `jsonb`
//! ```
//!
//! Offsets serve the types that fit in 64 bits, and a dictionary other values if few are distinct. Widths are whole
//! bytes, so a filter or a decoder reaches any row with one load.
//!
//! Invariant: parsing arbitrary bytes returns `DataCorrupted` or a chunk in which every row can be accessed.

use super::corrupt;
use super::packed::{Integers, Strings, take, take_array};
use crate::rows::Cell;
use arrow_buffer::{BooleanBuffer, Buffer};
use atoll_model::{Result, jsonb};

pub(super) const OFFSETS: u8 = 0;
pub(super) const DICTIONARY: u8 = 1;
pub(super) const PLAIN: u8 = 2;
pub(super) const JSONB: u8 = 3;

/// The cells of one column of a block.
pub(super) struct Chunk {
    /// The cells that have a value, unless all do.
    pub(super) valid: Option<BooleanBuffer>,
    /// The cells that are [`Cell::Missing`], if there are any.
    pub(super) missing: Option<BooleanBuffer>,
    pub(super) values: Values,
    /// True if the values are not the cells, but may have [offset tables](atoll_model::jsonb) after them.
    pub(super) is_jsonb: bool,
    pub(super) memory_bytes: usize,
}

/// The values of a chunk, with a placeholder for each cell that has none.
pub(super) enum Values {
    /// Cells of `cell_bytes` bytes, taken as signed little-endian integers.
    Offsets {
        cell_bytes: u8,
        base: i64,
        offsets: Integers,
    },
    /// If any cell has no value, entry 0 is reserved for such cells.
    Dictionary {
        entries: Strings,
        codes: Integers,
    },
    Plain(Strings),
}

impl Chunk {
    pub(super) fn parse(bytes: Vec<u8>, rows: usize) -> Result<Chunk> {
        let stored_bytes = bytes.capacity();
        let input = &mut Buffer::from_vec(bytes);
        let valid = parse_bitmap(input, rows)?;
        let missing = parse_bitmap(input, rows)?;
        let first = take_array::<1>(input)?;
        let is_jsonb = first == [JSONB];
        let encoding = if is_jsonb { take_array::<1>(input)? } else { first };
        let (values, strings) = match encoding {
            [OFFSETS] => {
                let [cell_bytes @ 1..=8] = take_array::<1>(input)? else { return Err(corrupt("invalid cell length")) };
                let base = i64::from_le_bytes(take_array(input)?);
                (Values::Offsets { cell_bytes, base, offsets: Integers::parse(input, rows)? }, 0)
            }
            [DICTIONARY] => {
                let count = usize::from(u16::from_le_bytes(take_array(input)?));
                let entries = Strings::parse(input, count)?;
                let codes = Integers::parse(input, rows)?;
                if codes.max() >= count as u64 {
                    return Err(corrupt("invalid dictionary code"));
                }
                (Values::Dictionary { entries, codes }, count)
            }
            [PLAIN] => (Values::Plain(Strings::parse(input, rows)?), rows),
            _ => return Err(corrupt("unknown encoding")),
        };
        let memory_bytes = size_of::<Chunk>() + stored_bytes + strings * size_of::<i32>();
        Ok(Chunk { valid, missing, values, is_jsonb, memory_bytes })
    }

    /// Returns the cell of `row` as the stored row has it. The result may borrow from `scratch`.
    pub(super) fn cell<'a>(&'a self, row: usize, scratch: &'a mut [u8; 8]) -> Result<Cell<'a>> {
        if self.valid.as_ref().is_some_and(|valid| !valid.value(row)) {
            let is_missing = self.missing.as_ref().is_some_and(|missing| missing.value(row));
            return Ok(if is_missing { Cell::Missing } else { Cell::Null });
        }
        let value: &[u8] = match &self.values {
            Values::Offsets { cell_bytes, base, offsets } => {
                *scratch = base.wrapping_add_unsigned(offsets.get(row)).to_le_bytes();
                &scratch[..usize::from(*cell_bytes)]
            }
            Values::Dictionary { entries, codes } => entries.get(codes.get(row) as usize),
            Values::Plain(strings) => strings.get(row),
        };
        if !self.is_jsonb {
            return Ok(Cell::Bytes(value));
        }
        Ok(Cell::Bytes(jsonb::text_of(std::str::from_utf8(value).map_err(corrupt)?)?.as_bytes()))
    }
}

fn parse_bitmap(input: &mut Buffer, rows: usize) -> Result<Option<BooleanBuffer>> {
    Ok(match take_array::<1>(input)? {
        [0] => None,
        _ => Some(BooleanBuffer::new(take(input, rows.div_ceil(8))?, 0, rows)),
    })
}
