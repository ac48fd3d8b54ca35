//! A DataFusion aggregate that runs one of the row evaluator's accumulators for each group.
//!
//! An accumulator with a partial state receives its rows as they arrive. For any other, and for DISTINCT and ORDER BY,
//! the rows are [collected](super::collected) first. Both kinds of state can be combined and can spill.
//!
//! Invariant: the call has no clause that DataFusion knows of. Its filter and its sort keys are further arguments.

use super::batch::{self, Batch};
use super::codec::{Codec, Form};
use super::collected::Collected;
use super::context::Context;
use super::function::SharedEnvironment;
use super::node::{self, Node, built};
use super::relation;
use super::value::{self, Value};
use crate::read::external;
use arrow::array::{Array, ArrayRef, AsArray, BooleanArray, LargeBinaryBuilder, UInt64Array};
use arrow::compute::{SortOptions, take_arrays};
use arrow::datatypes::{DataType, Field, FieldRef};
use atoll_model::{Error, ErrorKind};
use atoll_sql::algebra::{self, AggregateCall, ArgumentOrder, ExprKind, Order, Relation};
use atoll_sql::catalog::{FunctionKind, TypeId};
use atoll_sql::functions::{Accumulator, Call, Implementation};
use atoll_sql::types::Datum;
use datafusion_common::{Result, ScalarValue, internal_err};
use datafusion_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion_expr::{
    AggregateUDF, AggregateUDFImpl, EmitTo, Expr, ExprSchemable, GroupsAccumulator, Signature, Volatility,
};
use parking_lot::Mutex;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, LazyLock};

/// The approximate size of an accumulator with a partial state.
const STATE_BYTES: usize = 192;

/// Returns true if a call keeps all its rows until the end, in either executor.
fn collects_rows(call: &AggregateCall) -> bool {
    call.distinct || !call.order_by.is_empty() || builds_list(call)
}

/// Returns true for aggregates such as `string_agg` and `json_object_agg`, whose results show the order of their rows.
pub(super) fn builds_list(call: &AggregateCall) -> bool {
    let name = call.call.function.name;
    matches!(name, "array_agg" | "string_agg" | "xmlagg") || name.starts_with("json")
}

/// Returns true if no program can depend on the order in which a call receives its rows.
pub(crate) fn ignores_order(call: &AggregateCall) -> bool {
    let picks_row = matches!(call.call.function.name, "first_value" | "last_value");
    call.call.routine.is_none() && (call.distinct || !(builds_list(call) || picks_row))
}

/// Returns true if the rows of a relation come from tables, and nothing in the query suggests an order for them.
fn is_unordered(input: &Relation) -> bool {
    use Relation::{Aggregate, Distinct, Filter, Join, Map, Project, Scan};
    input.operators().into_iter().all(|operator| {
        matches!(operator, Scan(_) | Filter(..) | Map(..) | Project(..) | Join(_) | Aggregate(..) | Distinct(..))
    })
}

/// Lowers a call over `node`, which computes `input`. The result is a column of the aggregate that has `outputs`.
pub(super) fn lower(
    cx: &mut Context<'_>,
    node: &mut Node,
    input: &Relation,
    call: &AggregateCall,
    outputs: &mut Vec<Expr>,
) -> Option<Value> {
    let Some(Implementation::Aggregate { new, accepts_nulls }) = call.call.code else { return None };
    let collects = collects_rows(call);
    let is_supported = if collects {
        call.call.function.kind != FunctionKind::Hypothetical && (ignores_order(call) || is_unordered(input))
    } else {
        new().write_partial_state(&mut Vec::new())
    };
    (is_supported && !call.call.arguments.is_empty()).then_some(())?;
    let direct_arguments = call.direct_arguments.iter().map(|argument| cx.fold(argument).as_constant().cloned());
    let direct_arguments = direct_arguments.collect::<Option<Vec<_>>>()?;
    let result = match call.ty.id {
        TypeId::NUMERIC => Codec { ty: TypeId::NUMERIC, form: Form::EXACT_NUMERIC },
        _ => Codec::of(&call.ty)?,
    };

    let (values, condition) = row_values(cx, node, call)?;
    let arguments = &values[..call.call.arguments.len()];
    let mut exprs: Vec<Expr> = arguments.iter().flat_map(Value::exprs).cloned().collect();
    let argument_arrays = exprs.len();
    let mut keys = Vec::new();
    // With DISTINCT, the keys include all values, so that duplicates are adjacent.
    let all = (0..values.len()).filter(|_| call.distinct).map(|index| ArgumentOrder { index, order: Order::default() });
    for ArgumentOrder { index, order } in call.order_by.iter().copied().chain(all) {
        let key = node.keys(cx, std::slice::from_ref(values.get(index)?))?.pop()?;
        let options = SortOptions { descending: order.descending, nulls_first: order.nulls_first };
        keys.push((value::position_or_push(&mut exprs, key), options));
    }
    let filter = condition.map(|condition| value::position_or_push(&mut exprs, condition));
    let types = exprs.iter().map(|expr| built(expr.get_type(node.plan.schema()))).collect::<Option<Vec<_>>>()?;
    let function = AggregateUDF::from(RowAggregate(Arc::new(Definition {
        // The optimizer and the sites recognize aggregates by their names.
        name: format!("{}{}", call.call.function.name, cx.new_name()),
        call: call.clone(),
        new,
        accepts_nulls,
        collects,
        direct_arguments,
        arguments: arguments.iter().map(|value| value.codec.clone()).collect(),
        argument_arrays,
        keys,
        filter,
        types,
        result: result.clone(),
        environment: cx.inputs.environment.clone(),
    })));
    Some(Value::new(node::name(cx, function.call(exprs), outputs), result.ty, result.form))
}

/// Returns columns with the arguments and the sort values of a call, and one with its filter.
fn row_values(cx: &mut Context<'_>, node: &mut Node, call: &AggregateCall) -> Option<(Vec<Value>, Option<Expr>)> {
    let mut guard = None;
    let mut condition = None;
    if let Some(filter) = &call.filter {
        let column = cx.new_column();
        let value = relation::value(cx, node, filter)?;
        node.define(cx, vec![(column, value)])?;
        guard = Some(algebra::Expr::column(column, TypeId::BOOL));
        condition = Some(node.columns[&column].expr.clone());
    }
    let mut values = Vec::new();
    for expr in call.call.arguments.iter().chain(&call.sort_values) {
        let mut expr = expr.clone();
        // An expression may fail for the rows that the filter rejects.
        if let Some(guard) = guard.clone().filter(|_| expr.as_column().is_none() && expr.as_constant().is_none()) {
            let ty = expr.ty.clone();
            let position = expr.position;
            let null = algebra::Expr::constant(Datum::Null, ty.clone());
            expr = algebra::Expr::new(ExprKind::Case(vec![(guard, expr)], null.into()), ty, position);
        }
        values.push(relation::value(cx, node, &expr)?);
    }
    let values: Vec<Value> =
        node.compute(cx, |column| values.into_iter().map(|value| value.map(&mut *column)).collect())?;
    Some((values, condition))
}

/// A call, and where its arrays have what it reads.
pub(super) struct Definition {
    name: String,
    pub call: AggregateCall,
    pub new: fn() -> Box<dyn Accumulator>,
    accepts_nulls: bool,
    collects: bool,
    direct_arguments: Vec<Datum>,
    arguments: Vec<Codec>,
    /// The number of arrays that hold the arguments. They come first.
    pub argument_arrays: usize,
    /// The position and the direction of each sort key.
    pub keys: Vec<(usize, SortOptions)>,
    filter: Option<usize>,
    /// The type of each array.
    pub types: Vec<DataType>,
    result: Codec,
    environment: SharedEnvironment,
}

impl Definition {
    /// Returns the rows that the call's filter accepts, and their groups.
    pub fn accepted(
        &self,
        arrays: &[ArrayRef],
        groups: &[usize],
        planned_filter: Option<&BooleanArray>,
    ) -> Result<(Vec<ArrayRef>, Vec<usize>)> {
        if planned_filter.is_some() {
            return internal_err!("the filter of {} is not among its arguments", self.name);
        }
        let Some(position) = self.filter else { return Ok((arrays.to_vec(), groups.to_vec())) };
        let filter = arrays[position].as_boolean();
        let rows: Vec<usize> = (0..filter.len()).filter(|row| filter.is_valid(*row) && filter.value(*row)).collect();
        Ok((take_rows(arrays, &rows)?, rows.iter().map(|row| groups[*row]).collect()))
    }

    /// Passes the number and the arguments of each row to `add`, unless the aggregate skips the row.
    pub fn for_each_row(
        &self,
        arrays: &[ArrayRef],
        mut add: impl FnMut(usize, &Call<'_>) -> atoll_model::Result<()>,
    ) -> Result<()> {
        self.environment.check_interrupt().map_err(external)?;
        let batch = Batch { codecs: &self.arguments, arrays, rows: arrays[0].len(), environment: &*self.environment };
        let added = batch.for_each_row(|row, values| {
            self.environment.check_if_overdue()?;
            let is_skipped = !self.accepts_nulls && values.iter().any(Datum::is_null);
            if is_skipped { Ok(()) } else { add(row, &self.invocation(values)) }
        });
        added.map_err(external)
    }

    pub fn finish(&self, state: &dyn Accumulator) -> atoll_model::Result<Datum> {
        state.finish(&self.invocation(&self.direct_arguments))
    }

    pub fn encode(&self, results: &[Datum]) -> Result<ArrayRef> {
        if i32::try_from(results.iter().map(Datum::memory_size).sum::<usize>()).is_err() {
            let message = "the results of an aggregate exceed the limit of 2 GiB";
            return Err(external(Error::new(ErrorKind::ProgramLimit, message)));
        }
        self.result.encode(results).map_err(external)
    }

    #[inline]
    fn invocation<'c>(&'c self, arguments: &'c [Datum]) -> Call<'c> {
        batch::invocation(&self.call.call, arguments, &self.call.ty, &*self.environment)
    }
}

pub(super) fn take_rows(arrays: &[ArrayRef], rows: &[usize]) -> Result<Vec<ArrayRef>> {
    Ok(take_arrays(arrays, &UInt64Array::from_iter_values(rows.iter().map(|row| *row as u64)), None)?)
}

/// Returns the states of an empty accumulator after each row has become a group.
pub(super) fn states_of_rows(
    mut accumulator: impl GroupsAccumulator,
    arrays: &[ArrayRef],
    filter: Option<&BooleanArray>,
) -> Result<Vec<ArrayRef>> {
    let groups: Vec<usize> = (0..arrays[0].len()).collect();
    accumulator.update_batch(arrays, &groups, filter, groups.len())?;
    accumulator.state(EmitTo::All)
}

struct RowAggregate(Arc<Definition>);

impl RowAggregate {
    /// Creates the state of this many empty groups.
    fn groups(&self, count: usize) -> Box<dyn GroupsAccumulator> {
        if self.0.collects {
            Box::new(Collected::new(self.0.clone(), count))
        } else {
            Box::new(Running::new(self.0.clone(), count))
        }
    }
}

impl AggregateUDFImpl for RowAggregate {
    fn name(&self) -> &str {
        &self.0.name
    }

    fn signature(&self) -> &Signature {
        static ANY: LazyLock<Signature> = LazyLock::new(|| Signature::variadic_any(Volatility::Immutable));
        &ANY
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(self.0.result.form.arrow())
    }

    fn state_fields(&self, args: StateFieldsArgs) -> Result<Vec<FieldRef>> {
        let types = if self.0.collects { Collected::state_types(&self.0) } else { vec![DataType::LargeBinary] };
        let fields = types.into_iter().enumerate();
        Ok(fields.map(|(index, ty)| Arc::new(Field::new(format!("{}[{index}]", args.name), ty, true))).collect())
    }

    fn accumulator(&self, _: AccumulatorArgs) -> Result<Box<dyn datafusion_expr::Accumulator>> {
        Ok(Box::new(OnlyGroup(Mutex::new(self.groups(1)))))
    }

    fn groups_accumulator_supported(&self, _: AccumulatorArgs) -> bool {
        true
    }

    fn create_groups_accumulator(&self, _: AccumulatorArgs) -> Result<Box<dyn GroupsAccumulator>> {
        Ok(self.groups(0))
    }
}

impl PartialEq for RowAggregate {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for RowAggregate {}

impl Hash for RowAggregate {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.name.hash(state);
    }
}

impl fmt::Debug for RowAggregate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.name)
    }
}

/// The groups of an aggregate that has a partial state.
struct Running {
    definition: Arc<Definition>,
    states: Vec<Box<dyn Accumulator>>,
}

impl Running {
    fn new(definition: Arc<Definition>, count: usize) -> Self {
        Running { states: std::iter::repeat_with(definition.new).take(count).collect(), definition }
    }
}

impl GroupsAccumulator for Running {
    fn update_batch(
        &mut self,
        arrays: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        total: usize,
    ) -> Result<()> {
        let Running { definition, states } = self;
        states.resize_with(total, definition.new);
        let (arrays, groups) = definition.accepted(arrays, groups, filter)?;
        definition.for_each_row(&arrays, |row, call| states[groups[row]].add(call))
    }

    fn merge_batch(&mut self, states: &[ArrayRef], groups: &[usize], total: usize) -> Result<()> {
        self.states.resize_with(total, self.definition.new);
        for (state, group) in states[0].as_binary::<i64>().iter().zip(groups) {
            self.states[*group].add_partial_state(state.unwrap_or_default()).map_err(external)?;
        }
        Ok(())
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let mut array = LargeBinaryBuilder::new();
        let mut bytes = Vec::new();
        for state in emit_to.take_needed(&mut self.states) {
            bytes.clear();
            state.write_partial_state(&mut bytes);
            array.append_value(&bytes);
        }
        Ok(vec![Arc::new(array.finish())])
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let results = emit_to.take_needed(&mut self.states).into_iter().map(|state| self.definition.finish(&*state));
        self.definition.encode(&results.collect::<atoll_model::Result<Vec<_>>>().map_err(external)?)
    }

    fn convert_to_state(&self, arrays: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        states_of_rows(Running::new(self.definition.clone(), 0), arrays, filter)
    }

    fn size(&self) -> usize {
        self.states.len() * STATE_BYTES
    }
}

/// The state of an aggregate without grouping keys, which returns one result. The mutex only makes it `Sync`.
struct OnlyGroup(Mutex<Box<dyn GroupsAccumulator>>);

impl datafusion_expr::Accumulator for OnlyGroup {
    fn update_batch(&mut self, arrays: &[ArrayRef]) -> Result<()> {
        let groups = vec![0; arrays[0].len()];
        self.0.get_mut().update_batch(arrays, &groups, None, 1)
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        let groups = vec![0; states[0].len()];
        self.0.get_mut().merge_batch(states, &groups, 1)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.0.get_mut().state(EmitTo::All)?.iter().map(|state| ScalarValue::try_from_array(state, 0)).collect()
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        ScalarValue::try_from_array(&self.0.get_mut().evaluate(EmitTo::All)?, 0)
    }

    fn size(&self) -> usize {
        self.0.lock().size()
    }
}

impl fmt::Debug for OnlyGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnlyGroup").finish_non_exhaustive()
    }
}
