//! The comparison operators, functions and aggregates that work on values of many types.
//!
//! Invariant: values are ordered and tested for equality only through [`Datum::compare`] and [`Datum::equals`].

mod aggregate;
mod ordered_set;

use super::Call;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Datum;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "=" | "aclitem_eq" (a: &Datum, b: &Datum) => a.equals(b)?;
        "<>" (a: &Datum, b: &Datum) => !a.equals(b)?;
        "<" (a: &Datum, b: &Datum) => a.compare(b)?.is_lt();
        "<=" (a: &Datum, b: &Datum) => a.compare(b)?.is_le();
        ">" (a: &Datum, b: &Datum) => a.compare(b)?.is_gt();
        ">=" (a: &Datum, b: &Datum) => a.compare(b)?.is_ge();
        "compare" (a: &Datum, b: &Datum) => a.compare(b)? as i32;
        "record_image_eq" (a: &Datum, b: &Datum) => a.has_identical_fields(b)?;
        "record_image_ne" (a: &Datum, b: &Datum) => !a.has_identical_fields(b)?;
        "texttoxml" (text: &str) => Datum::parse(text, call.result_type, call.settings())?;
        "booland_statefunc" (a: bool, b: bool) => a && b;
        "boolor_statefunc" (a: bool, b: bool) => a || b;
        "pg_num_nulls" () => count_arguments(call, true);
        "pg_num_nonnulls" () => count_arguments(call, false);
        "pg_typeof" () => call.argument_types.first().map(|id| Datum::NamedOid(id.oid(), id.info().sql_name.into()));
    }
    aggregate::register(registry);
    ordered_set::register(registry);
}

/// Counts the variadic arguments that are NULL, or those that are not.
fn count_arguments(call: &Call<'_>, null: bool) -> Option<i32> {
    Some(call.variadic_arguments(0)?.iter().filter(|value| value.is_null() == null).count() as i32)
}
