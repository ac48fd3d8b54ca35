//! The text format of arrays, such as `[0:1][1:2]={{a,"b c"},{NULL,d}}`.
//!
//! Invariant: the structure of a literal is checked before its elements are parsed. All elements must be at the same
//! depth. PostgreSQL 15 accepts some literals that violate this, but it can lose their elements.

use super::{is_space, quote_from, write_integer};
use crate::types::{Array, Datum, Dimension, Settings, Type};
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::borrow::Cow;

pub(super) fn parse(text: &str, element_type: &Type, settings: &Settings) -> Result<Array> {
    let mut parser = Parser { literal: text, rest: text, elements: Vec::new() };
    let bounds = parser.bounds()?;
    let lengths = parser.contents()?;
    let dimensions: Vec<Dimension> = if bounds.is_empty() {
        lengths.iter().map(|&length| Dimension::with_length(1, length)).collect()
    } else if bounds.iter().map(|&(lower, upper)| upper.abs_diff(lower) as usize + 1).eq(lengths.iter().copied()) {
        bounds.iter().zip(lengths).map(|(&(lower, _), length)| Dimension::with_length(lower, length)).collect()
    } else {
        return Err(malformed(text, "Specified array dimensions do not match array contents."));
    };
    Array::element_count(&dimensions)?;
    let elements = Datum::collect_within_limit(parser.elements.iter().map(|element| match element {
        Some(text) => Datum::parse(text, element_type, settings),
        None => Ok(Datum::Null),
    }))?;
    Array::new(element_type.id, dimensions, elements)
}

fn malformed(literal: &str, detail: &str) -> Error {
    Error::new(ErrorKind::InvalidText, format!("malformed array literal: \"{literal}\"")).detail(detail)
}

struct Parser<'a> {
    /// The text that error messages quote.
    literal: &'a str,
    rest: &'a str,
    /// The elements so far, without quotes and escapes. `None` is NULL.
    elements: Vec<Option<Cow<'a, str>>>,
}

impl<'a> Parser<'a> {
    /// Reads the optional lower and upper bounds, and everything else before the opening brace.
    fn bounds(&mut self) -> Result<Vec<(i32, i32)>> {
        let mut bounds = Vec::new();
        while self.peek() == Some('[') {
            self.accept('[');
            Array::check_dimension_count(bounds.len() + 1)?;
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
        Array::check_dimension_count(depth)?;
        self.accept('{');
        let is_nested = self.peek() == Some('{');
        if depth == 1 && self.accept('}') {
            return Ok(Vec::new());
        }
        let mut lengths = vec![0_usize];
        loop {
            if is_nested {
                self.inner_level(depth, &mut lengths)?;
            } else {
                self.element()?;
            }
            lengths[0] += 1;
            match self.peek() {
                Some(',') => self.accept(','),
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

    fn element(&mut self) -> Result<()> {
        let element = match self.peek() {
            None | Some('{' | '}' | ',') => return Err(self.unexpected()),
            Some('"') => Some(self.quoted_element()?),
            Some(_) => self.unquoted_element()?,
        };
        self.elements.push(element);
        check_value_size(self.elements.len() * size_of::<Datum>())
    }

    fn quoted_element(&mut self) -> Result<Cow<'a, str>> {
        self.accept('"');
        let text = self.take_until(|c| c == '"')?;
        self.accept('"');
        Ok(unescape(text))
    }

    fn unquoted_element(&mut self) -> Result<Option<Cow<'a, str>>> {
        let text = self.take_until(|c| matches!(c, '"' | '{' | '}' | ','))?;
        let trimmed = text.trim_end_matches(is_space);
        // After an odd number of backslashes, the first trailing space is escaped and stays.
        let escaped_space = trimmed.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2;
        let text = &text[..trimmed.len() + escaped_space];
        Ok((!text.eq_ignore_ascii_case("NULL")).then(|| unescape(text)))
    }

    /// Consumes the text before the first unescaped character that satisfies `is_end`.
    fn take_until(&mut self, is_end: fn(char) -> bool) -> Result<&'a str> {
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

pub(super) fn write(array: &Array, settings: &Settings, out: &mut String) -> Result<()> {
    if array.elements().is_empty() {
        out.push_str("{}");
        return Ok(());
    }
    if array.dimensions().iter().any(|dimension| dimension.lower != 1) {
        array.write_bounds(out);
        out.push('=');
    }
    write_level(array.dimensions(), array.elements(), settings, out)
}

impl Array {
    /// Writes the bounds of all dimensions, as in `[1:2][0:4]`.
    pub(crate) fn write_bounds(&self, out: &mut String) {
        for dimension in self.dimensions() {
            out.push('[');
            write_integer(dimension.lower, out);
            out.push(':');
            write_integer(dimension.upper(), out);
            out.push(']');
        }
    }
}

/// Writes the nonempty part of an array that has the given dimensions. Without dimensions, it is one element.
fn write_level(dimensions: &[Dimension], elements: &[Datum], settings: &Settings, out: &mut String) -> Result<()> {
    let Some((outer, inner)) = dimensions.split_first() else {
        return elements.iter().try_for_each(|element| write_element(element, settings, out));
    };
    for (index, part) in elements.chunks(elements.len() / outer.length as usize).enumerate() {
        out.push(if index == 0 { '{' } else { ',' });
        write_level(inner, part, settings, out)?;
    }
    out.push('}');
    Ok(())
}

fn write_element(element: &Datum, settings: &Settings, out: &mut String) -> Result<()> {
    let start = out.len();
    super::write(element, settings, out)?;
    if element.is_null() {
        out.push_str("NULL");
    } else if needs_quotes(&out[start..]) {
        quote_from(start, |_| '\\', out)?;
    }
    check_value_size(out.len())
}

fn needs_quotes(text: &str) -> bool {
    text.is_empty()
        || text.eq_ignore_ascii_case("NULL")
        || text.contains(|c: char| matches!(c, '"' | '\\' | '{' | '}' | ',') || is_space(c))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::TypeId;

    /// Returns the normalized literal, or the detail or SQLSTATE of the error.
    fn outcome(text: &str) -> String {
        let settings = Settings::default();
        match Datum::parse(text, &TypeId::TEXT_ARRAY.into(), &settings) {
            Ok(value) => value.to_text(&settings),
            Err(error) => error.detail_text().unwrap_or(error.kind().sqlstate()).to_string(),
        }
    }

    #[test]
    fn valid_literals_match_postgresql() {
        for (text, expected) in [
            ("{ }", "{}"),
            (r#"{a b , c\  ,\NULL,nUll, "null"}"#, r#"{"a b","c ","NULL",NULL,"null"}"#),
            (r#"{"\"\\",a\\ ,""}"#, r#"{"\"\\","a\\",""}"#),
            ("[2]={a,b}", "{a,b}"),
            ("[-:1]={a,b}", "[0:1]={a,b}"),
            (" [1:2] [2:2] = { {a} , {b} } ", "[1:2][2:2]={{a},{b}}"),
            ("[-2147483648:-2147483648]={a}", "[-2147483648:-2147483648]={a}"),
        ] {
            assert_eq!(outcome(text), expected);
        }
    }

    #[test]
    fn invalid_literals_match_postgresql() {
        for (text, expected) in [
            ("{{}}", "Unexpected \"}\" character."),
            ("{1,{2}}", "Unexpected \"{\" character."),
            ("{,1}", "Unexpected \",\" character."),
            ("{\"a\"\\b}", "Unexpected \"\\\" character."),
            ("{{1},2}", "Unexpected array element."),
            ("{a\"b\"}", "Unexpected array element."),
            ("{a\\", "Unexpected end of input."),
            ("{a}}", "Junk after closing right brace."),
            ("{{1,2},{3}}", "Multidimensional arrays must have sub-arrays with matching dimensions."),
            ("[1:1]={}", "Specified array dimensions do not match array contents."),
            ("[1: 1]={a}", "Missing array dimension value."),
            ("[1:0]={}", "2202E"),
            ("[2147483647:2147483647]={a}", "54000"),
            ("{{{{{{{a}}}}}}}", "54000"),
        ] {
            assert_eq!(outcome(text), expected, "{text}");
        }
    }
}
