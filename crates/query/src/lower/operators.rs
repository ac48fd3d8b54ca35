//! Recognizes the calls that have a native counterpart.

use atoll_sql::algebra::FunctionCall;
use datafusion_expr::Operator;

pub(super) const INTEGER_CASTS: [&str; 3] = ["int2_numeric", "int4_numeric", "int8_numeric"];

/// Returns the operator of a call that compares its two arguments.
pub(super) fn operator(call: &FunctionCall) -> Option<Operator> {
    let name = match call.function.implementation.split('_').collect::<Vec<_>>()[..] {
        ["date" | "timestamp", name, "timestamptz"] | ["timestamptz", name, "date" | "timestamp"] | [name] => name,
        _ => return None,
    };
    Some(match name {
        "=" | "eq" => Operator::Eq,
        "<>" | "ne" => Operator::NotEq,
        "<" | "lt" => Operator::Lt,
        "<=" | "le" => Operator::LtEq,
        ">" | "gt" => Operator::Gt,
        ">=" | "ge" => Operator::GtEq,
        _ => return None,
    })
}
