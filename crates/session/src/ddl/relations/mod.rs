//! Binds the statements that create and alter tables, partitions, topics and views.

mod add_column;
pub(super) mod alter;
mod alter_column;
mod alter_constraint;
mod alter_options;
mod bpchar_keys;
mod carry_over;
mod column_type;
mod copied_members;
pub(super) mod create;
pub(super) mod import;
pub(crate) mod layout;
mod merged_constraints;
pub(crate) mod object_names;
mod partition;
pub(super) mod partition_member;
mod partition_not_null;
mod partition_rows;
mod partition_views;
mod rebinding;
mod replica_identity;
pub(super) mod topic;
pub(super) mod view;
pub(super) mod widening;
