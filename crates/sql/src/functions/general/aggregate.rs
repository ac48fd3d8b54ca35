//! The aggregates `count`, `min`, `max`, `bool_and`, `bool_or`, `first_value` and `last_value`.
//!
//! Invariant: only the last two receive NULLs. Without rows, `count` returns 0 and the others return NULL.

use crate::functions::registry::{Registry, state_of};
use crate::functions::{Accumulator, Call};
use crate::types::Datum;
use atoll_model::Result;
use std::any::Any;
use std::cmp::Ordering;

#[rustfmt::skip]
const MIN_KEYS: &[&str] = &[
    "min(int2)", "min(int4)", "min(int8)", "min(oid)", "min(float4)", "min(float8)", "min(numeric)", "min(text)",
    "min(bpchar)", "min(date)", "min(time)", "min(timetz)", "min(timestamp)", "min(timestamptz)", "min(interval)",
    "min(inet)", "min(tid)", "min(money)", "min(citext)", "min(anyarray)", "min(anyenum)", "min(pg_lsn)", "min(xid8)",
];

#[rustfmt::skip]
const MAX_KEYS: &[&str] = &[
    "max(int2)", "max(int4)", "max(int8)", "max(oid)", "max(float4)", "max(float8)", "max(numeric)", "max(text)",
    "max(bpchar)", "max(date)", "max(time)", "max(timetz)", "max(timestamp)", "max(timestamptz)", "max(interval)",
    "max(inet)", "max(tid)", "max(money)", "max(citext)", "max(anyarray)", "max(anyenum)", "max(pg_lsn)", "max(xid8)",
];

pub(super) fn register(registry: &mut Registry) {
    registry.aggregate(&["count()", "count(any)"], || Box::new(Count(0)));
    registry.aggregate(MIN_KEYS, Extremum::minimum);
    registry.aggregate(MAX_KEYS, Extremum::maximum);
    registry.aggregate_with_nulls(&["value_of_row"], || Box::new(ValueOfRow(None)));
    // False sorts before true.
    registry.aggregate(&["bool_and(bool)", "every(bool)"], Extremum::minimum);
    registry.aggregate(&["bool_or(bool)"], Extremum::maximum);
}

struct ValueOfRow(Option<Datum>);

impl Accumulator for ValueOfRow {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        if self.0.is_none() || call.name == "last_value" {
            self.0 = call.arguments.first().cloned();
        }
        Ok(())
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        Ok(self.0.clone().into())
    }
}

struct Count(i64);

impl Accumulator for Count {
    fn add(&mut self, _: &Call<'_>) -> Result<()> {
        self.0 += 1;
        Ok(())
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        Ok(Datum::Int8(self.0))
    }

    fn mergeable_state(&self) -> Option<&dyn Any> {
        Some(&self.0)
    }

    fn merge(&mut self, later: &dyn Accumulator) -> Result<()> {
        self.0 += *state_of::<i64>(later)?;
        Ok(())
    }
}

/// The least or greatest value so far.
struct Extremum {
    /// How a value that replaces the current one compares with it.
    direction: Ordering,
    value: Datum,
}

impl Extremum {
    fn minimum() -> Box<dyn Accumulator> {
        Box::new(Extremum { direction: Ordering::Less, value: Datum::Null })
    }

    fn maximum() -> Box<dyn Accumulator> {
        Box::new(Extremum { direction: Ordering::Greater, value: Datum::Null })
    }

    fn is_replaced_by(&self, value: &Datum) -> Result<bool> {
        if self.value.is_null() {
            return Ok(true);
        }
        Ok(match value.compare(&self.value)? {
            // Of equal values, such as 1.0 and 1.00, PostgreSQL keeps the last. For `character` it keeps the first.
            Ordering::Equal => !matches!(value, Datum::Bpchar(_)),
            order => order == self.direction,
        })
    }

    fn push(&mut self, value: &Datum) -> Result<()> {
        if !value.is_null() && self.is_replaced_by(value)? {
            self.value = value.clone();
        }
        Ok(())
    }
}

impl Accumulator for Extremum {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        self.push(call.argument::<&Datum>(0)?)
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        Ok(self.value.clone())
    }

    fn mergeable_state(&self) -> Option<&dyn Any> {
        Some(&self.value)
    }

    fn merge(&mut self, later: &dyn Accumulator) -> Result<()> {
        self.push(state_of::<Datum>(later)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ties_are_resolved_as_in_postgresql() -> Result<()> {
        let maximum = |value: Datum| Extremum { direction: Ordering::Greater, value };
        assert!(maximum(Datum::Float8(0.0)).is_replaced_by(&Datum::Float8(-0.0))?);
        assert!(!maximum(Datum::Bpchar("a".into())).is_replaced_by(&Datum::Bpchar("a ".into()))?);
        Ok(())
    }
}
