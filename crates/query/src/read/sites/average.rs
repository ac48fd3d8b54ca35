//! Computes an average from the sums and counts returned by sites.
//!
//! Invariant: the result equals DataFusion's `avg` over the same values. For decimals, the sum is scaled by four extra
//! digits, divided, and truncated.

use crate::read::error::external;
use atoll_model::{Error, ErrorKind};
use datafusion::arrow::array::{Array, ArrayRef, AsArray, Decimal128Array, Float64Array};
use datafusion::arrow::datatypes::{DECIMAL128_MAX_SCALE, DataType, Decimal128Type, Float64Type, Int64Type};
use datafusion::common::Result;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use std::sync::{Arc, LazyLock};

/// Number of fractional digits that a decimal average adds to its input's scale.
const EXTRA_SCALE: i8 = 4;

#[derive(Debug, PartialEq, Eq, Hash)]
struct Average {
    signature: Signature,
}

static AVERAGE: LazyLock<Arc<ScalarUDF>> =
    LazyLock::new(|| Arc::new(ScalarUDF::from(Average { signature: Signature::any(2, Volatility::Immutable) })));

/// Returns the average for a sum (`numeric` or `float8`) and a count (`int8`).
pub(super) fn average(sum: Expr, count: Expr) -> Expr {
    AVERAGE.call(vec![sum, count])
}

impl ScalarUDFImpl for Average {
    fn name(&self) -> &str {
        "average_of_parts"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, args: &[DataType]) -> Result<DataType> {
        Ok(match args.first() {
            Some(DataType::Decimal128(p, s)) => DataType::Decimal128(
                (*p + EXTRA_SCALE.unsigned_abs()).min(38),
                (*s + EXTRA_SCALE).min(DECIMAL128_MAX_SCALE),
            ),
            _ => DataType::Float64,
        })
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [sum, count] = args.args.as_slice() else {
            return Err(external(Error::internal("function average_of_parts requires a sum and a count")));
        };
        let (sum, count) = (sum.to_array(args.number_rows)?, count.to_array(args.number_rows)?);
        let counts = count.as_primitive::<Int64Type>();
        let ty = args.return_type();
        let nonzero_count = |row: usize| (!counts.is_null(row) && counts.value(row) != 0).then(|| counts.value(row));
        let averages: ArrayRef = match (sum.data_type(), ty) {
            (DataType::Decimal128(_, from), DataType::Decimal128(precision, scale)) => {
                let sums = sum.as_primitive::<Decimal128Type>();
                let factor = 10i128.pow(u32::from((scale - from).unsigned_abs()));
                let average_of_row = |row: usize| -> Result<Option<i128>> {
                    let Some(count) = nonzero_count(row).filter(|_| !sums.is_null(row)) else { return Ok(None) };
                    let scaled = sums.value(row).checked_mul(factor);
                    let scaled = scaled.ok_or_else(|| {
                        external(Error::new(
                            ErrorKind::NumericOutOfRange,
                            "intermediate sum of average is out of range",
                        ))
                    })?;
                    Ok(Some(scaled / i128::from(count)))
                };
                let values = (0..sums.len()).map(average_of_row).collect::<Result<Vec<_>>>()?;
                Arc::new(Decimal128Array::from(values).with_precision_and_scale(*precision, *scale)?)
            }
            _ => {
                let sums = sum.as_primitive::<Float64Type>();
                let average_of_row =
                    |row: usize| nonzero_count(row).filter(|_| !sums.is_null(row)).map(|n| sums.value(row) / n as f64);
                Arc::new((0..sums.len()).map(average_of_row).collect::<Float64Array>())
            }
        };
        Ok(ColumnarValue::Array(averages))
    }
}
