//! Binds the parts of a table: its columns, constraints, indexes, sequences and fragments.

pub(super) mod column;
pub(super) mod constraint;
pub(super) mod fragment;
pub(super) mod index;
pub(super) mod index_constraint;
pub(super) mod index_method;
pub(super) mod index_upgrade;
pub(super) mod like;
pub(super) mod partition_key;
pub(super) mod placement;
pub(super) mod rebuild;
pub(super) mod sequence;
pub(super) mod table_constraint;
pub(super) mod typed;
