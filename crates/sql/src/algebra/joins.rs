//! Orders inner joins so that each table is reached through an index, and marks the joins that can look their rows up.
//!
//! The order depends only on the conditions and the indexes, so a plan stays good while its tables grow.
//!
//! Invariant: the rows of the plan do not change, but their order can.

use super::bounds::{Reach, filtered_scan, index_bounds};
use super::column_id::ColumnId;
use super::{Expr, ExprKind, Join, JoinKind, Relation};
use crate::stack;
use std::collections::HashSet;
use std::mem;

/// The number of inputs beyond which a join keeps its written order, because choosing one takes cubic time.
const MAX_ORDERED_INPUTS: usize = 24;

/// Plans the joins of a relation whose filters have been pushed down.
pub(super) fn plan_joins(relation: &mut Relation) {
    stack::grow(|| {
        relation.for_each_expr_mut(&mut plan_subqueries);
        if (2..=MAX_ORDERED_INPUTS).contains(&count_inputs(relation, MAX_ORDERED_INPUTS)) {
            let mut inputs = Vec::new();
            let mut conditions = Vec::new();
            flatten(mem::take(relation), &mut inputs, &mut conditions);
            *relation = order(inputs, conditions);
            return;
        }
        relation.for_each_input_mut(&mut plan_joins);
        if let Relation::Join(join) = relation {
            join.lookup = can_look_up(join);
        }
    });
}

fn plan_subqueries(expr: &mut Expr) {
    if let ExprKind::Subquery(subquery) = &mut expr.kind {
        plan_joins(&mut subquery.relation);
    }
    stack::grow(|| expr.for_each_operand_mut(&mut plan_subqueries));
}

fn is_commutative(join: &Join) -> bool {
    let has_subquery = join.condition.any(&mut |expr| matches!(expr.kind, ExprKind::Subquery(_)));
    join.kind == JoinKind::Inner && !join.lateral && !has_subquery && !join.condition.is_volatile()
}

/// Counts the inputs of nested inner joins. It looks no further than `depth` levels down.
fn count_inputs(relation: &Relation, depth: usize) -> usize {
    match relation {
        Relation::Join(join) if depth > 0 && is_commutative(join) => {
            count_inputs(&join.left, depth - 1) + count_inputs(&join.right, depth - 1)
        }
        _ => 1,
    }
}

struct Input {
    relation: Relation,
    columns: HashSet<ColumnId>,
}

impl Input {
    fn is_read_by(&self, condition: &Expr) -> bool {
        condition.reads(|column| self.columns.contains(&column))
    }
}

fn flatten(mut relation: Relation, inputs: &mut Vec<Input>, conditions: &mut Vec<Expr>) {
    match &mut relation {
        Relation::Join(join) if is_commutative(join) => {
            flatten(mem::take(&mut *join.left), inputs, conditions);
            flatten(mem::take(&mut *join.right), inputs, conditions);
            conditions.extend(join.condition.conjuncts().into_iter().cloned());
        }
        _ => {
            plan_joins(&mut relation);
            inputs.push(Input { columns: relation.columns().into_iter().collect(), relation });
        }
    }
}

/// Starts with the input that reads the least, and then adds the one that the conditions so far restrict the most.
fn order(mut inputs: Vec<Input>, mut conditions: Vec<Expr>) -> Relation {
    let mut joined: Option<Relation> = None;
    loop {
        let is_ready = |condition: &Expr, next: usize| {
            inputs.iter().enumerate().all(|(index, input)| index == next || !input.is_read_by(condition))
        };
        let cost = |next: &usize| {
            let ready: Vec<&Expr> = conditions.iter().filter(|condition| is_ready(condition, *next)).collect();
            let is_connected = ready.iter().any(|condition| inputs[*next].is_read_by(condition));
            (joined.is_some() && !is_connected, reach(&inputs[*next].relation, &ready))
        };
        let Some(next) = (0..inputs.len()).min_by_key(cost) else { return joined.unwrap_or_default() };
        let ready: Vec<Expr> = match joined {
            Some(_) => conditions.extract_if(.., |condition| is_ready(condition, next)).collect(),
            None => Vec::new(),
        };
        let right = inputs.remove(next).relation;
        joined = Some(match joined {
            Some(left) => {
                let left = left.into();
                let right = right.into();
                let condition = Expr::conjunction(ready);
                let mut join = Join { kind: JoinKind::Inner, left, right, condition, lateral: false, lookup: false };
                join.lookup = can_look_up(&join);
                Relation::Join(Box::new(join))
            }
            None => right,
        });
    }
}

/// Returns true if the join's condition finds the right rows through an index, and better than their own filters do.
fn can_look_up(join: &Join) -> bool {
    matches!(join.kind, JoinKind::Inner | JoinKind::Left)
        && !join.lateral
        && !join.right.is_volatile()
        && match filtered_scan(&join.right) {
            Some(_) => reach(&join.right, &[&join.condition]) < reach(&join.right, &[]),
            None => super::lookup_key(join).is_some(),
        }
}

/// Estimates how much a relation reads if the conditions are applied to it.
fn reach(mut relation: &Relation, conditions: &[&Expr]) -> Reach {
    let mut conditions = conditions;
    loop {
        if let Some((scan, mut own)) = filtered_scan(relation) {
            // A table without any index, such as the events of a consumer, is best read first.
            if scan.table.indexes.is_empty() {
                return Reach::Key;
            }
            own.extend(conditions);
            return Reach::of(&scan.table, &index_bounds(scan, &own, &[]));
        }
        conditions = &[];
        relation = match relation {
            Relation::Unit | Relation::Values { .. } | Relation::Limit(..) => return Reach::Key,
            Relation::Join(join) => &join.left,
            Relation::Filter(input, _)
            | Relation::Map(input, _)
            | Relation::Project(input, _)
            | Relation::Sort(input, _)
            | Relation::Lock(input, _) => input,
            // Such a relation has no index, so it is best read first.
            _ => return Reach::Prefix,
        };
    }
}
