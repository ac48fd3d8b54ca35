//! The statistics of one operator, in a form that other nodes can send for EXPLAIN.

use serde::{Deserialize, Serialize};

/// One line of a plan.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct OperatorProfile {
    pub depth: usize,
    pub name: String,
    pub detail: String,
    pub estimated_rows: Option<u64>,
    pub rows: Option<usize>,
    pub compute_nanos: usize,
    pub spilled_bytes: usize,
    /// The stage that an exchange reads.
    pub input_stage: Option<usize>,
}

impl OperatorProfile {
    pub(super) fn add(&mut self, other: &OperatorProfile) {
        self.rows = self.rows.into_iter().chain(other.rows).reduce(|a, b| a + b);
        self.estimated_rows = self.estimated_rows.zip(other.estimated_rows).map(|(a, b)| a.saturating_add(b));
        self.compute_nanos += other.compute_nanos;
        self.spilled_bytes += other.spilled_bytes;
    }

    pub(super) fn shape(&self) -> (usize, &str, Option<usize>) {
        (self.depth, &self.name, self.input_stage)
    }
}
