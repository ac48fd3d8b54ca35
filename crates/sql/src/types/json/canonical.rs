//! Recognizes `jsonb` text that is already in its output format, and reads its parts without allocating.
//!
//! Invariant: a [`Canonical`] is valid JSON, and exactly the text that its value prints as. Columns store such text.
//! Any other text is not recognized, and neither are rare forms such as `\u0001` or a key with an escape.

use super::Kind;
use super::string::unquote;
use std::borrow::Cow;

/// The maximum nesting. It bounds the recursion, and how often reading all parts of a value scans the same text.
const MAX_LEVELS: usize = 16;
/// The maximum length of a number, which is far below the limits of `numeric`.
const MAX_NUMBER_BYTES: usize = 1000;

/// The text of a value.
#[derive(Clone, Copy)]
pub(crate) struct Canonical<'a> {
    pub(super) text: &'a str,
    /// The levels of arrays and objects.
    pub(super) depth: usize,
}

impl<'a> Canonical<'a> {
    /// Recognizes a whole text.
    pub(super) fn new(text: &'a str) -> Option<Self> {
        Canonical::first(text).filter(|value| value.text.len() == text.len())
    }

    /// Recognizes the value at the start of a text.
    fn first(text: &'a str) -> Option<Self> {
        let (end, depth) = scan(text.as_bytes(), 0, MAX_LEVELS)?;
        Some(Canonical { text: &text[..end], depth })
    }

    pub(super) fn kind(self) -> Kind {
        match self.text.as_bytes()[0] {
            b'{' => Kind::Object,
            b'[' => Kind::Array,
            b'"' => Kind::String,
            b't' | b'f' => Kind::Bool,
            b'n' => Kind::Null,
            _ => Kind::Number,
        }
    }

    /// Returns the members of an object, or the elements of an array with empty keys. A scalar has none.
    pub(super) fn items(self) -> impl Iterator<Item = (&'a str, Canonical<'a>)> {
        let kind = self.kind();
        let mut rest = if kind.is_scalar() { "" } else { &self.text[1..self.text.len() - 1] };
        std::iter::from_fn(move || {
            let mut key = "";
            if kind == Kind::Object {
                let end = find_special(rest.as_bytes(), 1)?;
                (key, rest) = (&rest[1..end], &rest[end + KEY_END.len()..]);
            }
            let value = Canonical::first(rest)?;
            rest = rest.get(value.text.len() + ", ".len()..).unwrap_or_default();
            Some((key, value))
        })
    }

    /// Returns the value of a key, if this is an object.
    pub(super) fn field(self, key: &str) -> Option<Self> {
        if self.kind() != Kind::Object {
            return None;
        }
        let (bytes, mut position) = (self.text.as_bytes(), 1);
        // After the last member, the position is beyond the text.
        while bytes.get(position) == Some(&b'"') {
            let key_end = find_special(bytes, position + 1)?;
            let own = &bytes[position + 1..key_end];
            if own.len() > key.len() {
                break;
            }
            let start = key_end + KEY_END.len();
            let (end, depth) = scan(bytes, start, MAX_LEVELS)?;
            if own == key.as_bytes() {
                return Some(Canonical { text: &self.text[start..end], depth });
            }
            position = end + ", ".len();
        }
        None
    }

    /// Returns the contents of a string, or the text of any other value.
    pub(super) fn unquoted(self) -> Cow<'a, str> {
        match self.kind() {
            Kind::String => unquote(self.text).expect("only Unicode escapes can be invalid"),
            _ => Cow::Borrowed(self.text),
        }
    }
}

/// What lies between the contents of a key and its value.
const KEY_END: &[u8] = b"\": ";

/// Returns the end and the depth of the value at `start`, which may have `levels` levels.
#[inline(always)]
fn scan(bytes: &[u8], start: usize, levels: usize) -> Option<(usize, usize)> {
    let end = match &bytes[start..] {
        [b'"', ..] => string_end(bytes, start)?,
        [b'[' | b'{', ..] => return scan_items(bytes, start, levels.checked_sub(1)?),
        [b't', b'r', b'u', b'e', ..] | [b'n', b'u', b'l', b'l', ..] => start + 4,
        [b'f', b'a', b'l', b's', b'e', ..] => start + 5,
        number => start + number_length(number)?,
    };
    Some((end, 0))
}

/// Like [`scan`], for an array or an object whose items may have `levels` levels. The recursion passes through
/// this function, so that a scalar needs no call.
#[inline(never)]
fn scan_items(bytes: &[u8], start: usize, levels: usize) -> Option<(usize, usize)> {
    let is_object = bytes[start] == b'{';
    let close = if is_object { b'}' } else { b']' };
    let (mut position, mut depth, mut previous_key) = (start + 1, 0, None);
    if bytes.get(position) == Some(&close) {
        return Some((position + 1, 1));
    }
    loop {
        if is_object {
            let end = find_special(bytes, position + 1)?;
            let key = Some((end - position, &bytes[position + 1..end]));
            if bytes[position] != b'"' || !bytes[end..].starts_with(KEY_END) || key <= previous_key {
                return None;
            }
            (position, previous_key) = (end + KEY_END.len(), key);
        }
        let (end, item_depth) = scan(bytes, position, levels)?;
        depth = usize::max(depth, item_depth);
        match &bytes[end..] {
            [b',', b' ', ..] => position = end + 2,
            [last, ..] if *last == close => return Some((end + 1, depth + 1)),
            _ => return None,
        }
    }
}

#[inline]
fn string_end(bytes: &[u8], start: usize) -> Option<usize> {
    let mut position = start + 1;
    loop {
        position = find_special(bytes, position)?;
        match &bytes[position..] {
            [b'"', ..] => return Some(position + 1),
            [b'\\', b'"' | b'\\' | b'b' | b'f' | b'n' | b'r' | b't', ..] => position += 2,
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
