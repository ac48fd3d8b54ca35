//! Rows and indexes on top of the key-value layer.
//!
//! Keys in a site's key space have the layout `[fragment: 4 bytes, big endian][index: 2 bytes, big endian][key]`. Index
//! 0 holds the rows, ordered by the table's key. The other indexes hold entries that point to a row's key. A fragment
//! is therefore one contiguous range and is dropped by purging its prefix. That includes its [`large`] values.
//! The additional data of leaderless tables is described in `leaderless`.

mod batch;
mod batch_locks;
mod codec;
mod collated;
mod column;
mod context;
mod derived;
mod derived_index;
mod entry;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod index_build;
mod index_check;
mod key;
mod key_type;
pub mod large;
mod leaderless;
mod outdated;
mod read;
mod row;
mod terms;
mod value_check;
mod write;
mod write_check;

pub(crate) use batch::BatchBuilder;
pub use codec::TableCodec;
pub(crate) use column::ColumnBuilder;
pub use context::WriteContext;
pub use index_build::{EntrySort, IndexBuild, MergedEntries, ScannedRows};
pub(crate) use key::rescale_exact;
pub use key::{encode_value, key_prefix};
pub(crate) use key_type::encode_key_cell;
pub use leaderless::{LeaderlessReplica, PendingLog, Transfer};
pub use read::{DecodedRows, RowBatches, ScanPlan};
pub(crate) use row::integer_cell;
pub use row::{Cell, RowEncoder, RowReader, encode_row};
pub use value_check::ValueDamage;
pub use write::{Change, RowLockResult};
