//! Comparison keys and aggregates of exact numerics, which Arrow arrays hold as text.
//!
//! Invariant: a plan compares such values only through their keys. Pruning and pushdown recognize the key of a column
//! and the key of a constant.

use crate::read::external;
use atoll_model::{ExactType, SqlType};
use atoll_ports::query::Aggregate;
use atoll_sql::types::Numeric;
use datafusion::arrow::array::{Array, ArrayRef, AsArray, BinaryBuilder, BooleanArray, StringBuilder};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::metadata::FieldMetadata;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, ColumnarValue, EmitTo, Expr, GroupsAccumulator, ScalarUDF, Signature,
    Volatility, create_udf,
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
        Ok(ColumnarValue::Array(key_array(&arrays[0])?))
    });
    create_udf("numeric_key", vec![DataType::Utf8], DataType::Binary, Volatility::Immutable, keys)
});

static AGGREGATES: LazyLock<[(Aggregate, Arc<AggregateUDF>); 3]> = LazyLock::new(|| {
    [(Aggregate::Sum, folding(Step::Sum)), (Aggregate::Min, folding(Step::Min)), (Aggregate::Max, folding(Step::Max))]
});

pub(crate) fn is_exact(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Exact(ExactType::Numeric(_)))
}

fn key_array(numbers: &ArrayRef) -> Result<ArrayRef> {
    let (mut keys, mut key) = (BinaryBuilder::new(), Vec::new());
    for text in numbers.as_string::<i32>() {
        key.clear();
        if let Some(text) = text {
            Numeric::parse(text).map_err(external)?.append_key(&mut key);
        }
        keys.append_option(text.is_some().then_some(&key));
    }
    Ok(Arc::new(keys.finish()))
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

/// Returns `sum`, `min` or `max`. Each also combines its own partial results, and accepts the binary format.
pub(crate) fn aggregate(function: Aggregate) -> Option<&'static Arc<AggregateUDF>> {
    AGGREGATES.iter().find(|(own, _)| *own == function).map(|(_, aggregate)| aggregate)
}

/// The inverse of [`aggregate`].
pub(crate) fn aggregate_named(name: &str) -> Option<Aggregate> {
    AGGREGATES.iter().find(|(_, aggregate)| aggregate.name() == name).map(|(function, _)| *function)
}

/// Passes each number that is not NULL to `visit`, with its row. The array has the text or the binary format.
fn for_each_number(array: &ArrayRef, mut visit: impl FnMut(usize, Numeric) -> atoll_model::Result<()>) -> Result<()> {
    let mut rows = (0..array.len()).filter(|row| array.is_valid(*row));
    let visited = match array.as_binary_opt::<i32>() {
        Some(encoded) => rows.try_for_each(|row| visit(row, Numeric::decode(encoded.value(row))?)),
        None => {
            let texts = array.as_string::<i32>();
            rows.try_for_each(|row| visit(row, Numeric::parse(texts.value(row))?))
        }
    };
    visited.map_err(external)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    Sum,
    Min,
    Max,
}

impl Step {
    fn apply(self, result: &mut Option<Numeric>, next: Numeric) -> atoll_model::Result<()> {
        // Of two equal numbers, PostgreSQL's `min` and `max` keep the later one.
        *result = Some(match (self, result.take()) {
            (Step::Sum, Some(sum)) => sum.add(&next)?,
            (Step::Min, Some(min)) if min.compare(&next).is_lt() => min,
            (Step::Max, Some(max)) if max.compare(&next).is_gt() => max,
            _ => next,
        });
        Ok(())
    }
}

/// An aggregate whose state is its result so far.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Folding {
    step: Step,
    signature: Signature,
}

fn folding(step: Step) -> Arc<AggregateUDF> {
    let signature = Signature::uniform(1, vec![DataType::Utf8, DataType::Binary], Volatility::Immutable);
    Arc::new(Folding { step, signature }.into())
}

impl AggregateUDFImpl for Folding {
    fn name(&self) -> &str {
        match self.step {
            Step::Sum => "numeric_sum",
            Step::Min => "numeric_min",
            Step::Max => "numeric_max",
        }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Utf8)
    }

    fn accumulator(&self, _: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        Ok(Box::new(Fold { step: self.step, result: None }))
    }

    fn groups_accumulator_supported(&self, _: AccumulatorArgs) -> bool {
        true
    }

    fn create_groups_accumulator(&self, _: AccumulatorArgs) -> Result<Box<dyn GroupsAccumulator>> {
        Ok(Box::new(GroupedFold { step: self.step, results: Vec::new() }))
    }
}

#[derive(Debug)]
struct Fold {
    step: Step,
    result: Option<Numeric>,
}

impl Accumulator for Fold {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for_each_number(&values[0], |_, next| self.step.apply(&mut self.result, next))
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

struct GroupedFold {
    step: Step,
    results: Vec<Option<Numeric>>,
}

impl GroupsAccumulator for GroupedFold {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        total: usize,
    ) -> Result<()> {
        self.results.resize(total, None);
        for_each_number(&values[0], |row, next| {
            let is_accepted = filter.is_none_or(|filter| filter.is_valid(row) && filter.value(row));
            if is_accepted { self.step.apply(&mut self.results[groups[row]], next) } else { Ok(()) }
        })
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let (mut texts, mut text) = (StringBuilder::new(), String::new());
        for result in emit_to.take_needed(&mut self.results) {
            text.clear();
            if let Some(number) = &result {
                number.write(&mut text);
            }
            texts.append_option(result.is_some().then_some(&text));
        }
        Ok(Arc::new(texts.finish()))
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        Ok(vec![self.evaluate(emit_to)?])
    }

    fn merge_batch(&mut self, states: &[ArrayRef], groups: &[usize], total: usize) -> Result<()> {
        self.update_batch(states, groups, None, total)
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        if filter.is_none() && *values[0].data_type() == DataType::Utf8 {
            return Ok(values.to_vec());
        }
        let groups: Vec<usize> = (0..values[0].len()).collect();
        let mut fold = GroupedFold { step: self.step, results: Vec::new() };
        fold.update_batch(values, &groups, filter, groups.len())?;
        fold.state(EmitTo::All)
    }

    fn size(&self) -> usize {
        self.results.capacity() * size_of::<Option<Numeric>>()
    }
}
