//! Converts several values to one form.

use super::codec::{Codec, Form, Output};
use super::decimal;
use super::function::Functions;
use super::value::Value;

/// Gives values of one type the same form.
pub(super) fn unify(values: Vec<Value>, functions: &Functions) -> Option<Vec<Value>> {
    let first = &values.first()?.codec;
    if values.iter().all(|value| value.codec.form == first.form) {
        return Some(values);
    }
    decimal::unify(&values, functions).or_else(|| {
        let codec = Codec::encoded(first.ty)?;
        let encode = |value: &Value| match value.form() {
            Form::Encoded => value.clone(),
            _ => Value::new(value.convert(Output::Value(codec.clone()), functions), codec.ty, Form::Encoded),
        };
        Some(values.iter().map(encode).collect())
    })
}
