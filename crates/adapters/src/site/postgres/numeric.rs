//! PostgreSQL's binary format for `numeric` (`numeric_send`): groups of four decimal digits, aligned at the decimal
//! point.
//!
//! Invariant: decoding is exact. A number that Atoll's column type cannot represent is rejected, never rounded.

use atoll_model::binary::{NumericSign, RawNumeric};
use atoll_model::{Error, ErrorKind, Result};
use bytes::{BufMut, BytesMut};

/// The number of decimal digits in a group.
const DIGITS_PER_GROUP: i32 = 4;
const BASE: i128 = 10_000;

/// Writes `unscaled / 10^scale`.
pub(super) fn encode(unscaled: i128, scale: i8, out: &mut BytesMut) {
    let mut scale = i32::from(scale);
    let mut magnitude = unscaled.unsigned_abs();
    // Drop trailing zeros after the decimal point.
    while scale > 0 && magnitude.is_multiple_of(10) {
        magnitude /= 10;
        scale -= 1;
    }
    let display_scale = scale;
    // Groups are aligned at the decimal point. The last group is padded with zeros separately, to avoid overflow.
    let padding = (DIGITS_PER_GROUP - scale.rem_euclid(DIGITS_PER_GROUP)) % DIGITS_PER_GROUP;
    let last_group_base = 10u128.pow((DIGITS_PER_GROUP - padding) as u32);
    let mut groups = vec![];
    if padding > 0 {
        groups.push((magnitude % last_group_base) as u16 * 10u16.pow(padding as u32));
        magnitude /= last_group_base;
    }
    while magnitude > 0 {
        groups.push((magnitude % BASE as u128) as u16);
        magnitude /= BASE as u128;
    }
    let fraction_groups = (scale + padding) / DIGITS_PER_GROUP;
    let weight = if groups.is_empty() { 0 } else { groups.len() as i32 - fraction_groups - 1 };
    // An `i128` has at most 39 digits, so the group count and the weight fit in 16 bits.
    out.put_u16(groups.len() as u16);
    out.put_i16(weight as i16);
    let sign = if unscaled < 0 { NumericSign::Negative } else { NumericSign::Positive };
    out.put_u16(sign as u16);
    out.put_u16(display_scale.max(0) as u16);
    for group in groups.iter().rev() {
        out.put_u16(*group);
    }
}

/// Decodes a number as a multiple of `10^-scale`.
///
/// # Errors
/// `NumericOutOfRange` if it is not such a multiple, is too large, or is NaN or infinite.
pub(super) fn decode(bytes: &[u8], scale: i8) -> Result<i128> {
    let raw = RawNumeric::parse(bytes).map_err(|_| malformed())?;
    if !raw.sign.is_finite() {
        return Err(out_of_range("NaN and infinity are not supported"));
    }
    let mut value: i128 = 0;
    for (index, group) in raw.groups().map(i128::from).enumerate() {
        // The group is the coefficient of `10000^(weight - index)`. `shift` is the group's distance in decimal digits
        // from the last digit of the result.
        let shift = (i32::from(raw.weight) - index as i32) * DIGITS_PER_GROUP + i32::from(scale);
        let scaled = if shift >= 0 {
            10i128.checked_pow(shift as u32).and_then(|p| group.checked_mul(p))
        } else {
            let unit = 10i128.checked_pow(shift.unsigned_abs()).unwrap_or(i128::MAX);
            if group % unit != 0 {
                return Err(out_of_range(&format!("it has more than {scale} digits after the decimal point")));
            }
            Some(group / unit)
        };
        value = scaled.and_then(|s| value.checked_add(s)).ok_or_else(|| out_of_range("it is too large"))?;
    }
    Ok(if raw.is_negative() { -value } else { value })
}

fn malformed() -> Error {
    Error::new(ErrorKind::InvalidBinary, "malformed numeric value from site")
}

fn out_of_range(reason: &str) -> Error {
    Error::new(ErrorKind::NumericOutOfRange, format!("numeric value from site is out of range: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(unscaled: i128, scale: i8) -> Result<i128> {
        let mut out = BytesMut::new();
        encode(unscaled, scale, &mut out);
        decode(&out, scale)
    }

    #[test]
    fn numbers_round_trip() {
        let largest = 10i128.pow(38) - 1;
        for scale in [0, 1, 2, 3, 4, 5, 7, 8, 10, 37, 38] {
            for n in [0, 1, 9, 10, 99, 100, 1234, 10_000, 10_001, 99_999_999, 123_456_789_012_345, largest] {
                assert_eq!(round_trip(n, scale).ok(), Some(n), "{n} at {scale}");
                assert_eq!(round_trip(-n, scale).ok(), Some(-n), "-{n} at {scale}");
            }
        }
    }

    #[test]
    fn encoding_matches_postgres() {
        // The output of `numeric_send` for 1234.5 and 0.0001.
        let mut out = BytesMut::new();
        encode(12345, 1, &mut out);
        assert_eq!(&out[..], [0, 2, 0, 0, 0, 0, 0, 1, 0x04, 0xd2, 0x13, 0x88]);
        out.clear();
        encode(1_000_000, 10, &mut out);
        assert_eq!(&out[..], [0, 1, 0xff, 0xff, 0, 0, 0, 4, 0, 1]);
    }

    #[test]
    fn rejects_unrepresentable_numbers() {
        let mut out = BytesMut::new();
        encode(12345, 3, &mut out);
        assert!(decode(&out, 2).is_err(), "12.345 with two digits");
        assert_eq!(decode(&out, 5).ok(), Some(1_234_500));
        assert!(decode(&[0, 0, 0, 0, 0xc0, 0, 0, 0], 2).is_err(), "NaN");
        assert!(decode(&[0, 1, 0, 100, 0, 0, 0, 0, 0, 1], 2).is_err(), "too large");
        assert!(decode(&[0, 1, 0], 2).is_err(), "truncated input");
    }
}
