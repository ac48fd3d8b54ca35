//! Operators and functions for `json` and `jsonb`, which are represented as text.
//!
//! Invariant: a `jsonb` value is always normalised text. Values are compared by [`Json::key`], because `1` and `1.0`
//! are equal but have different text.

use super::scalar::{Call, Scalar, format_value, integer, map_elements, text};
use crate::pg::zones;
use atoll_model::text::{DateStyle, Json, JsonKey, JsonParts, check_json, json_parts, normalise_jsonb, parse_uuid};
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, Zone};
use std::collections::BTreeMap;

/// Returns the type of an extracted element, which is that of the first argument.
fn element_type(types: &[SqlType]) -> Result<SqlType> {
    Ok(if matches!(types.first(), Some(SqlType::Json)) { SqlType::Json } else { SqlType::Jsonb })
}

pub(super) fn functions() -> Vec<Scalar> {
    let build = |name, ty: SqlType, object: bool| {
        let binary = ty == SqlType::Jsonb;
        Scalar::new(name, 0..=100, ty, move |call, args| {
            if !binary {
                return build_text(args, call, object);
            }
            let values: Vec<Json> =
                args.iter().zip(call.types).map(|(v, t)| to_json(t, v, call.zone())).collect::<Result<_>>()?;
            if !object {
                return Ok(to_json_value(&Json::Array(values)));
            }
            if args.len() % 2 == 1 {
                return Err(Error::new(
                    ErrorKind::InvalidParameterValue,
                    "argument list must have even number of elements",
                ));
            }
            let mut object_members = BTreeMap::new();
            for (pair_index, pair) in values.chunks(2).enumerate() {
                if args[pair_index * 2].is_null() {
                    return Err(Error::new(
                        ErrorKind::InvalidParameterValue,
                        format!("argument {}: key must not be null", pair_index * 2 + 1),
                    ));
                }
                let key = format_value(&call.types[pair_index * 2], &args[pair_index * 2], call.zone());
                object_members.insert(JsonKey(key), pair[1].clone());
            }
            Ok(to_json_value(&Json::Object(object_members)))
        })
        .with_nulls()
    };
    vec![
        Scalar::new("atoll_json", 1..=1, SqlType::Json, |_, args| {
            check_json(text(&args[0]))?;
            Ok(args[0].clone())
        }),
        Scalar::new("atoll_jsonb", 1..=1, SqlType::Jsonb, |_, args| Ok(Value::Text(normalise_jsonb(text(&args[0]))?))),
        Scalar::new("atoll_uuid", 1..=1, SqlType::Uuid, |_, args| Ok(Value::Text(parse_uuid(text(&args[0]))?))),
        Scalar::new("atoll_json_get", 2..=2, SqlType::Jsonb, |_, args| get(args, false)).returning(element_type),
        Scalar::new("atoll_json_get_text", 2..=2, SqlType::Text, |_, args| get(args, true)),
        Scalar::new("atoll_json_path", 2..=2, SqlType::Jsonb, |_, args| path(args, false)).returning(element_type),
        Scalar::new("atoll_json_path_text", 2..=2, SqlType::Text, |_, args| path(args, true)),
        Scalar::new("atoll_json_contains", 2..=2, SqlType::Bool, |_, args| {
            Ok(Value::Bool(contains(&Json::parse(text(&args[0]))?, &Json::parse(text(&args[1]))?, true)))
        }),
        Scalar::new("atoll_json_exists", 2..=2, SqlType::Bool, |_, args| {
            Ok(Value::Bool(has_key(&Json::parse(text(&args[0]))?, text(&args[1]))))
        }),
        Scalar::new("atoll_json_contained", 2..=2, SqlType::Bool, |_, args| {
            Ok(Value::Bool(contains(&Json::parse(text(&args[1]))?, &Json::parse(text(&args[0]))?, true)))
        }),
        Scalar::new("atoll_json_exists_any", 2..=2, SqlType::Bool, |_, args| {
            let json = Json::parse(text(&args[0]))?;
            Ok(Value::Bool(path_elements(&args[1])?.iter().any(|k| has_key(&json, text(k)))))
        }),
        Scalar::new("atoll_json_exists_all", 2..=2, SqlType::Bool, |_, args| {
            let json = Json::parse(text(&args[0]))?;
            Ok(Value::Bool(path_elements(&args[1])?.iter().all(|k| has_key(&json, text(k)))))
        }),
        Scalar::new("atoll_json_concat", 2..=2, SqlType::Jsonb, |_, args| {
            let concatenated = match (Json::parse(text(&args[0]))?, Json::parse(text(&args[1]))?) {
                (Json::Object(mut a), Json::Object(b)) => {
                    a.extend(b);
                    Json::Object(a)
                }
                (Json::Array(mut a), Json::Array(b)) => {
                    a.extend(b);
                    Json::Array(a)
                }
                (Json::Array(mut a), b) => {
                    a.push(b);
                    Json::Array(a)
                }
                (a, Json::Array(mut b)) => {
                    b.insert(0, a);
                    Json::Array(b)
                }
                (Json::Object(_), _) | (_, Json::Object(_)) => {
                    return Err(Error::new(ErrorKind::InvalidParameterValue, "invalid concatenation of jsonb objects"));
                }
                (a, b) => Json::Array(vec![a, b]),
            };
            Ok(to_json_value(&concatenated))
        }),
        Scalar::new("atoll_json_delete", 2..=2, SqlType::Jsonb, |_, args| {
            let mut json = Json::parse(text(&args[0]))?;
            match (&mut json, &args[1]) {
                (Json::Object(map), Value::Text(key)) => {
                    map.remove(&JsonKey::from(key.as_str()));
                }
                (Json::Object(map), Value::Array(keys)) => {
                    map.retain(|k, _| !keys.iter().any(|removed| text(removed) == k.0));
                }
                (Json::Array(items), Value::Text(key)) => items.retain(|i| as_text(i) != Some(key)),
                (Json::Array(items), Value::Array(keys)) => {
                    items.retain(|i| !keys.iter().any(|removed| as_text(i) == Some(text(removed))));
                }
                (Json::Array(items), key) if key.as_i64().is_some() => {
                    let len = i64::try_from(items.len()).unwrap_or(i64::MAX);
                    let index = integer(key);
                    let index = if index < 0 { index + len } else { index };
                    if let Some(index) = usize::try_from(index).ok().filter(|i| *i < items.len()) {
                        items.remove(index);
                    }
                }
                (Json::Object(_), _) => {
                    return Err(Error::new(
                        ErrorKind::InvalidParameterValue,
                        "cannot delete from object using integer index",
                    ));
                }
                _ => return Err(Error::new(ErrorKind::InvalidParameterValue, "cannot delete from scalar")),
            }
            Ok(to_json_value(&json))
        }),
        Scalar::new("atoll_json_delete_path", 2..=2, SqlType::Jsonb, |_, args| {
            let mut json = Json::parse(text(&args[0]))?;
            if !matches!(json, Json::Object(_) | Json::Array(_)) {
                return Err(Error::new(ErrorKind::InvalidParameterValue, "cannot delete path in scalar"));
            }
            delete(&mut json, &path_elements(&args[1])?, 1)?;
            Ok(to_json_value(&json))
        }),
        Scalar::new("atoll_jsonb_keys", 1..=1, SqlType::Array(Box::new(SqlType::Bytea)), |_, args| {
            map_elements(&args[0], |json| Ok(Value::Bytea(Json::parse(text(json))?.key())))
        }),
        Scalar::new("atoll_jsonb_key", 1..=1, SqlType::Bytea, |_, args| {
            Ok(Value::Bytea(Json::parse(text(&args[0]))?.key()))
        }),
        Scalar::new("atoll_json_items", 1..=1, SqlType::Array(Box::new(SqlType::Jsonb)), |_, args| {
            elements(text(&args[0]), &|item| Ok(Value::Text(item.to_owned())))
        })
        .returning(|types| element_type(types).map(|item| SqlType::Array(Box::new(item)))),
        Scalar::new("atoll_json_item_texts", 1..=1, SqlType::Array(Box::new(SqlType::Text)), |_, args| {
            elements(text(&args[0]), &element_to_text)
        }),
        Scalar::new("atoll_json_keys", 1..=1, SqlType::Array(Box::new(SqlType::Text)), |_, args| {
            members(text(&args[0]), "jsonb_object_keys", &|key, _| Ok(Value::Text(key.to_owned())))
        }),
        Scalar::new("atoll_json_each_key", 1..=1, SqlType::Array(Box::new(SqlType::Text)), |_, args| {
            members(text(&args[0]), "jsonb_each", &|key, _| Ok(Value::Text(key.to_owned())))
        }),
        Scalar::new("atoll_json_each", 1..=1, SqlType::Array(Box::new(SqlType::Jsonb)), |_, args| {
            members(text(&args[0]), "jsonb_each", &|_, value| Ok(Value::Text(value.to_owned())))
        })
        .returning(|types| element_type(types).map(|item| SqlType::Array(Box::new(item)))),
        Scalar::new("atoll_json_each_text", 1..=1, SqlType::Array(Box::new(SqlType::Text)), |_, args| {
            members(text(&args[0]), "jsonb_each_text", &|_, value| element_to_text(value))
        }),
        Scalar::new("jsonb_strip_nulls", 1..=1, SqlType::Jsonb, |_, args| {
            let mut json = Json::parse(text(&args[0]))?;
            strip_nulls(&mut json);
            Ok(to_json_value(&json))
        }),
        Scalar::new("jsonb_set", 3..=4, SqlType::Jsonb, |_, args| {
            let mut json = Json::parse(text(&args[0]))?;
            let create = args.get(3) != Some(&Value::Bool(false));
            set(&mut json, &path_elements(&args[1])?, Json::parse(text(&args[2]))?, create);
            Ok(to_json_value(&json))
        }),
        extract_path("jsonb_extract_path", SqlType::Jsonb),
        extract_path("jsonb_extract_path_text", SqlType::Text),
        extract_path("json_extract_path", SqlType::Json),
        extract_path("json_extract_path_text", SqlType::Text),
        type_of("jsonb_typeof"),
        type_of("json_typeof"),
        array_length_function("jsonb_array_length"),
        array_length_function("json_array_length"),
        build("jsonb_build_object", SqlType::Jsonb, true),
        build("json_build_object", SqlType::Json, true),
        build("jsonb_build_array", SqlType::Jsonb, false),
        build("json_build_array", SqlType::Json, false),
        Scalar::new("to_jsonb", 1..=1, SqlType::Jsonb, |call, args| {
            Ok(to_json_value(&to_json(&call.types[0], &args[0], call.zone())?))
        }),
        Scalar::new("to_json", 1..=1, SqlType::Json, |call, args| {
            json_text(&call.types[0], &args[0], call.zone()).map(Value::Text)
        }),
        join_function("atoll_json_array", SqlType::Json, ", "),
        join_function("atoll_json_lines", SqlType::Json, ", \n "),
        join_function("atoll_jsonb_array", SqlType::Jsonb, ", "),
        Scalar::new("atoll_row", 0..=3200, SqlType::Json, |call, args| {
            let members = args.chunks(2).zip(call.types.chunks(2)).map(|(pair, types)| {
                Ok(format!(
                    "{}:{}",
                    Json::Text(text(&pair[0]).to_owned()),
                    json_text(&types[1], &pair[1], call.zone())?
                ))
            });
            Ok(Value::Text(format!("{{{}}}", members.collect::<Result<Vec<_>>>()?.join(","))))
        })
        .with_nulls(),
    ]
}

/// Defines a function that joins JSON texts into one array, for `json_agg` and `jsonb_agg`.
fn join_function(name: &'static str, ty: SqlType, separator: &'static str) -> Scalar {
    Scalar::new(name, 1..=1, ty, |_, args| {
        let Value::Array(items) = &args[0] else { return Ok(Value::Null) };
        let items: Vec<&str> = items.iter().map(|v| if v.is_null() { "null" } else { text(v) }).collect();
        Ok(Value::Text(format!("[{}]", items.join(separator))))
    })
}

/// Formats a value like PostgreSQL's `to_json`: arrays have no spaces, and JSON is copied unchanged.
pub(crate) fn json_text(ty: &SqlType, value: &Value, zone: &Zone) -> Result<String> {
    Ok(match (ty, value) {
        (_, Value::Null) => "null".into(),
        (SqlType::Json | SqlType::Jsonb, value) => text(value).to_owned(),
        (SqlType::Array(item), Value::Array(items)) => {
            let parts = items.iter().map(|v| json_text(item, v, zone)).collect::<Result<Vec<_>>>()?;
            format!("[{}]", parts.join(","))
        }
        (ty, value) => to_json(ty, value, zone)?.to_string(),
    })
}

/// Implements `json_build_object` and `json_build_array`, with PostgreSQL's spacing.
fn build_text(args: &[Value], call: &Call<'_>, object: bool) -> Result<Value> {
    let parts = args.iter().zip(call.types).map(|(v, t)| json_text(t, v, call.zone())).collect::<Result<Vec<_>>>()?;
    if !object {
        return Ok(Value::Text(format!("[{}]", parts.join(", "))));
    }
    if args.len() % 2 == 1 {
        return Err(Error::new(ErrorKind::InvalidParameterValue, "argument list must have even number of elements"));
    }
    let mut pairs = vec![];
    for index in (0..args.len()).step_by(2) {
        if args[index].is_null() {
            return Err(Error::new(
                ErrorKind::InvalidParameterValue,
                format!("argument {}: key must not be null", index + 1),
            ));
        }
        pairs.push(format!(
            "{} : {}",
            Json::Text(format_value(&call.types[index], &args[index], call.zone())),
            parts[index + 1]
        ));
    }
    Ok(Value::Text(format!("{{{}}}", pairs.join(", "))))
}

fn has_key(json: &Json, key: &str) -> bool {
    match json {
        Json::Object(map) => map.contains_key(&JsonKey::from(key)),
        Json::Array(items) => items.iter().any(|i| as_text(i) == Some(key)),
        Json::Text(s) => s == key,
        _ => false,
    }
}

fn strip_nulls(json: &mut Json) {
    match json {
        Json::Object(map) => {
            map.retain(|_, v| !matches!(v, Json::Null));
            map.values_mut().for_each(strip_nulls);
        }
        Json::Array(items) => items.iter_mut().for_each(strip_nulls),
        _ => {}
    }
}

/// Sets the value at `path`. If `create` is true, a missing last element is added.
fn set(json: &mut Json, path: &[Value], new: Json, create: bool) {
    let [step, rest @ ..] = path else { return };
    match json {
        Json::Object(map) => {
            let key = JsonKey::from(text(step));
            if !rest.is_empty() {
                if let Some(inner) = map.get_mut(&key) {
                    set(inner, rest, new, create);
                }
            } else if create || map.contains_key(&key) {
                map.insert(key, new);
            }
        }
        Json::Array(items) => {
            let Ok(index) = text(step).parse::<i64>() else { return };
            let len = i64::try_from(items.len()).unwrap_or(i64::MAX);
            let position = usize::try_from(if index < 0 { index + len } else { index });
            match position.ok().filter(|p| *p < items.len()) {
                Some(position) if rest.is_empty() => items[position] = new,
                Some(position) => set(&mut items[position], rest, new, create),
                None if rest.is_empty() && create && index < 0 => items.insert(0, new),
                None if rest.is_empty() && create => items.push(new),
                None => {}
            }
        }
        _ => {}
    }
}

fn extract_path(name: &'static str, ty: SqlType) -> Scalar {
    let as_text = ty == SqlType::Text;
    Scalar::new(name, 2..=16, ty, move |_, args| path(&[args[0].clone(), Value::Array(args[1..].to_vec())], as_text))
}

/// Returns the elements of a path, given as a text array or its text form.
fn path_elements(value: &Value) -> Result<Vec<Value>> {
    match value {
        Value::Array(items) => Ok(items.clone()),
        other => atoll_model::text::parse_array(&SqlType::Text, text(other), &Zone::UTC),
    }
}

fn type_of(name: &'static str) -> Scalar {
    Scalar::new(name, 1..=1, SqlType::Text, |_, args| {
        Ok(Value::Text(
            match Json::parse(text(&args[0]))? {
                Json::Null => "null",
                Json::Bool(_) => "boolean",
                Json::Number(_) => "number",
                Json::Text(_) => "string",
                Json::Array(_) => "array",
                Json::Object(_) => "object",
            }
            .into(),
        ))
    })
}

fn array_length_function(name: &'static str) -> Scalar {
    Scalar::new(name, 1..=1, SqlType::Int4, |_, args| match Json::parse(text(&args[0]))? {
        Json::Array(items) => Ok(Value::Int4(i32::try_from(items.len()).unwrap_or(i32::MAX))),
        Json::Object(_) => Err(Error::new(ErrorKind::InvalidParameterValue, "cannot get array length of a non-array")),
        _ => Err(Error::new(ErrorKind::InvalidParameterValue, "cannot get array length of a scalar")),
    })
}

fn to_json_value(json: &Json) -> Value {
    Value::Text(json.to_string())
}

/// Returns the content of a JSON string.
fn as_text(json: &Json) -> Option<&str> {
    match json {
        Json::Text(text) => Some(text),
        _ => None,
    }
}

/// Converts a JSON element to SQL text. A string is unquoted, and `null` becomes NULL.
pub(crate) fn element_to_text(part: &str) -> Result<Value> {
    Ok(match part {
        "null" => Value::Null,
        part if part.starts_with('"') => match Json::parse(part)? {
            Json::Text(text) => Value::Text(text),
            other => to_json_value(&other),
        },
        part => Value::Text(part.to_owned()),
    })
}

/// Maps the elements of a JSON array to an SQL array.
fn elements(json: &str, convert: &dyn Fn(&str) -> Result<Value>) -> Result<Value> {
    let reject = |description| {
        Err(Error::new(ErrorKind::InvalidParameterValue, format!("cannot extract elements from {description}")))
    };
    match json_parts(json)? {
        JsonParts::Items(items) => items.into_iter().map(convert).collect::<Result<_>>().map(Value::Array),
        JsonParts::Members(_) => reject("an object"),
        JsonParts::Scalar => reject("a scalar"),
    }
}

/// Maps the members of a JSON object to an SQL array.
fn members(json: &str, function: &str, convert: &dyn Fn(&str, &str) -> Result<Value>) -> Result<Value> {
    let reject = |message| Err(Error::new(ErrorKind::InvalidParameterValue, message));
    match json_parts(json)? {
        JsonParts::Members(members) => {
            members.iter().map(|(key, value)| convert(key, value)).collect::<Result<_>>().map(Value::Array)
        }
        JsonParts::Items(_) if function == "jsonb_object_keys" => reject(format!("cannot call {function} on an array")),
        _ if function == "jsonb_object_keys" => reject(format!("cannot call {function} on a scalar")),
        _ => reject(format!("cannot call {function} on a non-object")),
    }
}

/// Deletes the value at `path`. The last argument is the position of the first element of `path` in the full path, for
/// error messages.
fn delete(json: &mut Json, path: &[Value], path_position: usize) -> Result<()> {
    let [step, rest @ ..] = path else { return Ok(()) };
    match json {
        Json::Object(map) => {
            let key = JsonKey::from(text(step));
            if rest.is_empty() {
                map.remove(&key);
            } else if let Some(inner) = map.get_mut(&key) {
                delete(inner, rest, path_position + 1)?;
            }
        }
        Json::Array(items) => {
            let index: i64 = text(step).parse().map_err(|_| {
                let message = format!("path element at position {path_position} is not an integer: \"{}\"", text(step));
                Error::new(ErrorKind::InvalidText, message)
            })?;
            let position = usize::try_from(if index < 0 { index + items.len() as i64 } else { index }).ok();
            match position.filter(|position| *position < items.len()) {
                Some(position) if rest.is_empty() => drop(items.remove(position)),
                Some(position) => delete(&mut items[position], rest, path_position + 1)?,
                None => {}
            }
        }
        _ => {}
    }
    Ok(())
}

/// Converts an extracted element to a result value. An element of normalised `jsonb` text is already normalised.
fn element_result(part: Option<&str>, as_text: bool) -> Result<Value> {
    match part {
        None => Ok(Value::Null),
        Some(part) if as_text => element_to_text(part),
        Some(part) => Ok(Value::Text(part.to_owned())),
    }
}

fn find_member<'a>(members: Vec<(String, &'a str)>, name_to_find: &str) -> Option<&'a str> {
    members.into_iter().rev().find(|(key, _)| key == name_to_find).map(|(_, value)| value)
}

fn resolve_index(items: &[&'_ str], index: i64) -> Option<usize> {
    let index = if index < 0 { i64::try_from(items.len()).ok()? + index } else { index };
    usize::try_from(index).ok().filter(|index| *index < items.len())
}

fn get(args: &[Value], as_text: bool) -> Result<Value> {
    let element = match (json_parts(text(&args[0]))?, &args[1]) {
        (JsonParts::Members(members), Value::Text(key)) => find_member(members, key),
        (JsonParts::Items(items), key) if key.as_i64().is_some() => {
            resolve_index(&items, integer(key)).map(|index| items[index])
        }
        _ => None,
    };
    element_result(element, as_text)
}

fn path(args: &[Value], as_text: bool) -> Result<Value> {
    let mut current = Some(text(&args[0]));
    for step in &path_elements(&args[1])? {
        let Some(json) = current else { break };
        current = match json_parts(json)? {
            JsonParts::Members(members) => find_member(members, text(step)),
            JsonParts::Items(items) => {
                text(step).parse().ok().and_then(|n| resolve_index(&items, n)).map(|index| items[index])
            }
            JsonParts::Scalar => None,
        };
    }
    element_result(current, as_text)
}

/// Implements `jsonb` containment. Objects match by key and arrays as sets, and a top-level array also contains a bare
/// scalar.
fn contains(container: &Json, part: &Json, top: bool) -> bool {
    match (container, part) {
        (Json::Object(a), Json::Object(b)) => b.iter().all(|(k, v)| a.get(k).is_some_and(|w| contains(w, v, false))),
        (Json::Array(a), Json::Array(b)) => b.iter().all(|v| a.iter().any(|w| contains(w, v, false))),
        (Json::Array(a), scalar) if top && !matches!(scalar, Json::Object(_)) => a.contains(scalar),
        (a, b) => a == b,
    }
}

fn to_json(ty: &SqlType, value: &Value, zone: &Zone) -> Result<Json> {
    let iso = || zone.clone().with_dates(DateStyle::default());
    Ok(match (ty, value) {
        (_, Value::Null) => Json::Null,
        (_, Value::Bool(b)) => Json::Bool(*b),
        (SqlType::Json | SqlType::Jsonb, Value::Text(s)) => Json::parse(s)?,
        (SqlType::Array(item), Value::Array(items)) => {
            Json::Array(items.iter().map(|v| to_json(item, v, zone)).collect::<Result<_>>()?)
        }
        (
            SqlType::Int2 | SqlType::Int4 | SqlType::Int8 | SqlType::Numeric(_) | SqlType::Float4 | SqlType::Float8,
            value,
        ) => {
            let text = format_value(ty, value, zone);
            // NaN and infinity are not JSON numbers, so they become strings.
            Json::parse(&text).unwrap_or(Json::Text(text))
        }
        (SqlType::Timestamp(_) | SqlType::TimestampTz(_), value) => {
            let mut text = format_value(ty, value, &iso()).replacen(' ', "T", 1);
            // Most ISO 8601 parsers require the minutes of an offset, as in `+02:00`.
            if zones::is_zone_dependent(ty) && matches!(text.bytes().rev().nth(2), Some(b'+' | b'-')) {
                text.push_str(":00");
            }
            Json::Text(text)
        }
        (ty, value) => Json::Text(format_value(ty, value, &iso())),
    })
}
