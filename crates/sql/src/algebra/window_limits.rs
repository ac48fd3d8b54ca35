//! Limits the input of a window whose first rows are the only ones that a LIMIT or a filter on its row number keeps.
//!
//! An index can then deliver those rows, as it does for any ORDER BY with a LIMIT.
//!
//! Invariant: a window is limited only if it has one partition, and no result depends on a row that is cut off.

use super::column_id::ColumnId;
use super::{Expr, ExprKind, FrameBound, FrameUnit, FunctionCall, Limit, Relation, SortKey, Window, WindowCall};
use crate::catalog::{self, FunctionKind, TypeId};
use crate::stack;
use crate::syntax::tree::Position;
use crate::types::Datum;
use std::mem;

/// An offset and a count are capped at this value, so that their sum does not overflow.
const MAX_ROWS: i64 = 1 << 61;

/// The last row on which the result for a row depends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Extent {
    CurrentRow,
    LastPeer,
    LastRow,
}

/// Rewrites a relation and its subqueries. Its expressions must be [marked](Expr::mark_waiting).
pub(super) fn limit_windows(relation: &mut Relation) {
    relation.for_each_subquery_mut(&mut |subquery| stack::grow(|| limit_windows(&mut subquery.relation)));
    stack::grow(|| relation.for_each_input_mut(&mut limit_windows));
    match relation {
        Relation::Limit(input, outer) => {
            if let Some(limit) = implied_by_limit(input, outer) {
                insert_limit(input, limit);
            }
        }
        Relation::Filter(input, condition) => {
            if let Some(limit) = implied_by_filter(input, condition) {
                insert_limit(input, limit);
            }
        }
        _ => {}
    }
}

/// A window, and the operators above it that keep all its rows.
struct WindowBelow<'r> {
    window: &'r Window,
    /// The columns that are computed above the window, latest first.
    definitions: Vec<&'r (ColumnId, Expr)>,
    /// The keys of the sort above the window, if there is one.
    sort_keys: &'r [SortKey],
}

impl<'r> WindowBelow<'r> {
    fn find(top: &'r Relation) -> Option<Self> {
        let mut relation = top;
        let mut definitions = Vec::new();
        let mut sort_keys: &'r [SortKey] = &[];
        loop {
            relation = match relation {
                Relation::Project(input, _) => &**input,
                Relation::Map(input, columns) => {
                    definitions.extend(columns.iter().rev());
                    &**input
                }
                Relation::Sort(input, keys) if sort_keys.is_empty() => {
                    sort_keys = keys.as_slice();
                    &**input
                }
                Relation::Window(_, window) => {
                    // The keys will be evaluated a second time.
                    let is_suitable = window.partition_by.is_empty()
                        && !window.order_by.iter().any(|key| key.expr.may_wait())
                        && !top.is_volatile();
                    return is_suitable.then_some(WindowBelow { window, definitions, sort_keys });
                }
                _ => return None,
            };
        }
    }

    /// Rewrites an expression above the window in terms of the window's columns, as far as that is simple.
    fn resolve(&self, expr: &Expr) -> Expr {
        let mut resolved = expr.clone();
        for (column, definition) in self.definitions.iter().copied() {
            if resolved.as_column() == Some(*column) {
                resolved = definition.clone();
            } else if let Some(key) = resolved.inline_collated_column(|own| (own == *column).then_some(definition)) {
                resolved = key;
            }
        }
        resolved
    }

    /// Returns the limit that keeps the first `count` rows correct, and all that `extent` asks for in addition.
    fn limit(&self, mut count: Expr, extent: Extent) -> Option<Limit> {
        let keys = &self.window.order_by;
        let ties = match self.window.calls.iter().map(|(_, call)| extent_of(call)).fold(extent, Extent::max) {
            Extent::CurrentRow => Vec::new(),
            Extent::LastPeer if !keys.is_empty() => {
                keys.iter().map(|key| key.expr.as_column()).collect::<Option<Vec<_>>>()?
            }
            Extent::LastPeer | Extent::LastRow => return None,
        };
        count.mark_waiting();
        Some(Limit { offset: None, count: Some(count), ties })
    }
}

fn extent_of(call: &WindowCall) -> Extent {
    let function = call.call.function;
    let of_frame = match (call.frame.unit, &call.frame.end) {
        (FrameUnit::Rows, FrameBound::Preceding(_) | FrameBound::CurrentRow) => Extent::CurrentRow,
        (_, FrameBound::CurrentRow) => Extent::LastPeer,
        _ => Extent::LastRow,
    };
    let looks_back = |offset: &Expr| matches!(offset.as_constant(), Some(Datum::Int4(0..)));
    match function.name {
        _ if function.kind != FunctionKind::Window => of_frame,
        "first_value" | "last_value" | "nth_value" => of_frame,
        "row_number" | "rank" | "dense_rank" => Extent::CurrentRow,
        "lag" if call.call.arguments.get(1).is_none_or(looks_back) => Extent::CurrentRow,
        _ => Extent::LastRow,
    }
}

/// Returns the limit for a window whose rows a LIMIT takes in the window's own order, or in none.
fn implied_by_limit(input: &Relation, outer: &Limit) -> Option<Limit> {
    let count = outer.count.as_ref().filter(|_| outer.ties.is_empty())?;
    let below = WindowBelow::find(input)?;
    let own_keys = &below.window.order_by;
    let is_same = |(key, own): (&SortKey, &SortKey)| key.order == own.order && below.resolve(&key.expr) == own.expr;
    let has_order = below.sort_keys.len() <= own_keys.len() && below.sort_keys.iter().zip(own_keys).all(is_same);
    if !has_order || !outer.offset.iter().chain([count]).all(Expr::is_constant) {
        return None;
    }
    let Some(offset) = &outer.offset else { return below.limit(count.clone(), Extent::CurrentRow) };
    let capped = |rows: &Expr| bigint(ExprKind::Least(vec![rows.clone(), Expr::constant(MAX_ROWS, TypeId::INT8)]));
    let sum = FunctionCall::new(catalog::functions_named("int8pl").first()?, vec![capped(offset), capped(count)]);
    below.limit(bigint(ExprKind::Call(sum)), Extent::CurrentRow)
}

/// Returns the limit for a window whose `row_number` or `rank` a filter bounds from above.
fn implied_by_filter(input: &Relation, condition: &Expr) -> Option<Limit> {
    let below = WindowBelow::find(input)?;
    condition.conjuncts().into_iter().find_map(|conjunct| {
        let (number, bound) = upper_bound(conjunct)?;
        let column = below.resolve(number).as_column()?;
        let (_, call) = below.window.calls.iter().find(|(own, _)| *own == column)?;
        let extent = match (call.call.function.kind, call.call.function.name) {
            (FunctionKind::Window, "row_number") => Extent::CurrentRow,
            (FunctionKind::Window, "rank") => Extent::LastPeer,
            _ => return None,
        };
        // GREATEST also turns NULL into 0.
        let count = bigint(ExprKind::Greatest(vec![widened(bound)?, Expr::constant(0_i64, TypeId::INT8)]));
        below.limit(count, extent)
    })
}

/// Returns an expression, and a constant that it does not exceed if the condition is true.
fn upper_bound(condition: &Expr) -> Option<(&Expr, &Expr)> {
    let ExprKind::Call(call) = &condition.kind else { return None };
    let [left, right] = call.arguments.as_slice() else { return None };
    match call.comparison()? {
        "=" | "<" | "<=" if right.is_constant() => Some((left, right)),
        "=" | ">" | ">=" if left.is_constant() => Some((right, left)),
        _ => None,
    }
}

/// Converts an integer to `bigint`.
fn widened(value: &Expr) -> Option<Expr> {
    let name = match value.ty.id {
        TypeId::INT8 => return Some(value.clone()),
        TypeId::INT4 => "int48",
        TypeId::INT2 => "int28",
        _ => return None,
    };
    let cast = catalog::functions_named("int8").iter().find(|function| function.implementation == name)?;
    Some(bigint(ExprKind::Call(FunctionCall::new(cast, vec![value.clone()]))))
}

fn bigint(kind: ExprKind) -> Expr {
    Expr::new(kind, TypeId::INT8, Position::default())
}

/// Sorts and limits the input of the window that [`WindowBelow::find`] has found.
fn insert_limit(relation: &mut Relation, limit: Limit) {
    match relation {
        Relation::Window(input, window) => {
            let mut rows = mem::take(&mut **input);
            if !window.order_by.is_empty() {
                rows = Relation::Sort(rows.into(), window.order_by.clone());
            }
            **input = Relation::Limit(rows.into(), Box::new(limit));
        }
        Relation::Project(input, _) | Relation::Map(input, _) | Relation::Sort(input, _) => {
            stack::grow(|| insert_limit(input, limit));
        }
        _ => {}
    }
}
