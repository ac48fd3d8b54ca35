//! Opens a cursor for a relation, and implements the operators that need no module of their own.

use super::buffer::{self, SharedSpool};
use super::cursor::Cursor;
use super::machine::Machine;
use super::scalar::{evaluate, is_true};
use super::{aggregate, join, modify, sets, source, window};
use crate::algebra::{ColumnId, CommonTable, CommonTableId, Expr, Limit, Relation, RowLock, SortKey};
use crate::stack;
use atoll_model::{Error, ErrorKind, Result};
use std::collections::HashSet;

pub(super) fn open<'a>(m: &mut Machine<'a>, relation: &'a Relation) -> Result<Cursor<'a>> {
    stack::grow(|| {
        Ok(match relation {
            Relation::Unit => Cursor::over(Vec::new(), vec![Vec::new()]),
            Relation::Scan(scan) => source::scan(m, scan)?,
            Relation::Values { columns, rows } => source::values(columns, rows),
            Relation::Functions { calls, ordinality } => Cursor::lazy(|m| source::functions(m, calls, *ordinality)),
            Relation::Filter(input, condition) => open(m, input)?.filter(|m| is_true(m, condition)),
            Relation::Map(input, columns) => open(m, input)?.filter(|m| compute(m, columns).map(|()| true)),
            Relation::Project(input, _) => open(m, input)?,
            Relation::Join(operator) => join::open(m, operator)?,
            Relation::Aggregate(input, operator) => Cursor::lazy(|m| aggregate::open(m, input, operator)),
            Relation::Window(input, operator) => Cursor::lazy(|m| window::open(m, input, operator)),
            Relation::Distinct(input, columns) => distinct(open(m, input)?, columns),
            Relation::Sort(input, keys) => Cursor::lazy(|m| sort(m, input, keys)),
            Relation::Limit(input, operator) => limit(m, input, operator)?,
            Relation::Lock(input, locks) => open(m, input)?.filter(|m| lock(m, locks)),
            Relation::SetOperation(operator) => sets::operation(operator),
            Relation::With(input, tables) => with(m, input, tables)?,
            Relation::CommonTableScan { id, columns, .. } => common_table(m, *id)?.read(columns.clone()),
            Relation::Recursion(operator) => sets::recursion(operator),
            Relation::Modify(input, operator) => open(m, input)?.filter(|m| modify::apply(m, operator)),
        })
    })
}

/// Evaluates each expression into its column.
pub(super) fn compute<'a>(m: &mut Machine<'a>, columns: &'a [(ColumnId, Expr)]) -> Result<()> {
    for (column, expr) in columns {
        let value = evaluate(m, expr)?;
        m.set(*column, value);
    }
    Ok(())
}

/// Keeps the first row for each combination of values in `columns`.
pub(super) fn distinct<'a>(input: Cursor<'a>, columns: &'a [ColumnId]) -> Cursor<'a> {
    let mut seen = HashSet::new();
    input.filter(move |m| {
        buffer::check_size(seen.len(), columns.len())?;
        Ok(seen.insert(m.key(columns)?))
    })
}

/// Sorts the input. Rows with equal keys keep their order.
fn sort<'a>(m: &mut Machine<'a>, input: &'a Relation, keys: &'a [SortKey]) -> Result<Cursor<'a>> {
    let (columns, input) = (input.columns(), open(m, input)?);
    let mut rows = buffer::collect(m, input, columns.len(), |m| {
        let mut key = Vec::new();
        keys.iter()
            .try_for_each(|SortKey { expr, order }| buffer::append_sort_key(&evaluate(m, expr)?, *order, &mut key))?;
        Ok((key, m.row(&columns)))
    })?;
    rows.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(Cursor::over(columns, rows.into_iter().map(|(_, row)| row).collect()))
}

fn limit<'a>(m: &mut Machine<'a>, input: &'a Relation, limit: &'a Limit) -> Result<Cursor<'a>> {
    let mut count = |expr: &'a Option<Expr>, kind, clause| -> Result<Option<i64>> {
        let Some(expr) = expr else { return Ok(None) };
        match evaluate(m, expr)?.get::<Option<i64>>()? {
            Some(..0) => Err(Error::new(kind, format!("{clause} must not be negative"))),
            count => Ok(count),
        }
    };
    let mut skipped = count(&limit.offset, ErrorKind::InvalidOffset, "OFFSET")?.unwrap_or(0);
    let mut remaining = count(&limit.count, ErrorKind::InvalidLimit, "LIMIT")?.unwrap_or(i64::MAX);
    let (mut input, mut last_key) = (open(m, input)?, None);
    Ok(Cursor::new(move |m| {
        if remaining == 0 {
            return Ok(last_key.is_some() && input.advance(m)? && last_key == Some(m.key(&limit.ties)?));
        }
        while skipped > 0 && input.advance(m)? {
            skipped -= 1;
        }
        let found = input.advance(m)?;
        remaining -= 1;
        if found && remaining == 0 && !limit.ties.is_empty() {
            last_key = Some(m.key(&limit.ties)?);
        }
        Ok(found)
    }))
}

/// Locks the table rows behind the current row. Returns false if the row is skipped.
fn lock(m: &Machine<'_>, locks: &[RowLock]) -> Result<bool> {
    for RowLock { table, row_id, strength, wait } in locks {
        let id = m.get(*row_id).get()?;
        if m.changed.contains(&(table.oid, id)) || !m.storage.lock(table, id, *strength, *wait)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn common_table<'a>(m: &Machine<'a>, id: CommonTableId) -> Result<SharedSpool<'a>> {
    m.common_tables.get(&id).cloned().ok_or_else(|| Error::internal("a common table is read outside its WITH"))
}

fn with<'a>(m: &mut Machine<'a>, input: &'a Relation, tables: &'a [CommonTable]) -> Result<Cursor<'a>> {
    for table in tables {
        if table.correlated || !m.common_tables.contains_key(&table.id) {
            let source = Cursor::lazy(|m| open(m, &table.relation));
            m.common_tables.insert(table.id, SharedSpool::new(source, table.relation.columns()));
        }
    }
    // Changes whose rows were not all read complete after the main statement, in PostgreSQL's order.
    tables.iter().rev().filter(|table| table.modifies).try_fold(open(m, input)?, |cursor, table| {
        Ok(cursor.chain(common_table(m, table.id)?.read(Vec::new()).filter(|_| Ok(false))))
    })
}
