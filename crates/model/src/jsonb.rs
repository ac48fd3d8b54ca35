//! The binary form of `jsonb`: its canonical text, followed by an offset table for each array and object.
//!
//! ```text
//! value:  [text][tables][length of the text: 4 digits][MARKER]
//! tables: [tables of each item][entry of each item][number of items][depth: 1 digit][digits in a number: 1 digit]
//! entry:  [end of the item's text][end of the item's tables], and in an object [end of the key]
//! ```
//!
//! Offsets count from the start of their own array or object, so a nested value is one slice of the text and one of the
//! tables. A scalar is only its text. Numbers are little-endian with 7 bits in a digit, which keeps a value valid UTF-8.
//! No JSON text ends with the marker, so one string array can hold both forms.
//!
//! Invariant: reading arbitrary bytes never panics, and an offset outside the value gives `DataCorrupted`. Other damage
//! is left to the checksums of the files that hold the values.

mod encoder;

pub use encoder::Encoder;

use crate::{Error, ErrorKind, Result};
use std::borrow::Cow;
use std::cmp::Ordering;

const MARKER: u8 = 1;
const DIGIT_BITS: usize = 7;
const MAX_DIGITS: usize = 4;
/// What lies between two items.
const SEPARATOR: &str = ", ";
/// What lies between the contents of a key and its value.
const KEY_END: &str = "\": ";

/// The numbers of an entry.
#[derive(Clone, Copy)]
enum EndOf {
    Text,
    Tables,
    Key,
}

/// Returns true if a value has offset tables, as opposed to being only text.
#[inline]
pub fn is_binary(value: &[u8]) -> bool {
    value.last() == Some(&MARKER)
}

/// Returns the text of a value in either form.
///
/// # Errors
/// `DataCorrupted`.
#[inline]
pub fn text_of(value: &str) -> Result<&str> {
    Ok(JsonbRef::read(value)?.map_or(value, JsonbRef::text))
}

/// Compares two keys in the order of an object's members.
#[inline]
pub fn compare_keys(a: &str, b: &str) -> Ordering {
    a.len().cmp(&b.len()).then_with(|| a.bytes().cmp(b.bytes()))
}

/// A value in the binary form, or a part of one.
#[derive(Clone, Copy, Debug)]
pub struct JsonbRef<'a> {
    text: &'a str,
    tables: &'a str,
}

impl<'a> JsonbRef<'a> {
    /// Opens a value in constant time. Returns `None` if it is only text.
    ///
    /// # Errors
    /// `DataCorrupted`.
    #[inline]
    pub fn read(value: &'a str) -> Result<Option<Self>> {
        let split = || {
            let (body, trailer) = value.split_at_checked(value.len().checked_sub(MAX_DIGITS + 1)?)?;
            let (text, tables) = body.split_at_checked(read_number(&trailer.as_bytes()[..MAX_DIGITS]))?;
            Some(JsonbRef { text, tables })
        };
        is_binary(value.as_bytes()).then(|| split().ok_or_else(corrupt)).transpose()
    }

    /// Appends the binary form.
    #[inline]
    pub fn write(self, out: &mut String) {
        out.reserve(self.text.len() + self.tables.len() + MAX_DIGITS + 1);
        out.push_str(self.text);
        if !self.tables.is_empty() {
            out.push_str(self.tables);
            write_number(self.text.len(), MAX_DIGITS, out);
            out.push(char::from(MARKER));
        }
    }

    /// Returns the text format.
    #[inline]
    pub fn text(self) -> &'a str {
        self.text
    }

    /// Returns the levels of arrays and objects.
    pub fn depth(self) -> usize {
        if let [.., depth, _] = *self.tables.as_bytes() { usize::from(depth) } else { 0 }
    }

    /// Returns the contents of a string, or the text format of any other value.
    ///
    /// # Errors
    /// `DataCorrupted`.
    #[inline]
    pub fn unquoted(self) -> Result<Cow<'a, str>> {
        if self.text.as_bytes().first() != Some(&b'"') {
            return Ok(Cow::Borrowed(self.text));
        }
        let contents = self.text.get(1..self.text.len() - 1).ok_or_else(corrupt)?;
        if contents.as_bytes().contains(&b'\\') { unescape(contents).map(Cow::Owned) } else { Ok(contents.into()) }
    }

    /// Returns the elements of an array or the members of an object. A scalar has none.
    ///
    /// # Errors
    /// `DataCorrupted`.
    #[inline]
    pub fn items(self) -> Result<Items<'a>> {
        let first = self.text.as_bytes().first();
        let is_object = first == Some(&b'{');
        if !is_object && first != Some(&b'[') {
            return Ok(Items { container: self, entries: &[], count: 0, digits: 0, is_object });
        }
        let read = || {
            let [rest @ .., _, digits @ 1..=4] = self.tables.as_bytes() else { return None };
            let digits = usize::from(*digits);
            let (rest, count) = rest.split_at(rest.len().checked_sub(digits)?);
            let count = read_number(count);
            let entries = &rest[rest.len().checked_sub(count * entry_numbers(is_object) * digits)?..];
            Some(Items { container: self, entries, count, digits, is_object })
        };
        read().ok_or_else(corrupt)
    }

    /// Finds the value of a key by bisection, if this is an object.
    ///
    /// # Errors
    /// `DataCorrupted`.
    pub fn field(self, key: &str) -> Result<Option<Self>> {
        let items = self.items()?;
        let mut candidates = 0..if items.is_object { items.count } else { 0 };
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            match compare_keys(key, items.key(middle)?) {
                Ordering::Less => candidates.end = middle,
                Ordering::Equal => return items.value(middle).map(Some),
                Ordering::Greater => candidates.start = middle + 1,
            }
        }
        Ok(None)
    }
}

/// The offset table of an array or object. A position must be less than [`Items::count`].
#[derive(Clone, Copy, Debug)]
pub struct Items<'a> {
    container: JsonbRef<'a>,
    entries: &'a [u8],
    count: usize,
    digits: usize,
    is_object: bool,
}

impl<'a> Items<'a> {
    /// Returns the number of items.
    #[inline]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the key of a member. That of an array's element is empty.
    ///
    /// # Errors
    /// `DataCorrupted`.
    #[inline(always)]
    pub fn key(&self, position: usize) -> Result<&'a str> {
        if !self.is_object {
            return Ok("");
        }
        self.container.text.get(self.start(position) + 1..self.offset(position, EndOf::Key)).ok_or_else(corrupt)
    }

    /// Returns an element, or the value of a member.
    ///
    /// # Errors
    /// `DataCorrupted`.
    #[inline(always)]
    pub fn value(&self, position: usize) -> Result<JsonbRef<'a>> {
        let start =
            if self.is_object { self.offset(position, EndOf::Key) + KEY_END.len() } else { self.start(position) };
        let text = self.container.text.get(start..self.offset(position, EndOf::Text));
        let start = if position == 0 { 0 } else { self.offset(position - 1, EndOf::Tables) };
        let tables = self.container.tables.get(start..self.offset(position, EndOf::Tables));
        text.zip(tables).map(|(text, tables)| JsonbRef { text, tables }).ok_or_else(corrupt)
    }

    #[inline(always)]
    fn start(&self, position: usize) -> usize {
        if position == 0 { 1 } else { self.offset(position - 1, EndOf::Text) + SEPARATOR.len() }
    }

    #[inline(always)]
    fn offset(&self, position: usize, end: EndOf) -> usize {
        let start = (position * entry_numbers(self.is_object) + end as usize) * self.digits;
        read_number(&self.entries[start..][..self.digits])
    }
}

#[inline]
fn entry_numbers(is_object: bool) -> usize {
    if is_object { 3 } else { 2 }
}

#[inline(always)]
fn read_number(digits: &[u8]) -> usize {
    match *digits {
        [only] => usize::from(only),
        [low, high] => usize::from(low) | (usize::from(high) << DIGIT_BITS),
        _ => digits.iter().rfold(0, |number, digit| (number << DIGIT_BITS) | usize::from(*digit)),
    }
}

#[inline]
fn write_number(mut number: usize, digits: usize, out: &mut String) {
    for _ in 0..digits {
        out.push(char::from((number % (1 << DIGIT_BITS)) as u8));
        number >>= DIGIT_BITS;
    }
}

/// Returns the character that a backslash and `letter` stand for in canonical text.
fn escaped(letter: u8) -> Option<char> {
    Some(match letter {
        b'"' | b'\\' => char::from(letter),
        b'b' => '\x08',
        b'f' => '\x0c',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        _ => return None,
    })
}

fn unescape(mut rest: &str) -> Result<String> {
    let mut out = String::with_capacity(rest.len());
    while let Some((before, after)) = rest.split_once('\\') {
        out.push_str(before);
        out.push(after.bytes().next().and_then(escaped).ok_or_else(corrupt)?);
        rest = &after[1..];
    }
    out.push_str(rest);
    Ok(out)
}

/// Returns the error for a damaged value.
#[cold]
pub fn corrupt() -> Error {
    Error::new(ErrorKind::DataCorrupted, "jsonb value is corrupted")
}
