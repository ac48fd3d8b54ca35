//! Functions, operators, casts and aggregates on dates, times, timestamps and intervals.
//!
//! Invariant: a function on `timestamp` is the function on `timestamp with time zone` in UTC, so both share their code.

mod aggregate;
mod arithmetic;
mod bound;
mod compare;
mod construct;
mod convert;
mod current;
mod extract;
mod format;
mod justify;
mod resolution;
mod series;
mod truncate;
mod unit;

pub(crate) use bound::bound_of_type;
pub(super) use convert::prepare as prepare_zone;
pub use current::{list_abbreviations, list_zones};
pub(super) use extract::prepare as prepare_extract;
pub(super) use format::prepare as prepare_format;
pub use resolution::Resolution;
pub(super) use truncate::prepare as prepare_truncate;

use crate::functions::registry::Registry;

pub(super) fn register(registry: &mut Registry) {
    aggregate::register(registry);
    arithmetic::register(registry);
    compare::register(registry);
    construct::register(registry);
    convert::register(registry);
    current::register(registry);
    extract::register(registry);
    format::register(registry);
    justify::register(registry);
    series::register(registry);
    truncate::register(registry);
}
