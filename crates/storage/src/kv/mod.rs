//! The transactional key-value layer. The row layer ([`crate::rows`]) defines the meaning of keys and values.
//!
//! The LSM engine (fjall) retains every version of a key that an open snapshot can see and drops the others during
//! compaction. An LSM snapshot is therefore the MVCC read view, and no vacuum is needed. Each stored value starts with
//! its commit timestamp (8 bytes, little-endian), which is used to compare versions.
//! Reads at an earlier time, or at a time of the whole cluster, use the undo log instead ([`PastView`]).
//!
//! The committer updates everything that must agree with a snapshot before it publishes one: the caches of rows and
//! ranges, the gaps, the undo log and the logs of column segments. It detects a nearly full disk before it writes. The
//! remaining space is reserved for prepared transactions, and for the writes that keep a node in its cluster.
//!
//! Row locks are keyed by table and key, regardless of fragment or replica, so they also enforce uniqueness across
//! fragments. An insert locks its key and unique values and then checks committed data, so it needs no predicate locks.
//!
//! Uncommitted writes are held in memory, and those of a large transaction spill to disk (`writes.rs`). Such a
//! transaction bypasses the journal, and builds its SSTables while others commit (`bulk.rs`). An index that is small
//! for its tree uses the journal, because new tables would cause a compaction that costs more.

mod backpressure;
mod builds;
mod bulk;
mod cleanup;
mod commit;
mod compaction;
mod compactor;
mod cursor;
mod damage;
mod debt;
mod deferred;
mod dense_ranges;
mod error;
mod export;
mod format;
mod free_space;
mod gaps;
mod hashing;
mod ingest;
mod ingestion;
mod inventory;
mod journal;
mod journal_end;
mod journal_file;
mod keys;
mod layers;
mod levels;
mod locks;
mod lookups;
mod memtables;
mod numbering;
mod options;
mod past_view;
mod piece;
mod prepared;
mod purge;
mod purge_locks;
mod range_cache;
mod reads;
mod record;
mod record_file;
mod repair;
mod request;
mod responder;
mod row_cache;
mod salvage;
mod scan;
mod sealing;
mod shared;
mod sink;
mod site_writes;
mod snapshots;
mod sorted;
mod space;
mod spill;
mod stamped;
mod stats;
mod store;
mod survey;
mod tables;
mod tracking;
mod tree_files;
mod tree_options;
mod tree_version;
mod txn;
mod undo;
mod unsorted;
mod value;
mod versioning;
mod view;
mod writeback;
mod writes;

pub use atoll_scheduler::Priority;
pub use export::{CopiedRange, Export};
pub use fjall::Slice;
pub(crate) use keys::KeySpan;
pub use locks::{LockMode, LockWait};
pub(crate) use lookups::Lookups;
pub use options::{SegmentOptions, StoreOptions};
pub use past_view::PastView;
pub use record_file::DIRECTORY as PREPARED_DIRECTORY;
pub use repair::{StoppedSpace, repair_trees};
pub(crate) use row_cache::PREFETCH_KEYS;
pub use salvage::Fragments;
pub(crate) use salvage::copy_readable;
pub use scan::Scan;
pub use space::Space;
pub use stamped::stamped_key;
pub use stats::FragmentSize;
pub use store::Store;
pub(crate) use survey::Survey;
pub(crate) use tracking::{TrackedRange, Tracker};
pub use txn::{Isolation, Txn, TxnOptions, Writer};
pub use value::StoredValue;
pub use versioning::Timing;
pub use view::View;
