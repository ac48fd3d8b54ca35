//! Passes the values of columns through equalities to the scans of other tables, which can then skip fragments.
//!
//! With `a.tenant = 1 AND b.tenant = a.tenant`, only the rows of `b` with that tenant matter. The same holds for the
//! padded side of an outer join, and within a correlated subquery. No condition is added, because the planner would
//! take it for a further one that removes rows.
//!
//! Invariant: the result of the statement stays the same if a scan omits any of the rows outside its implied bounds.

use super::column_id::ColumnId;
use super::implication::as_text;
use super::leakproof::is_leakproof;
use super::{Bound, BoundKind, Expr, ExprKind, ImpliedBound, JoinKind, Plan, Relation, Table};
use crate::stack;
use std::sync::Arc;

/// The number of columns and values beyond which no further ones are followed.
const MAX_FACTS: usize = 128;

impl ImpliedBound {
    /// Returns the same as a bound that no condition states.
    pub fn bound(&self) -> Bound<'_> {
        let value: &Expr = &self.value;
        let kind = if self.is_array { BoundKind::InArray(value) } else { BoundKind::OneOf(vec![value]) };
        Bound::derived(self.column, kind)
    }
}

impl Expr {
    /// Returns true for a call of `gateway_region()`.
    pub(crate) fn is_gateway_region(&self) -> bool {
        matches!(&self.kind, ExprKind::Call(call) if call.function.implementation == "gateway_region")
    }

    /// Returns true if the value is known before the statement reads a row, and never changes.
    pub fn is_fixed(&self) -> bool {
        self.is_constant() || self.is_gateway_region()
    }
}

/// States that a column equals a value, or an element of an array. It is therefore not NULL.
#[derive(Clone, PartialEq)]
struct Fact {
    column: ColumnId,
    /// The column that a condition compares with the value.
    origin: ColumnId,
    value: Arc<Expr>,
    is_array: bool,
}

#[derive(Clone, Default)]
struct Facts(Vec<Fact>);

impl Facts {
    fn add(&mut self, fact: Fact) {
        if self.0.len() < MAX_FACTS && !self.0.contains(&fact) {
            self.0.push(fact);
        }
    }

    fn and(mut self, other: Facts) -> Facts {
        other.0.into_iter().for_each(|fact| self.add(fact));
        self
    }

    /// Returns the facts that pairs of equal columns give their second columns.
    fn through(&self, pairs: &[(ColumnId, ColumnId)]) -> Facts {
        let mut passed = Facts::default();
        for (from, to) in pairs {
            for fact in self.0.iter().filter(|fact| fact.column == *from) {
                passed.add(Fact { column: *to, ..fact.clone() });
            }
        }
        passed
    }

    /// Adds all that follows if the two columns of each pair are equal.
    fn equating(mut self, mut pairs: Vec<(ColumnId, ColumnId)>) -> Facts {
        pairs.extend(reversed(&pairs));
        loop {
            let count = self.0.len();
            let passed = self.through(&pairs);
            self = self.and(passed);
            if self.0.len() == count {
                return self;
            }
        }
    }

    /// Adds all that follows if a condition is true.
    fn given(mut self, condition: &Expr) -> Facts {
        let mut pairs = Vec::new();
        for conjunct in condition.conjuncts() {
            let (left, right, is_array) = match (&conjunct.kind, conjunct.as_equality()) {
                (_, Some((left, right))) => (left, right, false),
                (ExprKind::Any(call), _) if call.comparison() == Some("=") => {
                    (&call.arguments[0], &call.arguments[1], true)
                }
                _ => continue,
            };
            let (column, value) = match (as_text(left).as_column(), as_text(right).as_column()) {
                (Some(first), Some(second)) if !is_array => {
                    pairs.push((first, second));
                    continue;
                }
                (Some(column), None) => (column, right),
                (None, Some(column)) if !is_array => (column, left),
                _ => continue,
            };
            if value.is_fixed() {
                self.add(Fact { column, origin: column, value: Arc::new(value.clone()), is_array });
            }
        }
        self.equating(pairs)
    }
}

fn reversed(pairs: &[(ColumnId, ColumnId)]) -> Vec<(ColumnId, ColumnId)> {
    pairs.iter().map(|(first, second)| (*second, *first)).collect()
}

/// Returns each of the columns that only copies another, followed by that other one.
fn copies(columns: &[(ColumnId, Expr)]) -> Vec<(ColumnId, ColumnId)> {
    columns.iter().filter_map(|(column, expr)| Some((*column, as_text(expr).as_column()?))).collect()
}

/// Returns what holds for all rows of a relation. `outer` holds for the columns of the enclosing queries.
fn known(relation: &Relation, outer: &Facts) -> Facts {
    stack::grow(|| match relation {
        Relation::Filter(input, condition) => known(input, outer).given(condition),
        Relation::Map(input, columns) => known(input, outer).equating(copies(columns)),
        Relation::Project(input, _)
        | Relation::Sort(input, _)
        | Relation::Limit(input, _)
        | Relation::Distinct(input, _)
        | Relation::Window(input, _)
        | Relation::With(input, _) => known(input, outer),
        Relation::Aggregate(input, aggregate) if aggregate.sets.len() == 1 => {
            outer.clone().and(known(input, outer).through(&reversed(&copies(&aggregate.keys))))
        }
        Relation::Join(join) => match join.kind {
            JoinKind::Inner => known(&join.left, outer).and(known(&join.right, outer)).given(&join.condition),
            JoinKind::Left => known(&join.left, outer),
            JoinKind::Right => known(&join.right, outer),
            JoinKind::Full => outer.clone(),
        },
        _ => outer.clone(),
    })
}

/// Returns true if an operator could fail on a row that an outer join pads only because its match has been omitted.
fn may_fail_on_padding(relation: &Relation) -> bool {
    let mut may_fail = matches!(relation, Relation::Aggregate(..));
    relation.for_each_expr(&mut |expr| may_fail = may_fail || !is_leakproof(expr));
    let pads = |operator: &Relation| matches!(operator, Relation::Join(join) if join.kind != JoinKind::Inner);
    let mut has_padding = false;
    if may_fail {
        relation.for_each_input(&mut |input| has_padding |= input.operators().into_iter().any(pads));
    }
    has_padding
}

struct Pass<'a> {
    is_useful: &'a dyn Fn(&Table, usize) -> bool,
}

impl Pass<'_> {
    /// The rows of the relation that contradict `wanted` have no effect on the result.
    fn visit(&self, relation: &mut Relation, outer: &Facts, wanted: Facts) {
        stack::grow(|| {
            self.visit_subqueries(relation, outer);
            let keeps_wanted = wanted.0.is_empty() || !may_fail_on_padding(relation);
            self.visit_inputs(relation, outer, if keeps_wanted { wanted } else { Facts::default() });
        });
    }

    /// A subquery also runs for the rows that are not wanted, so it gets only what holds for all.
    fn visit_subqueries(&self, relation: &mut Relation, outer: &Facts) {
        let mut is_correlated = false;
        relation.for_each_subquery(&mut |subquery| is_correlated |= subquery.correlated);
        let mut facts = outer.clone();
        if is_correlated {
            relation.for_each_input(&mut |input| facts = std::mem::take(&mut facts).and(known(input, outer)));
        }
        relation.for_each_subquery_mut(&mut |subquery| self.visit(&mut subquery.relation, &facts, Facts::default()));
    }

    fn visit_inputs(&self, relation: &mut Relation, outer: &Facts, wanted: Facts) {
        match relation {
            Relation::Scan(scan) => {
                let mut implied = Vec::new();
                for Fact { column, origin, value, is_array } in wanted.0 {
                    let index = scan.columns.iter().position(|own| *own == column && column != origin);
                    if let Some(index) = index.filter(|index| (self.is_useful)(&scan.table, *index)) {
                        implied.push(ImpliedBound { column: index, value, is_array });
                    }
                }
                scan.implied = implied;
            }
            Relation::Filter(input, condition) if !condition.is_volatile() => {
                let wanted = wanted.and(known(input, outer)).given(condition);
                self.visit(input, outer, wanted);
            }
            Relation::Map(input, columns) if !columns.iter().any(|(_, expr)| expr.is_volatile()) => {
                self.visit(input, outer, wanted.equating(copies(columns)));
            }
            Relation::Project(input, _) | Relation::Sort(input, _) => self.visit(input, outer, wanted),
            Relation::Aggregate(input, aggregate) if aggregate.sets.len() == 1 => {
                self.visit(input, outer, wanted.through(&copies(&aggregate.keys)));
            }
            Relation::Join(join) => {
                let left = known(&join.left, outer);
                let right = known(&join.right, outer);
                let matched = |facts: Facts| wanted.clone().and(facts).given(&join.condition);
                // A preserved row matters even without a match.
                let (to_left, to_right) = match join.kind {
                    JoinKind::Inner => {
                        let both = matched(left.clone().and(right));
                        (both.clone(), both)
                    }
                    JoinKind::Left => (wanted.clone(), matched(left.clone())),
                    JoinKind::Right => (matched(right), wanted.clone()),
                    JoinKind::Full => (Facts::default(), Facts::default()),
                };
                self.visit(&mut join.left, outer, to_left);
                self.visit(&mut join.right, if join.lateral { &left } else { outer }, to_right);
            }
            _ => relation.for_each_input_mut(&mut |input| self.visit(input, outer, Facts::default())),
        }
    }
}

impl Plan {
    /// Sets the [implied bounds](super::Scan::implied) of all scans in an optimized plan. `is_useful` tells whether the
    /// column with an index decides where the rows of a table are stored.
    pub fn imply_bounds(&mut self, is_useful: &dyn Fn(&Table, usize) -> bool) {
        Pass { is_useful }.visit(&mut self.root, &Facts::default(), Facts::default());
    }
}
