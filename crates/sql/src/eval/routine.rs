//! Calls of user-defined functions and aggregates.
//!
//! Invariant: the backend runs the bodies of functions. An aggregate has no body, so its steps are evaluated here.

use super::expression::{evaluate, evaluate_all};
use super::machine::Machine;
use crate::algebra::{AggregateSteps, Expr, FunctionCall, RoutineCall};
use crate::catalog::Volatility;
use crate::functions::Rows;
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result};

/// Calls a function that returns a set. Each row has one value.
pub(super) async fn set<'a>(m: &mut Machine<'a>, call: &RoutineCall, written: &'a FunctionCall) -> Result<Rows> {
    let arguments = evaluate_all(m, &written.arguments).await?;
    if call.routine.strict && arguments.iter().any(Datum::is_null) {
        return Ok(Box::new(std::iter::empty()));
    }
    m.backend.calls().ok_or_else(|| unsupported(call))?.call_routine_set(call, arguments, written.is_implicit).await
}

async fn call<'a>(m: &mut Machine<'a>, call: &RoutineCall, written: &'a FunctionCall) -> Result<Datum> {
    let arguments = evaluate_all(m, &written.arguments).await?;
    if call.routine.strict && arguments.iter().any(Datum::is_null) {
        return Ok(Datum::Null);
    }
    m.backend.calls().ok_or_else(|| unsupported(call))?.call_routine(call, arguments, written.is_implicit).await
}

fn unsupported(call: &RoutineCall) -> Error {
    Error::unsupported(format!("function {} is not supported here", call.routine))
}

/// Calls a function that returns one value. If that cannot change during the statement, the function runs only once.
pub(super) async fn scalar<'a>(
    m: &mut Machine<'a>,
    function: &RoutineCall,
    written: &'a FunctionCall,
) -> Result<Datum> {
    // The address is odd, so that it differs from that of a subquery which contains the call.
    let address = std::ptr::from_ref(written).addr() + 1;
    let arguments = &written.arguments;
    if let Some(result) = m.results.get(&address) {
        return Ok(result.clone());
    }
    let result = call(m, function, written).await?;
    if function.routine.volatility != Volatility::Volatile && arguments.iter().all(Expr::is_constant) {
        m.results.insert(address, result.clone());
    }
    Ok(result)
}

/// The state of a user-defined aggregate.
#[derive(Default)]
pub(super) struct DefinedAggregate {
    /// `None` before the first transition.
    state: Option<Datum>,
    /// The number of rows in the state.
    rows: u64,
}

impl DefinedAggregate {
    pub async fn add(&mut self, m: &mut Machine<'_>, steps: &AggregateSteps, arguments: &[Datum]) -> Result<()> {
        m.step().await?;
        if steps.strict && arguments.iter().any(Datum::is_null) {
            return Ok(());
        }
        self.rows += 1;
        if steps.strict && self.state.is_none() && steps.initial.is_null() {
            self.state = arguments.first().cloned();
            return Ok(());
        }
        if !self.advance(m, steps, &steps.transition, arguments).await? && steps.inverse.is_some() {
            let message = "moving-aggregate transition function must not return null";
            return Err(Error::new(ErrorKind::NullValueNotAllowed, message));
        }
        Ok(())
    }

    /// Removes the oldest row. Returns false if the aggregate cannot, after which the state is invalid.
    pub async fn remove(&mut self, m: &mut Machine<'_>, steps: &AggregateSteps, arguments: &[Datum]) -> Result<bool> {
        let Some(inverse) = &steps.inverse else { return Ok(false) };
        if steps.strict && arguments.iter().any(Datum::is_null) {
            return Ok(true);
        }
        self.rows -= 1;
        if self.rows == 0 {
            self.state = None;
            return Ok(true);
        }
        self.advance(m, steps, inverse, arguments).await
    }

    /// Applies a step to the state. Returns false if the result is NULL.
    async fn advance(
        &mut self,
        m: &mut Machine<'_>,
        steps: &AggregateSteps,
        step: &Expr,
        arguments: &[Datum],
    ) -> Result<bool> {
        let mut row = vec![self.state.take().unwrap_or_else(|| steps.initial.clone())];
        row.extend_from_slice(arguments);
        let next = apply(m, step, &row).await?;
        Ok(!self.state.insert(next).is_null())
    }

    /// Returns the result for the rows so far.
    pub async fn finish(&self, m: &mut Machine<'_>, steps: &AggregateSteps) -> Result<Datum> {
        apply(m, &steps.finish, std::slice::from_ref(self.state.as_ref().unwrap_or(&steps.initial))).await
    }
}

async fn apply(m: &mut Machine<'_>, step: &Expr, parameters: &[Datum]) -> Result<Datum> {
    let mut inner = Machine::new(0, parameters, &mut *m.backend, m.environment);
    evaluate(&mut inner, step).await
}
