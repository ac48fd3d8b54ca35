//! Restates a comparison between different types of time in the type of its column, so that an index can serve it.
//!
//! Invariant: every value of the column that satisfies the comparison is within the inclusive bound.

use crate::catalog::TypeId;
use crate::types::datetime::calendar::{DAY, SECOND};
use crate::types::{Date, Datum, TimeZone, Timestamp};

/// Returns a lower or an upper bound of type `ty` for the values beyond a date or timestamp, if both are finite.
pub(crate) fn bound_of_type(value: &Datum, ty: TypeId, is_lower: bool, zone: &TimeZone) -> Option<Datum> {
    let local = match value {
        Datum::Date(date) if date.is_finite() => date.to_timestamp().ok()?,
        Datum::Timestamp(timestamp) if timestamp.is_finite() => *timestamp,
        Datum::TimestampTz(instant) if instant.is_finite() => {
            // Around a transition, local times and instants have different orders.
            let offsets = (-2..=2).map(|days| zone.offset_at(instant.micros().saturating_add(days * DAY)));
            let offset = if is_lower { offsets.min() } else { offsets.max() }?;
            Timestamp::from_micros(instant.micros().checked_add(i64::from(offset) * SECOND)?).ok()?
        }
        _ => return None,
    };
    Some(match ty {
        TypeId::DATE => Date::from_days(local.micros().div_euclid(DAY)).ok()?.into(),
        TypeId::TIMESTAMP => local.into(),
        _ => local.to_timestamptz(zone).ok()?.into(),
    })
}
