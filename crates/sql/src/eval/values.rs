//! What an expression that does not wait can read: the state of a running statement, or only parameters.

use super::buffer::ValueSet;
use super::constant_cache::ConstantCache;
use super::machine::{INTERRUPT_BYTES, Machine, processed_bytes};
use crate::algebra::ColumnId;
use crate::functions::Environment;
use crate::types::Datum;
use atoll_model::{Result, effort};
use std::collections::BTreeMap;

/// The lists of IN, by their address. `None` marks one that must be evaluated each time.
type ValueSets = BTreeMap<usize, Option<ValueSet>>;

pub(super) trait Values {
    fn column(&self, column: ColumnId) -> &Datum;

    fn parameter(&self, index: usize) -> &Datum;

    fn environment(&self) -> &dyn Environment;

    /// Returns the value of `ExprKind::Operand`.
    fn operand(&self) -> Option<&Datum>;

    /// Returns the values for `ExprKind::Operand`, with the innermost last.
    fn operands_mut(&mut self) -> &mut Vec<Datum>;

    /// Returns `None` if an expression is evaluated only once, so that hashing a list would not pay.
    fn value_sets(&mut self) -> Option<&mut ValueSets>;

    /// Returns `None` if an expression is evaluated only once.
    fn constants(&mut self) -> Option<&mut ConstantCache>;

    /// See [`Machine::count_operands`].
    fn count_operands(&mut self, operands: usize);

    /// See [`Machine::count_value`].
    fn count_value(&mut self, value: &Datum) -> Result<()>;
}

impl Values for Machine<'_> {
    #[inline]
    fn column(&self, column: ColumnId) -> &Datum {
        self.get(column)
    }

    #[inline]
    fn parameter(&self, index: usize) -> &Datum {
        &self.parameters[index]
    }

    #[inline]
    fn environment(&self) -> &dyn Environment {
        self.environment
    }

    fn operand(&self) -> Option<&Datum> {
        self.operands.last()
    }

    fn operands_mut(&mut self) -> &mut Vec<Datum> {
        &mut self.operands
    }

    fn value_sets(&mut self) -> Option<&mut ValueSets> {
        Some(&mut self.value_sets)
    }

    fn constants(&mut self) -> Option<&mut ConstantCache> {
        Some(&mut self.constants)
    }

    fn count_operands(&mut self, operands: usize) {
        Machine::count_operands(self, operands);
    }

    #[inline]
    fn count_value(&mut self, value: &Datum) -> Result<()> {
        Machine::count_value(self, value)
    }
}

/// The state for one evaluation of an expression that reads no column. Creating it allocates nothing.
pub(super) struct Parameters<'a, 'v> {
    parameter: &'a dyn Fn(usize) -> &'v Datum,
    environment: &'a dyn Environment,
    operands: Vec<Datum>,
    processed_bytes: usize,
}

impl<'a, 'v> Parameters<'a, 'v> {
    pub fn new(parameter: &'a dyn Fn(usize) -> &'v Datum, environment: &'a dyn Environment) -> Self {
        Parameters { parameter, environment, operands: Vec::new(), processed_bytes: 0 }
    }
}

impl Values for Parameters<'_, '_> {
    fn column(&self, _: ColumnId) -> &Datum {
        unreachable!("the expression reads no column")
    }

    fn parameter(&self, index: usize) -> &Datum {
        (self.parameter)(index)
    }

    fn environment(&self) -> &dyn Environment {
        self.environment
    }

    fn operand(&self) -> Option<&Datum> {
        self.operands.last()
    }

    fn operands_mut(&mut self) -> &mut Vec<Datum> {
        &mut self.operands
    }

    fn value_sets(&mut self) -> Option<&mut ValueSets> {
        None
    }

    fn constants(&mut self) -> Option<&mut ConstantCache> {
        None
    }

    fn count_operands(&mut self, _: usize) {}

    #[inline]
    fn count_value(&mut self, value: &Datum) -> Result<()> {
        let Some(bytes) = processed_bytes(value) else { return Ok(()) };
        effort::add_bytes(bytes);
        self.processed_bytes += bytes;
        if self.processed_bytes < INTERRUPT_BYTES {
            return Ok(());
        }
        self.processed_bytes = 0;
        self.environment.check_interrupt()
    }
}
