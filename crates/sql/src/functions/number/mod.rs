//! Functions, operators, casts and aggregates of integers, floats and `numeric`.
//!
//! Invariant: a result that is out of range for its type is an error. Only bit shifts discard bits.

mod aggregate;
mod errors;
mod float;
mod format;
mod geometry;
mod integer;
mod lsn;
mod moments;
mod money;
mod numeric;
mod percentile;
pub(super) mod range;
mod size;
mod transition;
mod trigonometry;

use super::registry::Registry;

pub(super) fn register(registry: &mut Registry) {
    aggregate::register(registry);
    float::register(registry);
    format::register(registry);
    integer::register(registry);
    lsn::register(registry);
    money::register(registry);
    numeric::register(registry);
    geometry::register(registry);
    percentile::register(registry);
    range::register(registry);
    size::register(registry);
    transition::register(registry);
    trigonometry::register(registry);
}
