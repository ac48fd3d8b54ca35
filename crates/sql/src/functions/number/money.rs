//! Arithmetic on `money`.
//!
//! Invariant: division by an integer truncates, other results are rounded to cents, and an overflow is an error.

use crate::functions::registry::{Registry, scalar_functions};
use crate::functions::{Accumulator, Call};
use crate::types::extended::Money;
use crate::types::{Datum, Numeric, float};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "cash_pl" (a: &Money, b: &Money) => checked(a.0.checked_add(b.0))?;
        "cash_mi" (a: &Money, b: &Money) => checked(a.0.checked_sub(b.0))?;
        "cash_mul_int2" | "cash_mul_int4" | "cash_mul_int8" (a: &Money, b: i64) => checked(a.0.checked_mul(b))?;
        "int2_mul_cash" | "int4_mul_cash" | "int8_mul_cash" (a: i64, b: &Money) => checked(a.checked_mul(b.0))?;
        "cash_div_int2" | "cash_div_int4" | "cash_div_int8" (a: &Money, b: i64) =>
            checked(a.0.checked_div(divisor(b)?))?;
        "cash_mul_flt4" | "cash_mul_flt8" (a: &Money, b: f64) => rounded(a.0 as f64 * b)?;
        "flt4_mul_cash" | "flt8_mul_cash" (a: f64, b: &Money) => rounded(a * b.0 as f64)?;
        "cash_div_flt4" | "cash_div_flt8" (a: &Money, b: f64) => rounded(a.0 as f64 / divisor(b)?)?;
        "cash_div_cash" (a: &Money, b: &Money) => a.0 as f64 / divisor(b.0)? as f64;
        "cashlarger" (a: &Money, b: &Money) => Money(a.0.max(b.0));
        "cashsmaller" (a: &Money, b: &Money) => Money(a.0.min(b.0));
        "int4_cash" | "int8_cash" (amount: i64) => checked(amount.checked_mul(100))?;
        "numeric_cash" (amount: &Numeric) => Money(amount.mul(&Numeric::from(100_i64))?.to_i64()?);
        "cash_numeric" (amount: &Money) => Numeric::from_scaled(amount.0.into(), 2);
    }
    registry.aggregate(&["sum(money)"], || Box::new(Sum(None)));
}

fn checked(cents: Option<i64>) -> Result<Money> {
    cents.map(Money).ok_or_else(|| Error::new(ErrorKind::NumericOutOfRange, "money out of range"))
}

fn rounded(cents: f64) -> Result<Money> {
    checked(i64::try_from(cents.round_ties_even() as i128).ok().filter(|_| !cents.is_nan()))
}

fn divisor<T: Default + PartialEq>(value: T) -> Result<T> {
    if value == T::default() { Err(float::division_by_zero()) } else { Ok(value) }
}

struct Sum(Option<i64>);

impl Accumulator for Sum {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        self.0 = Some(checked(self.0.unwrap_or(0).checked_add(call.argument::<&Money>(0)?.0))?.0);
        Ok(())
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        Ok(self.0.map(Money).into())
    }
}
