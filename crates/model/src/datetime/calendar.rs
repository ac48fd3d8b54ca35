//! The proleptic Gregorian calendar, ISO 8601 weeks, and the fields of a clock.
//!
//! Invariant: day 0 is 2000-01-01, and year 0 is 1 BC. Years and days up to 2^48 cause no overflow.

/// The microseconds in a second.
pub const SECOND: i64 = 1_000_000;
/// The microseconds in a minute.
pub const MINUTE: i64 = 60 * SECOND;
/// The microseconds in an hour.
pub const HOUR: i64 = 60 * MINUTE;
/// The microseconds in a day.
pub const DAY: i64 = 24 * HOUR;
/// The seconds in a day.
pub const SECONDS_PER_DAY: i64 = 86_400;
/// The length of a month in interval arithmetic.
pub const DAYS_PER_MONTH: i64 = 30;
/// The length of the 400-year cycle after which dates and weekdays repeat.
pub(super) const DAYS_PER_CYCLE: i64 = 146_097;
/// The day whose Julian day number is 0. It is the first day that dates and timestamps can represent.
pub const JULIAN_EPOCH: i64 = -2_451_545;
/// The day 1970-01-01.
pub const UNIX_EPOCH: i64 = -10_957;
/// The start of day 0, in microseconds since 1970-01-01.
pub const POSTGRES_EPOCH_MICROS: i64 = -UNIX_EPOCH * DAY;

/// The English month names. The first three letters are the abbreviation.
pub const MONTH_NAMES: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
/// The English weekday names, in the order of [`weekday`]. The first three letters are the abbreviation.
pub const WEEKDAY_NAMES: [&str; 7] = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

/// The days from January 1 to March 1 of the year 2000. The conversions count years from March, so that the leap day
/// comes last.
const MARCH_FIRST: i64 = 60;

/// The largest number of hours in a numeric zone offset.
pub const MAX_OFFSET_HOURS: i64 = 15;

/// A year, a month from 1, and a day from 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub struct CivilDate {
    pub year: i64,
    pub month: i64,
    pub day: i64,
}

impl CivilDate {
    /// Returns January 1 of `year`.
    pub fn start_of_year(year: i64) -> Self {
        CivilDate { year, month: 1, day: 1 }
    }

    /// Returns the date of a day number.
    pub fn from_days(days: i64) -> Self {
        let cycle = (days - MARCH_FIRST).div_euclid(DAYS_PER_CYCLE);
        let in_cycle = (days - MARCH_FIRST).rem_euclid(DAYS_PER_CYCLE);
        let year = (in_cycle - in_cycle / 1460 + in_cycle / 36_524 - in_cycle / 146_096) / 365;
        let in_year = in_cycle - (year * 365 + year / 4 - year / 100);
        let since_march = (5 * in_year + 2) / 153;
        CivilDate {
            year: 2000 + cycle * 400 + year + i64::from(since_march >= 10),
            month: (since_march + 2) % 12 + 1,
            day: in_year - (153 * since_march + 2) / 5 + 1,
        }
    }

    /// Returns the day number. A month or day outside its usual range carries into the larger field.
    pub fn to_days(self) -> i64 {
        let months = (self.year - 2000) * 12 + self.month - 3;
        let year = months.div_euclid(12);
        let since_march = months.rem_euclid(12);
        let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
        MARCH_FIRST + year * 365 + leap_days + (153 * since_march + 2) / 5 + self.day - 1
    }

    /// Returns the number of days in this date's month.
    pub fn days_in_month(self) -> i64 {
        match self.month {
            2 => 28 + i64::from(self.year % 4 == 0 && (self.year % 100 != 0 || self.year % 400 == 0)),
            4 | 6 | 9 | 11 => 30,
            _ => 31,
        }
    }

    /// Returns true if the month and the day exist.
    pub fn is_valid(self) -> bool {
        (1..=12).contains(&self.month) && (1..=self.days_in_month()).contains(&self.day)
    }

    /// Adds months. A day that the resulting month lacks becomes its last day.
    pub fn add_months(self, months: i64) -> Self {
        let months = self.year * 12 + self.month - 1 + months;
        let first = CivilDate { year: months.div_euclid(12), month: months.rem_euclid(12) + 1, day: 1 };
        CivilDate { day: self.day.min(first.days_in_month()), ..first }
    }

    /// Returns the day of the year, from 1.
    pub fn day_of_year(self) -> i64 {
        self.to_days() - CivilDate::start_of_year(self.year).to_days() + 1
    }

    /// Returns the ISO 8601 week-numbering year and the week in it, from 1.
    pub fn iso_week(self) -> (i64, i64) {
        let days = self.to_days();
        let year = self.year - i64::from(days < iso_year_start(self.year));
        let year = year + i64::from(days >= iso_year_start(year + 1));
        (year, (days - iso_year_start(year)) / 7 + 1)
    }

    /// Returns the month's English name.
    pub fn month_name(self) -> &'static str {
        MONTH_NAMES[(self.month - 1).rem_euclid(12) as usize]
    }
}

/// Returns the weekday of a day number, from Sunday (0) to Saturday (6).
pub fn weekday(days: i64) -> i64 {
    (days + 6).rem_euclid(7)
}

/// Returns the ISO 8601 weekday of a day number, from Monday (1) to Sunday (7).
pub fn iso_weekday(days: i64) -> i64 {
    weekday(days - 1) + 1
}

/// Returns the English name of a day number's weekday.
pub fn weekday_name(days: i64) -> &'static str {
    WEEKDAY_NAMES[weekday(days) as usize]
}

/// Returns the Monday on or before a day number.
pub fn week_start(days: i64) -> i64 {
    days - iso_weekday(days) + 1
}

/// Returns the first day of an ISO 8601 week-numbering year.
pub fn iso_year_start(year: i64) -> i64 {
    week_start(CivilDate { year, month: 1, day: 4 }.to_days())
}

/// Returns the number of a year within its era, AD or BC.
pub fn year_of_era(year: i64) -> i64 {
    if year > 0 { year } else { 1 - year }
}

/// Returns the number of the century or millennium that contains `year`. Periods before AD 1 count down from -1.
pub fn period_number(year: i64, length: i64) -> i64 {
    let index = (year - 1).div_euclid(length);
    index + i64::from(index >= 0)
}

/// Splits microseconds into a day number and a time of day.
pub fn split_days(micros: i64) -> (i64, i64) {
    (micros.div_euclid(DAY), micros.rem_euclid(DAY))
}

/// Combines a day number and a time of day into microseconds, or returns `None` on overflow.
pub fn join_days(days: i64, time: i64) -> Option<i64> {
    days.checked_mul(DAY)?.checked_add(time)
}

/// The fields of a time of day or a duration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub struct Clock {
    pub hour: i64,
    pub minute: i64,
    pub second: i64,
    pub micro: i64,
}

impl Clock {
    /// Splits microseconds into fields, which all have the sign of `micros`.
    pub fn from_micros(micros: i64) -> Self {
        Clock {
            hour: micros / HOUR,
            minute: micros / MINUTE % 60,
            second: micros / SECOND % 60,
            micro: micros % SECOND,
        }
    }

    /// Returns the sum of the fields in microseconds, or `None` on overflow.
    pub fn to_micros(self) -> Option<i64> {
        [(self.hour, HOUR), (self.minute, MINUTE), (self.second, SECOND)]
            .into_iter()
            .try_fold(self.micro, |sum, (value, unit)| sum.checked_add(value.checked_mul(unit)?))
    }

    /// Returns the microseconds since midnight, or `None` if a field is out of range. 24:00:00 and leap seconds are
    /// valid.
    pub fn to_time_of_day(self) -> Option<i64> {
        let is_valid = self.hour >= 0
            && (0..60).contains(&self.minute)
            && (0..=60).contains(&self.second)
            && (0..=SECOND).contains(&self.micro);
        self.to_micros().filter(|micros| is_valid && *micros <= DAY)
    }
}
