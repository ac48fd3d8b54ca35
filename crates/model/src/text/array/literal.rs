//! The text format of arrays, such as `[0:1][1:2]={{a,"b c"},{NULL,d}}`.
//!
//! Invariant: the structure of a literal is checked before its elements are parsed. All elements must be at the same
//! depth. PostgreSQL 15 accepts some literals that violate this, but it can lose their elements.

use crate::text::excerpt;
use crate::text::float::is_space;
use crate::{Error, ErrorKind, Result, Sink, check_value_size};
use std::borrow::Cow;

/// The maximum number of dimensions, as in PostgreSQL.
const MAX_DIMENSIONS: usize = 6;

/// An array whose elements are still text.
#[derive(Debug)]
pub struct ArrayLiteral<'a> {
    /// The lower bound and the length of each dimension, outermost first.
    pub dimensions: Vec<(i32, i32)>,
    /// The elements in row-major order, without quotes and escapes. `None` is NULL.
    pub elements: Vec<Option<Cow<'a, str>>>,
}

impl<'a> ArrayLiteral<'a> {
    /// Splits an array. Each element counts as `element_size` bytes toward the size limit of values.
    ///
    /// # Errors
    /// 22P02 for invalid syntax, 2202E for invalid bounds, and 54000 if the array exceeds a limit.
    pub fn parse(text: &'a str, delimiter: char, element_size: usize) -> Result<Self> {
        let mut parser =
            Parser { literal: text, rest: text, elements: Vec::new(), element_size, keeps_lists: false, delimiter };
        let bounds = parser.bounds()?;
        let lengths = parser.contents()?;
        let declared = bounds.iter().map(|&(lower, upper)| upper.abs_diff(lower) as usize + 1);
        if !bounds.is_empty() && declared.ne(lengths.iter().copied()) {
            return Err(malformed(text, "Specified array dimensions do not match array contents."));
        }
        let lowers = bounds.iter().map(|&(lower, _)| lower).chain(std::iter::repeat(1));
        let dimensions = lowers.zip(lengths).map(|(lower, length)| (lower, length as i32)).collect();
        Ok(ArrayLiteral { dimensions, elements: parser.elements })
    }
}

/// Returns the items of the outermost list, and ignores the bounds. If `keeps_lists` is true, an item may be a list.
pub(super) fn items(text: &str, keeps_lists: bool) -> Result<Vec<Option<Cow<'_, str>>>> {
    let bounds = text.trim_ascii_start().strip_prefix('[').and_then(|rest| rest.split_once('='));
    let rest = bounds.map_or(text, |(_, contents)| contents);
    let mut parser = Parser { literal: text, rest, elements: Vec::new(), element_size: 1, keeps_lists, delimiter: ',' };
    parser.bounds()?;
    if parser.contents()?.len() > 1 { Err(malformed(text, "Unexpected \"{\" character.")) } else { Ok(parser.elements) }
}

/// Checks the number of dimensions of an array.
///
/// # Errors
/// 54000.
pub fn check_dimension_count(count: usize) -> Result<()> {
    if count <= MAX_DIMENSIONS {
        return Ok(());
    }
    let message = format!("number of array dimensions ({count}) exceeds the maximum allowed ({MAX_DIMENSIONS})");
    Err(Error::new(ErrorKind::ProgramLimit, message))
}

fn malformed(literal: &str, detail: &str) -> Error {
    Error::new(ErrorKind::InvalidText, format!("malformed array literal: \"{}\"", excerpt(literal))).detail(detail)
}

struct Parser<'a> {
    /// The text that error messages quote.
    literal: &'a str,
    rest: &'a str,
    /// The elements so far, without quotes and escapes. `None` is NULL.
    elements: Vec<Option<Cow<'a, str>>>,
    element_size: usize,
    /// True if an inner list is one element instead of a dimension.
    keeps_lists: bool,
    delimiter: char,
}

impl<'a> Parser<'a> {
    /// Reads the optional lower and upper bounds, and everything else before the opening brace.
    fn bounds(&mut self) -> Result<Vec<(i32, i32)>> {
        let mut bounds = Vec::new();
        while self.peek() == Some('[') {
            self.accept('[');
            check_dimension_count(bounds.len() + 1)?;
            bounds.push(self.dimension()?);
        }
        if !bounds.is_empty() && !self.accept('=') {
            return Err(self.error("Missing \"=\" after array dimensions."));
        }
        match self.peek() {
            Some('{') => Ok(bounds),
            _ if bounds.is_empty() => Err(self.error("Array value must start with \"{\" or dimension information.")),
            _ => Err(self.error("Array contents must start with \"{\".")),
        }
    }

    /// Reads `upper]` or `lower:upper]`.
    fn dimension(&mut self) -> Result<(i32, i32)> {
        let first = self.bound("\"[\" must introduce explicitly-specified array dimensions.")?;
        let (lower, upper) =
            if self.accept(':') { (first, self.bound("Missing array dimension value.")?) } else { (1, first) };
        if !self.accept(']') {
            return Err(self.error("Missing \"]\" after array dimensions."));
        }
        if upper < lower {
            return Err(Error::new(ErrorKind::ArraySubscript, "upper bound cannot be less than lower bound"));
        }
        Ok((lower, upper))
    }

    /// Reads a run of digits and signs. As in PostgreSQL, its value is that of the longest prefix that is a number.
    fn bound(&mut self, detail_if_missing: &str) -> Result<i32> {
        let length = self.rest.bytes().take_while(|byte| matches!(byte, b'0'..=b'9' | b'+' | b'-')).count();
        if length == 0 {
            return Err(self.error(detail_if_missing));
        }
        let (token, rest) = self.rest.split_at(length);
        self.rest = rest;
        match &token[..1 + token.bytes().skip(1).take_while(u8::is_ascii_digit).count()] {
            "+" | "-" => Ok(0),
            number => {
                number.parse().map_err(|_| Error::new(ErrorKind::ProgramLimit, "array bound is out of integer range"))
            }
        }
    }

    /// Reads from the opening brace to the end. Returns the length of each dimension.
    fn contents(&mut self) -> Result<Vec<usize>> {
        self.literal = self.rest;
        let lengths = self.level(1)?;
        match self.peek() {
            None => Ok(lengths),
            Some(_) => Err(self.error("Junk after closing right brace.")),
        }
    }

    /// Reads a list in braces. Returns its length, followed by the lengths of the dimensions inside it.
    fn level(&mut self, depth: usize) -> Result<Vec<usize>> {
        check_dimension_count(depth)?;
        self.accept('{');
        let is_nested = self.peek() == Some('{') && !self.keeps_lists;
        if (depth == 1 || self.keeps_lists) && self.accept('}') {
            return Ok(Vec::new());
        }
        let mut lengths = vec![0_usize];
        loop {
            if is_nested {
                self.inner_level(depth, &mut lengths)?;
            } else {
                self.element(depth)?;
            }
            lengths[0] += 1;
            match self.peek() {
                Some(c) if c == self.delimiter => self.accept(c),
                Some('}') => break,
                _ => return Err(self.unexpected()),
            };
        }
        self.accept('}');
        Ok(lengths)
    }

    /// Reads a list inside the list whose lengths so far are `lengths`.
    fn inner_level(&mut self, depth: usize, lengths: &mut Vec<usize>) -> Result<()> {
        if self.peek() != Some('{') {
            return Err(self.unexpected());
        }
        let inner = self.level(depth + 1)?;
        if lengths[0] == 0 {
            lengths.extend(inner);
        } else if lengths[1..] != inner[..] {
            return Err(self.error("Multidimensional arrays must have sub-arrays with matching dimensions."));
        }
        Ok(())
    }

    fn element(&mut self, depth: usize) -> Result<()> {
        let element = match self.peek() {
            Some('{') if self.keeps_lists => {
                let start = self.rest;
                let count = self.elements.len();
                self.level(depth + 1)?;
                self.elements.truncate(count);
                Some(Cow::Borrowed(&start[..start.len() - self.rest.len()]))
            }
            Some(c) if c == self.delimiter => return Err(self.unexpected()),
            None | Some('{' | '}') => return Err(self.unexpected()),
            Some('"') => Some(self.quoted_element()?),
            Some(_) => self.unquoted_element()?,
        };
        self.elements.push(element);
        check_value_size(self.elements.len() * self.element_size)
    }

    fn quoted_element(&mut self) -> Result<Cow<'a, str>> {
        self.accept('"');
        let text = self.take_until(|c| c == '"')?;
        self.accept('"');
        Ok(unescape(text))
    }

    fn unquoted_element(&mut self) -> Result<Option<Cow<'a, str>>> {
        let delimiter = self.delimiter;
        let text = self.take_until(|c| matches!(c, '"' | '{' | '}') || c == delimiter)?;
        let trimmed = text.trim_end_matches(is_space);
        // After an odd number of backslashes, the first trailing space is escaped and stays.
        let escaped_space = trimmed.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2;
        let text = &text[..trimmed.len() + escaped_space];
        Ok((!text.eq_ignore_ascii_case("NULL")).then(|| unescape(text)))
    }

    /// Consumes the text before the first unescaped character that satisfies `is_end`.
    fn take_until(&mut self, is_end: impl Fn(char) -> bool) -> Result<&'a str> {
        let mut escaped = false;
        for (index, c) in self.rest.char_indices() {
            if !escaped && is_end(c) {
                let (text, rest) = self.rest.split_at(index);
                self.rest = rest;
                return Ok(text);
            }
            escaped = !escaped && c == '\\';
        }
        Err(self.error("Unexpected end of input."))
    }

    /// Skips whitespace and returns the next character.
    fn peek(&mut self) -> Option<char> {
        self.rest = self.rest.trim_start_matches(is_space);
        self.rest.chars().next()
    }

    /// Consumes the next character if it is `expected`.
    fn accept(&mut self, expected: char) -> bool {
        let rest = self.rest.strip_prefix(expected);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn unexpected(&self) -> Error {
        match self.rest.chars().next() {
            None => self.error("Unexpected end of input."),
            Some(c @ ('{' | '}' | ',' | '\\')) => self.error(&format!("Unexpected \"{c}\" character.")),
            Some(_) => self.error("Unexpected array element."),
        }
    }

    fn error(&self, detail: &str) -> Error {
        malformed(self.literal, detail)
    }
}

fn unescape(text: &str) -> Cow<'_, str> {
    if !text.contains('\\') {
        return Cow::Borrowed(text);
    }
    let mut chars = text.chars();
    Cow::Owned(
        std::iter::from_fn(|| chars.next().and_then(|c| if c == '\\' { chars.next() } else { Some(c) })).collect(),
    )
}

/// Writes an array, given the lower bound and the length of each dimension. `write` writes and quotes one element.
///
/// # Errors
/// Those of `write`.
pub fn write_array<T, S: Sink, E>(
    dimensions: impl Iterator<Item = (i32, i32)> + Clone,
    elements: &[T],
    out: &mut S,
    write: impl Fn(&T, &mut S) -> Result<(), E>,
) -> Result<(), E> {
    if elements.is_empty() {
        out.push_str("{}");
        return Ok(());
    }
    if dimensions.clone().any(|(lower, _)| lower != 1) {
        write_bounds(dimensions.clone(), out);
        out.push('=');
    }
    write_level(dimensions, elements, out, &write)
}

/// Writes the bounds of all dimensions, as in `[1:2][0:4]`.
pub fn write_bounds(dimensions: impl Iterator<Item = (i32, i32)>, out: &mut impl Sink) {
    for (lower, length) in dimensions {
        out.push_str(&format!("[{lower}:{}]", i64::from(lower) + i64::from(length) - 1));
    }
}

/// Writes the nonempty part of an array that has the given dimensions. Without dimensions, it is one element.
fn write_level<T, S: Sink, E>(
    mut dimensions: impl Iterator<Item = (i32, i32)> + Clone,
    elements: &[T],
    out: &mut S,
    write: &impl Fn(&T, &mut S) -> Result<(), E>,
) -> Result<(), E> {
    let Some((_, length)) = dimensions.next() else {
        return elements.iter().try_for_each(|element| write(element, out));
    };
    let parts = elements.chunks((elements.len() / length.max(1) as usize).max(1));
    write_list(parts, out, |part, out| write_level(dimensions.clone(), part, out, write))
}

/// Writes one level of an array. `write` writes an element or an inner level.
///
/// # Errors
/// Those of `write`.
pub fn write_list<T, S: Sink, E>(
    items: impl Iterator<Item = T>,
    out: &mut S,
    mut write: impl FnMut(T, &mut S) -> Result<(), E>,
) -> Result<(), E> {
    out.push('{');
    for (index, item) in items.enumerate() {
        if index > 0 {
            out.push(',');
        }
        write(item, out)?;
    }
    out.push('}');
    Ok(())
}

/// Returns true if the text of an element must be quoted.
pub fn element_needs_quotes(text: &[u8]) -> bool {
    let is_special = |byte: &u8| matches!(byte, b'{' | b'}' | b'"' | b'\\' | b',' | b' ' | b'\t'..=b'\r');
    text.is_empty() || text.eq_ignore_ascii_case(b"null") || text.iter().any(is_special)
}
