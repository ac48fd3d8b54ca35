//! Arithmetic that fails on overflow, where DataFusion's operators wrap around or return infinity.
//!
//! Invariant: both operands have the same type.

use crate::read::external;
use arrow::array::{ArrayRef, AsArray, Datum, Float64Array};
use arrow::compute::kernels::numeric;
use arrow::datatypes::{DataType, Float64Type};
use arrow::error::ArrowError;
use atoll_model::{Error, ErrorKind};
use datafusion_common::{Result, ScalarValue};
use datafusion_expr::{
    ColumnarValue, Expr, Operator, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use std::sync::{Arc, LazyLock};

/// One of the checked operators.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Checked {
    name: &'static str,
    op: Operator,
    signature: Signature,
}

fn udf(name: &'static str, op: Operator) -> Arc<ScalarUDF> {
    Arc::new(ScalarUDF::from(Checked { name, op, signature: Signature::any(2, Volatility::Immutable) }))
}

static PLUS: LazyLock<Arc<ScalarUDF>> = LazyLock::new(|| udf("int_add", Operator::Plus));
static MINUS: LazyLock<Arc<ScalarUDF>> = LazyLock::new(|| udf("int_sub", Operator::Minus));
static TIMES: LazyLock<Arc<ScalarUDF>> = LazyLock::new(|| udf("int_mul", Operator::Multiply));
static OVER: LazyLock<Arc<ScalarUDF>> = LazyLock::new(|| udf("float_div", Operator::Divide));

/// Returns the functions that [`checked_arithmetic`] calls.
pub(crate) fn arithmetic_functions() -> [Arc<ScalarUDF>; 4] {
    [PLUS.clone(), MINUS.clone(), TIMES.clone(), OVER.clone()]
}

/// Adds, subtracts or multiplies two integers or floats of the same type, or divides two floats.
pub(crate) fn checked_arithmetic(left: Expr, op: Operator, right: Expr) -> Expr {
    let function = match op {
        Operator::Plus => &PLUS,
        Operator::Minus => &MINUS,
        Operator::Multiply => &TIMES,
        _ => &OVER,
    };
    function.call(vec![left, right])
}

impl ScalarUDFImpl for Checked {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, args: &[DataType]) -> Result<DataType> {
        Ok(args.first().cloned().unwrap_or(DataType::Int64))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let kernel: fn(&dyn Datum, &dyn Datum) -> Result<ArrayRef, ArrowError> = match self.op {
            Operator::Plus => numeric::add,
            Operator::Minus => numeric::sub,
            Operator::Divide => numeric::div,
            _ => numeric::mul,
        };
        if args.return_type().is_floating() {
            return self.float(&args, kernel);
        }
        let result = match args.args.as_slice() {
            [ColumnarValue::Array(a), ColumnarValue::Array(b)] => kernel(a, b),
            [ColumnarValue::Array(a), ColumnarValue::Scalar(b)] => kernel(a, &b.to_scalar()?),
            [ColumnarValue::Scalar(a), ColumnarValue::Array(b)] => kernel(&a.to_scalar()?, b),
            [ColumnarValue::Scalar(a), ColumnarValue::Scalar(b)] => {
                let array =
                    kernel(&a.to_scalar()?, &b.to_scalar()?).map_err(|e| self.overflow(e, args.return_type()))?;
                return Ok(ColumnarValue::Scalar(ScalarValue::try_from_array(&array, 0)?));
            }
            _ => return Err(external(Error::internal("a checked operator requires two operands"))),
        };
        Ok(ColumnarValue::Array(result.map_err(|e| self.overflow(e, args.return_type()))?))
    }
}

/// Numbers of a float array or constant, `None` for NULL.
fn floats(value: &ColumnarValue, rows: usize) -> Result<Vec<Option<f64>>> {
    let array = arrow::compute::cast(&value.to_array(rows)?, &DataType::Float64)?;
    Ok(array.as_primitive::<Float64Type>().iter().collect())
}

impl Checked {
    /// Rejects a division by zero and an overflow of floats, as PostgreSQL does. Infinite and NaN operands are valid.
    fn float(
        &self,
        args: &ScalarFunctionArgs,
        kernel: fn(&dyn Datum, &dyn Datum) -> Result<ArrayRef, ArrowError>,
    ) -> Result<ColumnarValue> {
        let [a, b] = args.args.as_slice() else {
            return Err(external(Error::internal("a checked operator requires two operands")));
        };
        let scalar = matches!((a, b), (ColumnarValue::Scalar(_), ColumnarValue::Scalar(_)));
        let rows = if scalar { 1 } else { args.number_rows };
        let mut result = kernel(&a.to_array(rows)?, &b.to_array(rows)?)?;
        let made = floats(&ColumnarValue::Array(result.clone()), rows)?;
        let scales = matches!(self.op, Operator::Multiply | Operator::Divide);
        if made.iter().flatten().any(|z| z.is_nan()) {
            // Arrow orders a NaN by its sign, which depends on the processor.
            let values: Float64Array = made.iter().map(|z| z.map(|z| if z.is_nan() { f64::NAN } else { z })).collect();
            result = arrow::compute::cast(&values, result.data_type())?;
        }
        if made.iter().flatten().any(|z| !z.is_finite() || (scales && *z == 0.0)) {
            for ((x, y), z) in floats(a, rows)?.into_iter().zip(floats(b, rows)?).zip(made) {
                let (Some(x), Some(y), Some(z)) = (x, y, z) else { continue };
                if self.op == Operator::Divide && y == 0.0 && !x.is_nan() {
                    return Err(external(Error::new(ErrorKind::DivisionByZero, "division by zero")));
                }
                if scales && z == 0.0 && x != 0.0 && y != 0.0 && y.is_finite() {
                    return Err(external(Error::new(ErrorKind::NumericOutOfRange, "value out of range: underflow")));
                }
                if z.is_infinite() && x.is_finite() && y.is_finite() {
                    return Err(external(Error::new(ErrorKind::NumericOutOfRange, "value out of range: overflow")));
                }
            }
        }
        Ok(if scalar {
            ColumnarValue::Scalar(ScalarValue::try_from_array(&result, 0)?)
        } else {
            ColumnarValue::Array(result)
        })
    }

    fn overflow(&self, error: ArrowError, ty: &DataType) -> datafusion_common::DataFusionError {
        let name = match ty {
            DataType::Int16 => "smallint",
            DataType::Int32 => "integer",
            _ => "bigint",
        };
        external(match error {
            ArrowError::ArithmeticOverflow(_) => {
                Error::new(ErrorKind::NumericOutOfRange, format!("{name} out of range"))
            }
            other => Error::internal(other.to_string()),
        })
    }
}
