//! Arrays with several dimensions and any lower bounds, such as `[0:1][1:2]={{a,b},{c,d}}`.
//!
//! Invariant: the number of elements is the product of the dimensions' lengths, and an empty array has no dimensions.

use super::{MAX_DEPTH, Reader, too_many_dimensions, write_array};
use crate::text::utf8;
use crate::{Error, ErrorKind, Result, SqlType, TextBudget, Value, Zone, check_value_size};

/// The contents of a value of [`ExactType::Array`](crate::ExactType::Array).
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ArrayValue {
    /// The lower bound and the length of each dimension, outermost first.
    pub dimensions: Vec<(i32, i32)>,
    /// The elements in row-major order.
    pub elements: Vec<Value>,
}

impl ArrayValue {
    /// Creates an array after checking its dimensions.
    ///
    /// # Errors
    /// 54000 if there are too many dimensions or a bound is too large, and 2202E if they do not match the elements.
    pub fn new(dimensions: Vec<(i32, i32)>, elements: Vec<Value>) -> Result<ArrayValue> {
        if dimensions.len() > MAX_DEPTH {
            return Err(too_many_dimensions());
        }
        let mut count = Some(usize::from(!dimensions.is_empty()));
        for &(lower, length) in &dimensions {
            if lower.checked_add(length).is_none() {
                return Err(Error::new(ErrorKind::ProgramLimit, format!("array lower bound is too large: {lower}")));
            }
            count = count.and_then(|count| count.checked_mul(usize::try_from(length).ok()?));
        }
        if count != Some(elements.len()) {
            return Err(Error::new(ErrorKind::ArraySubscript, "array dimensions do not match the number of elements"));
        }
        Ok(if elements.is_empty() { ArrayValue::default() } else { ArrayValue { dimensions, elements } })
    }

    /// Creates an array with one dimension that starts at 1, or an empty array.
    pub fn from_elements(elements: Vec<Value>) -> ArrayValue {
        let dimensions = if elements.is_empty() { Vec::new() } else { vec![(1, elements.len() as i32)] };
        ArrayValue { dimensions, elements }
    }

    /// Parses an array with elements of type `item`, using the given session time zone.
    ///
    /// # Errors
    /// 22P02, those of [`ArrayValue::new`], or any error from parsing an element.
    pub fn parse(item: &SqlType, text: &str, zone: &Zone) -> Result<ArrayValue> {
        let mut reader = Reader { text, rest: text.trim_ascii(), zone, budget: TextBudget::default() };
        let mut dimensions = read_bounds(&mut reader)?;
        if !reader.eat('{') {
            return Err(reader.syntax_error("Array value must start with \"{\" or dimension information."));
        }
        let mut elements = Vec::new();
        let lengths = if reader.eat('}') { Vec::new() } else { read_level(&mut reader, item, 1, &mut elements)? };
        if !reader.rest.is_empty() {
            return Err(reader.syntax_error("Junk after closing right brace."));
        }
        if dimensions.is_empty() {
            dimensions = lengths.into_iter().map(|length| (1, length)).collect();
        } else if dimensions.iter().map(|(_, length)| *length).ne(lengths) {
            return Err(reader.syntax_error("Specified array dimensions do not match array contents."));
        }
        ArrayValue::new(dimensions, elements)
    }

    /// Formats the array. With [`Zone::UTC`], the text is canonical.
    pub fn to_text(&self, item: &SqlType, zone: &Zone) -> String {
        let mut out = Vec::new();
        if !self.elements.is_empty() && self.dimensions.iter().any(|(lower, _)| *lower != 1) {
            for &(lower, length) in &self.dimensions {
                out.extend(format!("[{lower}:{}]", i64::from(lower) + i64::from(length) - 1).bytes());
            }
            out.push(b'=');
        }
        write_level(item, &self.dimensions, &self.elements, zone, &mut out);
        utf8(out)
    }
}

/// Reads the optional `[lower:upper]…=`. Returns the lower bound and the length of each dimension.
fn read_bounds(reader: &mut Reader<'_>) -> Result<Vec<(i32, i32)>> {
    let mut dimensions = Vec::new();
    while reader.eat('[') {
        if dimensions.len() == MAX_DEPTH {
            return Err(too_many_dimensions());
        }
        let Some((bounds, rest)) = reader.rest.split_once(']') else {
            return Err(reader.syntax_error("Missing \"]\" after array dimensions."));
        };
        let (lower, upper) = bounds.split_once(':').unwrap_or(("1", bounds));
        let (Ok(lower), Ok(upper)) = (lower.parse::<i32>(), upper.parse::<i32>()) else {
            return Err(reader.syntax_error("Missing array dimension value."));
        };
        if upper < lower {
            return Err(Error::new(ErrorKind::ArraySubscript, "upper bound cannot be less than lower bound"));
        }
        dimensions.push((lower, upper.saturating_sub(lower).saturating_add(1)));
        reader.rest = rest;
    }
    if !dimensions.is_empty() && !reader.eat('=') {
        return Err(reader.syntax_error("Missing \"=\" after array dimensions."));
    }
    Ok(dimensions)
}

/// Reads a list after its opening brace. Returns its length, followed by the lengths of the dimensions inside it.
fn read_level(reader: &mut Reader<'_>, item: &SqlType, depth: usize, elements: &mut Vec<Value>) -> Result<Vec<i32>> {
    if depth > MAX_DEPTH {
        return Err(too_many_dimensions());
    }
    // The text of the array includes the padding of each `char(n)`. The length `u32::MAX` stands for no limit.
    let padding = match *item {
        SqlType::Char(length) if length < u32::MAX => length as usize,
        _ => 0,
    };
    let mut lengths = vec![0_i32];
    loop {
        let inner = if reader.eat('{') {
            read_level(reader, item, depth + 1, elements)?
        } else {
            let element = reader.element(item)?;
            elements.push(reader.budget.admit(element)?);
            check_value_size(elements.len() * padding.max(size_of::<u64>()))?;
            Vec::new()
        };
        if lengths[0] == 0 {
            lengths.extend(inner);
        } else if lengths[1..] != inner[..] {
            return Err(reader.syntax_error("Multidimensional arrays must have sub-arrays with matching dimensions."));
        }
        lengths[0] += 1;
        if reader.eat('}') {
            return Ok(lengths);
        }
        if !reader.eat(',') {
            return Err(reader.syntax_error("Unexpected end of input."));
        }
    }
}

fn write_level(item: &SqlType, dimensions: &[(i32, i32)], elements: &[Value], zone: &Zone, out: &mut Vec<u8>) {
    let &[(_, length), _, ..] = dimensions else { return write_array(item, elements, zone, out) };
    out.push(b'{');
    for (index, part) in elements.chunks((elements.len() / length.max(1) as usize).max(1)).enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write_level(item, &dimensions[1..], part, zone, out);
    }
    out.push(b'}');
}
