//! Key filters: conditions that tell a scan which values one key column of a join's build side has.
//!
//! A filter has the bounds of the values, and either a list of them or, for many integers, a bitmap.
//!
//! Invariant: a filter is true for every value of the build side. It is `true` until the build side is complete.

use super::table::integers;
use crate::read::operators::batches;
use crate::read::operators::groups::Groups;
use crate::read::sites::{MAX_SEMIJOIN_BYTES, MAX_SEMIJOIN_VALUES};
use arrow::array::{Array, ArrayRef, BooleanArray, RecordBatch};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{self, is_not_null};
use arrow::datatypes::{DataType, Schema, SchemaRef};
use datafusion_common::{Result, ScalarValue, internal_datafusion_err};
use datafusion_expr::{Accumulator, ColumnarValue, Operator};
use datafusion_functions_aggregate::min_max::{MaxAccumulator, MinAccumulator};
use datafusion_physical_expr::expressions::{BinaryExpr, Column, DynamicFilterPhysicalExpr, InListExpr, Literal, lit};
use datafusion_physical_expr::{PhysicalExpr, PhysicalExprRef, conjunction};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// A bitmap has a bit for each value of its range, unless that exceeds both of these sizes.
const BITMAP_BITS: u64 = 1 << 23;
const BITS_PER_ROW: u64 = 32;

/// The filter of one scan.
pub(super) struct KeyFilter {
    /// The position among the keys of the join.
    key: usize,
    ty: DataType,
    schema: SchemaRef,
    column: PhysicalExprRef,
    condition: Arc<DynamicFilterPhysicalExpr>,
}

impl KeyFilter {
    /// Returns `None` for types whose equal values can have different bits.
    pub fn new(key: usize, schema: SchemaRef, position: usize) -> Option<KeyFilter> {
        let ty = schema.field(position).data_type().clone();
        if ty.is_floating() || ty.is_nested() || matches!(ty, DataType::Null | DataType::Interval(_)) {
            return None;
        }
        let column: PhysicalExprRef = Arc::new(Column::new(schema.field(position).name(), position));
        let condition = Arc::new(DynamicFilterPhysicalExpr::new(vec![column.clone()], lit(true)));
        Some(KeyFilter { key, ty, schema, column, condition })
    }

    pub fn expr(&self) -> PhysicalExprRef {
        self.condition.clone()
    }
}

/// Sets the filters, given the key columns of the complete build side.
pub(super) fn publish(filters: &[KeyFilter], keys: &[ArrayRef]) -> Result<()> {
    for alike in filters.chunk_by(|a, b| (a.key, &a.ty) == (b.key, &b.ty)) {
        // A key that does not fit a narrower column becomes NULL.
        let values = compute::cast(&keys[alike[0].key], &alike[0].ty)?;
        let values = compute::filter(&values, &is_not_null(&values)?)?;
        let summary = if values.is_empty() { None } else { Some(Summary::of(&values)?) };
        for filter in alike {
            filter.condition.update(summary.as_ref().map_or(Ok(lit(false)), |summary| summary.condition(filter))?)?;
            filter.condition.mark_complete();
        }
    }
    Ok(())
}

struct Summary {
    bounds: [(Operator, ScalarValue); 2],
    list: Option<ArrayRef>,
    bitmap: Option<Arc<Bitmap>>,
}

impl Summary {
    fn of(values: &ArrayRef) -> Result<Summary> {
        let mut min = MinAccumulator::try_new(values.data_type())?;
        let mut max = MaxAccumulator::try_new(values.data_type())?;
        min.update_batch(std::slice::from_ref(values))?;
        max.update_batch(std::slice::from_ref(values))?;
        let list = few_distinct(values)?;
        let bitmap = list.is_none().then(|| Bitmap::new(&integers(values)?)).flatten().map(Arc::new);
        Ok(Summary { bounds: [(Operator::GtEq, min.evaluate()?), (Operator::LtEq, max.evaluate()?)], list, bitmap })
    }

    fn condition(&self, KeyFilter { column, schema, .. }: &KeyFilter) -> Result<PhysicalExprRef> {
        let mut parts: Vec<PhysicalExprRef> = Vec::new();
        for (operator, bound) in &self.bounds {
            parts.push(Arc::new(BinaryExpr::new(column.clone(), *operator, Arc::new(Literal::new(bound.clone())))));
        }
        if let Some(list) = &self.list {
            parts.push(Arc::new(InListExpr::try_new_from_array(column.clone(), list.clone(), false, schema)?));
        }
        if let Some(bitmap) = &self.bitmap {
            parts.push(Arc::new(KeySetExpr { column: column.clone(), bitmap: bitmap.clone() }));
        }
        Ok(conjunction(parts))
    }
}

/// Returns the distinct values, unless they are too many to send to a site.
fn few_distinct(values: &ArrayRef) -> Result<Option<ArrayRef>> {
    let mut distinct = Groups::new(batches::unnamed(vec![values.clone()], values.len())?.schema())?;
    for rows in batches::ranges(values.len(), MAX_SEMIJOIN_VALUES + 1) {
        distinct.find_or_add(&[values.slice(rows.start, rows.len())])?;
        if distinct.count() > MAX_SEMIJOIN_VALUES {
            return Ok(None);
        }
    }
    let list = distinct.into_keys()?.swap_remove(0);
    Ok((list.to_data().get_slice_memory_size()? <= MAX_SEMIJOIN_BYTES).then_some(list))
}

/// A superset of some integers: the set of their lowest bits.
struct Bitmap {
    /// The length is a power of two.
    words: Vec<u64>,
}

impl Bitmap {
    /// Returns `None` if nearly all values between the bounds are present.
    fn new(values: &[i64]) -> Option<Bitmap> {
        let span = values.iter().copied().max()?.abs_diff(values.iter().copied().min()?);
        let bits = span.min(BITMAP_BITS.max(values.len() as u64 * BITS_PER_ROW) - 1);
        let mut words = vec![0_u64; (bits as usize / 64 + 1).next_power_of_two()];
        let mask = words.len() - 1;
        values.iter().for_each(|value| words[(value >> 6) as usize & mask] |= 1 << (value & 63));
        let present: u64 = words.iter().map(|word| u64::from(word.count_ones())).sum();
        (present < span / 10 * 9).then_some(Bitmap { words })
    }

    fn contains(&self, values: &[i64]) -> BooleanBuffer {
        let words = self.words.as_slice();
        let mask = self.words.len() - 1;
        let bit = |value: i64| (words[(value >> 6) as usize & mask] >> (value & 63)) & 1;
        let word = |values: &[i64]| values.iter().rev().fold(0_u64, |word, value| (word << 1) | bit(*value));
        BooleanBuffer::new(values.chunks(64).map(word).collect::<Vec<u64>>().into(), 0, values.len())
    }
}

/// Tests a column against a [`Bitmap`].
struct KeySetExpr {
    column: PhysicalExprRef,
    bitmap: Arc<Bitmap>,
}

impl PhysicalExpr for KeySetExpr {
    fn data_type(&self, _: &Schema) -> Result<DataType> {
        Ok(DataType::Boolean)
    }

    fn nullable(&self, schema: &Schema) -> Result<bool> {
        self.column.nullable(schema)
    }

    fn evaluate(&self, batch: &RecordBatch) -> Result<ColumnarValue> {
        let array = self.column.evaluate(batch)?.into_array(batch.num_rows())?;
        let values = integers(&array).ok_or_else(|| internal_datafusion_err!("a key bitmap requires integers"))?;
        Ok(ColumnarValue::Array(Arc::new(BooleanArray::new(self.bitmap.contains(&values), array.nulls().cloned()))))
    }

    fn children(&self) -> Vec<&PhysicalExprRef> {
        vec![&self.column]
    }

    fn with_new_children(self: Arc<Self>, children: Vec<PhysicalExprRef>) -> Result<PhysicalExprRef> {
        Ok(Arc::new(KeySetExpr { column: children[0].clone(), bitmap: self.bitmap.clone() }))
    }

    fn fmt_sql(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} IN (join keys)", self.column)
    }
}

impl fmt::Display for KeySetExpr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fmt_sql(f)
    }
}

impl fmt::Debug for KeySetExpr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fmt_sql(f)
    }
}

impl PartialEq for KeySetExpr {
    fn eq(&self, other: &Self) -> bool {
        self.column.eq(&other.column) && Arc::ptr_eq(&self.bitmap, &other.bitmap)
    }
}

impl Eq for KeySetExpr {}

impl Hash for KeySetExpr {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.column.hash(state);
    }
}
