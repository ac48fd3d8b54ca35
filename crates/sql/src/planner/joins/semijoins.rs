//! Chooses between the two forms of a semijoin in a filter.
//!
//! `EXISTS (SELECT FROM t WHERE t.k = x)` looks up the rows of `t` for each `x`. `x IN (SELECT k FROM t)` reads `t`
//! once, and then either tests `x` in a hash table, or looks up the values of `k` in an index on `x`.
//!
//! Invariant: only a conjunct of a filter changes its form, because IN can be NULL where EXISTS is false.

use super::equalities::equality;
use super::graph::{column_of, keeps_order, passes_conditions};
use crate::algebra::{
    ColumnId, Estimate, Executor, Expr, ExprKind, JoinKind, Relation, Subplan, Subquery, SubqueryKind,
};
use crate::catalog::TypeId;
use crate::planner::context::{Goal, Planner};
use crate::planner::operators;
use crate::stack;
use std::mem;

/// The written form stays unless the other has less than this share of its cost.
const CLEAR_GAIN: f64 = 0.75;

/// Plans a filter with the cheaper form of each semijoin. Returns `None` if there is no choice.
pub(super) fn plan(p: &mut Planner<'_>, input: &Relation, condition: &Expr, goal: &Goal) -> Option<Subplan> {
    (p.executor == Executor::Row && condition.may_wait() && !p.is_hurried()).then_some(())?;
    let mut conjuncts: Vec<Expr> = Vec::new();
    let mut best = None::<Subplan>;
    for (index, conjunct) in condition.conjuncts().into_iter().enumerate() {
        let Some(other) = (!p.is_hurried()).then(|| other_form(p, conjunct)).flatten() else { continue };
        let known = best.take().unwrap_or_else(|| {
            conjuncts.extend(condition.conjuncts().into_iter().cloned());
            operators::filter(p, input, condition, goal)
        });
        let written = mem::replace(&mut conjuncts[index], other);
        let rewritten = operators::filter(p, input, &Expr::conjunction(conjuncts.clone()), goal);
        // Both forms have the same rows, even if their estimates differ.
        let cost = |plan: &Subplan| p.cost_for(goal, Estimate { rows: known.estimate().rows, ..plan.estimate() });
        if cost(&rewritten) < CLEAR_GAIN * cost(&known) {
            best = Some(rewritten);
        } else {
            conjuncts[index] = written;
            best = Some(known);
        }
    }
    best
}

fn other_form(p: &Planner<'_>, condition: &Expr) -> Option<Expr> {
    let ExprKind::Subquery(subquery) = &condition.kind else { return None };
    let other = match subquery.kind {
        _ if subquery.relation.has_effects() || subquery.value.is_volatile() => None,
        SubqueryKind::Exists if subquery.correlated => as_membership(subquery),
        SubqueryKind::Any => as_exists(subquery, p.bound.has_barrier()),
        _ => None,
    };
    Some(Expr::new(ExprKind::Subquery(Box::new(other?)), TypeId::BOOL, condition.position))
}

/// Turns IN or ANY into EXISTS, if the comparison can move towards the tables.
fn as_exists(subquery: &Subquery, has_barrier: bool) -> Option<Subquery> {
    let test = &subquery.value;
    let is_plain = !test.may_wait() && !test.any(&mut |part| matches!(part.kind, ExprKind::Operand));
    (is_plain && passes_conditions(&subquery.relation)).then_some(())?;
    let own_columns = subquery.relation.columns();
    let mut outer_columns = subquery.outer_columns.clone();
    test.for_each_column(&mut |column| outer_columns.extend((!own_columns.contains(&column)).then_some(column)));
    outer_columns.sort_unstable();
    outer_columns.dedup();
    (!outer_columns.is_empty()).then_some(())?;
    let mut relation = subquery.relation.clone();
    relation.restrict(test.conjuncts().into_iter().cloned().collect(), has_barrier);
    let value = Expr::constant(true, TypeId::BOOL);
    Some(Subquery { kind: SubqueryKind::Exists, relation, value, outer_columns, correlated: true, digest: None })
}

/// Turns EXISTS into an uncorrelated IN, if all that it needs from enclosing queries is one equality of columns.
fn as_membership(subquery: &Subquery) -> Option<Subquery> {
    let is_outer = |column: ColumnId| subquery.outer_columns.contains(&column);
    let mut relation = rows_of_exists(&subquery.relation).clone();
    let mut correlation = Vec::new();
    take_conditions(&mut relation, &is_outer, &mut correlation);
    let [correlation] = correlation.as_slice() else { return None };
    let (outer, inner) = correlation.as_join_key(&is_outer, &|column| !is_outer(column))?;
    column_of(outer)?;
    let column = column_of(inner)?;
    let mut is_correlated = false;
    for operator in relation.operators() {
        is_correlated |= matches!(operator, Relation::CommonTableScan { correlated: true, .. });
        operator.for_each_expr(&mut |expr| is_correlated |= expr.reads(is_outer));
    }
    if is_correlated {
        return None;
    }
    Some(Subquery {
        kind: SubqueryKind::Any,
        relation: Relation::Project(relation.into(), vec![column]).into(),
        value: equality(correlation, outer, inner)?,
        outer_columns: Vec::new(),
        correlated: false,
        digest: None,
    })
}

/// Skips the operators that do not decide whether a relation has a row.
fn rows_of_exists(mut relation: &Relation) -> &Relation {
    let is_positive =
        |count: &Expr| count.as_constant().is_some_and(|count| count.try_get::<i64>().is_some_and(|n| n > 0));
    loop {
        relation = match relation {
            Relation::Project(input, _) | Relation::Map(input, _) | Relation::Sort(input, _) => input,
            Relation::Limit(input, limit)
                if limit.offset.is_none() && limit.count.as_ref().is_some_and(is_positive) =>
            {
                input
            }
            _ => return relation,
        };
    }
}

/// Removes the conditions on outer columns that could be tested on the relation's result instead.
pub(super) fn take_conditions(relation: &mut Relation, is_outer: &dyn Fn(ColumnId) -> bool, taken: &mut Vec<Expr>) {
    stack::grow(|| match relation {
        Relation::Filter(input, condition) => {
            let (correlated, own): (Vec<Expr>, Vec<Expr>) =
                condition.conjuncts().into_iter().cloned().partition(|part| part.reads(is_outer));
            taken.extend(correlated);
            take_conditions(input, is_outer, taken);
            let condition = (!own.is_empty()).then(|| Expr::conjunction(own));
            *relation = mem::take(&mut **input).filter(condition);
        }
        Relation::Join(join) if keeps_order(join.kind) && !join.lateral => {
            take_conditions(&mut join.left, is_outer, taken);
            if join.kind == JoinKind::Inner {
                take_conditions(&mut join.right, is_outer, taken);
            }
        }
        _ => {}
    });
}
