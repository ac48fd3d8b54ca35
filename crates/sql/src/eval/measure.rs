//! Reports the rows and the running time of operators to a [`Meter`].
//!
//! Invariant: a measured operator returns the same rows, and counts the same steps.

use super::backend::Meter;
use super::cursor::{Cursor, Operator};
use super::machine::Machine;
use super::operators::{self, Hints};
use crate::algebra::Relation;
use crate::stack::Growing;
use atoll_macros::dyn_async;
use atoll_model::Result;

pub(super) fn open<'a, 'm>(
    m: &'m mut Machine<'a>,
    relation: &'a Relation,
    hints: Hints<'a>,
    mut meter: Box<dyn Meter>,
) -> Growing<'m, Result<Cursor<'a>>> {
    Growing(Box::pin(async move {
        meter.resume();
        let input = operators::open_unmeasured(m, relation, hints).await?;
        meter.pause(false);
        Ok(input.wrapped(|input| Measured { input, meter }))
    }))
}

struct Measured<'a> {
    input: Cursor<'a>,
    meter: Box<dyn Meter>,
}

#[dyn_async]
impl<'a> Operator<'a> for Measured<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        // Both this operator's cursor and that of its input count a step.
        m.refund_step();
        self.meter.resume();
        let has_row = self.input.advance(m).await?;
        self.meter.pause(has_row);
        Ok(has_row)
    }
}
