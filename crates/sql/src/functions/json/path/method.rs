//! The item methods of JSON paths, except `.datetime()`.

use super::state::{Flow, Item, Scope, Stop, failure};
use crate::types::json::path::tree::Method;
use crate::types::{Jsonb, Numeric, float};
use atoll_model::ErrorKind;
use std::sync::Arc;

/// Calls `method` on `item`, and passes each result to `emit`.
pub(super) fn call(scope: Scope<'_>, method: Method, item: &Item, emit: &mut dyn FnMut(Item) -> Flow) -> Flow {
    let number =
        || item.as_number().ok_or_else(|| wrong_item(ErrorKind::NonNumericJsonItem, method, "a numeric value"));
    match method {
        Method::Type => emit(Item::Json(Jsonb::String(Arc::from(type_name(item))))),
        Method::Size => match item.as_array() {
            Some(elements) => emit(Item::number(Numeric::from(elements.len() as i64))),
            None if scope.is_lax() => emit(Item::number(Numeric::from(1_i64))),
            None if scope.tolerant => Ok(()),
            None => Err(wrong_item(ErrorKind::JsonArrayNotFound, method, "an array")),
        },
        Method::Abs => emit(Item::number(number()?.abs())),
        Method::Floor => emit(Item::number(number()?.floor())),
        Method::Ceiling => emit(Item::number(number()?.ceil())),
        Method::Double => emit(Item::number(double(item)?)),
        Method::KeyValue => key_values(scope, item, emit),
    }
}

fn wrong_item(kind: ErrorKind, method: Method, expected: &str) -> Stop {
    failure(kind, format!("jsonpath item method .{}() can only be applied to {expected}", method.name()))
}

fn type_name(item: &Item) -> &'static str {
    match item {
        Item::Json(value) => value.kind().name(),
        Item::Datetime(value) => value.type_name(),
    }
}

/// Converts a string by way of `double precision`. A number is only checked, and keeps all its digits.
fn double(item: &Item) -> Flow<Numeric> {
    let invalid = |kind: &str, problem: &str| {
        failure(ErrorKind::NonNumericJsonItem, format!("{kind} argument of jsonpath item method .double() {problem}"))
    };
    match item {
        Item::Json(Jsonb::Number(number)) => match number.to_f64() {
            Ok(_) => Ok(number.clone()),
            Err(_) => Err(invalid("numeric", "is out of range for type double precision")),
        },
        Item::Json(Jsonb::String(text)) => match float::parse_f64(text) {
            Ok(value) if value.is_finite() => Ok(Numeric::from_f64(value)?),
            _ => Err(invalid("string", "is not a valid representation of a double precision number")),
        },
        _ => Err(wrong_item(ErrorKind::NonNumericJsonItem, Method::Double, "a string or numeric value")),
    }
}

fn key_values(scope: Scope<'_>, item: &Item, emit: &mut dyn FnMut(Item) -> Flow) -> Flow {
    let Item::Json(Jsonb::Object(members)) = item else {
        return Err(wrong_item(ErrorKind::JsonObjectNotFound, Method::KeyValue, "an object"));
    };
    let ids = &scope.context.object_ids;
    let id = ids.borrow().id(members)?;
    for (key, value) in members.iter() {
        let pair = Jsonb::object(vec![
            (Arc::from("id"), Jsonb::Number(Numeric::from(id))),
            (Arc::from("key"), Jsonb::String(key.clone())),
            (Arc::from("value"), value.clone()),
        ])?;
        let pair = ids.borrow_mut().add_base(&pair)?;
        emit(Item::Json(pair))?;
    }
    Ok(())
}
