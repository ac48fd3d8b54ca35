//! `DateStyle`: the field order for date input and the format for date output.
//!
//! Invariant: a date written in a style parses back to the same date in that style.

use super::{MICROS_PER_DAY, civil_from_days, write_time, write_two_digits};
use crate::Zone;
use crate::text::number::write_int;
use std::fmt;

/// The output format of dates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum DateForm {
    /// `2013-02-28`
    #[default]
    Iso,
    /// `02/28/2013`
    Sql,
    /// `02-28-2013`, and `Thu Feb 28 17:00:00 2013`
    Postgres,
    /// `28.02.2013`
    German,
}

/// The field order of a date that does not begin with a year of at least three digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum DateOrder {
    /// Month, day, year.
    #[default]
    Mdy,
    /// Day, month, year.
    Dmy,
    /// Year, month, day.
    Ymd,
}

/// The `DateStyle` setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct DateStyle {
    /// The output format.
    pub form: DateForm,
    /// The input field order.
    pub order: DateOrder,
}

impl DateStyle {
    /// Returns the style that results from applying a setting such as `ISO, DMY` to this one, or `None` if the setting
    /// is invalid or contradictory.
    pub fn set(self, text: &str) -> Option<DateStyle> {
        let (mut form, mut order) = (None, None);
        for word in text.split(',').map(|word| word.trim().to_ascii_lowercase()) {
            let (new_form, new_order) = match word.as_str() {
                "iso" => (Some(DateForm::Iso), None),
                "sql" => (Some(DateForm::Sql), None),
                "german" => (Some(DateForm::German), None),
                "ymd" => (None, Some(DateOrder::Ymd)),
                "dmy" => (None, Some(DateOrder::Dmy)),
                "mdy" | "us" => (None, Some(DateOrder::Mdy)),
                _ if word.starts_with("postgres") => (Some(DateForm::Postgres), None),
                _ if word.starts_with("euro") => (None, Some(DateOrder::Dmy)),
                _ if word.starts_with("noneuro") => (None, Some(DateOrder::Mdy)),
                _ => return None,
            };
            if new_form.is_some_and(|new| form.replace(new).is_some_and(|old| old != new))
                || new_order.is_some_and(|new| order.replace(new).is_some_and(|old| old != new))
            {
                return None;
            }
        }
        // `German` implies DMY unless an order is specified.
        let order = order.or((form == Some(DateForm::German)).then_some(DateOrder::Dmy));
        Some(DateStyle { form: form.unwrap_or(self.form), order: order.unwrap_or(self.order) })
    }
}

impl fmt::Display for DateStyle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let form = match self.form {
            DateForm::Iso => "ISO",
            DateForm::Sql => "SQL",
            DateForm::Postgres => "Postgres",
            DateForm::German => "German",
        };
        let order = match self.order {
            DateOrder::Mdy => "MDY",
            DateOrder::Dmy => "DMY",
            DateOrder::Ymd => "YMD",
        };
        write!(f, "{form}, {order}")
    }
}

/// Writes a date, or a timestamp if `micros` is given, in a non-ISO format. `zone` is the text that follows the time.
pub(super) fn write(style: DateStyle, days: i64, micros: Option<i64>, zone: &str, out: &mut Vec<u8>) {
    let (year, month, day) = civil_from_days(days);
    let (year, bc) = if year <= 0 { (1 - year, true) } else { (year, false) };
    let write_year = |out: &mut Vec<u8>| match u32::try_from(year) {
        Ok(y @ 0..=9999) => {
            write_two_digits(y / 100, out);
            write_two_digits(y % 100, out);
        }
        _ => write_int(year, out),
    };
    let day_first = style.order == DateOrder::Dmy || style.form == DateForm::German;
    match (style.form, micros) {
        (DateForm::Postgres, Some(micros)) => {
            const DAYS: [&str; 7] = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"];
            const MONTHS: [&str; 12] =
                ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
            // 1970 began on a Thursday; a month is between 1 and 12.
            out.extend_from_slice(DAYS[days.rem_euclid(7) as usize].as_bytes());
            out.push(b' ');
            let name = MONTHS[month as usize - 1].as_bytes();
            if day_first {
                write_two_digits(day, out);
                out.push(b' ');
                out.extend_from_slice(name);
            } else {
                out.extend_from_slice(name);
                out.push(b' ');
                write_two_digits(day, out);
            }
            out.push(b' ');
            write_time(micros, out);
            out.push(b' ');
            write_year(out);
        }
        (form, micros) => {
            let separator = match form {
                DateForm::German => b'.',
                DateForm::Postgres => b'-',
                DateForm::Iso | DateForm::Sql => b'/',
            };
            let (first, second) = if day_first { (day, month) } else { (month, day) };
            write_two_digits(first, out);
            out.push(separator);
            write_two_digits(second, out);
            out.push(separator);
            write_year(out);
            if let Some(micros) = micros {
                out.push(b' ');
                write_time(micros, out);
            }
        }
    }
    if !zone.is_empty() {
        out.push(b' ');
        out.extend_from_slice(zone.as_bytes());
    }
    if bc {
        out.extend_from_slice(b" BC");
    }
}

/// Writes a `timestamptz` in a non-ISO format, as local time in `zone`.
pub(super) fn write_zoned(instant: i64, zone: &Zone, out: &mut Vec<u8>) {
    let local = zone.to_local(instant);
    let (days, micros) = (local.div_euclid(MICROS_PER_DAY), local.rem_euclid(MICROS_PER_DAY));
    write(zone.dates(), days, Some(micros), &zone.abbreviation(instant), out);
}
