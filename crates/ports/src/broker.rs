//! Brokers: servers that keep topics as partitions of numbered records, as Kafka does.
//!
//! Invariant: a reader gives each committed record from its offsets on, once and in its partition's order, or fails. It skips nothing, and
//! keeps no position at the broker: that belongs to whoever commits what was made of the records.

use atoll_macros::dyn_async;
use atoll_model::Result;
use std::ops::Range;
use std::time::Duration;

/// A record that is to be sent.
#[derive(Clone, Debug)]
pub struct NewRecord {
    /// Records of one key go to one partition; those without, to the first.
    pub key: Option<String>,
    /// What it says.
    pub value: String,
}

/// A record that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Its partition.
    pub partition: i32,
    /// Its number there.
    pub offset: i64,
    /// Its timestamp: microseconds since 1970.
    pub time: i64,
    /// The record's key, if it has one.
    pub key: Option<Vec<u8>>,
    /// The payload. `None` for a tombstone, which marks its key as deleted.
    pub value: Option<Vec<u8>>,
}

/// What a reader has come to.
#[derive(Debug)]
pub struct Fetched {
    /// The next records: a bounded number, or none, if none came for a moment.
    pub records: Vec<Record>,
    /// For each partition, the offset before which all is read. Not every offset has a record.
    pub offsets: Vec<i64>,
    /// It has been at the end of every partition.
    pub caught_up: bool,
}

/// A broker. Each call may fail with `SiteUnavailable`, `InvalidPassword`, `InsufficientPrivilege`, and `UndefinedObject` for a topic that is gone.
#[dyn_async]
pub trait Broker: Send + Sync {
    /// Makes a topic, unless it is there. Without `retention`, it keeps its records for good.
    async fn create(&self, topic: &str, partitions: u32, retention: Option<Duration>) -> Result<()>;

    /// For each partition, the offsets that can be read.
    async fn extents(&self, topic: &str) -> Result<Vec<Range<i64>>>;

    /// Sends records, and returns when all replicas in sync have them.
    ///
    /// # Errors
    /// `ProgramLimit`: one is too large; `InvalidParameterValue`: the broker has rejected them;
    /// `StatementCompletionUnknown` (indeterminate): some may have arrived. After any other, none has.
    async fn send(&self, topic: &str, records: Vec<NewRecord>) -> Result<()>;

    /// Begins to read each partition at an offset.
    async fn read(&self, topic: &str, offsets: &[i64]) -> Result<Box<dyn Reader>>;
}

/// Reads one topic. After an error, or a call that was given up, it is of no use.
#[dyn_async]
pub trait Reader: Send {
    /// Goes on.
    ///
    /// # Errors
    /// The broker's; `NotInPrerequisiteState`: an offset is not among those that it has.
    async fn fetch(&mut self) -> Result<Fetched>;
}
