//! Decodes PostgreSQL's binary formats, as clients and sites send them. Each caller builds its own form of a value.
//!
//! Invariant: no input causes a panic. The errors are PostgreSQL's.

mod numeric;
mod reader;

pub use numeric::{NumericSign, RawNumeric};
pub use reader::{ArrayHeader, NULL_LENGTH, Reader, read_exactly};
