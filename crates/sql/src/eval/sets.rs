//! Set operations and recursive unions. Rows are compared as in GROUP BY, so NULL equals NULL.

use super::cursor::{Cursor, Operator, Step};
use super::key_set::KeySet;
use super::machine::Machine;
use super::matcher::{Matcher, Rule};
use super::operators::{self, Hints};
use super::spool::{RowBuffer, Spool};
use crate::algebra::{ColumnId, Recursion, Relation, SetOperation, SetOperator};
use atoll_macros::dyn_async;
use atoll_model::Result;

/// Returns a cursor that copies the rows of `input` to `columns`.
fn renamed<'a>(input: &'a Relation, columns: &'a [ColumnId]) -> Cursor<'a> {
    operators::lazy(input, Hints::default()).then(Step::Copy(input.columns(), columns))
}

pub(super) async fn operation<'a>(m: &mut Machine<'a>, operation: &'a SetOperation) -> Result<Cursor<'a>> {
    let columns = operation.columns.as_slice();
    let left = renamed(&operation.left, columns);
    let mut right = renamed(&operation.right, columns);
    let distinct = (!operation.all).then(|| Step::Match(Matcher::new(Rule::Distinct, columns, None, m.usage())));
    let deduplicated = |rows: Cursor<'a>| distinct.into_iter().fold(rows, Cursor::then);
    let rule = match operation.operator {
        SetOperator::Union => return Ok(deduplicated(Cursor::chain([left, right]))),
        SetOperator::Intersect => Rule::Intersect,
        SetOperator::Except => Rule::Except,
    };
    let mut matcher = Matcher::new(rule, columns, None, m.usage());
    while right.advance(m).await? {
        matcher.add(m).await?;
    }
    Ok(deduplicated(left).then(Step::Match(matcher)))
}

pub(super) fn recursion<'a>(m: &Machine<'a>, recursion: &'a Recursion) -> Cursor<'a> {
    let iteration = renamed(&recursion.initial, &recursion.columns);
    let produced = RowBuffer::new(m.usage());
    Cursor::new(Iterations { recursion, iteration, is_initial: true, produced, seen: KeySet::new(m.usage()) })
}

struct Iterations<'a> {
    recursion: &'a Recursion,
    iteration: Cursor<'a>,
    /// True until the step runs.
    is_initial: bool,
    /// The rows of the current iteration so far.
    produced: RowBuffer,
    seen: KeySet,
}

#[dyn_async]
impl<'a> Operator<'a> for Iterations<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let recursion = self.recursion;
        let columns = self.recursion.columns.as_slice();
        loop {
            while self.iteration.advance(m).await? {
                if recursion.distinct {
                    let key = m.key(columns)?;
                    if self.seen.contains(&key).await? {
                        continue;
                    }
                    self.seen.insert(m, &key).await?;
                }
                let row = m.row(columns);
                self.produced.push(m, row).await?;
                return Ok(true);
            }
            if self.produced.is_empty() {
                return Ok(false);
            }
            let rows = std::mem::replace(&mut self.produced, RowBuffer::new(m.usage()));
            m.common_tables.insert(recursion.id, Spool::of_rows(rows));
            if std::mem::take(&mut self.is_initial) || !self.iteration.rebind(m)? {
                self.iteration = renamed(&recursion.step, columns);
            }
        }
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        if self.recursion.distinct || !self.produced.has_room() || !self.iteration.try_advance(m)? {
            return None;
        }
        self.produced.push_now(m, m.row(&self.recursion.columns));
        Some(true)
    }
}
