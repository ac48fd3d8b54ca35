//! Compares the expressions of a statement with those of an [index](super::ComputedIndex).
//!
//! Invariant: a positive answer holds for every row. A negative answer only means that no proof was found.

use super::column_id::ColumnId;
use super::{Conversion, Expr, ExprKind, FunctionCall, Test};
use crate::catalog::TypeId;
use crate::stack;
use crate::types::Datum;
use std::cmp::Ordering;
use std::mem::discriminant;

/// The depth to which AND and OR are taken apart, which keeps a proof's cost polynomial.
const MAX_CONNECTIVE_DEPTH: usize = 4;

/// The row and the parameters that a statement's expressions read.
#[derive(Clone, Copy)]
pub(crate) struct Prover<'p> {
    /// One column for each column of the table.
    pub(crate) row: &'p [ColumnId],
    /// Empty if the values are not known yet.
    pub(crate) parameters: &'p [Datum],
}

/// A condition that compares its operand with known values.
struct Comparison<'e> {
    operand: &'e Expr,
    /// The accepted orders of the operand relative to a value.
    orders: Vec<Ordering>,
    values: Vec<Datum>,
    /// True if the comparison must hold for all values, and false if one is enough.
    needs_all: bool,
}

impl Prover<'_> {
    /// Returns true if an expression of an index and one of the statement compute the same value.
    pub(crate) fn is_same(self, indexed: &Expr, expr: &Expr) -> bool {
        let indexed = as_text(indexed);
        let expr = as_text(expr);
        if let ExprKind::Column(column) = indexed.kind {
            return self.row.get(column.index()).is_some_and(|own| expr.as_column() == Some(*own));
        }
        if let Some(value) = indexed.as_constant() {
            let is_same_type = indexed.ty.id == expr.ty.id || matches!(value, Datum::Text(_));
            return is_same_type && self.value(expr) == Some(value);
        }
        if discriminant(&indexed.kind) != discriminant(&expr.kind) {
            return false;
        }
        let own = indexed.operands();
        let others = expr.operands();
        own.len() == others.len()
            && stack::grow(|| own.iter().zip(others).all(|(own, other)| self.is_same(own, other)))
            && ((is_collation_key(indexed) && is_collation_key(expr)) || operation(indexed) == operation(expr))
    }

    /// Returns true if every row that satisfies all `conditions` satisfies the predicate of an index.
    pub(crate) fn implies(self, conditions: &[&Expr], predicate: &Expr) -> bool {
        self.proves(conditions, predicate, MAX_CONNECTIVE_DEPTH)
    }

    /// Adds `a = $1` for `$1 IS NULL OR a = $1` if the parameter has a value: the only alternative that can be true.
    pub(super) fn add_remaining_alternatives<'e>(self, condition: &'e Expr, found: &mut Vec<&'e Expr>) {
        match &condition.kind {
            ExprKind::And(operands) => {
                for operand in operands {
                    stack::grow(|| self.add_remaining_alternatives(operand, found));
                }
            }
            ExprKind::Or(alternatives) => {
                let mut possible = alternatives.iter().filter(|own| !self.refutes(own));
                if let (Some(only), None) = (possible.next(), possible.next()) {
                    found.push(only);
                    stack::grow(|| self.add_remaining_alternatives(only, found));
                }
            }
            _ => {}
        }
    }

    /// Returns true for a test of known values that does not hold.
    pub(super) fn refutes(self, condition: &Expr) -> bool {
        match &condition.kind {
            ExprKind::Test(Test::Null, operand) => self.value(uncast(operand)).is_some_and(|value| !value.is_null()),
            ExprKind::Call(call) if call.comparison() == Some("=") => {
                let values = self.value(&call.arguments[0]).zip(self.value(&call.arguments[1]));
                values.is_some_and(|(a, b)| a.is_null() || b.is_null() || matches!(a.equals(b), Ok(false)))
            }
            _ => matches!(self.value(condition), Some(Datum::Null | Datum::Bool(false))),
        }
    }

    fn proves(self, conditions: &[&Expr], predicate: &Expr, depth: usize) -> bool {
        let facts: Vec<&Expr> = conditions.iter().flat_map(|condition| condition.conjuncts()).collect();
        let follows = |fact: &Expr, goal: &Expr| match &fact.kind {
            _ if self.is_same(goal, fact) => true,
            ExprKind::Or(cases) => depth > 0 && cases.iter().all(|case| self.proves(&[case], goal, depth - 1)),
            _ => self.excludes_null(fact, goal) || self.is_narrower(fact, goal).unwrap_or(false),
        };
        predicate.conjuncts().into_iter().all(|goal| {
            facts.iter().any(|fact| follows(fact, goal))
                || matches!(&goal.kind, ExprKind::Or(cases)
                    if depth > 0 && cases.iter().any(|case| self.proves(&facts, case, depth - 1)))
        })
    }

    /// Returns true if the goal is `x IS NOT NULL`, and the fact is not true where `x` is NULL.
    fn excludes_null(self, fact: &Expr, goal: &Expr) -> bool {
        let ExprKind::Not(test) = &goal.kind else { return false };
        let ExprKind::Test(Test::Null, operand) = &test.kind else { return false };
        let mut pending = match &fact.kind {
            ExprKind::Any(call) if call.function.strict => vec![&call.arguments[0]],
            _ => vec![fact],
        };
        while let Some(expr) = pending.pop() {
            match &expr.kind {
                _ if self.is_same(operand, expr) => return true,
                ExprKind::Call(call)
                    if call.function.strict && call.arguments.len() == call.function.arguments.len() =>
                {
                    pending.extend(&call.arguments);
                }
                _ => {}
            }
        }
        false
    }

    /// Returns true if both conditions compare the same operand, and the goal accepts all that the fact accepts.
    fn is_narrower(self, fact: &Expr, goal: &Expr) -> Option<bool> {
        let goal = self.comparison(goal)?;
        let fact = self.comparison(fact).filter(|fact| !fact.needs_all && self.is_same(goal.operand, fact.operand))?;
        // The operand is `side` of `known`, and `known` is `order` of `limit`.
        let is_accepted = |side: Ordering, known: &Datum, limit: &Datum| {
            known
                .compare(limit)
                .is_ok_and(|order| (side.is_eq() || side != order.reverse()) && goal.orders.contains(&side.then(order)))
        };
        Some(fact.values.iter().all(|known| {
            let satisfies = |limit: &Datum| fact.orders.iter().all(|side| is_accepted(*side, known, limit));
            if goal.needs_all { goal.values.iter().all(satisfies) } else { goal.values.iter().any(satisfies) }
        }))
    }

    fn comparison(self, condition: &Expr) -> Option<Comparison<'_>> {
        let is = |operand, value: bool| (operand, vec![Ordering::Equal], vec![Datum::Bool(value)]);
        let (operand, orders, values) = match &condition.kind {
            ExprKind::Column(_) => is(condition, true),
            ExprKind::Test(Test::True, operand) => is(&**operand, true),
            ExprKind::Not(operand) | ExprKind::Test(Test::False, operand) => is(&**operand, false),
            ExprKind::Call(call) => match (orders(call)?, self.value(&call.arguments[1])) {
                (orders, Some(value)) => (&call.arguments[0], orders, vec![value.clone()]),
                (orders, None) => {
                    let value = self.value(&call.arguments[0])?.clone();
                    (&call.arguments[1], orders.into_iter().map(Ordering::reverse).collect(), vec![value])
                }
            },
            ExprKind::Any(call) | ExprKind::All(call) => {
                (&call.arguments[0], orders(call)?, self.elements(&call.arguments[1])?)
            }
            _ => return None,
        };
        let needs_all = matches!(condition.kind, ExprKind::All(_));
        (!values.iter().any(Datum::is_null)).then_some(Comparison { operand, orders, values, needs_all })
    }

    fn elements(self, array: &Expr) -> Option<Vec<Datum>> {
        match (&array.kind, self.value(array)) {
            (_, Some(Datum::Array(array))) => Some(array.elements().to_vec()),
            (ExprKind::Array(elements), _) => elements.iter().map(|element| self.value(element).cloned()).collect(),
            (ExprKind::MapArray(array, body), _) if as_text(body).kind == ExprKind::Operand => self.elements(array),
            _ => None,
        }
    }

    fn value<'v>(&'v self, expr: &'v Expr) -> Option<&'v Datum> {
        match &as_text(expr).kind {
            ExprKind::Constant(value) => Some(value),
            ExprKind::Parameter(index) => self.parameters.get(*index),
            _ => None,
        }
    }
}

/// Returns true if `condition` holds for every row of `width` columns for which none of the `constraints` is false.
pub fn constraints_imply(width: usize, constraints: &[Expr], condition: &Expr) -> bool {
    let facts: Vec<&Expr> = constraints.iter().flat_map(Expr::conjuncts).collect();
    // A comparison that is not false is true only if its column has a value.
    let has_value = |column: ColumnId| {
        facts.iter().any(|fact| match &fact.kind {
            ExprKind::Not(test) => {
                matches!(&test.kind, ExprKind::Test(Test::Null, operand) if operand.as_column() == Some(column))
            }
            _ => false,
        })
    };
    let row: Vec<ColumnId> = (0..).map(ColumnId).take(width).collect();
    !condition.reads(|column| !has_value(column)) && Prover { row: &row, parameters: &[] }.implies(&facts, condition)
}

/// Returns the orders of the operands for which a comparison is true.
fn orders(call: &FunctionCall) -> Option<Vec<Ordering>> {
    let operator = call.function.implementation;
    let is_comparison = call.comparison().is_some() || (operator == "<>" && call.has_comparable_keys());
    let signs = [('<', Ordering::Less), ('=', Ordering::Equal), ('>', Ordering::Greater)];
    is_comparison.then(|| signs.iter().filter(|(sign, _)| operator.contains(*sign)).map(|(_, order)| *order).collect())
}

/// Removes the casts that change neither a value nor its comparison, such as that from `varchar` to `text`.
pub(super) fn as_text(mut expr: &Expr) -> &Expr {
    while let ExprKind::Convert(Conversion::Relabel, operand) = &expr.kind
        && (operand.ty.id == expr.ty.id || (operand.ty.id, expr.ty.id) == (TypeId::VARCHAR, TypeId::TEXT))
    {
        expr = operand;
    }
    expr
}

/// Removes the common casts whose result is NULL only if their operand is.
fn uncast(mut expr: &Expr) -> &Expr {
    let is_cast = |call: &FunctionCall| {
        matches!(call.function.name, "int2" | "int4" | "int8" | "numeric" | "float8" | "timestamp" | "timestamptz")
            && call.routine.is_none()
            && matches!(call.arguments.as_slice(), [only] if only.ty.id != TypeId::JSONB)
    };
    loop {
        expr = match &expr.kind {
            ExprKind::Convert(Conversion::Relabel | Conversion::Modifier { .. }, operand) => &**operand,
            ExprKind::Call(call) if is_cast(call) => &call.arguments[0],
            _ => return expr,
        };
    }
}

/// Returns true for a collation key. Its value is the same for `varchar` and `text`.
fn is_collation_key(expr: &Expr) -> bool {
    matches!(&expr.kind, ExprKind::Call(call) if call.function.implementation == "collation_key")
}

/// Returns an expression with NULL for each operand.
fn operation(expr: &Expr) -> Expr {
    let mut operation = expr.clone();
    operation.for_each_operand_mut(&mut |operand| *operand = Expr::default());
    operation
}
