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

use atoll_model::{Error, Result};
use std::panic::{self, AssertUnwindSafe};

/// Runs `work`, and converts a panic to an internal error.
fn catch_panic<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    panic::catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|payload| {
        let message = payload.downcast_ref::<String>().map(String::as_str);
        let message = message.or_else(|| payload.downcast_ref::<&str>().copied());
        Err(Error::internal(format!("panic: {}", message.unwrap_or("no message"))))
    })
}
