//! Construction of strings and string arrays whose size is not known in advance.
//!
//! Invariant: the size limit is checked before a result grows.

use crate::catalog::TypeId;
use crate::types::{Array, Datum};
use atoll_model::{Result, check_value_size};

/// Appends `text` to `out`.
///
/// # Errors
/// 54000 if the result is too large.
pub(crate) fn append(out: &mut String, text: &str) -> Result<()> {
    check_value_size(out.len() + text.len())?;
    out.push_str(text);
    Ok(())
}

/// Collects characters into a string. `capacity` is the expected size in bytes.
///
/// # Errors
/// 54000 if the result is too large.
pub(crate) fn collect(capacity: usize, characters: impl Iterator<Item = char>) -> Result<String> {
    let mut out = String::with_capacity(capacity);
    for c in characters {
        check_value_size(out.len() + c.len_utf8())?;
        out.push(c);
    }
    Ok(out)
}

/// Collects strings and NULLs into a `text[]` value.
///
/// # Errors
/// 54000 if the result is too large.
pub(crate) fn text_array<T: Into<Datum>>(values: impl IntoIterator<Item = T>) -> Result<Array> {
    let mut elements = Vec::new();
    let mut size = 0;
    for value in values {
        let element: Datum = value.into();
        size += size_of::<Datum>() + element.get::<Option<&str>>()?.map_or(0, str::len);
        check_value_size(size)?;
        elements.push(element);
    }
    Ok(Array::from_elements(TypeId::TEXT, elements))
}
