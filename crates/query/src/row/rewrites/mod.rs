//! Changes to the algebra of a statement between its binding and its planning.

pub(super) mod address_columns;
pub(super) mod address_inputs;
mod renumbering;
pub(super) mod rounding;
pub(super) mod set_functions;
pub(super) mod union_limits;
