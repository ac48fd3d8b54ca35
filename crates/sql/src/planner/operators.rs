//! Descends the algebra, and plans the operators that offer no choice.

use super::context::{Goal, Planner};
use super::{cost, joins, paths};
use crate::algebra::{
    self, Aggregate, ColumnId, CommonTable, Cost, Estimate, Executor, Expr, ExprKind, Limit, Recursion, Relation,
    SetOperation, SetOperator, SortKey, Subplan, SubqueryKind, Window,
};
use crate::stack;

/// The assumed number of iterations of a recursion.
const ITERATIONS: f64 = 10.0;
/// The assumed share of its input that a LIMIT reads if its count is unknown.
const UNKNOWN_LIMIT: f64 = 0.1;

/// Plans a bound relation.
pub(super) fn plan(p: &mut Planner<'_>, relation: &Relation, goal: &Goal) -> Subplan {
    p.effort += 1;
    stack::grow(|| joins::plan(p, relation, goal).unwrap_or_else(|| as_written(p, relation, goal)))
}

/// Plans the subqueries in a copy of a bound expression that the statement evaluates this many times.
pub(super) fn plan_subqueries(p: &mut Planner<'_>, expr: &mut Expr, evaluations: f64) {
    expr.walk_mut(&mut |part| {
        if let ExprKind::Subquery(subquery) = &mut part.kind {
            let runs = if subquery.correlated { evaluations } else { 1.0 };
            let goal = Goal { rows: (subquery.kind == SubqueryKind::Exists).then_some(1.0), ..Goal::all(runs) };
            subquery.relation = plan(p, &subquery.relation, &goal);
        }
    });
}

/// Plans the inputs of an operator, and keeps the operator itself.
pub(super) fn as_written(p: &mut Planner<'_>, relation: &Relation, goal: &Goal) -> Subplan {
    let all = Goal::all(goal.runs);
    let operator = match relation {
        Relation::Unit | Relation::Values { .. } | Relation::Functions { .. } | Relation::CommonTableScan { .. } => {
            relation.clone()
        }
        Relation::Scan(scan) => return paths::choose(p, scan, goal),
        Relation::Filter(input, condition) => return filter(p, input, condition, goal),
        Relation::Map(input, columns) => {
            let goal = p.below_map(goal, columns);
            Relation::Map(plan(p, input, &goal), columns.clone())
        }
        Relation::Project(input, columns) => Relation::Project(plan(p, input, goal), columns.clone()),
        Relation::Join(_) => return joins::plan_join(p, relation, Vec::new(), goal),
        Relation::Aggregate(input, aggregate) => {
            let planned = aggregated(p, input, aggregate, goal);
            return skipping_duplicates(p, relation, planned, goal);
        }
        Relation::Window(input, window) => Relation::Window(plan(p, input, &all), window.clone()),
        Relation::Distinct(input, columns) => {
            let below = below_distinct(p, input, columns, goal);
            let distinct = Relation::Distinct(plan(p, input, &below), columns.clone());
            let planned = finish(p, distinct, goal);
            return skipping_duplicates(p, relation, planned, goal);
        }
        Relation::Sort(input, keys) => return sort(p, input, keys, goal),
        Relation::Limit(input, limit) => {
            let is_limited = limit.count.is_some() && limit.ties.is_empty();
            let goal = Goal { rows: limited_rows(p, input, limit), is_limited, ..all };
            Relation::Limit(plan(p, input, &goal), limit.clone())
        }
        Relation::Lock(input, locks) => {
            let goal = unordered(p, goal);
            let mut input = plan(p, input, &goal);
            keep_columns_for_recheck(&mut input);
            Relation::Lock(input, locks.clone())
        }
        Relation::SetOperation(operation) => {
            let is_streaming = operation.all && operation.operator == SetOperator::Union;
            let goal = if is_streaming { unordered(p, goal) } else { all };
            Relation::SetOperation(Box::new(SetOperation {
                left: plan(p, &operation.left, &goal),
                right: plan(p, &operation.right, &goal),
                columns: operation.columns.clone(),
                ..**operation
            }))
        }
        Relation::With(input, tables) => {
            let tables = tables.iter().map(|table| common_table(p, table, goal.runs)).collect();
            Relation::With(plan(p, input, &all), tables)
        }
        Relation::Recursion(recursion) => Relation::Recursion(Box::new(Recursion {
            initial: plan(p, &recursion.initial, &all),
            step: plan(p, &recursion.step, &Goal::all(goal.runs * ITERATIONS)),
            columns: recursion.columns.clone(),
            ..**recursion
        })),
        Relation::Modify(input, modify) => Relation::Modify(plan(p, input, &all), modify.clone()),
    };
    finish(p, operator, goal)
}

/// Makes the views and subqueries below a lock pass on all their columns, from which a changed row is computed again.
fn keep_columns_for_recheck(relation: &mut Relation) {
    stack::grow(|| match relation {
        Relation::Filter(input, _) | Relation::Map(input, _) | Relation::Sort(input, _) | Relation::With(input, _) => {
            keep_columns_for_recheck(input);
        }
        Relation::Project(input, columns) => {
            keep_columns_for_recheck(input);
            *columns = input.written_columns();
        }
        Relation::Join(join) => {
            keep_columns_for_recheck(&mut join.left);
            keep_columns_for_recheck(&mut join.right);
        }
        _ => {}
    });
}

/// Plans a filter without changing its condition.
pub(super) fn filter(p: &mut Planner<'_>, input: &Relation, condition: &Expr, goal: &Goal) -> Subplan {
    let mut below = goal.clone();
    below.conditions.extend(condition.conjuncts().into_iter().cloned());
    let input = plan(p, input, &below);
    let input_rows = input.estimate().rows;
    let mut planned = finish(p, Relation::Filter(input, condition.clone()), goal);
    // An index has already applied some of the conditions to the input.
    if let Some((scan, _)) = algebra::filtered_scan(&planned) {
        let rows = p.estimator.table_rows(scan) * p.estimator.scan_selectivity(scan, &below.conjuncts());
        planned.estimate_mut().rows = rows.min(input_rows).max(1.0);
    }
    planned
}

/// Returns the goal for an input that receives neither conditions nor an order.
fn unordered(p: &Planner<'_>, goal: &Goal) -> Goal {
    Goal { rows: p.without_conditions(goal).rows.filter(|_| goal.order.is_empty()), ..Goal::all(goal.runs) }
}

/// Plans an aggregate. `min` and `max` may instead read the first row of an ordered scan.
fn aggregated(p: &mut Planner<'_>, input: &Relation, aggregate: &Aggregate, goal: &Goal) -> Subplan {
    let below = below_aggregate(p, aggregate, goal);
    let operator = Relation::Aggregate(plan(p, input, &below), Box::new(aggregate.clone()));
    let written = finish(p, operator, goal);
    if let Some(sorted) = sorted_groups(p, input, aggregate, goal, written.estimate().rows) {
        let is_cheaper = p.cost_for(goal, sorted.estimate()) < p.cost_for(goal, written.estimate());
        return if is_cheaper { sorted } else { written };
    }
    let Some(rewritten) = paths::extremes::rewrite(p, input, aggregate) else { return written };
    let rewritten = plan(p, &rewritten, &Goal::all(goal.runs));
    let is_cheaper = rewritten.estimate().cost.total < written.estimate().cost.total;
    if is_cheaper && paths::extremes::is_ordered(&rewritten) { rewritten } else { written }
}

/// Plans a GROUP BY below a LIMIT on an input that has the wanted order, if an index delivers that.
fn sorted_groups(
    p: &mut Planner<'_>,
    input: &Relation,
    aggregate: &Aggregate,
    goal: &Goal,
    groups: f64,
) -> Option<Subplan> {
    let is_key = |key: &&SortKey| aggregate.sorted_column(&key.expr).is_some();
    let order: Vec<SortKey> = goal.order.iter().take_while(is_key).cloned().collect();
    (!order.is_empty() && p.executor == Executor::Row && !p.is_hurried()).then_some(())?;
    let wanted_groups = p.without_conditions(goal).rows?;
    // A group ends with the first row of the next.
    let rows = Some(wanted_groups * p.estimator.rows(input) / groups + 1.0);
    let order = p.below_map(&Goal { order, ..Goal::all(goal.runs) }, &aggregate.keys).order;
    let below = Goal { order, rows, ..below_aggregate(p, aggregate, goal) };
    let input = plan(p, input, &below);
    let read = input.estimate();
    (read.sorted_keys > 0).then_some(())?;
    let keys: Vec<&Expr> = below.order.iter().take(read.sorted_keys).map(|key| &key.expr).collect();
    let runs = p.estimator.groups(&keys, read.rows);
    let mut planned = finish(p, Relation::Aggregate(input, Box::new(aggregate.clone())), goal);
    let total = planned.estimate().cost.total + runs * cost::REOPEN;
    let startup = read.cost.startup + (total - read.cost.startup) / runs;
    *planned.estimate_mut() =
        Estimate { sorted_keys: read.sorted_keys, ..Estimate::new(groups, Cost { startup, total }) };
    Some(planned)
}

/// Returns the plan of an operator, or else a cheaper one whose scan omits the duplicates that the operator would drop.
fn skipping_duplicates(p: &mut Planner<'_>, operator: &Relation, planned: Subplan, goal: &Goal) -> Subplan {
    // A repeated scan may be served from a copy of the rows, which must have all of them.
    if p.executor != Executor::Row || goal.runs > 1.0 || p.is_hurried() {
        return planned;
    }
    let Some(scan) = paths::choose_distinct(p, operator) else { return planned };
    let mut skipping = with_scan(p, operator.clone(), &scan, &Goal::all(goal.runs));
    skipping.estimate_mut().rows = planned.estimate().rows;
    if p.cost_for(goal, skipping.estimate()) < p.cost_for(goal, planned.estimate()) { skipping } else { planned }
}

/// Plans a chain of operators as it is written, given the plan of the scan at its end.
fn with_scan(p: &mut Planner<'_>, mut operator: Relation, scan: &Subplan, goal: &Goal) -> Subplan {
    if matches!(operator, Relation::Scan(_)) {
        return scan.clone();
    }
    operator.for_each_subplan_mut(&mut |input| {
        let bound = std::mem::take(input).into_relation();
        *input = stack::grow(|| with_scan(p, bound, scan, goal));
    });
    finish(p, operator, goal)
}

/// Passes on the order, and the number of rows among which DISTINCT finds the wanted ones.
fn below_distinct(p: &Planner<'_>, input: &Relation, columns: &[ColumnId], goal: &Goal) -> Goal {
    let goal = p.without_conditions(goal);
    let Some(wanted) = goal.rows.filter(|_| p.executor == Executor::Row) else { return Goal::all(goal.runs) };
    let input_rows = p.estimator.rows(input);
    let is_limited = goal.is_limited && !goal.order.is_empty();
    Goal { rows: Some(wanted * input_rows / p.estimator.column_groups(columns, input_rows)), is_limited, ..goal }
}

/// Passes on the conditions on the keys of a plain GROUP BY.
fn below_aggregate(p: &Planner<'_>, aggregate: &Aggregate, goal: &Goal) -> Goal {
    let is_result = |read: ColumnId| {
        aggregate.calls.iter().any(|(column, _)| *column == read)
            || aggregate.groupings.iter().any(|(column, _)| *column == read)
    };
    let passes = |condition: &&Expr| aggregate.sets.len() == 1 && !condition.reads(is_result);
    let conditions = goal.conditions.iter().filter(passes).cloned().collect();
    p.below_map(&Goal { conditions, ..Goal::all(goal.runs) }, &aggregate.keys)
}

fn common_table(p: &mut Planner<'_>, table: &CommonTable, runs: f64) -> CommonTable {
    CommonTable {
        name: table.name.clone(),
        column_names: table.column_names.clone(),
        relation: plan(p, &table.relation, &Goal::all(if table.correlated { runs } else { 1.0 })),
        ..*table
    }
}

/// Returns the number of input rows that a LIMIT reads.
fn limited_rows(p: &Planner<'_>, input: &Relation, limit: &Limit) -> Option<f64> {
    let (offset, count) = p.estimator.limit(limit);
    let count = count.or_else(|| limit.count.as_ref().map(|_| p.estimator.rows(input) * UNKNOWN_LIMIT))?;
    Some(offset + count)
}

fn sort(p: &mut Planner<'_>, input: &Relation, keys: &[SortKey], goal: &Goal) -> Subplan {
    let is_limited = goal.is_limited && goal.conditions.is_empty() && goal.order.is_empty();
    let goal = Goal { order: keys.to_vec(), is_limited, ..unordered(p, goal) };
    let input = plan(p, input, &goal);
    let estimate = Estimate { sorted_keys: 0, ..p.sorted(&goal, input.estimate()) };
    let mut keys = goal.order;
    for key in &mut keys {
        plan_subqueries(p, &mut key.expr, goal.runs * estimate.rows);
    }
    Subplan::new(Relation::Sort(input, keys), estimate)
}

/// Completes an operator whose inputs are planned: plans the subqueries in its own expressions, and estimates it.
pub(super) fn finish(p: &mut Planner<'_>, mut operator: Relation, goal: &Goal) -> Subplan {
    let inputs = input_estimates(&operator);
    let input_rows: Vec<f64> = inputs.iter().map(|input| input.rows).collect();
    let rows = p.estimator.operator_rows(&operator, &input_rows);
    let is_streaming =
        matches!(operator, Relation::Filter(..) | Relation::Map(..) | Relation::Project(..) | Relation::Distinct(..));
    let sorted_keys = inputs.first().filter(|_| is_streaming).map_or(0, |input| input.sorted_keys);
    let may_stop_early = is_streaming && sorted_keys >= goal.order.len();
    let read_share = goal.rows.filter(|_| may_stop_early).map_or(1.0, |wanted| (wanted / rows).min(1.0));
    let evaluations = goal.runs * (input_rows.iter().sum::<f64>() * read_share).max(1.0);
    operator.for_each_expr_mut(&mut |expr| plan_subqueries(p, expr, evaluations));
    let cost = operator_cost(p, &operator, &inputs, rows, goal.runs);
    Subplan::new(operator, Estimate { sorted_keys, ..Estimate::new(rows, cost) })
}

fn input_estimates(operator: &Relation) -> Vec<Estimate> {
    let mut estimates = Vec::new();
    operator.for_each_subplan(&mut |input| estimates.push(input.estimate()));
    estimates
}

/// Returns the cost of an operator that yields `rows` rows in each of its runs, including that of its inputs.
fn operator_cost(p: &Planner<'_>, operator: &Relation, inputs: &[Estimate], rows: f64, runs: f64) -> Cost {
    let input_cost = inputs.iter().fold(Cost::default(), |sum, input| sum + input.cost);
    let input_rows: f64 = inputs.iter().map(|input| input.rows).sum();
    let mut exprs = Cost::default();
    operator.for_each_expr(&mut |expr| exprs = exprs + cost::repeated_evaluation(expr, input_rows.max(1.0), runs));
    let streamed = input_cost + exprs;
    let output = Cost::during_rows(rows * cost::ROW);
    let hashing = input_rows * cost::HASH_PROBE + rows * cost::STORED_ROW;
    match operator {
        Relation::Unit
        | Relation::Scan(_)
        | Relation::Values { .. }
        | Relation::Functions { .. }
        | Relation::CommonTableScan { .. } => streamed + output,
        Relation::Filter(..) | Relation::Map(..) | Relation::Project(..) | Relation::With(..) => streamed,
        Relation::Join(_) | Relation::Distinct(..) => streamed + Cost::during_rows(hashing),
        Relation::Aggregate(..) => Cost::before_rows(streamed.total + hashing) + output,
        Relation::Window(_, window) => window_cost(window, Estimate::new(rows, streamed)),
        Relation::Sort(..) => cost::sort(Estimate::new(rows, streamed), 1.0, None),
        Relation::Limit(_, limit) => {
            let input = Estimate::new(input_rows, input_cost);
            let (offset, _) = p.estimator.limit(limit);
            Cost { startup: input.cost_of_first(offset), total: input.cost_of_first(offset + rows) }
        }
        Relation::Lock(..) => streamed + Cost::during_rows(rows * cost::LOCKED_ROW),
        Relation::SetOperation(operation) if operation.all && operation.operator == SetOperator::Union => {
            Cost { startup: operation.left.estimate().cost.startup, total: input_cost.total }
        }
        Relation::SetOperation(_) => streamed + Cost::during_rows(hashing),
        Relation::Recursion(recursion) => {
            let steps = ITERATIONS * (cost::REOPEN + recursion.step.estimate().cost.total);
            recursion.initial.estimate().cost + Cost::during_rows(steps + rows * cost::STORED_ROW)
        }
        Relation::Modify(..) => Cost::before_rows(streamed.total + input_rows * cost::WRITTEN_ROW),
    }
}

fn window_cost(window: &Window, input: Estimate) -> Cost {
    let calls = window.calls.len() as f64 * (cost::OPERATION + cost::STORED_ROW);
    cost::sort(input, 1.0, None) + Cost::during_rows(input.rows * calls)
}
