//! Table scans, and the restrictions that let the backend skip rows.
//!
//! Invariant: a restriction follows from a condition that is still evaluated for each row.

use super::backend::{Restriction, ScanRequest, StoredRow, TableRows};
use super::cursor::{Cursor, Operator};
use super::expression::evaluate;
use super::machine::Machine;
use super::operators::Hints;
use super::{rescan, scalar, subquery};
use crate::algebra::{self, Bound, BoundKind, ColumnId, Disjunction, Expr, Order, Relation, Sample, Scan};
use crate::functions::{Environment, index_terms};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

/// The address of a scan, and the numbers of its conditions and of a join's keys. Runs that agree in these have
/// restrictions of the same form.
pub(super) type ScanKey = (usize, usize, usize);

/// What the conditions of a scan imply for all its runs.
pub(super) struct ScanBounds<'a> {
    pub bounds: Vec<Bound<'a>>,
    pub disjunction: Option<Disjunction<'a>>,
}

impl<'a> ScanBounds<'a> {
    pub fn new(scan: &Scan, hints: &Hints<'a>, parameters: &[Datum]) -> Self {
        let bounds = algebra::index_bounds(scan, &hints.conditions, parameters);
        let disjunction = Disjunction::find(scan, &hints.conditions, &bounds, parameters);
        ScanBounds { bounds, disjunction }
    }
}

pub(super) async fn open<'a>(m: &mut Machine<'a>, scan: &'a Scan, hints: Hints<'a>) -> Result<Cursor<'a>> {
    let mut restrictions = Vec::new();
    let key = (std::ptr::from_ref(scan).addr(), hints.conditions.len(), hints.keys.len());
    let (shared, runs) =
        m.scans.entry(key).or_insert_with(|| (Arc::new(ScanBounds::new(scan, &hints, m.parameters)), 0));
    *runs += 1;
    let shared = shared.clone();
    let number = *runs;
    let bounds = shared.bounds.as_slice();
    for bound in bounds {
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
    let alternatives = match &shared.disjunction {
        Some(or) => or.alternatives.iter().map(|bounds| try_restrictions(m, bounds)).collect(),
        None => Vec::new(),
    };
    let may_copy = restrictions.len() == bounds.len() && !scan.identifies_rows && scan.sample.is_none();
    let (order, expected_rows) = requested_order(scan, bounds, &hints, m.parameters);
    let index_of = |column: &ColumnId| scan.columns.iter().position(|own| own == column);
    let keys = hints.keys.into_iter().filter_map(|(column, values)| Some((index_of(&column)?, one_of(values))));
    restrictions.extend(keys);
    let keys = order.len();
    let table = &*scan.table;
    let columns = scan.read.as_slice();
    let identifies_rows = scan.identifies_rows;
    let request = ScanRequest { table, columns, identifies_rows, restrictions, alternatives, order, expected_rows };
    if may_copy && number >= rescan::MIN_RUNS {
        return rescan::open(m, rescan::Run { key, scan, bounds, request, number }).await;
    }
    let cursor = stored(scan, m.backend.scan(request)?, keys);
    match &scan.sample {
        Some(sample) => sampled(m, cursor, sample, scan.row_id).await,
        None => Ok(cursor),
    }
}

/// Returns a cursor over the backend's rows for a scan that has requested an order with this many keys.
pub(super) fn stored<'a>(scan: &Scan, rows: Box<dyn TableRows>, keys: usize) -> Cursor<'a> {
    let sorted_keys = rows.sorted_prefix().min(keys);
    let columns = scan.read.iter().map(|index| scan.columns[*index]).collect();
    read(columns, Some(scan.row_id), rows).sorted_by(sorted_keys)
}

/// Returns [`ScanRequest::order`] and [`ScanRequest::expected_rows`].
pub(super) fn requested_order(
    scan: &Scan,
    bounds: &[Bound<'_>],
    hints: &Hints<'_>,
    parameters: &[Datum],
) -> (Vec<(usize, Order)>, Option<usize>) {
    let index_of = |column: &ColumnId| scan.columns.iter().position(|own| own == column);
    let computed = |column: &ColumnId| {
        let (_, expr) = hints.sort_exprs.iter().find(|(own, _)| own == column)?;
        algebra::indexed_value(scan, bounds, expr, parameters)
    };
    let order = hints.order.iter().map_while(|(key, order)| Some((index_of(key).or_else(|| computed(key))?, *order)));
    let order: Vec<_> = order.collect();
    let expected_rows = hints.expected_rows.filter(|_| hints.order.is_empty() || !order.is_empty());
    (order, expected_rows)
}

/// Announces the scans of a statement that has several, with the restrictions that are known at its start.
pub(super) fn announce<'a>(m: &mut Machine<'a>, root: &'a Relation) -> Result<()> {
    let scans = if m.backend.needs_announcements() { algebra::scans(root) } else { Vec::new() };
    for (scan, conditions) in scans.iter().filter(|_| scans.len() > 1) {
        let bounds = algebra::bounds(scan, conditions, &mut Expr::is_constant);
        let restrictions = try_restrictions(m, &bounds);
        m.backend.announce(&scan.table, &restrictions)?;
    }
    Ok(())
}

fn try_restrictions<'a>(m: &mut Machine<'a>, bounds: &[Bound<'a>]) -> Vec<(usize, Restriction)> {
    bounds.iter().filter_map(|bound| Some((bound.column, try_restriction(m, &bound.kind)?))).collect()
}

/// Evaluates a bound that does not wait. An error is left to the condition, because another one may guard against it.
fn try_restriction<'a>(m: &mut Machine<'a>, kind: &BoundKind<'a>) -> Option<Restriction> {
    let values = kind.values().iter().map(|value| scalar::evaluate(m, value).ok()).collect::<Option<_>>()?;
    Some(restriction(kind, values, m.environment))
}

pub(super) fn restriction(kind: &BoundKind<'_>, mut values: Vec<Datum>, environment: &dyn Environment) -> Restriction {
    match (kind, values.first()) {
        (BoundKind::Matches(_, operator, key), Some(value)) => {
            Restriction::Terms(*key, index_terms::of_condition(operator, value, environment))
        }
        (BoundKind::Is(value), _) => Restriction::OneOf(vec![Datum::Bool(*value)]),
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
    Cursor::new(Scanned { columns, row_id, rows, batch: Vec::new().into_iter() })
}

struct Scanned {
    columns: Vec<ColumnId>,
    row_id: Option<ColumnId>,
    rows: Box<dyn TableRows>,
    batch: std::vec::IntoIter<StoredRow>,
}

#[dyn_async]
impl<'a> Operator<'a> for Scanned {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if self.batch.len() == 0 {
            self.batch = self.rows.next_rows().await?.into_iter();
        }
        Ok(self.try_next(m).unwrap_or(false))
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        let Some(row) = self.batch.next() else { return self.rows.is_finished().then_some(false) };
        self.columns.iter().zip(row.values).for_each(|(column, value)| m.set(*column, value));
        if let Some(column) = self.row_id {
            m.set(column, row.id.map_or(Datum::Null, Datum::Bytea));
        }
        Some(true)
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
