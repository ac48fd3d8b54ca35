//! Roots, powers and logarithms of `numeric`, in fixed-point arithmetic.
//!
//! Invariant: a result is the exact value rounded half away from zero to the requested scale. A result with more than
//! 38 digits is an error.

use super::numeric::{division_by_zero, out_of_range};
use atoll_model::{Error, ErrorKind, Result};
use num_bigint::{BigInt, Sign};
use std::sync::LazyLock;

/// Working scale. A numeric can have 38 digits on either side of the decimal point, and products need more.
const DIGITS: u32 = 100;

/// The value 1 at the working scale.
static UNIT: LazyLock<BigInt> = LazyLock::new(|| power_of_ten(DIGITS));

/// Number of fractional bits in the binary fixed-point values that series use, because shifting is faster than
/// dividing. A result has 38 decimal digits, and scaling an exponential by a power of two needs as many again.
const BITS: usize = 288;

static LN_2: LazyLock<BigInt> = LazyLock::new(|| artanh(&((BigInt::from(1) << BITS) / 3)) << 1);

/// Largest useful magnitude of an exponent. Results must be below 10^38, and round to zero below 10^-38.
const LARGEST_EXPONENT: i32 = 90;

/// A fixed-point number with [`DIGITS`] decimal places.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fixed(BigInt);

fn power_of_ten(power: u32) -> BigInt {
    BigInt::from(10).pow(power)
}

fn invalid_scale_error() -> Error {
    Error::internal("scale of numeric is out of range")
}

impl Fixed {
    /// Creates a number from an unscaled value and its scale.
    ///
    /// # Errors
    /// `Internal` for a scale that no numeric can have.
    pub(super) fn new(unscaled: i128, scale: i8) -> Result<Fixed> {
        let shift =
            u32::try_from(scale).ok().and_then(|scale| DIGITS.checked_sub(scale)).ok_or_else(invalid_scale_error)?;
        Ok(Fixed(BigInt::from(unscaled) * power_of_ten(shift)))
    }

    pub(super) fn from_integer(value: i32) -> Fixed {
        Fixed(&*UNIT * value)
    }

    pub(super) fn is_zero(&self) -> bool {
        self.0.sign() == Sign::NoSign
    }

    fn is_negative(&self) -> bool {
        self.0.sign() == Sign::Minus
    }

    /// Returns the number as an integer, if it has no fractional part.
    pub(super) fn to_integer(&self) -> Option<BigInt> {
        let is_whole = (&self.0 % &*UNIT).sign() == Sign::NoSign;
        is_whole.then(|| &self.0 / &*UNIT)
    }

    fn times(&self, other: &Fixed) -> Fixed {
        Fixed(&self.0 * &other.0 / &*UNIT)
    }

    /// Converts to fixed point with [`BITS`] fractional bits.
    fn to_binary(&self) -> BigInt {
        (&self.0 << BITS) / &*UNIT
    }

    fn from_binary(binary: BigInt) -> Fixed {
        Fixed((binary * &*UNIT) >> BITS)
    }

    /// Divides by `other`, which must not be zero.
    fn divided_by(&self, other: &Fixed) -> Fixed {
        Fixed(&self.0 * &*UNIT / &other.0)
    }

    /// Returns the scale needed for `digits` significant digits after the leading fractional zeros, capped at what a
    /// numeric allows.
    pub(super) fn scale_of_digits(&self, digits: i8) -> i8 {
        let length = self.0.magnitude().to_str_radix(10).len();
        let zeros = if self.is_zero() { 0 } else { (DIGITS as usize).saturating_sub(length) };
        i8::try_from(zeros).map_or(37, |zeros| digits.saturating_add(zeros).min(37))
    }

    /// Rounds to `scale` and returns the unscaled value.
    ///
    /// # Errors
    /// 22003 if it has too many digits.
    pub(super) fn round(&self, scale: i8) -> Result<i128> {
        let dropped =
            u32::try_from(scale).ok().and_then(|scale| DIGITS.checked_sub(scale)).ok_or_else(invalid_scale_error)?;
        let unit = power_of_ten(dropped);
        let half: BigInt = &unit / 2;
        let away = if self.is_negative() { -half } else { half };
        i128::try_from((&self.0 + away) / unit).map_err(|_| out_of_range())
    }
}

/// Computes the square root.
///
/// # Errors
/// 2201F for a negative number.
pub(super) fn sqrt(x: &Fixed) -> Result<Fixed> {
    if x.is_negative() {
        return Err(Error::new(ErrorKind::InvalidPower, "cannot take square root of a negative number"));
    }
    Ok(Fixed((&x.0 * &*UNIT).sqrt()))
}

/// Computes `ln((1 + z) / (1 - z)) / 2` in binary fixed point, by the series z + z³/3 + z⁵/5 …
fn artanh(z: &BigInt) -> BigInt {
    let square: BigInt = (z * z) >> BITS;
    let (mut power, mut sum) = (z.clone(), z.clone());
    for odd in (3u32..).step_by(2) {
        power = (power * &square) >> BITS;
        // Stop at magnitude 1 rather than 0, because repeatedly shifting a negative value converges to -1.
        if power.bits() <= 1 {
            break;
        }
        sum += &power / odd;
    }
    sum
}

/// Computes the natural logarithm.
///
/// # Errors
/// 2201E if `x` is not positive.
pub(super) fn ln(x: &Fixed) -> Result<Fixed> {
    if x.is_zero() || x.is_negative() {
        let description = if x.is_zero() { "zero" } else { "a negative number" };
        return Err(Error::new(ErrorKind::InvalidLogarithm, format!("cannot take logarithm of {description}")));
    }
    // Write x = m · 2^k with m between 3/4 and 3/2, where the series converges quickly. Scale small values up before
    // dividing, to preserve their digits.
    let bits = |x: &BigInt| i64::try_from(x.bits()).unwrap_or(i64::MAX);
    let mut k = bits(&x.0) - bits(&UNIT);
    let scaled = |k: i64| if k >= 0 { (&x.0 << BITS) / (&*UNIT << k) } else { (&x.0 << (-k) << BITS) / &*UNIT };
    let one = BigInt::from(1) << BITS;
    let mut m = scaled(k);
    while &m * 2 > &one * 3 {
        k += 1;
        m >>= 1;
    }
    while &m * 4 < &one * 3 {
        k -= 1;
        m <<= 1;
    }
    let z = ((&m - &one) << BITS) / (&m + &one);
    Ok(Fixed::from_binary((artanh(&z) << 1) + &*LN_2 * k))
}

/// Computes the exponential function.
///
/// # Errors
/// 22003 on overflow.
pub(super) fn exp(x: &Fixed) -> Result<Fixed> {
    if *x > Fixed::from_integer(LARGEST_EXPONENT) {
        return Err(out_of_range());
    }
    // Any smaller exponent yields zero at every scale.
    let x = x.max(&Fixed::from_integer(-LARGEST_EXPONENT)).to_binary();
    // e^x = e^r · 2^k, with r close to 0.
    let k = i32::try_from(&x / &*LN_2).map_err(|_| out_of_range())?;
    let r = x - &*LN_2 * k;
    // 1 + r + r²/2! + r³/3! …
    let mut term = BigInt::from(1) << BITS;
    let mut sum = term.clone();
    for number in 1u32.. {
        term = ((term * &r) >> BITS) / number;
        if term.bits() <= 1 {
            break;
        }
        sum += &term;
    }
    Ok(Fixed::from_binary(if k >= 0 { sum << k } else { sum >> -k }))
}

/// Computes the logarithm of `x` to `base`.
///
/// # Errors
/// 2201E if an argument is not positive, or 22012 for base 1.
pub(super) fn log(base: &Fixed, x: &Fixed) -> Result<Fixed> {
    let (base, x) = (ln(base)?, ln(x)?);
    if base.is_zero() { Err(division_by_zero()) } else { Ok(x.divided_by(&base)) }
}

/// Raises `base` to the power `exponent`.
///
/// # Errors
/// 2201F if the result is undefined or complex, or 22003 on overflow.
pub(super) fn power(base: &Fixed, exponent: &Fixed) -> Result<Fixed> {
    let invalid = |message: &'static str| Err(Error::new(ErrorKind::InvalidPower, message));
    if base.is_zero() && exponent.is_negative() {
        return invalid("zero raised to a negative power is undefined");
    }
    if base.is_zero() && !exponent.is_zero() {
        return Ok(base.clone());
    }
    let (magnitude, integer_exponent) = (Fixed(base.0.magnitude().clone().into()), exponent.to_integer());
    if base.is_negative() && integer_exponent.is_none() {
        return invalid("a negative number raised to a non-integer power yields a complex result");
    }
    let small_exponent =
        integer_exponent.as_ref().and_then(|n| i32::try_from(n).ok()).filter(|n| n.unsigned_abs() <= 38);
    let result = match small_exponent {
        // Multiply exactly. Only small integer powers can fall exactly on a rounding tie, and computing them through a
        // logarithm could round such a tie the wrong way.
        Some(n) => {
            // Keep the product nonzero, so that it can be used as a divisor.
            let epsilon = Fixed(1.into());
            let product = (0..n.unsigned_abs())
                .fold(Fixed::from_integer(1), |product, _| product.times(&magnitude).max(epsilon.clone()));
            if n < 0 { Fixed::from_integer(1).divided_by(&product) } else { product }
        }
        None => exp(&ln(&magnitude)?.times(exponent))?,
    };
    let is_odd = integer_exponent.is_some_and(|n| n.bit(0));
    Ok(if base.is_negative() && is_odd { Fixed(-result.0) } else { result })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number(text: &str) -> Result<Fixed> {
        atoll_model::text::parse_numeric(text, Some((38, 19))).and_then(|(unscaled, scale)| Fixed::new(unscaled, scale))
    }

    fn format_result(value: Result<Fixed>, scale: i8) -> String {
        match value.and_then(|value| value.round(scale)) {
            Ok(unscaled) => {
                let mut out = vec![];
                atoll_model::text::write_numeric(unscaled, scale, Some(scale), &mut out);
                String::from_utf8_lossy(&out).into_owned()
            }
            Err(error) => error.kind().sqlstate().to_owned(),
        }
    }

    #[test]
    fn results_match_postgresql_15_at_scale_20() -> Result<()> {
        for (value, expected) in [
            (sqrt(&number("2")?), "1.41421356237309504880"),
            (sqrt(&number("0.0002")?), "0.01414213562373095049"),
            (ln(&number("2")?), "0.69314718055994530942"),
            (ln(&number("0.1")?), "-2.30258509299404568402"),
            (ln(&number("1.000000001")?), "0.00000000099999999950"),
            (exp(&number("1")?), "2.71828182845904523536"),
            (exp(&number("-5")?), "0.00673794699908546710"),
            (exp(&number("40")?), "235385266837019985.40789991074903480451"),
            (exp(&number("0")?), "1.00000000000000000000"),
            (exp(&number("-300")?), "0.00000000000000000000"),
            (exp(&number("300")?), "22003"),
            (power(&number("0.5")?, &number("40")?), "0.00000000000090949470"),
            (power(&number("0.5")?, &number("400")?), "0.00000000000000000000"),
            (power(&number("-1")?, &number("3000000000")?), "1.00000000000000000000"),
            (power(&number("1.000000001")?, &number("1000000000")?), "2.71828182709990432238"),
            (power(&number("2")?, &number("0.5")?), "1.41421356237309504880"),
            (power(&number("-2")?, &number("3")?), "-8.00000000000000000000"),
            (power(&number("-2")?, &number("-3")?), "-0.12500000000000000000"),
            (power(&number("-2")?, &number("0.5")?), "2201F"),
            (power(&number("0")?, &number("0")?), "1.00000000000000000000"),
            (power(&number("0")?, &number("-1")?), "2201F"),
            (log(&number("2")?, &number("64")?), "6.00000000000000000000"),
            (log(&number("10")?, &number("3.5")?), "0.54406804435027563550"),
            (log(&number("1")?, &number("3.5")?), "22012"),
            (ln(&number("0")?), "2201E"),
        ] {
            assert_eq!(format_result(value, 20), expected);
        }
        assert_eq!(format_result(power(&number("0.5")?, &number("17")?), 16), "0.0000076293945313");
        assert_eq!(format_result(power(&number("131072")?, &number("-1")?), 16), "0.0000076293945313");
        Ok(())
    }
}
