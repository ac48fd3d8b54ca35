//! A recursive descent parser. Each grammar rule is a function that takes the token cursor, [`Parser`].
//!
//! Invariant: no rule backtracks. A rule consumes a token only if some valid statement continues with it, so a syntax
//! error is reported at the same token as in PostgreSQL.

mod call;
mod clauses;
mod constant;
mod cursor;
pub(super) mod dml;
pub(super) mod expr;
mod from;
mod json;
mod lenient;
pub(super) mod names;
pub(super) mod precedence;
mod predicate;
mod primary;
pub(super) mod query;
mod select;
mod special;
mod statement;
pub(super) mod types;
mod window;
mod with;

pub(super) use cursor::Parser;
pub(super) use lenient::Grammar;
pub(super) use statement::{function_body, statement};
