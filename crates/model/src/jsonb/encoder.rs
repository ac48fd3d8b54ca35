//! Builds the offset tables of `jsonb` text that is already in its output format, in one pass.
//!
//! Invariant: an accepted text is valid JSON, and exactly the text that its value prints as. Rows store such text.
//! Any other text has no binary form, and neither have rare values such as `"\u0001"` or a key with an escape.

use super::{DIGIT_BITS, JsonbRef, KEY_END, MAX_DIGITS, SEPARATOR, entry_numbers, escaped, write_number};

/// The maximum nesting, which bounds the recursion.
const MAX_LEVELS: usize = 32;
/// The maximum length of a number, which is far below the limits of `numeric`.
const MAX_NUMBER_BYTES: usize = 1000;
/// The initial capacity of the buffers, which suffices for a small value.
const MIN_CAPACITY: usize = 64;

/// The buffers in which values get their binary form, one after another.
#[derive(Default, Debug)]
pub struct Encoder {
    tables: String,
    /// The entries of the arrays and objects that have not ended yet.
    entries: Vec<u32>,
}

impl Encoder {
    /// Returns the binary form of a text, if it has one.
    pub fn encode<'a>(&'a mut self, text: &'a str) -> Option<JsonbRef<'a>> {
        self.tables.clear();
        self.entries.clear();
        let (end, _) = self.scan(text.as_bytes(), 0, MAX_LEVELS)?;
        (end == text.len()).then_some(JsonbRef { text, tables: &self.tables })
    }

    /// Returns the end and the depth of the value at `start`, which may have `levels` levels.
    #[inline(always)]
    fn scan(&mut self, bytes: &[u8], start: usize, levels: usize) -> Option<(usize, usize)> {
        let end = match &bytes[start..] {
            [b'"', ..] => string_end(bytes, start)?,
            rest @ [b'[' | b'{', ..] => {
                let (length, depth) = self.scan_items(rest, levels.checked_sub(1)?)?;
                return Some((start + length, depth));
            }
            [b't', b'r', b'u', b'e', ..] | [b'n', b'u', b'l', b'l', ..] => start + 4,
            [b'f', b'a', b'l', b's', b'e', ..] => start + 5,
            number => start + number_length(number)?,
        };
        Some((end, 0))
    }

    /// Like [`Encoder::scan`], for the array or object with which `bytes` start. The recursion passes through this
    /// function, so that a scalar needs no call.
    #[inline(never)]
    fn scan_items(&mut self, bytes: &[u8], levels: usize) -> Option<(usize, usize)> {
        let is_object = bytes[0] == b'{';
        let close = if is_object { b'}' } else { b']' };
        let first_table = self.tables.len();
        let first_entry = self.entries.len();
        self.tables.reserve(MIN_CAPACITY);
        self.entries.reserve(MIN_CAPACITY);
        let mut position = 1_usize;
        let mut depth = 1;
        let mut previous_key = None;
        let mut key_end = 0_usize;
        while bytes.get(position) != Some(&close) {
            if position > 1 {
                bytes[position..].starts_with(SEPARATOR.as_bytes()).then_some(())?;
                position += SEPARATOR.len();
            }
            if is_object {
                key_end = find_special(bytes, position + 1)?;
                let key = Some((key_end - position, &bytes[position + 1..key_end]));
                if bytes[position] != b'"' || !bytes[key_end..].starts_with(KEY_END.as_bytes()) || key <= previous_key {
                    return None;
                }
                (position, previous_key) = (key_end + KEY_END.len(), key);
            }
            let (end, item_depth) = self.scan(bytes, position, levels)?;
            (position, depth) = (end, usize::max(depth, item_depth + 1));
            self.entries.extend([end as u32, (self.tables.len() - first_table) as u32]);
            if is_object {
                self.entries.push(key_end as u32);
            }
        }
        let digits = usize::max(position + 1, self.tables.len() - first_table).ilog2() as usize / DIGIT_BITS + 1;
        (digits <= MAX_DIGITS).then_some(())?;
        let count = (self.entries.len() - first_entry) / entry_numbers(is_object);
        for number in self.entries.drain(first_entry..) {
            write_number(number as usize, digits, &mut self.tables);
        }
        write_number(count, digits, &mut self.tables);
        write_number(depth, 1, &mut self.tables);
        write_number(digits, 1, &mut self.tables);
        Some((position + 1, depth))
    }
}

#[inline]
fn string_end(bytes: &[u8], start: usize) -> Option<usize> {
    let mut position = start + 1;
    loop {
        position = find_special(bytes, position)?;
        match &bytes[position..] {
            [b'"', ..] => return Some(position + 1),
            [b'\\', letter, ..] if escaped(*letter).is_some() => position += 2,
            _ => return None,
        }
    }
}

/// Finds the next quote, backslash or control character, eight bytes at a time.
#[inline]
fn find_special(bytes: &[u8], mut position: usize) -> Option<usize> {
    const ONES: u64 = u64::MAX / 255;
    // Marks the first byte that is less than `limit`. A borrow can also mark later bytes.
    let less = |word: u64, limit: u8| word.wrapping_sub(ONES * u64::from(limit)) & !word & (ONES << 7);
    let equal = |word: u64, byte: u8| less(word ^ (ONES * u64::from(byte)), 1);
    while let Some(chunk) = bytes.get(position..)?.first_chunk::<8>() {
        let word = u64::from_le_bytes(*chunk);
        let marks = less(word, b' ') | equal(word, b'"') | equal(word, b'\\');
        if marks != 0 {
            return Some(position + marks.trailing_zeros() as usize / 8);
        }
        position += 8;
    }
    let distance = bytes[position..].iter().position(|byte| *byte < b' ' || matches!(*byte, b'"' | b'\\'))?;
    Some(position + distance)
}

/// Returns the length of the number at the start of `bytes`, unless it has a leading zero or is a negative zero.
fn number_length(bytes: &[u8]) -> Option<usize> {
    let digits_end = |start: usize| {
        let count = bytes[start..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        (count > 0).then_some(start + count)
    };
    let sign = usize::from(bytes.first() == Some(&b'-'));
    let point = digits_end(sign)?;
    let end = if bytes.get(point) == Some(&b'.') { digits_end(point + 1)? } else { point };
    let has_leading_zero = bytes[sign] == b'0' && point > sign + 1;
    let is_negative_zero = sign == 1 && bytes[1..end].iter().all(|byte| matches!(*byte, b'0' | b'.'));
    (!has_leading_zero && !is_negative_zero && end <= MAX_NUMBER_BYTES).then_some(end)
}
