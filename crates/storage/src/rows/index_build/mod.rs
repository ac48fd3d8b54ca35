//! Builds an index over the existing rows of a fragment, without writing the rows.
//!
//! Each build [computes the entries](entries) of all rows, and gives them to the external sort of a transaction's write
//! set. If the table is locked, that transaction [commits them](blocking). Otherwise it only [sorts](sort) them, and
//! short transactions [merge] them into the index while writers maintain it.
//!
//! A sorted entry may be outdated by then. A writer therefore locks each entry that it removes, even one that is not
//! in the index yet, and stores a record of the [removal](removals). The merge locks the entry too, and omits it if it
//! has a record. If the row has got the same entry again, its writer has stored that. The records have an index number
//! of their own, and are purged like a dropped index once the index is valid.
//!
//! Invariant: every stored entry matches its row at all times. Writers can thus enforce uniqueness against the entries
//! so far, and a build can be interrupted and repeated. Test: `merged_entries_match_the_rows_despite_writers`.

mod blocking;
mod entries;
mod merge;
mod removals;
mod sort;

pub use blocking::IndexBuild;
pub use entries::ScannedRows;
pub use merge::MergedEntries;
pub use sort::EntrySort;
