//! Query execution: from a bound logical plan to a stream of rows.
//!
//! A plan is *optimized*, *localized* and then planned physically. Localization replaces each table with the fragments
//! that its predicates do not exclude, bound to the transaction. Operators that cannot be pushed down to a fragment run
//! on this node.
//!
//! Invariant: an optimized plan refers to no transaction or fragment, so it can be reused as long as its catalog is
//! current.

mod access;
mod advice;
mod any_array;
mod apply;
mod asked_below;
mod between;
mod catalog;
mod complexity;
mod conditions;
mod connectives;
mod correlation;
mod dependencies;
mod engine;
mod equality;
mod error;
mod explain;
mod guards;
mod interrupt;
mod join;
mod lateral;
mod localize;
mod lookup;
mod order;
mod overflow;
mod partition_wise;
mod per_fragment_aggregate;
mod predicate;
mod properties;
mod pushdown;
mod relations;
mod rules;
mod scalars;
mod scan;
mod sites;
mod size;

mod table;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod testing;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests;
mod workspace;

pub(crate) use access::AccessPath;
pub(crate) use advice::FilterColumns;
pub(crate) use apply::{ARRAY as ARRAY_FUNCTION, NAME as APPLY_FUNCTION};
pub(crate) use catalog::{DATABASE, PUBLIC, with_row_override};
pub(crate) use complexity::check as check_complexity;
pub(crate) use dependencies::check as check_dependencies;
pub(crate) use engine::{Engine, PhysicalPlan};
pub(crate) use error::{external, map_error};
pub(crate) use explain::{ExplainOptions, Report, Step};
pub(crate) use interrupt::{Interrupt, check_planning};
pub(crate) use localize::table_of;
pub(crate) use order::pull_up_sorts as keep_order;
pub(crate) use overflow::checked_arithmetic;
pub(crate) use per_fragment_aggregate::PerFragmentAggregate;
pub(crate) use predicate::narrow as narrow_domain;
pub(crate) use relations::rewritten;
pub(crate) use table::AtollTable;
pub use workspace::{Workspace, WorkspaceOptions};
