//! Binds what many kinds of definitions contain: types, collations, options and stored expressions. It also builds the
//! queries that validate existing rows.

pub(super) mod collation;
pub(super) mod expression;
pub(super) mod firing;
pub(super) mod generated;
pub(super) mod leaderless;
pub(super) mod mutability;
pub(super) mod not_null;
pub(super) mod only;
pub(crate) mod options;
pub(super) mod stored;
pub(super) mod type_definition;
pub(super) mod types;
pub(super) mod validation;
