//! Evaluates subqueries that cannot be decorrelated, once for each distinct set of outer values.
//!
//! DataFusion converts a correlated subquery into a join if its shape allows, and rejects it otherwise. Rejected cases
//! include a scalar subquery without an aggregate, EXISTS or IN in a select list, `ARRAY(SELECT …)`, and non-equality
//! correlation below an aggregate. The analyzer rule in this module replaces such a subquery with a function call. The
//! function is the dependent join of Neumann and Kemper, *Unnesting Arbitrary Queries* (BTW 2015), executed once for
//! each distinct binding in a batch.
//!
//! Invariant: the subquery's plan inside the function has no outer references. Outer columns and statement parameters
//! are passed as function arguments. The plan refers to them through placeholders: `$outer0`, `$outer1`, … for the
//! outer columns.

use super::correlation::{aggregates, has_column, inner_scope, outer_columns, pulls_up};
use super::engine::Engine;
use super::error::external;
use crate::expressions;
use async_trait::async_trait;
use atoll_model::{Error, ErrorKind};
use atoll_ports::cluster::Transaction;
use datafusion::arrow::array::{Array, ArrayRef, RecordBatch, StructArray, new_null_array};
use datafusion::arrow::compute::concat;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::config::ConfigOptions;
use datafusion::common::metadata::ScalarAndMetadata;
use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode, TreeNodeRecursion, TreeNodeRewriter};
use datafusion::common::utils::SingleRowListArrayBuilder;
use datafusion::common::{Column, DFSchema, ParamValues, Result, ScalarValue};
use datafusion::execution::SessionState;
use datafusion::logical_expr::async_udf::{AsyncScalarUDF, AsyncScalarUDFImpl};
use datafusion::logical_expr::expr::{Exists, InSubquery, Placeholder, ScalarFunction};
use datafusion::logical_expr::{
    ColumnarValue, Expr, Filter, LogicalPlan, LogicalPlanBuilder, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, Subquery, TypeSignature, Volatility,
};
use datafusion::optimizer::AnalyzerRule;
use futures::TryStreamExt;
use std::collections::HashMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, OnceLock};

/// The name of the apply function, as shown in EXPLAIN.
pub(crate) const NAME: &str = "atoll_apply";

/// The name of the marker function that wraps the subquery of `ARRAY(SELECT …)`.
pub(crate) const ARRAY: &str = "atoll_array";

/// How the subquery's rows are converted to a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum ApplyKind {
    /// The single value, or NULL if there is no row.
    Scalar,
    /// An array of all values.
    Array,
    /// True if there is at least one row.
    Exists { negated: bool },
    /// True if the first argument equals one of the values.
    In { negated: bool },
    /// An array of all rows, as structs whose fields are named by [`field_name`]. With `or_null`, an empty result
    /// becomes a single NULL element.
    Rows { or_null: bool },
}

/// Returns the struct field name for the subquery column at the given position.
pub(super) fn field_name(index: usize) -> String {
    format!("c{index}")
}

/// A subquery wrapped as a function of the outer values that it references.
struct Apply {
    kind: ApplyKind,
    plan: Arc<LogicalPlan>,
    /// The placeholder names in argument order. For IN, the left operand precedes these arguments.
    names: Vec<String>,
    result: FieldRef,
    signature: Signature,
    optimized: OnceLock<Arc<LogicalPlan>>,
}

impl fmt::Debug for Apply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Apply").field("kind", &self.kind).field("names", &self.names).finish_non_exhaustive()
    }
}

impl PartialEq for Apply {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind && self.names == other.names && self.plan == other.plan
    }
}

impl Eq for Apply {}

impl Hash for Apply {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.kind.hash(state);
        self.plan.hash(state);
    }
}

impl ScalarUDFImpl for Apply {
    fn name(&self) -> &str {
        NAME
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(self.result.data_type().clone())
    }

    fn return_field_from_args(&self, _: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        Ok(self.result.clone())
    }

    fn invoke_with_args(&self, _: ScalarFunctionArgs) -> Result<ColumnarValue> {
        Err(external(Error::internal("cannot evaluate a subquery outside of query execution")))
    }
}

#[async_trait]
impl AsyncScalarUDFImpl for Apply {
    async fn invoke_async_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let context = args
            .config_options
            .extensions
            .get::<SubqueryContextExtension>()
            .and_then(|r| r.0.clone())
            .ok_or_else(|| external(Error::unsupported("subqueries cannot be used here")))?;
        let count = args.number_rows;
        let arrays: Vec<ArrayRef> = args
            .args
            .iter()
            .map(|a| match a {
                ColumnarValue::Array(a) => Ok(a.clone()),
                ColumnarValue::Scalar(s) => s.to_array_of_size(count),
            })
            .collect::<Result<_>>()?;
        let (left, outer) = match self.kind {
            ApplyKind::In { .. } => (arrays.first(), arrays.get(1..).unwrap_or_default()),
            _ => (None, arrays.as_slice()),
        };
        let mut cache: HashMap<Vec<ScalarValue>, ArrayRef> = HashMap::new();
        let mut results = Vec::with_capacity(count);
        for row in 0..count {
            let binding = outer.iter().map(|a| ScalarValue::try_from_array(a, row)).collect::<Result<Vec<_>>>()?;
            let values = match cache.get(&binding) {
                Some(values) => values.clone(),
                None => {
                    let values = self.run(&context, &binding).await?;
                    cache.insert(binding, values.clone());
                    values
                }
            };
            let left = left.map(|l| ScalarValue::try_from_array(l, row)).transpose()?;
            results.push(self.result_of(&values, left.as_ref())?);
        }
        if results.is_empty() {
            return Ok(ColumnarValue::Array(datafusion::arrow::array::new_empty_array(self.result.data_type())));
        }
        Ok(ColumnarValue::Array(ScalarValue::iter_to_array(results)?))
    }
}

impl Apply {
    /// Runs the subquery for one binding and returns its result as a single column.
    async fn run(&self, context: &SubqueryContext, binding: &[ScalarValue]) -> Result<ArrayRef> {
        let plan = match self.optimized.get() {
            Some(plan) => plan.clone(),
            None => {
                let plan = Arc::new(context.state.optimize(&self.plan)?);
                self.optimized.get_or_init(|| plan).clone()
            }
        };
        let values: HashMap<String, ScalarAndMetadata> = self
            .names
            .iter()
            .zip(binding)
            .map(|(name, value)| (name.trim_start_matches('$').to_owned(), ScalarAndMetadata::new(value.clone(), None)))
            .collect();
        let plan = plan.as_ref().clone().with_param_values(ParamValues::Map(values))?;
        let (schema, mut stream) = context
            .engine
            .execute(&context.state, &plan, context.txn.clone(), context.interrupt.clone())
            .await
            .map_err(external)?;
        let row_limit = match self.kind {
            ApplyKind::Scalar => 2,
            ApplyKind::Exists { .. } => 1,
            ApplyKind::Array | ApplyKind::In { .. } | ApplyKind::Rows { .. } => usize::MAX,
        };
        let mut columns: Vec<ArrayRef> = vec![];
        let mut rows = 0;
        while let Some(batch) = stream.try_next().await.map_err(external)? {
            rows += batch.num_rows();
            columns.push(match (self.kind, batch.columns().first()) {
                (ApplyKind::Rows { .. }, _) => self.rows_as_structs(batch)?,
                (_, Some(column)) => column.clone(),
                // A SELECT without columns, which is only valid in EXISTS.
                (_, None) => Arc::new(datafusion::arrow::array::NullArray::new(batch.num_rows())),
            });
            if rows >= row_limit {
                break;
            }
        }
        if rows > 1 && self.kind == ApplyKind::Scalar {
            let message = "more than one row returned by a subquery used as an expression";
            return Err(external(Error::new(ErrorKind::Cardinality, message)));
        }
        let parts: Vec<&dyn Array> = columns.iter().map(AsRef::as_ref).collect();
        match parts.as_slice() {
            [] => {
                let first = schema.fields().first().map_or(DataType::Null, |f| f.data_type().clone());
                let ty = self.row_type().unwrap_or(first);
                Ok(datafusion::arrow::array::new_empty_array(&ty))
            }
            parts => Ok(concat(parts)?),
        }
    }

    /// Returns the struct type of one row, or `None` if the kind is not `Rows`.
    fn row_type(&self) -> Option<DataType> {
        match (self.kind, self.result.data_type()) {
            (ApplyKind::Rows { .. }, DataType::List(item)) => Some(item.data_type().clone()),
            _ => None,
        }
    }

    fn rows_as_structs(&self, batch: RecordBatch) -> Result<ArrayRef> {
        let Some(DataType::Struct(fields)) = self.row_type() else {
            return Err(external(Error::internal("subquery row type is not a struct")));
        };
        let rows = batch.num_rows();
        let (_, columns, _) = batch.into_parts();
        Ok(Arc::new(StructArray::try_new_with_length(fields, columns, None, rows)?))
    }

    fn result_of(&self, values: &ArrayRef, left: Option<&ScalarValue>) -> Result<ScalarValue> {
        let ty = self.result.data_type();
        Ok(match self.kind {
            ApplyKind::Scalar if values.is_empty() => ScalarValue::try_new_null(ty)?,
            ApplyKind::Scalar => ScalarValue::try_from_array(values, 0)?.cast_to(ty)?,
            ApplyKind::Array => SingleRowListArrayBuilder::new(values.clone()).build_list_scalar().cast_to(ty)?,
            ApplyKind::Rows { or_null } => {
                let needs_null_row = or_null && values.is_empty();
                let rows = if needs_null_row { new_null_array(values.data_type(), 1) } else { values.clone() };
                let item = Field::new_list_field(rows.data_type().clone(), true);
                SingleRowListArrayBuilder::new(rows).with_field(&item).build_list_scalar()
            }
            ApplyKind::Exists { negated } => ScalarValue::Boolean(Some(values.is_empty() == negated)),
            ApplyKind::In { negated } => {
                ScalarValue::Boolean(evaluate_in(values, left)?.map(|is_member| is_member != negated))
            }
        })
    }
}

/// Evaluates `left IN (values)` with three-valued logic.
fn evaluate_in(values: &ArrayRef, left: Option<&ScalarValue>) -> Result<Option<bool>> {
    if values.is_empty() {
        return Ok(Some(false));
    }
    let Some(left) = left.filter(|l| !l.is_null()) else { return Ok(None) };
    for index in 0..values.len() {
        if !values.is_null(index) && ScalarValue::try_from_array(values, index)?.cast_to(&left.data_type())? == *left {
            return Ok(Some(true));
        }
    }
    Ok(if values.null_count() > 0 { None } else { Some(false) })
}

/// Marker for `ARRAY(SELECT …)`. The analyzer replaces it with [`Apply`].
#[derive(Debug, PartialEq, Eq, Hash)]
struct ArraySubqueryMarker {
    signature: Signature,
}

/// Returns the marker function named [`ARRAY`].
pub(crate) fn array_function() -> ScalarUDF {
    ScalarUDF::from(ArraySubqueryMarker { signature: Signature::any(1, Volatility::Volatile) })
}

impl ScalarUDFImpl for ArraySubqueryMarker {
    fn name(&self) -> &str {
        ARRAY
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, args: &[DataType]) -> Result<DataType> {
        Ok(DataType::new_list(args.first().cloned().unwrap_or(DataType::Null), true))
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        Ok(args
            .arg_fields
            .first()
            .map_or_else(|| array_field(&Field::new("", DataType::Null, true)), |f| array_field(f)))
    }

    fn invoke_with_args(&self, _: ScalarFunctionArgs) -> Result<ColumnarValue> {
        Err(external(Error::unsupported("ARRAY(SELECT ...) cannot be used here")))
    }
}

/// The execution context that a query passes to its subqueries.
pub(crate) struct SubqueryContext {
    pub(crate) engine: Engine,
    pub(crate) state: SessionState,
    pub(crate) txn: Arc<dyn Transaction>,
    pub(crate) interrupt: Option<Arc<super::Interrupt>>,
}

/// A DataFusion config extension that passes [`SubqueryContext`] to the apply function.
#[derive(Clone, Default)]
pub(crate) struct SubqueryContextExtension(pub(crate) Option<Arc<SubqueryContext>>);

impl fmt::Debug for SubqueryContextExtension {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RunningQuery").field(&self.0.is_some()).finish()
    }
}

crate::config_extension::impl_config_extension!(SubqueryContextExtension, "atoll_query");

/// Returns true if the plan contains a call to the apply function.
pub(crate) fn plan_contains_apply(plan: &LogicalPlan) -> bool {
    let mut has_apply = false;
    // The traversal cannot fail, because the closure never does.
    let _ = plan.apply_with_subqueries(|node| {
        node.apply_expressions(|e| {
            has_apply |= contains_apply(e);
            Ok(TreeNodeRecursion::Continue)
        })
    });
    has_apply
}

/// Returns true if the expression contains a call to the apply function.
pub(super) fn contains_apply(expr: &Expr) -> bool {
    expr.exists(|e| Ok(matches!(e, Expr::ScalarFunction(f) if f.name() == NAME))).unwrap_or(false)
}

/// The analyzer rule that replaces subqueries with calls to the apply function.
#[derive(Debug)]
pub(crate) struct ApplySubqueries;

impl AnalyzerRule for ApplySubqueries {
    fn name(&self) -> &str {
        "apply_subqueries"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        plan.transform_up_with_subqueries(|node| {
            let node = match super::lateral::unwrap_leading_subquery(node)?.data {
                LogicalPlan::Join(join) => {
                    let (join, post_join_filter) = super::conditions::extract_conditions(join, has_subquery);
                    let joined = super::lateral::rewrite_join(join)?;
                    let Some(post_join_filter) = post_join_filter else { return Ok(joined) };
                    LogicalPlan::Filter(Filter::try_new(post_join_filter, Arc::new(joined.data))?)
                }
                node => node,
            };
            if !node.expressions().iter().any(has_subquery) {
                return Ok(Transformed::no(node));
            }
            let schema = expressions::input_schema(&node);
            let enclosing_node = match &node {
                LogicalPlan::Filter(_) => EnclosingNode::Filter,
                LogicalPlan::Projection(_) => EnclosingNode::Projection,
                LogicalPlan::Aggregate(_) => EnclosingNode::Aggregate,
                // Other nodes cannot evaluate async functions.
                _ => return Ok(Transformed::no(node)),
            };
            expressions::map(node, |expr| expr.rewrite(&mut Rewriter { schema: &schema, enclosing_node }))?
                .map_data(LogicalPlan::recompute_schema)
        })
        .data()
    }
}

pub(super) fn has_subquery(expr: &Expr) -> bool {
    expr.exists(|e| Ok(matches!(e, Expr::ScalarSubquery(_) | Expr::Exists(_) | Expr::InSubquery(_)))).unwrap_or(false)
}

/// The kind of plan node that contains a subquery.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EnclosingNode {
    Filter,
    Projection,
    Aggregate,
}

pub(super) struct Rewriter<'a> {
    schema: &'a DFSchema,
    enclosing_node: EnclosingNode,
}

impl TreeNodeRewriter for Rewriter<'_> {
    type Node = Expr;

    fn f_down(&mut self, expr: Expr) -> Result<Transformed<Expr>> {
        let (expr, changed) = self.rewrite_not_in(expr)?;
        let replacement = match &expr {
            Expr::ScalarFunction(f) if f.name() == ARRAY => match f.args.as_slice() {
                [Expr::ScalarSubquery(subquery)] => Some(self.build_apply_call(ApplyKind::Array, subquery, None)?),
                _ => None,
            },
            Expr::ScalarSubquery(subquery) if self.must_apply_scalar(subquery)? => {
                Some(self.build_apply_call(ApplyKind::Scalar, subquery, None)?)
            }
            Expr::Exists(Exists { subquery, negated }) if self.must_apply_predicate(subquery)? => {
                Some(self.build_apply_call(ApplyKind::Exists { negated: *negated }, subquery, None)?)
            }
            Expr::InSubquery(InSubquery { expr, subquery, negated }) if self.must_apply_predicate(subquery)? => Some(
                self.build_apply_call(ApplyKind::In { negated: *negated }, subquery, Some(expr.as_ref().clone()))?,
            ),
            _ => None,
        };
        Ok(match replacement {
            Some(replacement) => Transformed::new(replacement, true, TreeNodeRecursion::Jump),
            None => Transformed::new_transformed(expr, changed),
        })
    }
}

impl<'a> Rewriter<'a> {
    /// Creates a rewriter for subqueries whose outer columns come from `schema`.
    pub(super) fn for_schema(schema: &'a DFSchema) -> Self {
        Rewriter { schema, enclosing_node: EnclosingNode::Projection }
    }

    /// Rewrites `x NOT IN (…)` in a filter to NOT EXISTS, if the subquery is correlated or `x` is a constant.
    ///
    /// DataFusion's join for NOT IN detects NULLs across all values, not separately for each outer row. The rewritten
    /// filter keeps a row if comparing `x` with each value yields neither true nor NULL.
    fn rewrite_not_in(&self, expr: Expr) -> Result<(Expr, bool)> {
        let (expr, changed) = match expr {
            Expr::Not(inner) => match *inner {
                Expr::InSubquery(in_subquery) => {
                    (Expr::InSubquery(InSubquery { negated: !in_subquery.negated, ..in_subquery }), true)
                }
                inner => (Expr::Not(Box::new(inner)), false),
            },
            expr => (expr, false),
        };
        let Expr::InSubquery(InSubquery { expr: left, subquery, negated: true }) = &expr else {
            return Ok((expr, changed));
        };
        let column = subquery.subquery.schema().columns().into_iter().next();
        let Some(value) = column.map(Expr::Column).filter(|_| {
            self.enclosing_node == EnclosingNode::Filter
                && (!subquery.outer_ref_columns.is_empty() || left.column_refs().is_empty())
                && !has_subquery(left)
                && !left.is_volatile()
        }) else {
            return Ok((expr, changed));
        };
        if left.column_refs().iter().any(|column| has_column(&subquery.subquery, column)) {
            // Use the apply function instead, because inside the subquery a column of the left operand would resolve to
            // a different column with the same name.
            return Ok((
                self.build_apply_call(ApplyKind::In { negated: true }, subquery, Some(left.as_ref().clone()))?,
                true,
            ));
        }
        let outer = left.as_ref().clone().transform(|e| {
            let Expr::Column(column) = &e else { return Ok(Transformed::no(e)) };
            let (_, field) = self.schema.qualified_field_from_column(column)?;
            Ok(Transformed::yes(Expr::OuterReferenceColumn(field.clone(), column.clone())))
        })?;
        let may_match = value.clone().is_null().or(outer.data.clone().is_null()).or(value.eq(outer.data));
        let plan = LogicalPlanBuilder::from(subquery.subquery.clone()).filter(may_match)?.build()?;
        let subquery = Subquery {
            outer_ref_columns: plan.all_out_ref_exprs(),
            subquery: Arc::new(plan),
            spans: subquery.spans.clone(),
        };
        Ok((Expr::Exists(Exists { subquery, negated: true }), true))
    }

    /// Returns true if an EXISTS or IN subquery needs the apply function. DataFusion converts such a subquery to a join
    /// only in a filter, and only if its correlated predicates can be pulled up.
    fn must_apply_predicate(&self, subquery: &Subquery) -> Result<bool> {
        if self.enclosing_node != EnclosingNode::Filter {
            return Ok(true);
        }
        if subquery.outer_ref_columns.is_empty() {
            return self.has_nested_outer_reference(subquery);
        }
        Ok(!self.is_directly_correlated(subquery)? || !pulls_up(subquery, true)?)
    }

    /// Returns true if a scalar subquery needs the apply function. An uncorrelated subquery runs once. DataFusion
    /// converts a correlated one to a join only if it has an aggregate.
    fn must_apply_scalar(&self, subquery: &Subquery) -> Result<bool> {
        if subquery.outer_ref_columns.is_empty() {
            return self.has_nested_outer_reference(subquery);
        }
        if self.enclosing_node == EnclosingNode::Aggregate
            || !aggregates(&subquery.subquery)
            || !self.is_directly_correlated(subquery)?
        {
            return Ok(true);
        }
        Ok(!pulls_up(subquery, false)?)
    }

    /// Returns true if a subquery nested in this one references this node's input. DataFusion does not report such
    /// references.
    fn has_nested_outer_reference(&self, subquery: &Subquery) -> Result<bool> {
        let plan = &subquery.subquery;
        Ok(outer_columns(plan)?.iter().any(|column| self.schema.has_column(column) && !inner_scope(plan, column)))
    }

    /// Returns true if all outer references of the subquery resolve to this node's input, and the subquery contains no
    /// apply function.
    pub(super) fn is_directly_correlated(&self, subquery: &Subquery) -> Result<bool> {
        Ok(!plan_contains_apply(&subquery.subquery)
            && outer_columns(&subquery.subquery)?.iter().all(|column| self.schema.has_column(column)))
    }

    pub(super) fn build_apply_call(&self, kind: ApplyKind, subquery: &Subquery, left: Option<Expr>) -> Result<Expr> {
        let mut names: Vec<String> = vec![];
        let mut args: Vec<Expr> = left.into_iter().collect();
        let mut outer: Vec<(Column, String)> = vec![];
        let plan = subquery.subquery.as_ref().clone().transform_up_with_subqueries(|node| {
            node.map_expressions(|expr| {
                expr.transform_up(|e| match e {
                    Expr::OuterReferenceColumn(field, column) => {
                        if inner_scope(&subquery.subquery, &column) {
                            return Ok(Transformed::no(Expr::OuterReferenceColumn(field, column)));
                        }
                        let name = match outer.iter().find(|(c, _)| *c == column) {
                            Some((_, name)) => name.clone(),
                            None => {
                                let name = format!("$outer{}", outer.len());
                                names.push(name.clone());
                                args.push(if self.schema.has_column(&column) {
                                    Expr::Column(column.clone())
                                } else {
                                    // The column belongs to a more distant enclosing query.
                                    Expr::OuterReferenceColumn(field.clone(), column.clone())
                                });
                                outer.push((column, name.clone()));
                                name
                            }
                        };
                        Ok(Transformed::yes(Expr::Placeholder(Placeholder::new_with_field(name, Some(field)))))
                    }
                    Expr::Placeholder(p) => {
                        if !p.id.starts_with("$outer") && !names.contains(&p.id) {
                            names.push(p.id.clone());
                            args.push(Expr::Placeholder(p.clone()));
                        }
                        Ok(Transformed::no(Expr::Placeholder(p)))
                    }
                    e => Ok(Transformed::no(e)),
                })
            })
        })?;
        let first = subquery.subquery.schema().fields().first().cloned();
        let result = match (kind, first) {
            (ApplyKind::Scalar, Some(field)) => Arc::new(field.as_ref().clone().with_nullable(true)),
            (ApplyKind::Array, Some(field)) => array_field(&field),
            (ApplyKind::Rows { .. }, _) => rows_field(subquery.subquery.schema()),
            _ => Arc::new(Field::new(NAME, DataType::Boolean, true)),
        };
        let apply = Apply {
            kind,
            plan: Arc::new(plan.data),
            names,
            result,
            signature: Signature::one_of(
                vec![TypeSignature::Nullary, TypeSignature::VariadicAny],
                Volatility::Volatile,
            ),
            optimized: OnceLock::new(),
        };
        let function: ScalarUDF = AsyncScalarUDF::new(Arc::new(apply)).into_scalar_udf();
        Ok(Expr::ScalarFunction(ScalarFunction::new_udf(Arc::new(function), args)))
    }
}

/// Returns the field of an array whose elements have the type of `item`.
fn array_field(item: &Field) -> FieldRef {
    match atoll_model::SqlType::of_field(item) {
        Some(ty) => Arc::new(atoll_model::SqlType::Array(Box::new(ty)).field("array", true)),
        None => Arc::new(Field::new_list("array", Field::new_list_field(item.data_type().clone(), true), true)),
    }
}

/// Returns the field of an array of a subquery's rows.
fn rows_field(schema: &DFSchema) -> FieldRef {
    let field =
        |(index, field): (usize, &FieldRef)| field.as_ref().clone().with_name(field_name(index)).with_nullable(true);
    let row = DataType::Struct(schema.fields().iter().enumerate().map(field).collect());
    Arc::new(Field::new_list("rows", Field::new_list_field(row, true), true))
}
