//! The `format` function, whose specifiers have the form `%[position$][-][width]type`.
//!
//! Invariant: a specifier without a position takes the argument after the one that was used last, even as a width.

use super::build::append;
use super::cast::output;
use super::slice::non_negative;
use crate::catalog::TypeId;
use crate::functions::Call;
use crate::functions::registry::{Registry, scalar_functions};
use crate::syntax::{quote_identifier, quote_literal};
use crate::types::{Datum, Settings, Type};
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::borrow::Cow;
use std::iter::repeat_n;

const PERCENT_HINT: &str = "For a single \"%\" use \"%%\".";

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "text_format" | "text_format_nv" (template: Option<&str>) => format_call(call, template, quote_identifier)?;
        "text_format_quoting_always" (template: Option<&str>) => format_call(call, template, super::quote::quote_always)?;
    }
}

/// The conversion of `%I`.
type QuoteIdentifier = fn(&str) -> Cow<'_, str>;

fn format_call(call: &Call<'_>, template: Option<&str>, quote: QuoteIdentifier) -> Result<Option<String>> {
    let values = call.variadic_arguments(1).unwrap_or_default();
    template.map(|template| format_values(template, values, call.settings(), quote)).transpose()
}

fn format_values(mut template: &str, values: &[Datum], settings: &Settings, quote: QuoteIdentifier) -> Result<String> {
    let mut arguments = Arguments { values, last: 0 };
    let mut out = String::new();
    while let Some((plain, rest)) = template.split_once('%') {
        append(&mut out, plain)?;
        template = rest;
        if eat(&mut template, '%') {
            append(&mut out, "%")?;
        } else {
            Specifier::parse(&mut template)?.write(&mut arguments, settings, quote, &mut out)?;
        }
    }
    append(&mut out, template)?;
    Ok(out)
}

/// The values to be formatted.
struct Arguments<'a> {
    values: &'a [Datum],
    /// The position of the value that was used last, counted from 1.
    last: usize,
}

impl<'a> Arguments<'a> {
    /// Returns the value at `position`, which is at least 1, or else the next value.
    fn take(&mut self, position: Option<usize>) -> Result<&'a Datum> {
        self.last = position.unwrap_or(self.last + 1);
        self.values.get(self.last - 1).ok_or_else(|| Error::invalid_value("too few arguments for format()"))
    }
}

/// The minimum number of characters of a field. A negative number aligns the field to the left.
#[derive(Clone, Copy)]
enum Width {
    Fixed(i32),
    /// The number is an argument, with an optional position.
    Argument(Option<usize>),
}

struct Specifier {
    position: Option<usize>,
    align_left: bool,
    width: Width,
    /// `s`, `I` or `L`.
    conversion: char,
}

impl Specifier {
    /// Reads the specifier that follows a percent sign.
    fn parse(rest: &mut &str) -> Result<Specifier> {
        let position = parse_position(rest)?;
        let align_left = rest.starts_with('-');
        *rest = rest.trim_start_matches('-');
        let width = if eat(rest, '*') {
            let position = parse_position(rest)?;
            if position.is_none() && parse_number(rest)?.is_some() {
                return Err(Error::invalid_value("width argument position must be ended by \"$\""));
            }
            Width::Argument(position)
        } else {
            Width::Fixed(parse_number(rest)?.unwrap_or(0))
        };
        let conversion = rest.chars().next().ok_or_else(unterminated)?;
        if !matches!(conversion, 's' | 'I' | 'L') {
            return Err(Error::invalid_value(format!("unrecognized format() type specifier \"{conversion}\""))
                .hint(PERCENT_HINT));
        }
        *rest = &rest[1..];
        Ok(Specifier { position, align_left, width, conversion })
    }

    fn write(
        &self,
        arguments: &mut Arguments<'_>,
        settings: &Settings,
        quote: QuoteIdentifier,
        out: &mut String,
    ) -> Result<()> {
        let width = match self.width {
            Width::Fixed(width) => width,
            Width::Argument(position) => width_from(arguments.take(position)?, settings)?,
        };
        let text = self.convert(arguments.take(self.position)?, settings, quote)?;
        let spaces = non_negative(width.checked_abs().ok_or_else(out_of_range)?).saturating_sub(text.chars().count());
        check_value_size(out.len() + text.len() + spaces)?;
        let (before, after) = if self.align_left || width < 0 { (0, spaces) } else { (spaces, 0) };
        out.extend(repeat_n(' ', before));
        out.push_str(&text);
        out.extend(repeat_n(' ', after));
        Ok(())
    }

    fn convert<'a>(&self, value: &'a Datum, settings: &Settings, quote: QuoteIdentifier) -> Result<Cow<'a, str>> {
        let text = output(value, settings);
        match (self.conversion, value.is_null()) {
            ('I', true) => {
                Err(Error::new(ErrorKind::NullValueNotAllowed, "null values cannot be formatted as an SQL identifier"))
            }
            ('I', false) => Ok(Cow::Owned(quote(&text).into_owned())),
            ('L', true) => Ok(Cow::Borrowed("NULL")),
            ('L', false) => Ok(Cow::Owned(quote_literal(&text))),
            _ => Ok(text),
        }
    }
}

fn width_from(value: &Datum, settings: &Settings) -> Result<i32> {
    match value {
        Datum::Null => Ok(0),
        Datum::Int4(width) => Ok(*width),
        _ => Datum::parse(&output(value, settings), &Type::from(TypeId::INT4), settings)?.get(),
    }
}

/// Skips `expected` if it comes next.
fn eat(rest: &mut &str, expected: char) -> bool {
    let Some(after) = rest.strip_prefix(expected) else { return false };
    *rest = after;
    true
}

/// Reads a number that is followed by a dollar sign, if one comes next.
fn parse_position(rest: &mut &str) -> Result<Option<usize>> {
    let mut after = *rest;
    let Some(position) = parse_number(&mut after)? else { return Ok(None) };
    if !eat(&mut after, '$') {
        return Ok(None);
    }
    if position == 0 {
        return Err(Error::invalid_value("format specifies argument 0, but arguments are numbered from 1"));
    }
    *rest = after;
    Ok(Some(non_negative(position)))
}

/// Reads a number, if one comes next. A specifier cannot end with it.
fn parse_number(rest: &mut &str) -> Result<Option<i32>> {
    let (digits, after) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
    if digits.is_empty() {
        return Ok(None);
    }
    let number = digits.parse::<i32>().map_err(|_| out_of_range())?;
    *rest = after;
    if after.is_empty() { Err(unterminated()) } else { Ok(Some(number)) }
}

fn unterminated() -> Error {
    Error::invalid_value("unterminated format() type specifier").hint(PERCENT_HINT)
}

fn out_of_range() -> Error {
    Error::new(ErrorKind::NumericOutOfRange, "number is out of range")
}

#[cfg(test)]
mod tests {
    use super::super::outcome;
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    fn formatted(template: &str) -> String {
        let values = [Datum::Int4(1), Datum::Int8(-3), Datum::from("a'B"), Datum::Null, Datum::Bool(true)];
        outcome(format_values(template, &values, &Settings::default(), quote_identifier))
    }

    #[test]
    fn specifiers_select_quote_and_pad() {
        assert_eq!(formatted("%3$I %3$L %L %s %%"), "\"a'B\" 'a''B' NULL t %");
        assert_eq!(formatted("%--3s|%03s|%4$2s|"), "1  | -3|  |");
        assert_eq!(formatted("%1$*2$s|%s|%*4$s"), "1  |-3|t");
    }

    #[test]
    fn invalid_specifiers_are_rejected() {
        for template in ["%", "%z", "%é", "%6$s", "%0$s", "%*0$s", "%*1s", "%1", "%1$", "%5%"] {
            assert_eq!(formatted(template), "22023", "{template}");
        }
        assert_eq!(["%99999999999s", "%4$I", "%*3$s"].map(formatted), ["22003", "22004", "22P02"]);
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn no_template_causes_a_panic(template in "%[-%012$*sILé]{0,6}") {
            formatted(&template);
        }
    }
}
