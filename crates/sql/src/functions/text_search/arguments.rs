//! Reads the arguments that the text search functions share.

use super::dictionaries::Configuration;
use crate::catalog::TypeId;
use crate::functions::Call;
use crate::types::{Datum, Language};
use atoll_model::{Error, ErrorKind, FIRST_USER_OID, Result};
use std::borrow::Cow;

/// Returns the configuration of a call, and the call without that argument.
pub(super) fn configured<'a>(call: &Call<'a>) -> Result<(Configuration<'a>, Call<'a>)> {
    match call.argument_types {
        [TypeId::REGCONFIG | TypeId::CSTRING, argument_types @ ..] => {
            let configuration = match call.argument::<&Datum>(0)? {
                Datum::NamedOid(oid, _) if *oid < FIRST_USER_OID => Configuration::BuiltIn(Language::with_oid(*oid)?),
                object => Configuration::new(definition(call, object)?)?,
            };
            Ok((configuration, Call { arguments: &call.arguments[1..], argument_types, ..*call }))
        }
        _ => {
            let name = default_name(call);
            let configuration = match Language::of_configuration(&name) {
                Ok(language) => Configuration::BuiltIn(language),
                Err(error) => Configuration::new(definition(call, &default_value(call, &name).ok_or(error)?)?)?,
            };
            Ok((configuration, *call))
        }
    }
}

/// Returns `default_text_search_config` as a value of `regconfig`.
pub(super) fn default_configuration(call: &Call<'_>) -> Result<Datum> {
    let name = default_name(call);
    let built_in = Language::of_configuration(&name).map(Language::configuration);
    built_in.or_else(|error| default_value(call, &name).ok_or(error))
}

fn default_name(call: &Call<'_>) -> Cow<'static, str> {
    call.environment.parameter("default_text_search_config").map_or(Cow::Borrowed("english"), Cow::Owned)
}

fn default_value(call: &Call<'_>, name: &str) -> Option<Datum> {
    call.environment.search_objects()?.configuration(name)
}

/// Returns the definition of a user-defined configuration or dictionary, or the object ID of a built-in one. The binder
/// has replaced `object` with the same if it is a constant.
pub(super) fn definition<'a>(call: &Call<'a>, object: &Datum) -> Result<Cow<'a, str>> {
    let oid = match call.arguments.first() {
        Some(Datum::Text(text)) if call.argument_types.first() == Some(&TypeId::CSTRING) => match text.parse::<u32>() {
            Ok(oid) => oid,
            Err(_) => return Ok(Cow::Borrowed(text.as_str())),
        },
        _ => object.get::<u32>()?,
    };
    if oid < FIRST_USER_OID {
        return Ok(Cow::Owned(oid.to_string()));
    }
    let missing =
        || Error::new(ErrorKind::UndefinedObject, format!("text search object with OID {oid} does not exist"));
    call.environment.search_objects().and_then(|objects| objects.definition(oid)).map(Cow::Owned).ok_or_else(missing)
}
