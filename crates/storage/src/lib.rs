//! Atoll's embedded storage engine: rows and indexes with multi-version concurrency control on an LSM tree.
//!
//! Each node has one [`Store`] for all of its embedded sites, so a transaction that spans several of them needs only
//! one durable write. [`kv`] is the transactional key-value layer, and [`rows`] implements tables on top of it.
//! [`segments`] keeps disposable copies of the rows for analytical scans, in the file format of [`columns`]. [`log`]
//! stores the logs of replica groups, and [`vectors`] keeps the graphs of vector indexes.

pub mod columns;
mod delay;
mod disk_space;
mod end_record;
mod error;
pub mod kv;
pub mod log;
mod paced_reader;
mod page_cache;
pub mod rows;
pub mod segments;
mod synced_writer;
pub mod vectors;
mod verify;

pub use end_record::EndRecord;
pub use kv::{
    FragmentSize, Isolation, LockMode, LockWait, SegmentOptions, Slice, Space, Store, StoreOptions, StoredValue, Txn,
    TxnOptions, View,
};
pub use verify::{Losses, StoppedStore};

#[cfg(test)]
use atoll_defects as _;
