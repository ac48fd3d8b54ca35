//! Converts between arrays and their text, whose syntax [`ArrayLiteral`] defines.

use super::quote_from;
use crate::catalog::TypeId;
use crate::types::{Array, Datum, Dimension, Settings, Type};
use atoll_model::text::{ArrayLiteral, element_needs_quotes, write_array, write_bounds};
use atoll_model::{Result, check_value_size};

pub(super) fn parse(text: &str, element_type: &Type, settings: &Settings) -> Result<Array> {
    let literal = ArrayLiteral::parse(text, element_type.id.delimiter(), size_of::<Datum>())?;
    let dimensions: Vec<_> =
        literal.dimensions.into_iter().map(|(lower, length)| Dimension { lower, length }).collect();
    Array::element_count(&dimensions)?;
    let elements = Datum::collect_within_limit(literal.elements.iter().map(|element| match element {
        Some(text) => Datum::parse(text, element_type, settings),
        None => Ok(Datum::Null),
    }))?;
    Array::new(element_type.id, dimensions, elements)
}

pub(super) fn write(array: &Array, settings: &Settings, out: &mut String) -> Result<()> {
    let start = out.len();
    write_array(bounds(array), array.elements(), out, |element, out| write_element(element, settings, out))?;
    if array.element_type() == TypeId::BOX {
        // Semicolons separate boxes, which then need no quotes. Every other part is outside the quotes.
        let quoted = out.split_off(start);
        for (part, comma) in quoted.split('"').zip([";", ","].into_iter().cycle()) {
            out.push_str(&part.replace(',', comma));
        }
    }
    Ok(())
}

fn bounds(array: &Array) -> impl Iterator<Item = (i32, i32)> + Clone {
    array.dimensions().iter().map(|dimension| (dimension.lower, dimension.length))
}

impl Array {
    /// Writes the bounds of all dimensions, as in `[1:2][0:4]`.
    pub(crate) fn write_bounds(&self, out: &mut String) {
        write_bounds(bounds(self), out);
    }
}

fn write_element(element: &Datum, settings: &Settings, out: &mut String) -> Result<()> {
    let start = out.len();
    super::write(element, settings, out)?;
    if element.is_null() {
        out.push_str("NULL");
    } else if element_needs_quotes(&out.as_bytes()[start..]) {
        quote_from(start, |_| '\\', out)?;
    }
    check_value_size(out.len())
}

#[cfg(test)]
mod tests {
    use super::*;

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
