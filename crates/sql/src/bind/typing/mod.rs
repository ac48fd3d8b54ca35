//! Resolves the names of types, converts between types, and applies domains and collations.

pub(super) mod coerce;
pub(super) mod collation;
pub(super) mod domain;
pub(super) mod literal;
pub(super) mod type_name;
