//! The two arrays of which chunks are made: narrow unsigned integers and byte strings.
//!
//! ```text
//! integers: [width: 1, 2, 4 or 8][each value in that many bytes, little-endian]
//! strings:  [lengths: integers][bytes][32 bytes of padding]
//! ```
//!
//! Invariant: parsing checks all lengths, so any index below the parsed count is valid.

use super::corrupt;
use super::selection::Selection;
use arrow_buffer::{Buffer, OffsetBuffer};
use atoll_model::Result;

/// Strings up to this length are copied with a fixed size, which needs no call and no branch on the length.
const SHORT_STRING: usize = 32;

/// Splits `length` bytes off the front of `input`.
pub(super) fn take(input: &mut Buffer, length: usize) -> Result<Buffer> {
    if length > input.len() {
        return Err(corrupt("truncated chunk"));
    }
    let front = input.slice_with_length(0, length);
    input.advance(length);
    Ok(front)
}

pub(super) fn take_array<const N: usize>(input: &mut Buffer) -> Result<[u8; N]> {
    take(input, N)?.as_slice().try_into().map_err(corrupt)
}

/// Evaluates `$body` with `$items` as a slice of byte arrays, so that each width gets its own loop.
macro_rules! with_items {
    ($integers:expr, $items:ident => $body:expr) => {
        match $integers.width {
            1 => with_items!($integers, 1, $items, $body),
            2 => with_items!($integers, 2, $items, $body),
            4 => with_items!($integers, 4, $items, $body),
            _ => with_items!($integers, 8, $items, $body),
        }
    };
    ($integers:expr, $width:literal, $items:ident, $body:expr) => {{
        let ($items, _) = $integers.bytes.as_slice().as_chunks::<$width>();
        $body
    }};
}

#[inline(always)]
fn widen<const N: usize>(item: [u8; N]) -> u64 {
    let mut bytes = [0; 8];
    bytes[..N].copy_from_slice(&item);
    u64::from_le_bytes(bytes)
}

/// Unsigned integers of one width.
pub(super) struct Integers {
    width: u8,
    bytes: Buffer,
}

impl Integers {
    pub(super) fn write(values: &[u64], out: &mut Vec<u8>) {
        let bits = values.iter().fold(1, |all, value| all | value).ilog2() + 1;
        let width = bits.div_ceil(8).next_power_of_two() as u8;
        out.push(width);
        match width {
            1 => out.extend(values.iter().map(|value| *value as u8)),
            2 => out.extend(values.iter().flat_map(|value| (*value as u16).to_le_bytes())),
            4 => out.extend(values.iter().flat_map(|value| (*value as u32).to_le_bytes())),
            _ => out.extend(values.iter().flat_map(|value| value.to_le_bytes())),
        }
    }

    pub(super) fn parse(input: &mut Buffer, count: usize) -> Result<Self> {
        let [width @ (1 | 2 | 4 | 8)] = take_array::<1>(input)? else { return Err(corrupt("invalid width")) };
        Ok(Integers { width, bytes: take(input, count * usize::from(width))? })
    }

    pub(super) fn get(&self, index: usize) -> u64 {
        with_items!(self, items => widen(items[index]))
    }

    pub(super) fn max(&self) -> u64 {
        match self.width {
            // Without widening, the loop is vectorized.
            1 => u64::from(self.bytes.iter().copied().fold(0, u8::max)),
            _ => with_items!(self, items => items.iter().map(|item| widen(*item)).fold(0, u64::max)),
        }
    }

    /// Converts the values of the selected rows.
    pub(super) fn gather<T>(&self, rows: &Selection, convert: impl Fn(u64) -> T) -> Vec<T> {
        with_items!(self, items => rows.gather(items, move |item| convert(widen(item))))
    }

    /// Keeps the rows whose value passes `test`.
    pub(super) fn retain(&self, rows: &mut Selection, test: impl Fn(u64) -> bool) {
        with_items!(self, items => rows.retain(move |row| test(widen(items[row]))))
    }
}

/// The offsets and bytes of an Arrow string or binary array.
pub(super) type StringBuffers = (OffsetBuffer<i32>, Buffer);

/// Byte strings.
pub(super) struct Strings {
    offsets: OffsetBuffer<i32>,
    /// The strings and the padding.
    bytes: Buffer,
    are_single_bytes: bool,
}

impl Strings {
    pub(super) fn write(values: &[&[u8]], out: &mut Vec<u8>) {
        Integers::write(&values.iter().map(|value| value.len() as u64).collect::<Vec<_>>(), out);
        values.iter().for_each(|value| out.extend_from_slice(value));
        out.extend_from_slice(&[0; SHORT_STRING]);
    }

    pub(super) fn parse(input: &mut Buffer, count: usize) -> Result<Self> {
        let lengths = Integers::parse(input, count)?.gather(&Selection::Range(0..count), |length| length as u32);
        let (offsets, total) = offsets_of(lengths.iter().copied())?;
        let are_single_bytes = lengths.iter().all(|length| *length == 1);
        Ok(Strings { offsets, bytes: take(input, total + SHORT_STRING)?, are_single_bytes })
    }

    pub(super) fn len(&self) -> usize {
        self.offsets.len() - 1
    }

    #[inline]
    pub(super) fn get(&self, index: usize) -> &[u8] {
        &self.bytes.as_slice()[self.offsets[index] as usize..self.offsets[index + 1] as usize]
    }

    /// Returns all strings without copying them.
    pub(super) fn all(&self) -> StringBuffers {
        (self.offsets.clone(), self.bytes.slice_with_length(0, self.bytes.len() - SHORT_STRING))
    }

    /// Copies the strings at `indexes`.
    pub(super) fn gather(&self, indexes: &[u16]) -> Result<StringBuffers> {
        let source: &[u8] = self.bytes.as_slice();
        let starts: &[i32] = &self.offsets;
        if self.are_single_bytes {
            let bytes: Vec<u8> = indexes.iter().map(|index| source[usize::from(*index)]).collect();
            return Ok((OffsetBuffer::from_repeated_length(1, indexes.len()), Buffer::from_vec(bytes)));
        }
        let span = |index: &u16| {
            let start = starts[usize::from(*index)];
            let end = starts[usize::from(*index) + 1];
            (start as u32 as usize, end.wrapping_sub(start) as u32)
        };
        let (offsets, total) = offsets_of(indexes.iter().map(|index| span(index).1))?;
        let mut bytes = vec![0u8; total + SHORT_STRING];
        for ((from, length), to) in indexes.iter().map(span).zip(offsets.iter()) {
            let length = length as usize;
            let to = *to as u32 as usize;
            bytes[to..to + SHORT_STRING].copy_from_slice(&source[from..from + SHORT_STRING]);
            if length > SHORT_STRING {
                bytes[to..to + length].copy_from_slice(&source[from..from + length]);
            }
        }
        bytes.truncate(total);
        Ok((offsets, Buffer::from_vec(bytes)))
    }
}

/// Returns the offsets and the total length of strings with the given lengths.
fn offsets_of(lengths: impl ExactSizeIterator<Item = u32>) -> Result<(OffsetBuffer<i32>, usize)> {
    let mut offsets = vec![0i32; lengths.len() + 1];
    let mut total = 0u64;
    for (end, length) in offsets[1..].iter_mut().zip(lengths) {
        total = total.wrapping_add(u64::from(length));
        *end = total as i32;
    }
    let total = i32::try_from(total).map_err(|_| corrupt("strings are too long"))?;
    Ok((OffsetBuffer::new(offsets.into()), total as usize))
}
