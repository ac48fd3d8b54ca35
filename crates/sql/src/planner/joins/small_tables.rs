//! Keeps small tables from being read whole where an index would do. Such a table can grow manyfold before the plan
//! expires, and a lookup is never much slower.
//!
//! Invariant: the rows that a table may gain steer choices, but are not part of any estimate.

use crate::algebra::{self, Path, Relation, Scan};
use crate::planner::context::{Location, Planner};
use crate::planner::cost::SMALL_ROWS;

/// Returns true for a scan of a table that is small or whose size is a guess, with or without filters.
pub(super) fn is_small(p: &Planner<'_>, relation: &Relation) -> bool {
    scan_of(relation).is_some_and(|scan| {
        p.estimator.table_rows(scan) <= SMALL_ROWS
            || p.inputs.placements.placement(&scan.table).location == Location::Generated
    })
}

/// Returns the number of further rows that a plan reads once its small table has grown.
pub(super) fn gained_rows(p: &Planner<'_>, plan: &Relation) -> f64 {
    let scan = scan_of(plan).filter(|_| !is_bounded(plan));
    scan.map_or(0.0, |scan| (SMALL_ROWS - p.estimator.table_rows(scan)).max(0.0))
}

/// Returns true if one plan for a table searches an index by more than another, however little that saves today.
pub(super) fn searches_further(plan: &Relation, other: &Relation) -> bool {
    let (Some(own), Some(other)) = (scan_of(plan), scan_of(other)) else { return false };
    let other_access = other.paths.first().map(|path| &path.access);
    own.hashed_rows.is_none()
        && own.paths.first().is_some_and(|path| path.is_bounded() && Some(&path.access) != other_access)
}

/// Returns true for the plan of a table that searches an index.
pub(super) fn is_bounded(plan: &Relation) -> bool {
    scan_of(plan).and_then(|scan| scan.paths.first()).is_some_and(Path::is_bounded)
}

pub(super) fn scan_of(relation: &Relation) -> Option<&Scan> {
    algebra::filtered_scan(relation).map(|(scan, _)| scan)
}
