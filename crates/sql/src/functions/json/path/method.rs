//! The item methods of JSON paths, except those that produce dates and times.

use super::state::{Flow, Item, Scope, Stop, failure};
use crate::types::json::path::tree::Method;
use crate::types::{Jsonb, Numeric, float};
use atoll_model::text::{parse_bool, parse_i32, parse_i64};
use atoll_model::{ErrorKind, Result};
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
        Method::BigInt => {
            let value = convert(item, "bigint", "bigint", Numeric::to_i64, parse_i64)?;
            emit(Item::number(Numeric::from(value)))
        }
        Method::Integer => {
            let value = convert(item, "integer", "integer", Numeric::to_i32, parse_i32)?;
            emit(Item::number(Numeric::from(i64::from(value))))
        }
        Method::Number => emit(Item::number(finite_number(item, "number")?)),
        Method::Boolean => emit(Item::Json(Jsonb::Bool(boolean(item)?))),
        Method::String => emit(Item::Json(Jsonb::String(string(scope, item)?.into()))),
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

/// Returns the text of a number or a string.
fn text_of(item: &Item) -> Option<String> {
    let mut text = String::new();
    match item.as_number() {
        Some(number) => number.write(&mut text),
        None => text.push_str(item.as_str()?),
    }
    Some(text)
}

/// Returns the error of a method that cannot convert an item to the type `target`.
fn unconvertible(item: &Item, method: &str, target: &str) -> Stop {
    let message = match text_of(item) {
        Some(text) => format!("argument \"{text}\" of jsonpath item method .{method}() is invalid for type {target}"),
        None => format!("jsonpath item method .{method}() can only be applied to a string or numeric value"),
    };
    failure(ErrorKind::NonNumericJsonItem, message)
}

/// Converts a number or a string to the type `target`.
fn convert<T>(
    item: &Item,
    method: &str,
    target: &str,
    from_number: fn(&Numeric) -> Result<T>,
    from_text: fn(&str) -> Result<T>,
) -> Flow<T> {
    let result = item.as_number().map(from_number).or_else(|| item.as_str().map(from_text));
    result.and_then(Result::ok).ok_or_else(|| unconvertible(item, method, target))
}

fn finite_number(item: &Item, method: &str) -> Flow<Numeric> {
    let number = convert(item, method, "numeric", |number| Ok(number.clone()), Numeric::parse)?;
    if !number.is_finite() {
        let message = format!("NaN or Infinity is not allowed for jsonpath item method .{method}()");
        return Err(failure(ErrorKind::NonNumericJsonItem, message));
    }
    Ok(number)
}

/// Evaluates `.decimal(precision, scale)`.
pub(super) fn decimal(item: &Item, arguments: &[i64]) -> Flow<Numeric> {
    let number = finite_number(item, "decimal")?;
    if arguments.is_empty() {
        return Ok(number);
    }
    let narrow = |(argument, name): (&i64, &str)| {
        let message = format!("{name} of jsonpath item method .decimal() is out of range for type integer");
        i32::try_from(*argument).map_err(|_| failure(ErrorKind::NonNumericJsonItem, message))
    };
    let arguments = arguments.iter().zip(["precision", "scale"]).map(narrow).collect::<Flow<Vec<i32>>>()?;
    let modifier = Numeric::modifier(&arguments).map_err(Stop::Failed)?;
    number.with_modifier(modifier).map_err(|_| unconvertible(item, "decimal", "numeric"))
}

fn boolean(item: &Item) -> Flow<bool> {
    if let Item::Json(Jsonb::Bool(value)) = item {
        return Ok(*value);
    }
    let expected = "a boolean, string, or numeric value";
    let text = text_of(item).ok_or_else(|| wrong_item(ErrorKind::NonNumericJsonItem, Method::Boolean, expected))?;
    let value = match item.as_number() {
        Some(_) => parse_i32(&text).ok().map(|number| number != 0),
        // Unlike a cast, the method allows no spaces.
        None => parse_bool(&text).ok().filter(|_| text.trim_ascii() == text),
    };
    value.ok_or_else(|| unconvertible(item, "boolean", "boolean"))
}

fn string(scope: Scope<'_>, item: &Item) -> Flow<String> {
    let text = match item {
        Item::Json(Jsonb::Bool(value)) => Some(value.to_string()),
        Item::Datetime(value) => Some(value.to_text(scope.context.environment.settings())),
        Item::Json(_) => text_of(item),
    };
    let expected = "a boolean, string, numeric, or datetime value";
    text.ok_or_else(|| wrong_item(ErrorKind::NonNumericJsonItem, Method::String, expected))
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
