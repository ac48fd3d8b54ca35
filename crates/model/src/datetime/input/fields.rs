//! Collects the fields of date and time input, and decides which field a number belongs to.
//!
//! Invariant: [`Fields::seen`] records each field that has a value. Setting a field twice is a syntax error.

use super::numbers::{parse_fraction, parse_micros, read_int4};
use super::{InputError, InputResult, Keyword, Unit, require};
use crate::datetime::calendar::{CivilDate, Clock, DAY, JULIAN_EPOCH};
use crate::datetime::split_while;
use crate::datetime::style::DateOrder;

/// Bits that stand for the parts of the input.
pub(super) mod part {
    pub(crate) const YEAR: u16 = 1;
    pub(crate) const MONTH: u16 = 1 << 1;
    pub(crate) const DAY: u16 = 1 << 2;
    pub(crate) const HOUR: u16 = 1 << 3;
    pub(crate) const MINUTE: u16 = 1 << 4;
    pub(crate) const SECOND: u16 = 1 << 5;
    pub(crate) const FRACTION: u16 = 1 << 6;
    pub(crate) const ZONE: u16 = 1 << 7;
    /// The zone is, or may be, in daylight saving time.
    pub(crate) const DAYLIGHT: u16 = 1 << 8;
    pub(crate) const WEEKDAY: u16 = 1 << 9;
    pub(crate) const MERIDIEM: u16 = 1 << 10;
    pub(crate) const ERA: u16 = 1 << 11;
    /// `epoch` or an infinity.
    pub(crate) const CONSTANT: u16 = 1 << 12;
    pub(crate) const DATE: u16 = YEAR | MONTH | DAY;
    pub(crate) const TIME: u16 = HOUR | MINUTE | SECOND | FRACTION;
}

/// The date and time fields read so far.
#[derive(Default)]
pub(super) struct Fields {
    /// The bits of [`part`] that the input has supplied.
    pub(super) seen: u16,
    pub(super) date: CivilDate,
    pub(super) clock: Clock,
    pub(super) is_bc: bool,
    pub(super) is_pm: bool,
    order: DateOrder,
    day_of_year: Option<i64>,
    has_month_name: bool,
    has_short_year: bool,
    is_julian: bool,
}

impl Fields {
    pub(super) fn new(order: DateOrder) -> Self {
        Fields { order, ..Fields::default() }
    }

    pub(super) fn has_all(&self, parts: u16) -> bool {
        self.seen & parts == parts
    }

    pub(super) fn has_any(&self, parts: u16) -> bool {
        self.seen & parts != 0
    }

    /// Records that the input has supplied `parts`.
    pub(super) fn mark(&mut self, parts: u16) -> InputResult<()> {
        require(!self.has_any(parts))?;
        self.seen |= parts;
        Ok(())
    }

    pub(super) fn set_date(&mut self, date: CivilDate) -> InputResult<()> {
        self.date = date;
        self.mark(part::DATE)
    }

    pub(super) fn set_clock(&mut self, clock: Clock) -> InputResult<()> {
        self.clock = clock;
        self.mark(part::TIME)
    }

    pub(super) fn set_julian_day(&mut self, day: i64) -> InputResult<()> {
        self.is_julian = true;
        self.set_date(CivilDate::from_days(day + JULIAN_EPOCH))
    }

    /// Sets the month from its name. A number that was taken for the month becomes the day.
    pub(super) fn set_named_month(&mut self, month: i64) -> InputResult<()> {
        let has_numeric_month = self.seen & (part::MONTH | part::DAY) == part::MONTH && !self.has_month_name;
        let moves_to_day = has_numeric_month && (1..=31).contains(&self.date.month);
        if moves_to_day {
            self.date.day = self.date.month;
        }
        self.date.month = month;
        self.has_month_name = true;
        self.mark(if moves_to_day { part::DAY } else { part::MONTH })
    }

    /// Reads a date whose parts are joined by punctuation, such as `1999-Jan-08`.
    pub(super) fn read_date(&mut self, text: &str) -> InputResult<()> {
        let mut has_month_name = false;
        for piece in date_pieces(text).filter(|piece| !piece.starts_with(|c: char| c.is_ascii_digit())) {
            let Some(Keyword::Month(month)) = Keyword::parse(piece) else { return Err(InputError::Syntax) };
            self.date.month = month;
            self.mark(part::MONTH)?;
            has_month_name = true;
        }
        for piece in date_pieces(text).filter(|piece| piece.starts_with(|c: char| c.is_ascii_digit())) {
            self.read_date_field(piece, has_month_name)?;
        }
        require(self.seen & !part::ZONE == part::DATE)
    }

    /// Reads a number that stands alone and has at most two digits before a decimal point.
    pub(super) fn read_number(&mut self, text: &str) -> InputResult<()> {
        self.read_date_field(text, self.has_month_name)
    }

    /// Assigns a number to the next date field. After a complete date, the number is a time.
    fn read_date_field(&mut self, text: &str, has_month_name: bool) -> InputResult<()> {
        const YEAR_AND_MONTH: u16 = part::YEAR | part::MONTH;
        const MONTH_AND_DAY: u16 = part::MONTH | part::DAY;
        let (value, fraction) = read_int4(text)?;
        require(fraction.len() < text.len())?;
        if !fraction.is_empty() {
            self.clock.micro = parse_micros(fraction)?;
        }
        let is_long = text.len() >= 3;
        let suggests_year = is_long || self.order == DateOrder::Ymd;
        let field = match self.seen & part::DATE {
            part::YEAR if text.len() == 3 && (1..=366).contains(&value) => {
                self.day_of_year = Some(value);
                return self.mark(MONTH_AND_DAY);
            }
            // In `08-Jan-1999`, the first number turns out to be the day.
            YEAR_AND_MONTH if has_month_name && is_long && self.has_short_year => {
                self.date = CivilDate { year: value, month: self.date.month, day: self.date.year };
                self.has_short_year = false;
                return self.mark(part::DAY);
            }
            0 if suggests_year => part::YEAR,
            0 if self.order == DateOrder::Dmy => part::DAY,
            0 | part::YEAR | part::DAY => part::MONTH,
            part::MONTH if has_month_name && suggests_year => part::YEAR,
            part::MONTH | YEAR_AND_MONTH => part::DAY,
            MONTH_AND_DAY => part::YEAR,
            part::DATE => return self.read_compact_time(text),
            _ => return Err(InputError::Syntax),
        };
        match field {
            part::YEAR => (self.date.year, self.has_short_year) = (value, !is_long),
            part::MONTH => self.date.month = value,
            _ => self.date.day = value,
        }
        self.mark(field)
    }

    /// Reads digits without separators: `yymmdd` with any number of year digits if the date is incomplete, and
    /// otherwise a time.
    pub(super) fn read_compact(&mut self, text: &str) -> InputResult<()> {
        if self.has_all(part::DATE) || text.len() < 6 || !text.bytes().all(|byte| byte.is_ascii_digit()) {
            return self.read_compact_time(text);
        }
        let (year, month_and_day) = text.split_at(text.len() - 4);
        let (month_and_day, _) = read_int4(month_and_day)?;
        self.has_short_year |= year.len() == 2;
        self.set_date(CivilDate { year: read_int4(year)?.0, month: month_and_day / 100, day: month_and_day % 100 })
    }

    /// Reads `hhmm` or `hhmmss` with an optional fraction. The fields are not checked against their ranges.
    pub(super) fn read_compact_time(&mut self, text: &str) -> InputResult<()> {
        let (digits, fraction) = split_while(text, |c| c.is_ascii_digit());
        let value = match digits.len() {
            4 => read_int4(digits)?.0 * 100,
            6 => read_int4(digits)?.0,
            _ => return Err(InputError::Syntax),
        };
        let micro = if fraction.is_empty() { self.clock.micro } else { parse_micros(fraction)? };
        self.set_clock(Clock { hour: value / 10_000, minute: value / 100 % 100, second: value % 100, micro })
    }

    /// Reads a number that follows the name of its field.
    pub(super) fn read_labeled(&mut self, unit: Unit, text: &str) -> InputResult<()> {
        let (value, fraction) = read_int4(text)?;
        require(fraction.is_empty() || matches!(unit, Unit::Julian | Unit::Second))?;
        let (field, parts) = match unit {
            Unit::Julian => {
                if !fraction.is_empty() {
                    self.set_clock(Clock::from_micros((parse_fraction(fraction)? * DAY as f64) as i64))?;
                }
                return self.set_julian_day(value);
            }
            Unit::Year => (&mut self.date.year, part::YEAR),
            // `M` means minutes once the month and the hour are known.
            Unit::Month if !self.has_all(part::MONTH | part::HOUR) => (&mut self.date.month, part::MONTH),
            Unit::Month | Unit::Minute => (&mut self.clock.minute, part::MINUTE),
            Unit::Day => (&mut self.date.day, part::DAY),
            Unit::Hour => (&mut self.clock.hour, part::HOUR),
            Unit::Second if fraction.is_empty() => (&mut self.clock.second, part::SECOND),
            Unit::Second => {
                self.clock.micro = parse_micros(fraction)?;
                (&mut self.clock.second, part::SECOND | part::FRACTION)
            }
            _ => return Err(InputError::Syntax),
        };
        *field = value;
        self.mark(parts)
    }

    /// Applies the era, the century of a short year, the day of the year and AM or PM, and validates the date.
    pub(super) fn finish(&mut self) -> InputResult<()> {
        if self.has_any(part::YEAR) && !self.is_julian {
            self.date.year = match self.date.year {
                year @ 0..70 if self.has_short_year && !self.is_bc => year + 2000,
                year @ 70..100 if self.has_short_year && !self.is_bc => year + 1900,
                year if year <= 0 => return Err(InputError::FieldRange),
                year if self.is_bc => 1 - year,
                year => year,
            };
        }
        if let Some(day) = self.day_of_year {
            self.date = CivilDate::from_days(CivilDate { year: self.date.year, month: 1, day }.to_days());
        }
        if (self.has_any(part::MONTH) && !(1..=12).contains(&self.date.month))
            || (self.has_any(part::DAY) && !(1..=31).contains(&self.date.day))
        {
            return Err(InputError::MonthOrDayRange);
        }
        if self.has_all(part::DATE) && !self.date.is_valid() {
            return Err(InputError::FieldRange);
        }
        if self.has_any(part::MERIDIEM) {
            if self.clock.hour > 12 {
                return Err(InputError::FieldRange);
            }
            self.clock.hour = self.clock.hour % 12 + if self.is_pm { 12 } else { 0 };
        }
        Ok(())
    }
}

/// Splits a date into runs of digits and runs of letters. The character after a run is a separator, whatever it is.
/// More than one separator at the end yields an empty piece.
fn date_pieces(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = text;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let start = rest.trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
        let is_number = start.starts_with(|c: char| c.is_ascii_digit());
        let (piece, after) = split_while(start, |c| c.is_ascii_alphanumeric() && c.is_ascii_digit() == is_number);
        rest = after.get(1..).unwrap_or_default();
        Some(piece)
    })
}
