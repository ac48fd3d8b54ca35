//! Adapts a function over [`Value`]s to DataFusion's scalar function interface.

use super::sizes;
use crate::rows;
use atoll_model::text::Interval;
use atoll_model::{Error, ErrorKind, Result, Row, SqlType, Value, Zone, check_value_size};
use datafusion::arrow::array::{Array, ArrayRef, AsArray, IntervalMonthDayNanoArray, NullArray, RecordBatch};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, IntervalMonthDayNano, IntervalMonthDayNanoType, Schema};
use datafusion::common::{DataFusionError, ScalarValue};
use datafusion::config::ConfigOptions;
use datafusion::logical_expr::{
    ColumnarValue, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDFImpl, Signature, TypeSignature, Volatility,
};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// The context of a function call.
pub struct Call<'a> {
    /// The argument types.
    pub types: &'a [SqlType],
    /// The result type.
    pub result: &'a SqlType,
    /// The configuration options, including the session hooks.
    pub options: &'a ConfigOptions,
}

impl<'a> Call<'a> {
    /// Returns the session time zone.
    pub fn zone(&self) -> &'a Zone {
        crate::pg::zones::of(self.options)
    }
}

type Body = dyn Fn(&Call<'_>, &[Value]) -> Result<Value> + Send + Sync;
type ReturnType = dyn Fn(&[SqlType], &[Option<&ScalarValue>]) -> Result<SqlType> + Send + Sync;

/// A scalar function.
#[derive(Clone)]
pub struct Scalar {
    name: &'static str,
    signature: Signature,
    returns: Arc<ReturnType>,
    /// If true, a NULL argument yields NULL without calling the body.
    strict: bool,
    body: Arc<Body>,
}

impl Scalar {
    /// Creates a strict, immutable function that accepts `arity` arguments of any type.
    pub fn new(
        name: &'static str,
        arity: std::ops::RangeInclusive<usize>,
        returns: SqlType,
        body: impl Fn(&Call<'_>, &[Value]) -> Result<Value> + Send + Sync + 'static,
    ) -> Self {
        let signature = if *arity.end() > 16 {
            TypeSignature::OneOf(vec![TypeSignature::Nullary, TypeSignature::VariadicAny])
        } else {
            TypeSignature::OneOf(
                arity.map(|n| if n == 0 { TypeSignature::Nullary } else { TypeSignature::Any(n) }).collect(),
            )
        };
        Scalar {
            name,
            signature: Signature::new(signature, Volatility::Immutable),
            returns: Arc::new(move |_, _| Ok(returns.clone())),
            strict: true,
            body: Arc::new(body),
        }
    }

    /// Derives the result type from the argument types.
    pub fn returning(mut self, returns: impl Fn(&[SqlType]) -> Result<SqlType> + Send + Sync + 'static) -> Self {
        self.returns = Arc::new(move |types, _| returns(types));
        self
    }

    /// Derives the result type from the argument types and the values of literal arguments.
    pub fn returning_by_literal(
        mut self,
        returns: impl Fn(&[SqlType], &[Option<&ScalarValue>]) -> Result<SqlType> + Send + Sync + 'static,
    ) -> Self {
        self.returns = Arc::new(returns);
        self
    }

    /// Makes the function non-strict, so that it also receives NULL arguments.
    pub fn with_nulls(mut self) -> Self {
        self.strict = false;
        self
    }

    /// Marks the function as stable: its result is constant within a statement.
    pub fn stable(mut self) -> Self {
        self.signature.volatility = Volatility::Stable;
        self
    }

    /// Marks the function as volatile: its result can differ between calls.
    pub fn volatile(mut self) -> Self {
        self.signature.volatility = Volatility::Volatile;
        self
    }
}

impl fmt::Debug for Scalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Scalar").field(&self.name).finish()
    }
}

impl PartialEq for Scalar {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name && Arc::ptr_eq(&self.body, &other.body)
    }
}

impl Eq for Scalar {}

impl Hash for Scalar {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.name.hash(state);
    }
}

fn external(error: Error) -> DataFusionError {
    DataFusionError::External(Box::new(error))
}

fn types_of(fields: &[FieldRef]) -> Result<Vec<SqlType>, DataFusionError> {
    fields
        .iter()
        .map(|f| {
            SqlType::of_field(f).ok_or_else(|| {
                external(Error::new(
                    ErrorKind::UndefinedFunction,
                    format!("function arguments of type {} are not supported", f.data_type()),
                ))
            })
        })
        .collect()
}

impl ScalarUDFImpl for Scalar {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, args: &[DataType]) -> Result<DataType, DataFusionError> {
        let types: Vec<SqlType> = args.iter().map(|t| SqlType::of_arrow(t).unwrap_or(SqlType::Text)).collect();
        (self.returns)(&types, &[]).map(|t| t.arrow()).map_err(external)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs<'_>) -> Result<FieldRef, DataFusionError> {
        let ty = (self.returns)(&types_of(args.arg_fields)?, args.scalar_arguments).map_err(external)?;
        Ok(Arc::new(ty.field(self.name, true)))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue, DataFusionError> {
        let types = types_of(&args.arg_fields)?;
        let result = SqlType::of_field(&args.return_field)
            .ok_or_else(|| external(Error::internal(format!("{} has no result type", self.name))))?;
        let all_scalar = args.args.iter().all(|a| matches!(a, ColumnarValue::Scalar(_)));
        let evaluate_once = all_scalar && self.signature.volatility != Volatility::Volatile;
        let count = if evaluate_once { 1 } else { args.number_rows };
        let call = Call { types: &types, result: &result, options: &args.config_options };
        sizes::check_arguments(&args.args, count).map_err(external)?;
        let input = if args.args.is_empty() {
            vec![vec![]; count]
        } else {
            let arrays = args
                .args
                .iter()
                .map(|a| match a {
                    ColumnarValue::Scalar(s) => s.to_array_of_size(count),
                    ColumnarValue::Array(a) => Ok(a.clone()),
                })
                .collect::<Result<Vec<_>, _>>()?;
            input(&arrays, &types).map_err(external)?
        };
        let mut output = Vec::with_capacity(count);
        let mut total = 0;
        for row in &input {
            let value = if self.strict && row.iter().any(Value::is_null) {
                Value::Null
            } else {
                (self.body)(&call, row).map_err(external)?
            };
            if matches!(value, Value::Text(_) | Value::Bytea(_)) {
                check_value_size(value.size()).map_err(external)?;
            }
            total += value.size();
            sizes::check_batch_size(total).map_err(external)?;
            output.push(value);
        }
        let array = array_of(&result, output).map_err(external)?;
        if evaluate_once {
            Ok(ColumnarValue::Scalar(ScalarValue::try_from_array(&array, 0)?))
        } else {
            Ok(ColumnarValue::Array(array))
        }
    }
}

/// Converts an array to values. Intervals use the representation of [`interval_value`].
///
/// # Errors
/// `CannotCoerce`.
pub fn values(array: &ArrayRef, ty: &SqlType) -> Result<Vec<Value>> {
    Ok(input(std::slice::from_ref(array), std::slice::from_ref(ty))?.into_iter().flatten().collect())
}

/// Builds an array from values of type `ty`.
///
/// # Errors
/// `Internal` if a value has a different type.
pub fn array_of(ty: &SqlType, values: Vec<Value>) -> Result<ArrayRef> {
    if *ty == SqlType::Interval {
        let intervals = values.iter().map(|v| interval(v).map(to_arrow));
        return Ok(Arc::new(intervals.collect::<IntervalMonthDayNanoArray>()));
    }
    let schema = Arc::new(Schema::new(vec![ty.field("r", true)]));
    let rows: Vec<Row> = values.into_iter().map(|v| vec![v]).collect();
    Ok(rows::to_batch(&schema, std::slice::from_ref(ty), &rows)?.column(0).clone())
}

/// Converts argument arrays to rows. Intervals use the representation of [`interval_value`].
fn input(arrays: &[ArrayRef], types: &[SqlType]) -> Result<Vec<Row>> {
    let mut arrays = arrays.to_vec();
    let mut intervals = vec![];
    let mut row_types = types.to_vec();
    for (column_index, ty) in types.iter().enumerate().filter(|(_, t)| **t == SqlType::Interval) {
        let array = rows::cast_to_sql_type(&arrays[column_index], ty)?;
        arrays[column_index] = Arc::new(NullArray::new(array.len()));
        row_types[column_index] = SqlType::Text;
        intervals.push((column_index, array));
    }
    let fields: Vec<Field> =
        arrays.iter().enumerate().map(|(i, a)| Field::new(i.to_string(), a.data_type().clone(), true)).collect();
    let batch = RecordBatch::try_new(Arc::new(Schema::new(fields)), arrays)
        .map_err(|e| Error::internal(format!("could not build a batch of function arguments: {e}")))?;
    let mut rows = rows::from_batch(&batch, &row_types)?;
    for (column_index, array) in intervals {
        let Some(array) = array.as_primitive_opt::<IntervalMonthDayNanoType>() else { continue };
        for (row, span) in rows.iter_mut().zip(array) {
            row[column_index] = span.map_or(Value::Null, |v| interval_value(from_arrow(v)));
        }
    }
    Ok(rows)
}

/// Converts an Arrow interval to an [`Interval`].
pub fn from_arrow(v: IntervalMonthDayNano) -> Interval {
    Interval { months: v.months, days: v.days, micros: v.nanoseconds / 1000 }
}

/// Converts an [`Interval`] to an Arrow interval. The time part saturates at about 292 years.
pub fn to_arrow(v: Interval) -> IntervalMonthDayNano {
    IntervalMonthDayNano::new(v.months, v.days, v.micros.saturating_mul(1000))
}

/// Represents an interval as an array of its fields, because [`Value`] has no interval variant.
pub fn interval_value(v: Interval) -> Value {
    Value::Array(vec![Value::Int4(v.months), Value::Int4(v.days), Value::Int8(v.micros)])
}

/// Decodes an interval that was encoded by [`interval_value`].
pub fn interval(value: &Value) -> Option<Interval> {
    match value {
        Value::Array(parts) => match parts.as_slice() {
            [Value::Int4(months), Value::Int4(days), Value::Int8(micros)] => {
                Some(Interval { months: *months, days: *days, micros: *micros })
            }
            _ => None,
        },
        _ => None,
    }
}

/// Applies `f` to each non-NULL element of an array.
///
/// # Errors
/// Any error from `f`.
pub fn map_elements(array: &Value, f: impl Fn(&Value) -> Result<Value>) -> Result<Value> {
    let Value::Array(items) = array else { return Err(Error::internal("expected an array value")) };
    items
        .iter()
        .map(|item| if item.is_null() { Ok(Value::Null) } else { f(item) })
        .collect::<Result<_>>()
        .map(Value::Array)
}

/// Returns the content of a text value, or an empty string for any other value.
pub fn text(value: &Value) -> &str {
    match value {
        Value::Text(s) => s,
        _ => "",
    }
}

/// Formats any value as text in the time zone `zone`.
pub fn format_value(ty: &SqlType, value: &Value, zone: &Zone) -> String {
    if let (SqlType::Interval, Some(span)) = (ty, interval(value)) {
        return span.to_string();
    }
    atoll_model::text::to_text_in(ty, value, zone)
}

/// Returns the value of an integer argument.
pub fn integer(value: &Value) -> i64 {
    value.as_i64().unwrap_or_default()
}
