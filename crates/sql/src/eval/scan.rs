//! Table scans, and the restrictions that let the backend skip rows.
//!
//! Invariant: a restriction follows from a condition. That condition is still evaluated for each row, unless the backend
//! confirms that it follows a path which proves it.

use super::backend::{Restriction, ScanRequest, StoredRow, TableRows};
use super::cursor::{Cursor, Operator};
use super::expression::evaluate;
use super::machine::Machine;
use super::operators::Hints;
use super::{generated, nearest, neighbors, rescan, scalar, subquery};
use crate::algebra::{self, Bound, BoundKind, BoundPath, ColumnId, Expr, Order, Relation, Sample, Scan};
use crate::functions::{Environment, bound_of_type, index_terms};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

/// The address of a scan, and the numbers of its conditions and of a join's keys. Runs that agree in these have
/// restrictions of the same form.
pub(super) type ScanKey = (usize, usize, usize);

pub(super) async fn open<'a>(m: &mut Machine<'a>, scan: &'a Scan, hints: Hints<'a>) -> Result<Cursor<'a>> {
    let key = (std::ptr::from_ref(scan).addr(), hints.conditions.len(), hints.keys.len());
    let (path, runs) =
        m.scans.entry(key).or_insert_with(|| (Arc::new(BoundPath::new(scan, &hints.conditions, m.parameters)), 0));
    *runs += 1;
    let number = *runs;
    let path = Arc::clone(path);
    let mut restrictions = Vec::with_capacity(path.bounds.len());
    for bound in &path.bounds {
        let restriction = match &bound.kind {
            BoundKind::InSubquery(subquery, value) => Box::pin(subquery::values(m, subquery, value)).await?.map(one_of),
            kind if kind.values().iter().any(|value| value.may_wait()) => {
                let mut values = Vec::new();
                for value in kind.values() {
                    values.push(evaluate(m, value).await?);
                }
                Some(restriction(kind, values, m.environment))
            }
            kind => try_restriction(m, kind),
        };
        restrictions.extend(restriction.map(|restriction| (bound.column, restriction)));
    }
    let has_all_bounds = restrictions.len() == path.bounds.len();
    let nearness = nearest::requested(scan, &hints, m.parameters);
    let vector_nearness = neighbors::requested(scan, &hints, m.parameters);
    // A rebound scan would not search by distance again after an origin that is NULL.
    let is_by_distance = nearness.is_some() || vector_nearness.is_some();
    let is_repeated = number > 1 && hints.keys.is_empty() && !is_by_distance && !path.bounds.iter().any(may_wait);
    let (order, expected_rows) = requested_order(scan, &path.bounds, &hints, m.parameters);
    let index_of = |column: &ColumnId| scan.columns.iter().position(|own| own == column);
    let keys = hints.keys.into_iter().filter_map(|(column, values)| Some((index_of(&column)?, one_of(values))));
    restrictions.extend(keys);
    let requests = Requests { key, scan, path, order, expected_rows };
    let mut request = requests.request(m, restrictions);
    request.may_omit_duplicates &= has_all_bounds;
    if number == 1 && generated::applies(scan, &request) {
        Box::pin(generated::narrow(m, scan, &hints.conditions, &mut request)).await?;
    }
    if let Some(nearness) = nearness
        && let Some(cursor) = Box::pin(nearest::open(m, scan, nearness, request.clone(), hints.expected_rows)).await?
    {
        return Ok(cursor);
    }
    if let Some((nearness, rows)) = vector_nearness
        && let Some(cursor) = Box::pin(neighbors::open(m, scan, nearness, request.clone(), rows)).await?
    {
        return Ok(cursor);
    }
    let cursor = if has_all_bounds && rescan::applies(m, scan, number) {
        rescan::open(m, requests.run(request, number)).await?
    } else {
        stored(m, scan, has_all_bounds.then_some(&requests.path), request, |rows| rows)?
    };
    match &scan.sample {
        Some(sample) => sampled(m, cursor, sample, scan.row_id).await,
        None if is_repeated => Ok(Repeated::cursor(requests, cursor)),
        None => Ok(cursor),
    }
}

fn may_wait(bound: &Bound<'_>) -> bool {
    matches!(bound.kind, BoundKind::InSubquery(..)) || bound.kind.values().iter().any(|value| value.may_wait())
}

/// What the runs of a scan have in common.
struct Requests<'a> {
    key: ScanKey,
    scan: &'a Scan,
    path: Arc<BoundPath<'a>>,
    order: Vec<(usize, Order)>,
    expected_rows: Option<usize>,
}

impl<'a> Requests<'a> {
    fn request(&self, m: &mut Machine<'a>, restrictions: Vec<(usize, Restriction)>) -> ScanRequest<'a> {
        let scan = self.scan;
        let alternatives = self.path.disjunction.iter().flat_map(|disjunction| &disjunction.alternatives);
        ScanRequest {
            table: &scan.table,
            columns: &scan.read,
            needed: scan.needed,
            identifies_rows: scan.identifies_rows,
            paths: &scan.paths,
            restrictions,
            alternatives: alternatives.map(|bounds| try_restrictions(m, bounds)).collect(),
            implied: implied_restrictions(m, scan),
            order: self.order.clone(),
            expected_rows: self.expected_rows,
            first_rows: None,
            may_omit_duplicates: self.path.is_distinct(),
        }
    }

    fn run(&self, request: ScanRequest<'a>, number: u64) -> rescan::Run<'_, 'a> {
        // The rows of this request can also serve runs with other bounds.
        let request = ScanRequest { may_omit_duplicates: false, ..request };
        rescan::Run { key: self.key, scan: self.scan, path: &self.path, request, number }
    }

    /// Starts another run, with the cursor of the previous one if possible. Returns `None` if that would have to wait or
    /// a bound fails.
    fn start(&self, m: &mut Machine<'a>, mut previous: Cursor<'a>) -> Result<Option<Cursor<'a>>> {
        let restrictions = try_restrictions(m, &self.path.bounds);
        let entry = m.scans.get_mut(&self.key).filter(|_| restrictions.len() == self.path.bounds.len());
        let Some((_, runs)) = entry else { return Ok(None) };
        *runs += 1;
        let number = *runs;
        let request = self.request(m, restrictions);
        if rescan::applies(m, self.scan, number) {
            return rescan::try_open(m, self.run(request, number), previous);
        }
        if previous.rescan(&request) {
            return Ok(Some(previous));
        }
        stored(m, self.scan, Some(&self.path), request, |rows| rows).map(Some)
    }
}

/// A scan that has run before, and can be rebound.
struct Repeated<'a> {
    requests: Requests<'a>,
    rows: Cursor<'a>,
    /// What the operators above rely on in each run.
    sorted_keys: usize,
    is_exact: bool,
}

impl<'a> Repeated<'a> {
    fn cursor(requests: Requests<'a>, rows: Cursor<'a>) -> Cursor<'a> {
        let sorted_keys = rows.sorted_keys;
        let exact_path = rows.exact_path.clone();
        let is_exact = exact_path.is_some();
        Cursor::new(Repeated { requests, rows, sorted_keys, is_exact }).sorted_by(sorted_keys).following(exact_path)
    }
}

#[dyn_async]
impl<'a> Operator<'a> for Repeated<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        self.rows.advance(m).await
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        self.rows.try_advance(m)
    }

    fn end_run(&mut self) -> bool {
        self.rows.end_run();
        true
    }

    fn rebind(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let previous = std::mem::take(&mut self.rows);
        let is_alike =
            |rows: &Cursor<'a>| rows.sorted_keys == self.sorted_keys && rows.exact_path.is_some() == self.is_exact;
        let Some(rows) = self.requests.start(m, previous)?.filter(is_alike) else { return Ok(false) };
        self.rows = rows;
        Ok(true)
    }
}

/// Returns a cursor over the backend's rows, which pass through `wrap`. If the request has all bounds of `path`, the
/// cursor may prove conditions, and then omits the columns that only those need.
pub(super) fn stored<'a>(
    m: &mut Machine<'a>,
    scan: &Scan,
    path: Option<&Arc<BoundPath<'a>>>,
    request: ScanRequest<'_>,
    wrap: impl FnOnce(Box<dyn TableRows>) -> Box<dyn TableRows>,
) -> Result<Cursor<'a>> {
    let path = path.filter(|path| !path.proved.is_empty() && has_all_alternatives(path, &request));
    let is_exact = |rows: &dyn TableRows| path.is_some_and(|path| rows.exact_path() == path.position);
    let keys = request.order.len();
    let mut narrowed = None;
    if let Some(columns) = path.map(|path| path.columns.as_slice()).filter(|own| own.len() < scan.read.len()) {
        // A scan reads nothing before its first rows are requested, so little is lost if this one does not serve.
        let rows = m.backend.scan(ScanRequest { columns, ..request.clone() })?;
        narrowed = is_exact(&*rows).then_some((rows, columns));
    }
    let (rows, columns) = match narrowed {
        Some(narrowed) => narrowed,
        None => (m.backend.scan(request)?, scan.read.as_slice()),
    };
    let sorted_keys = rows.sorted_prefix().min(keys);
    let exact_path = path.filter(|_| is_exact(&*rows)).cloned();
    let columns = columns.iter().map(|index| scan.columns[*index]).collect();
    Ok(read(columns, Some(scan.row_id), wrap(rows)).sorted_by(sorted_keys).following(exact_path))
}

/// Returns false if a bound of an alternative has failed. Its condition must then raise the error, or guard against it.
fn has_all_alternatives(path: &BoundPath<'_>, request: &ScanRequest<'_>) -> bool {
    let Some(disjunction) = &path.disjunction else { return true };
    disjunction.alternatives.iter().map(Vec::len).eq(request.alternatives.iter().map(Vec::len))
}

/// Returns [`ScanRequest::order`] and [`ScanRequest::expected_rows`].
fn requested_order(
    scan: &Scan,
    bounds: &[Bound<'_>],
    hints: &Hints<'_>,
    parameters: &[Datum],
) -> (Vec<(usize, Order)>, Option<usize>) {
    let index_of = |column: &ColumnId| scan.columns.iter().position(|own| own == column);
    let definition = |column: ColumnId| hints.sort_exprs.iter().find(|(own, _)| *own == column).map(|(_, expr)| *expr);
    let computed = |column: &ColumnId| {
        let mut expr = Cow::Borrowed(definition(*column)?);
        while let Some(inlined) = expr.inline_collated_column(definition) {
            expr = Cow::Owned(inlined);
        }
        algebra::searched_value(scan, bounds, &expr, parameters)
    };
    let order = hints.order.iter().map_while(|(key, order)| Some((index_of(key).or_else(|| computed(key))?, *order)));
    let order: Vec<_> = order.collect();
    let expected_rows = hints.expected_rows.filter(|_| hints.order.is_empty() || !order.is_empty());
    (order, expected_rows)
}

/// Announces the scans of a statement that has several, with the restrictions that are known at its start.
pub(super) fn announce<'a>(m: &mut Machine<'a>, root: &'a Relation) -> Result<()> {
    let Some(announcements) = m.backend.announcements() else { return Ok(()) };
    let mut scans = algebra::scans(root);
    scans.sort_by_key(|(scan, _)| announcements.is_announced_last(&scan.table));
    for (scan, conditions) in scans.iter().filter(|_| scans.len() > 1) {
        let mut restrictions = implied_restrictions(m, scan);
        for bound in algebra::bounds(scan, conditions, &mut Expr::is_fixed) {
            restrictions.extend(fixed_restriction(m, &bound));
        }
        if let Some(announcements) = m.backend.announcements() {
            announcements.announce(&scan.table, &restrictions)?;
        }
    }
    Ok(())
}

fn implied_restrictions(m: &mut Machine<'_>, scan: &Scan) -> Vec<(usize, Restriction)> {
    scan.implied.iter().filter_map(|implied| fixed_restriction(m, &implied.bound())).collect()
}

/// Like [`try_restriction`], for a bound whose values [are fixed](Expr::is_fixed).
fn fixed_restriction(m: &mut Machine<'_>, bound: &Bound<'_>) -> Option<(usize, Restriction)> {
    let mut values = Vec::new();
    for value in bound.kind.values() {
        values.push(if value.is_gateway_region() {
            m.backend.announcements()?.gateway_region()
        } else {
            scalar::evaluate_cached(m, value).ok()?
        });
    }
    Some((bound.column, restriction(&bound.kind, values, m.environment)))
}

fn try_restrictions<'a>(m: &mut Machine<'a>, bounds: &[Bound<'a>]) -> Vec<(usize, Restriction)> {
    bounds.iter().filter_map(|bound| Some((bound.column, try_restriction(m, &bound.kind)?))).collect()
}

/// Evaluates a bound that does not wait. An error is left to the condition, because another one may guard against it.
fn try_restriction<'a>(m: &mut Machine<'a>, kind: &BoundKind<'a>) -> Option<Restriction> {
    let values = kind.values().iter().map(|value| scalar::evaluate_cached(m, value).ok()).collect::<Option<_>>()?;
    Some(restriction(kind, values, m.environment))
}

pub(super) fn restriction(kind: &BoundKind<'_>, mut values: Vec<Datum>, environment: &dyn Environment) -> Restriction {
    match (kind, values.first()) {
        (BoundKind::Matches(_, operator, key), Some(value)) => {
            Restriction::Terms(*key, index_terms::of_condition(operator, value, environment))
        }
        (BoundKind::Is(value), _) => Restriction::OneOf(vec![Datum::Bool(*value)]),
        (BoundKind::Time(_, ty, is_lower), Some(value)) if !value.is_null() => {
            match bound_of_type(value, *ty, *is_lower, &environment.settings().zone) {
                Some(bound) if *is_lower => Restriction::Above(bound, true),
                Some(bound) => Restriction::Below(bound, true),
                None => Restriction::IsNotNull,
            }
        }
        (BoundKind::IsNull, _) => Restriction::IsNull,
        (BoundKind::IsNotNull, _) => Restriction::IsNotNull,
        (BoundKind::StartsWith(_), Some(pattern)) if !pattern.is_null() => {
            Restriction::StartsWith(pattern.get::<&str>().map(algebra::like_prefix).unwrap_or_default())
        }
        (BoundKind::InArray(_), Some(Datum::Array(array))) => one_of(array.elements().to_vec()),
        (BoundKind::Above(_, inclusive), Some(value)) if !value.is_null() => {
            Restriction::Above(values.remove(0), *inclusive)
        }
        (BoundKind::Below(_, inclusive), Some(value)) if !value.is_null() => {
            Restriction::Below(values.remove(0), *inclusive)
        }
        _ => one_of(values),
    }
}

fn one_of(mut values: Vec<Datum>) -> Restriction {
    values.retain(|value| !value.is_null());
    Restriction::OneOf(values)
}

/// Returns a cursor that writes rows from the backend to the given columns.
pub(super) fn read<'a>(columns: Vec<ColumnId>, row_id: Option<ColumnId>, rows: Box<dyn TableRows>) -> Cursor<'a> {
    let batch = Vec::new().into_iter();
    Cursor::new(Scanned { columns, row_id, rows, batch, row: StoredRow::default(), error: None })
}

struct Scanned {
    columns: Vec<ColumnId>,
    row_id: Option<ColumnId>,
    rows: Box<dyn TableRows>,
    /// The rest of the rows that were waited for.
    batch: std::vec::IntoIter<StoredRow>,
    /// The buffer through which each row reaches its registers.
    row: StoredRow,
    /// The error that [`Operator::try_next`] has left for [`Operator::next`].
    error: Option<Box<Error>>,
}

#[dyn_async]
impl<'a> Operator<'a> for Scanned {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if let Some(error) = self.error.take() {
            return Err(*error);
        }
        if self.batch.len() == 0 {
            self.batch = self.rows.next_rows().await?.into_iter();
        }
        Ok(self.batch.len() > 0 && self.try_next(m) == Some(true))
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        match self.batch.next() {
            Some(row) => self.row = row,
            None if self.error.is_some() => return None,
            None => match self.rows.try_next(&mut self.row) {
                Ok(Some(true)) => {}
                Ok(other) => return other,
                Err(error) => {
                    self.error = Some(Box::new(error));
                    return None;
                }
            },
        }
        self.columns.iter().zip(self.row.values.drain(..)).for_each(|(column, value)| m.set(*column, value));
        if let Some(column) = self.row_id {
            m.set(column, self.row.id.take().map_or(Datum::Null, Datum::Bytea));
        }
        Some(true)
    }

    async fn skip(&mut self, count: usize) -> Result<usize> {
        if self.batch.len() == 0 && self.error.is_none() { self.rows.skip_rows(count).await } else { Ok(0) }
    }

    fn end_run(&mut self) -> bool {
        self.batch = Vec::new().into_iter();
        self.error = None;
        self.rows.end_run()
    }

    fn rescan(&mut self, request: &ScanRequest<'_>) -> bool {
        self.rows.rebind(request)
    }
}

/// Keeps a row if a hash of the seed and its ID is small enough, so the same seed chooses the same rows.
async fn sampled<'a>(m: &mut Machine<'a>, rows: Cursor<'a>, sample: &'a Sample, id: ColumnId) -> Result<Cursor<'a>> {
    let percent = evaluate(m, &sample.percent).await?.get::<Option<f64>>()?;
    let percent = percent
        .filter(|percent| (0.0..=100.0).contains(percent))
        .ok_or_else(|| Error::new(ErrorKind::InvalidSampleArgument, "sample percentage must be between 0 and 100"))?;
    let seed = match &sample.seed {
        Some(seed) => evaluate(m, seed)
            .await?
            .get::<Option<f64>>()?
            .ok_or_else(|| Error::new(ErrorKind::InvalidSampleSeed, "TABLESAMPLE REPEATABLE parameter cannot be null"))?
            .to_bits(),
        None => m.environment.random(),
    };
    Ok(rows.filter(move |m| {
        let mut hasher = DefaultHasher::new();
        (seed, m.row_id(id)).hash(&mut hasher);
        Ok(f64::from(hasher.finish() as u32) < percent / 100.0 * 2_f64.powi(32))
    }))
}
