//! Scans a table roughly in the order of a distance, with the graph of a vector index.
//!
//! The scan can return all rows, so no filter or join above it runs short of them. The sort takes as many rows as its
//! LIMIT needs, and any further ones at the same distance if it has more keys. It puts those in their exact order.
//!
//! Invariant: a graph decides only which rows reach a sort that has a LIMIT.

use super::backend::{Restriction, ScanRequest};
use super::cursor::Cursor;
use super::expression::evaluate;
use super::machine::Machine;
use super::operators::Hints;
use super::{nearest, scan};
use crate::algebra::{Graph, Order, Scan, VectorNearness};
use crate::functions::Environment;
use crate::types::Datum;
use atoll_model::Result;
use atoll_model::vector_search::VectorSearch;

/// The breadth of a search under the default settings.
const DEFAULT_BREADTH: u32 = 40;
/// The breadth that each further probe of `ivfflat` adds.
const BREADTH_PER_PROBE: u32 = 10;

/// Returns the distance by which a scan is planned to search a graph, and the number of rows that the sort needs.
pub(super) fn requested<'a>(
    scan: &Scan,
    hints: &Hints<'a>,
    parameters: &[Datum],
) -> Option<(VectorNearness<'a>, usize)> {
    let rows = hints.expected_rows.filter(|_| hints.may_approximate)?;
    let (position, distance) = nearest::planned_distance(scan, hints)?;
    let nearness = VectorNearness::find(scan, position, &hints.conditions, distance, parameters)?;
    nearest::is_known_before_scan(nearness.origin, hints).then_some((nearness, rows))
}

/// Starts the scan, unless the origin has no value or the settings ask for an exact result. `request` has the
/// restrictions that follow from the conditions.
pub(super) async fn open<'a>(
    m: &mut Machine<'a>,
    scan: &'a Scan,
    nearness: VectorNearness<'a>,
    mut request: ScanRequest<'a>,
    rows: usize,
) -> Result<Option<Cursor<'a>>> {
    let Some(breadth) = breadth(nearness.graph, m.environment) else { return Ok(None) };
    let origin = nearest::null_on_data_error(evaluate(m, nearness.origin).await)?;
    if origin.is_null() {
        return Ok(None);
    }
    let mut search = VectorSearch { origin: Vec::new(), breadth: breadth.max(u32::try_from(rows).unwrap_or(u32::MAX)) };
    origin.encode(&mut search.origin);
    request.restrictions.push((nearness.column, Restriction::Near(search)));
    request.order = vec![(nearness.column, Order::default())];
    request.expected_rows = Some(rows);
    let cursor = scan::stored(m, scan, None, request, |rows| rows)?;
    // The backend may have taken another path.
    let is_approximate = cursor.sorted_keys > 0;
    Ok(Some(cursor.sorted_by(0).approximate(is_approximate)))
}

/// Returns `None` if as many probes as the index has lists make the search exact.
fn breadth(graph: Graph, environment: &dyn Environment) -> Option<u32> {
    let setting = |name: &str| environment.parameter(name)?.parse::<u32>().ok();
    let Some(lists) = graph.lists else { return Some(setting(Graph::BREADTH_SETTING).unwrap_or(DEFAULT_BREADTH)) };
    let probes = setting(Graph::PROBES_SETTING).unwrap_or(1);
    (probes < lists).then(|| DEFAULT_BREADTH + BREADTH_PER_PROBE * probes.saturating_sub(1))
}
