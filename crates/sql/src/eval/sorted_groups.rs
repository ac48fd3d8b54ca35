//! GROUP BY on an input that arrives sorted by some of its keys. Each run of rows that agree in those is aggregated by
//! itself, so that a LIMIT above stops the input early.
//!
//! Invariant: all rows of a group are in one run.

use super::aggregate;
use super::cursor::{Cursor, Operator};
use super::machine::Machine;
use super::operators::{self, Hints};
use crate::algebra::{Aggregate, ColumnId, Expr, Relation};
use atoll_macros::dyn_async;
use atoll_model::Result;
use std::borrow::Cow;

/// Opens an aggregate whose input is planned to have the order that `hints` asks for.
pub(super) async fn open<'a>(
    m: &mut Machine<'a>,
    input: &'a Relation,
    operator: &'a Aggregate,
    mut hints: Hints<'a>,
) -> Result<Cursor<'a>> {
    let definition = |column: ColumnId| hints.sort_exprs.iter().find(|(own, _)| *own == column).map(|(_, expr)| *expr);
    let grouped_column = |column: ColumnId| {
        let Some(expr) = definition(column) else { return operator.grouped_column(column) };
        let mut expr: Cow<'_, Expr> = Cow::Borrowed(expr);
        while let Some(inlined) = expr.inline_collated_column(definition) {
            expr = Cow::Owned(inlined);
        }
        operator.sorted_column(&expr)
    };
    let mut columns: Vec<ColumnId> = hints.order.iter().map_while(|(column, _)| grouped_column(*column)).collect();
    hints.order.truncate(columns.len());
    let rows = operators::open(m, input, hints.approximate().below_map(&operator.keys)).await?;
    let sorted_keys = rows.sorted_keys.min(columns.len());
    if sorted_keys == 0 {
        return Ok(aggregate::open(rows, operator));
    }
    columns.truncate(sorted_keys);
    let runs = Runs { input: rows, columns, key: Vec::new(), next_key: Vec::new(), is_ahead: false };
    Ok(Cursor::new(Groups(aggregate::open(Cursor::new(runs), operator))).sorted_by(sorted_keys))
}

/// The groups of each run in turn.
struct Groups<'a>(Cursor<'a>);

#[dyn_async]
impl<'a> Operator<'a> for Groups<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        while !self.0.advance(m).await? {
            if !self.0.rebind(m)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// The rows of one run. Rebinding it starts the next, if there is one.
struct Runs<'a> {
    input: Cursor<'a>,
    columns: Vec<ColumnId>,
    /// The key of the current run. It is empty before the first row.
    key: Vec<u8>,
    next_key: Vec<u8>,
    /// True if the current row of the input is the first of the next run. No operator above writes its registers.
    is_ahead: bool,
}

#[dyn_async]
impl<'a> Operator<'a> for Runs<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if std::mem::take(&mut self.is_ahead) {
            return Ok(true);
        }
        if !self.input.advance(m).await? {
            return Ok(false);
        }
        self.next_key.clear();
        for column in &self.columns {
            m.get(*column).append_key(&mut self.next_key)?;
        }
        self.is_ahead = !self.key.is_empty() && self.key != self.next_key;
        std::mem::swap(&mut self.key, &mut self.next_key);
        Ok(!self.is_ahead)
    }

    fn end_run(&mut self) -> bool {
        true
    }

    fn rebind(&mut self, _m: &mut Machine<'a>) -> Result<bool> {
        Ok(self.is_ahead)
    }
}
