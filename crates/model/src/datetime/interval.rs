//! The type `interval`.
//!
//! Invariant: months, days and microseconds are independent and can have any sign. Comparisons treat a month as 30 days
//! and a day as 24 hours, so intervals with different fields can be equal. As in PostgreSQL, the greatest and the least
//! interval stand for the infinities, so their order and their keys need no special case.

use super::calendar::{DAY, DAYS_PER_MONTH, HOUR, MINUTE, SECOND, SECONDS_PER_DAY};
use super::unit::Unit;
use super::{exact_bytes, out_of_range, output, precision};
use crate::datetime::NO_MODIFIER;
use crate::{Error, ErrorKind, Result};
use std::cmp::Ordering;

// A modifier holds a mask of these fields in its upper half, and the precision in its lower half.
const MONTH_FIELD: i32 = 1 << 1;
const YEAR_FIELD: i32 = 1 << 2;
const DAY_FIELD: i32 = 1 << 3;
const HOUR_FIELD: i32 = 1 << 10;
pub(super) const MINUTE_FIELD: i32 = 1 << 11;
pub(super) const SECOND_FIELD: i32 = 1 << 12;
const ALL_FIELDS: i32 = 0x7fff;
const FULL_PRECISION: i32 = 0xffff;

/// The valid field masks, each with its SQL text and its least significant field.
const QUALIFIERS: [(i32, &str, Unit); 14] = [
    (ALL_FIELDS, "", Unit::Second),
    (YEAR_FIELD, " year", Unit::Year),
    (MONTH_FIELD, " month", Unit::Month),
    (DAY_FIELD, " day", Unit::Day),
    (HOUR_FIELD, " hour", Unit::Hour),
    (MINUTE_FIELD, " minute", Unit::Minute),
    (SECOND_FIELD, " second", Unit::Second),
    (YEAR_FIELD | MONTH_FIELD, " year to month", Unit::Month),
    (DAY_FIELD | HOUR_FIELD, " day to hour", Unit::Hour),
    (DAY_FIELD | HOUR_FIELD | MINUTE_FIELD, " day to minute", Unit::Minute),
    (DAY_FIELD | HOUR_FIELD | MINUTE_FIELD | SECOND_FIELD, " day to second", Unit::Second),
    (HOUR_FIELD | MINUTE_FIELD, " hour to minute", Unit::Minute),
    (HOUR_FIELD | MINUTE_FIELD | SECOND_FIELD, " hour to second", Unit::Second),
    (MINUTE_FIELD | SECOND_FIELD, " minute to second", Unit::Second),
];

/// A span of time. `==` compares the fields, and [`Interval::compare`] compares the lengths.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Interval {
    /// The months, including twelve for each year.
    pub months: i32,
    /// The days, including seven for each week.
    pub days: i32,
    /// The hours, minutes and seconds, in microseconds.
    pub micros: i64,
}

impl Interval {
    /// `infinity`
    pub const INFINITY: Interval = Interval { months: i32::MAX, days: i32::MAX, micros: i64::MAX };
    /// `-infinity`
    pub const NEG_INFINITY: Interval = Interval { months: i32::MIN, days: i32::MIN, micros: i64::MIN };

    /// Returns the infinity with the sign of a number.
    ///
    /// # Errors
    /// 22008 for zero, which is what opposite infinities add up to.
    pub fn infinity(sign: i64) -> Result<Interval> {
        match sign.cmp(&0) {
            Ordering::Greater => Ok(Interval::INFINITY),
            Ordering::Less => Ok(Interval::NEG_INFINITY),
            Ordering::Equal => Err(out_of_range("interval")),
        }
    }

    /// Returns 1 for `infinity`, -1 for `-infinity`, and otherwise 0.
    #[inline]
    pub fn infinite_sign(self) -> i64 {
        i64::from(self == Interval::INFINITY) - i64::from(self == Interval::NEG_INFINITY)
    }

    /// Returns false for `infinity` and `-infinity`.
    #[inline]
    pub fn is_finite(self) -> bool {
        self.infinite_sign() == 0
    }

    /// Returns an interval without months and days.
    pub fn from_micros(micros: i64) -> Interval {
        Interval { months: 0, days: 0, micros }
    }

    /// Returns the interval with the given fields, or 22008 if one does not fit.
    pub fn from_fields(months: i64, days: i64, micros: i128) -> Result<Interval> {
        match (i32::try_from(months), i32::try_from(days), i64::try_from(micros)) {
            (Ok(months), Ok(days), Ok(micros)) => Ok(Interval { months, days, micros }),
            _ => Err(out_of_range("interval")),
        }
    }

    /// Returns the length in microseconds, which defines the SQL order.
    pub fn length(self) -> i128 {
        let days = i64::from(self.months) * DAYS_PER_MONTH + i64::from(self.days);
        i128::from(days) * i128::from(DAY) + i128::from(self.micros)
    }

    /// Returns the time part in nanoseconds, the unit that Arrow uses.
    ///
    /// # Errors
    /// 22008 if the time part exceeds about 292 years.
    pub fn nanos(self) -> Result<i64> {
        self.micros.checked_mul(1000).ok_or_else(|| Error::new(ErrorKind::DatetimeOverflow, "interval out of range"))
    }

    /// Reads the binary format.
    ///
    /// # Errors
    /// 22P03 for a wrong length.
    pub fn decode(bytes: &[u8]) -> Result<Interval> {
        let bytes: [u8; 16] = exact_bytes(bytes)?;
        Ok(Interval {
            micros: i64::from_be_bytes(exact_bytes(&bytes[..8])?),
            days: i32::from_be_bytes(exact_bytes(&bytes[8..12])?),
            months: i32::from_be_bytes(exact_bytes(&bytes[12..])?),
        })
    }

    /// Writes the binary format.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.micros.to_be_bytes());
        out.extend_from_slice(&self.days.to_be_bytes());
        out.extend_from_slice(&self.months.to_be_bytes());
    }

    /// Compares in SQL order.
    pub fn compare(&self, other: &Interval) -> Ordering {
        self.length().cmp(&other.length())
    }

    /// Appends the comparison key.
    pub fn append_key(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.length() ^ i128::MIN).to_be_bytes());
    }

    /// Encodes PostgreSQL's field mask and an optional precision as a type modifier.
    ///
    /// # Errors
    /// 22023 for an invalid mask or a negative precision.
    pub fn modifier(arguments: &[i32]) -> Result<i32> {
        match *arguments {
            [ALL_FIELDS] => Ok(NO_MODIFIER),
            [fields] if qualifier(fields).is_some() => Ok((fields << 16) | FULL_PRECISION),
            [fields, digits] if qualifier(fields).is_some() => {
                Ok((fields << 16) | precision::modifier(&[digits], "INTERVAL", "")?)
            }
            _ => Err(invalid_modifier()),
        }
    }

    /// Writes a modifier as it follows the type's name, such as ` day to second(3)` or `(3)`.
    pub fn write_modifier(modifier: i32, out: &mut String) {
        out.push_str(qualifier(field_mask(modifier)).map_or("", |(text, _)| text));
        if modifier >= 0 && modifier & FULL_PRECISION != FULL_PRECISION {
            out.push('(');
            output::write_integer((modifier & FULL_PRECISION).into(), 0, out);
            out.push(')');
        }
    }

    /// Discards the fields below the modifier's least significant field, and rounds to its precision.
    ///
    /// # Errors
    /// 22023 for an invalid modifier, 22008 if rounding overflows.
    pub fn with_modifier(&self, modifier: i32) -> Result<Interval> {
        if modifier < 0 || !self.is_finite() {
            return Ok(*self);
        }
        let mut result = match qualifier(field_mask(modifier)).ok_or_else(invalid_modifier)?.1 {
            Unit::Second => *self,
            unit => self.truncate(unit).ok_or_else(invalid_modifier)?,
        };
        if modifier & FULL_PRECISION != FULL_PRECISION {
            result.micros = precision::round(result.micros, modifier & FULL_PRECISION, "interval")?;
        }
        Ok(result)
    }

    /// Discards everything smaller than `unit`. Returns `None` if intervals cannot be truncated to that unit.
    pub fn truncate(self, unit: Unit) -> Option<Interval> {
        let to_months = |step: i32| Interval { months: self.months / step * step, days: 0, micros: 0 };
        let to_micros = |step: i64| Interval { micros: self.micros / step * step, ..self };
        let truncated = match unit {
            Unit::Millennium => to_months(12_000),
            Unit::Century => to_months(1200),
            Unit::Decade => to_months(120),
            Unit::Year => to_months(12),
            Unit::Quarter => to_months(3),
            Unit::Month => to_months(1),
            Unit::Day => Interval { micros: 0, ..self },
            Unit::Hour => to_micros(HOUR),
            Unit::Minute => to_micros(MINUTE),
            Unit::Second => to_micros(SECOND),
            Unit::Millisecond => to_micros(1000),
            Unit::Microsecond => self,
            _ => return None,
        };
        Some(if self.is_finite() { truncated } else { self })
    }

    /// Adds field by field.
    ///
    /// # Errors
    /// 22008 on overflow.
    pub fn checked_add(self, other: Interval) -> Result<Interval> {
        self.add_multiple(other, 1)
    }

    /// Subtracts field by field.
    ///
    /// # Errors
    /// 22008 on overflow.
    pub fn checked_sub(self, other: Interval) -> Result<Interval> {
        self.add_multiple(other, -1)
    }

    /// Negates each field.
    ///
    /// # Errors
    /// 22008 on overflow.
    pub fn checked_neg(self) -> Result<Interval> {
        Interval::default().checked_sub(self)
    }

    fn add_multiple(self, other: Interval, factor: i64) -> Result<Interval> {
        if !self.is_finite() || !other.is_finite() {
            return Interval::infinity(self.infinite_sign() + other.infinite_sign() * factor);
        }
        Interval::finite(
            i64::from(self.months) + i64::from(other.months) * factor,
            i64::from(self.days) + i64::from(other.days) * factor,
            i128::from(self.micros) + i128::from(other.micros) * i128::from(factor),
        )
    }

    /// Like [`Interval::from_fields`], for a result that must not become infinite by growing.
    fn finite(months: i64, days: i64, micros: i128) -> Result<Interval> {
        let result = Interval::from_fields(months, days, micros)?;
        if result.is_finite() { Ok(result) } else { Err(out_of_range("interval")) }
    }

    /// Multiplies each field. Fractions of months become days, and fractions of days become time.
    ///
    /// # Errors
    /// 22008 on overflow or NaN.
    pub fn multiply(self, factor: f64) -> Result<Interval> {
        if !self.is_finite() || factor.is_infinite() {
            return Interval::infinity(self.length().signum() as i64 * sign(factor));
        }
        self.scale(|field| field * factor)
    }

    /// Divides each field. Fractions carry as in [`Interval::multiply`].
    ///
    /// # Errors
    /// 22012 for zero, 22008 on overflow or NaN.
    pub fn divide(self, divisor: f64) -> Result<Interval> {
        if divisor == 0.0 {
            return Err(Error::new(ErrorKind::DivisionByZero, "division by zero"));
        }
        if !self.is_finite() {
            return Interval::infinity(if divisor.is_finite() { self.infinite_sign() * sign(divisor) } else { 0 });
        }
        self.scale(|field| field / divisor)
    }

    /// Applies `operation` to each field. The order of the floating-point operations determines the last digit.
    fn scale(self, operation: impl Fn(f64) -> f64) -> Result<Interval> {
        const DAY_LENGTH: f64 = SECONDS_PER_DAY as f64;
        // Rounding to six digits keeps an error such as 0.9999999 from losing a whole day or second.
        let round = |value: f64| (value * 1e6).round_ties_even() / 1e6;
        let months = operation(self.months.into());
        let days = operation(self.days.into());
        let extra_days = round(months.fract() * DAYS_PER_MONTH as f64);
        let seconds = round((days.fract() + extra_days - extra_days.trunc()) * DAY_LENGTH);
        let carried_days = (seconds / DAY_LENGTH).trunc();
        let micros = (operation(self.micros as f64) + (seconds - carried_days * DAY_LENGTH) * 1e6).round_ties_even();
        let int4 = f64::from(i32::MIN)..=f64::from(i32::MAX);
        if !int4.contains(&months.trunc()) || !int4.contains(&days.trunc()) || micros.is_nan() {
            return Err(out_of_range("interval"));
        }
        Interval::finite(months as i64, days as i64 + carried_days as i64 + extra_days as i64, micros as i128)
    }
}

/// Returns 0 for NaN.
fn sign(number: f64) -> i64 {
    i64::from(number > 0.0) - i64::from(number < 0.0)
}

pub(super) fn field_mask(modifier: i32) -> i32 {
    if modifier < 0 { ALL_FIELDS } else { modifier >> 16 }
}

/// Returns the SQL text and the least significant field of a valid field mask.
pub(super) fn qualifier(fields: i32) -> Option<(&'static str, Unit)> {
    QUALIFIERS.iter().find(|(mask, ..)| *mask == fields).map(|&(_, text, unit)| (text, unit))
}

fn invalid_modifier() -> Error {
    Error::new(ErrorKind::InvalidParameterValue, "invalid INTERVAL type modifier")
}
