//! The state that the operators of one running statement share.

use super::buffer::SharedSpool;
use super::{RowId, Storage};
use crate::algebra::{ColumnId, CommonTableId};
use crate::functions::Environment;
use crate::types::Datum;
use atoll_model::Result;
use std::collections::{HashMap, HashSet};

/// The number of steps between two checks for an interrupt.
const INTERRUPT_INTERVAL: u32 = 1024;

pub(super) struct Machine<'a> {
    pub storage: &'a dyn Storage,
    pub environment: &'a dyn Environment,
    pub parameters: &'a [Datum],
    /// The current value of each column.
    registers: Vec<Datum>,
    /// The values for `ExprKind::Operand`, with the innermost last.
    pub operands: Vec<Datum>,
    pub common_tables: HashMap<CommonTableId, SharedSpool<'a>>,
    /// The rows of the uncorrelated subqueries, by their first column. Copies of a subquery thus share their rows.
    pub subqueries: HashMap<ColumnId, SharedSpool<'a>>,
    /// The results of the uncorrelated EXISTS subqueries, by their address.
    pub existence: HashMap<usize, bool>,
    /// The rows that the statement has inserted, updated or deleted, with the OID of their table.
    pub changed: HashSet<(u32, RowId)>,
    steps: u32,
}

impl<'a> Machine<'a> {
    pub fn new(
        columns: usize,
        parameters: &'a [Datum],
        storage: &'a dyn Storage,
        environment: &'a dyn Environment,
    ) -> Self {
        Machine {
            storage,
            environment,
            parameters,
            registers: vec![Datum::Null; columns],
            operands: Vec::new(),
            common_tables: HashMap::new(),
            subqueries: HashMap::new(),
            existence: HashMap::new(),
            changed: HashSet::new(),
            steps: 0,
        }
    }

    pub fn get(&self, column: ColumnId) -> &Datum {
        &self.registers[column.index()]
    }

    pub fn set(&mut self, column: ColumnId, value: Datum) {
        self.registers[column.index()] = value;
    }

    pub fn row(&self, columns: &[ColumnId]) -> Vec<Datum> {
        columns.iter().map(|column| self.get(*column).clone()).collect()
    }

    /// Writes `values` to the columns. Columns without a value become NULL.
    pub fn set_row(&mut self, columns: &[ColumnId], values: &[Datum]) {
        for (index, column) in columns.iter().enumerate() {
            self.set(*column, values.get(index).cloned().unwrap_or_default());
        }
    }

    /// Returns bytes that are equal for rows with equal values in the columns.
    pub fn key(&self, columns: &[ColumnId]) -> Result<Vec<u8>> {
        super::buffer::key(columns.iter().map(|column| self.get(*column)))
    }

    /// Counts a unit of work, and occasionally checks whether the statement was cancelled.
    pub fn step(&mut self) -> Result<()> {
        self.steps = (self.steps + 1) % INTERRUPT_INTERVAL;
        if self.steps == 0 { self.environment.check_interrupt() } else { Ok(()) }
    }
}
