//! Comparison keys and aggregates of exact numerics, which Arrow arrays hold as text.
//!
//! Invariant: a plan compares such values only through their keys. Pruning and pushdown recognize the key of a column
//! and the key of a constant.

use crate::read::external;
use atoll_model::{ExactType, SqlType};
use atoll_ports::query::Aggregate;
use atoll_sql::types::Numeric;
use datafusion::arrow::array::{ArrayRef, AsArray, BinaryArray};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::metadata::FieldMetadata;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, ColumnarValue, Expr, ScalarUDF, Volatility, create_udaf, create_udf,
};
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

/// The type of computed values.
pub(crate) const TYPE: SqlType = SqlType::Exact(ExactType::Numeric(None));

/// The metadata entry of a constant key that holds its number.
pub(in crate::read) const NUMBER: &str = "numeric";

pub(in crate::read) static KEY: LazyLock<ScalarUDF> = LazyLock::new(|| {
    let keys = Arc::new(|arguments: &[ColumnarValue]| {
        let arrays = ColumnarValue::values_to_arrays(arguments)?;
        let keys = arrays[0].as_string::<i32>().iter().map(|text| text.map(key_bytes).transpose());
        Ok(ColumnarValue::Array(Arc::new(keys.collect::<Result<BinaryArray>>()?)))
    });
    create_udf("numeric_key", vec![DataType::Utf8], DataType::Binary, Volatility::Immutable, keys)
});

// Of two equal numbers, PostgreSQL's `min` and `max` keep the later one.
static AGGREGATES: LazyLock<[(Aggregate, Arc<AggregateUDF>); 3]> = LazyLock::new(|| {
    [
        (Aggregate::Sum, folding("numeric_sum", |sum, next| sum.add(&next))),
        (Aggregate::Min, folding("numeric_min", |min, next| Ok(if min.compare(&next).is_lt() { min } else { next }))),
        (Aggregate::Max, folding("numeric_max", |max, next| Ok(if max.compare(&next).is_gt() { max } else { next }))),
    ]
});

pub(crate) fn is_exact(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Exact(ExactType::Numeric(_)))
}

fn key_bytes(text: &str) -> Result<Vec<u8>> {
    let mut key = Vec::new();
    Numeric::parse(text).map_err(external)?.append_key(&mut key);
    Ok(key)
}

/// Returns an expression that Arrow compares as SQL compares the numbers.
pub(crate) fn key(number: Expr) -> Expr {
    match &number {
        Expr::Literal(ScalarValue::Utf8(None), _) => Expr::Literal(ScalarValue::Binary(None), None),
        Expr::Literal(ScalarValue::Utf8(Some(text)), _) if let Ok(key) = key_bytes(text) => {
            // The optimizer takes constants with different metadata to be unequal, so the scale is left out.
            let text =
                if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text.as_str() };
            let metadata = FieldMetadata::new(BTreeMap::from([(NUMBER.to_owned(), text.to_owned())]));
            Expr::Literal(ScalarValue::Binary(Some(key)), Some(metadata))
        }
        _ => KEY.call(vec![number]),
    }
}

/// Returns the argument of a [`key`] that is not constant.
pub(crate) fn key_argument(key: &Expr) -> Option<&Expr> {
    let Expr::ScalarFunction(call) = key else { return None };
    call.args.first().filter(|_| *call.func == *KEY)
}

/// Returns the number of a constant [`key`].
pub(crate) fn key_constant(key: &Expr) -> Option<ScalarValue> {
    let Expr::Literal(_, Some(metadata)) = key else { return None };
    metadata.inner().get(NUMBER).map(|text| text.as_str().into())
}

/// Returns `sum`, `min` or `max`. Each also combines its own partial results.
pub(crate) fn aggregate(function: Aggregate) -> Option<&'static Arc<AggregateUDF>> {
    AGGREGATES.iter().find(|(own, _)| *own == function).map(|(_, aggregate)| aggregate)
}

/// The inverse of [`aggregate`].
pub(crate) fn aggregate_named(name: &str) -> Option<Aggregate> {
    AGGREGATES.iter().find(|(_, aggregate)| aggregate.name() == name).map(|(function, _)| *function)
}

type Step = fn(Numeric, Numeric) -> atoll_model::Result<Numeric>;

fn folding(name: &str, step: Step) -> Arc<AggregateUDF> {
    Arc::new(create_udaf(
        name,
        vec![DataType::Utf8],
        Arc::new(DataType::Utf8),
        Volatility::Immutable,
        Arc::new(move |_| Ok(Box::new(Fold { step, result: None }))),
        Arc::new(vec![DataType::Utf8]),
    ))
}

#[derive(Debug)]
struct Fold {
    step: Step,
    result: Option<Numeric>,
}

impl Accumulator for Fold {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for text in values[0].as_string::<i32>().iter().flatten() {
            let next = Numeric::parse(text).and_then(|next| match self.result.take() {
                Some(result) => (self.step)(result, next),
                None => Ok(next),
            });
            self.result = Some(next.map_err(external)?);
        }
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.update_batch(states)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        Ok(ScalarValue::Utf8(self.result.as_ref().map(Numeric::to_string)))
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        Ok(vec![self.evaluate()?])
    }

    fn size(&self) -> usize {
        size_of_val(self)
    }
}
