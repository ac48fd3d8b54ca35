//! Describes an analytical workload.

use super::engine::Data;
use crate::error::BenchError;

/// Returns a statement that changes this many random rows, and no query's result.
pub(super) type Update = Box<dyn Fn(u32) -> String>;

/// What a workload compares.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Measure {
    /// The elapsed time of single runs, also after a restart and during updates.
    ElapsedTime,
    /// The CPU time and the elapsed time of repeated runs.
    CpuTime,
}

/// Data and queries.
pub struct Workload {
    /// The heading of the report.
    pub title: String,
    /// A name for the directory of the databases.
    pub directory: String,
    /// The name and text of each query.
    pub queries: Vec<(String, String)>,
    /// Generates the data.
    pub data: Box<dyn FnOnce() -> Result<Data, BenchError>>,
    /// The concurrent changes, if the workload has any.
    pub update: Option<Update>,
    /// What to compare.
    pub measure: Measure,
}
