//! Collections that continue in spill files when they outgrow their share of memory.
//!
//! | Type | Holds |
//! |---|---|
//! | [`Spool`] | A list |
//! | [`SortedRuns`] | Items that are read in ascending order |
//! | [`SpillMap`] | A value for each key |
//!
//! Their methods block for file I/O, as reads of the embedded store do, so they can be called under a mutex. A small
//! spool or map allocates no more than a `Vec` or a `HashMap`.
//!
//! Invariants:
//! - The files count toward the node's limit on spill space, and toward that of the role that creates them.
//! - A file lives as long as the collections and readers that use it. Its format never outlives the process.

mod allowance;
mod codec;
mod list;
mod map;
mod pages;
mod sorted;
mod space;
#[cfg(test)]
mod tests;

pub use allowance::Allowance;
pub use codec::{Bytes, Codec, Flags, Rows, decode, encode};
pub use list::{IntoIter, Spool};
pub use map::SpillMap;
pub use sorted::{Merge, SortedRuns};
pub use space::{SpillFile, SpillSpace};
