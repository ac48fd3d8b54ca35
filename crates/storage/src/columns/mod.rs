//! The column segment format: immutable files that hold a range of rows column by column.
//!
//! A segment is divided into *blocks* of rows, and each column of a block is one *chunk*. A scan skips blocks by their
//! bounds, filters the encoded values, and decodes only the rows that pass.
//!
//! Row keys are not stored. A search finds the block in the footer, and bisects it by encoding the keys of its rows.
//! There is no migration between versions of the format: a file with another version is rebuilt.
//!
//! Invariant: a segment holds the cells of its rows without loss. Types and defaults are applied when it is read, so
//! a scan returns what decoding the rows with the same table definition would return.

mod cache;
mod chunk;
mod decode;
mod encode;
mod filter;
mod footer;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod integer_set;
mod packed;
mod scan;
mod segment;
mod selection;
mod statistics;
mod writer;

pub use cache::ColumnCache;
pub use filter::{Filter, Predicate};
pub use scan::{BlockRows, ColumnScan};
pub use segment::Segment;
pub use statistics::{SKETCH_REGISTERS, Statistics};
pub use writer::SegmentWriter;

use atoll_model::{Error, ErrorKind};
use std::fmt::Display;

/// The maximum number of rows in a block.
pub const BLOCK_ROWS: usize = 8192;

fn corrupt(cause: impl Display) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("column segment is corrupted ({cause})"))
}
