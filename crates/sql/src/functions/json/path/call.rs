//! Converts the arguments and the results of the functions that evaluate a path.

use super::state::{Context, Item};
use crate::functions::Call;
use crate::types::{JsonPath, Jsonb};
use atoll_model::Result;

pub(super) fn prepare<'a>(call: &Call<'a>, use_zone: bool) -> Result<Context<'a>> {
    let path: &JsonPath = call.argument(1)?;
    let target: &Jsonb = call.argument(0)?;
    let variables: Option<&Jsonb> = call.argument(2)?;
    Context::new(path.tree(), target, variables, use_zone, call.environment)
}

pub(super) fn to_jsonb(call: &Call<'_>, item: Item) -> Jsonb {
    match item {
        Item::Json(value) => value,
        Item::Datetime(value) => Jsonb::String(value.to_text(call.settings()).into()),
    }
}
