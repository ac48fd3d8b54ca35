//! The current time, and the lists of zones and abbreviations with their current offsets.
//!
//! Invariant: times come from the environment, never from the operating system.

use super::format::format_instant;
use crate::functions::registry::{Registry, Rows, scalar_functions, set_functions};
use crate::types::datetime::calendar::SECOND;
use crate::types::datetime::zone::{Period, abbreviations};
use crate::types::{Datum, Interval, TimeZone, TimestampTz};

const TIME_OF_DAY_TEMPLATE: &str = "Dy Mon DD HH24:MI:SS.US YYYY TZ";

/// The age at which followers can normally serve a read by themselves.
const FOLLOWER_READ_LAG: i64 = 5 * SECOND;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "now" () => call.settings().now;
        "today" () => call.settings().now.to_date(&call.settings().zone)?;
        "statement_timestamp" () => call.environment.statement_time();
        "follower_read_timestamp" () =>
            TimestampTz::from_micros(call.environment.statement_time().micros() - FOLLOWER_READ_LAG)?;
        "clock_timestamp" () => call.environment.clock_time();
        "timeofday" () =>
            format_instant(call.environment.clock_time(), Some(&call.settings().zone), TIME_OF_DAY_TEMPLATE)?;
    }
    set_functions! { registry, call;
        "pg_timezone_names" () => list_zones(call.settings().now);
        "pg_timezone_abbrevs" () => list_abbreviations(call.settings().now);
    }
}

fn period_columns(period: Period) -> Vec<Datum> {
    let offset = Interval::from_micros(i64::from(period.offset) * SECOND);
    vec![Datum::Text(period.abbreviation), Datum::Interval(offset), Datum::Bool(period.is_daylight)]
}

/// Returns the rows of `pg_timezone_names`.
pub fn list_zones(now: TimestampTz) -> Rows {
    let row = |zone: TimeZone| [vec![Datum::from(zone.name())], period_columns(zone.period_at(now.micros()))].concat();
    let rows: Vec<Vec<Datum>> = TimeZone::all().map(row).collect();
    Box::new(rows.into_iter().map(Ok))
}

/// Returns the rows of `pg_timezone_abbrevs`.
pub fn list_abbreviations(now: TimestampTz) -> Rows {
    Box::new(abbreviations().iter().filter_map(move |entry| entry.period_at(now.micros())).map(period_columns).map(Ok))
}
