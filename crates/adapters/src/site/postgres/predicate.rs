//! WHERE conditions and their parameters for PostgreSQL statements.

use super::layout::Layout;
use super::values::{Param, Parameter};
use crate::site::predicate::Dialect;
use atoll_model::{SqlType, Table, Value};

impl Dialect for Layout {
    fn table(&self) -> &Table {
        &self.table
    }

    fn equality_operand(&self, at: usize) -> String {
        self.column(at).to_owned()
    }

    fn ordered(&self, at: usize) -> String {
        Layout::ordered(self, at)
    }

    fn is_comparable(&self, at: usize) -> bool {
        !matches!(self.ty(at), SqlType::Json | SqlType::Jsonb | SqlType::Array(_))
    }

    fn parameter(&self, _: usize, number: usize) -> String {
        format!("${number}")
    }
}

/// Wraps typed values as statement parameters.
pub(super) fn parameters<'a>(values: &'a [(SqlType, Value)]) -> Vec<Param<'a>> {
    values.iter().map(|(ty, value)| Param(ty, value)).collect()
}

/// Pairs each parameter with its PostgreSQL type, as the driver requires.
pub(super) fn typed<'a>(parameters: &'a [Param<'_>]) -> Vec<Parameter<'a>> {
    parameters.iter().map(|p| (p as _, super::values::param_type(p.0))).collect()
}
