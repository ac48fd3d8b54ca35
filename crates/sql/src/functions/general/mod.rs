//! The comparison operators, functions and aggregates that work on values of many types.
//!
//! Invariant: values are ordered and tested for equality only through [`Datum::compare`] and [`Datum::equals`].

mod aggregate;
mod ordered_set;

use super::Call;
use crate::catalog::TypeId;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "=" | "aclitem_eq" (a: &Datum, b: &Datum) => a.equals(b)?;
        "<>" (a: &Datum, b: &Datum) => !a.equals(b)?;
        "<" (a: &Datum, b: &Datum) => a.compare(b)?.is_lt();
        "<=" (a: &Datum, b: &Datum) => a.compare(b)?.is_le();
        ">" (a: &Datum, b: &Datum) => a.compare(b)?.is_gt();
        ">=" (a: &Datum, b: &Datum) => a.compare(b)?.is_ge();
        "compare" (a: &Datum, b: &Datum) => a.compare(b)? as i32;
        "record_image_eq" (a: &Datum, b: &Datum) => a.compare_images(b)?.is_eq();
        "record_image_ne" (a: &Datum, b: &Datum) => a.compare_images(b)?.is_ne();
        "record_image_lt" (a: &Datum, b: &Datum) => a.compare_images(b)?.is_lt();
        "record_image_le" (a: &Datum, b: &Datum) => a.compare_images(b)?.is_le();
        "record_image_gt" (a: &Datum, b: &Datum) => a.compare_images(b)?.is_gt();
        "record_image_ge" (a: &Datum, b: &Datum) => a.compare_images(b)?.is_ge();
        "btrecordimagecmp" (a: &Datum, b: &Datum) => a.compare_images(b)? as i32;
        "texttoxml" (text: &str) => Datum::parse(text, call.result_type, call.settings())?;
        "booland_statefunc" (a: bool, b: bool) => a && b;
        "boolor_statefunc" (a: bool, b: bool) => a || b;
        "pg_num_nulls" () => count_arguments(call, true);
        "pg_num_nonnulls" () => count_arguments(call, false);
        "pg_collation_for" () => missing_collation(call)?;
        "pg_typeof" () => call.argument_types.first().map(|id| Datum::NamedOid(id.oid(), id.info().sql_name.into()));
    }
    aggregate::register(registry);
    ordered_set::register(registry);
}

/// Counts the variadic arguments that are NULL, or those that are not.
fn count_arguments(call: &Call<'_>, null: bool) -> Option<i32> {
    Some(call.variadic_arguments(0)?.iter().filter(|value| value.is_null() == null).count() as i32)
}

/// Implements `pg_collation_for` for a type without collations. The binder replaces all other calls.
fn missing_collation(call: &Call<'_>) -> Result<Option<&'static str>> {
    match call.argument_types.first().filter(|ty| **ty != TypeId::UNKNOWN) {
        Some(ty) => Err(Error::new(ErrorKind::DatatypeMismatch, format!("collations are not supported by type {ty}"))),
        None => Ok(None),
    }
}
