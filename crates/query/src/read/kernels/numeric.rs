//! Comparison keys and aggregates of exact numerics, which Arrow arrays hold as text.
//!
//! Invariant: a plan compares such values only through their keys. Pruning and pushdown recognize the key of a column
//! and the key of a constant.

use super::numbers::{self, Numbers};
use crate::read::external;
use arrow::array::{Array, ArrayRef, BinaryArray, BooleanArray, RecordBatch, StringBuilder};
use arrow::buffer::{BooleanBuffer, Buffer, NullBuffer, OffsetBuffer};
use arrow::datatypes::DataType;
use atoll_model::{Error, ErrorKind, ExactType, SqlType};
use atoll_ports::query::Aggregate;
use atoll_sql::types::Numeric;
use datafusion_common::metadata::FieldMetadata;
use datafusion_common::{Result, ScalarValue};
use datafusion_expr::function::AccumulatorArgs;
use datafusion_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, ColumnarValue, EmitTo, Expr, GroupsAccumulator, Operator, ScalarUDF,
    Signature, Volatility, create_udf,
};
use datafusion_physical_expr::expressions::{Column, Literal};
use datafusion_physical_expr::{PhysicalExprRef, ScalarFunctionExpr};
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

/// Returns the comparison keys of an array of numerics.
fn key_array(array: &ArrayRef) -> Result<ArrayRef> {
    let mut keys = Vec::with_capacity(10 * array.len());
    let mut offsets = vec![0_i32; array.len() + 1];
    let append = |row: usize, number: Option<Numeric>| {
        if let Some(number) = number {
            number.append_key(&mut keys);
        }
        offsets[row + 1] = keys.len() as i32;
        Ok(())
    };
    numbers::for_each(&**array, append).map_err(external)?;
    let too_large = |_| external(Error::new(ErrorKind::ProgramLimit, "the keys of one batch exceed 2 GiB"));
    i32::try_from(keys.len()).map_err(too_large)?;
    Ok(Arc::new(BinaryArray::new(OffsetBuffer::new(offsets.into()), Buffer::from_vec(keys), array.nulls().cloned())))
}

/// Returns the results of a comparison for a smaller, an equal and a greater left operand.
pub(crate) fn outcomes(operator: Operator) -> Option<[bool; 3]> {
    Some(match operator {
        Operator::Lt => [true, false, false],
        Operator::LtEq => [true, true, false],
        Operator::Eq => [false, true, false],
        Operator::NotEq => [true, false, true],
        Operator::GtEq => [false, true, true],
        Operator::Gt => [false, false, true],
        _ => return None,
    })
}

/// Returns the position of the column whose key an expression computes.
pub(super) fn keyed_column(key: &PhysicalExprRef) -> Option<usize> {
    let call = key.downcast_ref::<ScalarFunctionExpr>().filter(|call| *call.fun() == *KEY)?;
    call.args()[0].downcast_ref::<Column>().map(Column::index)
}

/// Compares two keys of columns or constants without computing them. Returns `None` unless all numbers are small.
pub(super) fn compare(keys: &[&PhysicalExprRef], outcomes: [bool; 3], batch: &RecordBatch) -> Option<BooleanArray> {
    let read = |key: &PhysicalExprRef| match key.downcast_ref::<Literal>().map(Literal::value) {
        Some(ScalarValue::Binary(Some(key))) => {
            Some(Numbers { values: vec![Numeric::from_key(key, 0).ok()?.small()?; batch.num_rows()], nulls: None })
        }
        _ => Numbers::read(&**batch.column(keyed_column(key)?)),
    };
    let left = read(keys[0])?;
    let right = read(keys[1])?;
    let mut is_complete = true;
    let results = BooleanBuffer::collect_bool(batch.num_rows(), |row| {
        let order = left.values[row].compare(right.values[row]);
        is_complete &= order.is_some();
        order.is_some_and(|order| outcomes[(order as i8 + 1) as usize])
    });
    is_complete.then(|| BooleanArray::new(results, NullBuffer::union(left.nulls.as_ref(), right.nulls.as_ref())))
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

/// Returns `sum`, `min` or `max`. Each also combines its own partial results, and accepts packed values.
pub(crate) fn aggregate(function: Aggregate) -> Option<&'static Arc<AggregateUDF>> {
    AGGREGATES.iter().find(|(own, _)| *own == function).map(|(_, aggregate)| aggregate)
}

/// The inverse of [`aggregate`].
pub(crate) fn aggregate_named(name: &str) -> Option<Aggregate> {
    AGGREGATES.iter().find(|(_, aggregate)| aggregate.name() == name).map(|(function, _)| *function)
}

/// Returns numbers in the form of [`TYPE`].
pub(crate) fn text_array(numbers: impl IntoIterator<Item = Option<Numeric>>) -> ArrayRef {
    let mut texts = StringBuilder::new();
    let mut text = String::new();
    for number in numbers {
        text.clear();
        if let Some(number) = &number {
            number.write(&mut text);
        }
        texts.append_option(number.is_some().then_some(&text));
    }
    Arc::new(texts.finish())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    Sum,
    Min,
    Max,
}

impl Step {
    /// Adds each number to the result at the position that `target` returns for its row.
    #[inline]
    fn fold(
        self,
        array: &ArrayRef,
        results: &mut [Option<Numeric>],
        target: impl Fn(usize) -> Option<usize>,
    ) -> Result<()> {
        let Some(numbers) = Numbers::read(&**array) else {
            let add = |row: usize, next: Option<Numeric>| match target(row).zip(next) {
                Some((position, next)) => self.apply(&mut results[position], next),
                None => Ok(()),
            };
            return numbers::for_each(&**array, add).map_err(external);
        };
        for (row, next) in numbers.values.iter().copied().enumerate() {
            let Some(position) = target(row).filter(|_| numbers.is_valid(row)) else { continue };
            self.apply(&mut results[position], next.into()).map_err(external)?;
        }
        Ok(())
    }

    #[inline(always)]
    fn apply(self, result: &mut Option<Numeric>, next: Numeric) -> atoll_model::Result<()> {
        match (self, result.as_mut()) {
            (Step::Sum, Some(sum)) => match sum.small().zip(next.small()).and_then(|(a, b)| a.checked_add(b)) {
                Some(small) => *sum = small.into(),
                None => *sum = sum.add(&next)?,
            },
            // Of two equal numbers, PostgreSQL's `min` and `max` keep the later one.
            (Step::Min, Some(min)) if min.compare(&next).is_lt() => {}
            (Step::Max, Some(max)) if max.compare(&next).is_gt() => {}
            _ => *result = Some(next),
        }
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
        self.step.fold(&values[0], std::slice::from_mut(&mut self.result), |_| Some(0))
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
        self.step.fold(&values[0], &mut self.results, |row| {
            filter.is_none_or(|filter| filter.is_valid(row) && filter.value(row)).then_some(groups[row])
        })
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        Ok(text_array(emit_to.take_needed(&mut self.results)))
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
