//! Tests that the encoding keeps the details of a plan, and rejects what it cannot keep.

use super::message::MAX_DEPTH;
use super::{can_encode, decode, encode};
use crate::interrupt::Interrupt;
use crate::read::transport::input::StageInput;
use crate::read::{FunctionCodec, MIN, SUM, checked_arithmetic, numeric};
use arrow::datatypes::{DataType, Schema};
use atoll_model::{Error, Result, SqlType};
use atoll_ports::exchange::{ReplicaView, ViewRegistry, ViewToken};
use datafusion_common::{DFSchema, ScalarValue};
use datafusion_expr::{Expr, LogicalPlan, LogicalPlanBuilder, Operator, ScalarUDF, Sort, cast, col, lit, when};
use datafusion_functions_aggregate::expr_fn::{count_distinct, first_value, min, sum};
use std::sync::Arc;

type TestResult<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A node without views or lowered functions.
struct EmptyNode;

impl ViewRegistry for EmptyNode {
    fn set_plan_format(&self, _: &str) {}

    fn resolve(&self, _: ViewToken) -> Result<Arc<dyn ReplicaView>> {
        Err(Error::internal("unknown view"))
    }
}

impl FunctionCodec for EmptyNode {
    fn encode(&self, _: &ScalarUDF) -> Option<Vec<u8>> {
        None
    }

    fn decode(&self, _: &[u8], _: &Interrupt) -> Result<ScalarUDF> {
        Err(Error::internal("unknown function"))
    }
}

fn input() -> TestResult<LogicalPlanBuilder> {
    let schema = Schema::new(vec![SqlType::Int4.field("a", false), numeric::TYPE.field("b", true)]);
    Ok(StageInput::plan(3, Arc::new(DFSchema::try_from_qualified_schema("t", &schema)?), 10)?.into())
}

fn named(exprs: Vec<Expr>) -> Vec<Expr> {
    exprs.into_iter().enumerate().map(|(index, expr)| expr.alias(format!("c{index}"))).collect()
}

fn assert_round_trip(plan: &LogicalPlan) -> TestResult {
    let bytes = encode(plan, &|_| None, &EmptyNode)?;
    let interrupt = Interrupt::new(Default::default());
    assert_eq!(decode(&bytes, &EmptyNode, &EmptyNode, &interrupt)?, *plan);
    assert!(decode(&bytes[..bytes.len() - 1], &EmptyNode, &EmptyNode, &interrupt).is_err());
    Ok(())
}

#[test]
fn expressions_keep_their_types_and_metadata() -> TestResult {
    let exprs = vec![
        col("b"),
        lit(-0.0_f64),
        lit(f64::NAN),
        lit(ScalarValue::Null),
        lit(ScalarValue::Decimal128(None, 9, 2)),
        lit(ScalarValue::TimestampMicrosecond(Some(1), Some("UTC".into()))),
        numeric::key(col("b")).lt(numeric::key(lit("1.50"))),
        checked_arithmetic(col("a"), Operator::Minus, lit(1)).in_list(vec![lit(2), lit(3)], true),
        when(col("b").not_like(lit("1%")), cast(col("a"), DataType::Int64)).otherwise(lit(4_i64))?,
    ];
    assert_round_trip(&input()?.project(named(exprs))?.limit(1, Some(2))?.build()?)
}

#[test]
fn aggregates_keep_their_implementation() -> TestResult {
    let aggregate = |calls| -> TestResult<LogicalPlan> { Ok(input()?.aggregate([col("b")], named(calls))?.build()?) };
    let value = || cast(col("a"), DataType::Int64);
    let order = vec![col("a").sort(false, true)];
    let own = vec![SUM.call(vec![col("a")]), MIN.call(vec![col("a")])];
    assert_round_trip(&aggregate(own)?)?;
    assert_round_trip(&aggregate(vec![sum(value()), count_distinct(value()), first_value(value(), order)])?)?;
    assert!(!can_encode(&aggregate(vec![min(value())])?, &EmptyNode));
    Ok(())
}

#[test]
fn deep_expressions_stay_in_the_session() -> TestResult {
    let expr = (0..MAX_DEPTH).fold(lit(true), |expr, _| expr.is_true());
    let sort = Sort { expr: vec![expr.sort(true, true)], fetch: None, input: input()?.build()?.into() };
    assert!(!can_encode(&LogicalPlan::Sort(sort), &EmptyNode));
    Ok(())
}
