//! Atoll's embedded storage engine: rows and indexes with multi-version concurrency control on an LSM tree.
//!
//! Each node has one [`Store`] for all of its embedded sites, so a transaction that spans several of them needs only
//! one durable write. [`kv`] is the transactional key-value layer, and [`rows`] implements tables on top of it.

pub mod kv;
pub mod rows;

pub use kv::{
    FragmentSize, Isolation, LockMode, LockWait, Slice, Space, Store, StoreOptions, StoredValue, Txn, TxnOptions, View,
};
