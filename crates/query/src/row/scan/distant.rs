//! Holds back the parts in other regions while a scan looks for the values of a unique index in this node's region.
//!
//! Invariant: a snapshot has at most one row with each value. Once all are found, the other regions have none.

use super::reader::Part;
use crate::row::reads::row_source::ScanContext;
use atoll_model::Table;
use std::collections::VecDeque;

/// The parts that are read only if the others lack a row.
pub(super) struct DistantParts {
    pub parts: VecDeque<Part>,
    /// The number of values that have no row yet.
    pub missing_rows: usize,
    /// True if the parts at each site are to be combined.
    pub combines: bool,
    /// True if only this region has been announced. `parts` then has all regions, which are read in a new snapshot.
    pub renews_snapshot: bool,
}

/// Returns those of the fragments that are in this node's region, if there are also others.
pub(super) fn local_fragments(cx: &dyn ScanContext, table: &Table, fragments: &[usize]) -> Option<Vec<usize>> {
    if fragments.len() < 2 {
        return None;
    }
    let local = cx.fragments_in_region(table, fragments);
    (!local.is_empty() && local.len() < fragments.len()).then_some(local)
}
