//! Encodes logical plans.
//!
//! Invariant: expressions are written in the order in which [`super::decoder`] reads them.

use super::builtins::{AGGREGATES, FRAME_UNITS, JOIN_TYPES, KERNELS, OPERATORS, WINDOW_FUNCTIONS};
use super::constants::ConstantWriter;
use super::message::{
    Bound, Builtin, Directions, FieldIndex, MAX_DEPTH, MAX_OPERATORS, Message, Metadata, Operator, Qualifier, Term,
};
use crate::read::table::table_of;
use crate::read::transport::input::StageInput;
use crate::read::{FunctionCodec, map_error};
use atoll_model::{Error, Result};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::exchange::ViewToken;
use datafusion_common::metadata::FieldMetadata;
use datafusion_common::{NullEquality, TableReference};
use datafusion_expr::expr::{AggregateFunction, AggregateFunctionParams, WindowFunction, WindowFunctionParams};
use datafusion_expr::{Expr, Like, LogicalPlan, SortExpr, TableScan, WindowFrameBound};
use std::iter::once;

/// Returns the token of a fragment's view.
type TokenFn<'a> = dyn Fn(&FragmentRef) -> Option<ViewToken> + 'a;

/// Returns true if an operator can be encoded, provided that its inputs can and that its fragments have views.
pub(in crate::read::exchange) fn can_encode(plan: &LogicalPlan, functions: &dyn FunctionCodec) -> bool {
    Encoder::new(&|_| Some(ViewToken { registry: 0, number: 0 }), functions).operator(plan).is_some()
}

/// Encodes a localized plan.
///
/// # Errors
/// `NotSupported` if the plan is too large, or has an operator that cannot be encoded.
pub(in crate::read::exchange) fn encode(
    plan: &LogicalPlan,
    token: &TokenFn<'_>,
    functions: &dyn FunctionCodec,
) -> Result<Vec<u8>> {
    let mut encoder = Encoder::new(token, functions);
    encoder.plan(plan).ok_or_else(|| Error::unsupported("cannot send this plan to another node"))?;
    let Encoder { operators, terms, constants, .. } = encoder;
    let message = Message { operators, terms, constants: constants.finish().map_err(map_error)? };
    postcard::to_vec(&message).map_err(|error| Error::internal(error.to_string()))
}

struct Encoder<'a> {
    token: &'a TokenFn<'a>,
    functions: &'a dyn FunctionCodec,
    operators: Vec<(Operator, Vec<(Qualifier, FieldIndex)>)>,
    terms: Vec<Term>,
    constants: ConstantWriter,
}

impl<'a> Encoder<'a> {
    fn new(token: &'a TokenFn<'a>, functions: &'a dyn FunctionCodec) -> Self {
        Encoder { token, functions, operators: Vec::new(), terms: Vec::new(), constants: ConstantWriter::default() }
    }

    fn plan(&mut self, plan: &LogicalPlan) -> Option<()> {
        plan.inputs().into_iter().try_for_each(|input| self.plan(input))?;
        let operator = self.operator(plan)?;
        let columns = plan.schema().iter().map(|(table, field)| (qualifier(table), self.constants.field(field)));
        self.operators.push((operator, columns.collect()));
        (self.operators.len() <= MAX_OPERATORS).then_some(())
    }

    fn operator(&mut self, plan: &LogicalPlan) -> Option<Operator> {
        let (operator, exprs): (Operator, Vec<&Expr>) = match plan {
            LogicalPlan::TableScan(scan) => (self.scan(scan)?, scan.filters.iter().collect()),
            LogicalPlan::EmptyRelation(own) => (Operator::Empty { has_row: own.produce_one_row }, vec![]),
            LogicalPlan::Filter(own) => (Operator::Filter, vec![&own.predicate]),
            LogicalPlan::Projection(own) => (Operator::Projection { exprs: own.expr.len() }, own.expr.iter().collect()),
            LogicalPlan::Join(own) => (
                Operator::Join {
                    kind: position(JOIN_TYPES, &own.join_type)?,
                    keys: own.on.len(),
                    filter: own.filter.is_some(),
                    nulls_are_equal: own.null_equality == NullEquality::NullEqualsNull,
                    null_aware: own.null_aware,
                },
                own.on.iter().flat_map(|(left, right)| [left, right]).chain(&own.filter).collect(),
            ),
            LogicalPlan::Aggregate(own) => (
                Operator::Aggregate { keys: own.group_expr.len(), calls: own.aggr_expr.len() },
                own.group_expr.iter().chain(&own.aggr_expr).collect(),
            ),
            LogicalPlan::Window(own) => {
                (Operator::Window { calls: own.window_expr.len() }, own.window_expr.iter().collect())
            }
            LogicalPlan::Sort(own) => {
                (Operator::Sort { order: directions(&own.expr), fetch: own.fetch }, sort_keys(&own.expr).collect())
            }
            LogicalPlan::Limit(own) => (
                Operator::Limit { skip: own.skip.is_some(), fetch: own.fetch.is_some() },
                own.skip.as_deref().into_iter().chain(own.fetch.as_deref()).collect(),
            ),
            LogicalPlan::Union(own) => (Operator::Union { inputs: own.inputs.len() }, vec![]),
            _ => return None,
        };
        self.exprs(exprs, 1).map(|()| operator)
    }

    fn scan(&self, scan: &TableScan) -> Option<Operator> {
        if let Some(input) = StageInput::of(scan) {
            return Some(Operator::Stage { stage: input.stage, rows: input.rows });
        }
        let stored = table_of(scan)?;
        let token = |position: &usize| (self.token)(&FragmentRef { table: stored.table.clone(), position: *position });
        Some(Operator::Scan {
            name: scan.table_name.to_vec(),
            views: stored.bound.as_ref()?.fragments.iter().map(token).collect::<Option<_>>()?,
            index: stored.index,
            columns: scan.projection.clone(),
            filters: scan.filters.len(),
            fetch: scan.fetch,
        })
    }

    fn exprs(&mut self, exprs: Vec<&Expr>, depth: usize) -> Option<()> {
        for expr in exprs {
            let (term, operands) = self.term(expr).filter(|_| depth <= MAX_DEPTH)?;
            self.terms.push(term);
            self.exprs(operands, depth + 1)?;
        }
        Some(())
    }

    fn term<'e>(&mut self, expr: &'e Expr) -> Option<(Term, Vec<&'e Expr>)> {
        Some(match expr {
            Expr::Column(own) => (Term::Column(qualifier(own.relation.as_ref()), own.name.clone()), vec![]),
            Expr::Literal(value, own) => (Term::Literal(self.constants.value(value), metadata(own.as_ref())), vec![]),
            Expr::Alias(own) => (
                Term::Alias(qualifier(own.relation.as_ref()), own.name.clone(), metadata(own.metadata.as_ref())),
                vec![&*own.expr],
            ),
            Expr::BinaryExpr(own) => (Term::Binary(position(OPERATORS, &own.op)?), vec![&*own.left, &*own.right]),
            Expr::Not(operand) => (Term::Not, vec![&**operand]),
            Expr::IsNull(operand) => (Term::IsNull, vec![&**operand]),
            Expr::IsNotNull(operand) => (Term::IsNotNull, vec![&**operand]),
            Expr::IsTrue(operand) => (Term::IsTrue, vec![&**operand]),
            Expr::IsFalse(operand) => (Term::IsFalse, vec![&**operand]),
            Expr::Negative(operand) => (Term::Negative, vec![&**operand]),
            Expr::Cast(own) => (Term::Cast(self.constants.field(&own.field)), vec![&*own.expr]),
            Expr::Like(own) => {
                let Like { negated, escape_char, case_insensitive, .. } = *own;
                (Term::Like { negated, escape_char, case_insensitive }, vec![&*own.expr, &*own.pattern])
            }
            Expr::InList(own) => (
                Term::InList { values: own.list.len(), negated: own.negated },
                once(&*own.expr).chain(&own.list).collect(),
            ),
            Expr::Case(own) if own.expr.is_none() => {
                let branches = own.when_then_expr.iter().flat_map(|(when, then)| [&**when, &**then]);
                let term = Term::Case { branches: own.when_then_expr.len(), otherwise: own.else_expr.is_some() };
                (term, branches.chain(own.else_expr.as_deref()).collect())
            }
            Expr::ScalarFunction(call) => {
                let arguments = call.args.len();
                let term = match position(KERNELS.as_slice(), &call.func) {
                    Some(function) => Term::Kernel { function, arguments },
                    None => Term::Function { encoded: self.functions.encode(&call.func)?, arguments },
                };
                (term, call.args.iter().collect())
            }
            Expr::AggregateFunction(AggregateFunction {
                func,
                params: AggregateFunctionParams { args, distinct, filter: None, order_by, null_treatment: None },
            }) => {
                let function = position(AGGREGATES.as_slice(), func)?;
                let order = directions(order_by);
                let term = Term::Aggregate { function, arguments: args.len(), distinct: *distinct, order };
                (term, args.iter().chain(sort_keys(order_by)).collect())
            }
            Expr::WindowFunction(call) => self.window_call(call)?,
            _ => return None,
        })
    }

    fn window_call<'e>(&mut self, call: &'e WindowFunction) -> Option<(Term, Vec<&'e Expr>)> {
        let WindowFunctionParams { args, partition_by, order_by, window_frame, filter, null_treatment, distinct } =
            &call.params;
        (filter.is_none() && null_treatment.is_none() && !*distinct).then_some(())?;
        let term = Term::Window {
            function: position(WINDOW_FUNCTIONS.as_slice(), &call.fun)?,
            arguments: args.len(),
            keys: partition_by.len(),
            order: directions(order_by),
            units: position(FRAME_UNITS, &window_frame.units)?,
            bounds: [&window_frame.start_bound, &window_frame.end_bound].map(|bound| match bound {
                WindowFrameBound::Preceding(offset) => Bound::Preceding(self.constants.value(offset)),
                WindowFrameBound::CurrentRow => Bound::CurrentRow,
                WindowFrameBound::Following(offset) => Bound::Following(self.constants.value(offset)),
            }),
        };
        Some((term, args.iter().chain(partition_by).chain(sort_keys(order_by)).collect()))
    }
}

fn position<T: PartialEq>(list: &[T], item: &T) -> Option<Builtin> {
    list.iter().position(|own| own == item)
}

fn qualifier(table: Option<&TableReference>) -> Qualifier {
    table.map(TableReference::to_vec).unwrap_or_default()
}

fn metadata(metadata: Option<&FieldMetadata>) -> Metadata {
    metadata.map(|metadata| metadata.inner().clone().into())
}

fn directions(order: &[SortExpr]) -> Directions {
    order.iter().map(|key| (key.asc, key.nulls_first)).collect()
}

fn sort_keys(order: &[SortExpr]) -> impl Iterator<Item = &Expr> {
    order.iter().map(|key| &key.expr)
}
