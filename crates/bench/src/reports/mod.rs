//! The dashboards and reports of a shop: recursion, LATERAL, `jsonb`, statistics, windows, unconstrained `numeric`
//! and text functions, which TPC-H does not use.
//!
//! Invariant: each query returns few rows in a total order, so the client adds little, and results can be compared.

mod data;

use crate::analytics::{Data, Measure, Workload};

const SCHEMA: &str = include_str!("schema.sql");
const QUERIES: &str = include_str!("queries.sql");

/// Returns the workload at a scale factor.
pub fn workload(scale: f64) -> Workload {
    let queries = QUERIES.split("-- Query: ").filter_map(|part| part.split_once('\n'));
    let queries =
        (1_u32..).zip(queries).map(|(number, (name, sql))| (format!("Q{number} {name}"), sql.trim().to_owned()));
    Workload {
        title: format!("Reports, scale {scale}"),
        directory: format!("reports-{scale}"),
        queries: queries.collect(),
        data: Box::new(move || Ok(Data::new(SCHEMA, data::tables(scale)))),
        update: None,
        measure: Measure::CpuTime,
    }
}
