//! Builds record batches from stored rows.
//!
//! Invariant: a batch ends at the requested row count or when its rows reach [`max_bytes`]. This bounds memory and
//! prevents overflow of the 32-bit offsets in Arrow text columns, however large the rows are.
//! Test: `large_default_limits_the_rows_of_a_batch`.

use super::codec::TableCodec;
use super::column::ColumnBuilder;
use super::large::inline_part;
use super::row::{Cell, RowReader, corrupt, encode_cell};
use arrow_array::{RecordBatch, RecordBatchOptions};
use arrow_schema::{Schema, SchemaRef};
use atoll_model::memory::BUDGET;
use atoll_model::{Error, Result, SqlType, Value, probes};
use std::sync::Arc;

/// The row count of the first batch. It is small so that a query that needs few rows returns quickly and allocates
/// little.
pub(super) const FIRST_ROWS: usize = 64;
/// The factor by which each batch is larger than the previous one.
pub(super) const GROWTH: usize = 8;

/// Returns the size of stored rows at which a batch is emitted. A reader makes several copies, and reserves none.
pub(super) fn max_bytes() -> usize {
    BUDGET.buffer_bytes() / 2
}

impl TableCodec {
    /// Returns the most bytes that a row gains in the columns at `positions` if it predates them.
    pub(super) fn missing_bytes(&self, positions: &[usize]) -> usize {
        let values = positions.iter().filter_map(|position| Some(&self.table.columns.get(*position)?.missing));
        values.map(|value| value.size() - size_of::<Value>()).sum()
    }

    /// Returns the Arrow schema of the columns at `positions`.
    pub(crate) fn schema_of(&self, positions: &[usize]) -> Result<Schema> {
        let field = |position: &usize| {
            let column = self.table.columns.get(*position)?;
            Some(column.ty.field(&column.name, !column.not_null))
        };
        positions
            .iter()
            .map(field)
            .collect::<Option<Vec<_>>>()
            .map(Schema::new)
            .ok_or_else(|| Error::internal(format!("column position is out of range for table {}", self.table.name)))
    }
}

/// A batch under construction.
pub(crate) struct BatchBuilder {
    schema: SchemaRef,
    slots: Vec<u16>,
    columns: Vec<ColumnBuilder>,
    /// The maximum number of rows in a batch.
    capacity: usize,
    /// The row limit of the current batch.
    row_limit: usize,
    rows: usize,
    bytes: usize,
    missing_bytes: usize,
    /// The buffer of [`BatchBuilder::push_values`].
    cell: Vec<u8>,
}

impl BatchBuilder {
    pub(crate) fn new(codec: &TableCodec, positions: &[usize], capacity: usize) -> Result<Self> {
        let row_limit = capacity.min(probes::threshold("rows: rows in the first batch of a scan", 1, FIRST_ROWS));
        let mut slots = Vec::with_capacity(positions.len());
        let mut columns = Vec::with_capacity(positions.len());
        for position in positions {
            let column = codec.table.columns.get(*position).ok_or_else(|| {
                Error::internal(format!("table {} has no column at position {position}", codec.table.name))
            })?;
            slots.push(column.id.0);
            columns.push(ColumnBuilder::new(&column.ty, &column.missing, row_limit)?);
        }
        Ok(BatchBuilder {
            schema: Arc::new(codec.schema_of(positions)?),
            slots,
            columns,
            capacity,
            row_limit,
            rows: 0,
            bytes: 0,
            missing_bytes: codec.missing_bytes(positions),
            cell: Vec::new(),
        })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.rows >= self.row_limit || self.bytes >= max_bytes()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows == 0
    }

    /// Returns true if no columns are requested, so rows only need to be counted.
    pub(crate) fn is_count_only(&self) -> bool {
        self.columns.is_empty()
    }

    pub(crate) fn count(&mut self) {
        self.rows += 1;
    }

    pub(super) fn has_slot(&self, slot: u16) -> bool {
        self.slots.contains(&slot)
    }

    /// Like [`BatchBuilder::push`], for a row that may have large values in other columns.
    pub(crate) fn push_inline(&mut self, payload: &[u8]) -> Result<()> {
        let mut inline = payload;
        for slot in &self.slots {
            inline = inline_part(payload, *slot)?;
        }
        self.push(inline)
    }

    /// Adds a row that has all its values.
    pub(crate) fn push(&mut self, payload: &[u8]) -> Result<()> {
        if payload.len() > i32::MAX as usize / 2 {
            return Err(corrupt("size"));
        }
        let reader = RowReader::new(payload)?;
        for (slot, column) in self.slots.iter().zip(&mut self.columns) {
            column.push(reader.cell(*slot)?)?;
        }
        self.rows += 1;
        self.bytes += payload.len() + self.missing_bytes;
        Ok(())
    }

    /// Adds a row that consists of a value for each column, which have these types.
    pub(super) fn push_values(&mut self, types: &[SqlType], values: &[Value]) -> Result<()> {
        for ((column, ty), value) in self.columns.iter_mut().zip(types).zip(values) {
            self.cell.clear();
            encode_cell(ty, value, &mut self.cell)?;
            column.push(if value.is_null() { Cell::Null } else { Cell::Bytes(&self.cell) })?;
            self.bytes += self.cell.len();
        }
        self.rows += 1;
        Ok(())
    }

    pub(crate) fn finish(&mut self) -> Result<RecordBatch> {
        let arrays = self.columns.iter_mut().map(ColumnBuilder::finish).collect::<Result<Vec<_>>>()?;
        let options = RecordBatchOptions::new().with_row_count(Some(self.rows));
        self.rows = 0;
        self.bytes = 0;
        self.row_limit = (self.row_limit * GROWTH).min(self.capacity);
        // The only possible error is a NULL in a NOT NULL column.
        RecordBatch::try_new_with_options(self.schema.clone(), arrays, &options).map_err(|e| corrupt(&e.to_string()))
    }
}
