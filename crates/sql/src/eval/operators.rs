//! Opens a cursor for a relation.
//!
//! Invariant: a relation is opened only when its first row is needed, so opening may already read its input.

use super::cursor::{Cursor, Operator, Step};
use super::machine::Machine;
use super::matcher::{Matcher, Rule};
use super::spool::{self, Spool};
use super::{
    aggregate, identities, join, limit, lock, measure, modify, plain_aggregate, read_ahead, scan, sets, sort,
    sorted_groups, sorted_join, source, upsert, window,
};
use crate::algebra::{ColumnId, CommonTable, Expr, Order, Relation};
use crate::stack::Growing;
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::Result;

/// What the operators above a relation will do with its rows. A relation may ignore all of it.
#[derive(Default)]
pub(super) struct Hints<'a> {
    /// The conditions by which the rows will be filtered.
    pub conditions: Vec<&'a Expr>,
    /// The values that a join looks up in these columns. Unlike conditions, they pass through views and grouping.
    pub keys: Vec<(ColumnId, Vec<Datum>)>,
    /// The columns by which the rows will be sorted.
    pub order: Vec<(ColumnId, Order)>,
    /// The expressions that compute some of those columns, and the columns that these read.
    pub sort_exprs: Vec<(ColumnId, &'a Expr)>,
    /// The relation whose rows will be sorted.
    pub sorted_input: Option<&'a Relation>,
    /// The number of rows that will probably be read.
    pub expected_rows: Option<usize>,
    /// True if no more than `expected_rows` will be read.
    pub is_exact: bool,
    /// True if the sort accepts an [approximate](Cursor::is_approximate) order, because a LIMIT bounds its rows.
    pub may_approximate: bool,
}

impl<'a> Hints<'a> {
    /// Returns the hints for the input of an operator that keeps the order of its rows, but not their number.
    pub fn approximate(self) -> Self {
        Hints { conditions: Vec::new(), is_exact: false, ..self }
    }

    pub fn below_map(mut self, columns: &'a [(ColumnId, Expr)]) -> Self {
        for (column, expr) in columns.iter().rev() {
            let keys = self.order.iter_mut().map(|(key, _)| key).chain(self.keys.iter_mut().map(|(key, _)| key));
            keys.filter(|key| *key == column).for_each(|key| *key = expr.as_column().unwrap_or(*key));
            let is_sorted = self.order.iter().any(|(key, _)| key == column)
                || self.sort_exprs.iter().any(|(_, above)| above.reads(|read| read == *column));
            self.sort_exprs.extend(is_sorted.then_some((*column, expr)));
        }
        Hints { conditions: Vec::new(), ..self }
    }
}

pub(super) fn open<'a, 'm>(
    m: &'m mut Machine<'a>,
    relation: &'a Relation,
    hints: Hints<'a>,
) -> Growing<'m, Result<Cursor<'a>>> {
    match m.backend.executor().and_then(|executor| executor.meter(relation)) {
        Some(meter) => measure::open(m, relation, hints, meter),
        None => open_unmeasured(m, relation, hints),
    }
}

pub(super) fn open_unmeasured<'a, 'm>(
    m: &'m mut Machine<'a>,
    relation: &'a Relation,
    mut hints: Hints<'a>,
) -> Growing<'m, Result<Cursor<'a>>> {
    if let Some((columns, rows)) = m.backend.executor().and_then(|executor| executor.compute(relation)) {
        return opened(Ok(scan::read(columns, None, rows)));
    }
    // A future for all operators would be as large as the largest one, and every level of every plan allocates one.
    match relation {
        Relation::Unit => opened(Ok(Cursor::over(Vec::new(), vec![Vec::new()]))),
        Relation::Scan(operator) => opening(scan::open(m, operator, hints)),
        Relation::Values { columns, rows } => opened(Ok(source::values(columns, rows))),
        Relation::Functions { calls, ordinality } => opening(source::functions(m, calls, *ordinality)),
        Relation::Filter(input, condition) => opening(async move {
            hints.conditions.push(condition);
            let expected_rows = hints.expected_rows;
            let rows = open(m, input, Hints { is_exact: false, ..hints }).await?;
            Ok(read_ahead::filter(m, rows, input, condition, expected_rows))
        }),
        Relation::Map(input, columns) => opening(async move {
            let expected_rows = hints.expected_rows;
            let rows = open(m, input, hints.below_map(columns)).await?;
            let rows = read_ahead::for_columns(m, rows, input, columns, expected_rows);
            let values = columns.iter().map(|(_, value)| value);
            Ok(identities::reserving_next_values(m, rows, input, values).then(Step::Map(columns)))
        }),
        Relation::Project(input, _) => opening(async move { open(m, input, hints.below_map(&[])).await }),
        Relation::Join(operator) if let Some(key) = operator.merge => {
            opening(sorted_join::open(m, operator, key, hints))
        }
        Relation::Join(operator) => opening(join::open(m, operator, hints)),
        Relation::Aggregate(input, operator) if input.estimate().sorted_keys > 0 => {
            opening(sorted_groups::open(m, input, operator, hints))
        }
        Relation::Aggregate(input, operator) => opening(async move {
            let keys = if operator.sets.len() == 1 { hints.keys } else { Vec::new() };
            let input = open(m, input, Hints { keys, ..Hints::default() }.below_map(&operator.keys)).await?;
            if plain_aggregate::applies(operator) {
                return Ok(plain_aggregate::open(input, operator));
            }
            Ok(aggregate::open(input, operator))
        }),
        Relation::Window(input, operator) => opening(window::open(m, input, operator)),
        Relation::Distinct(input, columns) => opening(async move {
            let rows = open(m, input, Hints { keys: Vec::new(), ..hints.approximate() }).await?;
            Ok(rows.then(Step::Match(Matcher::new(Rule::Distinct, columns, Some(&**input), m.usage()))))
        }),
        Relation::Sort(input, keys) => opening(sort::open(m, input, keys, hints)),
        Relation::Limit(input, operator) => opening(limit::open(m, input, operator)),
        Relation::Lock(input, locks) => opening(lock::open(m, input, locks, hints.expected_rows)),
        Relation::SetOperation(operator) => opening(sets::operation(m, operator)),
        Relation::With(input, tables) => opened(with(m, input, tables)),
        Relation::CommonTableScan { id, columns, .. } => opened(spool::read_common_table(m, *id, columns)),
        Relation::Recursion(operator) => opened(Ok(sets::recursion(m, operator))),
        Relation::Modify(input, operator) => opening(async move {
            let rows = open(m, input, Hints::default()).await?;
            let rows = modify::locking(m, rows, input, operator).await?;
            let rows = upsert::announcing(m, rows, input, operator);
            Ok(identities::reserving(m, rows, input, operator).then(Step::Modify(operator)))
        }),
    }
}

fn opening<'a, 'm>(future: impl Future<Output = Result<Cursor<'a>>> + Send + 'm) -> Growing<'m, Result<Cursor<'a>>> {
    Growing(Box::pin(future))
}

fn opened<'a: 'm, 'm>(result: Result<Cursor<'a>>) -> Growing<'m, Result<Cursor<'a>>> {
    opening(std::future::ready(result))
}

/// Returns a cursor that opens the relation when its first row is requested.
pub(super) fn lazy<'a>(relation: &'a Relation, hints: Hints<'a>) -> Cursor<'a> {
    Cursor::new(Lazy { unopened: Some((relation, hints)), cursor: Cursor::default() })
}

struct Lazy<'a> {
    unopened: Option<(&'a Relation, Hints<'a>)>,
    cursor: Cursor<'a>,
}

#[dyn_async]
impl<'a> Operator<'a> for Lazy<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if let Some((relation, hints)) = self.unopened.take() {
            self.cursor = open(m, relation, hints).await?;
        }
        self.cursor.advance(m).await
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        if self.unopened.is_some() { None } else { self.cursor.try_advance(m) }
    }

    fn end_run(&mut self) -> bool {
        self.cursor.end_run()
    }

    fn rebind(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        self.cursor.rebind(m)
    }
}

fn with<'a>(m: &mut Machine<'a>, input: &'a Relation, tables: &'a [CommonTable]) -> Result<Cursor<'a>> {
    for table in tables {
        if table.correlated || !m.common_tables.contains_key(&table.id) {
            m.common_tables.insert(table.id, Spool::new(&table.relation, m.usage()));
        }
    }
    // Changes whose rows were not all read complete after the main statement, in PostgreSQL's order.
    let mut cursors = vec![lazy(input, Hints::default())];
    for table in tables.iter().rev().filter(|table| table.modifies) {
        cursors.push(spool::read_common_table(m, table.id, &[])?.filter(|_| Ok(false)));
    }
    Ok(Cursor::chain(cursors))
}
