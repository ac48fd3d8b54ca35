//! Aggregates without GROUP BY whose calls take their rows one at a time. They need no table of groups, and no future
//! while their input has rows at hand.
//!
//! Invariant: the results are those of the [general operator](super::aggregate).

use super::aggregate::Running;
use super::cursor::{Cursor, Operator};
use super::expression::is_true_now;
use super::machine::Machine;
use super::scalar;
use crate::algebra::{Aggregate, AggregateCall, Expr};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};

/// Returns true if [`open`] can compute an aggregate.
pub(super) fn applies(aggregate: &Aggregate) -> bool {
    let is_plain = |call: &AggregateCall| {
        let collects_rows = call.distinct || !call.order_by.is_empty() || call.call.routine.is_some();
        let may_wait = call.call.arguments.iter().chain(&call.filter).any(Expr::may_wait);
        !collects_rows && !may_wait && call.direct_arguments.is_empty()
    };
    let has_one_group = aggregate.keys.is_empty() && aggregate.sets.len() == 1 && aggregate.groupings.is_empty();
    has_one_group && aggregate.calls.iter().all(|(_, call)| is_plain(call))
}

pub(super) fn open<'a>(input: Cursor<'a>, aggregate: &'a Aggregate) -> Cursor<'a> {
    let states = Vec::new();
    let arguments = Vec::new();
    Cursor::new(PlainAggregation { aggregate, input, states, arguments, is_finished: false, error: None })
}

struct PlainAggregation<'a> {
    aggregate: &'a Aggregate,
    input: Cursor<'a>,
    /// The state of each call. Empty until a run needs them.
    states: Vec<Running>,
    /// The buffer for the arguments of a call.
    arguments: Vec<Datum>,
    /// True once the run has returned its row.
    is_finished: bool,
    /// The error that [`Operator::try_next`] has left for [`Operator::next`].
    error: Option<Box<Error>>,
}

impl<'a> PlainAggregation<'a> {
    /// Adds the current row of the input. If the input has none, writes the results instead.
    fn consume(&mut self, m: &mut Machine<'a>, has_row: bool) -> Result<()> {
        if self.states.is_empty() {
            for (_, call) in &self.aggregate.calls {
                self.states.push(Running::new(&call.call)?);
            }
        }
        if has_row { self.add(m) } else { self.finish(m) }
    }

    fn add(&mut self, m: &mut Machine<'a>) -> Result<()> {
        for (state, (_, call)) in self.states.iter_mut().zip(&self.aggregate.calls) {
            if let Some(filter) = &call.filter
                && !is_true_now(m, filter)?
            {
                continue;
            }
            self.arguments.clear();
            for argument in &call.call.arguments {
                self.arguments.push(scalar::evaluate(m, argument)?);
            }
            state.add_built_in(m, &call.call, &self.arguments, &call.ty)?;
        }
        Ok(())
    }

    fn finish(&mut self, m: &mut Machine<'a>) -> Result<()> {
        self.is_finished = true;
        for (mut state, (column, call)) in self.states.drain(..).zip(&self.aggregate.calls) {
            let result = state.finish_built_in(m, &call.call, &[], &call.ty)?;
            m.set(*column, result);
        }
        Ok(())
    }
}

#[dyn_async]
impl<'a> Operator<'a> for PlainAggregation<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        loop {
            if let Some(found) = self.try_next(m) {
                return Ok(found);
            }
            if let Some(error) = self.error.take() {
                return Err(*error);
            }
            let has_row = self.input.advance(m).await?;
            self.consume(m, has_row)?;
            if !has_row {
                return Ok(true);
            }
        }
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        while self.error.is_none() {
            if self.is_finished {
                return Some(false);
            }
            let has_row = self.input.try_advance(m)?;
            match self.consume(m, has_row) {
                Ok(()) if has_row => {}
                Ok(()) => return Some(true),
                Err(error) => self.error = Some(Box::new(error)),
            }
        }
        None
    }

    fn end_run(&mut self) -> bool {
        self.states.clear();
        self.arguments.clear();
        self.is_finished = false;
        self.error = None;
        self.input.end_run()
    }

    fn rebind(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        self.input.rebind(m)
    }
}
