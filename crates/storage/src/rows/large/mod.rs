//! Large values, which are stored apart from their rows.
//!
//! A value above [`MAX_INLINE_BYTES`](atoll_model::MAX_INLINE_BYTES) in a
//! [separable](atoll_model::Table::separable_positions) column is cut into *chunks*, and its row has a *reference*
//! instead. Such a row is *split*. An update that keeps the value writes only the row. Chunks are ordinary keys of the
//! fragment, so snapshots, the undo log, the log of a replica group and a purge need to know nothing about them.
//!
//! References never leave the store. [`RowReader`](super::RowReader) rejects a split row, so code that does not know
//! about them cannot mistake one for a value. A caller gets the value, or an [`UnreadValue`](atoll_model::UnreadValue)
//! if it has said that it does not need the column.
//!
//! Invariants:
//! - In every snapshot, the chunks of a live column are exactly those of its references.
//!   Checked in `write::check_chunks`. Test: `rows_with_large_values_match_the_model`.
//! - A transaction that changes chunks also writes or deletes their row. Locks, conflicts, read sets and the tracking
//!   of changed rows therefore cover the chunks. Checked in `write_check::check_writes`.
//! - A value is read in the same view as its row, and checked against the reference.
//!   Tests: `rows_with_large_values_match_the_model`, `check_finds_missing_and_orphaned_values`.
//!
//! Nothing reads the references of a dropped column. [`purge_column`] deletes its chunks.

mod format;
mod purge;
mod read;
mod write;

pub use format::key_range;
pub(crate) use format::{SplitRow, column_prefix, inline_part, parse_chunk_key, whole_size};
pub use purge::purge_column;
pub(crate) use read::LargeValues;
