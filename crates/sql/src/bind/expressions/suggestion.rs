//! Hints for a column that does not exist.
//!
//! Invariant: a suggested column differs from the name in at most half of its characters.

use crate::bind::scope::Item;
use crate::syntax::quote_literal;
use atoll_model::{Cause, Error, unicode};

/// Adds a hint with the column of `items` whose name is closest to `name`, if one is close enough.
pub(super) fn with_similar_column<'a>(error: Error, name: &str, items: impl Iterator<Item = &'a Item>) -> Error {
    let name = unicode::to_lowercase(name);
    let columns = items.flat_map(|item| item.columns.iter().map(move |(column, _)| (&item.name, column)));
    let closest = columns
        .map(|(table, column)| (edit_distance(&name, &unicode::to_lowercase(column)), table, column))
        .filter(|(distance, _, column)| *distance <= column.len().max(name.len()) / 2)
        .min_by_key(|(distance, ..)| *distance);
    let Some((_, table, column)) = closest else { return error };
    let qualifier = table.as_ref().map(|table| format!("{table}.")).unwrap_or_default();
    error.hint(format!("Perhaps you meant to reference the column \"{qualifier}{column}\"."))
}

/// Adds a hint if the missing column is in double quotes, and may thus be meant as a string.
pub(crate) fn with_string_quotes(error: Error, text: &str) -> Error {
    let rest = error.position_in_statement().and_then(|offset| text.get(offset as usize..));
    let Some((name, after)) = rest.and_then(|rest| rest.strip_prefix('"')?.split_once('"')) else { return error };
    let has_inner_quote = after.starts_with('"');
    if error.cause() != Cause::UnknownColumn || error.hint_text().is_some() || has_inner_quote {
        return error;
    }
    let literal = quote_literal(name);
    error.hint(format!("Double quotes denote a column name. Use single quotes for a string literal: {literal}."))
}

fn edit_distance(first: &str, second: &str) -> usize {
    let mut row: Vec<usize> = (0..=second.chars().count()).collect();
    for (i, a) in first.chars().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, b) in second.chars().enumerate() {
            let next = (diagonal + usize::from(a != b)).min(row[j] + 1).min(row[j + 1] + 1);
            diagonal = std::mem::replace(&mut row[j + 1], next);
        }
    }
    row[row.len() - 1]
}
