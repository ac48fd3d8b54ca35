//! The DataFusion functions that lowering needs for its own purposes.
//!
//! Invariant: a [`Primitive`] describes its function completely, so another node can recreate it.

use crate::read::external;
use crate::{datums, row_id, rows};
use arrow::array::{ArrayRef, AsArray, BinaryArray};
use arrow::datatypes::{DataType, Decimal128Type, Int32Type, Int64Type};
use atoll_model::SqlType;
use atoll_sql::algebra::Subquery;
use datafusion_common::Result;
use datafusion_expr::{ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility};
use serde::{Deserialize, Serialize};
use std::sync::{Arc, LazyLock};

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub(super) enum Primitive {
    /// Returns the scale that a decimal has without its trailing zeros.
    MinimalScale,
    /// Takes a count and a value. Returns the value, or fails if the count exceeds 1.
    OnlyRow,
    /// Returns the ID of a row whose identifying columns have these types.
    RowId(Vec<SqlType>),
}

impl Primitive {
    pub fn call(self, arguments: Vec<Expr>) -> Expr {
        ScalarUDF::from(self).call(arguments)
    }

    fn evaluate(&self, arrays: &[ArrayRef], row_count: usize) -> atoll_model::Result<ArrayRef> {
        match self {
            Primitive::MinimalScale => {
                let values = arrays[0].as_primitive::<Decimal128Type>();
                let scale = values.scale();
                Ok(Arc::new(values.unary::<_, Int32Type>(|value| datums::minimal_scale(value, scale).into())))
            }
            Primitive::OnlyRow if arrays[0].as_primitive::<Int64Type>().iter().any(|count| count > Some(1)) => {
                Err(Subquery::too_many_rows())
            }
            Primitive::OnlyRow => Ok(arrays[1].clone()),
            Primitive::RowId(types) => {
                let arrays = arrays.iter().zip(types).map(|(array, ty)| rows::cast_to_sql_type(array, ty));
                let arrays = arrays.collect::<atoll_model::Result<Vec<_>>>()?;
                let ids = (0..row_count).map(|row| {
                    let values = arrays.iter().zip(types).map(|(array, ty)| rows::read(array, row, ty));
                    row_id::unplaced(&values.collect::<atoll_model::Result<Vec<_>>>()?)
                });
                Ok(Arc::new(BinaryArray::from_iter_values(ids.collect::<atoll_model::Result<Vec<_>>>()?)))
            }
        }
    }
}

impl ScalarUDFImpl for Primitive {
    fn name(&self) -> &str {
        match self {
            Primitive::MinimalScale => "min_scale",
            Primitive::OnlyRow => "only_row",
            Primitive::RowId(_) => "row_id",
        }
    }

    fn signature(&self) -> &Signature {
        static ANY: LazyLock<Signature> = LazyLock::new(|| Signature::variadic_any(Volatility::Immutable));
        &ANY
    }

    fn return_type(&self, arguments: &[DataType]) -> Result<DataType> {
        Ok(match self {
            Primitive::MinimalScale => DataType::Int32,
            Primitive::OnlyRow => arguments[1].clone(),
            Primitive::RowId(_) => DataType::Binary,
        })
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let arrays = args.args.iter().map(|value| value.to_array(args.number_rows)).collect::<Result<Vec<_>>>()?;
        self.evaluate(&arrays, args.number_rows).map(ColumnarValue::Array).map_err(external)
    }
}
