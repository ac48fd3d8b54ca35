//! PostgreSQL functions that DataFusion lacks or defines differently.
//!
//! Invariant: these functions operate row by row on [`Value`]s, with SQL types taken from the argument fields, so that
//! their results and errors match PostgreSQL's. A NULL argument yields NULL unless a function documents otherwise.

mod advisory;
mod aggregates;
mod bytes;
mod choices;
mod constructors;
mod datetime;
pub mod definitions;
mod format;
mod hash;
mod inet;
mod intervals;
mod json;
mod matches;
mod min_max;
mod numeric;
mod operators;
mod powers;
mod privileges;
mod regexp;
mod scalar;
mod session;
mod sizes;
mod sleep;
mod system;
mod text;
mod to_number;
mod vectors;

pub(crate) use vectors::{OID, VECTOR, VectorArrays, is_vector, vectors_as_text};

pub(crate) use json::{element_to_text as json_element_to_text, json_text};
pub use session::{SessionAccess, SessionHooks, expression_depends_on_session, plan_depends_on_session};

pub(crate) use advisory::{AdvisoryCall, AdvisoryScope, NAMES as ADVISORY_FUNCTIONS};
pub(crate) use aggregates::SUM_FUNCTION;
pub(crate) use choices::{keyed_nullif, plain};
pub(crate) use min_max::{MAX, MIN};
pub(crate) use numeric::from_float;
pub(crate) use operators::{alike, call, order_key};
pub(crate) use scalar::{array_of, to_arrow, values};
pub(crate) use session::VERSION;

use crate::privileges::Identity;
use atoll_model::{Catalog, Result, SqlType, Value};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::SessionState;
use datafusion::logical_expr::planner::ExprPlanner;
use std::sync::Arc;

/// Registers the functions in a planner state that uses `catalog`.
///
/// # Errors
/// Fails if DataFusion rejects a function.
pub fn register(
    state: &mut SessionState,
    catalog: &Arc<Catalog>,
    identity: &Identity,
) -> datafusion::common::Result<()> {
    let mut functions = session::functions(catalog, identity);
    functions.extend(system::functions(catalog));
    functions.extend(privileges::functions(catalog, identity));
    functions.extend(json::functions());
    functions.extend(text::functions());
    functions.extend(regexp::functions());
    functions.extend(numeric::functions());
    functions.extend(datetime::functions());
    functions.extend(inet::functions());
    functions.extend(hash::functions());
    functions.extend(bytes::functions());
    for function in functions {
        state.register_udf(Arc::new(function.into()))?;
    }
    for function in choices::functions() {
        state.register_udf(Arc::new(function))?;
    }
    for function in vectors::functions() {
        state.register_udf(function)?;
    }
    state.register_udf(Arc::new(sleep::function()))?;
    for function in advisory::functions() {
        state.register_udf(Arc::new(function))?;
    }
    sizes::register(state)?;
    state.register_udaf(MIN.clone())?;
    state.register_udaf(MAX.clone())?;
    for function in aggregates::functions() {
        state.register_udaf(Arc::new(function))?;
    }
    Ok(())
}

/// Returns the operator planner. It must run before DataFusion's own planners.
pub fn operators() -> Arc<dyn ExprPlanner> {
    Arc::new(operators::Operators)
}

/// Parses interval text into the [`Value`] representation that functions use.
///
/// # Errors
/// 22007.
pub(crate) fn interval_from_text(text: &str) -> Result<Value> {
    atoll_model::text::parse_interval(text).map(scalar::interval_value)
}

/// Formats an interval [`Value`] as text.
pub(crate) fn interval_to_text(value: &Value) -> String {
    scalar::format_value(&SqlType::Interval, value, &atoll_model::Zone::UTC)
}

#[cfg(test)]
mod tests;
