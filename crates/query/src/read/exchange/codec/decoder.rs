//! Decodes logical plans, and binds their scans to this node's views.
//!
//! Invariant: a malformed message is an error, and so is a view that lacks a column of its scan.

use super::builtins::{AGGREGATES, FRAME_UNITS, JOIN_TYPES, KERNELS, OPERATORS, WINDOW_FUNCTIONS};
use super::constants::Constants;
use super::message::{Bound, Directions, FieldIndex, MAX_DEPTH, MAX_OPERATORS, Message, Operator, Qualifier, Term};
use crate::interrupt::Interrupt;
use crate::read::FunctionCodec;
use crate::read::sites::ReplicaTable;
use crate::read::transport::input::StageInput;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::exchange::{ReplicaView, ViewRegistry};
use datafusion_common::metadata::FieldMetadata;
use datafusion_common::{Column, DFSchema, DFSchemaRef, JoinConstraint, NullEquality, TableReference};
use datafusion_expr::expr::{AggregateFunction, Alias, WindowFunction};
use datafusion_expr::{
    Aggregate, Case, Cast, EmptyRelation, Expr, Filter, Join, Like, Limit, LogicalPlan, Projection, Sort, SortExpr,
    TableScan, Union, Window, WindowFrame, WindowFrameBound, binary_expr,
};
use std::collections::HashMap;
use std::sync::Arc;

/// Decodes a task's plan.
///
/// # Errors
/// `SiteUnavailable` if a view has ended, or `ProtocolViolation`.
pub(in crate::read::exchange) fn decode(
    bytes: &[u8],
    registry: &dyn ViewRegistry,
    functions: &dyn FunctionCodec,
    interrupt: &Interrupt,
) -> Result<LogicalPlan> {
    let invalid = |part: &str| Error::new(ErrorKind::ProtocolViolation, format!("invalid {part} in a task's plan"));
    let message = postcard::from_bytes::<Message>(bytes).ok().filter(|own| own.operators.len() <= MAX_OPERATORS);
    let Message { operators, terms, constants } = message.ok_or_else(|| invalid("message"))?;
    let constants = Constants::read(&constants).ok_or_else(|| invalid("constant"))?;
    let mut decoder =
        Decoder { functions, interrupt, constants, terms: terms.into_iter(), depth: 0, plans: Vec::new() };
    for (operator, columns) in operators {
        let views = match &operator {
            Operator::Scan { views, .. } => {
                views.iter().map(|own| registry.resolve(*own)).collect::<Result<Vec<_>>>()?
            }
            _ => Vec::new(),
        };
        let schema = decoder.schema(&columns).ok_or_else(|| invalid("schema"))?;
        let plan = decoder.operator(operator, schema, views).ok_or_else(|| invalid("operator"))?;
        decoder.plans.push(Arc::new(plan));
    }
    let root = decoder.plans.pop().filter(|_| decoder.plans.is_empty() && decoder.terms.as_slice().is_empty());
    root.map(Arc::unwrap_or_clone).ok_or_else(|| invalid("root"))
}

struct Decoder<'a> {
    functions: &'a dyn FunctionCodec,
    interrupt: &'a Interrupt,
    constants: Constants,
    terms: std::vec::IntoIter<Term>,
    /// The number of expressions that are being decoded.
    depth: usize,
    /// The operators whose parent has not been decoded yet.
    plans: Vec<Arc<LogicalPlan>>,
}

impl Decoder<'_> {
    fn schema(&self, columns: &[(Qualifier, FieldIndex)]) -> Option<DFSchemaRef> {
        let fields = columns.iter().map(|(name, field)| Some((table(name), self.constants.field(*field)?)));
        DFSchema::new_with_metadata(fields.collect::<Option<_>>()?, HashMap::new()).ok().map(Arc::new)
    }

    fn operator(
        &mut self,
        operator: Operator,
        schema: DFSchemaRef,
        views: Vec<Arc<dyn ReplicaView>>,
    ) -> Option<LogicalPlan> {
        Some(match operator {
            Operator::Scan { name, index, columns, filters, fetch, .. } => {
                let scan = TableScan {
                    table_name: table(&name)?,
                    source: Arc::new(ReplicaTable::of_views(views, index)?),
                    projection: columns,
                    projected_schema: schema,
                    filters: self.list(filters)?,
                    fetch,
                    skip: None,
                    statistics_requests: Box::default(),
                };
                LogicalPlan::TableScan(has_its_columns(&scan).then_some(scan)?)
            }
            Operator::Stage { stage, rows } => StageInput::plan(stage, schema, rows).ok()?,
            Operator::Empty { has_row } => {
                LogicalPlan::EmptyRelation(EmptyRelation { produce_one_row: has_row, schema })
            }
            Operator::Filter => LogicalPlan::Filter(Filter::try_new(self.expr()?, self.plans.pop()?).ok()?),
            Operator::Projection { exprs } => {
                let projection = Projection::try_new_with_schema(self.list(exprs)?, self.plans.pop()?, schema);
                LogicalPlan::Projection(projection.ok()?)
            }
            Operator::Join { kind, keys, filter, nulls_are_equal, null_aware } => LogicalPlan::Join(Join {
                right: self.plans.pop()?,
                left: self.plans.pop()?,
                on: (0..keys).map(|_| self.expr().zip(self.expr())).collect::<Option<_>>()?,
                filter: self.list(filter.into())?.pop(),
                join_type: *JOIN_TYPES.get(kind)?,
                join_constraint: JoinConstraint::On,
                schema,
                null_equality: if nulls_are_equal {
                    NullEquality::NullEqualsNull
                } else {
                    NullEquality::NullEqualsNothing
                },
                null_aware,
                // Lowering makes such a join only for NOT IN with a single column.
                null_aware_value_keys: null_aware.into(),
            }),
            Operator::Aggregate { keys, calls } => {
                let keys = self.list(keys)?;
                let calls = self.list(calls)?;
                LogicalPlan::Aggregate(Aggregate::try_new_with_schema(self.plans.pop()?, keys, calls, schema).ok()?)
            }
            Operator::Window { calls } => {
                LogicalPlan::Window(Window::try_new_with_schema(self.list(calls)?, self.plans.pop()?, schema).ok()?)
            }
            Operator::Sort { order, fetch } => {
                LogicalPlan::Sort(Sort { expr: self.order(order)?, input: self.plans.pop()?, fetch })
            }
            Operator::Limit { skip, fetch } => LogicalPlan::Limit(Limit {
                skip: self.list(skip.into())?.pop().map(Box::new),
                fetch: self.list(fetch.into())?.pop().map(Box::new),
                input: self.plans.pop()?,
            }),
            Operator::Union { inputs } => {
                let first = self.plans.len().checked_sub(inputs)?;
                LogicalPlan::Union(Union { inputs: self.plans.split_off(first), schema })
            }
        })
    }

    fn list(&mut self, length: usize) -> Option<Vec<Expr>> {
        (0..length).map(|_| self.expr()).collect()
    }

    fn order(&mut self, directions: Directions) -> Option<Vec<SortExpr>> {
        directions.into_iter().map(|(ascends, nulls_first)| Some(self.expr()?.sort(ascends, nulls_first))).collect()
    }

    fn operand(&mut self) -> Option<Box<Expr>> {
        self.expr().map(Box::new)
    }

    fn expr(&mut self) -> Option<Expr> {
        let term = self.terms.next().filter(|_| self.depth < MAX_DEPTH)?;
        self.depth += 1;
        let expr = self.term(term);
        self.depth -= 1;
        expr
    }

    fn term(&mut self, term: Term) -> Option<Expr> {
        Some(match term {
            Term::Column(qualifier, name) => Expr::Column(Column::new(table(&qualifier), name)),
            Term::Literal(value, own) => Expr::Literal(self.constants.value(value)?, own.map(FieldMetadata::new)),
            Term::Alias(qualifier, name, metadata) => {
                let relation = table(&qualifier);
                let metadata = metadata.map(FieldMetadata::new);
                Expr::Alias(Alias { expr: self.operand()?, relation, name, metadata })
            }
            Term::Binary(operator) => binary_expr(self.expr()?, *OPERATORS.get(operator)?, self.expr()?),
            Term::Not => Expr::Not(self.operand()?),
            Term::IsNull => Expr::IsNull(self.operand()?),
            Term::IsNotNull => Expr::IsNotNull(self.operand()?),
            Term::IsTrue => Expr::IsTrue(self.operand()?),
            Term::IsFalse => Expr::IsFalse(self.operand()?),
            Term::Negative => Expr::Negative(self.operand()?),
            Term::Cast(field) => Expr::Cast(Cast { expr: self.operand()?, field: self.constants.field(field)? }),
            Term::Like { negated, escape_char, case_insensitive } => {
                Expr::Like(Like::new(negated, self.operand()?, self.operand()?, escape_char, case_insensitive))
            }
            Term::InList { values, negated } => self.expr()?.in_list(self.list(values)?, negated),
            Term::Case { branches, otherwise } => {
                let branches = (0..branches).map(|_| self.operand().zip(self.operand())).collect::<Option<_>>()?;
                Expr::Case(Case::new(None, branches, self.list(otherwise.into())?.pop().map(Box::new)))
            }
            Term::Kernel { function, arguments } => KERNELS.get(function)?.call(self.list(arguments)?),
            Term::Function { encoded, arguments } => {
                self.functions.decode(&encoded, self.interrupt).ok()?.call(self.list(arguments)?)
            }
            Term::Aggregate { function, arguments, distinct, order } => {
                let function = AGGREGATES.get(function)?.clone();
                let arguments = self.list(arguments)?;
                let order = self.order(order)?;
                Expr::AggregateFunction(AggregateFunction::new_udf(function, arguments, distinct, None, order, None))
            }
            Term::Window { function, arguments, keys, order, units, bounds } => {
                let mut call = WindowFunction::new(WINDOW_FUNCTIONS.get(function)?.clone(), self.list(arguments)?);
                (call.params.partition_by, call.params.order_by) = (self.list(keys)?, self.order(order)?);
                let [start, end] = bounds.map(|bound| match bound {
                    Bound::Preceding(offset) => self.constants.value(offset).map(WindowFrameBound::Preceding),
                    Bound::CurrentRow => Some(WindowFrameBound::CurrentRow),
                    Bound::Following(offset) => self.constants.value(offset).map(WindowFrameBound::Following),
                });
                call.params.window_frame = WindowFrame::new_bounds(*FRAME_UNITS.get(units)?, start?, end?);
                call.into()
            }
        })
    }
}

/// Returns true if the source of a scan has the columns that the session's node expects.
fn has_its_columns(scan: &TableScan) -> bool {
    let stored = scan.source.schema();
    scan.projected_schema.fields().iter().enumerate().all(|(index, field)| {
        let position = scan.projection.as_ref().map_or(Some(index), |columns| columns.get(index).copied());
        let own = position.and_then(|position| stored.fields().get(position));
        own.is_some_and(|own| own.name() == field.name() && own.data_type() == field.data_type())
    })
}

fn table(parts: &[String]) -> Option<TableReference> {
    match parts {
        [table] => Some(TableReference::bare(table.as_str())),
        [schema, table] => Some(TableReference::partial(schema.as_str(), table.as_str())),
        [catalog, schema, table] => Some(TableReference::full(catalog.as_str(), schema.as_str(), table.as_str())),
        _ => None,
    }
}
