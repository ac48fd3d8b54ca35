//! The comparison operators, functions and aggregates that work on values of many types.
//!
//! Invariant: values are compared only through [`Datum::compare`] and [`Datum::equals`].

mod aggregate;
mod ordered_set;

use super::Call;
use crate::catalog::TypeId;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::{Datum, Type};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "=" | "aclitem_eq" (a: &Datum, b: &Datum) => a.equals(b)?;
        "<>" (a: &Datum, b: &Datum) => !a.equals(b)?;
        "<" (a: &Datum, b: &Datum) => a.compare(b)?.is_lt();
        "<=" (a: &Datum, b: &Datum) => a.compare(b)?.is_le();
        ">" (a: &Datum, b: &Datum) => a.compare(b)?.is_gt();
        ">=" (a: &Datum, b: &Datum) => a.compare(b)?.is_ge();
        "compare" (a: &Datum, b: &Datum) => a.compare(b)? as i32;
        "booland_statefunc" (a: bool, b: bool) => a && b;
        "boolor_statefunc" (a: bool, b: bool) => a || b;
        "pg_num_nulls" () => count_arguments(call, true);
        "pg_num_nonnulls" () => count_arguments(call, false);
        "pg_typeof" () => call.argument_types.first().map(|id| Datum::NamedOid(id.oid(), id.info().sql_name.into()));
        "format_type" (oid: Option<u32>, modifier: Option<i32>) => oid.map(|oid| format_type(oid, modifier));
    }
    aggregate::register(registry);
    ordered_set::register(registry);
}

/// Counts the variadic arguments that are NULL, or those that are not.
fn count_arguments(call: &Call<'_>, null: bool) -> Option<i32> {
    Some(call.variadic_arguments(0)?.iter().filter(|value| value.is_null() == null).count() as i32)
}

fn format_type(oid: u32, modifier: Option<i32>) -> String {
    match (TypeId::from_oid(oid), modifier) {
        (Some(id), Some(modifier)) => Type::with_modifier(id, modifier).to_string(),
        (Some(id), None) => id.to_string(),
        (None, _) if oid == 0 => "-".to_string(),
        (None, _) => "???".to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_names_match_postgresql() {
        for (oid, modifier, expected) in [
            (1042, None, "character"),
            (1042, Some(-1), "bpchar"),
            (1042, Some(4), "character"),
            (23, Some(3), "integer"),
            (25, Some(3), "text(3)"),
            (0, None, "-"),
            (999_999, None, "???"),
        ] {
            assert_eq!(format_type(oid, modifier), expected);
        }
    }
}
