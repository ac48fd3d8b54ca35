//! Tests of the limits on connections, memory and CPU time.

mod connection_limits;
mod long_evaluation;
pub(crate) mod memory_budget;
mod memory_defaults;
mod resource_limits;
mod role_limits;
mod spilled_statements;
