//! IS JSON and WITH UNIQUE KEYS.
//!
//! Invariant: keys are compared after their escapes are resolved.

use super::value::{Input, Value};
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Datum;
use crate::types::json::{Escapes, Kind};
use atoll_model::{Error, ErrorKind, Result};
use std::collections::HashSet;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "sql_json_test" (value: &Datum, shape: &str, unique_keys: bool) => is_json(value, shape, unique_keys)?;
        "sql_json_unique" (value: &Datum) => with_unique_keys(value)?;
    }
}

/// The keys of one object.
#[derive(Default)]
pub(super) struct UniqueKeys(HashSet<String>);

impl UniqueKeys {
    pub(super) fn add(&mut self, key: String) -> Result<()> {
        match self.0.replace(key) {
            Some(key) => {
                Err(Error::new(ErrorKind::DuplicateJsonKey, format!("duplicate JSON object key value: \"{key}\"")))
            }
            None => Ok(()),
        }
    }
}

fn is_json(value: &Datum, shape: &str, unique_keys: bool) -> Result<bool> {
    let input = match Input::new(value, Escapes::Any) {
        Err(error) if error.kind() == ErrorKind::InvalidText => return Ok(false),
        other => other?,
    };
    let has_shape = match input.root().kind() {
        _ if shape == "VALUE" => true,
        Kind::Array => shape == "ARRAY",
        Kind::Object => shape == "OBJECT",
        _ => shape == "SCALAR",
    };
    Ok(has_shape && (!unique_keys || check_keys(input.root()).is_ok()))
}

fn with_unique_keys(value: &Datum) -> Result<Datum> {
    check_keys(Input::new(value, Escapes::Any)?.root())?;
    Ok(value.clone())
}

fn check_keys(root: Value<'_>) -> Result<()> {
    let mut pending = vec![root];
    while let Some(value) = pending.pop() {
        match value.kind() {
            Kind::Array => pending.extend(value.elements()),
            Kind::Object => {
                let mut keys = UniqueKeys::default();
                for (key, member) in value.members()? {
                    keys.add(key.into_owned())?;
                    pending.push(member);
                }
            }
            _ => {}
        }
    }
    Ok(())
}
