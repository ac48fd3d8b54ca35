//! Evaluates a query that only selects one expression, as most expressions of PL/pgSQL are.
//!
//! Invariant: such a query reads no table and calls no routine, so it needs neither a snapshot nor operators.

use super::authorized::AuthorizedPlan;
use super::bound::plan::RowPlan;
use super::route_kind::{RouteKind, RouteSet};
use super::routing::route::{self, Shortcut};
use super::state::context::RunContext;
use super::state::environment::StatementEnvironment;
use crate::access::InlineFunction;
use atoll_model::Result;
use atoll_sql::algebra::{Expr, RoutineCall};
use atoll_sql::eval;
use atoll_sql::types::Datum;
use std::collections::BTreeMap;

/// The call from which a function is inlined. Fewer calls do not repay the work.
const INLINE_FROM_CALL: u64 = 8;

/// Returns the value of a query, or `None` if it is more than one expression that does not wait.
pub fn evaluate_scalar(plan: AuthorizedPlan<'_>, cx: &RunContext, parameters: &[Datum]) -> Option<Result<Datum>> {
    let expr = only_expression(&plan, cx.disabled_routes)?;
    RouteKind::Scalar.count();
    Some(eval::evaluate_constant(expr, parameters, &StatementEnvironment::new(&plan, cx)))
}

/// Like [`evaluate_scalar`], for many evaluations of plans that have the same identity.
pub struct ScalarEvaluator {
    environment: StatementEnvironment,
    disabled_routes: RouteSet,
}

impl ScalarEvaluator {
    /// Creates the evaluator for a plan, and for the others with its identity.
    pub fn new(plan: &RowPlan, cx: &RunContext) -> Self {
        // A count for each evaluation would cost as much as the evaluation.
        if !cx.disabled_routes.contains(RouteKind::Scalar) {
            RouteKind::Scalar.count();
        }
        ScalarEvaluator { environment: StatementEnvironment::new(plan, cx), disabled_routes: cx.disabled_routes }
    }

    /// Returns the value of a query, or `None` if it is more than one expression that does not wait.
    pub fn evaluate<'v>(
        &self,
        plan: AuthorizedPlan<'_>,
        parameter: &dyn Fn(usize) -> &'v Datum,
    ) -> Option<Result<Datum>> {
        let expr = only_expression(&plan, self.disabled_routes)?;
        Some(eval::evaluate_in_place(expr, parameter, &self.environment))
    }

    /// Like [`ScalarEvaluator::evaluate`], for the new value of the variable at index `target`.
    pub fn assignment<'v>(
        &self,
        plan: AuthorizedPlan<'_>,
        target: usize,
        parameter: &dyn Fn(usize) -> &'v Datum,
    ) -> Option<Result<eval::Assignment>> {
        let variables = &plan.algebra.variables;
        let is_target = |index: usize| variables[index].index == target && variables[index].field.is_none();
        let expr = only_expression(&plan, self.disabled_routes)?;
        Some(eval::Assignment::evaluate(expr, &is_target, parameter, &self.environment))
    }
}

/// Like [`evaluate_scalar`], but returns a function of the routine's variables.
pub fn inline_scalar(plan: AuthorizedPlan<'_>, cx: &RunContext) -> Option<InlineFunction> {
    let expr = Expr::clone(only_expression(&plan, cx.disabled_routes)?);
    let indexes = plan.algebra.variables.iter().map(|variable| variable.field.is_none().then_some(variable.index));
    let indexes = indexes.collect::<Option<Vec<usize>>>()?;
    let environment = StatementEnvironment::new(&plan, cx);
    Some(Box::new(move |variables: &[Datum]| {
        eval::evaluate_in_place(&expr, &|parameter| &variables[indexes[parameter]], &environment)
    }))
}

fn only_expression(plan: &RowPlan, disabled: RouteSet) -> Option<&Expr> {
    if let Shortcut::Scalar(expr) = route::shortcut(plan, disabled)? { Some(expr) } else { None }
}

/// The number of runs and the inlined body of each call in a statement, by the call's address.
#[derive(Default)]
pub(crate) struct InlinedCalls(BTreeMap<usize, (u64, Option<InlineFunction>)>);

impl InlinedCalls {
    /// Counts a call, and returns its result if its function is inlined.
    pub(crate) fn evaluate(
        &mut self,
        cx: &RunContext,
        call: &RoutineCall,
        arguments: &[Datum],
    ) -> Option<Result<Datum>> {
        let (runs, body) = self.0.entry(std::ptr::from_ref(call).addr()).or_default();
        *runs += 1;
        if *runs == INLINE_FROM_CALL {
            *body = cx.session.inline_function(call);
        }
        body.as_ref().map(|body| body(arguments))
    }
}
