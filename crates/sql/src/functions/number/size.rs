//! Conversion between byte counts and sizes with a unit, such as `20 MB`.
//!
//! Invariant: each unit is 1024 times the previous one.

use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Numeric;
use crate::types::float::{is_space, split_digits, split_exponent, split_sign};
use atoll_model::{Error, Result};

const UNITS: [&str; 6] = ["bytes", "kB", "MB", "GB", "TB", "PB"];
/// The next unit is used from this amount on.
const UNIT_LIMIT: i64 = 10 * 1024;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "pg_size_pretty" (bytes: i64) => format_size(&Numeric::from(bytes))?;
        "pg_size_pretty_numeric" (bytes: &Numeric) => format_size(bytes)?;
        "pg_size_bytes" (text: &str) => parse_size(text)?;
    }
}

fn unit_bytes(unit: usize) -> i64 {
    1 << (10 * unit)
}

fn format_size(bytes: &Numeric) -> Result<String> {
    let mut amount = bytes.clone();
    let mut unit = 0;
    while unit + 1 < UNITS.len() && amount.abs().compare(&Numeric::from(UNIT_LIMIT)).is_ge() {
        unit += 1;
        // Counting half units first makes the rounding exact.
        let halves = bytes.div_truncated(&Numeric::from(unit_bytes(unit) / 2))?;
        amount = halves.mul(&Numeric::from_scaled(5, 1))?.round(0)?;
    }
    Ok(format!("{amount} {}", UNITS[unit]))
}

fn parse_size(text: &str) -> Result<i64> {
    let invalid = || Error::invalid_value(format!("invalid size: \"{text}\""));
    let trimmed = text.trim_matches(is_space);
    let (integer, rest) = split_digits(split_sign(trimmed).1);
    let (fraction, rest) = rest.strip_prefix('.').map_or(("", rest), split_digits);
    if integer.is_empty() && fraction.is_empty() {
        return Err(invalid());
    }
    let exponent = rest.strip_prefix(['e', 'E']).and_then(|tail| split_exponent(tail.trim_start_matches(is_space)));
    let rest = exponent.map_or(rest, |(_, rest)| rest);
    let amount = Numeric::parse(&trimmed[..trimmed.len() - rest.len()])?;
    let name = rest.trim_start_matches(is_space);
    let Some(unit) = UNITS.iter().position(|unit| name.is_empty() || unit.eq_ignore_ascii_case(name)) else {
        return Err(invalid()
            .detail(format!("Invalid size unit: \"{name}\"."))
            .hint("Valid units are \"bytes\", \"kB\", \"MB\", \"GB\", \"TB\", and \"PB\"."));
    };
    amount.mul(&Numeric::from(unit_bytes(unit)))?.to_i64()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests {
    use super::*;

    #[test]
    fn sizes_match_postgres() {
        for (bytes, expected) in
            [(10_239, "10239 bytes"), (10_485_247, "10239 kB"), (10_485_248, "10 MB"), (i64::MIN, "-8192 PB")]
        {
            assert_eq!(format_size(&Numeric::from(bytes)).unwrap(), expected);
        }
        assert_eq!(parse_size(" -1.5e1 kb ").unwrap(), -15_360);
        assert_eq!(parse_size("1e").unwrap_err().detail_text(), Some("Invalid size unit: \"e\"."));
    }
}
