//! The distance operators of the extension `btree_gist`. Those of dates and times are with the arithmetic of these types.

use crate::functions::registry::{Registry, scalar_functions};
use crate::types::extended::Money;
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "int2_dist" (a: i64, b: i64) => distance::<i16>(a, b, "smallint")?;
        "int4_dist" (a: i64, b: i64) => distance::<i32>(a, b, "integer")?;
        "int8_dist" (a: i64, b: i64) => distance::<i64>(a, b, "bigint")?;
        "cash_dist" (a: &Money, b: &Money) => Money(distance(a.0, b.0, "money")?);
        "oid_dist" (a: u32, b: u32) => a.abs_diff(b);
        "float4_dist" (a: f32, b: f32) => check_overflow((a - b).into(), [a.into(), b.into()]).map(|()| (a - b).abs())?;
        "float8_dist" (a: f64, b: f64) => check_overflow(a - b, [a, b]).map(|()| (a - b).abs())?;
    }
}

fn distance<T: TryFrom<u64>>(a: i64, b: i64, type_name: &str) -> Result<T> {
    T::try_from(a.abs_diff(b))
        .map_err(|_| Error::new(ErrorKind::NumericOutOfRange, format!("{type_name} out of range")))
}

fn check_overflow(result: f64, operands: [f64; 2]) -> Result<()> {
    if result.is_infinite() && !operands.into_iter().any(f64::is_infinite) {
        return Err(Error::new(ErrorKind::NumericOutOfRange, "value out of range: overflow"));
    }
    Ok(())
}
