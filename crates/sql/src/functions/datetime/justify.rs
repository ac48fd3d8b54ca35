//! The `justify_*` functions, which carry 24 hours into a day and 30 days into a month.
//!
//! Invariant: the result has the same length as the argument, and the adjusted fields have the same sign.

use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Interval;
use crate::types::datetime::calendar::{DAY, DAYS_PER_MONTH};
use atoll_model::Result;

const DAY_LENGTH: i128 = DAY as i128;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "interval_justify_hours" (span: Interval) => if span.is_finite() { justify_hours(span)? } else { span };
        "interval_justify_days" (span: Interval) => if span.is_finite() { justify_days(span)? } else { span };
        "interval_justify_interval" (span: Interval) => if span.is_finite() { justify_interval(span)? } else { span };
    }
}

pub(super) fn justify_hours(span: Interval) -> Result<Interval> {
    let micros = Interval { months: 0, ..span }.length();
    Interval::from_fields(span.months.into(), (micros / DAY_LENGTH) as i64, micros % DAY_LENGTH)
}

fn justify_days(span: Interval) -> Result<Interval> {
    let days = i64::from(span.months) * DAYS_PER_MONTH + i64::from(span.days);
    Interval::from_fields(days / DAYS_PER_MONTH, days % DAYS_PER_MONTH, span.micros.into())
}

fn justify_interval(span: Interval) -> Result<Interval> {
    let days = (span.length() / DAY_LENGTH) as i64;
    Interval::from_fields(days / DAYS_PER_MONTH, days % DAYS_PER_MONTH, span.length() % DAY_LENGTH)
}
