//! Moves conditions towards the scans whose columns they read.
//!
//! A join written with commas is then no cross product. As in PostgreSQL, a subquery's columns are also not computed for
//! the rows that the enclosing query rejects.
//!
//! Invariant: the rows of the plan do not change. A condition that is volatile or has a correlated subquery stays.
//! In a plan with a security barrier, only leakproof conditions move below another filter or into a subquery.

use super::column_id::ColumnId;
use super::grouped::{separates_equal_values, varying_keys};
use super::leakproof::is_leakproof;
use super::optional::expand_optional_comparison;
use super::{Expr, ExprKind, Join, JoinKind, Relation};
use crate::stack;
use std::collections::{HashMap, HashSet};
use std::mem;

/// Pushes the conditions of filters and joins as far down as possible, also in subqueries.
pub(super) fn push_down_filters(relation: &mut Relation, has_barrier: bool) {
    push(relation, Vec::new(), has_barrier);
}

impl Relation {
    /// Keeps the rows that satisfy the conditions, which are tested as far down as possible. None may be volatile or
    /// have a correlated subquery.
    pub(crate) fn restrict(&mut self, conditions: Vec<Expr>, has_barrier: bool) {
        push(self, conditions, has_barrier);
    }
}

/// Applies `conditions` to `relation`, as far down as possible.
fn push(relation: &mut Relation, mut conditions: Vec<Expr>, has_barrier: bool) {
    let is_barrier = has_barrier && matches!(relation, Relation::Filter(..) | Relation::Project(..));
    let leaking: Vec<Expr> = conditions.extract_if(.., |condition| is_barrier && !is_leakproof(condition)).collect();
    let push = |input: &mut Relation, conditions| push(input, conditions, has_barrier);
    stack::grow(|| {
        relation.for_each_expr_mut(&mut |expr| push_in_subqueries(expr, has_barrier));
        match relation {
            Relation::Filter(input, condition) => {
                let (mut movable, fixed) = split(mem::take(condition));
                movable.append(&mut conditions);
                push(input, movable);
                conditions = fixed;
                *relation = mem::take(&mut **input);
            }
            Relation::Join(join) => conditions = push_into_join(join, mem::take(&mut conditions), has_barrier),
            Relation::Project(input, _) | Relation::Sort(input, _) => push(input, mem::take(&mut conditions)),
            Relation::Map(input, columns) if !columns.iter().any(|(_, expr)| expr.is_volatile()) => {
                let sources = columns.iter().map(|(column, expr)| (*column, expr.as_column())).collect();
                push(input, take_through(&mut conditions, &sources));
            }
            Relation::Aggregate(input, aggregate) if aggregate.sets.len() == 1 && !aggregate.keys.is_empty() => {
                // A condition must keep or drop all rows of a group.
                let varying = varying_keys(input, aggregate);
                let mut kept: Vec<Expr> =
                    conditions.extract_if(.., |condition| separates_equal_values(condition, &varying)).collect();
                let keys = aggregate.keys.iter().map(|(column, key)| (*column, key.as_column()));
                let results = aggregate
                    .calls
                    .iter()
                    .map(|(column, _)| *column)
                    .chain(aggregate.groupings.iter().map(|(column, _)| *column));
                push(input, take_through(&mut conditions, &keys.chain(results.map(|column| (column, None))).collect()));
                conditions.append(&mut kept);
            }
            Relation::Distinct(..) | Relation::Window(..) if !conditions.is_empty() && !relation.is_volatile() => {
                let mut taken = take_comparisons(&mut conditions, &group_keys(relation));
                relation.for_each_input_mut(&mut |input| push(input, mem::take(&mut taken)));
            }
            Relation::SetOperation(operation) if !conditions.is_empty() => {
                let taken = take_comparisons(&mut conditions, &operation.columns);
                for input in [&mut operation.left, &mut operation.right] {
                    let sources =
                        operation.columns.iter().copied().zip(input.columns().into_iter().map(Some)).collect();
                    let mut copies = taken.clone();
                    copies.iter_mut().for_each(|condition| rename(condition, &sources));
                    push(input, copies);
                }
            }
            _ => relation.for_each_input_mut(&mut |input| push(input, Vec::new())),
        }
        // The leaking conditions get a filter of their own, above all others.
        for conditions in [conditions, leaking].into_iter().filter(|conditions| !conditions.is_empty()) {
            *relation = mem::take(relation).filter(Some(Expr::conjunction(conditions)));
        }
    });
}

/// Removes the conditions that can be tested below an operator, and rewrites them for its input. `sources` has each
/// column that the operator defines, with the column that it copies, if any.
fn take_through(conditions: &mut Vec<Expr>, sources: &HashMap<ColumnId, Option<ColumnId>>) -> Vec<Expr> {
    let is_computed =
        |column| sources.get(&column).is_some_and(|source| source.is_none_or(|source| sources.contains_key(&source)));
    let mut taken: Vec<Expr> = conditions.extract_if(.., |condition| !condition.reads(is_computed)).collect();
    taken.iter_mut().for_each(|condition| rename(condition, sources));
    taken
}

/// Returns the columns that are equal within a group of DISTINCT, or within a partition of a window.
fn group_keys(operator: &Relation) -> Vec<ColumnId> {
    match operator {
        Relation::Distinct(_, keys) => keys.clone(),
        Relation::Window(_, window) => window.partition_by.iter().filter_map(Expr::as_column).collect(),
        _ => Vec::new(),
    }
}

/// Removes the conditions that only compare the given columns. They cannot fail on a row that an operator would have
/// dropped, and have one result for equal values such as 1.0 and 1.00.
fn take_comparisons(conditions: &mut Vec<Expr>, columns: &[ColumnId]) -> Vec<Expr> {
    let is_comparison = |condition: &mut Expr| {
        is_leakproof(condition) && !condition.reads(|column| !columns.contains(&column)) && !condition.has_subquery()
    };
    conditions.extract_if(.., is_comparison).collect()
}

fn rename(expr: &mut Expr, sources: &HashMap<ColumnId, Option<ColumnId>>) {
    if let ExprKind::Column(column) = &mut expr.kind
        && let Some(Some(source)) = sources.get(column)
    {
        *column = *source;
    }
    stack::grow(|| expr.for_each_operand_mut(&mut |operand| rename(operand, sources)));
}

fn push_in_subqueries(expr: &mut Expr, has_barrier: bool) {
    if let ExprKind::Subquery(subquery) = &mut expr.kind {
        push_down_filters(&mut subquery.relation, has_barrier);
    }
    stack::grow(|| expr.for_each_operand_mut(&mut |operand| push_in_subqueries(operand, has_barrier)));
}

/// Distributes the conditions from above the join and its own. Returns those that must stay above it.
fn push_into_join(join: &mut Join, mut above: Vec<Expr>, has_barrier: bool) -> Vec<Expr> {
    let left: HashSet<ColumnId> = join.left.columns().into_iter().collect();
    let right: HashSet<ColumnId> = join.right.columns().into_iter().collect();
    let (own, mut fixed) = split(mem::take(&mut join.condition));
    let mut own: Vec<Expr> = own.into_iter().flat_map(factor_equalities).collect();
    let take_without = |conditions: &mut Vec<Expr>, columns: &HashSet<ColumnId>| -> Vec<Expr> {
        conditions.extract_if(.., |condition| !condition.reads(|column| columns.contains(&column))).collect()
    };
    // A condition above an outer join can move to its preserved side, and its own condition to the other side.
    let (to_left, to_right) = match join.kind {
        JoinKind::Inner => {
            own.extend(above.drain(..).flat_map(factor_equalities));
            (take_without(&mut own, &right), take_without(&mut own, &left))
        }
        JoinKind::Left => (take_without(&mut above, &right), take_without(&mut own, &left)),
        JoinKind::Right => (take_without(&mut own, &right), take_without(&mut above, &left)),
        JoinKind::Full => (Vec::new(), Vec::new()),
    };
    push(&mut join.left, to_left, has_barrier);
    push(&mut join.right, to_right, has_barrier);
    own.append(&mut fixed);
    join.condition = Expr::conjunction(own);
    above
}

/// Turns `a = b AND c OR a = b AND d` into the conjuncts `a = b` and `c OR d`, so that a join can use `a = b` as a key.
fn factor_equalities(condition: Expr) -> Vec<Expr> {
    let ExprKind::Or(alternatives) = &condition.kind else { return vec![condition] };
    let mut alternatives: Vec<Vec<&Expr>> = alternatives.iter().map(Expr::conjuncts).collect();
    let is_same = |a: &Expr, b: &Expr| {
        a.as_equality().zip(b.as_equality()).is_some_and(|(own, (left, right))| a == b || own == (right, left))
    };
    let is_common = |own: &&Expr| {
        own.as_equality().is_some_and(|(left, right)| left.reads(|_| true) && right.reads(|_| true))
            && alternatives.iter().all(|conjuncts| conjuncts.iter().any(|other| is_same(own, other)))
    };
    let mut factored: Vec<Expr> =
        alternatives.first().into_iter().flatten().copied().filter(is_common).cloned().collect();
    if factored.is_empty() {
        return vec![condition];
    }
    for conjuncts in &mut alternatives {
        conjuncts.retain(|own| !factored.iter().any(|common| is_same(common, own)));
    }
    if alternatives.iter().all(|conjuncts| !conjuncts.is_empty()) {
        let rest = alternatives.into_iter().map(|own| Expr::conjunction(own.into_iter().cloned().collect()));
        factored.push(Expr::new(ExprKind::Or(rest.collect()), condition.ty.clone(), condition.position));
    }
    factored
}

/// Splits a condition into the conjuncts that can move and those that cannot.
fn split(condition: Expr) -> (Vec<Expr>, Vec<Expr>) {
    let mut movable = Vec::new();
    let mut fixed = Vec::new();
    let mut pending = vec![condition];
    while let Some(mut condition) = pending.pop() {
        if let ExprKind::And(operands) = &mut condition.kind {
            pending.extend(operands.drain(..).rev());
        } else if let Some(conjuncts) = expand_optional_comparison(&condition) {
            movable.extend(conjuncts);
        } else if condition.any(&mut |expr| matches!(&expr.kind, ExprKind::Subquery(query) if query.correlated))
            || condition.is_volatile()
        {
            fixed.push(condition);
        } else if condition.kind != ExprKind::Constant(true.into()) {
            movable.push(condition);
        }
    }
    (movable, fixed)
}
