//! Scans a table in the order of a distance, with an inverted index.
//!
//! The index finds the rows within a radius, in no order. The scan searches growing radii, and sorts the rows that each
//! one adds. A search that finds far too many rows is abandoned for a smaller one, so the radius adapts to the scale and
//! the density of the data. The last search has no radius, and also finds the rows whose distance is NULL.
//!
//! Invariant: the scan has returned or sorted exactly the rows whose radius is at most that of the last complete search.

use super::backend::{Restriction, ScanRequest};
use super::cursor::{Cursor, Operator};
use super::expression::evaluate;
use super::join::is_data_error;
use super::machine::Machine;
use super::operators::Hints;
use super::sorter::{Sorted, Sorter};
use super::{buffer, scalar, scan};
use crate::algebra::{ColumnId, Expr, Nearness, Order, Scan};
use crate::functions::terms::Terms;
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::Result;

/// The number of arbitrary rows whose distances suggest the first radius.
const SAMPLE_ROWS: usize = 24;
/// The rank of the sampled distance from which that radius is scaled down. The least one varies too much.
const SAMPLE_RANK: usize = 3;
/// The number of rows that are assumed to be needed if there is no LIMIT.
const ASSUMED_ROWS: usize = 16;
/// The factor by which a search may exceed the rows that are needed, or those of the previous search.
const MAX_GROWTH: usize = 12;
/// The number of rows that any search may read.
const MIN_SEARCH_ROWS: usize = 64;
/// The number of consecutive searches without a new row after which the next one is the last.
const MAX_EMPTY_SEARCHES: i32 = 8;
/// The number of rows in a scan of the table that cost as much as one row in a search.
const SEARCHED_ROW_COST: u64 = 4;
/// The size that a table is assumed to have at least. Its reported size may be outdated.
const MIN_TABLE_ROWS: u64 = 4096;

/// Returns the distance by which a scan is planned to deliver its rows, if that is the requested order.
pub(super) fn requested<'a>(scan: &Scan, hints: &Hints<'a>, parameters: &[Datum]) -> Option<Nearness<'a>> {
    let (position, distance) = planned_distance(scan, hints)?;
    let nearness = Nearness::find(scan, position, &hints.conditions, distance, parameters)?;
    is_known_before_scan(nearness.origin(), hints).then_some(nearness)
}

/// Returns the position of the index that is planned to deliver the rows by a distance, and the first sort key.
pub(super) fn planned_distance<'a>(scan: &Scan, hints: &Hints<'a>) -> Option<(usize, &'a Expr)> {
    let path = scan.paths.first().filter(|path| path.order.is_by_distance && scan.hashed_rows.is_none())?;
    let (column, _) = hints.order.first().filter(|(_, order)| *order == Order::default())?;
    let &(_, distance) = hints.sort_exprs.iter().find(|(own, _)| own == column)?;
    Some((path.reads().first()?.index, distance))
}

/// Returns false if an expression reads a column that is computed between the scan and the sort.
pub(super) fn is_known_before_scan(expr: &Expr, hints: &Hints<'_>) -> bool {
    let Some(input) = hints.sorted_input else { return false };
    let mut inner_columns = Vec::new();
    input.walk(&mut |operator| inner_columns.extend(operator.columns()));
    !expr.reads(|read| inner_columns.contains(&read))
}

/// Starts the scan, unless the origin has no value. `request` has the restrictions that follow from the conditions.
pub(super) async fn open<'a>(
    m: &mut Machine<'a>,
    scan: &'a Scan,
    nearness: Nearness<'a>,
    request: ScanRequest<'a>,
    expected_rows: Option<usize>,
) -> Result<Option<Cursor<'a>>> {
    let origin = null_on_data_error(evaluate(m, nearness.origin()).await)?;
    if origin.is_null() {
        return Ok(None);
    }
    let wanted_rows = expected_rows.unwrap_or(ASSUMED_ROWS);
    let table_rows = m.backend.size(&scan.table).rows.max(MIN_TABLE_ROWS);
    let mut nearest = Nearest {
        scan,
        nearness,
        origin,
        request: ScanRequest { order: Vec::new(), expected_rows: None, ..request },
        columns: scan.read.iter().map(|index| scan.columns[*index]).chain([scan.row_id]).collect(),
        radii: Radii::new(wanted_rows, (table_rows / SEARCHED_ROW_COST) as usize),
        rows: Sorted::default(),
    };
    if let Some(dimensions) = nearness.metric.dimensions() {
        let sampled_share = SAMPLE_RANK as f64 / SAMPLE_ROWS as f64;
        let wanted_share = 2.0 * wanted_rows as f64 / table_rows as f64;
        nearest.radii.step = nearest.sampled_radius(m).await? * (wanted_share / sampled_share).powf(1.0 / dimensions);
    }
    Ok(Some(Cursor::new(nearest).sorted_by(1)))
}

/// The operator that computes the distance for the sort raises such an error again, if a row gets that far.
pub(super) fn null_on_data_error(result: Result<Datum>) -> Result<Datum> {
    result.or_else(|error| if is_data_error(&error) { Ok(Datum::Null) } else { Err(error) })
}

/// Chooses the radius of each search.
struct Radii {
    /// The radius of the last complete search.
    reached: f64,
    /// What the next search adds to that.
    step: f64,
    /// The number of rows beyond which the next search is abandoned.
    max_rows: usize,
    /// The number of rows that searches may still read before a scan of the table is cheaper.
    remaining_rows: usize,
    /// The number of consecutive searches that have added no row.
    empty_searches: i32,
}

impl Radii {
    fn new(wanted_rows: usize, remaining_rows: usize) -> Radii {
        let max_rows = wanted_rows.saturating_mul(MAX_GROWTH).max(MIN_SEARCH_ROWS);
        Radii { reached: f64::NEG_INFINITY, step: 1.0, max_rows, remaining_rows, empty_searches: 0 }
    }

    fn upcoming(&self) -> f64 {
        let is_last = self.remaining_rows == 0 || self.empty_searches == MAX_EMPTY_SEARCHES;
        if is_last { f64::INFINITY } else { self.reached.max(0.0) + self.step }
    }

    fn complete(&mut self, radius: f64, read_rows: usize, has_new_rows: bool) {
        self.reached = radius;
        self.empty_searches = if has_new_rows { 0 } else { self.empty_searches + 1 };
        self.step *= 1.5 * 2_f64.powi(self.empty_searches);
        self.max_rows = self.max_rows.max(read_rows.saturating_mul(MAX_GROWTH));
        self.remaining_rows = self.remaining_rows.saturating_sub(read_rows);
    }

    /// The limit grows as well, because any number of rows can have the same distance.
    fn abandon(&mut self) {
        self.empty_searches = 0;
        self.step /= 4.0;
        self.remaining_rows = self.remaining_rows.saturating_sub(self.max_rows);
        self.max_rows = self.max_rows.saturating_mul(2);
    }
}

struct Nearest<'a> {
    scan: &'a Scan,
    nearness: Nearness<'a>,
    origin: Datum,
    request: ScanRequest<'a>,
    columns: Vec<ColumnId>,
    radii: Radii,
    /// The rest of the rows that the last search has added.
    rows: Sorted,
}

impl<'a> Nearest<'a> {
    /// Returns the distance of the current row.
    fn distance(&self, m: &mut Machine<'a>) -> Result<Datum> {
        let Nearness { distance, call, side, .. } = self.nearness;
        let key = null_on_data_error(scalar::evaluate(m, &call.arguments[side]))?;
        let mut operands = [key, self.origin.clone()];
        operands.swap(0, side);
        null_on_data_error(scalar::invoke(&*m, call, &operands, &distance.ty))
    }

    /// Returns the radius of one of the nearest sampled rows. It is infinite if the table has no further rows.
    async fn sampled_radius(&mut self, m: &mut Machine<'a>) -> Result<f64> {
        let request = ScanRequest { paths: &[], expected_rows: Some(SAMPLE_ROWS), ..self.request.clone() };
        let mut cursor = scan::stored(m, self.scan, None, request, |rows| rows)?;
        let mut radii = Vec::with_capacity(SAMPLE_ROWS);
        for _ in 0..SAMPLE_ROWS {
            if !cursor.advance(m).await? {
                return Ok(f64::INFINITY);
            }
            radii.push(self.nearness.metric.radius(&self.distance(m)?));
        }
        radii.retain(|radius| radius.is_normal());
        radii.sort_by(f64::total_cmp);
        Ok(radii.into_iter().take(SAMPLE_RANK).next_back().unwrap_or(1.0))
    }

    /// Searches the next radius, and sorts the rows that it adds.
    async fn search(&mut self, m: &mut Machine<'a>) -> Result<()> {
        let Nearness { metric, column, key, .. } = self.nearness;
        let mut request = self.request.clone();
        let (radius, max_rows) = match metric.within(&self.origin, self.radii.upcoming()) {
            Terms::Everything => (f64::INFINITY, usize::MAX),
            terms => {
                request.restrictions.push((column, Restriction::Terms(key, terms)));
                request.expected_rows = Some(self.radii.max_rows);
                (self.radii.upcoming(), self.radii.max_rows)
            }
        };
        self.rows = Sorted::default();
        let mut cursor = scan::stored(m, self.scan, None, request, |rows| rows)?;
        let mut sorter = Sorter::new(m.usage());
        let mut read_rows = 0;
        let mut has_new_rows = false;
        while cursor.advance(m).await? {
            read_rows += 1;
            if read_rows == max_rows {
                self.radii.abandon();
                return Ok(());
            }
            let distance = self.distance(m)?;
            let own_radius = metric.radius(&distance);
            if self.radii.reached < own_radius && own_radius <= radius {
                let mut sort_key = Vec::new();
                buffer::append_sort_key(&distance, Order::default(), &mut sort_key)?;
                let row = m.row(&self.columns);
                sorter.push(m, sort_key, row).await?;
                has_new_rows = true;
            }
        }
        self.radii.complete(radius, read_rows, has_new_rows);
        self.rows = sorter.finish(m).await?;
        Ok(())
    }
}

#[dyn_async]
impl<'a> Operator<'a> for Nearest<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        while self.rows.peek(m).await?.is_none() && self.radii.reached < f64::INFINITY {
            self.search(m).await?;
        }
        Ok(self.try_next(m).unwrap_or(false))
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        let (_, row) = self.rows.pop()?;
        self.columns.iter().zip(row).for_each(|(column, value)| m.set(*column, value));
        Some(true)
    }
}
