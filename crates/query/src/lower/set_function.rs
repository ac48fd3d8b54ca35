//! Lowers a lateral join with a set-returning function, such as `unnest` of a column.
//!
//! A projection computes the list of the function's results for each row, and DataFusion expands the lists.
//!
//! Invariant: such a join is lowered only below an aggregate that cannot reveal the order of its rows. Programs expect
//! the elements of an array in their order, which DataFusion does not keep.

use super::batch::{self, Batch};
use super::codec::Codec;
use super::context::Context;
use super::function::SharedEnvironment;
use super::node::{self, Node, built};
use super::value::Value;
use super::{jsonb, relation, row_aggregate};
use crate::node_address::address;
use crate::read::{DistinctRows, external, words};
use arrow::array::{ArrayRef, LargeListArray};
use arrow::buffer::OffsetBuffer;
use arrow::compute::{take, take_arrays};
use arrow::datatypes::{DataType, Field, FieldRef};
use atoll_model::{Error, ErrorKind};
use atoll_sql::algebra::{self, ExprKind, FunctionCall, JoinKind, Relation, TableFunction};
use atoll_sql::catalog::TypeId;
use atoll_sql::eval::JsonbKernel;
use atoll_sql::functions::{Call, Implementation, Rows};
use atoll_sql::planner::PartEstimate;
use atoll_sql::types::{Datum, Type};
use datafusion_common::{Result, UnnestOptions};
use datafusion_expr::{
    ColumnarValue, LogicalPlan, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Unnest, Volatility,
};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, LazyLock};

/// The maximum size of a function's results for one batch. Beyond it, the statement starts again on the row evaluator.
const MAX_RESULT_BYTES: usize = 32 << 20;
const ROWS_PER_INTERRUPT_CHECK: usize = 64;

/// Records the joins directly below an aggregate, unless one of its calls can reveal the order of their rows.
pub(super) fn find_unordered_joins(cx: &mut Context<'_>, input: &Relation, aggregate: &algebra::Aggregate) {
    let mut pending = Vec::new();
    if aggregate.calls.iter().all(|(_, call)| row_aggregate::ignores_order(call)) {
        pending.push(input);
    }
    while let Some(relation) = pending.pop() {
        match relation {
            Relation::Filter(input, _) | Relation::Map(input, _) | Relation::Project(input, _) => pending.push(input),
            Relation::Join(join) => {
                cx.unordered_joins.insert(address::<algebra::Join>(join));
                pending.extend([&*join.left, &*join.right]);
            }
            _ => {}
        }
    }
}

/// Returns the function of a relation that is one call, and the conditions on its rows.
fn only_function(mut relation: &Relation) -> Option<(&TableFunction, Vec<algebra::Expr>)> {
    let mut conditions = Vec::new();
    loop {
        match relation {
            Relation::Project(input, _) => relation = input,
            Relation::Filter(input, condition) => {
                conditions.insert(0, condition.clone());
                relation = input;
            }
            Relation::Functions { calls, ordinality: None } => {
                let [function] = calls.as_slice() else { return None };
                return Some((function, conditions));
            }
            _ => return None,
        }
    }
}

/// Lowers a join. Also returns the condition that its rows must still pass.
pub(super) fn lower(cx: &mut Context<'_>, join: &algebra::Join) -> Option<(Node, algebra::Expr)> {
    (join.lateral && join.kind == JoinKind::Inner && cx.unordered_joins.contains(&address(join))).then_some(())?;
    let (TableFunction { expr, columns: ids, expand }, mut conditions) = only_function(&join.right)?;
    let ExprKind::Call(call) = &expr.kind else { return None };
    let Some(Implementation::Set(code)) = call.code else { return None };
    // A function such as `jsonb_populate_recordset` returns the fields of a row, which the evaluator assembles.
    let yields_fields = expr.ty.id == TypeId::RECORD && call.function.implementation != "array_unnest";
    let is_single = ids.len() == 1 && !*expand && !yields_fields;
    // Only a kernel computes one of several columns.
    let is_supported = is_single || (*expand && JsonbKernel::of_set(call, 0).is_some());
    (expr.reads(|_| true) && !expr.is_volatile() && is_supported).then_some(())?;
    let mut node = relation::closed(cx, &join.left)?;
    let arguments = call.arguments.iter().map(|argument| relation::value(cx, &mut node, argument));
    let arguments = arguments.collect::<Option<Vec<_>>>()?;
    let has_kernel = jsonb::set_kernel(call, 0, &arguments.first()?.codec).is_some();
    (is_single || has_kernel).then_some(())?;
    // DataFusion's operator identifies columns by their names alone, so each gets a new one.
    let mut outputs = Vec::new();
    let mut columns = Vec::new();
    for (id, value) in node.ordered_columns() {
        columns.push((id, value.map(|column| node::name(cx, column, &mut outputs))));
    }
    let mut lists = Vec::new();
    for (column, id) in ids.iter().enumerate() {
        let ty = if is_single { expr.ty.clone() } else { cx.column_types[id.index()].clone() };
        let element = if has_kernel { jsonb::result_codec(&ty)? } else { Codec::of(&ty)? };
        let function = ScalarUDF::from(SetFunction {
            name: if is_single { call.function.name.to_owned() } else { format!("{}#{column}", call.function.name) },
            call: call.clone(),
            code,
            column,
            ty,
            arguments: arguments.iter().map(|value| value.codec.clone()).collect(),
            element: element.clone(),
            environment: cx.inputs.environment.clone(),
        });
        let list = function.call(arguments.iter().flat_map(Value::exprs).cloned().collect());
        let list = node::name(cx, list, &mut outputs);
        lists.push(list.try_as_col()?.clone());
        columns.push((*id, Value::new(list, element.ty, element.form)));
    }
    let rows = node.estimate.rows * cx.planner.estimator.rows(&join.right);
    let estimate = PartEstimate::computed(rows, node.estimate.cost);
    let input = node::project(node.plan, outputs)?;
    let options = UnnestOptions::new().with_preserve_nulls(false);
    let unnest = built(Unnest::try_new(Arc::new(input), lists, options))?;
    conditions.push(join.condition.clone());
    Some((Node::new(LogicalPlan::Unnest(unnest), columns, estimate), algebra::Expr::conjunction(conditions)))
}

/// Returns the results of a call as one list for each row.
struct SetFunction {
    /// Differs between the columns of a call, because the optimizer merges functions with the same name.
    name: String,
    call: FunctionCall,
    code: fn(&Call<'_>) -> atoll_model::Result<Rows>,
    /// The position and the type of the result column.
    column: usize,
    ty: Type,
    arguments: Vec<Codec>,
    element: Codec,
    environment: SharedEnvironment,
}

impl SetFunction {
    fn item(&self) -> FieldRef {
        Arc::new(Field::new_list_field(self.element.form.arrow(), true))
    }

    fn lists(&self, arrays: &[ArrayRef], rows: usize) -> Result<LargeListArray> {
        let (elements, lengths) = self.evaluate(arrays, rows).map_err(external)?;
        Ok(LargeListArray::try_new(self.item(), OffsetBuffer::from_lengths(lengths), elements, None)?)
    }

    /// Returns the results for all rows, and their number for each row.
    fn evaluate(&self, arrays: &[ArrayRef], rows: usize) -> atoll_model::Result<(ArrayRef, Vec<usize>)> {
        if let Some(kernel) = jsonb::set_kernel(&self.call, self.column, &self.arguments[0]) {
            let (elements, lengths) = jsonb::run(&kernel, &arrays[0], self.ty.id, &*self.environment)?;
            return self.check_size(elements.len() * size_of::<Datum>()).map(|()| (elements, lengths));
        }
        let batch = Batch { codecs: &self.arguments, arrays, rows, environment: &*self.environment };
        let mut elements = Vec::new();
        let mut lengths = Vec::with_capacity(rows);
        let mut bytes = 0;
        batch.for_each_row(|row, arguments| {
            if row.is_multiple_of(ROWS_PER_INTERRUPT_CHECK) {
                self.environment.check_interrupt()?;
            }
            let start = elements.len();
            for result in self.results(arguments)? {
                let element = result?.pop().unwrap_or_default();
                self.environment.check_if_overdue()?;
                bytes += element.memory_size();
                self.check_size(bytes)?;
                elements.push(element);
            }
            lengths.push(elements.len() - start);
            Ok(())
        })?;
        Ok((self.element.encode(&elements)?, lengths))
    }

    fn check_size(&self, bytes: usize) -> atoll_model::Result<()> {
        if bytes <= MAX_RESULT_BYTES {
            return Ok(());
        }
        let message = format!("function {} returns too many rows for one batch", self.call.function.name);
        Err(Error::new(ErrorKind::ProgramLimit, message).hint("Set atoll.executor to rows."))
    }

    fn results(&self, arguments: &[Datum]) -> atoll_model::Result<Rows> {
        if self.call.function.strict && arguments.iter().any(Datum::is_null) {
            return Ok(Box::new(std::iter::empty()));
        }
        (self.code)(&batch::invocation(&self.call, arguments, &self.ty, &*self.environment))
    }
}

impl ScalarUDFImpl for SetFunction {
    fn name(&self) -> &str {
        &self.name
    }

    fn signature(&self) -> &Signature {
        static ANY: LazyLock<Signature> = LazyLock::new(|| Signature::variadic_any(Volatility::Immutable));
        &ANY
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::LargeList(self.item()))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let arrays = args.args.iter().map(|value| value.to_array(args.number_rows)).collect::<Result<Vec<_>>>()?;
        if let Some(DistinctRows { first, positions }) = DistinctRows::find(&arrays) {
            let lists = self.lists(&take_arrays(&arrays, &first, None)?, first.len())?;
            let elements: i64 = positions.values().iter().map(|position| lists.value_length(*position as usize)).sum();
            let element_bytes = size_of::<Datum>() + words::max_length(&**lists.values()).unwrap_or(0);
            if elements as usize <= MAX_RESULT_BYTES / element_bytes {
                return Ok(ColumnarValue::Array(take(&lists, &positions, None)?));
            }
        }
        Ok(ColumnarValue::Array(Arc::new(self.lists(&arrays, args.number_rows)?)))
    }
}

impl PartialEq for SetFunction {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for SetFunction {}

impl Hash for SetFunction {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.call.function.name.hash(state);
    }
}

impl fmt::Debug for SetFunction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.call.function.name)
    }
}
