//! Counts and exact sums over frames, without a call of an accumulator for each row.
//!
//! Invariant: a row is subtracted only from a sum whose values all have the same scale and are finite.

use super::buffer::Buffer;
use crate::read::{external, numbers, numeric};
use arrow::array::{Array, ArrayRef, Decimal128Array, Int64Array};
use arrow::buffer::NullBuffer;
use arrow::datatypes::DataType;
use atoll_model::{Error, ErrorKind};
use atoll_sql::types::Numeric;
use datafusion_common::Result;
use std::ops::Range;
use std::sync::Arc;

/// The number and the sum of the values in the previous frame.
#[derive(Default)]
pub(super) struct Total {
    frame: Range<usize>,
    count: i64,
    sum: Option<Numeric>,
    tail: Values,
    head: Values,
}

/// One column of the chunk that an end of the frame has reached.
#[derive(Default)]
struct Values {
    rows: Range<usize>,
    nulls: Option<NullBuffer>,
    /// Empty for a count.
    numbers: Vec<Option<Numeric>>,
}

impl Values {
    async fn load(buffer: &mut Buffer<'_>, row: usize, column: usize, is_sum: bool) -> Result<Values> {
        let chunk = buffer.load(row).await?;
        let mut values = Vec::new();
        let array: &dyn Array = &*chunk.columns[column];
        if is_sum {
            values.reserve(array.len());
            let push = |_: usize, number: Option<Numeric>| {
                values.push(number);
                Ok(())
            };
            numbers::for_each(array, push).map_err(external)?;
        }
        Ok(Values { rows: chunk.rows.clone(), nulls: array.logical_nulls(), numbers: values })
    }

    /// Returns what a row adds to the count and to the sum.
    fn get(&self, row: usize) -> (i64, Option<&Numeric>) {
        let index = row - self.rows.start;
        let is_valid = self.nulls.as_ref().is_none_or(|nulls| nulls.is_valid(index));
        (i64::from(is_valid), self.numbers.get(index).and_then(Option::as_ref))
    }
}

impl Total {
    /// Returns the sums of a column over the next frames, or the counts if there is no `sum_type`.
    pub async fn evaluate(
        &mut self,
        frames: Vec<Range<usize>>,
        buffer: &mut Buffer<'_>,
        column: usize,
        sum_type: Option<&DataType>,
    ) -> Result<ArrayRef> {
        let mut counts = Vec::<i64>::new();
        let mut sums = Vec::new();
        let is_sum = sum_type.is_some();
        for frame in frames {
            if frame.start >= self.frame.end {
                (self.frame, self.count, self.sum) = (frame.start..frame.start, 0, None);
            }
            for row in self.frame.end..frame.end {
                if row >= self.head.rows.end {
                    self.head = Values::load(buffer, row, column, is_sum).await?;
                }
                let (count, number) = self.head.get(row);
                self.count += count;
                match (&mut self.sum, number) {
                    (Some(sum), Some(number)) => *sum = sum.add(number).map_err(external)?,
                    (None, Some(number)) => self.sum = Some(number.clone()),
                    (_, None) => {}
                }
            }
            for row in self.frame.start..frame.start {
                if row >= self.tail.rows.end {
                    self.tail = Values::load(buffer, row, column, is_sum).await?;
                }
                let (count, number) = self.tail.get(row);
                self.count -= count;
                if let (Some(sum), Some(number)) = (&mut self.sum, number) {
                    *sum = sum.sub(number).map_err(external)?;
                }
            }
            self.frame = frame;
            if is_sum { sums.push(self.sum.clone().filter(|_| self.count > 0)) } else { counts.push(self.count) }
        }
        match sum_type {
            Some(ty) => sum_array(sums, ty).map_err(external),
            None => Ok(Arc::new(Int64Array::from(counts))),
        }
    }
}

fn sum_array(sums: Vec<Option<Numeric>>, ty: &DataType) -> atoll_model::Result<ArrayRef> {
    let overflow = || Error::new(ErrorKind::NumericOutOfRange, "value overflows numeric format");
    Ok(match ty {
        DataType::Utf8 => numeric::text_array(sums),
        DataType::Int64 => {
            let sums = sums.iter().map(|sum| sum.as_ref().map(Numeric::to_i64).transpose());
            Arc::new(sums.collect::<atoll_model::Result<Int64Array>>()?)
        }
        _ => {
            let mantissa = |sum: &Numeric| sum.small().map(|sum| sum.mantissa()).ok_or_else(overflow);
            let sums = sums.iter().map(|sum| sum.as_ref().map(mantissa).transpose());
            Arc::new(sums.collect::<atoll_model::Result<Decimal128Array>>()?.with_data_type(ty.clone()))
        }
    })
}
