//! Reads the arguments that the text search functions share.

use crate::catalog::TypeId;
use crate::functions::Call;
use crate::types::Language;
use atoll_model::Result;

/// Returns the configuration of a call, and the call without that argument.
pub(super) fn configured<'a>(call: &Call<'a>) -> Result<(&'static Language, Call<'a>)> {
    if let [TypeId::REGCONFIG, argument_types @ ..] = call.argument_types {
        let language = Language::with_oid(call.argument(0)?)?;
        return Ok((language, Call { arguments: &call.arguments[1..], argument_types, ..*call }));
    }
    let name = call.environment.parameter("default_text_search_config");
    Ok((Language::of_configuration(name.as_deref().unwrap_or("english"))?, *call))
}
