//! WHERE conditions and their parameters for PostgreSQL statements.

use super::layout::Layout;
use super::values::{Param, Parameter};
use crate::site::predicate::Dialect;
use atoll_model::{SqlType, Table, Value};

impl Dialect for Layout {
    fn table(&self) -> &Table {
        &self.table
    }

    fn equality_operand(&self, position: usize) -> String {
        self.column(position).to_owned()
    }

    fn ordering_operand(&self, position: usize) -> String {
        Layout::ordered(self, position)
    }

    fn is_comparable(&self, position: usize) -> bool {
        !matches!(self.ty(position).base(), SqlType::Json | SqlType::Jsonb | SqlType::Array(_))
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
pub(super) fn with_pg_types<'a>(parameters: &'a [Param<'_>]) -> Vec<Parameter<'a>> {
    parameters.iter().map(|p| (p as _, super::values::param_type(p.0))).collect()
}
