//! The functions that list the values of an enum type.
//!
//! Invariant: the values come from the call's result type, so the arguments may be NULL.

use super::Call;
use super::registry::{Registry, scalar_functions};
use crate::catalog::TypeId;
use crate::types::{Array, Datum, EnumValue, Type};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "enum_first" () => required(call.result_type.enum_values().first(), call.result_type)?;
        "enum_last" () => required(call.result_type.enum_values().last(), call.result_type)?;
        "enum_range_all" () => between(call, None, None);
        "enum_range_bounds" (first: Option<&EnumValue>, last: Option<&EnumValue>) => between(call, first, last);
    }
}

fn required(value: Option<&EnumValue>, ty: &Type) -> Result<Datum> {
    let missing = || Error::new(ErrorKind::NotInPrerequisiteState, format!("enum {ty} contains no values"));
    value.cloned().map(Datum::Enum).ok_or_else(missing)
}

fn between(call: &Call<'_>, first: Option<&EnumValue>, last: Option<&EnumValue>) -> Array {
    let is_within = |value: &&EnumValue| {
        first.is_none_or(|first| first.rank() <= value.rank()) && last.is_none_or(|last| value.rank() <= last.rank())
    };
    let ty = call.result_type.element();
    let values = ty.iter().flat_map(Type::enum_values).filter(is_within);
    Array::from_elements(TypeId::ENUM, values.cloned().map(Datum::Enum).collect())
}
