//! What the planner knows about the rows of a table: their number, and a sample.
//!
//! Everything else is derived from the sample when a statement first needs it, and kept with the sample. A column and
//! an expression, such as the key of an index, therefore have the same kind of [`Distribution`].

mod budget;
mod combinations;
mod distribution;
mod results;
mod sample;
mod scale;
mod term_counts;

pub(super) use combinations::Combinations;
pub use distribution::Distribution;
pub(super) use distribution::order;
pub(super) use sample::Matches;
pub use sample::{ColumnSummary, SampledRows, TableSample};
pub(super) use scale::number;
pub(super) use term_counts::TermCounts;

use crate::algebra::Table;
use std::sync::Arc;

/// The source of statistics. It does not wait.
pub trait Statistics {
    /// Returns the statistics of a table that the statement scans.
    fn table(&self, table: &Table) -> TableStatistics;
}

/// The statistics of one table.
#[derive(Clone, Debug, Default)]
pub struct TableStatistics {
    /// The current number of rows, or 0 if it is unknown.
    pub rows: f64,
    /// A sample, which can date from a time when the table had another size.
    pub sample: Option<Arc<TableSample>>,
    /// The table's statistics objects.
    pub correlated: Vec<CorrelatedColumns>,
}

/// The columns of a statistics object, and the estimates for which the planner considers them together.
#[derive(Clone, Debug)]
pub struct CorrelatedColumns {
    /// The indexes of the columns, in ascending order.
    pub columns: Vec<usize>,
    /// True for the number of groups.
    pub has_ndistinct: bool,
    /// True for equalities, whatever their values.
    pub has_dependencies: bool,
    /// True for comparisons with known values.
    pub has_mcv: bool,
}

/// Gives all tables the same statistics.
impl Statistics for TableStatistics {
    fn table(&self, _table: &Table) -> TableStatistics {
        self.clone()
    }
}
