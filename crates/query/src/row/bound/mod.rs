//! A bound statement, and what is known about it before it runs.

pub(super) mod choices;
pub(super) mod effects;
pub(super) mod history;
mod large_values;
pub(super) mod literals;
pub(super) mod load_size;
mod next_values;
pub(super) mod outline;
pub(super) mod partition_router;
pub(super) mod plan;
pub(super) mod point_formula;
pub(super) mod point_plan;
pub(super) mod program;
mod read_back;
pub(super) mod rules;
pub(super) mod statistics_stamp;
pub(super) mod summary;
pub(super) mod trigger_columns;
pub(super) mod used_objects;
pub(super) mod violations;
