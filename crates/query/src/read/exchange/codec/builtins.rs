//! The operators and functions that a plan refers to by their position in a list.
//!
//! Invariant: the lists are the same on all nodes with the same plan format. Functions are compared by their
//! implementation, because some of Atoll's have the same names as DataFusion's.

use crate::read::kernels::{MAX, MIN, SUM, arithmetic_functions, numeric};
use atoll_ports::query::Aggregate;
use datafusion_common::JoinType;
use datafusion_expr::{AggregateUDF, Operator, ScalarUDF, WindowFrameUnits, WindowFunctionDefinition};
use datafusion_functions_aggregate::{bool_and_or, count, first_last, sum};
use datafusion_functions_window::all_default_window_functions;
use std::sync::{Arc, LazyLock};

pub(super) const OPERATORS: &[Operator] = &[
    Operator::Eq,
    Operator::NotEq,
    Operator::Lt,
    Operator::LtEq,
    Operator::Gt,
    Operator::GtEq,
    Operator::IsDistinctFrom,
    Operator::IsNotDistinctFrom,
    Operator::And,
    Operator::Or,
    Operator::Plus,
    Operator::Minus,
    Operator::Multiply,
    Operator::Divide,
    Operator::Modulo,
];

pub(super) const JOIN_TYPES: &[JoinType] = &[
    JoinType::Inner,
    JoinType::Left,
    JoinType::Right,
    JoinType::Full,
    JoinType::LeftSemi,
    JoinType::RightSemi,
    JoinType::LeftAnti,
    JoinType::RightAnti,
    JoinType::LeftMark,
    JoinType::RightMark,
];

pub(super) const FRAME_UNITS: &[WindowFrameUnits] = &[WindowFrameUnits::Rows, WindowFrameUnits::Range];

pub(super) static KERNELS: LazyLock<Vec<Arc<ScalarUDF>>> =
    LazyLock::new(|| arithmetic_functions().into_iter().chain([Arc::new(ScalarUDF::clone(&numeric::KEY))]).collect());

pub(super) static AGGREGATES: LazyLock<Vec<Arc<AggregateUDF>>> = LazyLock::new(|| {
    let mut all = vec![count::count_udaf(), sum::sum_udaf(), first_last::first_value_udaf()];
    all.extend([bool_and_or::bool_and_udaf(), bool_and_or::bool_or_udaf(), SUM.clone(), MIN.clone(), MAX.clone()]);
    all.extend([Aggregate::Sum, Aggregate::Min, Aggregate::Max].into_iter().filter_map(numeric::aggregate).cloned());
    all
});

pub(super) static WINDOW_FUNCTIONS: LazyLock<Vec<WindowFunctionDefinition>> = LazyLock::new(|| {
    let aggregates = AGGREGATES.iter().cloned().map(WindowFunctionDefinition::AggregateUDF);
    aggregates.chain(all_default_window_functions().into_iter().map(WindowFunctionDefinition::WindowUDF)).collect()
});
