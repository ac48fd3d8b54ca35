//! Tests of queries whose joins and aggregates run on several nodes.

mod cleanup;
mod isolation;
mod plans;
mod results;
