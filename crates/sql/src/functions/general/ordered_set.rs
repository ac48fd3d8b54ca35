//! The ordered-set aggregates `mode` and `percentile_disc`.
//!
//! Invariant: they receive their values in sorted order and without NULLs, and return one of those values.

use crate::functions::array::result_element_type;
use crate::functions::registry::Registry;
use crate::functions::{Accumulator, Call};
use crate::types::{Datum, float};
use atoll_model::{Error, ErrorKind, Result};

/// The value of `extra_float_digits` that gives the six significant digits of PostgreSQL's error message.
const MESSAGE_FLOAT_DIGITS: i32 = -9;

pub(super) fn register(registry: &mut Registry) {
    registry.aggregate(&["mode(anyelement)"], || Box::new(Mode::default()));
    let keys = ["percentile_disc(float8,anyelement)", "percentile_disc(_float8,anyelement)"];
    registry.aggregate(&keys, || Box::new(Percentile(Vec::new())));
}

/// A run of equal values.
#[derive(Clone, Default)]
struct Run {
    first: Datum,
    length: u64,
}

/// Finds the first of the longest runs.
#[derive(Default)]
struct Mode {
    longest: Run,
    current: Run,
}

impl Accumulator for Mode {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let value: &Datum = call.argument(0)?;
        if !value.equals(&self.current.first)? {
            self.current = Run { first: value.clone(), length: 0 };
        }
        self.current.length += 1;
        if self.current.length > self.longest.length {
            self.longest = self.current.clone();
        }
        Ok(())
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        Ok(self.longest.first.clone())
    }
}

/// Holds all values. The direct argument is a fraction or an array of fractions.
struct Percentile(Vec<Datum>);

impl Percentile {
    /// Returns the first value whose position is at least the given fraction of all positions.
    fn at(&self, fraction: &Datum) -> Result<Datum> {
        let Some(fraction) = fraction.get::<Option<f64>>()? else { return Ok(Datum::Null) };
        if !(0.0..=1.0).contains(&fraction) {
            let mut text = String::new();
            float::write_f64(fraction, MESSAGE_FLOAT_DIGITS, &mut text);
            let message = format!("percentile value {text} is not between 0 and 1");
            return Err(Error::new(ErrorKind::NumericOutOfRange, message));
        }
        let position = (fraction * self.0.len() as f64).ceil() as usize;
        Ok(self.0.get(position.saturating_sub(1)).cloned().unwrap_or_default())
    }
}

impl Accumulator for Percentile {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        self.0.push(call.argument::<&Datum>(0)?.clone());
        Ok(())
    }

    fn finish(&self, call: &Call<'_>) -> Result<Datum> {
        match call.argument::<&Datum>(0)? {
            Datum::Array(_) if self.0.is_empty() => Ok(Datum::Null),
            Datum::Array(fractions) => {
                fractions.map(result_element_type(call)?, |fraction| self.at(fraction)).map(Datum::Array)
            }
            fraction => self.at(fraction),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_match_postgresql() -> Result<()> {
        let percentile = Percentile((1..=4).map(Datum::Int4).collect());
        for (fraction, expected) in [(0.0, 1), (0.25, 1), (0.26, 2), (1.0, 4)] {
            assert_eq!(percentile.at(&Datum::Float8(fraction))?, Datum::Int4(expected));
        }
        let message = percentile.at(&Datum::Float8(1.23456789e10)).map_err(|error| error.to_string());
        assert_eq!(message, Err("percentile value 1.23457e+10 is not between 0 and 1".to_string()));
        Ok(())
    }
}
