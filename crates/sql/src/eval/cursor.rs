//! A running operator, with the steps that filter or extend its rows.
//!
//! A relation that runs once for each row of another is opened once, and [rebound](Cursor::rebind) for each later run.
//!
//! Invariant: after its last row or an error, a cursor returns no more rows until it is rebound, and holds neither rows
//! nor an open scan.

use super::backend::ScanRequest;
use super::buffer::Usage;
use super::expression::{compute, compute_now, is_true, is_true_now};
use super::machine::Machine;
use super::matcher::{Deferred, Matcher};
use super::modify;
use crate::algebra::{BoundPath, ColumnId, Expr, Modify};
use crate::stack;
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use std::collections::VecDeque;
use std::sync::Arc;

/// A producer of rows.
#[dyn_async]
pub(super) trait Operator<'a>: Send {
    /// Writes the next row to its registers, or returns false if there is none.
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool>;

    /// Like [`Operator::next`], without allocating a future. Returns `None` if that is not possible.
    fn try_next(&mut self, _m: &mut Machine<'a>) -> Option<bool> {
        None
    }

    /// Discards up to `count` rows without computing them, and returns their number. It is 0 if that is not possible.
    async fn skip(&mut self, _count: usize) -> Result<usize> {
        Ok(0)
    }

    /// Releases the rows and scans of the current run. Returns false if the operator cannot run again, and is dropped.
    fn end_run(&mut self) -> bool {
        false
    }

    /// Starts another run after [`Operator::end_run`], with the current values of the outer columns. Returns false if
    /// the relation must be opened again, as when this run would not have the order of the first.
    fn rebind(&mut self, _m: &mut Machine<'a>) -> Result<bool> {
        Ok(false)
    }

    /// Like [`Operator::rebind`], for the rows of a backend, which needs the request of the new run.
    fn rescan(&mut self, _request: &ScanRequest<'_>) -> bool {
        false
    }
}

/// Work on the current row, which can reject it.
pub(super) enum Step<'a> {
    Filter(&'a Expr),
    Map(&'a [(ColumnId, Expr)]),
    /// Copies the first columns to the second ones.
    Copy(Vec<ColumnId>, &'a [ColumnId]),
    Match(Matcher<'a>),
    Modify(&'a Modify),
    Test(Box<RowTest<'a>>),
}

type RowTest<'a> = dyn FnMut(&mut Machine<'a>) -> Result<bool> + Send + 'a;

impl<'a> Step<'a> {
    /// Returns true if the row is kept.
    async fn apply(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        match self {
            Step::Filter(condition) => is_true(m, condition).await,
            Step::Map(columns) => compute(m, columns).await.map(|()| true),
            Step::Copy(..) | Step::Test(_) => self.apply_now(m),
            Step::Match(matcher) => matcher.keeps(m).await,
            Step::Modify(operator) => Box::pin(modify::apply(m, operator)).await,
        }
    }

    /// Like [`Step::apply`], for a step that does not wait.
    fn apply_now(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        match self {
            Step::Filter(condition) => is_true_now(m, condition),
            Step::Map(columns) => compute_now(m, columns).map(|()| true),
            Step::Copy(sources, targets) => {
                sources.iter().zip(*targets).for_each(|(source, target)| m.set(*target, m.get(*source).clone()));
                Ok(true)
            }
            Step::Test(test) => test(m),
            Step::Match(_) | Step::Modify(_) => Err(Error::internal("a step may have to wait")),
        }
    }

    fn may_wait(&self) -> bool {
        match self {
            Step::Filter(condition) => condition.may_wait(),
            Step::Map(columns) => columns.iter().any(|(_, expr)| expr.may_wait()),
            Step::Copy(..) | Step::Test(_) => false,
            Step::Match(_) | Step::Modify(_) => true,
        }
    }

    /// Returns true if the step keeps nothing from one run of its cursor.
    fn is_stateless(&self) -> bool {
        matches!(self, Step::Filter(_) | Step::Map(_) | Step::Copy(..))
    }
}

#[derive(Default)]
pub(super) struct Cursor<'a> {
    operator: Option<Box<dyn Operator<'a> + 'a>>,
    steps: Vec<Step<'a>>,
    /// The number of leading keys of the hinted order by which the rows are sorted.
    pub sorted_keys: usize,
    /// True if the rows are only roughly in the order of the first requested key. `sorted_keys` is then 0. The sort
    /// reads as many rows as it returns, and the following ones that tie with them in that key.
    pub is_approximate: bool,
    /// The path of a scan, if the rows satisfy the conjuncts that it proves. They can lack the columns of those.
    pub exact_path: Option<Arc<BoundPath<'a>>>,
    /// The memory of the rows that the operator holds.
    usage: Option<Usage>,
    /// True if one of the steps may wait.
    may_wait: bool,
    /// True between the end of a run and the start of the next.
    has_ended: bool,
    /// The error that [`Cursor::try_advance`] has left for [`Cursor::advance`].
    error: Option<Box<Error>>,
}

impl<'a> Cursor<'a> {
    pub fn new(operator: impl Operator<'a> + 'a) -> Self {
        Cursor {
            operator: Some(Box::new(operator)),
            steps: Vec::new(),
            sorted_keys: 0,
            is_approximate: false,
            exact_path: None,
            usage: None,
            may_wait: false,
            has_ended: false,
            error: None,
        }
    }

    /// Wraps the cursor in an operator that returns the same rows in the same order.
    pub fn wrapped<O: Operator<'a> + 'a>(self, wrap: impl FnOnce(Self) -> O) -> Self {
        let Cursor { sorted_keys, is_approximate, .. } = self;
        let exact_path = self.exact_path.clone();
        Cursor::new(wrap(self)).sorted_by(sorted_keys).approximate(is_approximate).following(exact_path)
    }

    /// Creates a cursor that writes the given rows to `columns`.
    pub fn over(columns: Vec<ColumnId>, rows: Vec<Vec<Datum>>) -> Self {
        Cursor::new(Rows { columns, rows: rows.into_iter() })
    }

    /// Creates a cursor over the rows of each of the cursors in turn.
    pub fn chain(cursors: impl IntoIterator<Item = Cursor<'a>>) -> Self {
        Cursor::new(Chain(cursors.into_iter().collect()))
    }

    pub fn then(mut self, step: Step<'a>) -> Self {
        self.may_wait |= step.may_wait();
        self.steps.push(step);
        self
    }

    /// Returns a cursor over the rows that satisfy a condition. Use it for each one that is in the hints of the input.
    pub fn keep_if(self, condition: &'a Expr) -> Self {
        let Some(path) = self.exact_path.clone() else { return self.then(Step::Filter(condition)) };
        let tested = condition.conjuncts().into_iter().filter(|conjunct| !path.is_proved(conjunct));
        tested.map(Step::Filter).fold(self, Cursor::then)
    }

    /// Returns a cursor over the rows for which `test` returns true.
    pub fn filter(self, test: impl FnMut(&mut Machine<'a>) -> Result<bool> + Send + 'a) -> Self {
        self.then(Step::Test(Box::new(test)))
    }

    /// Keeps memory counted until the cursor ends.
    pub fn holding(mut self, usage: Usage) -> Self {
        self.usage = Some(usage);
        self
    }

    pub fn sorted_by(mut self, keys: usize) -> Self {
        self.sorted_keys = keys;
        self
    }

    pub fn approximate(mut self, is_approximate: bool) -> Self {
        self.is_approximate = is_approximate;
        self
    }

    pub fn following(mut self, exact_path: Option<Arc<BoundPath<'a>>>) -> Self {
        self.exact_path = exact_path;
        self
    }

    /// Discards up to `count` rows, as long as that is cheaper than moving to them. Returns their number.
    pub async fn skip(&mut self, m: &mut Machine<'a>, count: usize) -> Result<usize> {
        let only_copies = |step: &Step<'_>| matches!(step, Step::Map(columns) if columns.iter().all(|(_, expr)| expr.as_column().is_some()));
        let may_skip = !self.has_ended && self.error.is_none() && self.steps.iter().all(only_copies);
        let Some(operator) = self.operator.as_mut().filter(|_| may_skip) else { return Ok(0) };
        let mut remaining = count;
        while remaining > 0
            && let skipped @ 1.. = operator.skip(remaining).await?
        {
            remaining -= skipped;
            m.count_steps(skipped - 1);
            m.step().await?;
        }
        Ok(count - remaining)
    }

    /// Moves to the next row. Returns false if there is none.
    pub async fn advance(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let found = self.find(m).await;
        match found {
            Ok(true) => {}
            Ok(false) => _ = self.end_run(),
            Err(_) => *self = Cursor::default(),
        }
        found
    }

    /// Like [`Cursor::advance`], without a future. If it returns `None`, the caller must call that function instead.
    pub fn try_advance(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        let Some(operator) = self.operator.as_mut().filter(|_| !self.has_ended) else { return Some(false) };
        'rows: while !self.may_wait && self.error.is_none() && !m.must_yield() {
            let found = stack::grow(|| operator.try_next(m))?;
            m.count_step();
            if !found {
                self.end_run();
                return Some(false);
            }
            for step in &mut self.steps {
                match step.apply_now(m) {
                    Ok(true) => continue,
                    Ok(false) => {}
                    Err(error) => self.error = Some(Box::new(error)),
                }
                continue 'rows;
            }
            return Some(true);
        }
        None
    }

    /// Ends the current run, whose remaining rows are not needed. Returns true if the cursor may be rebound.
    pub fn end_run(&mut self) -> bool {
        let Some(operator) = &mut self.operator else { return false };
        if self.has_ended || (self.steps.iter().all(Step::is_stateless) && stack::grow(|| operator.end_run())) {
            self.has_ended = true;
            self.error = None;
            return true;
        }
        *self = Cursor::default();
        false
    }

    /// Starts another run, with the current values of the outer columns. If this returns false, the caller must replace
    /// the cursor.
    pub fn rebind(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        self.end_run();
        let Some(operator) = &mut self.operator else { return Ok(false) };
        let is_rebound = stack::grow(|| operator.rebind(m))?;
        self.has_ended = !is_rebound;
        Ok(is_rebound)
    }

    /// Like [`Cursor::rebind`], for a cursor that may be over the rows of a backend.
    pub fn rescan(&mut self, request: &ScanRequest<'_>) -> bool {
        let is_rebound = self.end_run() && self.operator.as_mut().is_some_and(|operator| operator.rescan(request));
        self.has_ended = !is_rebound;
        is_rebound
    }

    async fn find(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if let Some(error) = self.error.take() {
            return Err(*error);
        }
        let Some(operator) = self.operator.as_mut().filter(|_| !self.has_ended) else { return Ok(false) };
        'rows: loop {
            m.step().await?;
            let found = match operator.try_next(m) {
                Some(found) => found,
                None => stack::Growing(operator.next(m)).await?,
            };
            if !found {
                let Some(deferred) = take_deferred(&mut self.steps) else { return Ok(false) };
                let rows = Box::pin(deferred.finish(m)).await?;
                *operator = Box::new(Chain(VecDeque::from([rows])));
                continue;
            }
            for step in &mut self.steps {
                let is_kept = if self.may_wait { step.apply(m).await? } else { step.apply_now(m)? };
                if !is_kept {
                    continue 'rows;
                }
            }
            return Ok(true);
        }
    }
}

/// Returns the rows of the first step that has deferred some, and removes the steps that those rows have passed.
fn take_deferred(steps: &mut Vec<Step<'_>>) -> Option<Box<Deferred>> {
    let (index, deferred) = steps.iter_mut().enumerate().find_map(|(index, step)| match step {
        Step::Match(matcher) => Some((index, matcher.deferred.take()?)),
        _ => None,
    })?;
    steps.drain(..=index);
    Some(deferred)
}

impl Drop for Cursor<'_> {
    fn drop(&mut self) {
        if self.operator.is_some() {
            stack::grow(|| self.operator = None);
        }
    }
}

struct Rows {
    columns: Vec<ColumnId>,
    rows: std::vec::IntoIter<Vec<Datum>>,
}

#[dyn_async]
impl<'a> Operator<'a> for Rows {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        Ok(self.try_next(m).unwrap_or(false))
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        Some(self.rows.next().map(|row| m.set_row(&self.columns, &row)).is_some())
    }
}

struct Chain<'a>(VecDeque<Cursor<'a>>);

#[dyn_async]
impl<'a> Operator<'a> for Chain<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        while let Some(cursor) = self.0.front_mut() {
            if cursor.advance(m).await? {
                return Ok(true);
            }
            self.0.pop_front();
        }
        Ok(false)
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        while let Some(cursor) = self.0.front_mut() {
            if cursor.try_advance(m)? {
                return Some(true);
            }
            self.0.pop_front();
        }
        Some(false)
    }
}
