//! Interval input in the formats of ISO 8601: `P1Y2M3DT4H5M6S`, `P0001-02-03T04:05:06` and `P00010203T040506`.
//!
//! Invariant: the date part and the time part each use one of the three formats. Any number may have a sign and a
//! fraction.

use super::interval_sum::{IntervalSum, Quantity};
use super::numbers::{parse_fraction, read_int8};
use super::{InputError, InputResult, Unit, require};
use crate::datetime::{split_digits, split_integer, split_while};

/// The largest magnitude of a number. Up to here, a float represents all integers.
const MAX_NUMBER: f64 = 1e15;

/// The syntax of the date part or the time part.
struct Section {
    designators: &'static [(char, Unit)],
    /// The fields of the formats without designators.
    fields: [Unit; 3],
    separator: char,
    /// The number of digits in the format without separators, and the unit of its fraction.
    compact: (usize, Unit),
}

const DATE: Section = Section {
    designators: &[('Y', Unit::Year), ('M', Unit::Month), ('W', Unit::Week), ('D', Unit::Day)],
    fields: [Unit::Year, Unit::Month, Unit::Day],
    separator: '-',
    compact: (8, Unit::Day),
};

const TIME: Section = Section {
    designators: &[('H', Unit::Hour), ('M', Unit::Minute), ('S', Unit::Second)],
    fields: [Unit::Hour, Unit::Minute, Unit::Second],
    separator: ':',
    // PostgreSQL reads the fraction in `PT040506.7` as a fraction of a microsecond.
    compact: (6, Unit::Microsecond),
};

pub(super) fn parse(text: &str, lenient: bool) -> InputResult<IntervalSum> {
    let body = text.strip_prefix('P').filter(|body| !body.is_empty()).ok_or(InputError::Syntax)?;
    let mut sum = IntervalSum::new(lenient);
    let mut parts = body.split('T').enumerate().peekable();
    while let Some((index, part)) = parts.next() {
        let section = if index == 0 { &DATE } else { &TIME };
        if has_designators(part, section)? {
            read_designated(part, section, &mut sum)?;
        } else {
            require(index == 0 || parts.peek().is_none())?;
            read_positional(part, section, &mut sum)?;
        }
    }
    Ok(sum)
}

fn has_designators(part: &str, section: &Section) -> InputResult<bool> {
    Ok(part.is_empty() || read_number(part)?.1.starts_with(|c: char| c != section.separator))
}

fn read_designated(mut rest: &str, section: &Section, sum: &mut IntervalSum) -> InputResult<()> {
    while !rest.is_empty() {
        let (mut quantity, after) = read_number(rest)?;
        // PostgreSQL reads the number as one float, which loses digits of the fraction.
        if sum.lenient
            && let Ok((whole, fraction)) = read_int8(&rest[..rest.len() - after.len()])
            && let Ok(fraction) = parse_fraction(fraction)
        {
            quantity = Quantity { whole, fraction: if rest.starts_with('-') { -fraction } else { fraction } };
        }
        let designator = section.designators.iter().find(|(letter, _)| after.starts_with(*letter));
        sum.add_quantity(quantity, designator.ok_or(InputError::Syntax)?.1)?;
        rest = &after[1..];
    }
    Ok(())
}

fn read_positional(part: &str, section: &Section, sum: &mut IntervalSum) -> InputResult<()> {
    let (Quantity { whole, fraction }, after) = read_number(part)?;
    let (width, fraction_unit) = section.compact;
    if after.is_empty() && split_digits(part.strip_prefix('-').unwrap_or(part)).0.len() == width {
        for (value, unit) in [whole / 10_000, whole / 100 % 100, whole % 100].into_iter().zip(section.fields) {
            sum.add_quantity(Quantity::from(value), unit)?;
        }
        return sum.add_quantity(Quantity { whole: 0, fraction }, fraction_unit);
    }
    let mut rest = part;
    for unit in section.fields {
        let (quantity, after) = read_number(rest)?;
        sum.add_quantity(quantity, unit)?;
        if after.is_empty() {
            return Ok(());
        }
        rest = after.strip_prefix(section.separator).ok_or(InputError::Syntax)?;
    }
    Err(InputError::Syntax)
}

/// Reads a leading decimal number with an optional minus sign and exponent, and returns the remaining text.
fn read_number(text: &str) -> InputResult<(Quantity, &str)> {
    let (_, rest) = split_while(text.strip_prefix('-').unwrap_or(text), |c| c.is_ascii_digit() || c == '.');
    let rest = rest.strip_prefix(['e', 'E']).and_then(split_integer).map_or(rest, |(_, rest)| rest);
    let value = text[..text.len() - rest.len()].parse::<f64>().map_err(|_| InputError::Syntax)?;
    require(value.is_finite())?;
    if value.abs() > MAX_NUMBER {
        return Err(InputError::FieldRange);
    }
    Ok((Quantity { whole: value as i64, fraction: value.fract() }, rest))
}
