//! Compares the crate `atoll-sql` with PostgreSQL. No part of the server depends on this crate.
//!
//! [`database`] adds the minimum around the parser, binder and evaluator that is needed to run SQL scripts, and
//! [`server`] makes it available to PostgreSQL clients. There are three comparisons: [`matrix`] for each built-in
//! function, [`syntax`] for the grammar, and [`random`] for generated statements.
//!
//! Invariant: no expected result is stored here. Each comes from a running PostgreSQL 15.

pub mod database;
pub mod matrix;
mod pair;
pub mod random;
pub mod reference;
pub mod report;
pub mod server;
pub mod syntax;

use atoll_model::{Error, Result, observe_internal_errors};
use std::panic::{self, AssertUnwindSafe};

/// The SQLSTATE of a panic. PostgreSQL never reports it, so the comparison fails.
const PANIC: &str = "XXBUG";

/// Runs `work`, and converts a panic to an error. An internal error becomes a panic, so that no caller can ignore it.
fn catch_panic<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    observe_internal_errors(|error, place| panic!("internal error at {place}: {error}"));
    panic::catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|payload| {
        let message = payload.downcast_ref::<String>().map(String::as_str);
        let message = message.or_else(|| payload.downcast_ref::<&str>().copied());
        Err(Error::with_sqlstate(PANIC, format!("panic: {}", message.unwrap_or("no message"))))
    })
}
