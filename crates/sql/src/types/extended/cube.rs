//! The type `cube` of the extension of that name: a point or a box with any number of dimensions.
//!
//! Invariant: a box whose corners are equal is stored as a point. Otherwise the corners stay as they were written.

use crate::types::float::{self, is_space};
use atoll_model::binary::Reader;
use atoll_model::{Error, ErrorKind, Result};

/// Marks a point in the header of the binary format. The other bits are the number of dimensions.
const POINT_FLAG: u32 = 1 << 31;

/// A `cube` value.
#[derive(Debug)]
pub struct Cube {
    first: Vec<f64>,
    /// The opposite corner, unless the cube is a point.
    second: Option<Vec<f64>>,
}

impl Cube {
    pub(crate) const MAX_DIMENSIONS: usize = 100;

    pub(crate) fn point(coordinates: Vec<f64>) -> Cube {
        Cube { first: coordinates, second: None }
    }

    /// Returns the cube whose corners have these coordinates on each axis.
    pub(crate) fn from_axes(axes: impl Iterator<Item = (f64, f64)>) -> Cube {
        let (first, second): (Vec<f64>, Vec<f64>) = axes.unzip();
        let second = (first != second).then_some(second);
        Cube { first, second }
    }

    /// Fails with `message` if a cube cannot have this many dimensions.
    pub(crate) fn check_dimensions(count: usize, kind: ErrorKind, message: &'static str) -> Result<()> {
        if count <= Cube::MAX_DIMENSIONS {
            return Ok(());
        }
        Err(Error::new(kind, message)
            .detail(format!("A cube cannot have more than {} dimensions.", Cube::MAX_DIMENSIONS)))
    }

    pub(crate) fn dimensions(&self) -> usize {
        self.first.len()
    }

    pub(crate) fn is_point(&self) -> bool {
        self.second.is_none()
    }

    /// Returns the coordinates of both corners on an axis. They are zero beyond the cube's dimensions.
    pub(crate) fn corners(&self, axis: usize) -> (f64, f64) {
        let second = self.second.as_ref().unwrap_or(&self.first);
        self.first.get(axis).map_or((0.0, 0.0), |first| (*first, second[axis]))
    }

    /// Like [`Cube::corners`], with the lesser coordinate first. With a NaN, both are that of the second corner.
    pub(crate) fn bounds(&self, axis: usize) -> (f64, f64) {
        let (first, second) = self.corners(axis);
        (if first < second { first } else { second }, if first > second { first } else { second })
    }

    pub(crate) fn has_nan(&self, axis: usize) -> bool {
        let (first, second) = self.corners(axis);
        first.is_nan() || second.is_nan()
    }

    /// Reads `x, y`, `(x, y)`, `(x, y), (x, y)` or `[(x, y), (x, y)]`.
    pub(super) fn parse(text: &str) -> Result<Cube> {
        let mut parser = Parser { rest: text };
        let has_brackets = parser.eat("[");
        let is_bare = !has_brackets && parser.peek() != "(";
        let first = if is_bare { parser.numbers()? } else { parser.corner()? };
        let mut second = None;
        if has_brackets || (!is_bare && parser.peek() == ",") {
            parser.expect(",")?;
            second = Some(parser.corner()?);
        }
        if has_brackets {
            parser.expect("]")?;
        }
        if let Some(second) = second.as_ref().filter(|second| second.len() != first.len()) {
            let detail = format!("Different point dimensions in ({}) and ({}).", first.join(","), second.join(","));
            return Err(Error::new(ErrorKind::InvalidText, INVALID_TEXT).detail(detail));
        }
        Cube::check_dimensions(first.len(), ErrorKind::InvalidText, INVALID_TEXT)?;
        parser.expect("")?;
        let values = |corner: Vec<&str>| corner.into_iter().map(float::parse_f64).collect::<Result<Vec<f64>>>();
        Ok(Cube::from_corners(values(first)?, second.map(values).transpose()?))
    }

    fn from_corners(first: Vec<f64>, second: Option<Vec<f64>>) -> Cube {
        match second {
            Some(second) => Cube::from_axes(first.into_iter().zip(second)),
            None => Cube::point(first),
        }
    }

    fn stored_corners(&self) -> impl Iterator<Item = &Vec<f64>> {
        std::iter::once(&self.first).chain(&self.second)
    }

    pub(super) fn write(&self, out: &mut String) {
        for (corner, start) in self.stored_corners().zip(["(", ",("]) {
            out.push_str(start);
            for (axis, coordinate) in corner.iter().enumerate() {
                if axis > 0 {
                    out.push_str(", ");
                }
                float::write_f64(*coordinate, 1, out);
            }
            out.push(')');
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Cube> {
        let mut reader = Reader::new(bytes);
        let header = u32::from_be_bytes(reader.array::<4>()?);
        let dimensions = (header & !POINT_FLAG) as usize;
        Cube::check_dimensions(dimensions, ErrorKind::ProgramLimit, "cube dimension is too large")?;
        let first = read_corner(&mut reader, dimensions)?;
        let second = if header & POINT_FLAG == 0 { Some(read_corner(&mut reader, dimensions)?) } else { None };
        reader.finish()?;
        Ok(Cube::from_corners(first, second))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let flag = if self.is_point() { POINT_FLAG } else { 0 };
        out.extend((self.dimensions() as u32 | flag).to_be_bytes());
        out.extend(self.stored_corners().flatten().flat_map(|coordinate| coordinate.to_be_bytes()));
    }

    pub(super) fn size(&self) -> usize {
        size_of::<Cube>() + self.stored_corners().map(|corner| size_of_val(corner.as_slice())).sum::<usize>()
    }

    /// Appends a key that orders cubes by their lower bounds, then by their upper bounds, and then by their dimensions.
    ///
    /// PostgreSQL compares the upper bounds of the common axes before the lower bounds of the others. That is not a
    /// total order for cubes of different dimensions, so no key could follow it.
    pub(super) fn append_key(&self, out: &mut Vec<u8>) {
        let bounds = (0..self.dimensions()).map(|axis| self.bounds(axis));
        append_corner_key(bounds.clone().map(|(low, _)| low), out);
        append_corner_key(bounds.map(|(_, high)| high), out);
        out.push(self.dimensions() as u8);
    }
}

/// Appends a key that omits the zeros, so that a missing coordinate equals zero.
fn append_corner_key(coordinates: impl Iterator<Item = f64>, out: &mut Vec<u8>) {
    const NEGATIVE: u8 = 0;
    const END: u8 = 1;
    const POSITIVE: u8 = 2;
    for (axis, value) in (0_u8..).zip(coordinates).filter(|(_, value)| *value != 0.0) {
        out.extend(if value < 0.0 { [NEGATIVE, axis] } else { [POSITIVE, !axis] });
        float::append_key(value, out);
    }
    out.push(END);
}

fn read_corner(reader: &mut Reader<'_>, dimensions: usize) -> Result<Vec<f64>> {
    let (coordinates, _) = reader.take(8 * dimensions)?.as_chunks::<8>();
    Ok(coordinates.iter().copied().map(f64::from_be_bytes).collect())
}

const INVALID_TEXT: &str = "invalid input syntax for cube";

/// Reads tokens, each of which is a number or one character. The empty token is the end of the text.
struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn peek(&mut self) -> &'a str {
        let rest = self.rest.trim_start_matches(is_space);
        self.rest = rest;
        &rest[..number_length(rest).or_else(|| rest.chars().next().map(char::len_utf8)).unwrap_or(0)]
    }

    fn eat(&mut self, token: &str) -> bool {
        let is_next = self.peek() == token;
        if is_next {
            self.rest = &self.rest[token.len()..];
        }
        is_next
    }

    fn expect(&mut self, token: &str) -> Result<()> {
        if self.eat(token) { Ok(()) } else { Err(self.unexpected()) }
    }

    fn unexpected(&mut self) -> Error {
        Error::new(ErrorKind::InvalidText, INVALID_TEXT).detail(match self.peek() {
            "" => "syntax error at end of input".to_owned(),
            token => format!("syntax error at or near \"{token}\""),
        })
    }

    fn numbers(&mut self) -> Result<Vec<&'a str>> {
        let mut numbers = Vec::new();
        while numbers.is_empty() || self.eat(",") {
            let token = self.peek();
            if number_length(token).is_none() {
                return Err(self.unexpected());
            }
            self.eat(token);
            numbers.push(token);
        }
        Ok(numbers)
    }

    fn corner(&mut self) -> Result<Vec<&'a str>> {
        self.expect("(")?;
        let numbers = if self.peek() == ")" { Vec::new() } else { self.numbers()? };
        self.expect(")").map(|()| numbers)
    }
}

/// Returns the length of the decimal number, infinity or NaN with which a text starts.
fn number_length(text: &str) -> Option<usize> {
    let bytes = text.as_bytes();
    let skip_sign = |at: usize| at + usize::from(matches!(bytes.get(at), Some(b'+' | b'-')));
    let skip_digits = |at: usize| at + bytes[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let start = skip_sign(0);
    for (at, word) in [(start, "infinity"), (start, "inf"), (0, "nan")] {
        if bytes.get(at..at + word.len()).is_some_and(|found| found.eq_ignore_ascii_case(word.as_bytes())) {
            return Some(at + word.len());
        }
    }
    let mut end = skip_digits(start);
    if bytes.get(end) == Some(&b'.') {
        end = skip_digits(end + 1);
    }
    if !bytes[start..end].iter().any(u8::is_ascii_digit) {
        return None;
    }
    if matches!(bytes.get(end), Some(b'e' | b'E')) {
        let exponent = skip_sign(end + 1);
        if skip_digits(exponent) > exponent {
            end = skip_digits(exponent);
        }
    }
    Some(end)
}
