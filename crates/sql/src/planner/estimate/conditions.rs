//! Estimates the share of rows that satisfy conditions. Conditions on different columns count as independent,
//! except in [`Estimator::joint_selectivity`] and if a statistics object lists the columns.

use super::estimator::{Estimator, Operand, Scope, Spread};
use super::formula::{Formula, SMALL_SHARE, UNKNOWN_SHARE};
use super::restrictions::time_comparison;
use crate::algebra::{ColumnId, Expr, ExprKind, FunctionCall, Relation, Scan, Subquery, SubqueryKind, Test};
use crate::planner::statistics::Matches;
use crate::stack;
use std::collections::BTreeSet;

/// The limits on the sampled rows on which a condition is tested.
const MIN_TESTED_ROWS: f64 = 32.0;
const MAX_TESTED_ROWS: f64 = 1024.0;
/// The number of rows that the statement would have to test for each one that the planner tests.
const ROWS_PER_TESTED_ROW: f64 = 8.0;
/// The number of sampled rows that must pass several conditions together to show that these are correlated.
const MIN_JOINT_MATCHES: usize = 4;
/// The factor by which those rows must also differ from what independent conditions would leave.
const MIN_CORRELATION: f64 = 2.0;
/// The number of conditions that one statement tests on samples.
const MAX_TESTS: usize = 16;
/// The greatest assumed share of rows for which a correlated subquery has a row, so that NOT EXISTS keeps some.
const MAX_EXISTS_SHARE: f64 = 0.9;
/// The number of rows for which a condition without columns counts. It puts true and false in different classes.
const CONSTANT_ROWS: f64 = 1000.0;

impl Estimator<'_> {
    /// Returns the share of rows that satisfy all conditions. For a join, it is a share of all pairs of rows.
    pub fn selectivity(&self, conditions: &[&Expr]) -> f64 {
        self.conjunction(conditions, Scope::All)
    }

    /// Like [`Estimator::selectivity`], but tests conditions on several columns of one table together on its sample.
    /// That takes as long as reading a few hundred rows.
    pub fn joint_selectivity(&self, conditions: &[&Expr]) -> f64 {
        let independent = self.selectivity(conditions);
        let observed = self.joint_share(conditions).unwrap_or(independent);
        let is_correlated = observed.max(independent) > MIN_CORRELATION * observed.min(independent);
        if is_correlated { observed } else { independent }
    }

    fn joint_share(&self, conditions: &[&Expr]) -> Option<f64> {
        let conjuncts = conditions.iter().copied().flat_map(Expr::conjuncts);
        let operands = conjuncts.map(|own| self.operand(own, Scope::All)).collect::<Option<Vec<_>>>()?;
        let source = operands.first()?.source;
        (operands.len() > 1 && operands.iter().all(|own| own.source == source)).then_some(())?;
        let expr = Expr::conjunction(operands.into_iter().map(|own| own.expr).collect());
        let mut columns = BTreeSet::new();
        expr.for_each_column(&mut |column| _ = columns.insert(column));
        (columns.len() > 1).then_some(())?;
        let Matches { tested, passed } = self.test(Operand { source, expr }, MAX_TESTED_ROWS)?;
        (passed >= MIN_JOINT_MATCHES).then_some(passed as f64 / tested as f64)
    }

    /// Like [`Estimator::selectivity`], for the rows of a table. The columns of other relations are unknown values.
    pub fn scan_selectivity(&self, scan: &Scan, conditions: &[&Expr]) -> f64 {
        self.conjunction(conditions, self.scope_of(scan))
    }

    /// Returns the share of a table's rows that satisfy the predicate of one of its indexes.
    pub fn predicate_selectivity(&self, scan: &Scan, predicate: &Expr) -> f64 {
        self.source_of(scan).map_or(UNKNOWN_SHARE, |source| self.conjunction(&[predicate], Scope::Table(source)))
    }

    pub(super) fn conjunction(&self, conditions: &[&Expr], scope: Scope<'_>) -> f64 {
        let mut share = 1.0;
        let mut restrictions = Vec::new();
        let mut equalities = Vec::new();
        let mut others = Vec::new();
        for condition in conditions.iter().copied().flat_map(Expr::conjuncts) {
            if !scope.is_read_by(condition) {
                share *= self.constant_share(condition);
            } else if let Some(restriction) = self.restriction(condition, scope) {
                restrictions.push(restriction);
            } else if let Some((left, right)) = condition.as_equality()
                && scope.is_read_by(left)
                && scope.is_read_by(right)
            {
                match self.extreme_share(left, right, scope).or_else(|| self.extreme_share(right, left, scope)) {
                    Some(own) => share *= own,
                    None => equalities.push((self.key_spread(left, scope), self.key_spread(right, scope))),
                }
            } else {
                others.push(condition);
            }
        }
        while let Some((first, second)) = self.find_band(&others, scope) {
            others.remove(second);
            others.remove(first);
            share *= SMALL_SHARE;
        }
        share *= self.restricted_share(restrictions, scope) * self.equal_share(equalities);
        (share * self.other_share(others, scope, share)).clamp(0.0, 1.0)
    }

    /// Returns the positions of two conditions that keep an indexed column between values of another relation. A lookup
    /// in the index takes that for a narrow range, and the join must agree with it.
    fn find_band(&self, conditions: &[&Expr], scope: Scope<'_>) -> Option<(usize, usize)> {
        let is_indexed = |operand: Operand| {
            let indexes = &self.sources[operand.source].table.indexes;
            operand.expr.as_column().is_some_and(|column| indexes.iter().any(|index| index.has_column(column.index())))
        };
        let mut edges: Vec<(usize, ColumnId, bool)> = Vec::new();
        for (position, condition) in conditions.iter().enumerate() {
            let ExprKind::Call(call) = &condition.kind else { continue };
            let [left, right] = call.arguments.as_slice() else { continue };
            let is_greater = match call.comparison().or_else(|| time_comparison(call)) {
                Some(">" | ">=") => true,
                Some("<" | "<=") => false,
                _ => continue,
            };
            for (subject, is_lower) in [(left, is_greater), (right, !is_greater)] {
                let Some(column) = subject.as_column() else { continue };
                let opposite = edges.iter().find(|edge| edge.0 < position && edge.1 == column && edge.2 != is_lower);
                if let Some(&(first, ..)) = opposite
                    && self.operand(subject, scope).is_some_and(is_indexed)
                    && self.operand(conditions[first], scope).is_none()
                    && self.operand(condition, scope).is_none()
                {
                    return Some((first, position));
                }
                edges.push((position, column, is_lower));
            }
        }
        None
    }

    /// Estimates a condition that is the same for all rows. If its value is unknown, the plan must suit true.
    fn constant_share(&self, condition: &Expr) -> f64 {
        let assumed = || if condition.is_volatile() { UNKNOWN_SHARE } else { 1.0 };
        self.apply(Formula::Truth, &[condition], CONSTANT_ROWS).unwrap_or_else(assumed)
    }

    /// Estimates `t = (SELECT max(t) … WHERE k = outer.k)`, which about one row of each group satisfies.
    fn extreme_share(&self, value: &Expr, extreme: &Expr, scope: Scope<'_>) -> Option<f64> {
        let ExprKind::Subquery(subquery) = &extreme.kind else { return None };
        self.extreme_argument(&subquery.value, Scope::All)?;
        let source_of = |expr: &Expr| self.operand(expr, scope).map(|operand| operand.source);
        let source = source_of(value)?;
        subquery.outer_columns.iter().all(|column| source_of(&self.column(*column)) == Some(source)).then_some(())?;
        subquery.relation.operators().into_iter().find_map(|operator| match operator {
            Relation::Aggregate(group, _) => Some(1.0 / self.rows(group)),
            _ => None,
        })
    }

    /// Like [`Estimator::spread`]. A `min` or `max` counts as its argument, so it forms a composite key with its group's.
    fn key_spread(&self, key: &Expr, scope: Scope<'_>) -> Spread {
        match self.extreme_argument(key, scope) {
            Some(argument) => self.spread(argument, Scope::All),
            None => self.spread(key, scope),
        }
    }

    /// Estimates equalities between columns. Those between the same two tables form a composite key, which has no
    /// more values than the smaller table has rows.
    fn equal_share(&self, mut equalities: Vec<(Spread, Spread)>) -> f64 {
        let tables = |(a, b): &(Spread, Spread)| a.source.zip(b.source).map(|(a, b)| [a.min(b), a.max(b)]);
        equalities.sort_by_key(tables);
        let mut share = 1.0;
        for key in equalities.chunk_by(|a, b| tables(a) == tables(b)) {
            let domains = || key.iter().map(|(a, b)| a.domain(*b));
            let rows = tables(&key[0]).map_or(f64::INFINITY, |[a, b]| self.sources[a].rows.min(self.sources[b].rows));
            let present: f64 = key.iter().map(|(a, b)| (1.0 - a.null_share) * (1.0 - b.null_share)).product();
            share *= present / domains().product::<f64>().min(domains().fold(rows, f64::max));
        }
        share
    }

    /// Estimates the conditions without a formula. `known_share` is the selectivity of the other conditions.
    fn other_share(&self, conditions: Vec<&Expr>, scope: Scope<'_>, known_share: f64) -> f64 {
        let mut share = 1.0;
        // Each table's conditions are tested together, because they often are the two ends of a range.
        let mut tested: Vec<(usize, Vec<Expr>, f64)> = Vec::new();
        for condition in conditions {
            let assumed = stack::grow(|| self.assumed_share(condition, scope));
            let is_connective = matches!(condition.kind, ExprKind::Or(_) | ExprKind::Not(_));
            let operand = if is_connective { None } else { self.operand(condition, scope) };
            let Some(Operand { source, expr }) = operand else {
                share *= assumed;
                continue;
            };
            if let Some(with_terms) = self.term_share(source, condition) {
                share *= with_terms;
                continue;
            }
            match tested.iter_mut().find(|(own, ..)| *own == source) {
                Some((_, exprs, all_assumed)) => {
                    exprs.push(expr);
                    *all_assumed *= assumed;
                }
                None => tested.push((source, vec![expr], assumed)),
            }
        }
        for (source, exprs, assumed) in tested {
            // The test takes less effort than the statement itself would spend on the conditions.
            let remaining_rows = self.sources[source].rows * known_share * share;
            let rows = (remaining_rows / ROWS_PER_TESTED_ROW).clamp(MIN_TESTED_ROWS, MAX_TESTED_ROWS);
            share *= match self.test(Operand { source, expr: Expr::conjunction(exprs) }, rows) {
                Some(Matches { tested, passed }) if passed > 1 => passed as f64 / tested as f64,
                // So few matches only limit the share.
                Some(Matches { tested, passed }) => assumed.min((passed as f64 + 0.25) / tested as f64),
                None => assumed,
            };
        }
        share
    }

    /// Tests a condition on up to `rows` rows of the sample.
    fn test(&self, condition: Operand, rows: f64) -> Option<Matches> {
        let sample = self.sample(condition.source)?;
        let mut tests = self.tests.borrow_mut();
        if let Some((_, matches)) = tests.iter().find(|(own, _)| *own == condition) {
            return *matches;
        }
        if tests.len() == MAX_TESTS {
            return None;
        }
        let is_key = |expr: &Expr| self.is_index_key(condition.source, expr);
        let matches = sample.test(&condition.expr, rows as usize, &is_key, self.bindings.environment);
        tests.push((condition, matches));
        matches
    }

    /// Estimates a condition from its form.
    fn assumed_share(&self, condition: &Expr, scope: Scope<'_>) -> f64 {
        let share = |operand: &Expr| self.conjunction(&[operand], scope);
        let length = |call: &FunctionCall| call.arguments.last().map_or(1.0, |array| self.array_length(array));
        match &condition.kind {
            ExprKind::Or(operands) => 1.0 - operands.iter().map(|operand| 1.0 - share(operand)).product::<f64>(),
            ExprKind::Not(operand) | ExprKind::Test(Test::False, operand) => (1.0 - share(operand)).max(SMALL_SHARE),
            ExprKind::Test(Test::True, operand) => share(operand),
            ExprKind::Test(Test::Null | Test::AllFieldsNull, _) => SMALL_SHARE,
            ExprKind::Test(Test::NoFieldNull, _) => 1.0 - SMALL_SHARE,
            ExprKind::Call(call) => self.pair_share(condition, call).unwrap_or_else(|| self.call_share(call, scope)),
            ExprKind::Distinct(call) => 1.0 - self.call_share(call, scope),
            ExprKind::Any(call) => 1.0 - (1.0 - self.call_share(call, scope)).powf(length(call)),
            ExprKind::All(call) => self.call_share(call, scope).powf(length(call)),
            ExprKind::Subquery(subquery) => self.subquery_share(subquery),
            _ => UNKNOWN_SHARE,
        }
    }

    /// Estimates an operator such as `&&` between two tables, from pairs of their sampled rows.
    fn pair_share(&self, condition: &Expr, call: &FunctionCall) -> Option<f64> {
        let [left, right] = call.arguments.as_slice() else { return None };
        let is_comparison =
            call.function.implementation.starts_with(['<', '=', '>']) || time_comparison(call).is_some();
        (!is_comparison && self.bindings.can_compute(condition)).then_some(())?;
        let left = self.restate(left, Scope::All)?;
        let right = self.restate(right, Scope::All).filter(|right| right.source != left.source)?;
        let own = self.sample(left.source)?;
        let other = self.sample(right.source)?;
        let oid = self.sources[right.source].table.oid;
        let call = FunctionCall { arguments: vec![left.expr, right.expr], ..call.clone() };
        let condition = Expr::new(ExprKind::Call(call), condition.ty.clone(), condition.position);
        let Matches { tested, passed } = own.test_pairs(&condition, other, oid, self.bindings.environment)?;
        Some(((passed as f64).max(0.5) / tested as f64).min(if passed == 0 { SMALL_SHARE } else { 1.0 }))
    }

    fn call_share(&self, call: &FunctionCall, scope: Scope<'_>) -> f64 {
        let equal = || {
            let varying = call.arguments.iter().filter(|argument| scope.is_read_by(argument));
            varying.map(|argument| self.spread(argument, scope).average_share()).fold(0.5, f64::min)
        };
        let name = call.function.name;
        match call.function.implementation {
            _ if call.routine.is_some() => UNKNOWN_SHARE,
            "=" => equal(),
            "<>" => 1.0 - equal(),
            "<" | "<=" | ">" | ">=" => UNKNOWN_SHARE,
            _ if time_comparison(call).is_some() => UNKNOWN_SHARE,
            _ if name.ends_with("nlike") || name.ends_with("regexne") => 1.0 - SMALL_SHARE,
            _ => SMALL_SHARE,
        }
    }

    fn subquery_share(&self, subquery: &Subquery) -> f64 {
        match subquery.kind {
            SubqueryKind::Exists => {
                let rows = self.expected_rows(&subquery.relation, 0.0);
                (1.0 - (-rows).exp()).min(MAX_EXISTS_SHARE)
            }
            SubqueryKind::Any => {
                let inner = subquery.relation.columns();
                let rows = self.rows(&subquery.relation);
                self.match_share(&[&subquery.value], &|column| inner.contains(&column), rows)
            }
            _ => 0.5,
        }
    }

    /// Returns the share of a join's left rows that have a match among `right_rows` rows.
    pub fn match_share(&self, conditions: &[&Expr], is_right: &dyn Fn(ColumnId) -> bool, right_rows: f64) -> f64 {
        let reads_right = |expr: &Expr| expr.reads(is_right);
        let reads_left = |expr: &Expr| expr.reads(|column| !is_right(column));
        let mut conditions: Vec<&Expr> = conditions.iter().copied().flat_map(Expr::conjuncts).collect();
        let on_left: Vec<&Expr> = conditions.extract_if(.., |condition| !reads_right(condition)).collect();
        let on_right: Vec<&Expr> = conditions.extract_if(.., |condition| !reads_left(condition)).collect();
        let mut share = self.selectivity(&on_left);
        // The number of right rows that have the keys of one left row, if any has.
        let mut candidates = (right_rows * self.selectivity(&on_right)).max(1.0);
        let mut others = Vec::new();
        for condition in conditions {
            let mut sides = condition.as_equality().into_iter().flat_map(|(a, b)| [(a, b), (b, a)]);
            let Some((left, right)) = sides.find(|(left, right)| !reads_right(left) && !reads_left(right)) else {
                others.push(condition);
                continue;
            };
            let left = self.spread(left, Scope::All);
            let right = self.spread(right, Scope::All);
            let domain = left.domain(right);
            let present =
                if right.is_known { self.remaining_values(right, candidates) } else { domain.min(candidates) };
            share *= (1.0 - left.null_share) * (present / domain).min(1.0);
            candidates = (candidates / present).max(1.0);
        }
        share * (1.0 - (1.0 - self.selectivity(&others)).powf(candidates))
    }

    /// Returns the number of distinct values that remain in `rows` randomly chosen rows.
    pub(super) fn remaining_values(&self, spread: Spread, rows: f64) -> f64 {
        let table_rows = spread.source.map_or(0.0, |source| self.sources[source].rows);
        let missed = if rows < table_rows { (1.0 - rows / table_rows).powf(table_rows / spread.distinct) } else { 0.0 };
        (spread.distinct * (1.0 - missed)).min(rows).max(1.0)
    }
}
