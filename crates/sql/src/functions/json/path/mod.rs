//! The functions and operators that evaluate a JSON path.
//!
//! Invariant: `silent` suppresses only the errors that depend on the data. The items found before such an error remain
//! in the result.

mod call;
mod datetime;
mod evaluate;
mod method;
mod object_ids;
mod predicate;
mod sql_json;
mod state;

use crate::functions::Call;
use crate::functions::registry::{Registry, scalar_functions, set_functions, single_column};
use crate::types::Jsonb;
use atoll_model::{Error, ErrorKind, Result};
use call::{prepare, to_jsonb};
use state::{Scope, Sink, suppress};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "jsonb_path_exists" | "jsonb_path_exists_opr" () => exists(call, false)?;
        "sql_json_find" () => sql_json::find(call)?;
        "jsonb_path_exists_tz" () => exists(call, true)?;
        "jsonb_path_match" | "jsonb_path_match_opr" () => matches(call, false)?;
        "jsonb_path_match_tz" () => matches(call, true)?;
        "jsonb_path_query_array" () => Jsonb::array(query(call, false)?)?;
        "jsonb_path_query_array_tz" () => Jsonb::array(query(call, true)?)?;
        "jsonb_path_query_first" () => query(call, false)?.into_iter().next();
        "jsonb_path_query_first_tz" () => query(call, true)?.into_iter().next();
    }
    set_functions! { registry, call;
        "jsonb_path_query" () => single_column(query(call, false)?.into_iter());
        "sql_json_rows" () => single_column(sql_json::rows(call)?.into_iter());
        "jsonb_path_query_tz" () => single_column(query(call, true)?.into_iter());
    }
}

/// The operators `@?` and `@@` have only two arguments. They are silent and have no variables.
fn is_silent(call: &Call<'_>) -> Result<bool> {
    Ok(call.argument::<Option<bool>>(3)?.unwrap_or(true))
}

fn exists(call: &Call<'_>, use_zone: bool) -> Result<Option<bool>> {
    let context = prepare(call, use_zone)?;
    let scope = Scope::new(&context, is_silent(call)?);
    suppress(evaluate::exists(scope, &context.tree.expr), scope.silent)
}

fn query(call: &Call<'_>, use_zone: bool) -> Result<Vec<Jsonb>> {
    let context = prepare(call, use_zone)?;
    let scope = Scope::new(&context, is_silent(call)?);
    let mut sink = Sink::new(false);
    suppress(evaluate::evaluate(scope, &context.tree.expr, &[], &mut sink), scope.silent)?;
    Ok(sink.items.into_iter().map(|item| to_jsonb(call, item)).collect())
}

fn matches(call: &Call<'_>, use_zone: bool) -> Result<Option<bool>> {
    match query(call, use_zone)?.as_slice() {
        [Jsonb::Bool(value)] => Ok(Some(*value)),
        [Jsonb::Null] => Ok(None),
        _ if is_silent(call)? => Ok(None),
        _ => Err(Error::new(ErrorKind::SingletonJsonItemRequired, "single boolean result is expected")),
    }
}
