//! Combines the values that a template's patterns have read into a date, a time and an offset.
//!
//! Invariant: as in PostgreSQL, a value of zero means that the field is absent. No value exceeds 2^42, so the
//! arithmetic here cannot overflow.

use super::invalid;
use crate::types::NO_MODIFIER;
use crate::types::datetime::calendar::{CivilDate, Clock, JULIAN_EPOCH, MAX_OFFSET_HOURS, SECOND, iso_year_start};
use crate::types::datetime::input::InputError;
use atoll_model::Result;

/// The calendar that a template's date fields belong to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Convention {
    Gregorian,
    IsoWeek,
}

/// The values as they were read.
#[derive(Default, Debug)]
pub(super) struct Values {
    convention: Option<Convention>,
    pub(super) is_bc: i64,
    pub(super) century: i64,
    pub(super) year: i64,
    /// True if the year's pattern has more than two digits, so that `century` does not apply.
    pub(super) has_full_century: bool,
    pub(super) month: i64,
    pub(super) week: i64,
    pub(super) week_of_month: i64,
    pub(super) day: i64,
    pub(super) day_of_year: i64,
    /// From Sunday (1) to Saturday (7).
    pub(super) weekday: i64,
    pub(super) julian_day: i64,
    pub(super) has_12_hour_clock: bool,
    pub(super) is_pm: i64,
    pub(super) hour: i64,
    pub(super) minute: i64,
    pub(super) second: i64,
    pub(super) second_of_day: i64,
    pub(super) millisecond: i64,
    pub(super) microsecond: i64,
    /// The number of digits in an `FF` pattern.
    pub(super) precision: Option<i32>,
    pub(super) zone_sign: i64,
    pub(super) zone_hour: i64,
    pub(super) zone_minute: i64,
}

/// A validated day number, time of day and offset.
pub(super) struct Resolved {
    pub(super) days: i64,
    pub(super) time: i64,
    pub(super) offset: Option<i32>,
    /// The type modifier to which the result is rounded.
    pub(super) modifier: i32,
}

/// Stores the value of the pattern `name`, unless it contradicts an earlier value.
pub(super) fn assign(target: &mut i64, value: i64, name: &str) -> Result<()> {
    if *target != 0 && *target != value {
        return Err(invalid(format!("conflicting values for \"{name}\" field in formatting string"))
            .detail("This value contradicts a previous setting for the same field type."));
    }
    *target = value;
    Ok(())
}

impl Values {
    /// Records the calendar of a pattern, and rejects a template that mixes calendars.
    pub(super) fn use_convention(&mut self, convention: Option<Convention>) -> Result<()> {
        match convention {
            Some(new) if *self.convention.get_or_insert(new) != new => {
                Err(invalid("invalid combination of date conventions")
                    .hint("Do not mix Gregorian and ISO week date conventions in a formatting template."))
            }
            _ => Ok(()),
        }
    }

    /// Combines and validates the values. `text` is the input, for error messages.
    pub(super) fn resolve(&self, text: &str) -> Result<Resolved> {
        let field_range = || InputError::FieldRange.report("timestamp", text);
        let clock = self.clock()?;
        let date = self.date()?.ok_or_else(field_range)?;
        let is_ordinary = clock.hour < 24 && clock.second < 60 && clock.micro < SECOND;
        let time = clock.to_time_of_day().filter(|_| is_ordinary).ok_or_else(field_range)?;
        if !(0..=MAX_OFFSET_HOURS).contains(&self.zone_hour) || !(0..60).contains(&self.zone_minute) {
            return Err(InputError::OffsetRange.report("timestamp", text));
        }
        let offset = self.zone_sign * (self.zone_hour * 3600 + self.zone_minute * 60);
        let offset = (self.zone_sign != 0).then_some(offset as i32);
        Ok(Resolved { days: date.to_days(), time, offset, modifier: self.precision.unwrap_or(NO_MODIFIER) })
    }

    fn clock(&self) -> Result<Clock> {
        let mut hour = or_else(self.hour, self.second_of_day / 3600);
        if self.has_12_hour_clock {
            if !(1..=12).contains(&hour) {
                return Err(invalid(format!("hour \"{hour}\" is invalid for the 12-hour clock"))
                    .hint("Use the 24-hour clock, or give an hour between 1 and 12."));
            }
            hour = hour % 12 + self.is_pm * 12;
        }
        Ok(Clock {
            hour,
            minute: or_else(self.minute, self.second_of_day / 60 % 60),
            second: or_else(self.second, self.second_of_day % 60),
            micro: self.millisecond * 1000 + self.microsecond,
        })
    }

    /// Returns the year that the year, the century and the era specify. The default is 1 BC.
    fn full_year(&self) -> i64 {
        let era_sign = 1 - 2 * self.is_bc;
        let century = self.century * era_sign;
        if century == 0 || (self.year != 0 && self.has_full_century) {
            let year = self.year * era_sign;
            return year + i64::from(year < 0);
        }
        // Without a year, take the century's first year. The year 00 is the one with the highest number.
        let in_century = match self.year {
            0 if century > 0 => 1,
            year => or_else(year % 100, 100),
        };
        if century > 0 { (century - 1) * 100 + in_century } else { (century + 1) * 100 - in_century + 1 }
    }

    /// Returns the date, or `None` if a field is out of range.
    fn date(&self) -> Result<Option<CivilDate>> {
        let is_iso = self.convention == Some(Convention::IsoWeek);
        let mut date = CivilDate::start_of_year(self.full_year());
        let mut has_year = self.year != 0 || self.century != 0;
        let mut day_of_year = self.day_of_year;
        if self.julian_day != 0 {
            (date, has_year) = (CivilDate::from_days(self.julian_day + JULIAN_EPOCH), true);
        }
        if self.week != 0 && is_iso {
            let since_monday = match self.weekday {
                0 => 0,
                2.. => self.weekday - 2,
                _ => 6,
            };
            date = CivilDate::from_days(iso_year_start(date.year) + (self.week - 1) * 7 + since_monday);
        } else if self.week != 0 {
            day_of_year = (self.week - 1) * 7 + 1;
        }
        date.month = or_else(self.month, date.month);
        date.day = if self.week_of_month != 0 { (self.week_of_month - 1) * 7 + 1 } else { or_else(self.day, date.day) };
        if day_of_year != 0 && (date.month <= 1 || date.day <= 1) {
            if date.year == 0 && self.is_bc == 0 {
                return Err(invalid("cannot calculate day of year without year information"));
            }
            date = if is_iso {
                CivilDate::from_days(iso_year_start(date.year) + day_of_year - 1)
            } else {
                fill_from_day_of_year(date, day_of_year)
            };
        }
        // Without a year, the length of the month is not checked, and excess days carry into the next month.
        let is_plausible = (1..=12).contains(&date.month) && (1..=31).contains(&date.day);
        Ok((is_plausible && (!has_year || date.is_valid())).then_some(date))
    }
}

/// Replaces a month or a day that still has its default with that of the day of the year.
fn fill_from_day_of_year(date: CivilDate, day_of_year: i64) -> CivilDate {
    let days_before = |month: i64| CivilDate { year: date.year, month, day: 0 }.day_of_year();
    let month = (1..=12).find(|month| day_of_year <= days_before(month + 1)).unwrap_or(13);
    CivilDate {
        year: date.year,
        month: if date.month <= 1 { month } else { date.month },
        day: if date.day <= 1 { day_of_year - days_before(month) } else { date.day },
    }
}

/// Returns `value` unless it is absent.
fn or_else(value: i64, default: i64) -> i64 {
    if value == 0 { default } else { value }
}
