//! LOOP, WHILE, FOR and FOREACH.
//!
//! Invariant: a loop over a query reads all rows first, so its body can write, run DDL and end the transaction.

use super::commands;
use super::control::{self, Pending};
use super::interpreter::{Flow, Interpreter, null_error};
use crate::routines::convert::Typed;
use atoll_model::{Error, ErrorKind, Result};
use atoll_query::row::{RowSpool, RowTracker};
use atoll_sql::algebra::RowIds;
use atoll_sql::syntax::plpgsql::{IntegerRange, Loop, LoopKind, OpenCursor, Target};
use atoll_sql::syntax::tree::FetchDirection;
use atoll_sql::types::{Array, Datum, RowType};
use std::collections::VecDeque;
use std::sync::Arc;

/// The numbers of rows that PostgreSQL fetches at a time for a loop over a query: at first, and later.
const FIRST_PREFETCH_ROWS: usize = 10;
const PREFETCH_ROWS: usize = 50;

/// The values of the loop variable.
type Items = Box<dyn Iterator<Item = Result<Typed>> + Send>;
type Integers = Box<dyn Iterator<Item = i32> + Send>;

pub(super) async fn run(i: &mut Interpreter<'_>, repeated: &Loop) -> Result<Flow> {
    let mut pending = Pending::new();
    let (targets, items, are_rows) = match &repeated.kind {
        LoopKind::While(condition) => {
            while i.holds(condition.as_ref()).await? {
                let flow = control::statements_with(i, &repeated.body, &mut pending).await?;
                if let Some(flow) = flow_after(repeated, flow) {
                    return Ok(flow);
                }
            }
            return Ok(Flow::Next);
        }
        LoopKind::Range(range) => return over_integers(i, repeated, range).await,
        LoopKind::Rows(targets, query) => {
            let (columns, all, tracker) = commands::rows(i, query, RowIds::Locked).await?;
            if all.is_empty() {
                i.assign_row(targets, Typed::row(&columns, Vec::new())?).await?;
            }
            (targets.as_slice(), rows(columns, all, tracker, i.frame.control.is_none()), true)
        }
        LoopKind::Cursor(target, open) => return over_cursor(i, repeated, target, open).await,
        LoopKind::Array { targets, slice, array } => {
            let is_array = matches!(targets.as_slice(), [only] if i.body.types[only.variable].element().is_some());
            (targets.as_slice(), elements(i.evaluate(array).await?, *slice, is_array)?, targets.len() > 1)
        }
    };
    let mut found = false;
    let mut flow = None;
    for item in items {
        found = true;
        if are_rows {
            i.assign_row(targets, item?).await?;
        } else {
            i.assign(&targets[0], item?).await?;
        }
        flow = flow_after(repeated, control::statements_with(i, &repeated.body, &mut pending).await?);
        if flow.is_some() {
            break;
        }
    }
    i.set_found(found);
    Ok(flow.unwrap_or(Flow::Next))
}

async fn over_integers(i: &mut Interpreter<'_>, repeated: &Loop, range: &IntegerRange) -> Result<Flow> {
    let mut pending = Pending::new();
    let mut found = false;
    let values = integers(i, range).await?;
    for value in values {
        found = true;
        i.variables[range.variable].value = Datum::Int4(value);
        let flow = control::statements_with(i, &repeated.body, &mut pending).await?;
        if let Some(flow) = flow_after(repeated, flow) {
            i.set_found(true);
            return Ok(flow);
        }
    }
    i.set_found(found);
    Ok(Flow::Next)
}

async fn over_cursor(i: &mut Interpreter<'_>, repeated: &Loop, target: &Target, open: &OpenCursor) -> Result<Flow> {
    let (name, pin) = commands::open_for_loop(i, open).await?;
    let earlier = std::mem::replace(&mut i.variables[open.variable].value, name.clone().into());
    let flow = fetch_each(i, repeated, target, &name).await;
    i.variables[open.variable].value = earlier;
    drop(pin);
    let closed = i.frame.cx.view.session.cursors.lock().close(&name);
    flow.and_then(|flow| closed.map(|()| flow))
}

/// Runs the body for each row of an open cursor, which the body may move too.
async fn fetch_each(i: &mut Interpreter<'_>, repeated: &Loop, target: &Target, name: &str) -> Result<Flow> {
    let mut pending = Pending::new();
    let mut found = false;
    let mut flow = None;
    while flow.is_none() {
        let mut cursor = i.frame.cx.view.session.cursor(name)?;
        let (columns, row) = Box::pin(cursor.fetch_row(FetchDirection::Forward(1))).await?;
        drop(cursor);
        let Some(row) = row else { break };
        found = true;
        i.assign(target, Typed::row(&columns, row)?).await?;
        flow = flow_after(repeated, control::statements_with(i, &repeated.body, &mut pending).await?);
    }
    i.set_found(found);
    Ok(flow.unwrap_or(Flow::Next))
}

/// Returns how execution continues if a run of the body has ended the loop.
#[inline]
fn flow_after(repeated: &Loop, flow: Flow) -> Option<Flow> {
    match flow {
        Flow::Next => None,
        Flow::Continue(label) if label == repeated.label => None,
        Flow::Exit(label) if label == repeated.label => Some(Flow::Next),
        outer => Some(outer),
    }
}

/// Returns the rows of a query. One that has been prefetched is visited even if the loop has changed it since.
/// PostgreSQL prefetches rows unless the routine can end the transaction.
fn rows(columns: Arc<RowType>, rows: RowSpool, tracker: Option<Arc<RowTracker>>, prefetches: bool) -> Items {
    let Some(tracker) = tracker else { return Box::new(rows.into_iter().map(move |row| Typed::row(&columns, row?))) };
    let mut remaining = rows.into_iter().enumerate().filter_map(move |(index, row)| match tracker.skips(index) {
        Ok(true) if row.is_ok() => None,
        Ok(_) => Some(row),
        Err(error) => Some(Err(error)),
    });
    let mut fetched = VecDeque::<Result<Vec<Datum>>>::new();
    let mut count = FIRST_PREFETCH_ROWS;
    Box::new(std::iter::from_fn(move || {
        if fetched.is_empty() {
            fetched.extend(remaining.by_ref().take(if prefetches { count } else { 1 }));
            count = PREFETCH_ROWS;
        }
        fetched.pop_front().map(|row| Typed::row(&columns, row?))
    }))
}

async fn integers(i: &mut Interpreter<'_>, range: &IntegerRange) -> Result<Integers> {
    let first = i.integer(&range.first, "lower bound of FOR loop cannot be null").await?;
    let last = i.integer(&range.last, "upper bound of FOR loop cannot be null").await?;
    let step = match &range.step {
        Some(step) => i.integer(step, "BY value of FOR loop cannot be null").await?,
        None => 1,
    };
    let Ok(step @ 1..) = usize::try_from(step) else {
        return Err(Error::invalid_value("BY value of FOR loop must be greater than zero"));
    };
    let values: Integers = if range.reverse {
        Box::new((last..=first).rev().step_by(step))
    } else {
        Box::new((first..=last).step_by(step))
    };
    Ok(values)
}

/// Returns the elements of an array, or its parts with `slice` dimensions.
fn elements(Typed { value, ty }: Typed, slice: usize, target_is_array: bool) -> Result<Items> {
    let mismatch = |message: String| Err(Error::new(ErrorKind::DatatypeMismatch, message));
    let ty = ty.base().clone();
    let (array, element) = match (value, ty.element()) {
        (Datum::Null, _) => return Err(null_error("FOREACH expression must not be null")),
        (Datum::Array(array), Some(element)) => (array, element),
        _ => return mismatch(format!("FOREACH expression must yield an array, not type {}", ty.name())),
    };
    let Some(outer) = array.dimensions().len().checked_sub(slice) else {
        let message = format!("slice dimension ({slice}) is out of the valid range 0..{}", array.dimensions().len());
        return Err(Error::new(ErrorKind::ArraySubscript, message));
    };
    match (slice, target_is_array) {
        (0, true) => return mismatch("FOREACH loop variable must not be of an array type".into()),
        (1.., false) => return mismatch("FOREACH ... SLICE loop variable must be of an array type".into()),
        _ => {}
    }
    let inner = array.dimensions()[outer..].to_vec();
    let size: usize = inner.iter().map(|dimension| dimension.length.unsigned_abs() as usize).product();
    Ok(Box::new((0..array.elements().len()).step_by(size.max(1)).map(move |start| {
        let part = &array.elements()[start..start + size];
        if slice == 0 {
            return Ok(Typed::new(part[0].clone(), element.clone()));
        }
        Ok(Typed::new(Array::new(array.element_type(), inner.clone(), part.to_vec())?, ty.clone()))
    })))
}
