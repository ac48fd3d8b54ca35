//! A running operator, with the steps that filter or extend its rows.
//!
//! Invariant: after its last row or an error, a cursor returns no more rows.

use super::buffer::Usage;
use super::expression::{compute, is_true};
use super::lock::RowLocks;
use super::machine::Machine;
use super::matcher::{Deferred, Matcher};
use super::modify;
use crate::algebra::{ColumnId, Expr, Modify};
use crate::stack;
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::Result;
use std::collections::VecDeque;

/// A producer of rows.
#[dyn_async]
pub(super) trait Operator<'a>: Send {
    /// Writes the next row to its registers, or returns false if there is none.
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool>;

    /// Like [`Operator::next`], without allocating a future. Returns `None` if that is not possible.
    fn try_next(&mut self, _m: &mut Machine<'a>) -> Option<bool> {
        None
    }
}

/// Work on the current row, which can reject it.
pub(super) enum Step<'a> {
    Filter(&'a Expr),
    Map(&'a [(ColumnId, Expr)]),
    /// Copies the first columns to the second ones.
    Copy(Vec<ColumnId>, &'a [ColumnId]),
    Match(Matcher<'a>),
    Lock(RowLocks<'a>),
    Modify(&'a Modify),
    Test(Box<RowTest<'a>>),
}

type RowTest<'a> = dyn FnMut(&Machine<'a>) -> Result<bool> + Send + 'a;

impl<'a> Step<'a> {
    /// Returns true if the row is kept.
    async fn apply(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        match self {
            Step::Filter(condition) => is_true(m, condition).await,
            Step::Map(columns) => compute(m, columns).await.map(|()| true),
            Step::Copy(sources, targets) => {
                sources.iter().zip(*targets).for_each(|(source, target)| m.set(*target, m.get(*source).clone()));
                Ok(true)
            }
            Step::Match(matcher) => matcher.keeps(m).await,
            Step::Lock(locks) => Box::pin(locks.acquire(m)).await,
            Step::Modify(operator) => Box::pin(modify::apply(m, operator)).await,
            Step::Test(test) => test(m),
        }
    }
}

#[derive(Default)]
pub(super) struct Cursor<'a> {
    operator: Option<Box<dyn Operator<'a> + 'a>>,
    steps: Vec<Step<'a>>,
    /// The number of leading keys of the hinted order by which the rows are sorted.
    pub sorted_keys: usize,
    /// The memory of the rows that the operator holds.
    usage: Option<Usage>,
}

impl<'a> Cursor<'a> {
    pub fn new(operator: impl Operator<'a> + 'a) -> Self {
        Cursor { operator: Some(Box::new(operator)), steps: Vec::new(), sorted_keys: 0, usage: None }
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
        self.steps.push(step);
        self
    }

    /// Returns a cursor over the rows for which `test` returns true.
    pub fn filter(self, test: impl FnMut(&Machine<'a>) -> Result<bool> + Send + 'a) -> Self {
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

    /// Moves to the next row. Returns false if there is none.
    pub async fn advance(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let found = self.find(m).await;
        if !matches!(found, Ok(true)) {
            *self = Cursor::default();
        }
        found
    }

    async fn find(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let Some(operator) = &mut self.operator else { return Ok(false) };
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
                if !step.apply(m).await? {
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
}
