//! The conditions that a scan evaluates itself: on block bounds, on encoded values, and on Arrow arrays.
//!
//! Invariant: the three evaluations agree and are exact. A [`ValueFilter`] exists only for a type whose values compare
//! as their stored integers or bytes do.

use super::chunk::{Chunk, Values};
use super::footer::{Bounds, Summary};
use super::integer_set::IntegerSet;
use super::selection::Selection;
use crate::rows::rescale_exact;
use arrow_array::cast::AsArray as _;
use arrow_array::{Array, ArrayRef, BooleanArray};
use arrow_buffer::{ArrowNativeType, BooleanBuffer};
use arrow_schema::DataType;
use atoll_model::{Domain, Error, Result, SqlType, UNCONSTRAINED_SCALE, Value};
use std::fmt;
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::sync::Arc;

/// A deterministic condition on each row of its arguments. A row passes if the result is true.
pub type Predicate = Arc<dyn Fn(&[ArrayRef]) -> Result<BooleanArray> + Send + Sync>;

/// A condition on the columns at some positions of a table. Clones share their data.
#[derive(Clone)]
pub struct Filter(pub(super) Condition);

#[derive(Clone)]
pub(super) enum Condition {
    Values(usize, Arc<ValueFilter>),
    Predicate(Vec<usize>, Predicate),
}

impl fmt::Debug for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Filter").field(&self.columns()).finish()
    }
}

impl Filter {
    /// Accepts the rows whose `column` is in `domain`. Text is compared bytewise. Returns `None` if the type does not
    /// compare like its stored form, or if a value has no exact equivalent in the type.
    pub fn domain(column: usize, ty: &SqlType, domain: &Domain) -> Option<Filter> {
        let test = match ty {
            SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_) | SqlType::Uuid | SqlType::Bytea => {
                Test::Strings(StringTest::new(ty, domain)?)
            }
            _ if is_integer(ty) => Test::Integers(IntegerTest::new(ty, domain)?),
            _ => return None,
        };
        let accepts_null = matches!(domain, Domain::Values(values) if values.iter().any(Value::is_null));
        Some(Filter(Condition::Values(column, Arc::new(ValueFilter { test, accepts_null }))))
    }

    /// Accepts the rows for whose `columns` the predicate is true. There must be at least one column. The predicate may
    /// also be called with values of rows that are deleted or rejected by other filters.
    pub fn predicate(columns: Vec<usize>, predicate: Predicate) -> Filter {
        Filter(Condition::Predicate(columns, predicate))
    }

    /// Returns the positions of the columns that the filter reads.
    pub fn columns(&self) -> &[usize] {
        match &self.0 {
            Condition::Values(column, _) => std::slice::from_ref(column),
            Condition::Predicate(columns, _) => columns,
        }
    }

    /// Returns one bit for each row, given the arrays of [`Filter::columns`].
    pub(super) fn evaluate(&self, arrays: &[ArrayRef]) -> Result<BooleanBuffer> {
        let first = arrays.first().ok_or_else(|| Error::internal("scan filter has no columns"))?;
        match &self.0 {
            Condition::Values(_, filter) => filter.evaluate(first.as_ref()),
            Condition::Predicate(_, predicate) => match predicate(arrays)?.into_parts() {
                (passed, _) if passed.len() != first.len() => {
                    Err(Error::internal("scan filter returned the wrong number of rows"))
                }
                (passed, Some(nulls)) => Ok(&passed & nulls.inner()),
                (passed, None) => Ok(passed),
            },
        }
    }
}

/// A range or set of values of one column.
pub(super) struct ValueFilter {
    test: Test,
    accepts_null: bool,
}

enum Test {
    Integers(IntegerTest),
    Strings(StringTest),
}

impl ValueFilter {
    /// Returns the outcome if the summary shows it to be the same for all rows. Missing cells count as NULL.
    pub(super) fn decide(&self, summary: &Summary) -> Option<bool> {
        let outcome = match (&self.test, &summary.bounds) {
            (_, Bounds::Empty) => self.accepts_null,
            (Test::Integers(test), Bounds::Integers(min, max)) => test.decide(*min, *max)?,
            (Test::Strings(test), Bounds::Strings(min, max)) => test.decide(min, max)?,
            _ => return None,
        };
        (!summary.has_nulls || outcome == self.accepts_null).then_some(outcome)
    }

    /// Keeps the rows that pass. Missing cells count as NULL. Returns false, with `rows` unchanged, if the chunk must
    /// be decoded for this filter.
    pub(super) fn retain(&self, chunk: &Chunk, rows: &mut Selection) -> bool {
        match (&self.test, &chunk.values) {
            _ if self.accepts_null && chunk.valid.is_some() => return false,
            (Test::Integers(IntegerTest::Range(range)), Values::Offsets { base, offsets, .. }) => {
                let min = i128::max(*range.start(), i128::from(*base));
                let max = i128::min(*range.end(), i128::from(i64::MAX));
                if min > max {
                    *rows = Selection::List(Vec::new());
                } else {
                    let first = (min - i128::from(*base)) as u64;
                    let span = (max - min) as u64;
                    offsets.retain(rows, move |offset| offset.wrapping_sub(first) <= span);
                }
            }
            (Test::Integers(IntegerTest::Set(set)), Values::Offsets { base, offsets, .. }) => {
                set.retain(*base, offsets, rows);
            }
            (Test::Strings(test), Values::Dictionary { entries, codes }) => {
                let passed: Vec<bool> = (0..entries.len()).map(|code| test.accepts(entries.get(code))).collect();
                codes.retain(rows, move |code| passed[code as usize]);
            }
            (Test::Strings(test), Values::Plain(strings)) => rows.retain(|row| test.accepts(strings.get(row))),
            _ => return false,
        }
        if let Some(valid) = &chunk.valid {
            rows.retain(|row| valid.value(row));
        }
        true
    }

    fn evaluate(&self, array: &dyn Array) -> Result<BooleanBuffer> {
        let passed = match (&self.test, array.data_type()) {
            (Test::Integers(test), DataType::Boolean) => {
                let values = array.as_boolean();
                BooleanBuffer::collect_bool(array.len(), |row| test.accepts(i128::from(values.value(row))))
            }
            (Test::Integers(test), DataType::Int16) => test.evaluate::<i16>(array),
            (Test::Integers(test), DataType::Int32 | DataType::Date32) => test.evaluate::<i32>(array),
            (Test::Integers(test), DataType::Int64 | DataType::Time64(_) | DataType::Timestamp(..)) => {
                test.evaluate::<i64>(array)
            }
            (Test::Integers(test), DataType::Decimal128(..)) => test.evaluate::<i128>(array),
            (Test::Strings(test), DataType::Utf8) => {
                let values = array.as_string::<i32>();
                BooleanBuffer::collect_bool(array.len(), |row| test.accepts(values.value(row).as_bytes()))
            }
            (Test::Strings(test), DataType::Binary) => {
                let values = array.as_binary::<i32>();
                BooleanBuffer::collect_bool(array.len(), |row| test.accepts(values.value(row)))
            }
            (_, other) => return Err(Error::internal(format!("scan filter does not apply to type {other}"))),
        };
        Ok(match array.nulls() {
            Some(nulls) if self.accepts_null => &passed | &!nulls.inner(),
            Some(nulls) => &passed & nulls.inner(),
            None => passed,
        })
    }
}

enum IntegerTest {
    Range(RangeInclusive<i128>),
    Set(IntegerSet),
}

impl IntegerTest {
    fn new(ty: &SqlType, domain: &Domain) -> Option<Self> {
        let inclusive = |bound: &Bound<Value>, step: i128, unbounded: i128| match bound {
            Bound::Included(value) => integer(ty, value),
            Bound::Excluded(value) => integer(ty, value)?.checked_add(step),
            Bound::Unbounded => Some(unbounded),
        };
        Some(match domain {
            Domain::Range(min, max) => Self::Range(inclusive(min, 1, i128::MIN)?..=inclusive(max, -1, i128::MAX)?),
            Domain::Values(values) => {
                let values = values.iter().filter(|value| !value.is_null());
                let values: Option<Vec<i64>> = values.map(|value| i64::try_from(integer(ty, value)?).ok()).collect();
                Self::Set(IntegerSet::new(&values?))
            }
        })
    }

    #[inline]
    fn accepts(&self, value: i128) -> bool {
        match self {
            Self::Range(range) => range.contains(&value),
            Self::Set(set) => i64::try_from(value).is_ok_and(|value| set.contains(value)),
        }
    }

    fn decide(&self, min: i64, max: i64) -> Option<bool> {
        match self {
            Self::Range(range) if i128::from(max) < *range.start() || i128::from(min) > *range.end() => Some(false),
            Self::Range(_) => (self.accepts(min.into()) && self.accepts(max.into())).then_some(true),
            Self::Set(set) if min == max => Some(set.contains(min)),
            Self::Set(set) => (!set.may_intersect(min, max)).then_some(false),
        }
    }

    fn evaluate<T: ArrowNativeType + Into<i128>>(&self, array: &dyn Array) -> BooleanBuffer {
        let data = array.to_data();
        let values = data.buffer::<T>(0);
        BooleanBuffer::collect_bool(array.len(), |row| self.accepts(values[row].into()))
    }
}

fn is_integer(ty: &SqlType) -> bool {
    use SqlType::{Bool, Date, Int2, Int4, Int8, Numeric, Time, Timestamp, TimestampTz};
    matches!(ty, Bool | Int2 | Int4 | Int8 | Numeric(_) | Date | Time(_) | Timestamp(_) | TimestampTz(_))
}

/// Returns the integer that represents `value` in a column of type `ty`.
fn integer(ty: &SqlType, value: &Value) -> Option<i128> {
    match (ty, value) {
        (SqlType::Bool, Value::Bool(value)) => Some(i128::from(*value)),
        (SqlType::Int2 | SqlType::Int4 | SqlType::Int8, value) => value.as_i64().map(i128::from),
        (SqlType::Numeric(limits), Value::Numeric(value, scale)) => {
            rescale_exact(*value, *scale, limits.map_or(UNCONSTRAINED_SCALE, |(_, scale)| scale))
        }
        (SqlType::Date, Value::Date(days)) => Some(i128::from(*days)),
        (SqlType::Time(_), Value::Time(micros))
        | (SqlType::Timestamp(_), Value::Timestamp(micros))
        | (SqlType::TimestampTz(_), Value::TimestampTz(micros)) => Some(i128::from(*micros)),
        _ => None,
    }
}

enum StringTest {
    Range(Bound<Vec<u8>>, Bound<Vec<u8>>),
    /// Sorted values.
    Set(Vec<Vec<u8>>),
}

impl StringTest {
    fn new(ty: &SqlType, domain: &Domain) -> Option<Self> {
        let bytes = |value: &Value| match value {
            Value::Bytea(bytes) if *ty == SqlType::Bytea => Some(bytes.clone()),
            Value::Text(text) if *ty != SqlType::Bytea => Some(text.as_bytes().to_vec()),
            _ => None,
        };
        let bound = |bound: &Bound<Value>| match bound {
            Bound::Included(value) => bytes(value).map(Bound::Included),
            Bound::Excluded(value) => bytes(value).map(Bound::Excluded),
            Bound::Unbounded => Some(Bound::Unbounded),
        };
        Some(match domain {
            Domain::Range(min, max) => Self::Range(bound(min)?, bound(max)?),
            Domain::Values(values) => {
                let mut values: Vec<_> = values.iter().filter(|v| !v.is_null()).map(bytes).collect::<Option<_>>()?;
                values.sort_unstable();
                Self::Set(values)
            }
        })
    }

    fn accepts(&self, value: &[u8]) -> bool {
        match self {
            Self::Range(lower, upper) => is_between(lower, value, upper),
            Self::Set(values) => values.binary_search_by(|member| member.as_slice().cmp(value)).is_ok(),
        }
    }

    fn decide(&self, min: &[u8], max: &[u8]) -> Option<bool> {
        match self {
            Self::Range(..) if self.accepts(min) && self.accepts(max) => Some(true),
            Self::Range(lower, upper) => {
                let overlaps = is_between(lower, max, &Bound::Unbounded) && is_between(&Bound::Unbounded, min, upper);
                (!overlaps).then_some(false)
            }
            Self::Set(_) if min == max => Some(self.accepts(min)),
            Self::Set(values) => {
                let first = values.get(values.partition_point(|member| member.as_slice() < min));
                first.is_none_or(|first| first.as_slice() > max).then_some(false)
            }
        }
    }
}

fn is_between(lower: &Bound<Vec<u8>>, value: &[u8], upper: &Bound<Vec<u8>>) -> bool {
    RangeBounds::<[u8]>::contains(&(lower.as_ref().map(Vec::as_slice), upper.as_ref().map(Vec::as_slice)), value)
}
