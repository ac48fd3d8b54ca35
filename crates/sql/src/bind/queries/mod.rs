//! Binds queries and their clauses.

pub(super) mod from;
pub(super) mod from_functions;
pub(super) mod grouping;
mod join;
pub(super) mod locking;
pub(super) mod ordering;
pub(super) mod query;
pub(super) mod recursion;
mod search_cycle;
mod select;
pub(super) mod system_time;
pub(super) mod with;
