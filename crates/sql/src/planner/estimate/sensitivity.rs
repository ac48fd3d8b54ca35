//! Tells which values of a statement's parameters can share a plan.

use super::formula::Formula;
use crate::algebra::{Expr, ExprKind, FunctionCall};
use crate::catalog::Volatility;
use crate::eval::evaluate_constant;
use crate::functions::Environment;
use crate::types::Datum;

/// The number of estimates that are repeated for each run.
const MAX_PROBES: usize = 12;
/// The number of bits for the class of one estimate. Each class has four times the rows of the one before.
const CLASS_BITS: u32 = 5;
/// Estimates below 16 rows share a class.
const LEAST_ROWS: u64 = 4;

/// The estimates of a plan that depend on the values of its parameters.
#[derive(Clone, Debug, Default)]
pub struct Sensitivity(Vec<Probe>);

#[derive(Clone, Debug, PartialEq)]
struct Probe {
    formula: Formula,
    /// `None` for a value that is not known before the run.
    arguments: Vec<Option<Expr>>,
    /// The number of rows for which a result of 1 stands.
    rows: f64,
}

impl Sensitivity {
    /// Returns true if one plan suits all values.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a number that is equal for two sets of values if their estimates are similar.
    pub fn bucket(&self, parameters: &[Datum], environment: &dyn Environment) -> u64 {
        let bindings = Bindings { parameters, environment };
        let mut values = Vec::new();
        let mut bucket = 0;
        for probe in &self.0 {
            values.clear();
            values.extend(probe.arguments.iter().map(|argument| bindings.value(argument.as_ref()?)));
            let rows = probe.formula.apply(&values, environment).map(|result| (result * probe.rows) as u64);
            let class = rows.map_or(0, |rows| rows.max(LEAST_ROWS).ilog2() / 2);
            bucket = (bucket << CLASS_BITS) | u64::from(class);
        }
        bucket
    }

    /// Applies a formula, and remembers it if its result depends on a parameter.
    pub(super) fn apply(
        &mut self,
        formula: Formula,
        arguments: &[&Expr],
        rows: f64,
        bindings: Bindings<'_>,
    ) -> Option<f64> {
        let values: Vec<Option<Datum>> = arguments.iter().map(|argument| bindings.value(argument)).collect();
        let result = formula.apply(&values, bindings.environment);
        let known = arguments.iter().zip(&values).map(|(argument, value)| value.is_some().then_some(*argument));
        let has_parameter = |expr: &Expr| expr.any(&mut |part| matches!(part.kind, ExprKind::Parameter(_)));
        if self.0.len() < MAX_PROBES && known.clone().flatten().any(has_parameter) {
            let probe = Probe { formula, arguments: known.map(Option::<&Expr>::cloned).collect(), rows };
            if !self.0.contains(&probe) {
                self.0.push(probe);
            }
        }
        result
    }
}

/// What is known about one run of a statement before it starts.
#[derive(Clone, Copy)]
pub(super) struct Bindings<'a> {
    pub parameters: &'a [Datum],
    pub environment: &'a dyn Environment,
}

impl Bindings<'_> {
    /// Returns the value of an expression that reads no column, if it can be computed.
    pub(super) fn value(self, expr: &Expr) -> Option<Datum> {
        match &expr.kind {
            ExprKind::Constant(value) => Some(value.clone()),
            ExprKind::Parameter(index) => self.parameters.get(*index).cloned(),
            _ if expr.any(&mut |part| part.as_column().is_some() || !self.can_compute(part)) => None,
            _ => evaluate_constant(expr, self.parameters, self.environment).ok(),
        }
    }

    /// Returns true if the planner may perform the outermost operation of an expression.
    pub(super) fn can_compute(self, expr: &Expr) -> bool {
        let is_pure = |call: &FunctionCall| {
            call.code.is_some() && call.routine.is_none() && call.function.volatility != Volatility::Volatile
        };
        match &expr.kind {
            ExprKind::Parameter(index) => *index < self.parameters.len(),
            ExprKind::Subquery(_) | ExprKind::NextIdentity(_) => false,
            ExprKind::Call(call)
            | ExprKind::Distinct(call)
            | ExprKind::NullIf(call)
            | ExprKind::Any(call)
            | ExprKind::All(call) => is_pure(call),
            ExprKind::CompareRows(calls) => calls.iter().all(is_pure),
            _ => true,
        }
    }
}
