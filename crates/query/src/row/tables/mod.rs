//! Stored tables as a statement sees them: their layout, their keys and their constraints.

pub(super) mod collated_keys;
pub(super) mod constraints;
pub(super) mod derivation;
pub(super) mod index_keys;
pub(super) mod lock_options;
pub(super) mod sources;
pub(super) mod stored_table;
