//! OFFSET and LIMIT.

use super::cursor::{Cursor, Operator};
use super::expression::evaluate;
use super::machine::Machine;
use super::operators::{self, Hints};
use crate::algebra::{ColumnId, Expr, Limit, Relation};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};

pub(super) async fn open<'a>(m: &mut Machine<'a>, input: &'a Relation, limit: &'a Limit) -> Result<Cursor<'a>> {
    let skipped = count(m, limit.offset.as_ref(), ErrorKind::InvalidOffset, "OFFSET").await?.unwrap_or(0);
    let remaining = count(m, limit.count.as_ref(), ErrorKind::InvalidLimit, "LIMIT").await?;
    let expected_rows = remaining.map(|remaining| remaining.saturating_add(skipped));
    if remaining == Some(0) {
        return Ok(Cursor::default());
    }
    let hints = Hints { expected_rows, is_exact: limit.ties.is_empty(), ..Hints::default() };
    let input = operators::open(m, input, hints).await?;
    let remaining = remaining.unwrap_or(usize::MAX);
    let is_fixed = limit.offset.iter().chain(&limit.count).all(Expr::is_constant);
    let counts = is_fixed.then_some((skipped, remaining));
    Ok(Cursor::new(Limited { input, skipped, remaining, counts, ties: &limit.ties, last_key: None }))
}

async fn count<'a>(
    m: &mut Machine<'a>,
    expr: Option<&'a Expr>,
    kind: ErrorKind,
    clause: &str,
) -> Result<Option<usize>> {
    let Some(expr) = expr else { return Ok(None) };
    match evaluate(m, expr).await?.get::<Option<i64>>()? {
        Some(..0) => Err(Error::new(kind, format!("{clause} must not be negative"))),
        count => Ok(count.map(|count| usize::try_from(count).unwrap_or(usize::MAX))),
    }
}

struct Limited<'a> {
    input: Cursor<'a>,
    skipped: usize,
    remaining: usize,
    /// The first values of `skipped` and `remaining`, if all runs have the same.
    counts: Option<(usize, usize)>,
    ties: &'a [ColumnId],
    /// For WITH TIES, the key of the last row within the limit.
    last_key: Option<Vec<u8>>,
}

#[dyn_async]
impl<'a> Operator<'a> for Limited<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if self.remaining == 0 {
            let found = self.last_key.is_some() && self.input.advance(m).await?;
            return Ok(found && self.last_key == Some(m.key(self.ties)?));
        }
        if self.skipped > 0 {
            self.skipped -= self.input.skip(m, self.skipped).await?;
        }
        while self.skipped > 0 && self.input.advance(m).await? {
            self.skipped -= 1;
        }
        let found = self.input.advance(m).await?;
        self.remaining -= 1;
        if found && self.remaining == 0 && !self.ties.is_empty() {
            self.last_key = Some(m.key(self.ties)?);
        }
        Ok(found)
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        if self.remaining == 0 {
            return self.last_key.is_none().then_some(false);
        }
        if self.skipped > 0 || !self.ties.is_empty() {
            return None;
        }
        let found = self.input.try_advance(m)?;
        self.remaining -= 1;
        Some(found)
    }

    fn end_run(&mut self) -> bool {
        let Some(counts) = self.counts else { return false };
        (self.skipped, self.remaining) = counts;
        self.last_key = None;
        self.input.end_run()
    }

    fn rebind(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        self.input.rebind(m)
    }
}
