//! The conditions by which a scan can find its rows in an index.
//!
//! Invariant: every row that satisfies the conditions satisfies each of their bounds.

use super::column_id::ColumnId;
use super::implication::{Prover, as_text};
use super::term_conditions::term_conditions;
use super::{
    CollatedKey, ComputedKey, Expr, ExprKind, FunctionCall, Index, IndexKind, KeySearch, Relation, Scan, Search,
    Searching, Subquery, SubqueryKind, Table, Test,
};
use crate::catalog::TypeId;
use crate::functions::index_terms::TermOperator;
use crate::types::Datum;

/// A condition that compares a column with values that do not depend on the scanned row.
#[derive(Debug)]
pub struct Bound<'a> {
    /// The index of the column in its table, or the number of an index's computed value.
    pub column: usize,
    /// The comparison.
    pub kind: BoundKind<'a>,
    /// The conjunct that states the bound, unless it only follows from the conditions.
    pub condition: Option<&'a Expr>,
}

impl<'a> Bound<'a> {
    /// Returns a bound that no single conjunct states.
    pub fn derived(column: usize, kind: BoundKind<'a>) -> Self {
        Bound { column, kind, condition: None }
    }

    /// Returns true if this conjunct states the bound.
    pub fn stems_from(&self, conjunct: &Expr) -> bool {
        self.condition.is_some_and(|own| std::ptr::eq(own, conjunct))
    }

    /// Returns true if every row within the bound satisfies its condition.
    pub fn is_equivalent(&self) -> bool {
        use BoundKind::{InSubquery, Matches, StartsWith, Time};
        !matches!(self.kind, InSubquery(..) | Time(..) | StartsWith(_) | Matches(..))
            && self.condition.is_some_and(|condition| !matches!(condition.kind, ExprKind::CompareRows(_)))
    }
}

impl Searching for Bound<'_> {
    fn search(&self) -> Option<(usize, Search)> {
        Some((self.column, self.kind.search()))
    }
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
    /// The column, which has this type of date or timestamp, is not before the value if the flag is true, and otherwise
    /// not after it. The value has another of these types.
    Time(&'a Expr, TypeId, bool),
    /// The column is NULL.
    IsNull,
    /// The column is not NULL.
    IsNotNull,
    /// The column starts with the [`like_prefix`] of this pattern.
    StartsWith(&'a Expr),
    /// The operator holds between the value and this key of an inverted index.
    Matches(&'a Expr, TermOperator, usize),
}

impl<'a> BoundKind<'a> {
    /// Returns the expressions that are evaluated once before the scan.
    pub fn values(&self) -> &[&'a Expr] {
        match self {
            BoundKind::Is(_) | BoundKind::InSubquery(..) | BoundKind::IsNull | BoundKind::IsNotNull => &[],
            BoundKind::OneOf(values) => values,
            BoundKind::InArray(value)
            | BoundKind::Above(value, _)
            | BoundKind::Below(value, _)
            | BoundKind::Time(value, ..)
            | BoundKind::StartsWith(value)
            | BoundKind::Matches(value, ..) => std::slice::from_ref(value),
        }
    }

    /// Returns what the bound asks of an index.
    pub fn search(&self) -> Search {
        match self {
            BoundKind::Is(_)
            | BoundKind::OneOf(_)
            | BoundKind::InArray(_)
            | BoundKind::InSubquery(..)
            | BoundKind::IsNull => Search::Points,
            BoundKind::Above(..) | BoundKind::Below(..) | BoundKind::Time(..) | BoundKind::StartsWith(_) => {
                Search::Range
            }
            BoundKind::IsNotNull => Search::NotNull,
            BoundKind::Matches(..) => Search::Terms,
        }
    }

    /// Returns the value of a plain equality.
    fn single_value(&self) -> Option<&'a Expr> {
        match self {
            BoundKind::OneOf(values) if values.len() == 1 => Some(values[0]),
            _ => None,
        }
    }

    /// Returns true if the bound allows at most one value, which can be NULL.
    pub fn has_one_value(&self) -> bool {
        match self {
            BoundKind::OneOf(values) => values.len() == 1,
            kind => matches!(kind, BoundKind::Is(_) | BoundKind::IsNull),
        }
    }
}

/// Returns the text with which every match of a LIKE pattern starts.
pub fn like_prefix(pattern: &str) -> String {
    let mut characters = pattern.chars();
    let literal = || match characters.next()? {
        '%' | '_' => None,
        '\\' => characters.next(),
        other => Some(other),
    };
    std::iter::from_fn(literal).collect()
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
        let is_fixed = |column: usize| {
            let mut own =
                bounds.iter().filter(|bound| bound.column == column && !matches!(bound.kind, BoundKind::IsNull));
            own.any(|bound| matches!(bound.kind.search(), Search::Points | Search::Terms))
        };
        let has_range =
            |column: usize| bounds.iter().any(|own| own.column == column && own.kind.search() == Search::Range);
        let reach = |index: &Index| match index.keys.first() {
            _ if !index.member.is_none_or(is_fixed) => Reach::Table,
            _ if index.is_unique && index.keys.iter().all(|key| is_fixed(key.column)) => Reach::Key,
            Some(first) if is_fixed(first.column) => Reach::Prefix,
            Some(first) if has_range(first.sort_column) => Reach::Range,
            _ => Reach::Table,
        };
        table.indexes.iter().map(reach).min().unwrap_or(Reach::Table)
    }
}

/// Returns the bounds that the conditions put on a scan. `is_known` tells whether a value is available before the scan.
pub fn bounds<'a>(scan: &Scan, conditions: &[&'a Expr], is_known: &mut dyn FnMut(&Expr) -> bool) -> Vec<Bound<'a>> {
    let column = |expr: &Expr| as_text(expr).as_column().and_then(|id| scan.columns.iter().position(|own| *own == id));
    let mut finder = Finder { scan, is_known, column: &column };
    let mut found = Vec::new();
    for part in conditions.iter().copied().flat_map(Expr::conjuncts) {
        match finder.bound(part) {
            Some(bound) => found.push(bound),
            None => finder.add_fields(part, &mut found),
        }
    }
    found
}

/// Returns all [`bounds`], and those on the values of the computed indexes that have all rows of the scan. `parameters`
/// is empty if their values are not known yet.
pub fn index_bounds<'a>(scan: &Scan, conditions: &[&'a Expr], parameters: &[Datum]) -> Vec<Bound<'a>> {
    let prover = Prover { row: &scan.columns, parameters };
    let mut extended: Vec<&'a Expr> = Vec::new();
    for &condition in conditions {
        prover.add_remaining_alternatives(condition, &mut extended);
    }
    let conditions: &[&'a Expr] = if extended.is_empty() {
        conditions
    } else {
        extended.extend_from_slice(conditions);
        &extended
    };
    let mut found = bounds(scan, conditions, &mut |_| true);
    let address = |expr: &Expr| (addressed_row(expr) == Some(scan.row_id)).then_some(ROW_ADDRESS);
    let mut finder = Finder { scan, is_known: &mut |_| true, column: &address };
    let parts = conditions.iter().filter(|_| scan.identifies_rows).flat_map(|condition| condition.conjuncts());
    found.extend(parts.filter_map(|part| finder.bound(part)));
    for index in &scan.table.computed.indexes {
        if index.scan_predicate.as_ref().is_some_and(|predicate| !prover.implies(conditions, predicate)) {
            continue;
        }
        found.extend(index.member.map(|column| Bound::derived(column, BoundKind::Is(true))));
        let parts = || conditions.iter().copied().flat_map(Expr::conjuncts);
        for key in &index.keys {
            let KeySearch::Ordered(number) = key.search else { continue };
            let is_computed = number >= scan.columns.len();
            let column = |expr: &Expr| (is_computed && prover.is_same(&key.expr, expr)).then_some(number);
            let mut finder = Finder { scan, is_known: &mut |_| true, column: &column };
            found.extend(parts().filter_map(|part| finder.bound(part)));
        }
        let Some(column) = index.terms_number() else { continue };
        let mut finder = Finder { scan, is_known: &mut |_| true, column: &|_| None };
        for own in term_conditions(index, prover, parts(), &mut |value| finder.is_value(value)) {
            let kind = BoundKind::Matches(own.value, own.operator, own.key);
            found.push(Bound { column, kind, condition: Some(own.condition) });
        }
    }
    let mut collated = Vec::new();
    for key in &scan.table.computed.collated_keys {
        let column = |expr: &Expr| is_collated_key(scan, &found, key, expr, prover).then_some(key.number);
        let mut finder = Finder { scan, is_known: &mut |_| true, column: &column };
        collated.extend(conditions.iter().copied().flat_map(Expr::conjuncts).filter_map(|part| finder.bound(part)));
    }
    found.extend(collated);
    found
}

/// Returns the number under which a B-tree has the value of `expr` for all rows within the bounds.
pub fn indexed_value(scan: &Scan, bounds: &[Bound<'_>], expr: &Expr, parameters: &[Datum]) -> Option<usize> {
    let prover = Prover { row: &scan.columns, parameters };
    let mut collated = scan.table.computed.collated_keys.iter();
    if let Some(key) = collated.find(|key| is_collated_key(scan, bounds, key, expr, prover)) {
        return Some(key.number);
    }
    usable_keys(scan, bounds).find_map(|key| match key.search {
        KeySearch::Ordered(number) if prover.is_same(&key.expr, expr) => Some(number),
        _ => None,
    })
}

/// Returns the keys of the computed indexes that have all rows within the bounds.
fn usable_keys<'s>(scan: &'s Scan, bounds: &[Bound<'_>]) -> impl Iterator<Item = &'s ComputedKey> {
    let is_requested = move |member: usize| bounds.iter().any(|bound| bound.column == member);
    let usable = scan.table.computed.indexes.iter().filter(move |index| index.member.is_none_or(is_requested));
    usable.flat_map(|index| &index.keys)
}

/// Returns true if `expr` is the value of a collated key for all rows within the bounds.
fn is_collated_key(scan: &Scan, bounds: &[Bound<'_>], key: &CollatedKey, expr: &Expr, prover: Prover<'_>) -> bool {
    let Some((string, _)) = as_text(expr).as_collation_key().filter(|(_, locale)| *locale == key.locale) else {
        return false;
    };
    match scan.columns.get(key.column) {
        Some(column) => as_text(string).as_column() == Some(*column),
        None => usable_keys(scan, bounds)
            .any(|own| own.search == KeySearch::Ordered(key.column) && prover.is_same(&own.expr, string)),
    }
}

/// Returns the number of the column or of the [`indexed_value`] that an expression stands for.
pub fn searched_value(scan: &Scan, bounds: &[Bound<'_>], expr: &Expr, parameters: &[Datum]) -> Option<usize> {
    match as_text(expr).as_column() {
        Some(column) => scan.columns.iter().position(|own| *own == column),
        None => indexed_value(scan, bounds, expr, parameters),
    }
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
            ExprKind::Test(Test::Null, operand) => (self.table_column(operand)?, BoundKind::IsNull),
            ExprKind::Not(test) if let ExprKind::Test(Test::Null, operand) = &test.kind => {
                (self.table_column(operand)?, BoundKind::IsNotNull)
            }
            ExprKind::Not(operand) | ExprKind::Test(Test::False, operand) => {
                (self.column(operand)?, BoundKind::Is(false))
            }
            ExprKind::Call(call) if matches!(call.function.implementation, "textlike" | "namelike") => {
                self.prefix(call)?
            }
            ExprKind::Call(call) => self.comparison(call, false).or_else(|| self.time_comparison(call))?,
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
        Some(Bound { column, kind, condition: Some(condition) })
    }

    /// Adds a bound for each column in `(a, b) IN (SELECT …)`.
    fn add_fields<'a>(&mut self, condition: &'a Expr, found: &mut Vec<Bound<'a>>) {
        let ExprKind::Subquery(subquery) = &condition.kind else { return };
        let ExprKind::And(fields) = &subquery.value.kind else { return };
        if subquery.kind != SubqueryKind::Any || subquery.correlated || !(self.is_known)(condition) {
            return;
        }
        let selected = subquery.relation.columns();
        for (outer, inner) in fields.iter().filter_map(Expr::as_equality) {
            let is_selected = as_text(inner).as_column().is_some_and(|column| selected.contains(&column));
            if let Some(column) = self.column(outer).filter(|_| is_selected) {
                found.push(Bound { column, kind: BoundKind::InSubquery(subquery, inner), condition: Some(condition) });
            }
        }
    }

    /// Returns the bound of a comparison between different types of time, such as that of a `timestamp` with `now()`.
    fn time_comparison<'a>(&mut self, call: &'a FunctionCall) -> Option<(usize, BoundKind<'a>)> {
        let is_time = |expr: &Expr| matches!(expr.ty.id, TypeId::DATE | TypeId::TIMESTAMP | TypeId::TIMESTAMPTZ);
        let [left, right] = call.arguments.as_slice() else { return None };
        if !is_time(left) || !is_time(right) || call.routine.is_some() {
            return None;
        }
        // The functions have names such as `date_gt_timestamp`.
        let is_greater = match call.function.name.split('_').nth(1)? {
            "gt" | "ge" => true,
            "lt" | "le" => false,
            _ => return None,
        };
        [(left, right, is_greater), (right, left, !is_greater)].into_iter().find_map(|(operand, value, is_lower)| {
            let column = self.column(operand).filter(|_| left.ty.id != right.ty.id && value.is_constant())?;
            self.is_value(value).then_some((column, BoundKind::Time(value, operand.ty.id, is_lower)))
        })
    }

    /// Returns the bound of LIKE, if an index has the strings in byte order, or the table is generated by key.
    fn prefix<'a>(&mut self, call: &'a FunctionCall) -> Option<(usize, BoundKind<'a>)> {
        let [operand, pattern] = call.arguments.as_slice() else { return None };
        let indexes = &self.scan.table.indexes;
        let is_generated = indexes.iter().all(|index| index.kind != IndexKind::Rows);
        let is_text = operand.ty.id == TypeId::TEXT || (is_generated && operand.ty.id == TypeId::NAME);
        let column = self.column(operand).filter(|_| is_text)?;
        let mut keys = indexes.iter().flat_map(|index| &index.keys);
        let is_indexed = keys.any(|key| key.column == column && (is_generated || key.serves(column, Search::Range)));
        (is_indexed && pattern.is_constant() && self.is_value(pattern))
            .then_some((column, BoundKind::StartsWith(pattern)))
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

    fn column(&self, expr: &Expr) -> Option<usize> {
        (self.column)(expr)
    }

    /// Like [`Finder::column`], without the computed values. An index can store their NULL like any other value.
    fn table_column(&self, expr: &Expr) -> Option<usize> {
        self.column(expr).filter(|column| *column < self.scan.columns.len())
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

/// Follows a bound such as `b.tenant = a.tenant` to the one that gives `a.tenant` its value in another of the [`scans`].
/// Returns any other bound unchanged.
///
/// The result only predicts the scan's values, because a subquery can run for a row before that bound rejects the row.
pub fn original_bound<'a>(scans: &[(&Scan, Vec<&'a Expr>)], mut kind: BoundKind<'a>) -> BoundKind<'a> {
    for _ in scans {
        let Some(column) = kind.single_value().and_then(|value| as_text(value).as_column()) else { break };
        let source = scans.iter().find_map(|(scan, conditions)| {
            let position = scan.columns.iter().position(|own| *own == column)?;
            let mut candidates = bounds(scan, conditions, &mut |_| true).into_iter();
            candidates.find(|own| own.column == position && own.kind.single_value().is_some())
        });
        let Some(source) = source else { break };
        kind = source.kind;
    }
    kind
}

/// Finds an equality by which a join can look up the rows of a view or a subquery on its right in an index. Returns the
/// right column and the value from the left.
pub fn lookup_key<'a>(right: &Relation, condition: &'a Expr) -> Option<(ColumnId, &'a Expr)> {
    let columns = right.columns();
    let equalities = condition.conjuncts().into_iter().filter_map(Expr::as_equality);
    equalities.flat_map(|(a, b)| [(a, b), (b, a)]).find_map(|(key, value)| {
        let column =
            key.as_column().filter(|_| !value.reads(|read| columns.contains(&read)) && !value.is_volatile())?;
        indexed_source(right, column).map(|_| (column, value))
    })
}

/// Returns the table from which a relation copies a column, if an index begins with that column.
fn indexed_source(mut relation: &Relation, mut column: ColumnId) -> Option<&Table> {
    loop {
        let (input, defined): (&Relation, &[(ColumnId, Expr)]) = match relation {
            Relation::Scan(scan) => {
                let mut leading = scan.table.indexes.iter().filter_map(Index::leading_column);
                return leading.any(|at| scan.columns[at] == column && scan.sample.is_none()).then_some(&scan.table);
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
