//! The DataFusion functions that statements can call, by name.
//!
//! Invariant: each name has an object ID of its own, because the binder compares functions by their IDs.

use atoll_sql::catalog::{self, Function, FunctionKind, TypeId, Volatility};
use datafusion_expr::{AggregateUDF, ScalarUDF};
use datafusion_functions::all_default_functions;
use datafusion_functions_aggregate::all_default_aggregate_functions;
use datafusion_functions_nested::all_default_nested_functions;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

pub(super) const RANGE_OID: u32 = 15_000;
const FIRST_AGGREGATE_OID: u32 = 15_001;
const FIRST_SCALAR_OID: u32 = 15_100;

/// PostgreSQL's functions for which DataFusion has further overloads, such as `sha256(text)`.
const OVERLOADED: [&str; 13] = [
    "array_cat",
    "array_sort",
    "date_bin",
    "encode",
    "log",
    "make_date",
    "max",
    "min",
    "sha224",
    "sha256",
    "sha384",
    "sha512",
    "to_hex",
];

/// Functions that only DataFusion's planner can evaluate.
#[rustfmt::skip]
const PLANNER_ONLY: [&str; 15] = [
    "arrow_cast", "arrow_try_cast", "cast_to_type", "coalesce", "current_date", "current_time", "file_row_index",
    "get_field", "grouping", "input_file_name", "now", "nvl", "nvl2", "try_cast_to_type", "with_metadata",
];

type ByName<T> = HashMap<&'static str, (Function, &'static Arc<T>)>;

pub(super) static SCALARS: LazyLock<ByName<ScalarUDF>> = LazyLock::new(|| {
    static ALL: LazyLock<Vec<Arc<ScalarUDF>>> =
        LazyLock::new(|| [all_default_functions(), all_default_nested_functions()].concat());
    let named = ALL.iter().flat_map(|udf| names(udf.name(), udf.aliases()).map(move |name| (name, udf)));
    let entries = named.zip(FIRST_SCALAR_OID..).map(|((name, udf), oid)| {
        let volatility = match udf.signature().volatility {
            datafusion_expr::Volatility::Immutable => Volatility::Immutable,
            datafusion_expr::Volatility::Stable => Volatility::Stable,
            datafusion_expr::Volatility::Volatile => Volatility::Volatile,
        };
        (name, (Function { volatility, ..declare(oid, name) }, udf))
    });
    entries.collect()
});

pub(super) static AGGREGATES: LazyLock<ByName<AggregateUDF>> = LazyLock::new(|| {
    static ALL: LazyLock<Vec<Arc<AggregateUDF>>> = LazyLock::new(all_default_aggregate_functions);
    let named = ALL.iter().flat_map(|udf| names(udf.name(), &[]).map(move |name| (name, udf)));
    let aggregate = |oid, name| Function { kind: FunctionKind::Aggregate, ..declare(oid, name) };
    named.zip(FIRST_AGGREGATE_OID..).map(|((name, udf), oid)| (name, (aggregate(oid, name), udf))).collect()
});

/// Returns the names under which a function is offered.
fn names(name: &'static str, aliases: &'static [String]) -> impl Iterator<Item = &'static str> {
    aliases.iter().map(String::as_str).chain([name]).filter(move |alias| {
        !PLANNER_ONLY.contains(&name) && (catalog::functions_named(alias).is_empty() || OVERLOADED.contains(alias))
    })
}

/// Declares an immutable scalar function that accepts any arguments.
pub(super) fn declare(oid: u32, name: &'static str) -> Function {
    Function {
        oid,
        schema: "pg_catalog",
        name,
        arguments: vec![TypeId::ANY],
        result: TypeId::ANY,
        implementation: "extension",
        kind: FunctionKind::Plain,
        strict: false,
        volatility: Volatility::Immutable,
        returns_set: false,
        variadic: Some(TypeId::ANY),
        argument_names: Vec::new(),
        outputs: Vec::new(),
        defaults: Vec::new(),
    }
}
