//! Small operations on record batches.
//!
//! Invariant: each of them keeps the row count of a batch without columns.

use arrow::array::{Array, ArrayRef, RecordBatch, RecordBatchOptions, UInt32Array};
use arrow::compute::take_arrays;
use arrow::datatypes::{Field, Schema, SchemaRef};
use datafusion_common::Result;
use datafusion_common::float_semantics::normalize_floats;
use datafusion_common::hash_utils::{RandomState, create_hashes};
use datafusion_physical_expr::PhysicalExprRef;
use datafusion_physical_expr::expressions::Column;
use futures::stream::BoxStream;
use std::ops::Range;
use std::sync::Arc;

pub(super) type Stream = BoxStream<'static, Result<RecordBatch>>;

pub(in crate::read) fn new(schema: SchemaRef, columns: Vec<ArrayRef>, rows: usize) -> Result<RecordBatch> {
    Ok(RecordBatch::try_new_with_options(schema, columns, &RecordBatchOptions::new().with_row_count(Some(rows)))?)
}

/// Returns a batch whose columns are known only by position.
pub(in crate::read) fn unnamed(columns: Vec<ArrayRef>, rows: usize) -> Result<RecordBatch> {
    let fields: Vec<Field> = columns.iter().map(|column| Field::new("", column.data_type().clone(), true)).collect();
    new(Arc::new(Schema::new(fields)), columns, rows)
}

pub(in crate::read) fn column(position: usize) -> PhysicalExprRef {
    Arc::new(Column::new("", position))
}

pub(super) fn columns(positions: Range<usize>) -> Vec<PhysicalExprRef> {
    positions.map(column).collect()
}

pub(super) fn evaluate(exprs: &[PhysicalExprRef], batch: &RecordBatch) -> Result<Vec<ArrayRef>> {
    exprs.iter().map(|expr| expr.evaluate(batch)?.into_array(batch.num_rows())).collect()
}

/// Evaluates expressions to values that are equal exactly if their bits are.
pub(in crate::read) fn keys(exprs: &[PhysicalExprRef], batch: &RecordBatch) -> Result<Vec<ArrayRef>> {
    Ok(evaluate(exprs, batch)?.iter().map(normalize_floats).collect())
}

/// Hashes each row. DataFusion partitions rows with the seed 0.
pub(in crate::read) fn hashes(keys: &[ArrayRef], rows: usize, seed: u64) -> Result<Vec<u64>> {
    let mut hashes = vec![0; rows];
    create_hashes(keys, &RandomState::with_seed(seed), &mut hashes)?;
    Ok(hashes)
}

/// Returns a number of `bits` bits, at least one, that depends on all bits of `value`.
#[inline(always)]
pub(in crate::read) fn scatter(value: u64, bits: u32) -> usize {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    let product = value.wrapping_mul(GOLDEN_RATIO);
    ((product ^ (product >> 32)).wrapping_mul(GOLDEN_RATIO) >> (64 - bits)) as usize
}

/// Returns the size of the rows, without the rest of the buffers that they are a slice of.
pub(in crate::read) fn bytes(batch: &RecordBatch) -> usize {
    let size = |column: &ArrayRef| column.to_data().get_slice_memory_size().unwrap_or(column.get_buffer_memory_size());
    batch.columns().iter().map(size).sum()
}

/// Copies the given rows.
pub(in crate::read) fn take(batch: &RecordBatch, rows: Vec<u32>) -> Result<RecordBatch> {
    let rows = UInt32Array::from(rows);
    new(batch.schema(), take_arrays(batch.columns(), &rows, None)?, rows.len())
}

/// Divides `0..rows` into ranges of at most `size`.
pub(super) fn ranges(rows: usize, size: usize) -> Vec<Range<usize>> {
    (0..rows).step_by(size).map(|start| start..rows.min(start + size)).collect()
}
