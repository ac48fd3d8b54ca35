//! Computes partition keys. The value of each expression in a key is stored in a hidden column.
//!
//! Invariant: these expressions call only immutable built-in functions, so they need no session and never wait.

use crate::datums;
use crate::interrupt::{DetachedEnvironment, Interrupt};
use atoll_model::{Result, Row, RowPlacement, Table, Value};
use atoll_sql::algebra::{self, Expr};
use atoll_sql::eval::evaluate_rows;
use atoll_sql::types::{Datum, Settings, Type};
use std::collections::BTreeSet;
use std::sync::LazyLock;

/// The default settings, as for all stored definitions.
static SETTINGS: LazyLock<Settings> = LazyLock::new(Settings::default);

/// The keys of all levels of one table.
pub(crate) struct PartitionKeys {
    /// The expressions, by the position of their hidden column.
    expressions: Vec<(usize, Expr)>,
    /// The index, position and type of each visible column on which the keys depend, in ascending order.
    inputs: Vec<(usize, usize, Type)>,
}

impl PartitionKeys {
    pub fn new(table: &Table, bound: &algebra::Table) -> Self {
        let visible = datums::visible_positions(table);
        let key = table.fragmentation_positions();
        let mut read: BTreeSet<usize> = (0..visible.len()).filter(|index| key.contains(&visible[*index])).collect();
        let expressions = bound.computed.partition_keys.clone();
        expressions.iter().for_each(|(_, expr)| expr.for_each_column(&mut |column| read.extend([column.index()])));
        let inputs = read.into_iter().map(|index| (index, visible[index], bound.columns[index].ty.clone())).collect();
        PartitionKeys { expressions, inputs }
    }

    /// Returns the indexes of the visible columns on which the keys depend.
    pub fn inputs(&self) -> impl Iterator<Item = usize> {
        self.inputs.iter().map(|(index, ..)| *index)
    }

    /// Returns the partition for the values of the [inputs](PartitionKeys::inputs).
    pub fn partition<'v>(
        &self,
        table: &Table,
        values: impl Iterator<Item = &'v Datum>,
        interrupt: &Interrupt,
    ) -> Result<Option<usize>> {
        let mut row = vec![Value::Null; table.columns.len()];
        for ((_, position, _), value) in self.inputs.iter().zip(values) {
            row[*position] = datums::to_stored(value, &table.columns[*position].ty)?;
        }
        self.fill(table, &mut row, interrupt)?;
        let key: Vec<_> = table.fragmentation_positions().into_iter().map(|position| &row[position]).collect();
        if table.has_subpartitions() {
            return Ok(table.place_key(&key).map(|position| table.fragments.without_shard(position)));
        }
        Ok(table.fragments.containing_fragment(&key))
    }

    /// Computes the hidden columns. An expression may fail if it is the key of a partition that does not get the row.
    pub fn fill(&self, table: &Table, row: &mut [Value], interrupt: &Interrupt) -> Result<()> {
        let mut failures = vec![];
        for (position, expr) in &self.expressions {
            let column = &table.columns[*position];
            let value =
                self.evaluate(table, expr, row, interrupt).and_then(|value| datums::to_stored(&value, &column.ty));
            let value = value.map(|value| datums::to_partition_key(value, column));
            row[*position] = value.unwrap_or_else(|error| {
                failures.push((column.id, error));
                Value::Null
            });
        }
        for (column, error) in failures {
            // An interrupt counts even if the key is not needed.
            interrupt.check()?;
            let RowPlacement::Fragment(leaf) = table.place(row) else { return Err(error) };
            let mut keys = table.fragments.ancestors(leaf).map(|own| table.partition_key(table.fragments.parent(own)));
            if keys.any(|key| key.columns().contains(&column)) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns a copy of a row with its hidden columns.
    pub fn completed(&self, table: &Table, row: &[Value], interrupt: &Interrupt) -> Result<Row> {
        let mut row = row.to_vec();
        self.fill(table, &mut row, interrupt)?;
        Ok(row)
    }

    fn evaluate(&self, table: &Table, expr: &Expr, row: &[Value], interrupt: &Interrupt) -> Result<Datum> {
        let mut columns = vec![];
        for (index, position, ty) in &self.inputs {
            columns.resize(*index, vec![Datum::Null]);
            columns.push(vec![datums::from_column(row[*position].clone(), &table.columns[*position], ty)?]);
        }
        let environment = DetachedEnvironment::immutable(&SETTINGS, interrupt);
        Ok(evaluate_rows(expr, columns, 1, &environment)?.pop().unwrap_or_default())
    }
}
