//! Evaluates a query that only selects one expression, as most expressions of PL/pgSQL are.
//!
//! Invariant: such a query reads no table and calls no routine, so it needs neither a snapshot nor operators.

use super::context::RunContext;
use super::environment::StatementEnvironment;
use super::plan::RowPlan;
use atoll_model::Result;
use atoll_sql::algebra::Relation;
use atoll_sql::eval;
use atoll_sql::types::Datum;

/// Returns the value of a query, or `None` if it is more than one expression that does not wait.
pub fn evaluate_scalar(plan: &RowPlan, cx: &RunContext, parameters: &[Datum]) -> Option<Result<Datum>> {
    let Relation::Project(input, kept) = &plan.algebra.root else { return None };
    let Relation::Map(source, computed) = &**input else { return None };
    let (Relation::Unit, [(_, expr)], [_]) = (&**source, computed.as_slice(), kept.as_slice()) else { return None };
    (!expr.may_wait()).then(|| eval::evaluate_constant(expr, parameters, &StatementEnvironment::new(plan, cx)))
}
