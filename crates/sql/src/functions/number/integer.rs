//! Arithmetic, bit operations and casts of `smallint`, `integer`, `bigint` and `oid`.
//!
//! Invariant: arithmetic is done on `i64` for all widths, and [`fit`] checks the range of the result type.

use super::errors::out_of_range;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::float::division_by_zero;
use atoll_model::Result;
use num_integer::Integer;

pub(super) fn register(registry: &mut Registry) {
    register_arithmetic(registry);
    register_bit_operations(registry);
    scalar_functions! { registry, call;
        "i4toi2" | "int82" (a: i64) => fit::<i16>(Some(a))?;
        "i2toi4" | "int84" (a: i64) => fit::<i32>(Some(a))?;
        "int28" | "int48" (a: i64) => a;
        "i8tooid" (a: i64) => fit::<u32>(Some(a))?;
        "oidtoi8" (a: u32) => i64::from(a);
        "int4_bool" (a: i32) => a != 0;
        "bool_int4" (a: bool) => i32::from(a);
        "int2larger" (a: i16, b: i16) => a.max(b);
        "int4larger" (a: i32, b: i32) => a.max(b);
        "int8larger" (a: i64, b: i64) => a.max(b);
        "oidlarger" (a: u32, b: u32) => a.max(b);
        "int2smaller" (a: i16, b: i16) => a.min(b);
        "int4smaller" (a: i32, b: i32) => a.min(b);
        "int8smaller" (a: i64, b: i64) => a.min(b);
        "oidsmaller" (a: u32, b: u32) => a.min(b);
        "to_bin32" (a: i32) => format!("{a:b}");
        "to_bin64" (a: i64) => format!("{a:b}");
        "to_oct32" (a: i32) => format!("{a:o}");
        "to_oct64" (a: i64) => format!("{a:o}");
        "to_hex32" (a: i32) => format!("{a:x}");
        "to_hex64" (a: i64) => format!("{a:x}");
    }
}

fn register_arithmetic(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "int2pl" (a: i64, b: i64) => fit::<i16>(a.checked_add(b))?;
        "int2mi" (a: i64, b: i64) => fit::<i16>(a.checked_sub(b))?;
        "int2mul" (a: i64, b: i64) => fit::<i16>(a.checked_mul(b))?;
        "int2div" (a: i64, b: i64) => fit::<i16>(a.checked_div(divisor(b)?))?;
        "int2mod" (a: i64, b: i64) => fit::<i16>(Some(a.wrapping_rem(divisor(b)?)))?;
        "int2um" (a: i64) => fit::<i16>(a.checked_neg())?;
        "int2abs" (a: i64) => fit::<i16>(a.checked_abs())?;
        "int2up" (a: i16) => a;

        "int4pl" | "int24pl" | "int42pl" (a: i64, b: i64) => fit::<i32>(a.checked_add(b))?;
        "int4mi" | "int24mi" | "int42mi" (a: i64, b: i64) => fit::<i32>(a.checked_sub(b))?;
        "int4mul" | "int24mul" | "int42mul" (a: i64, b: i64) => fit::<i32>(a.checked_mul(b))?;
        "int4div" | "int24div" | "int42div" (a: i64, b: i64) => fit::<i32>(a.checked_div(divisor(b)?))?;
        "int4mod" (a: i64, b: i64) => fit::<i32>(Some(a.wrapping_rem(divisor(b)?)))?;
        "int4um" (a: i64) => fit::<i32>(a.checked_neg())?;
        "int4abs" (a: i64) => fit::<i32>(a.checked_abs())?;
        "int4up" (a: i32) => a;
        "int4inc" (a: i64) => fit::<i32>(a.checked_add(1))?;
        "int4gcd" (a: i64, b: i64) => fit::<i32>(gcd(a, b))?;
        "int4lcm" (a: i64, b: i64) => fit::<i32>(lcm(a, b))?;

        "int8pl" | "int28pl" | "int48pl" | "int82pl" | "int84pl" (a: i64, b: i64) => fit::<i64>(a.checked_add(b))?;
        "int8mi" | "int28mi" | "int48mi" | "int82mi" | "int84mi" (a: i64, b: i64) => fit::<i64>(a.checked_sub(b))?;
        "int8mul" | "int28mul" | "int48mul" | "int82mul" | "int84mul" (a: i64, b: i64) => fit::<i64>(a.checked_mul(b))?;
        "int8div" | "int28div" | "int48div" | "int82div" | "int84div" (a: i64, b: i64) =>
            fit::<i64>(a.checked_div(divisor(b)?))?;
        "int8mod" (a: i64, b: i64) => a.wrapping_rem(divisor(b)?);
        "int8um" (a: i64) => fit::<i64>(a.checked_neg())?;
        "int8abs" (a: i64) => fit::<i64>(a.checked_abs())?;
        "int8up" (a: i64) => a;
        "int8gcd" (a: i64, b: i64) => fit::<i64>(gcd(a, b))?;
        "int8lcm" (a: i64, b: i64) => fit::<i64>(lcm(a, b))?;
    }
}

/// Shift counts are taken modulo 32, or modulo 64 for `bigint`, as in PostgreSQL on x86-64 and ARM64.
fn register_bit_operations(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "int2and" (a: i16, b: i16) => a & b;
        "int2or" (a: i16, b: i16) => a | b;
        "int2xor" (a: i16, b: i16) => a ^ b;
        "int2not" (a: i16) => !a;
        "int2shl" (a: i32, count: i32) => a.wrapping_shl(count as u32) as i16;
        "int2shr" (a: i32, count: i32) => a.wrapping_shr(count as u32) as i16;
        "int4and" (a: i32, b: i32) => a & b;
        "int4or" (a: i32, b: i32) => a | b;
        "int4xor" (a: i32, b: i32) => a ^ b;
        "int4not" (a: i32) => !a;
        "int4shl" (a: i32, count: i32) => a.wrapping_shl(count as u32);
        "int4shr" (a: i32, count: i32) => a.wrapping_shr(count as u32);
        "int8and" (a: i64, b: i64) => a & b;
        "int8or" (a: i64, b: i64) => a | b;
        "int8xor" (a: i64, b: i64) => a ^ b;
        "int8not" (a: i64) => !a;
        "int8shl" (a: i64, count: i32) => a.wrapping_shl(count as u32);
        "int8shr" (a: i64, count: i32) => a.wrapping_shr(count as u32);
    }
}

/// The Rust type of an SQL integer type.
pub(super) trait SqlInteger: TryFrom<i64> {
    /// The name of the type in error messages.
    const NAME: &'static str;
}

impl SqlInteger for i16 {
    const NAME: &'static str = "smallint";
}

impl SqlInteger for i32 {
    const NAME: &'static str = "integer";
}

impl SqlInteger for i64 {
    const NAME: &'static str = "bigint";
}

impl SqlInteger for u32 {
    const NAME: &'static str = "OID";
}

/// Converts the result of a checked operation to `T`, or fails with 22003.
pub(super) fn fit<T: SqlInteger>(value: Option<i64>) -> Result<T> {
    value.and_then(|value| T::try_from(value).ok()).ok_or_else(|| out_of_range(format!("{} out of range", T::NAME)))
}

fn divisor(value: i64) -> Result<i64> {
    if value == 0 { Err(division_by_zero()) } else { Ok(value) }
}

fn gcd(a: i64, b: i64) -> Option<i64> {
    i64::try_from(i128::from(a).gcd(&i128::from(b))).ok()
}

fn lcm(a: i64, b: i64) -> Option<i64> {
    i64::try_from(i128::from(a).lcm(&i128::from(b))).ok()
}
