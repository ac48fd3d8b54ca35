//! Concatenation: the `||` operator, `concat`, `concat_ws` and `string_agg`.
//!
//! Invariant: `||` casts its operands to `text`, while `concat` and `concat_ws` use their output format.

use super::build::append;
use super::cast::{output, to_text};
use crate::functions::registry::{Registry, scalar_functions};
use crate::functions::{Accumulator, Call};
use crate::types::Datum;
use atoll_model::{Result, check_value_size};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "textcat" (a: &str, b: &str) => concatenate(&[a, b])?;
        "textanycat(text,anynonarray)" (a: &str, b: &Datum) => concatenate(&[a, &*to_text(b, call.settings())])?;
        "anytextcat(anynonarray,text)" (a: &Datum, b: &str) => concatenate(&[&*to_text(a, call.settings()), b])?;
        "text_concat" () => join(call, 0, Some(""))?;
        "text_concat_ws" (separator: Option<&str>) => join(call, 1, separator)?;
    }
    registry.aggregate_with_nulls(&["string_agg(text,text)"], || Box::new(StringAggregate::default()));
}

/// Concatenates strings, after checking the size of the result.
pub(super) fn concatenate(parts: &[&str]) -> Result<String> {
    check_value_size(parts.iter().map(|part| part.len()).sum())?;
    Ok(parts.concat())
}

/// Joins the variadic arguments that start at `first`, skipping NULLs.
fn join(call: &Call<'_>, first: usize, separator: Option<&str>) -> Result<Option<String>> {
    let (Some(separator), Some(values)) = (separator, call.variadic_arguments(first)) else { return Ok(None) };
    let mut out = String::new();
    for (index, value) in values.iter().filter(|value| !value.is_null()).enumerate() {
        if index > 0 {
            append(&mut out, separator)?;
        }
        append(&mut out, &output(value, call.settings()))?;
    }
    Ok(Some(out))
}

/// The state of `string_agg`. A NULL value is skipped, and a NULL delimiter is empty.
#[derive(Default)]
struct StringAggregate {
    text: Option<String>,
}

impl Accumulator for StringAggregate {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let Some(value) = call.argument::<Option<&str>>(0)? else { return Ok(()) };
        if let Some(text) = &mut self.text {
            append(text, call.argument::<Option<&str>>(1)?.unwrap_or_default())?;
        }
        append(self.text.get_or_insert_default(), value)
    }

    fn finish(&self, _call: &Call<'_>) -> Result<Datum> {
        Ok(Datum::from(self.text.as_deref()))
    }
}
