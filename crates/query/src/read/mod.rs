//! Batch execution: from a lowered logical plan to a stream of rows.
//!
//! A plan is *optimized*, *localized* and then planned physically. Localization replaces each table with the fragments
//! that its predicates do not exclude, bound to the transaction. Operators that cannot be pushed down to a fragment run
//! on this node.
//!
//! Invariant: an optimized plan refers to no transaction or fragment, and each execution localizes it. No plan has a
//! subquery in an expression, because lowering turns them into joins.

mod access;
mod batch_spool;
mod complexity;
mod computed_rows;
mod connectives;
mod dependencies;
mod describe;
mod engine;
mod error;
mod estimates;
mod exchange;
mod explain;
mod filter_display;
mod function_codec;
pub(crate) mod guards;
mod interrupt;
mod join;
mod kernels;
mod localize;
mod lookup;
mod operator_profile;
mod operators;
mod partials;
mod partition_wise;
mod per_fragment_aggregate;
mod physical;
pub(crate) mod placement;
mod plan_work;
mod planned_part;
mod predicate;
mod profile;
mod properties;
mod pushdown;
mod rewriting;
mod row_spill;
mod rules;
mod scan;
mod site_query;
mod sites;
mod size;
mod spawning;
mod speculation;
mod table;
mod transport;
mod workspace;
mod zeros;

pub use crate::explain::ExplainOptions;
pub use batch_spool::ArrowBatches;
pub(crate) use batch_spool::batch_bytes;
pub(crate) use complexity::check as check_complexity;
pub(crate) use computed_rows::ComputedRows;
pub use engine::Engine;
pub(crate) use engine::PhysicalPlan;
pub(crate) use error::{external, function_error, map_error};
pub(crate) use estimates::{Estimates, RecordId};
pub use exchange::DistributionMode;
pub(crate) use explain::{Report, Step};
pub use function_codec::FunctionCodec;
pub(crate) use kernels::{MAX, MIN, RowOrder, SUM, checked_arithmetic, numbers, numeric, words};

pub(crate) use operators::DistinctRows;
pub use partials::PartialAggregateCache;
pub(crate) use partials::Refresh;
pub(crate) use planned_part::{DescribeOptions, PlannedPart};
pub(crate) use predicate::{intersect_domains, narrow as narrow_domain};
pub(crate) use speculation::is_speculative;
pub(crate) use table::AtollTable;
pub use workspace::{Workspace, WorkspaceOptions};
