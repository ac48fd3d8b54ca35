//! The schedules of `pg_cron`: their syntax, and the minutes at which they are due.
//!
//! Invariant: a job with a fixed time of day is due once on a day on which the local time skips or repeats that time.

use atoll_model::datetime::TimeZone;
use atoll_model::datetime::calendar::{
    self, CivilDate, HOUR, MINUTE, MONTH_NAMES, POSTGRES_EPOCH_MICROS, WEEKDAY_NAMES,
};
use atoll_model::{Error, Result};

const MAX_SCHEDULE_BYTES: usize = 999;
/// The largest change of a zone's offset that counts as daylight saving time.
const MAX_SHIFT_MINUTES: i64 = 180;

/// The times at which a job runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Schedule {
    /// This many seconds after its previous start.
    Every(i64),
    /// When the scheduler starts.
    AtStart,
    /// At the minutes that match five fields.
    Calendar(Calendar),
}

/// The five fields of a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Calendar {
    minutes: Field,
    hours: Field,
    /// Day 0 stands for the last day of the month.
    days: Field,
    months: Field,
    weekdays: Field,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Field {
    /// One bit for each value.
    values: u64,
    starts_with_star: bool,
}

/// One minute, as the clocks of a time zone show it.
#[derive(Clone, Copy, Debug)]
pub struct Minute {
    local: i64,
    /// The latest local time of all earlier minutes.
    latest_before: i64,
}

impl Minute {
    /// Describes the minute that starts at `start`, in microseconds since 1970.
    pub fn at(start: i64, zone: &TimeZone) -> Minute {
        let local_time = |minutes_ago: i64| zone.to_local(start - POSTGRES_EPOCH_MICROS - minutes_ago * MINUTE);
        let local = local_time(0);
        let latest_before = (1..=MAX_SHIFT_MINUTES).map(local_time).fold(local - MAX_SHIFT_MINUTES * MINUTE, i64::max);
        Minute { local, latest_before }
    }
}

impl Schedule {
    /// Parses a schedule.
    ///
    /// # Errors
    /// `InvalidParameterValue`.
    pub fn parse(text: &str) -> Result<Schedule> {
        let schedule = if text.len() <= MAX_SCHEDULE_BYTES { Schedule::read(&text.to_ascii_lowercase()) } else { None };
        schedule.ok_or_else(|| {
            Error::invalid_value(format!("invalid schedule: {text}"))
                .hint("Use cron format (e.g. 5 4 * * *), or interval format '[1-59] seconds'")
        })
    }

    fn read(text: &str) -> Option<Schedule> {
        match text.split_ascii_whitespace().collect::<Vec<&str>>()[..] {
            ["@reboot" | "@restart"] => Some(Schedule::AtStart),
            ["@yearly" | "@annually"] => Schedule::read("0 0 1 1 *"),
            ["@monthly"] => Schedule::read("0 0 1 * *"),
            ["@weekly"] => Schedule::read("0 0 * * 0"),
            ["@daily" | "@midnight"] => Schedule::read("0 0 * * *"),
            ["@hourly"] => Schedule::read("0 * * * *"),
            [count, "second" | "seconds"] => number(count).filter(|count| (1..60).contains(count)).map(Schedule::Every),
            [minutes, hours, days, months, weekdays] => Some(Schedule::Calendar(Calendar {
                minutes: Field::read(minutes, 0, 59, &[])?,
                hours: Field::read(hours, 0, 23, &[])?,
                days: match days {
                    "$" => Field { values: 1, starts_with_star: false },
                    _ => Field::read(days, 1, 31, &[])?,
                },
                months: Field::read(months, 1, 12, &MONTH_NAMES)?,
                weekdays: Field::read(weekdays, 0, 7, &WEEKDAY_NAMES)?,
            })),
            _ => None,
        }
    }
}

impl Calendar {
    /// Returns true if a job with this schedule starts in that minute.
    pub fn is_due(&self, minute: Minute) -> bool {
        if self.minutes.starts_with_star || self.hours.starts_with_star {
            return self.matches(minute.local);
        }
        // This covers the skipped times after a jump forward, and none while times repeat.
        let new_minutes = (minute.local - minute.latest_before) / MINUTE;
        (0..new_minutes).any(|minutes_ago| self.matches(minute.local - minutes_ago * MINUTE))
    }

    fn matches(&self, local: i64) -> bool {
        let (days, time) = calendar::split_days(local);
        let date = CivilDate::from_days(days);
        let weekday = calendar::weekday(days);
        let is_day = self.days.has(date.day) || (self.days.has(0) && date.day == date.days_in_month());
        let is_weekday = self.weekdays.has(weekday) || (weekday == 0 && self.weekdays.has(7));
        // As in cron, either field suffices if both are restricted.
        let needs_both = self.days.starts_with_star || self.weekdays.starts_with_star;
        let is_date = if needs_both { is_day && is_weekday } else { is_day || is_weekday };
        is_date && self.months.has(date.month) && self.hours.has(time / HOUR) && self.minutes.has(time % HOUR / MINUTE)
    }
}

impl Field {
    /// Parses a list of values and ranges. `names` stand for the values from `first` on.
    fn read(text: &str, first: i64, last: i64, names: &[&str]) -> Option<Field> {
        let value = |word: &str| {
            let is_named = |name: &&str| name.eq_ignore_ascii_case(word) || name[..3].eq_ignore_ascii_case(word);
            let named = names.iter().position(is_named).map(|position| first + position as i64);
            named.or_else(|| number(word)).filter(|value| (first..=last).contains(value))
        };
        let mut values = 0_u64;
        for item in text.split(',') {
            let (range, step) = match item.split_once('/') {
                Some((range, step)) => (range, Some(number(step).filter(|step| (1..=last).contains(step))?)),
                None => (item, None),
            };
            let (start, end) = match range.split_once('-') {
                Some((start, end)) => (value(start)?, value(end)?),
                None if range == "*" => (first, last),
                None if step.is_none() => (value(range)?, value(range)?),
                None => return None,
            };
            // A range of weekdays may end with Sunday.
            let end = if end == 0 && start > 0 && names.len() == WEEKDAY_NAMES.len() { 7 } else { end };
            if start > end {
                return None;
            }
            for value in (start..=end).step_by(step.unwrap_or(1) as usize) {
                values |= 1 << value;
            }
        }
        Some(Field { values, starts_with_star: text.starts_with('*') })
    }

    fn has(self, value: i64) -> bool {
        (self.values >> value) & 1 == 1
    }
}

fn number(text: &str) -> Option<i64> {
    text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::datetime::calendar::DAY;

    /// Returns the due times within some days from a date, as `day hh:mm` in UTC.
    fn due_times(schedule: &str, zone: &str, [year, month, day]: [i64; 3], days: i64) -> Vec<String> {
        let Ok(Schedule::Calendar(fields)) = Schedule::parse(schedule) else { panic!("{schedule} has no fields") };
        let zone = TimeZone::lookup(zone).expect("the zone exists");
        let first = CivilDate { year, month, day }.to_days() * DAY;
        let half_hours = (0..days * 48).map(|count| first + count * 30 * MINUTE);
        let due = half_hours.filter(|start| fields.is_due(Minute::at(start + POSTGRES_EPOCH_MICROS, &zone)));
        let show = |(days, time): (i64, i64)| {
            format!("{} {:02}:{:02}", CivilDate::from_days(days).day, time / HOUR, time % HOUR / MINUTE)
        };
        due.map(calendar::split_days).map(show).collect()
    }

    #[test]
    fn fields_select_dates_as_in_cron() {
        let in_february = |schedule| due_times(schedule, "UTC", [2024, 2, 1], 29);
        assert_eq!(in_february("0 12 $ * *"), ["29 12:00"]);
        assert_eq!(in_february("30 3 1 FEB 7"), ["1 03:30", "4 03:30", "11 03:30", "18 03:30", "25 03:30"]);
        assert_eq!(in_february("0 0 */10 * sat-sun"), ["11 00:00"]);
        assert_eq!(in_february("0 1-9/4,23 5 * *"), ["5 01:00", "5 05:00", "5 09:00", "5 23:00"]);
        assert_eq!(in_february("@monthly"), ["1 00:00"]);
    }

    #[test]
    fn a_fixed_time_is_due_once_when_the_clocks_change() {
        assert_eq!(due_times("30 2 * * *", "Europe/Berlin", [2025, 3, 30], 2), ["30 01:00", "31 00:30"]);
        assert_eq!(due_times("30 2 * * *", "Europe/Berlin", [2025, 10, 26], 2), ["26 00:30", "27 01:30"]);
        assert_eq!(due_times("30 * * * *", "Europe/Berlin", [2025, 10, 26], 1).len(), 24);
    }

    #[test]
    fn invalid_schedules_are_rejected() {
        assert_eq!(Schedule::parse(" 30  sEcOnDs ").ok(), Some(Schedule::Every(30)));
        for text in ["", "* * * *", "* * * * * *", "0 seconds", "60 seconds", "+5 seconds", "*/0 * * * *", "@restar"] {
            assert!(Schedule::parse(text).is_err(), "{text}");
        }
        for text in ["60 * * * *", "5-1 * * * *", "5/2 * * * *", "* * 0 * *", "* * $x * *", "* * * * 8", "1, * * * *"] {
            assert!(Schedule::parse(text).is_err(), "{text}");
        }
    }
}
