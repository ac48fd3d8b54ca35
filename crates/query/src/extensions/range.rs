//! `range([start,] stop [, step])` in FROM: the values of `generate_series` without `stop` itself.
//!
//! Invariant: rows are produced on demand.

use super::registry::{RANGE_OID, declare};
use atoll_model::{Error, Result};
use atoll_sql::algebra::Expr;
use atoll_sql::bind::ExtensionCall;
use atoll_sql::catalog::{self, Function, TypeId, Volatility};
use atoll_sql::functions::{self, Call, Implementation, Rows};
use atoll_sql::types::Datum;
use std::sync::LazyLock;

static RANGE: LazyLock<Function> = LazyLock::new(|| Function {
    strict: true,
    volatility: Volatility::Stable,
    returns_set: true,
    outputs: vec![("value", TypeId::ANY)],
    ..declare(RANGE_OID, "range")
});

pub(super) fn resolve(arguments: &[Expr]) -> Option<ExtensionCall> {
    let is_integer = |ty: &TypeId| matches!(*ty, TypeId::INT2 | TypeId::INT4 | TypeId::INT8 | TypeId::UNKNOWN);
    let types: Vec<TypeId> = arguments.iter().map(|argument| argument.ty.id).collect();
    let parameters = match types[..] {
        [TypeId::DATE | TypeId::TIMESTAMP, _, _] => vec![TypeId::TIMESTAMP, TypeId::TIMESTAMP, TypeId::INTERVAL],
        [TypeId::TIMESTAMPTZ, _, _] => vec![TypeId::TIMESTAMPTZ, TypeId::TIMESTAMPTZ, TypeId::INTERVAL],
        [_] | [_, _] | [_, _, _] if types.iter().all(is_integer) => vec![TypeId::INT8; types.len()],
        _ => return None,
    };
    Some(ExtensionCall { function: &RANGE, code: Implementation::Set(rows), result: parameters[0], parameters })
}

fn rows(call: &Call<'_>) -> Result<Rows> {
    let (arguments, argument_types) = match call.arguments {
        [stop] => (vec![Datum::Int8(0), stop.clone()], [TypeId::INT8; 2].as_slice()),
        all => (all.to_vec(), call.argument_types),
    };
    let series = catalog::functions_named("generate_series").iter().find(|series| series.arguments == argument_types);
    let Some(Implementation::Set(series)) = series.copied().and_then(functions::lookup) else {
        return Err(Error::internal("generate_series does not accept the arguments of range"));
    };
    let rows = series(&Call { arguments: &arguments, argument_types, ..*call })?;
    Ok(Box::new(rows.filter(move |row| !row.as_ref().is_ok_and(|row| row[0] == arguments[1]))))
}
