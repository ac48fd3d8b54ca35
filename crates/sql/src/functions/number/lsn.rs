//! Arithmetic on `pg_lsn`.
//!
//! Invariant: a position is rounded to whole bytes, and one that does not fit into 64 bits is an error.

use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Numeric;
use crate::types::extended::Lsn;
use atoll_model::{Error, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "pg_lsn_mi" | "pg_wal_lsn_diff" (a: &Lsn, b: &Lsn) => bytes(a).sub(&bytes(b))?;
        "pg_lsn_pli" (a: &Lsn, b: &Numeric) => position(&bytes(a).add(b)?)?;
        "numeric_pl_pg_lsn(numeric,pg_lsn)" (a: &Numeric, b: &Lsn) => position(&a.add(&bytes(b))?)?;
        "pg_lsn_mii" (a: &Lsn, b: &Numeric) => position(&bytes(a).sub(b)?)?;
        "numeric_pg_lsn" (number: &Numeric) => position(number)?;
        "pg_lsn_larger" (a: &Lsn, b: &Lsn) => Lsn(a.0.max(b.0));
        "pg_lsn_smaller" (a: &Lsn, b: &Lsn) => Lsn(a.0.min(b.0));
    }
}

fn bytes(position: &Lsn) -> Numeric {
    Numeric::from(i128::from(position.0))
}

fn position(number: &Numeric) -> Result<Lsn> {
    if !number.is_finite() {
        let value = if number.is_nan() { "NaN" } else { "infinity" };
        return Err(Error::unsupported(format!("cannot convert {value} to pg_lsn")));
    }
    let whole = number.round(0)?.to_scaled(0).and_then(|whole| u64::try_from(whole).ok());
    whole.map(Lsn).ok_or_else(|| Error::invalid_value("pg_lsn out of range"))
}
