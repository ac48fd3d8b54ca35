//! The precision of fractional seconds, which is the modifier of the time and timestamp types.
//!
//! Invariant: rounding is half away from zero, so a timestamp before 2000 rounds a tie to the earlier value.

use super::out_of_range;
use crate::{Error, ErrorKind, Result};

/// The number of fractional digits that values store.
pub(super) const MAX_PRECISION: i32 = 6;

/// Returns the modifier for a type's arguments. The error message puts the precision between `name` and `suffix`.
pub(super) fn modifier(arguments: &[i32], name: &str, suffix: &str) -> Result<i32> {
    let message = match *arguments {
        [precision] if precision >= 0 => return Ok(precision.min(MAX_PRECISION)),
        [precision] => format!("{name}({precision}){suffix} precision must not be negative"),
        _ => "invalid type modifier".to_owned(),
    };
    Err(Error::new(ErrorKind::InvalidParameterValue, message))
}

/// Rounds `micros` to `precision` fractional digits of a second.
pub(super) fn round(micros: i64, precision: i32, type_name: &str) -> Result<i64> {
    if !(0..=MAX_PRECISION).contains(&precision) {
        let message = format!("{type_name}({precision}) precision must be between 0 and {MAX_PRECISION}");
        return Err(Error::new(ErrorKind::InvalidParameterValue, message));
    }
    let unit = 10_i64.pow(MAX_PRECISION.abs_diff(precision));
    let shifted = micros.checked_add(unit / 2 * micros.signum()).ok_or_else(|| out_of_range(type_name))?;
    Ok(shifted / unit * unit)
}
