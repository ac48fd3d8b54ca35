//! Evaluates the paths of `JSON_EXISTS`, `JSON_VALUE`, `JSON_QUERY` and `JSON_TABLE`.
//!
//! Invariant: ON ERROR applies only to errors that depend on the data, and not to that of ERROR ON EMPTY.

use super::call::{prepare, to_jsonb};
use super::evaluate;
use super::state::{Flow, Item, Scope, Sink, Stop, failure, suppress};
use crate::catalog::TypeId;
use crate::functions::Call;
use crate::functions::json::populate;
use crate::functions::json::value::Value;
use crate::types::{Datum, Jsonb};
use atoll_model::{Error, ErrorKind, Result};

// The arguments of `find` after the document, the path and the variables.
const MODE: usize = 3;
const RAISES_ON_EMPTY: usize = 4;
const ON_EMPTY: usize = 5;
const RAISES_ON_ERROR: usize = 6;
const ON_ERROR: usize = 7;

/// Returns the items for the rows of `JSON_TABLE`. The fourth argument is true for ERROR ON ERROR.
pub(super) fn rows(call: &Call<'_>) -> Result<Vec<Jsonb>> {
    let silent = !call.argument::<bool>(3)?;
    Ok(suppress(items(call, silent), silent)?.into_iter().flatten().map(|item| to_jsonb(call, item)).collect())
}

pub(super) fn find(call: &Call<'_>) -> Result<Datum> {
    if call.arguments.iter().take(2).any(Datum::is_null) {
        return Ok(Datum::Null);
    }
    let silent = !call.argument::<bool>(RAISES_ON_ERROR)?;
    match suppress(result(call, silent), silent)? {
        Some(value) => Ok(value),
        None => call.argument::<&Datum>(ON_ERROR).cloned(),
    }
}

fn items(call: &Call<'_>, silent: bool) -> Flow<Vec<Item>> {
    let context = prepare(call, true)?;
    let mut sink = Sink::new(false);
    evaluate::evaluate(Scope::new(&context, silent), &context.tree.expr, &[], &mut sink)?;
    Ok(sink.items)
}

fn result(call: &Call<'_>, silent: bool) -> Flow<Datum> {
    let mode: &str = call.argument(MODE)?;
    if mode == "exists" && call.result_type.id == TypeId::BOOL {
        let context = prepare(call, true)?;
        return evaluate::exists(Scope::new(&context, silent), &context.tree.expr).map(Datum::Bool);
    }
    let mut items = items(call, silent)?;
    let converted = match (mode, items.len()) {
        (_, 0) if call.argument::<bool>(RAISES_ON_EMPTY)? => {
            return Err(Error::new(ErrorKind::NoJsonItem, "no SQL/JSON item found for specified path").into());
        }
        (_, 0) => call.argument::<&Datum>(ON_EMPTY).cloned(),
        ("value", 1) => scalar(call, items.remove(0)),
        ("value", _) => Err(not_scalar(ErrorKind::MultipleJsonItems)),
        ("wrapped", _) | ("conditional", 2..) => {
            document(call, &Jsonb::array(items.into_iter().map(|item| to_jsonb(call, item)))?, false)
        }
        (_, 1) => document(call, &to_jsonb(call, items.remove(0)), mode == "unquoted"),
        _ => {
            let message = "JSON path expression in JSON_QUERY must return single item when no wrapper is requested";
            return Err(failure(ErrorKind::MultipleJsonItems, message));
        }
    };
    converted.map_err(|error| {
        if error.kind().sqlstate().starts_with("22") { Stop::Failed(error) } else { Stop::Aborted(error) }
    })
}

fn not_scalar(kind: ErrorKind) -> Error {
    Error::new(kind, "JSON path expression in JSON_VALUE must return single scalar item")
}

/// Converts the result of `JSON_VALUE`.
fn scalar(call: &Call<'_>, item: Item) -> Result<Datum> {
    let ty = call.result_type.base();
    let settings = call.settings();
    match item {
        Item::Json(Jsonb::Null) => Ok(Datum::Null),
        Item::Json(Jsonb::Array(_) | Jsonb::Object(_)) => Err(not_scalar(ErrorKind::JsonScalarRequired)),
        item if matches!(ty.id, TypeId::JSON | TypeId::JSONB) => document(call, &to_jsonb(call, item), false),
        Item::Json(Jsonb::Bool(value)) => Datum::parse(if value { "t" } else { "f" }, ty, settings),
        Item::Json(value) => Datum::parse(&value.unquoted(), ty, settings),
        Item::Datetime(datetime) => Datum::parse(&datetime.value.to_text(settings), ty, settings),
    }
}

/// Converts the result of `JSON_QUERY`.
fn document(call: &Call<'_>, value: &Jsonb, omits_quotes: bool) -> Result<Datum> {
    let ty = call.result_type.base();
    let settings = call.settings();
    match value {
        Jsonb::String(text) if omits_quotes => Datum::parse(text, ty, settings),
        Jsonb::Array(_) | Jsonb::Object(_) => populate::convert(Value::Jsonb(value), ty, "$", None, settings),
        _ => {
            let mut text = String::new();
            value.write(&mut text);
            Datum::parse(&text, ty, settings)
        }
    }
}
