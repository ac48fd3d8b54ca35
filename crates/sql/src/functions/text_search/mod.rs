//! Full-text search.
//!
//! Invariant: a function whose first argument is not a `regconfig` uses `default_text_search_config`.

mod document;
mod headline;
mod matching;
mod query;
mod rank;
mod recognize;
mod rewrite;
mod tokens;
mod vector;

use super::Call;
use super::registry::Registry;
use crate::catalog::TypeId;
use crate::types::Language;
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    document::register(registry);
    headline::register(registry);
    matching::register(registry);
    query::register(registry);
    rank::register(registry);
    rewrite::register(registry);
    vector::register(registry);
}

/// Returns the configuration of a call, and the call without that argument.
fn configured<'a>(call: &Call<'a>) -> Result<(&'static Language, Call<'a>)> {
    if let [TypeId::REGCONFIG, argument_types @ ..] = call.argument_types {
        let language = Language::with_oid(call.argument(0)?)?;
        return Ok((language, Call { arguments: &call.arguments[1..], argument_types, ..*call }));
    }
    let name = call.environment.parameter("default_text_search_config");
    Ok((Language::of_configuration(name.as_deref().unwrap_or("english"))?, *call))
}

fn invalid_argument(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, message.into())
}
