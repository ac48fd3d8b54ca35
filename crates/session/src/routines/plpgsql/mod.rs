//! The PL/pgSQL interpreter, which walks a program's syntax tree.
//!
//! Invariant: a variable always holds a value of its declared type. A `record` has the type of its last value.

mod commands;
mod control;
mod current_row;
mod interpreter;
mod loops;
mod messages;
mod returns;

use super::convert::Typed;
use super::frame::Frame;
use atoll_model::Result;
use atoll_query::row::ValueSpool;
use atoll_sql::algebra::Routine;
use atoll_sql::types::Datum;
pub(super) use interpreter::Body;
use interpreter::Interpreter;

/// Runs a program, and returns one value for each row of its result. `event` has the variables of a trigger function.
pub(super) async fn run<'a>(
    frame: Frame<'a>,
    routine: &'a Routine,
    body: Body<'a>,
    arguments: Vec<Datum>,
    event: Vec<Typed>,
) -> Result<ValueSpool> {
    let mut i = Interpreter::new(frame, routine, body, arguments, event);
    let result = match control::statements(&mut i, std::slice::from_ref(&body.program.body)).await {
        Ok(flow) => returns::finish(&mut i, flow).await,
        Err(error) => Err(error),
    };
    result.map_err(|error| i.locate(error))
}
