//! Object stores, which hold named, immutable byte strings in local files or in a remote service.

use atoll_macros::dyn_async;
use atoll_model::Result;
use bytes::Bytes;
use futures::stream::BoxStream;
use std::ops::Range;

/// The content of an object, as a stream of chunks.
pub type ObjectBytes = BoxStream<'static, Result<Bytes>>;

/// An object store.
#[dyn_async]
pub trait ObjectStore: Send + Sync {
    /// Checks that a remote store is reachable and accepts the credentials.
    ///
    /// # Errors
    /// `SiteUnavailable`, `InvalidPassword`.
    async fn check(&self) -> Result<()>;

    /// Writes an object under an unused name. On success the object is complete and durable. If the call fails or is
    /// cancelled, no object exists under that name. A bucket also accepts a used name, and replaces the object
    /// atomically.
    ///
    /// # Errors
    /// Any error from `bytes`, or `DiskFull`, `Io` or `SiteUnavailable`.
    async fn write(&self, name: &str, bytes: ObjectBytes) -> Result<()>;

    /// Reads a byte range of an object.
    ///
    /// # Errors
    /// `NoRow` if the object does not exist. `Io`, from the call or the stream, if it is too short. `SiteUnavailable`.
    async fn read(&self, name: &str, range: Range<u64>) -> Result<ObjectBytes>;

    /// Removes an object if it exists.
    ///
    /// # Errors
    /// `Io`, `SiteUnavailable`.
    async fn remove(&self, name: &str) -> Result<()>;

    /// Lists the objects whose names start with `prefix`, in any order. A partial object that a crash has left has a
    /// name that ends in `.part`.
    fn list(&self, prefix: &str) -> BoxStream<'static, Result<ObjectEntry>>;
}

/// An entry in an object listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectEntry {
    /// The object's name.
    pub name: String,
    /// The object's size.
    pub bytes: u64,
    /// The time at which it was written, in microseconds since the Unix epoch.
    pub written_at: i64,
}
