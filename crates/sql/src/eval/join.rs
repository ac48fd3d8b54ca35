//! Joins, as nested loops. The right rows are looked up by the equalities in the condition, if it has any.
//!
//! Invariant: the lookup only narrows the candidates. The whole condition is evaluated for each of them.

use super::buffer;
use super::cursor::Cursor;
use super::machine::Machine;
use super::operators;
use super::scalar::{evaluate, is_true};
use crate::algebra::{ColumnId, Expr, ExprKind, Join, JoinKind};
use crate::catalog::TypeId;
use crate::types::Datum;
use atoll_model::Result;
use std::cell::{Cell, OnceCell};
use std::collections::HashMap;
use std::rc::Rc;

pub(super) fn open<'a>(m: &mut Machine<'a>, join: &'a Join) -> Result<Cursor<'a>> {
    let mut left = operators::open(m, &join.left)?;
    let right = Rc::new(RightSide::new(join));
    let unmatched = matches!(join.kind, JoinKind::Right | JoinKind::Full).then(|| Rc::clone(&right).unmatched());
    let keeps_left = matches!(join.kind, JoinKind::Left | JoinKind::Full);
    let (mut matches, mut needs_padding) = (Cursor::default(), false);
    let pairs = Cursor::new(move |m| {
        loop {
            if matches.advance(m)? {
                needs_padding = false;
                return Ok(true);
            }
            if std::mem::take(&mut needs_padding) {
                m.set_row(&right.columns, &[]);
                return Ok(true);
            }
            if !left.advance(m)? {
                return Ok(false);
            }
            needs_padding = keeps_left;
            matches = if join.lateral {
                operators::open(m, &join.right)?.filter(|m| is_true(m, &join.condition))
            } else {
                Rc::clone(&right).matches(m)?
            };
        }
    });
    Ok(match unmatched {
        Some(unmatched) => pairs.chain(unmatched),
        None => pairs,
    })
}

/// The right input of a join. Its rows are read when they are first needed.
struct RightSide<'a> {
    join: &'a Join,
    columns: Vec<ColumnId>,
    /// The operands of the equalities that compare the left input with the right one.
    left_keys: Vec<&'a Expr>,
    right_keys: Vec<&'a Expr>,
    table: OnceCell<Table>,
}

struct Table {
    /// Each row, and whether it has had a match.
    rows: Vec<(Vec<Datum>, Cell<bool>)>,
    by_key: HashMap<Vec<u8>, Vec<usize>>,
}

impl<'a> RightSide<'a> {
    fn new(join: &'a Join) -> Self {
        let (left, columns) = (join.left.columns(), join.right.columns());
        let is_key = |expr: &Expr, own: &[ColumnId], other: &[ColumnId]| {
            expr.reads(|column| own.contains(&column))
                && !expr.reads(|column| other.contains(&column))
                && !expr.is_volatile()
        };
        let conjuncts = match &join.condition.kind {
            ExprKind::And(operands) => operands.as_slice(),
            _ => std::slice::from_ref(&join.condition),
        };
        let pairs = conjuncts.iter().filter_map(equality).flat_map(|(a, b)| [(a, b), (b, a)]);
        let (left_keys, right_keys) =
            pairs.filter(|(a, b)| is_key(a, &left, &columns) && is_key(b, &columns, &left)).unzip();
        RightSide { join, columns, left_keys, right_keys, table: OnceCell::new() }
    }

    fn table(&self, m: &mut Machine<'a>) -> Result<&Table> {
        if let Some(table) = self.table.get() {
            return Ok(table);
        }
        let (input, mut by_key, mut count) = (operators::open(m, &self.join.right)?, HashMap::new(), 0);
        let rows = buffer::collect(m, input, self.columns.len(), |m| {
            if let Some(key) = key(m, &self.right_keys)? {
                by_key.entry(key).or_insert_with(Vec::new).push(count);
            }
            count += 1;
            Ok((m.row(&self.columns), Cell::new(false)))
        })?;
        Ok(self.table.get_or_init(|| Table { rows, by_key }))
    }

    /// Returns the rows that match the current left row.
    fn matches(self: Rc<Self>, m: &mut Machine<'a>) -> Result<Cursor<'a>> {
        self.table(m)?;
        let Some(key) = key(m, &self.left_keys)? else { return Ok(Cursor::default()) };
        let mut next = 0;
        Ok(Cursor::new(move |m| {
            let table = self.table(m)?;
            for index in &table.by_key.get(&key).map_or(&[][..], Vec::as_slice)[next..] {
                next += 1;
                let (row, matched) = &table.rows[*index];
                m.step()?;
                m.set_row(&self.columns, row);
                if is_true(m, &self.join.condition)? {
                    matched.set(true);
                    return Ok(true);
                }
            }
            Ok(false)
        }))
    }

    /// Returns the rows that have had no match, with NULL in the left columns.
    fn unmatched(self: Rc<Self>) -> Cursor<'a> {
        Cursor::lazy(move |m| {
            let rows = self.table(m)?.rows.iter().filter(|(_, matched)| !matched.get()).map(|(row, _)| row.clone());
            Ok(Cursor::over([self.columns.clone(), self.join.left.columns()].concat(), rows.collect()))
        })
    }
}

/// Returns the operands of an equality whose operands have the same keys if they are equal.
fn equality(condition: &Expr) -> Option<(&Expr, &Expr)> {
    let ExprKind::Call(call) = &condition.kind else { return None };
    let [left, right] = call.arguments.as_slice() else { return None };
    let is_integer = |expr: &Expr| matches!(expr.ty.id, TypeId::INT2 | TypeId::INT4 | TypeId::INT8);
    // Row values with different field types have different keys, but comparing them is an error.
    let is_record = matches!(left.ty.id, TypeId::RECORD | TypeId::RECORD_ARRAY);
    let same_keys = (left.ty.id == right.ty.id && !is_record) || (is_integer(left) && is_integer(right));
    (call.function.implementation == "=" && same_keys).then_some((left, right))
}

/// Returns the key of the current row, or `None` if a part is NULL.
fn key<'a>(m: &mut Machine<'a>, parts: &[&'a Expr]) -> Result<Option<Vec<u8>>> {
    let values = parts.iter().map(|part| evaluate(m, part)).collect::<Result<Vec<_>>>()?;
    if values.iter().any(Datum::is_null) { Ok(None) } else { buffer::key(&values).map(Some) }
}
