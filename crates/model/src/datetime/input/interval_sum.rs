//! Adds up the quantities of interval input.
//!
//! Invariant: a fraction of a year rounds to whole months. Fractions of the other units carry into the smaller fields,
//! with 30 days in a month and 24 hours in a day.

use super::{InputError, InputResult, Unit};
use crate::Result;
use crate::datetime::Interval;
use crate::datetime::calendar::{DAY, DAYS_PER_MONTH, HOUR, MINUTE, SECOND};

/// A number whose two parts have the same sign.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quantity {
    pub(super) whole: i64,
    pub(super) fraction: f64,
}

impl From<i64> for Quantity {
    fn from(whole: i64) -> Self {
        Quantity { whole, fraction: 0.0 }
    }
}

/// The fields read so far. Years are separate because their overflow has its own SQLSTATE.
#[derive(Default)]
pub(super) struct IntervalSum {
    years: i64,
    months: i64,
    days: i64,
    pub(super) micros: i64,
    /// True if half a microsecond rounds away from zero instead of toward it, and only the totals must be in range.
    pub(super) lenient: bool,
}

impl IntervalSum {
    pub(super) fn new(lenient: bool) -> Self {
        IntervalSum { lenient, ..IntervalSum::default() }
    }

    pub(super) fn add_quantity(&mut self, quantity: Quantity, unit: Unit) -> InputResult<()> {
        let result = match unit {
            Unit::Microsecond => self.add_micros(quantity, 1),
            Unit::Millisecond => self.add_micros(quantity, 1000),
            Unit::Second => self.add_micros(quantity, SECOND),
            Unit::Minute => self.add_micros(quantity, MINUTE),
            Unit::Hour => self.add_micros(quantity, HOUR),
            Unit::Day => self.add_days(quantity, 1),
            Unit::Week => self.add_days(quantity, 7),
            Unit::Month => self.add_months(quantity),
            Unit::Year => self.add_years(quantity, 1),
            Unit::Decade => self.add_years(quantity, 10),
            Unit::Century => self.add_years(quantity, 100),
            Unit::Millennium => self.add_years(quantity, 1000),
            _ => return Err(InputError::Syntax),
        };
        result.ok_or(InputError::FieldRange)
    }

    fn add_micros(&mut self, quantity: Quantity, scale: i64) -> Option<()> {
        let scaled = quantity.fraction * scale as f64;
        let rounded = if self.lenient || scaled.fract().abs() > 0.5 { scaled.round() } else { scaled.trunc() };
        self.micros = self.micros.checked_add(quantity.whole.checked_mul(scale)?)?.checked_add(rounded as i64)?;
        Some(())
    }

    fn add_days(&mut self, quantity: Quantity, scale: i32) -> Option<()> {
        let scaled = quantity.fraction * f64::from(scale);
        self.days = self.add_scaled(self.add_scaled(self.days, quantity.whole, scale)?, scaled as i64, 1)?;
        self.add_micros(Quantity { whole: 0, fraction: scaled.fract() }, DAY)
    }

    fn add_months(&mut self, quantity: Quantity) -> Option<()> {
        self.months = self.add_scaled(self.months, quantity.whole, 1)?;
        self.add_days(Quantity { whole: 0, fraction: quantity.fraction }, DAYS_PER_MONTH as i32)
    }

    fn add_years(&mut self, quantity: Quantity, scale: i32) -> Option<()> {
        self.years = self.add_scaled(self.years, quantity.whole, scale)?;
        let months = (quantity.fraction * f64::from(scale) * 12.0).round_ties_even();
        self.months = self.add_scaled(self.months, months as i64, 1)?;
        Some(())
    }

    fn add_scaled(&self, field: i64, value: i64, scale: i32) -> Option<i64> {
        let scaled = value.checked_mul(scale.into())?;
        field.checked_add(scaled).filter(|sum| self.lenient || (fits(scaled) && fits(*sum)))
    }

    /// Checks the range of the fields after the last quantity.
    pub(super) fn checked(self) -> InputResult<Self> {
        let months = self.years.checked_mul(12).and_then(|months| months.checked_add(self.months));
        let months_fit = (fits(self.years) && fits(self.months)) || (self.lenient && months.is_some_and(fits));
        if months_fit && fits(self.days) { Ok(self) } else { Err(InputError::FieldRange) }
    }

    pub(super) fn negated(&self) -> Option<IntervalSum> {
        Some(IntervalSum {
            years: self.years.checked_neg()?,
            months: self.months.checked_neg()?,
            days: self.days.checked_neg()?,
            micros: self.micros.checked_neg()?,
            lenient: self.lenient,
        })
    }

    pub(super) fn to_interval(&self) -> Result<Interval> {
        Interval::from_fields(self.years * 12 + self.months, self.days, self.micros.into())
    }
}

fn fits(field: i64) -> bool {
    i32::try_from(field).is_ok()
}
