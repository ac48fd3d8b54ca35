//! The aggregates `sum(interval)` and `avg(interval)`.
//!
//! Invariant: the result is NULL if there are no rows.

use crate::functions::registry::{Registry, state_of};
use crate::functions::{Accumulator, Call};
use crate::types::{Datum, Interval};
use atoll_model::Result;
use std::any::Any;

pub(super) fn register(registry: &mut Registry) {
    registry.aggregate(&["sum(interval)"], || Box::new(IntervalTotal::default()));
    registry.aggregate(&["avg(interval)"], || Box::new(IntervalTotal { is_average: true, ..Default::default() }));
}

#[derive(Default)]
struct IntervalTotal {
    sum: Interval,
    count: u64,
    is_average: bool,
}

impl Accumulator for IntervalTotal {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        self.sum = self.sum.checked_add(call.argument(0)?)?;
        self.count += 1;
        Ok(())
    }

    fn finish(&self, _call: &Call<'_>) -> Result<Datum> {
        match self.count {
            0 => Ok(Datum::Null),
            count if self.is_average => self.sum.divide(count as f64).map(Datum::Interval),
            _ => Ok(Datum::Interval(self.sum)),
        }
    }

    fn mergeable_state(&self) -> Option<&dyn Any> {
        Some(self)
    }

    fn merge(&mut self, later: &dyn Accumulator) -> Result<()> {
        let later = state_of::<Self>(later)?;
        self.sum = self.sum.checked_add(later.sum)?;
        self.count += later.count;
        Ok(())
    }
}
