//! The functions, operators and aggregates on arrays.
//!
//! Invariant: a result keeps the lower bounds that PostgreSQL keeps. Functions that accept a NULL array take the
//! element type from the call's result type.

mod aggregate;
mod build;
mod order;
mod search;

use crate::functions::registry::{Registry, Rows, scalar_functions, set_functions, single_column};
use crate::types::{Array, Datum, Dimension, Settings};
use atoll_model::{Result, check_value_size};
pub(super) use build::result_element_type;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "array_ndims" (array: &Array) => Some(array.dimensions().len() as i32).filter(|count| *count > 0);
        "array_dims" (array: &Array) => bounds_text(array);
        "array_lower" (array: &Array, number: i32) => dimension(array, number).map(|it| it.lower);
        "array_upper" (array: &Array, number: i32) => dimension(array, number).map(Dimension::upper);
        "array_length" (array: &Array, number: i32) => dimension(array, number).map(|it| it.length);
        "array_cardinality" (array: &Array) => array.elements().len() as i32;
        "array_to_text" | "array_to_text_null" (array: Option<&Array>, separator: Option<&str>, null: Option<&str>) =>
            array.zip(separator).map(|(array, separator)| join(array, separator, null, call.settings())).transpose()?;
        "array_larger" (a: &Datum, b: &Datum) => Datum::clone(if a.compare(b)?.is_gt() { a } else { b });
        "array_smaller" (a: &Datum, b: &Datum) => Datum::clone(if a.compare(b)?.is_lt() { a } else { b });
    }
    set_functions! { registry, call;
        "array_unnest" (array: &Array) => unnest(array.clone());
        "generate_subscripts" (array: &Array, number: i32, reverse: bool) => subscripts(array, number, reverse);
        "generate_subscripts_nodir" (array: &Array, number: i32) => subscripts(array, number, false);
    }
    aggregate::register(registry);
    build::register(registry);
    order::register(registry);
    search::register(registry);
}

/// Returns the dimension with the given number, which counts from 1.
fn dimension(array: &Array, number: i32) -> Option<Dimension> {
    array.dimensions().get(usize::try_from(number).ok()?.checked_sub(1)?).copied()
}

fn bounds_text(array: &Array) -> Option<String> {
    let mut text = String::new();
    array.write_bounds(&mut text);
    (!text.is_empty()).then_some(text)
}

/// Joins the texts of the elements. NULLs are replaced by `null`, or skipped without it.
fn join(array: &Array, separator: &str, null: Option<&str>, settings: &Settings) -> Result<String> {
    let mut text = String::new();
    let elements = array.elements().iter().filter(|element| !element.is_null() || null.is_some());
    for (index, element) in elements.enumerate() {
        if index > 0 {
            text.push_str(separator);
        }
        match null {
            Some(null) if element.is_null() => text.push_str(null),
            _ => element.write_text(settings, &mut text),
        }
        check_value_size(text.len())?;
    }
    Ok(text)
}

fn unnest(array: Array) -> Rows {
    let count = array.elements().len();
    single_column((0..count).map(move |index| array.elements()[index].clone()))
}

fn subscripts(array: &Array, number: i32, reverse: bool) -> Rows {
    let subscripts = dimension(array, number).into_iter().flat_map(|it| it.lower..=it.upper());
    if reverse { single_column(subscripts.rev()) } else { single_column(subscripts) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dimensions_count_from_one() {
        let array = Array::of_integers("[2:3][4:4]={{1},{2}}");
        assert_eq!(bounds_text(&array).as_deref(), Some("[2:3][4:4]"));
        let lower_bounds = [i32::MIN, 0, 1, 2, 3].map(|number| dimension(&array, number).map(|it| it.lower));
        assert_eq!(lower_bounds, [None, None, Some(2), Some(4), None]);
    }

    #[test]
    fn joining_skips_or_replaces_nulls() -> Result<()> {
        let array = Array::of_integers("{NULL,1,NULL,2}");
        assert_eq!(join(&array, ",", None, &Settings::default())?, "1,2");
        assert_eq!(join(&array, ",", Some("*"), &Settings::default())?, "*,1,*,2");
        Ok(())
    }
}
