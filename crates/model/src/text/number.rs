//! The text format of integers.

use super::{excerpt, invalid_text};
use crate::{Error, ErrorKind, Result};

macro_rules! parse_int {
    ($(#[$doc:meta])* $name:ident, $ty:ty, $sql:literal) => {
        $(#[$doc])*
        ///
        /// # Errors
        /// 22P02 for invalid syntax, and 22003 if the value is out of range.
        #[inline]
        pub fn $name(text: &str) -> Result<$ty> {
            let digits = text.trim_ascii();
            let (negative, digits) = match digits.as_bytes() {
                [b'-', rest @ ..] => (true, rest),
                [b'+', rest @ ..] => (false, rest),
                all => (false, all),
            };
            if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
                return Err(invalid_text($sql, text));
            }
            // Accumulate negatively, because the minimum value has no positive counterpart.
            let mut value: $ty = 0;
            for d in digits {
                value = value
                    .checked_mul(10)
                    .and_then(|v| v.checked_sub(<$ty>::from(d - b'0')))
                    .ok_or_else(|| out_of_range(text, $sql))?;
            }
            if negative { Ok(value) } else { value.checked_neg().ok_or_else(|| out_of_range(text, $sql)) }
        }
    };
}

fn out_of_range(text: &str, type_name: &str) -> Error {
    Error::new(
        ErrorKind::NumericOutOfRange,
        format!("value \"{}\" is out of range for type {type_name}", excerpt(text)),
    )
}

parse_int!(
    /// Parses a `smallint`.
    parse_i16,
    i16,
    "smallint"
);
parse_int!(
    /// Parses an `integer`.
    parse_i32,
    i32,
    "integer"
);
parse_int!(
    /// Parses a `bigint`.
    parse_i64,
    i64,
    "bigint"
);

/// Writes an integer.
#[inline]
pub fn write_int<I: itoa::Integer>(value: I, out: &mut Vec<u8>) {
    out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::super::{parse_f32, parse_f64, utf8, write_f32, write_f64};
    use super::*;
    use proptest::prelude::*;

    fn f64_text(v: f64) -> String {
        let mut out = Vec::new();
        write_f64(v, &mut out);
        utf8(out)
    }
    fn f32_text(v: f32) -> String {
        let mut out = Vec::new();
        write_f32(v, &mut out);
        utf8(out)
    }

    #[test]
    fn integers() {
        assert_eq!(parse_i16(" -32768 ").ok(), Some(i16::MIN));
        assert_eq!(parse_i32("+2147483647").ok(), Some(i32::MAX));
        assert_eq!(parse_i32("-2147483648").ok(), Some(i32::MIN));
        assert_eq!(parse_i64("-9223372036854775808").ok(), Some(i64::MIN));
        let err = parse_i32("2147483648").map_err(|e| (e.kind(), e.message().to_string()));
        assert_eq!(
            err,
            Err((ErrorKind::NumericOutOfRange, "value \"2147483648\" is out of range for type integer".into()))
        );
        for bad in ["", "-", "1 2", "1.0", "0x10", "１"] {
            assert_eq!(parse_i64(bad).map_err(|e| e.kind()), Err(ErrorKind::InvalidText), "{bad}");
        }
    }

    #[test]
    fn canonical_floats_keep_their_stored_digits() {
        assert_eq!(f64_text(1e23), "1e+23");
        assert_eq!(f32_text(f32::from_bits(0x15ae_43fd)), "7.0385307e-26");
    }

    /// The right-hand sides were printed by PostgreSQL 15.
    #[test]
    fn floats_print_as_postgres_does() {
        for (v, expected) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (1.0, "1"),
            (0.1, "0.1"),
            (100.0, "100"),
            (1234.5678, "1234.5678"),
            (1e14, "100000000000000"),
            (1e15, "1e+15"),
            (123456789012345.6, "123456789012345.6"),
            (0.0001, "0.0001"),
            (0.00001, "1e-05"),
            (1.5e-7, "1.5e-07"),
            (1.7976931348623157e308, "1.7976931348623157e+308"),
            (5e-324, "5e-324"),
            (f64::NAN, "NaN"),
            (f64::INFINITY, "Infinity"),
            (f64::NEG_INFINITY, "-Infinity"),
        ] {
            assert_eq!(f64_text(v), expected);
        }
        for (v, expected) in [
            (1e5f32, "100000"),
            (1e6, "1e+06"),
            (3.4028235e38, "3.4028235e+38"),
            (0.1, "0.1"),
            (-0.0, "-0"),
            (1e-45, "1e-45"),
            // Exactly halfway between two eight-digit numbers. PostgreSQL picks the even one.
            (f32::from_bits(0x482c_4228), "176392.62"),
            (102_056_384.0, "1.02056384e+08"),
        ] {
            assert_eq!(f32_text(v), expected);
        }
    }

    #[test]
    fn float_range() {
        assert_eq!(parse_f64(" 1e3 ").ok(), Some(1000.0));
        assert_eq!(parse_f64("-infinity").ok(), Some(f64::NEG_INFINITY));
        for text in ["1e400", "-1e400", "1e-400"] {
            assert_eq!(parse_f64(text).map_err(|e| e.kind()), Err(ErrorKind::NumericOutOfRange), "{text}");
        }
        assert_eq!(parse_f32("1e39").map_err(|e| e.kind()), Err(ErrorKind::NumericOutOfRange));
        assert_eq!(parse_f64("0e-999").ok(), Some(0.0));
        assert_eq!(parse_f64("abc").map_err(|e| e.kind()), Err(ErrorKind::InvalidText));
    }

    proptest! {
        #[test]
        fn floats_round_trip(bits: u64, bits32: u32) {
            let v = f64::from_bits(bits);
            prop_assert!(v.is_nan() || parse_f64(&f64_text(v)).ok().map(f64::to_bits) == Some(bits));
            let v = f32::from_bits(bits32);
            prop_assert!(v.is_nan() || parse_f32(&f32_text(v)).ok().map(f32::to_bits) == Some(bits32));
        }

        #[test]
        fn parsing_never_panics(text in ".{0,60}", digits in "[-+]?[0-9]{0,60}[.]?[0-9]{0,60}(e[-+]?[0-9]{1,12})?") {
            for t in [&text, &digits] {
                let _ = (parse_i16(t), parse_i64(t), parse_f32(t), parse_f64(t));
            }
        }
    }
}
