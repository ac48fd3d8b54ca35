//! The conditions by which a scan can find its rows in an index.
//!
//! Invariant: every row that satisfies the conditions satisfies each of their bounds.

use super::column_id::ColumnId;
use super::implication::{Prover, as_text};
use super::{Expr, ExprKind, FunctionCall, Join, KeySearch, Relation, Scan, Subquery, Table, Test};
use crate::functions::index_terms;
use crate::types::Datum;

/// A condition that compares a column with values that do not depend on the scanned row.
#[derive(Debug)]
pub struct Bound<'a> {
    /// The index of the column in its table, or the number of an index's computed value.
    pub column: usize,
    /// The comparison.
    pub kind: BoundKind<'a>,
}

/// The comparison of a [`Bound`].
#[derive(Debug)]
pub enum BoundKind<'a> {
    /// The Boolean column has this value.
    Is(bool),
    /// The column equals one of the values.
    OneOf(Vec<&'a Expr>),
    /// The column equals an element of the array.
    InArray(&'a Expr),
    /// The column equals the expression for a row of the uncorrelated subquery.
    InSubquery(&'a Subquery, &'a Expr),
    /// The column is greater than the value, or equal to it if the flag is true.
    Above(&'a Expr, bool),
    /// The column is less than the value, or equal to it if the flag is true.
    Below(&'a Expr, bool),
    /// The operator with this implementation holds between the value and this key of an inverted index.
    Matches(&'a Expr, &'static str, usize),
}

impl<'a> BoundKind<'a> {
    /// Returns the expressions that are evaluated once before the scan.
    pub fn values(&self) -> &[&'a Expr] {
        match self {
            BoundKind::Is(_) | BoundKind::InSubquery(..) => &[],
            BoundKind::OneOf(values) => values,
            BoundKind::InArray(value)
            | BoundKind::Above(value, _)
            | BoundKind::Below(value, _)
            | BoundKind::Matches(value, ..) => std::slice::from_ref(value),
        }
    }
}

/// How much of a table a scan reads, from least to most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Reach {
    /// At most one row for each value of a unique key.
    Key,
    /// The rows with given values in the first column of an index.
    Prefix,
    /// A range of an index.
    Range,
    /// All rows.
    Table,
}

impl Reach {
    /// Returns the least reach that an index of `table` allows.
    pub fn of(table: &Table, bounds: &[Bound<'_>]) -> Reach {
        let on = |column: usize| bounds.iter().filter(move |bound| bound.column == column);
        let is_fixed = |column: &usize| {
            on(*column).any(|bound| !matches!(bound.kind, BoundKind::Above(..) | BoundKind::Below(..)))
        };
        let reach = |index: &[usize]| match index.first() {
            None => Reach::Table,
            _ if index.iter().all(is_fixed) && table.unique_keys.iter().any(|key| key.columns == *index) => Reach::Key,
            Some(first) if is_fixed(first) => Reach::Prefix,
            Some(first) if on(*first).next().is_some() => Reach::Range,
            _ => Reach::Table,
        };
        let usable = table.computed.indexes.iter().filter(|index| index.member.as_ref().is_none_or(is_fixed));
        let computed = usable.map(|index| match index.keys.first().map(|key| key.search) {
            Some(KeySearch::Ordered(first) | KeySearch::Terms(first)) => reach(&[first]),
            _ => Reach::Table,
        });
        table.indexes.iter().map(|index| reach(index)).chain(computed).min().unwrap_or(Reach::Table)
    }
}

/// Returns the bounds that the conditions put on a scan. `is_known` tells whether a value is available before the scan.
pub fn bounds<'a>(scan: &Scan, conditions: &[&'a Expr], is_known: &mut dyn FnMut(&Expr) -> bool) -> Vec<Bound<'a>> {
    let column = |expr: &Expr| as_text(expr).as_column().and_then(|id| scan.columns.iter().position(|own| *own == id));
    let mut finder = Finder { scan, is_known, column: &column };
    conditions.iter().flat_map(|condition| condition.conjuncts()).filter_map(|part| finder.bound(part)).collect()
}

/// Returns all [`bounds`], and those on the values of the computed indexes that have all rows of the scan. `parameters`
/// is empty if their values are not known yet.
pub fn index_bounds<'a>(scan: &Scan, conditions: &[&'a Expr], parameters: &[Datum]) -> Vec<Bound<'a>> {
    let mut found = bounds(scan, conditions, &mut |_| true);
    let prover = Prover { row: &scan.columns, parameters };
    let address = |expr: &Expr| (addressed_row(expr) == Some(scan.row_id)).then_some(ROW_ADDRESS);
    let mut finder = Finder { scan, is_known: &mut |_| true, column: &address };
    let parts = conditions.iter().filter(|_| scan.identifies_rows).flat_map(|condition| condition.conjuncts());
    found.extend(parts.filter_map(|part| finder.bound(part)));
    for index in &scan.table.computed.indexes {
        if index.predicate.as_ref().is_some_and(|predicate| !prover.implies(conditions, predicate)) {
            continue;
        }
        found.extend(index.member.map(|column| Bound { column, kind: BoundKind::Is(true) }));
        for (nth, key) in index.keys.iter().enumerate() {
            let (KeySearch::Ordered(number) | KeySearch::Terms(number)) = key.search else { continue };
            let is_computed = number >= scan.columns.len();
            let column = |expr: &Expr| (is_computed && prover.is_same(&key.expr, expr)).then_some(number);
            let mut finder = Finder { scan, is_known: &mut |_| true, column: &column };
            let parts = conditions.iter().flat_map(|condition| condition.conjuncts());
            found.extend(parts.filter_map(|part| match key.search {
                KeySearch::Terms(_) => finder.term_bound(part, nth),
                _ => finder.bound(part),
            }));
        }
    }
    found
}

/// Maximum number of alternatives in a [`Disjunction`].
const MAX_ALTERNATIVES: usize = 32;

/// An OR whose alternatives can each use an index.
#[derive(Debug)]
pub struct Disjunction<'a> {
    /// The OR.
    pub condition: &'a Expr,
    /// The bounds of each alternative. Evaluating their values does not wait.
    pub alternatives: Vec<Vec<Bound<'a>>>,
}

impl<'a> Disjunction<'a> {
    /// Returns the OR with the least reach, unless the [`index_bounds`] of the conditions already narrow the scan.
    pub fn find(scan: &Scan, conditions: &[&'a Expr], bounds: &[Bound<'_>], parameters: &[Datum]) -> Option<Self> {
        if Reach::of(&scan.table, bounds) < Reach::Table {
            return None;
        }
        let conjuncts = conditions.iter().copied().flat_map(Expr::conjuncts);
        let found = conjuncts.filter_map(|condition| Self::of(scan, condition, parameters));
        found.min_by_key(|own| own.alternatives.iter().map(|bounds| Reach::of(&scan.table, bounds)).max())
    }

    fn of(scan: &Scan, condition: &'a Expr, parameters: &[Datum]) -> Option<Self> {
        let ExprKind::Or(operands) = &condition.kind else { return None };
        let mut pending: Vec<&'a Expr> = operands.iter().rev().collect();
        let mut alternatives = Vec::new();
        while let Some(operand) = pending.pop() {
            let mut bounds = index_bounds(scan, &[operand], parameters);
            bounds.retain(|bound| {
                bound.column != ROW_ADDRESS
                    && !matches!(bound.kind, BoundKind::InSubquery(..) | BoundKind::Matches(..))
                    && !bound.kind.values().iter().any(|value| value.may_wait())
            });
            match &operand.kind {
                _ if alternatives.len() == MAX_ALTERNATIVES => return None,
                _ if Reach::of(&scan.table, &bounds) < Reach::Table => alternatives.push(bounds),
                ExprKind::Or(nested) => pending.extend(nested.iter().rev()),
                _ => return None,
            }
        }
        Some(Disjunction { condition, alternatives })
    }
}

/// Returns the number under which a B-tree has the value of `expr` for all rows within the bounds.
pub fn indexed_value(scan: &Scan, bounds: &[Bound<'_>], expr: &Expr, parameters: &[Datum]) -> Option<usize> {
    let is_requested = |member: usize| bounds.iter().any(|bound| bound.column == member);
    let usable = scan.table.computed.indexes.iter().filter(|index| index.member.is_none_or(is_requested));
    let prover = Prover { row: &scan.columns, parameters };
    usable.flat_map(|index| &index.keys).find_map(|key| match key.search {
        KeySearch::Ordered(number) if prover.is_same(&key.expr, expr) => Some(number),
        _ => None,
    })
}

/// The column number of `ctid` in a [`Bound`].
pub const ROW_ADDRESS: usize = usize::MAX;

/// Returns the column with the row's ID if the expression is `ctid`.
pub fn addressed_row(expr: &Expr) -> Option<ColumnId> {
    match &expr.kind {
        ExprKind::Call(call) if call.function.implementation == "row_address" => call.arguments[0].as_column(),
        _ => None,
    }
}

struct Finder<'f> {
    scan: &'f Scan,
    is_known: &'f mut dyn FnMut(&Expr) -> bool,
    /// Returns the number of the column or computed value that an expression stands for.
    column: &'f dyn Fn(&Expr) -> Option<usize>,
}

impl Finder<'_> {
    fn bound<'a>(&mut self, condition: &'a Expr) -> Option<Bound<'a>> {
        let (column, kind) = match &condition.kind {
            ExprKind::Column(_) => (self.column(condition)?, BoundKind::Is(true)),
            ExprKind::Test(Test::True, operand) => (self.column(operand)?, BoundKind::Is(true)),
            ExprKind::Not(operand) | ExprKind::Test(Test::False, operand) => {
                (self.column(operand)?, BoundKind::Is(false))
            }
            ExprKind::Call(call) => self.comparison(call, false)?,
            // Later fields decide if the first ones are equal.
            ExprKind::CompareRows(calls) => self.comparison(calls.first()?, true)?,
            ExprKind::Any(call) if call.comparison() == Some("=") && self.is_value(&call.arguments[1]) => {
                (self.column(&call.arguments[0])?, BoundKind::InArray(&call.arguments[1]))
            }
            ExprKind::Subquery(subquery) if (self.is_known)(condition) => {
                let (outer, inner) = subquery.as_membership()?;
                (self.column(outer)?, BoundKind::InSubquery(subquery, inner))
            }
            ExprKind::Or(alternatives) => self.alternatives(alternatives)?,
            _ => return None,
        };
        Some(Bound { column, kind })
    }

    fn comparison<'a>(&mut self, call: &'a FunctionCall, inclusive: bool) -> Option<(usize, BoundKind<'a>)> {
        let (operator, [left, right]) = (call.comparison()?, call.arguments.as_slice()) else { return None };
        let (column, value, is_swapped) = match self.column(left) {
            Some(column) => (column, right, false),
            None => (self.column(right)?, left, true),
        };
        let inclusive = inclusive || operator.ends_with('=');
        let kind = match operator {
            "=" => BoundKind::OneOf(vec![value]),
            _ if operator.starts_with('<') == is_swapped => BoundKind::Above(value, inclusive),
            _ => BoundKind::Below(value, inclusive),
        };
        self.is_value(value).then_some((column, kind))
    }

    /// Combines equalities on the same column.
    fn alternatives<'a>(&mut self, alternatives: &'a [Expr]) -> Option<(usize, BoundKind<'a>)> {
        let mut common = None;
        let mut values = Vec::new();
        for alternative in alternatives {
            let ExprKind::Call(call) = &alternative.kind else { return None };
            match self.comparison(call, false)? {
                (column, BoundKind::OneOf(value)) if *common.get_or_insert(column) == column => values.extend(value),
                _ => return None,
            }
        }
        Some((common?, BoundKind::OneOf(values)))
    }

    /// Returns the bound on the key at the position `key` of an inverted index.
    fn term_bound<'a>(&mut self, condition: &'a Expr, key: usize) -> Option<Bound<'a>> {
        let ExprKind::Call(call) = &condition.kind else { return None };
        let (operator, [left, right]) = (call.function.implementation, call.arguments.as_slice()) else { return None };
        [(left, right), (right, left)].into_iter().enumerate().find_map(|(side, (indexed, value))| {
            let column = index_terms::supports(operator, side).then(|| self.column(indexed))??;
            self.is_value(value).then_some(Bound { column, kind: BoundKind::Matches(value, operator, key) })
        })
    }

    fn column(&self, expr: &Expr) -> Option<usize> {
        (self.column)(expr)
    }

    /// Returns true if evaluating the expression before the scan gives the value that it has for each row.
    fn is_value(&mut self, expr: &Expr) -> bool {
        let scan = self.scan;
        !expr.reads(|column| column == scan.row_id || scan.columns.contains(&column))
            && !expr.is_volatile()
            && (self.is_known)(expr)
    }
}

/// Returns the scan and the conditions of a relation that has no other operators than filters.
pub fn filtered_scan(mut relation: &Relation) -> Option<(&Scan, Vec<&Expr>)> {
    let mut conditions = Vec::new();
    while let Relation::Filter(input, condition) = relation {
        conditions.push(condition);
        relation = input;
    }
    match relation {
        Relation::Scan(scan) => Some((scan, conditions)),
        _ => None,
    }
}

/// Returns all scans of a statement, including those in subqueries, each with the conditions that can bound it.
pub fn scans(root: &Relation) -> Vec<(&Scan, Vec<&Expr>)> {
    let mut found = Vec::new();
    let mut pending = vec![(root, Vec::new())];
    while let Some((relation, mut conditions)) = pending.pop() {
        relation.for_each_subquery(&mut |subquery| pending.push((&*subquery.relation, Vec::new())));
        match relation {
            Relation::Scan(scan) => found.push((&**scan, conditions)),
            Relation::Filter(input, condition) => {
                conditions.push(condition);
                pending.push((input, conditions));
            }
            Relation::Join(join) if join.lookup || join.lateral => {
                pending.extend([(&*join.left, Vec::new()), (&*join.right, vec![&join.condition])]);
            }
            _ => relation.for_each_input(&mut |input| pending.push((input, Vec::new()))),
        }
    }
    found
}

/// Finds an equality by which a join can look up the rows of a view or a subquery on its right in an index. Returns the
/// indexed table, the right column and the value from the left.
pub fn lookup_key(join: &Join) -> Option<(&Table, ColumnId, &Expr)> {
    let right = join.right.columns();
    let equalities = join.condition.conjuncts().into_iter().filter_map(Expr::as_equality);
    equalities.flat_map(|(a, b)| [(a, b), (b, a)]).find_map(|(key, value)| {
        let column = key.as_column().filter(|_| !value.reads(|read| right.contains(&read)) && !value.is_volatile())?;
        Some((indexed_source(&join.right, column)?, column, value))
    })
}

/// Returns the table from which a relation copies a column, if an index begins with that column.
fn indexed_source(mut relation: &Relation, mut column: ColumnId) -> Option<&Table> {
    loop {
        let (input, defined): (&Relation, &[(ColumnId, Expr)]) = match relation {
            Relation::Scan(scan) => {
                let mut leading = scan.table.indexes.iter().filter_map(|index| index.first());
                return leading.any(|at| scan.columns[*at] == column && scan.sample.is_none()).then_some(&scan.table);
            }
            Relation::Filter(input, _) | Relation::Project(input, _) => (input, &[]),
            Relation::Map(input, columns) => (input, columns),
            Relation::Aggregate(input, aggregate) if aggregate.sets.len() == 1 => (input, &aggregate.keys),
            _ => return None,
        };
        if let Some((_, source)) = defined.iter().find(|(own, _)| *own == column) {
            column = source.as_column()?;
        }
        relation = input;
    }
}
