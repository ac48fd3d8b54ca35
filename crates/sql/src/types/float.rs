//! The types `real` and `double precision`: text format, order, and the domain checks that `numeric` shares.
//!
//! Invariant: NaN equals itself and is greater than all other values, and the two zeros are equal.

pub use atoll_model::compare::compare_floats as compare;
pub use atoll_model::text::float::*;
use atoll_model::{Error, ErrorKind, Result};
use std::cmp::Ordering;

/// Returns an integer that orders floats as SQL does.
pub(crate) fn order_key(value: f64) -> u64 {
    match value {
        _ if value.is_nan() => u64::MAX,
        _ if value < 0.0 => !value.to_bits(),
        _ => value.to_bits() | (1 << 63),
    }
}

/// Appends the comparison key, which has eight bytes.
pub fn append_key(value: f64, out: &mut Vec<u8>) {
    out.extend_from_slice(&order_key(value).to_be_bytes());
}

/// Returns the error 22012.
pub(crate) fn division_by_zero() -> Error {
    Error::new(ErrorKind::DivisionByZero, "division by zero")
}

/// Fails with 2201F if `value` is negative.
pub(crate) fn check_square_root(value: f64) -> Result<()> {
    if value < 0.0 {
        return Err(Error::new(ErrorKind::InvalidPower, "cannot take square root of a negative number"));
    }
    Ok(())
}

/// Fails with 2201E if `value` is zero or negative.
pub(crate) fn check_logarithm(value: f64) -> Result<()> {
    let message = match value.partial_cmp(&0.0) {
        Some(Ordering::Less) => "cannot take logarithm of a negative number",
        Some(Ordering::Equal) => "cannot take logarithm of zero",
        _ => return Ok(()),
    };
    Err(Error::new(ErrorKind::InvalidLogarithm, message))
}

/// Fails with 2201F if a power is not a real number. Only the signs of `base` and `exponent` matter.
pub(crate) fn check_power(base: f64, exponent: f64, is_integer_exponent: bool) -> Result<()> {
    let message = if base == 0.0 && exponent < 0.0 {
        "zero raised to a negative power is undefined"
    } else if base < 0.0 && !is_integer_exponent {
        "a negative number raised to a non-integer power yields a complex result"
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::InvalidPower, message))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn text(value: f64, extra_digits: i32) -> String {
        let mut out = String::new();
        write_f64(value, extra_digits, &mut out);
        out
    }

    fn key(value: f64) -> Vec<u8> {
        let mut out = Vec::new();
        append_key(value, &mut out);
        out
    }

    #[test]
    fn output_matches_postgres() {
        for (input, extra_digits, expected) in [
            ("-0", 1, "-0"),
            ("1e14", 1, "100000000000000"),
            ("1e15", 1, "1e+15"),
            ("0.0001", 1, "0.0001"),
            ("5e-324", 1, "5e-324"),
            ("1e23", 1, "9.999999999999999e+22"),
            ("1125899906842624.25", 1, "1.1258999068426242e+15"),
            ("1e23", 0, "1e+23"),
            ("1234.5678", -9, "1234.57"),
            (" -0x1.8p1 ", 1, "-3"),
            ("nan(12)", 1, "NaN"),
        ] {
            assert_eq!(text(parse_f64(input).unwrap(), extra_digits), expected);
        }
        for (input, expected) in [("176392.625", "176392.62"), ("102056384", "1.02056384e+08"), ("1e6", "1e+06")] {
            let mut out = String::new();
            write_f32(parse_f32(input).unwrap(), 1, &mut out);
            assert_eq!(out, expected);
        }
    }

    #[test]
    fn invalid_input_is_rejected() {
        for (input, state) in
            [("", "22P02"), ("1e", "22P02"), ("0x", "22P02"), ("1e400x", "22003"), ("1e-400", "22003")]
        {
            assert_eq!(parse_f64(input).unwrap_err().kind().sqlstate(), state, "{input}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default()
        })]

        #[test]
        fn text_round_trips_and_keys_keep_the_order(a in any::<u64>(), b in any::<u64>()) {
            let a = f64::from_bits(a);
            let b = f64::from_bits(b);
            prop_assert!(compare(parse_f64(&text(a, 1)).unwrap(), a).is_eq());
            prop_assert_eq!(key(a).cmp(&key(b)), compare(a, b));
        }

        #[test]
        fn parsing_never_panics(input in "[-+ ]?(0x)?[0-9a-f.pé+-]{0,24}") {
            let _ = (parse_f64(&input), parse_f32(&input));
        }
    }
}
