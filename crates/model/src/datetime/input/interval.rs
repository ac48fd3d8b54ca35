//! Interval input in PostgreSQL's own syntax and in that of the SQL standard.
//!
//! Invariant: tokens are read from right to left, because a unit follows its number.

use super::interval_sum::{IntervalSum, Quantity};
use super::keywords::Keyword;
use super::numbers::{parse_clock, parse_fraction, read_int4, read_int8};
use super::tokens::{Token, TokenKind, tokenize, tokenize_at_most};
use super::{InputError, InputResult, Unit, iso_duration, lenient, require};
use crate::Result;
use crate::datetime::calendar::Clock;
use crate::datetime::{Interval, IntervalStyle};

/// The limit on the bytes in the tokens of one value.
const CAPACITY: usize = 256;
const LENIENT_CAPACITY: usize = 1 << 16;

/// The units that seconds with a fraction supply.
const FRACTIONAL_SECONDS: u32 = bit(Unit::Second) | bit(Unit::Millisecond) | bit(Unit::Microsecond);
/// The units that a time such as `4:05` supplies.
const TIME: u32 = bit(Unit::Hour) | bit(Unit::Minute) | FRACTIONAL_SECONDS;

const fn bit(unit: Unit) -> u32 {
    1 << (unit as u32)
}

/// The effects of a field qualifier and of the session on interval input.
#[derive(Clone, Copy)]
pub(crate) struct IntervalOptions {
    /// The unit of a final number without a unit.
    pub(crate) default_unit: Unit,
    /// True if `1:02` means minutes and seconds.
    pub(crate) minutes_first: bool,
    pub(crate) style: IntervalStyle,
    /// See [`Settings::lenient`](crate::datetime::Settings::lenient).
    pub(crate) lenient: bool,
}

/// Parses an interval in any of the input formats.
pub(crate) fn parse_interval(text: &str, options: IntervalOptions) -> Result<Interval> {
    let read = |text: &str| {
        let tokens = if options.lenient {
            tokenize_at_most(text, LENIENT_CAPACITY, usize::MAX)
        } else {
            tokenize(text, CAPACITY)
        };
        match tokens.and_then(|tokens| decode(&tokens, options)) {
            Err(InputError::Syntax) => iso_duration::parse(text, options.lenient),
            other => other,
        }
    };
    let sum = match read(text) {
        Err(InputError::Syntax) if options.lenient => read(&lenient::interval(text)),
        other => other,
    };
    match sum.and_then(IntervalSum::checked) {
        Ok(sum) => sum.to_interval(),
        Err(InputError::FieldRange) => Err(InputError::IntervalFieldRange.report("interval", text)),
        Err(error) => infinity(text).ok_or_else(|| error.report("interval", text)),
    }
}

fn infinity(text: &str) -> Option<Interval> {
    let tokens = tokenize(text, CAPACITY).ok()?;
    let [token] = &tokens[..] else { return None };
    match Keyword::parse(&token.text)? {
        Keyword::Infinity => Some(Interval::INFINITY),
        Keyword::NegativeInfinity => Some(Interval::NEG_INFINITY),
        _ => None,
    }
}

fn decode(tokens: &[Token<'_>], options: IntervalOptions) -> InputResult<IntervalSum> {
    // In the SQL standard, a leading minus sign applies to all fields if no other field has a sign.
    let all_negative = options.style == IntervalStyle::SqlStandard
        && tokens.split_first().is_some_and(|(first, others)| {
            first.text.starts_with('-') && !others.iter().any(|token| token.text.starts_with(['+', '-']))
        });
    let mut sum = IntervalSum::new(options.lenient);
    let mut unit = Some(options.default_unit);
    let mut seen = 0;
    let mut is_ago = false;
    for (index, token) in tokens.iter().enumerate().rev() {
        let text: &str = &token.text;
        if token.kind == TokenKind::Word {
            unit = Unit::parse(text);
            require(unit.is_some() || text == "ago")?;
            is_ago |= text == "ago";
            continue;
        }
        let is_negative = all_negative || text.starts_with('-');
        let supplied = if let Some(micros) = read_time(token, is_negative, options)? {
            // In PostgreSQL, a time replaces the fraction of a day or month to its right.
            let kept = if options.lenient { sum.micros } else { 0 };
            sum.micros = kept.checked_add(micros).ok_or(InputError::FieldRange)?;
            unit = Some(Unit::Day);
            TIME
        } else {
            let (quantity, own_unit) = read_quantity(text, is_negative)?;
            let current = own_unit.or(unit).ok_or(InputError::Syntax)?;
            sum.add_quantity(quantity, current)?;
            // A number without a unit before the hours is a number of days.
            unit = Some(if current == Unit::Hour { Unit::Day } else { current });
            if current == Unit::Second && quantity.fraction != 0.0 { FRACTIONAL_SECONDS } else { bit(current) }
        };
        let names_unit = supplied == TIME || tokens.get(index + 1).is_some_and(|next| next.kind == TokenKind::Word);
        require(seen & supplied == 0 || (options.lenient && names_unit))?;
        seen |= supplied;
    }
    require(seen != 0)?;
    if is_ago { sum.negated().ok_or(InputError::FieldRange) } else { Ok(sum) }
}

/// Returns the value of a token such as `-4:05:06` in microseconds, or `None` if the token is not a time.
fn read_time(token: &Token<'_>, is_negative: bool, options: IntervalOptions) -> InputResult<Option<i64>> {
    let parse = |text: &str| -> InputResult<i64> {
        // The sign applies to each field, because the least interval has no positive counterpart.
        let Clock { hour, minute, second, micro } = parse_clock(text, options.minutes_first, options.lenient)?;
        let [hour, minute, second, micro] = [hour, minute, second, micro].map(|n| if is_negative { -n } else { n });
        Clock { hour, minute, second, micro }.to_micros().ok_or(InputError::FieldRange)
    };
    match token.kind {
        TokenKind::Time => parse(&token.text).map(Some),
        TokenKind::Signed => Ok(token.text.get(1..).and_then(|text| parse(text).ok())),
        _ => Ok(None),
    }
}

/// Reads a number, or years and months such as `1-2`, which have their own unit.
fn read_quantity(text: &str, is_negative: bool) -> InputResult<(Quantity, Option<Unit>)> {
    let (value, rest) = read_int8(text)?;
    let whole = if is_negative && value > 0 { -value } else { value };
    let Some(months) = rest.strip_prefix('-') else {
        let fraction = parse_fraction(rest)?;
        return Ok((Quantity { whole, fraction: if is_negative { -fraction } else { fraction } }, None));
    };
    let (months, rest) = read_int4(months)?;
    if !(0..12).contains(&months) {
        return Err(InputError::FieldRange);
    }
    require(rest.is_empty())?;
    let total = whole.checked_mul(12).and_then(|total| total.checked_add(if is_negative { -months } else { months }));
    Ok((Quantity::from(total.ok_or(InputError::FieldRange)?), Some(Unit::Month)))
}
