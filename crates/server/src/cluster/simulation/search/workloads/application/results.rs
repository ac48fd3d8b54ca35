//! Reads the values and errors of statements. A value of the wrong type causes a panic, which fails the run.

use atoll_model::{Row, Value};

use crate::cluster::simulation::search::workload::{Failure, Verdict};

pub fn integer_at(row: &Row, position: usize) -> i64 {
    match row[position] {
        Value::Int4(number) => number.into(),
        Value::Int8(number) => number,
        _ => panic!("column {position} of {row:?} is not an integer"),
    }
}

/// Like [`integer_at`], for a key or an ID.
pub fn index_at(row: &Row, position: usize) -> usize {
    usize::try_from(integer_at(row, position)).expect("no workload stores a negative key")
}

/// Returns an empty text for NULL.
pub fn text_at(row: &Row, position: usize) -> &str {
    match &row[position] {
        Value::Text(text) => text,
        Value::Null => "",
        _ => panic!("column {position} of {row:?} is not a text"),
    }
}

pub fn has_sqlstate<T>(result: &Verdict<T>, sqlstate: &str) -> bool {
    matches!(result, Err(Failure::Statement(error)) if error.sqlstate() == sqlstate)
}
