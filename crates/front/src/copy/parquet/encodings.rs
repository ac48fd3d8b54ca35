//! Measures the encodings with which a small page can stand for much data, without expanding them.
//!
//! Invariant: a function returns `None` for data that the library might read in another way.

use super::thrift::{take_signed, take_varint};
use parquet::basic::Encoding;
use parquet::column::page::Page;
use parquet::schema::types::ColumnDescriptor;

/// The repetition or definition levels of a page.
pub(super) struct Levels<'a> {
    bytes: &'a [u8],
    /// The number of bits in a level. It is zero if the column has no such levels.
    width: usize,
    count: usize,
    /// False for the old encoding that only packs bits.
    has_runs: bool,
}

/// Returns the repetition levels and the encoded values of a data page.
pub(super) fn split_page<'a>(page: &'a Page, leaf: &ColumnDescriptor) -> Option<(Levels<'a>, &'a [u8])> {
    let mut rest: &[u8] = page.buffer();
    let count = page.num_values() as usize;
    let repetitions = match *page {
        Page::DictionaryPage { .. } => return None,
        Page::DataPage { rep_level_encoding, def_level_encoding, .. } => {
            let repetitions = Levels::take(&mut rest, leaf.max_rep_level(), rep_level_encoding, count)?;
            Levels::take(&mut rest, leaf.max_def_level(), def_level_encoding, count)?;
            repetitions
        }
        Page::DataPageV2 { rep_levels_byte_len, def_levels_byte_len, .. } => {
            let bytes = rest.split_off(..rep_levels_byte_len as usize)?;
            rest = rest.get(def_levels_byte_len as usize..)?;
            Levels { bytes, width: level_width(leaf.max_rep_level()), count, has_runs: true }
        }
    };
    Some((repetitions, rest))
}

fn level_width(max_level: i16) -> usize {
    (i16::BITS - max_level.leading_zeros()) as usize
}

impl<'a> Levels<'a> {
    /// Takes the levels at the start of a page of the first version.
    fn take(bytes: &mut &'a [u8], max_level: i16, encoding: Encoding, count: usize) -> Option<Levels<'a>> {
        let width = level_width(max_level);
        let has_runs = encoding == Encoding::RLE;
        let length = if width > 0 && has_runs { take_length(bytes)? } else { (count * width).div_ceil(8) };
        Some(Levels { bytes: bytes.split_off(..length)?, width, count, has_runs })
    }

    /// Calls `visit` with each run of equal levels: the level, and the length of the run.
    pub(super) fn for_each_run(self, mut visit: impl FnMut(u64, usize)) -> Option<()> {
        let Levels { mut bytes, width, mut count, has_runs } = self;
        if width == 0 {
            visit(0, count);
            return Some(());
        }
        if !has_runs {
            return unpack(bytes, width, count, |level| visit(level, 1));
        }
        while count > 0 {
            let header = take_varint(&mut bytes).filter(|header| *header > 0)?;
            let is_packed = header & 1 == 1;
            let declared = u32::try_from(header >> 1).ok()?.checked_mul(if is_packed { 8 } else { 1 })? as usize;
            let length = declared.min(count);
            if is_packed {
                // Some writers omit the padding of the last run.
                let packed = bytes.split_off(..(declared / 8 * width).min(bytes.len()))?;
                unpack(packed, width, length, |level| visit(level, 1))?;
            } else {
                unpack(bytes.split_off(..width.div_ceil(8))?, width.next_multiple_of(8), 1, |level| {
                    visit(level, length);
                })?;
            }
            count -= length;
        }
        Some(())
    }
}

/// Calls `visit` with `count` numbers of `width` bits each, which must be at most 32.
fn unpack(mut bytes: &[u8], width: usize, count: usize, mut visit: impl FnMut(u64)) -> Option<()> {
    let mut bits = 0_u64;
    let mut available = 0;
    for _ in 0..count {
        while available < width {
            bits |= u64::from(*bytes.split_off_first()?) << available;
            available += 8;
        }
        visit(bits & ((1 << width) - 1));
        bits >>= width;
        available -= width;
    }
    Some(())
}

fn take_length(bytes: &mut &[u8]) -> Option<usize> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    *bytes = rest;
    Some(u32::from_le_bytes(*length) as usize)
}

/// Returns the length of the longest of `count` byte arrays in the plain encoding.
pub(super) fn longest_plain_value(mut bytes: &[u8], count: usize) -> Option<usize> {
    (0..count).try_fold(0, |longest: usize, _| {
        let length = take_length(&mut bytes)?;
        bytes = bytes.get(length..)?;
        Some(longest.max(length))
    })
}

/// A summary of the lengths of byte arrays, or of their prefixes or suffixes.
#[derive(Default)]
pub(super) struct Lengths {
    pub(super) longest: usize,
    pub(super) sum: usize,
}

/// Takes at most `limit` lengths in the encoding `DELTA_BINARY_PACKED`.
pub(super) fn take_delta_lengths(bytes: &mut &[u8], limit: usize) -> Option<Lengths> {
    let mut take_count = || u32::try_from(take_varint(bytes)?).ok().map(|count| count as usize);
    let block_values = take_count()?;
    let miniblocks = take_count()?;
    let count = take_count().filter(|count| *count <= limit)?;
    let miniblock_values = block_values.checked_div(miniblocks).filter(|values| *values > 0)?;
    let mut length = i32::try_from(take_signed(bytes)?).ok()?;

    let mut lengths = Lengths::default();
    // A negative length becomes larger than any page.
    let mut add = |length: i32| {
        lengths.longest = lengths.longest.max(length.cast_unsigned() as usize);
        lengths.sum += length.cast_unsigned() as usize;
    };
    if count > 0 {
        add(length);
    }
    let mut remaining = count.saturating_sub(1);
    while remaining > 0 {
        let min_delta = take_signed(bytes)? as i32;
        let widths = bytes.split_off(..miniblocks)?;
        for width in widths.iter().map(|width| usize::from(*width)).take(remaining.div_ceil(miniblock_values)) {
            let values = miniblock_values.min(remaining);
            let packed = bytes.split_off(..(miniblock_values * width / 8).min(bytes.len())).filter(|_| width <= 32)?;
            unpack(packed, width, values, |delta| {
                length = length.wrapping_add(min_delta).wrapping_add(delta as i32);
                add(length);
            })?;
            remaining -= values;
        }
    }
    i32::try_from(lengths.longest).is_ok().then_some(lengths)
}
