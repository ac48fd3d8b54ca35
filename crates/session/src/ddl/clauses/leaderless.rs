//! Parses the column types of leaderless tables. The catalog validates which combinations are allowed.

use atoll_model::{Error, ErrorKind, Merge, NewColumn, Result, SqlType, Value};

/// Returns the merge rule and the underlying SQL type if `name` is `counter` or `text_set`.
pub(crate) fn crdt_column_type(name: &str) -> Option<(Merge, SqlType)> {
    let types = [(Merge::Counter, SqlType::Int8), (Merge::Set, SqlType::Array(Box::new(SqlType::Text)))];
    types.into_iter().find(|(merge, _)| merge.name() == name)
}

/// Applies what a `counter` or `text_set` type implies: NOT NULL, and a default of zero or empty.
pub(crate) fn apply_merge_defaults(column: &mut NewColumn) {
    let (default, missing) = match column.merge {
        Some(Merge::Counter) => ("0", Value::Int8(0)),
        Some(Merge::Set) => ("'{}'", Value::Array(vec![])),
        None => return,
    };
    column.not_null = true;
    column.default.get_or_insert_with(|| default.to_owned());
    column.missing = missing;
}

/// Returns the value of a new column in the existing rows, in the form that a write would give it.
pub(crate) fn existing_value(column: &NewColumn, mut value: Value) -> Result<Value> {
    if let (Some(Merge::Set), Value::Array(items)) = (column.merge, &mut value) {
        if items.iter().any(Value::is_null) {
            let message = format!("set \"{}\" cannot contain NULL", column.name);
            return Err(Error::new(ErrorKind::NotNullViolation, message));
        }
        items.sort_by_cached_key(|item| if let Value::Text(text) = item { Some(text.clone()) } else { None });
        items.dedup();
    }
    Ok(value)
}
