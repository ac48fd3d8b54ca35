//! Tests of query planning and execution.

mod colocated_joins;
mod deleted_rows;
mod distinct_scans;
mod explain;
mod inverted_indexes;
mod large_results;
mod large_values;
mod nearest;
mod optimizer;
mod plan_cache;
mod plan_quality;
mod routes;
mod row_executor;
mod segments;
mod small_plans;
mod stacked_operators;
mod statistics;
mod tpch;
mod vectors;
mod work_counts;
