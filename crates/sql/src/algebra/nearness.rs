//! Recognizes a sort key that is the distance between a key of an inverted index or a graph and a value.

use super::implication::Prover;
use super::{Expr, ExprKind, FunctionCall, Graph, IndexKind, KeySearch, Scan};
use crate::functions::index_terms::Metric;
use crate::types::Datum;

/// A distance by which an index can deliver the rows of a scan.
#[derive(Clone, Copy)]
pub struct Nearness<'a> {
    /// The distance.
    pub distance: &'a Expr,
    /// Its operator.
    pub call: &'a FunctionCall,
    /// The position of the indexed value among the operands. The other one is the *origin*.
    pub side: usize,
    /// The kind of the operator.
    pub metric: Metric,
    /// The [number](super::Bound::column) of the index's terms.
    pub column: usize,
    /// The position of the indexed value among the keys of the index.
    pub key: usize,
}

impl<'a> Nearness<'a> {
    /// Matches a sort key with the index at a position, which must have all rows that satisfy the conditions.
    pub fn find(
        scan: &Scan,
        position: usize,
        conditions: &[&Expr],
        distance: &'a Expr,
        parameters: &[Datum],
    ) -> Option<Self> {
        let ExprKind::Call(call) = &distance.kind else { return None };
        let stored = scan.table.indexes.get(position).filter(|index| index.kind == IndexKind::Inverted)?;
        let column = stored.keys.first()?.column;
        let index = scan.table.computed.indexes.iter().find(|index| index.terms_number() == Some(column))?;
        let prover = Prover { row: &scan.columns, parameters };
        let on_side = |side: usize| {
            let metric = Metric::find(call.function.implementation, side).filter(|_| call.routine.is_none())?;
            let operand = call.arguments.get(side)?;
            let key = index.keys.iter().position(|key| {
                key.search == KeySearch::Terms(column)
                    && key.terms == Some(metric.term_kind())
                    && prover.is_same(&key.expr, operand)
            })?;
            let origin = call.arguments.get(1 - side)?;
            (!varies(scan, origin) && !operand.may_wait()).then_some(Nearness {
                distance,
                call,
                side,
                metric,
                column,
                key,
            })
        };
        let found = on_side(0).or_else(|| on_side(1))?;
        index.scan_predicate.as_ref().is_none_or(|predicate| prover.implies(conditions, predicate)).then_some(found)
    }

    /// Returns the value from which the distance is measured.
    pub fn origin(&self) -> &'a Expr {
        &self.call.arguments[1 - self.side]
    }
}

/// A distance by which a graph can deliver the rows of a scan, approximately.
#[derive(Clone, Copy)]
pub struct VectorNearness<'a> {
    /// The index.
    pub graph: Graph,
    /// The [number](super::Bound::column) of its vectors.
    pub column: usize,
    /// The value from which the distance is measured.
    pub origin: &'a Expr,
}

impl<'a> VectorNearness<'a> {
    /// Like [`Nearness::find`], for a graph.
    pub fn find(
        scan: &Scan,
        position: usize,
        conditions: &[&Expr],
        distance: &'a Expr,
        parameters: &[Datum],
    ) -> Option<Self> {
        let stored = scan.table.indexes.get(position)?;
        let (IndexKind::Graph(graph), ExprKind::Call(call)) = (stored.kind, &distance.kind) else { return None };
        let [left, right] = call.arguments.as_slice() else { return None };
        if call.routine.is_some() || Graph::distance_of(call.function.implementation) != Some(graph.distance) {
            return None;
        }
        let column = stored.keys.first()?.column;
        let prover = Prover { row: &scan.columns, parameters };
        let is_key = |operand: &Expr| match graph.column {
            Some(own) => operand.as_column() == Some(scan.columns[own]),
            None => scan.table.computed.indexes.iter().any(|index| {
                index
                    .keys
                    .iter()
                    .any(|key| key.search == KeySearch::Graph(column) && prover.is_same(&key.expr, operand))
                    && index.scan_predicate.as_ref().is_none_or(|predicate| prover.implies(conditions, predicate))
            }),
        };
        let mut sides = [(left, right), (right, left)].into_iter();
        let (_, origin) = sides.find(|&(key, origin)| is_key(key) && !varies(scan, origin))?;
        Some(VectorNearness { graph, column, origin })
    }
}

/// Returns true if the value of an expression can differ between the rows of a scan.
fn varies(scan: &Scan, expr: &Expr) -> bool {
    expr.reads(|read| read == scan.row_id || scan.columns.contains(&read)) || expr.is_volatile()
}
