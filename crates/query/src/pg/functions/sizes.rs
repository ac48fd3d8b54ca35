//! Size checks for functions whose result can be far larger than their arguments.
//!
//! Invariant: DataFusion's function is called only after the size of its result was estimated. Each value is limited
//! by [`check_value_size`], and the values of one batch together by [`MAX_BATCH_BYTES`].

use crate::read::external;
use atoll_model::{Error, ErrorKind, check_value_size};
use datafusion::arrow::array::{Array, ArrayRef, AsArray};
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::{FunctionRegistry, SessionState};
use datafusion::functions_aggregate::string_agg::string_agg_udaf;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, ColumnarValue, GroupsAccumulator, ReturnFieldArgs, ReversedUDAF,
    ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
};
use datafusion::physical_expr::expressions::Literal;
use std::sync::Arc;

/// Maximum bytes that one call may read or return for a batch of rows.
const MAX_BATCH_BYTES: usize = 1 << 30;

/// Assumed minimum size of an array element, in bytes.
const ELEMENT_BYTES: usize = 8;

/// Checks the bytes that a call needs for one batch.
///
/// # Errors
/// 54000.
pub(super) fn check_batch_size(bytes: usize) -> atoll_model::Result<()> {
    if bytes <= MAX_BATCH_BYTES {
        return Ok(());
    }
    Err(Error::new(ErrorKind::ProgramLimit, "requested length too large")
        .detail(format!("A function may process at most {MAX_BATCH_BYTES} bytes for one batch of rows.")))
}

/// Checks the size of arguments that are about to be copied into `rows` rows.
///
/// # Errors
/// 54000.
pub(super) fn check_arguments(args: &[ColumnarValue], rows: usize) -> atoll_model::Result<()> {
    let size = |arg: &ColumnarValue| match arg {
        // Count only the list's own elements, because a list may be a slice of a much larger buffer.
        ColumnarValue::Scalar(ScalarValue::List(list)) => bytes(&leaf_values(list.values())).saturating_mul(rows),
        ColumnarValue::Scalar(value) => value.size().saturating_mul(rows),
        ColumnarValue::Array(array) => bytes(&leaf_values(array)),
    };
    check_batch_size(args.iter().map(size).fold(0, usize::saturating_add))
}

/// Wraps in a size check the DataFusion functions whose output can be much larger than their input.
///
/// # Errors
/// Fails if DataFusion lacks one of these functions.
pub(super) fn register(state: &mut SessionState) -> Result<()> {
    for (name, growth) in [
        ("replace", OutputGrowth::Replace),
        ("repeat", OutputGrowth::Repeat),
        ("lpad", OutputGrowth::Pad),
        ("rpad", OutputGrowth::Pad),
        ("array_to_string", OutputGrowth::Join),
        ("array_repeat", OutputGrowth::Fill { element: 0 }),
        ("array_resize", OutputGrowth::Fill { element: 2 }),
        ("array_replace_all", OutputGrowth::ReplaceElements),
        ("array_replace_n", OutputGrowth::ReplaceElements),
        ("range", OutputGrowth::Range),
        ("generate_series", OutputGrowth::Range),
    ] {
        let inner = state.udf(name)?;
        state.register_udf(Arc::new(ScalarUDF::from(SizeChecked { inner, growth })))?;
    }
    state.register_udaf(Arc::new(AggregateUDF::from(StringAgg { inner: string_agg_udaf() })))?;
    Ok(())
}

/// Returns the innermost elements of an array of lists, or the array itself.
fn leaf_values(array: &ArrayRef) -> ArrayRef {
    let Some(list) = array.as_list_opt::<i32>() else { return array.clone() };
    let (start, end) = (list.value_offsets()[0] as usize, list.value_offsets()[list.len()] as usize);
    leaf_values(&list.values().slice(start, end - start))
}

fn bytes(array: &ArrayRef) -> usize {
    array.to_data().get_slice_memory_size().unwrap_or(0)
}

/// The arguments of a call for one row. A constant is an array of one value. NULL reads as empty or zero.
struct Arguments<'a> {
    arrays: &'a [ArrayRef],
    row: usize,
}

impl Arguments<'_> {
    fn get(&self, index: usize) -> Option<(&ArrayRef, usize)> {
        let array = self.arrays.get(index)?;
        let row = if array.len() == 1 { 0 } else { self.row };
        array.is_valid(row).then_some((array, row))
    }

    fn text(&self, index: usize) -> &str {
        let Some((array, row)) = self.get(index) else { return "" };
        match array.data_type() {
            DataType::Utf8 => array.as_string::<i32>().value(row),
            DataType::LargeUtf8 => array.as_string::<i64>().value(row),
            DataType::Utf8View => array.as_string_view().value(row),
            _ => "",
        }
    }

    /// Returns an integer argument, or a date, timestamp or interval in nanoseconds.
    fn number(&self, index: usize) -> Option<i128> {
        const DAY: i128 = 86_400_000_000_000;
        let (array, row) = self.get(index)?;
        Some(match ScalarValue::try_from_array(array, row).ok()? {
            ScalarValue::Int64(n) | ScalarValue::TimestampNanosecond(n, _) => i128::from(n?),
            ScalarValue::TimestampMicrosecond(n, _) => i128::from(n?) * 1000,
            ScalarValue::Date32(days) => i128::from(days?) * DAY,
            ScalarValue::IntervalMonthDayNano(Some(span)) => {
                (i128::from(span.months) * 28 + i128::from(span.days)) * DAY + i128::from(span.nanoseconds)
            }
            _ => return None,
        })
    }

    fn count(&self, index: usize) -> usize {
        to_count(self.number(index).unwrap_or(0))
    }

    /// Returns the number of elements in an array argument.
    fn elements(&self, index: usize) -> usize {
        self.get(index).map_or(0, |(array, row)| leaf_values(&array.slice(row, 1)).len())
    }

    /// Returns the size of an argument as an array element, in bytes.
    fn element_bytes(&self, index: usize) -> usize {
        self.get(index).map_or(0, |(array, row)| bytes(&leaf_values(&array.slice(row, 1)))).max(ELEMENT_BYTES)
    }
}

fn to_count(number: i128) -> usize {
    usize::try_from(number.max(0)).unwrap_or(usize::MAX)
}

/// How a function's result grows with its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum OutputGrowth {
    Replace,
    Repeat,
    Pad,
    Join,
    /// The second argument is the number of copies of the argument at `element`.
    Fill {
        element: usize,
    },
    ReplaceElements,
    Range,
}

impl OutputGrowth {
    /// Estimates the bytes that the function adds for one row.
    fn estimate(self, args: &Arguments<'_>) -> usize {
        match self {
            OutputGrowth::Replace => {
                let (text, from) = (args.text(0), args.text(1));
                let added = args.text(2).len().saturating_sub(from.len());
                let upper_bound = (text.len() / from.len().max(1)).saturating_mul(added);
                // Count the actual matches only if the upper bound is large, because counting costs an extra scan.
                if upper_bound <= 4096 { upper_bound } else { text.matches(from).count().saturating_mul(added) }
            }
            OutputGrowth::Repeat => args.text(0).len().saturating_mul(args.count(1)),
            OutputGrowth::Pad => args.count(1).saturating_mul(if args.text(2).is_ascii() { 1 } else { 4 }),
            OutputGrowth::Join => args.elements(0).saturating_mul(args.text(1).len() + args.text(2).len()),
            OutputGrowth::Fill { element } => args.count(1).saturating_mul(args.element_bytes(element)),
            OutputGrowth::ReplaceElements => args.elements(0).saturating_mul(args.element_bytes(2)),
            OutputGrowth::Range => {
                let span = match args.arrays.len() {
                    1 => args.number(0),
                    _ => args.number(0).zip(args.number(1)).map(|(start, stop)| stop - start),
                };
                let steps = span.and_then(|span| span.checked_div(args.number(2).unwrap_or(1)));
                to_count(steps.unwrap_or(0)).saturating_mul(ELEMENT_BYTES)
            }
        }
    }
}

/// One of DataFusion's functions, with a size check before each call.
#[derive(Debug, PartialEq, Eq, Hash)]
struct SizeChecked {
    inner: Arc<ScalarUDF>,
    growth: OutputGrowth,
}

impl ScalarUDFImpl for SizeChecked {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn aliases(&self) -> &[String] {
        self.inner.aliases()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(types)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        self.inner.return_field_from_args(args)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let (mut arrays, mut rows) = (vec![], 1);
        for arg in &args.args {
            arrays.push(match arg {
                ColumnarValue::Scalar(value) => value.to_array()?,
                ColumnarValue::Array(array) => {
                    rows = array.len();
                    array.clone()
                }
            });
        }
        let mut total = 0;
        for row in 0..rows {
            let size = self.growth.estimate(&Arguments { arrays: &arrays, row });
            check_value_size(size).map_err(external)?;
            total += size;
        }
        check_batch_size(total).map_err(external)?;
        self.inner.invoke_with_args(args)
    }
}

/// Delimiters of `string_agg` up to this length need no size check. Longer ones do, because the memory pool counts only
/// the collected values and not the delimiters.
const SHORT_DELIMITER: usize = 64;

/// DataFusion's `string_agg`, with a limit on the bytes that a long delimiter adds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct StringAgg {
    inner: Arc<AggregateUDF>,
}

/// Returns the delimiter's length if it exceeds [`SHORT_DELIMITER`].
fn long_delimiter(args: &AccumulatorArgs<'_>) -> Option<usize> {
    let delimiter = args.exprs.get(1)?.downcast_ref::<Literal>()?.value().try_as_str()??;
    (delimiter.len() > SHORT_DELIMITER).then_some(delimiter.len())
}

impl AggregateUDFImpl for StringAgg {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(types)
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        self.inner.state_fields(args)
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        let delimiter_len = long_delimiter(&args);
        let inner = self.inner.accumulator(args)?;
        let Some(delimiter_len) = delimiter_len else { return Ok(inner) };
        Ok(Box::new(DelimiterCounter { inner, delimiter_len, values: 0 }))
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        ReversedUDAF::Reversed(Arc::new(AggregateUDF::from(self.clone())))
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        long_delimiter(&args).is_none() && self.inner.groups_accumulator_supported(args)
    }

    fn create_groups_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn GroupsAccumulator>> {
        self.inner.create_groups_accumulator(args)
    }
}

#[derive(Debug)]
struct DelimiterCounter {
    inner: Box<dyn Accumulator>,
    delimiter_len: usize,
    values: usize,
}

impl DelimiterCounter {
    fn count(&mut self, arrays: &[ArrayRef]) -> Result<()> {
        // With DISTINCT or ORDER BY, a partial state is a list of the values.
        self.values += arrays.first().map(leaf_values).map_or(0, |values| values.len() - values.logical_null_count());
        check_value_size(self.values.saturating_mul(self.delimiter_len)).map_err(external)
    }
}

impl Accumulator for DelimiterCounter {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.count(values)?;
        self.inner.update_batch(values)
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.count(states)?;
        self.inner.merge_batch(states)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.inner.state()
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        self.inner.evaluate()
    }

    fn size(&self) -> usize {
        self.inner.size() + self.values * self.delimiter_len
    }
}
