//! Computes `min` and `max` from the first row of an ordered scan.
//!
//! Invariant: the aggregate stays, so that its input can lose all rows but one that has the result.

use crate::algebra::{
    self, Aggregate, AggregateCall, ColumnId, Executor, Expr, JoinKind, Limit, Order, Relation, SortKey, Subplan, Test,
};
use crate::catalog::TypeId;
use crate::planner::context::{Location, Planner};

/// The number of aggregates beyond which they share one scan.
const MAX_SCANS: usize = 16;

/// Returns a relation with the same row as an aggregate, but with one scan for each call.
pub(in crate::planner) fn rewrite(p: &mut Planner<'_>, input: &Relation, aggregate: &Aggregate) -> Option<Relation> {
    let calls = &aggregate.calls;
    let has_one_group = aggregate.keys.is_empty() && aggregate.sets.len() == 1 && aggregate.groupings.is_empty();
    let is_extreme = |(_, own): &(ColumnId, AggregateCall)| {
        matches!((own.call.function.name, own.call.arguments.as_slice()), ("min" | "max", [value]) if !value.may_wait() && !value.is_volatile())
            && own.call.routine.is_none()
            && own.filter.is_none()
            && own.order_by.is_empty()
    };
    if !has_one_group || calls.len() > MAX_SCANS || !calls.iter().all(is_extreme) || !reads_one_table(p, input) {
        return None;
    }
    let first = &calls.first()?.1.call.arguments[0];
    // All scans must read the same fragments, because only the first announces them.
    let skips_nulls = calls.iter().all(|(_, own)| own.call.arguments[0] == *first) && is_nullable_column(input, first);
    let input = input.clone().filter(skips_nulls.then(|| first.clone().test(Test::Null).negated()));
    let parts = calls.iter().map(|call| of_first_row(p, &input, call));
    let joined = parts.reduce(|left, right| left.join(JoinKind::Inner, right, Expr::conjunction(Vec::new()), false))?;
    Some(Relation::Project(joined.into(), calls.iter().map(|(column, _)| *column).collect()))
}

/// Returns true for a relation that an index may deliver in order, and that may run several times.
fn reads_one_table(p: &Planner<'_>, input: &Relation) -> bool {
    let mut is_suitable = p.executor == Executor::Row && !input.is_volatile();
    input.walk(&mut |operator| {
        is_suitable &= match operator {
            Relation::Filter(..) | Relation::Map(..) | Relation::Project(..) => true,
            // An external database finds its extremes in one query.
            Relation::Scan(scan) => {
                let location = p.inputs.placements.placement(&scan.table).location;
                scan.sample.is_none() && matches!(location, Location::Local | Location::Remote)
            }
            _ => false,
        };
    });
    is_suitable
}

fn is_nullable_column(input: &Relation, value: &Expr) -> bool {
    algebra::filtered_scan(input).is_some_and(|(scan, _)| {
        scan.columns
            .iter()
            .zip(&scan.table.columns)
            .any(|(id, column)| value.as_column() == Some(*id) && !column.not_null)
    })
}

/// Returns an aggregate over the first row of the input in the order of its argument.
fn of_first_row(p: &mut Planner<'_>, input: &Relation, call: &(ColumnId, AggregateCall)) -> Relation {
    let function = &call.1.call;
    let mut key = function.arguments[0].clone();
    let mut rows = input.clone();
    // The evaluator asks a scan only for the order of columns.
    if key.as_column().is_none() {
        let column = p.new_column(key.ty.clone());
        let reference = Expr::column(column, key.ty.clone());
        rows = rows.map(vec![(column, std::mem::replace(&mut key, reference))]);
    }
    let order = Order { descending: function.function.name == "max", nulls_first: false };
    let sorted = Relation::Sort(rows.into(), vec![SortKey { expr: key, order }]);
    let limit = Limit { offset: None, count: Some(Expr::constant(1_i64, TypeId::INT8)), ties: Vec::new() };
    let aggregate =
        Aggregate { keys: Vec::new(), sets: vec![Vec::new()], calls: vec![call.clone()], groupings: Vec::new() };
    Relation::Aggregate(Relation::Limit(sorted.into(), Box::new(limit)).into(), Box::new(aggregate))
}

/// Returns true if no scan of a planned rewrite has to be sorted.
pub(in crate::planner) fn is_ordered(planned: &Subplan) -> bool {
    let mut is_ordered = true;
    planned.walk(&mut |operator| {
        is_ordered &= !matches!(operator, Relation::Sort(input, _) if input.estimate().sorted_keys == 0);
    });
    is_ordered
}
