//! Makes the operators that sort and group rows follow the collations of their keys.
//!
//! Invariant: a rewritten operator has the same output columns as before. A sort can have more, which the projection
//! of its query removes.

use super::derive::Deriver;
use super::derived::{Derived, Purpose, from_key};
use crate::algebra::{
    Action, Aggregate, AggregateCall, ArgumentOrder, ColumnId, Expr, FrameBound, FunctionCall, Modify, Order, Relation,
    SetOperator, SortKey, Window,
};
use crate::bind::binder::Role;
use crate::bind::calls::call;
use crate::catalog::{FunctionKind, TypeId};
use crate::syntax::tree::Position;
use atoll_model::Result;

/// Columns with their values.
type Computed = Vec<(ColumnId, Expr)>;

/// Rewrites an operator and those below it.
pub(super) fn rewrite(d: &mut Deriver<'_, '_>, relation: &mut Relation) -> Result<()> {
    match &*relation {
        Relation::With(_, tables) => d.common_tables.extend(tables.iter().map(|it| (it.id, it.relation.columns()))),
        Relation::Recursion(recursion) => _ = d.common_tables.insert(recursion.id, recursion.initial.columns()),
        Relation::Modify(_, modify) => define_rows(d, modify),
        _ => {}
    }
    let mut inputs = Vec::new();
    relation.for_each_input_mut(&mut |input| inputs.push(input));
    inputs.into_iter().try_for_each(|input| d.relation(input))?;
    let columns = relation.columns();
    let above = operator(d, relation)?;
    *relation = std::mem::take(relation).map(above);
    if relation.columns() != columns && !matches!(relation, Relation::Sort(..)) {
        *relation = Relation::Project(std::mem::take(relation).into(), columns);
    }
    Ok(())
}

/// Returns the output columns that must now be computed above the operator.
fn operator(d: &mut Deriver<'_, '_>, relation: &mut Relation) -> Result<Computed> {
    match relation {
        Relation::Aggregate(_, aggregate) => return grouping(d, aggregate),
        Relation::Window(_, definition) => return window(d, definition),
        Relation::Map(_, columns) => {
            for (column, expr) in columns {
                d.expr(expr).map(|derived| d.define(*column, derived))?;
            }
        }
        Relation::Values { columns, rows } => {
            for (index, column) in columns.iter().enumerate() {
                let values = d.each(rows.iter_mut().map(|row| &mut row[index]))?;
                d.define(*column, Derived::combine(&values)?);
            }
        }
        Relation::Functions { calls, .. } => {
            for call in calls {
                let derived = d.expr(&mut call.expr)?;
                for (index, column) in call.columns.iter().enumerate() {
                    d.define(*column, if call.expand { derived.field(index) } else { derived.clone() });
                }
            }
        }
        Relation::CommonTableScan { id, columns, .. } => {
            let sources = d.common_tables.get(id).cloned().unwrap_or_default();
            for (column, source) in columns.iter().zip(sources) {
                d.define(*column, d.column(source)?);
            }
        }
        Relation::Sort(input, keys) => sort(d, input, keys)?,
        Relation::Distinct(input, columns) => equality_columns(d, input, columns)?,
        Relation::Limit(input, limit) => {
            d.each(limit.offset.iter_mut().chain(&mut limit.count))?;
            equality_columns(d, input, &mut limit.ties)?;
        }
        Relation::Recursion(recursion) => {
            let derived = merge(d, &recursion.columns, &recursion.initial, &recursion.step)?;
            derived
                .iter()
                .filter(|_| recursion.distinct)
                .try_for_each(|it| it.require_deterministic("recursive UNION"))?;
        }
        Relation::SetOperation(operation) => {
            let derived = merge(d, &operation.columns, &operation.left, &operation.right)?;
            let is_bytewise = derived.iter().try_for_each(|it| it.require_deterministic("INTERSECT and EXCEPT"));
            if operation.operator != SetOperator::Union {
                is_bytewise?;
            } else if !operation.all && is_bytewise.is_err() {
                operation.all = true;
                let mut columns = operation.columns.clone();
                equality_columns(d, relation, &mut columns)?;
                *relation = Relation::Distinct(std::mem::take(relation).into(), columns);
            }
        }
        _ => {
            let mut exprs = Vec::new();
            relation.for_each_expr_mut(&mut |expr| exprs.push(expr));
            d.each(exprs)?;
        }
    }
    Ok(Computed::new())
}

fn define_rows(d: &mut Deriver<'_, '_>, modify: &Modify) {
    let updates = modify.actions.iter().filter_map(|(_, action)| match action {
        Action::Insert(_, Some(on_conflict)) => on_conflict.update.as_ref(),
        _ => None,
    });
    for row in updates.flat_map(|update| [&update.existing, &update.excluded]).chain([&modify.new_row]) {
        for (id, column) in row.iter().zip(&modify.table.columns) {
            d.define(*id, Derived::implicit(column.collation.as_ref()));
        }
    }
}

fn key(d: &mut Deriver<'_, '_>, purpose: Purpose, expr: &mut Expr) -> Result<()> {
    d.expr(expr)?.apply(purpose, expr)
}

/// Adds the collation keys of a sort to `input` as columns, because an index can only provide the order of columns.
fn sort(d: &mut Deriver<'_, '_>, input: &mut Relation, keys: &mut [SortKey]) -> Result<()> {
    let mut computed = Computed::new();
    for SortKey { expr, .. } in keys {
        let source = expr.as_column();
        key(d, Purpose::Order, expr)?;
        if let (Some(mut column), None) = (source, expr.as_column()) {
            replace_column(d, &mut column);
            computed.push((column, std::mem::replace(expr, d.b.columns.reference(column, Position::default()))));
        }
    }
    *input = std::mem::take(input).map(computed);
    Ok(())
}

/// Replaces `column` with a new one for its collation key, and returns the old one.
fn replace_column(d: &mut Deriver<'_, '_>, column: &mut ColumnId) -> ColumnId {
    let info = d.b.columns.info(*column);
    let ty = if info.ty.id.info().collatable { info.ty.id.into() } else { info.ty.clone() };
    let level = info.level;
    std::mem::replace(column, d.b.columns.add(ty, level, Role::Input))
}

/// Replaces the columns that have a nondeterministic collation with their keys, which are added to `input`.
fn equality_columns(d: &mut Deriver<'_, '_>, input: &mut Relation, columns: &mut [ColumnId]) -> Result<()> {
    let mut keys = Computed::new();
    for column in columns {
        let derived = d.column(*column)?;
        if derived.matters_for(Purpose::Equality)? {
            let old = replace_column(d, column);
            let mut key = d.b.columns.reference(old, Position::default());
            derived.apply(Purpose::Equality, &mut key)?;
            keys.push((*column, key));
        }
    }
    *input = std::mem::take(input).map(keys);
    Ok(())
}

/// Derives the collations of the output columns of a set operation.
fn merge(d: &mut Deriver<'_, '_>, columns: &[ColumnId], left: &Relation, right: &Relation) -> Result<Vec<Derived>> {
    for ((column, left), right) in columns.iter().zip(left.columns()).zip(right.columns()) {
        d.define(*column, Derived::combine(&[d.column(left)?, d.column(right)?])?);
    }
    columns.iter().map(|column| d.column(*column)).collect()
}

fn grouping(d: &mut Deriver<'_, '_>, aggregate: &mut Aggregate) -> Result<Computed> {
    let mut above = Computed::new();
    let mut representatives = Vec::new();
    for (column, expr) in &mut aggregate.keys {
        let derived = d.expr(expr)?;
        d.define(*column, derived.clone());
        if !derived.matters_for(Purpose::Equality)? {
            continue;
        }
        if aggregate.sets.len() > 1 {
            derived.require_deterministic("grouping sets")?;
        }
        let call = FunctionCall::new(call::built_in("group_value", &[TypeId::ANYELEMENT])?, vec![expr.clone()]);
        let (direct_arguments, distinct, order_by, sort_values, filter) = Default::default();
        let call =
            AggregateCall { call, direct_arguments, ty: expr.ty.clone(), distinct, order_by, sort_values, filter };
        representatives.push((replace_column(d, column), call));
        derived.apply(Purpose::Equality, expr)?;
    }
    for (column, call) in &mut aggregate.calls {
        let derived = aggregate_clauses(d, call)?;
        above.extend(aggregate_result(d, column, &mut call.call, &derived)?);
    }
    aggregate.calls.extend(representatives);
    Ok(above)
}

/// Applies collations to the ORDER BY and DISTINCT of an aggregate, and returns the collation of its arguments.
fn aggregate_clauses(d: &mut Deriver<'_, '_>, aggregate: &mut AggregateCall) -> Result<Derived> {
    let AggregateCall { call, direct_arguments, distinct, order_by, sort_values, filter, .. } = aggregate;
    d.each(filter)?;
    sort_values.iter_mut().try_for_each(|value| key(d, Purpose::Order, value))?;
    let direct = d.each(direct_arguments.iter_mut())?;
    let derived = d.each(&mut call.arguments)?;
    if call.function.kind == FunctionKind::Hypothetical {
        for (index, (value, argument)) in direct_arguments.iter_mut().zip(&mut call.arguments).enumerate() {
            let derived = Derived::combine([&direct[index], &derived[index]])?;
            [value, argument].into_iter().try_for_each(|expr| derived.apply(Purpose::Order, expr))?;
        }
        return Ok(Derived::default());
    }
    // DISTINCT sorts the arguments.
    if *distinct && order_by.is_empty() && call.function.name != "count" && derived[0].matters_for(Purpose::Order)? {
        order_by.push(ArgumentOrder { index: 0, order: Order::default() });
    }
    for order in order_by.iter_mut().filter(|order| order.index < derived.len()) {
        if derived[order.index].matters_for(Purpose::Order)? {
            let mut value = call.arguments[order.index].clone();
            derived[order.index].apply(Purpose::Order, &mut value)?;
            order.index = derived.len() + sort_values.len();
            sort_values.push(value);
        }
    }
    for (argument, derived) in call.arguments.iter_mut().zip(&derived) {
        match call.function.name {
            "count" if *distinct => derived.apply(Purpose::Equality, argument)?,
            "mode" => derived.require_deterministic("mode")?,
            name if *distinct => derived.require_deterministic(&format!("{name} with DISTINCT"))?,
            _ => {}
        }
    }
    Derived::combine(&derived)
}

/// Derives the collation of a result. `min` and `max` choose among keys, so their result must be converted back.
fn aggregate_result(
    d: &mut Deriver<'_, '_>,
    column: &mut ColumnId,
    call: &mut FunctionCall,
    derived: &Derived,
) -> Result<Option<(ColumnId, Expr)>> {
    d.define(*column, derived.clone());
    d.pass_to_routine(call, derived)?;
    let ("min" | "max", [argument]) = (call.function.name, call.arguments.as_mut_slice()) else { return Ok(None) };
    if !derived.matters_for(Purpose::Order)? {
        return Ok(None);
    }
    derived.apply_reversibly(argument)?;
    let result = replace_column(d, column);
    let mut value = d.b.columns.reference(*column, Position::default());
    from_key(&mut value).map(|()| Some((result, value)))
}

fn window(d: &mut Deriver<'_, '_>, window: &mut Window) -> Result<Computed> {
    window.partition_by.iter_mut().try_for_each(|expr| key(d, Purpose::Equality, expr))?;
    window.order_by.iter_mut().try_for_each(|it| key(d, Purpose::Order, &mut it.expr))?;
    let mut above = Computed::new();
    for (column, call) in &mut window.calls {
        d.each(&mut call.filter)?;
        for bound in [&mut call.frame.start, &mut call.frame.end] {
            if let FrameBound::Preceding(offset) | FrameBound::Following(offset) = bound {
                d.expr(&mut offset.distance)?;
            }
        }
        let derived = Derived::combine(&d.each(&mut call.call.arguments)?)?;
        above.extend(aggregate_result(d, column, &mut call.call, &derived)?);
    }
    Ok(above)
}
