//! Limits for the functions whose result or running time can be far larger than their arguments.
//!
//! Invariant: a limit is checked from the arguments alone, before the function allocates anything.

use arrow::array::{Array, ArrayRef, AsArray};
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use atoll_sql::types::Datum;
use datafusion_common::ScalarValue;

/// The least size of an array element in bytes.
const ELEMENT_BYTES: usize = size_of::<Datum>();
/// The greatest product of the lengths of two strings for `levenshtein`, which cannot be cancelled.
const MAX_EDIT_STEPS: usize = 1 << 30;
const LONG_EDIT_STEPS: usize = 1 << 18;

/// Checks a call of the function with the given primary name. Each array holds the value of one argument.
///
/// # Errors
/// 54000.
pub(super) fn check(function: &str, arrays: &[ArrayRef]) -> Result<()> {
    let arguments = Arguments(arrays);
    check_value_size(arrays.iter().map(|array| bytes(&elements(array))).sum())?;
    let (count, bytes_each) = match function {
        "array_to_string" => (arguments.length(0), arguments.text_bytes(1) + arguments.text_bytes(2)),
        "array_repeat" => (to_count(arguments.number(1)), arguments.element_bytes(0)),
        "array_resize" => (to_count(arguments.number(1)), arguments.element_bytes(2)),
        "array_replace_all" | "array_replace_n" => (arguments.length(0), arguments.element_bytes(2)),
        "range" => (to_count(arguments.range_steps()), ELEMENT_BYTES),
        "levenshtein" if arguments.text_bytes(0).saturating_mul(arguments.text_bytes(1)) > MAX_EDIT_STEPS => {
            return Err(Error::new(ErrorKind::ProgramLimit, "arguments of levenshtein are too long"));
        }
        _ => return Ok(()),
    };
    check_value_size(count.saturating_mul(bytes_each))
}

/// Returns true if a call may take longer than a time slice.
pub(super) fn is_long_call(function: &str, arrays: &[ArrayRef]) -> bool {
    let arguments = Arguments(arrays);
    function == "levenshtein" && arguments.text_bytes(0).saturating_mul(arguments.text_bytes(1)) > LONG_EDIT_STEPS
}

/// Returns the elements of a list, or any other value itself.
fn elements(array: &ArrayRef) -> ArrayRef {
    array.as_list_opt::<i32>().map_or_else(|| array.clone(), |list| list.value(0))
}

fn bytes(array: &ArrayRef) -> usize {
    array.to_data().get_slice_memory_size().unwrap_or(0)
}

fn to_count(number: Option<i128>) -> usize {
    usize::try_from(number.unwrap_or(0).max(0)).unwrap_or(usize::MAX)
}

/// The arguments of a call. NULL and an omitted argument count as empty.
struct Arguments<'a>(&'a [ArrayRef]);

impl Arguments<'_> {
    fn scalar(&self, index: usize) -> Option<ScalarValue> {
        ScalarValue::try_from_array(self.0.get(index)?, 0).ok()
    }

    fn text_bytes(&self, index: usize) -> usize {
        self.scalar(index).and_then(|value| value.try_as_str().flatten().map(str::len)).unwrap_or(0)
    }

    fn length(&self, index: usize) -> usize {
        self.0.get(index).map_or(0, |array| elements(array).len())
    }

    fn element_bytes(&self, index: usize) -> usize {
        self.0.get(index).map_or(0, bytes).max(ELEMENT_BYTES)
    }

    /// Returns an integer, or a date, timestamp or interval in nanoseconds.
    fn number(&self, index: usize) -> Option<i128> {
        const DAY: i128 = 86_400_000_000_000;
        Some(match self.scalar(index)? {
            ScalarValue::Int64(number) | ScalarValue::TimestampNanosecond(number, _) => i128::from(number?),
            ScalarValue::TimestampMicrosecond(micros, _) => i128::from(micros?) * 1000,
            ScalarValue::Date32(days) => i128::from(days?) * DAY,
            ScalarValue::IntervalMonthDayNano(Some(span)) => {
                i128::from(span.months) * 28 * DAY + i128::from(span.days) * DAY + i128::from(span.nanoseconds)
            }
            _ => return None,
        })
    }

    fn range_steps(&self) -> Option<i128> {
        // A step such as `1 month -30 days` might never reach the end.
        if let Some(ScalarValue::IntervalMonthDayNano(Some(step))) = self.scalar(2) {
            let parts = [i64::from(step.months), i64::from(step.days), step.nanoseconds];
            if parts.iter().any(|part| *part > 0) && parts.iter().any(|part| *part < 0) {
                return Some(i128::MAX);
            }
        }
        let span = if self.0.len() == 1 { self.number(0)? } else { self.number(1)? - self.number(0)? };
        span.checked_div(self.number(2).unwrap_or(1))
    }
}
