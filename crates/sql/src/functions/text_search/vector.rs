//! The functions that change and inspect a `tsvector`.
//!
//! Invariant: a lexeme without positions has no weight, so functions on weights leave it as it is or drop it.

use crate::catalog::TypeId;
use crate::functions::registry::{Registry, scalar_functions, set_functions};
use crate::functions::string::build::text_array;
use crate::types::extended::tsvector::{Builder, Lexeme, Occurrence, WEIGHTS, weight_of};
use crate::types::{Array, Datum, TsVector};
use atoll_model::{Error, ErrorKind, Result};
use std::collections::HashSet;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "tsvector_length" (vector: &TsVector) => vector.lexemes().len() as i32;
        "tsvector_strip" (vector: &TsVector) => vector.edited(|_, occurrences| {
            occurrences.clear();
            true
        });
        "tsvector_setweight" | "tsvector_setweight_by_filter" (vector: &TsVector, letter: u8, only: Option<&Array>) =>
            set_weight(vector, weight(letter)?, only);
        "tsvector_filter" (vector: &TsVector, letters: &Array) => filter(vector, letters)?;
        "tsvector_delete_str" (vector: &TsVector, lexeme: &str) => vector.edited(|text, _| text != lexeme);
        "tsvector_delete_arr" (vector: &TsVector, lexemes: &Array) => {
            let deleted = strings(lexemes);
            vector.edited(|text, _| !deleted.contains(text))
        };
        "tsvector_concat" (a: &TsVector, b: &TsVector) => concatenate(a, b)?;
        "tsvector_to_array" (vector: &TsVector) => text_array(vector.lexemes().iter().map(|it| it.text.clone()))?;
        "array_to_tsvector" (lexemes: &Array) => from_array(lexemes)?;
    }
    set_functions! { registry, call;
        "tsvector_unnest" (vector: &TsVector) =>
            Box::new(vector.lexemes().iter().map(row).collect::<Vec<_>>().into_iter().map(Ok));
    }
}

fn weight(letter: u8) -> Result<u8> {
    let letter = char::from(letter);
    weight_of(letter).ok_or_else(|| Error::invalid_value(format!("unrecognized weight: \"{}\"", letter.escape_debug())))
}

/// Returns the elements that are not NULL.
fn strings(array: &Array) -> HashSet<&str> {
    array.elements().iter().filter_map(|element| element.try_get()).collect()
}

fn null_element(array: &str) -> Error {
    Error::new(ErrorKind::NullValueNotAllowed, format!("{array} array may not contain nulls"))
}

fn set_weight(vector: &TsVector, weight: u8, only: Option<&Array>) -> TsVector {
    let only = only.map(strings);
    vector.edited(|text, occurrences| {
        if only.as_ref().is_none_or(|only| only.contains(text)) {
            occurrences.iter_mut().for_each(|occurrence| occurrence.weight = weight);
        }
        true
    })
}

fn filter(vector: &TsVector, letters: &Array) -> Result<TsVector> {
    let mut is_kept = [false; 4];
    for letter in letters.elements() {
        is_kept[usize::from(weight(letter.get::<Option<u8>>()?.ok_or_else(|| null_element("weight"))?)?)] = true;
    }
    Ok(vector.edited(|_, occurrences| {
        occurrences.retain(|occurrence| is_kept[usize::from(occurrence.weight)]);
        !occurrences.is_empty()
    }))
}

fn concatenate(first: &TsVector, second: &TsVector) -> Result<TsVector> {
    let last = first.lexemes().iter().filter_map(|lexeme| lexeme.occurrences.last()).max();
    let mut builder = Builder::default();
    for (vector, offset) in [(first, 0), (second, last.map_or(0, |last| last.position))] {
        let shifted = |old: &Occurrence| Occurrence::new(usize::from(old.position + offset), old.weight);
        for lexeme in vector.lexemes() {
            builder.add(&lexeme.text, lexeme.occurrences.iter().map(shifted))?;
        }
    }
    Ok(builder.finish())
}

fn from_array(lexemes: &Array) -> Result<TsVector> {
    let mut builder = Builder::default();
    for lexeme in lexemes.elements() {
        match lexeme.get::<Option<&str>>()?.ok_or_else(|| null_element("lexeme"))? {
            "" => return Err(Error::new(ErrorKind::ZeroLengthString, "lexeme array may not contain empty strings")),
            text => builder.add(text, [])?,
        }
    }
    Ok(builder.finish())
}

fn row(lexeme: &Lexeme) -> Vec<Datum> {
    let array = |ty: TypeId, element: fn(&Occurrence) -> Datum| {
        let elements: Vec<Datum> = lexeme.occurrences.iter().map(element).collect();
        Datum::from((!elements.is_empty()).then(|| Array::from_elements(ty, elements)))
    };
    vec![
        lexeme.text.clone().into(),
        array(TypeId::INT2, |occurrence| occurrence.position.cast_signed().into()),
        array(TypeId::TEXT, |occurrence| WEIGHTS[usize::from(occurrence.weight)].to_string().into()),
    ]
}
