//! Objects: bytes under a name, written once and never changed, as files of this process or at an object store.

use atoll_macros::dyn_async;
use atoll_model::Result;
use bytes::Bytes;
use futures::stream::BoxStream;
use std::ops::Range;

/// An object's bytes, in pieces.
pub type ObjectBytes = BoxStream<'static, Result<Bytes>>;

/// A place of objects.
#[dyn_async]
pub trait ObjectStore: Send + Sync {
    /// Checks that a remote store is reachable and accepts the credentials.
    ///
    /// # Errors
    /// `SiteUnavailable`, `InvalidPassword`.
    async fn check(&self) -> Result<()> {
        Ok(())
    }

    /// Writes an object under a name that has none. It is there as a whole, and stays over a crash, when this returns; if it fails, or is given up, nothing is there under that name.
    ///
    /// # Errors
    /// That of the bytes; `DiskFull`, `Io`, `SiteUnavailable`.
    async fn write(&self, name: &str, bytes: ObjectBytes) -> Result<()>;

    /// A part of an object.
    ///
    /// # Errors
    /// `NoRow`: there is none of that name; `Io`, here or in the stream: it has less; `SiteUnavailable`.
    async fn read(&self, name: &str, range: Range<u64>) -> Result<ObjectBytes>;

    /// Removes an object, if it is there.
    ///
    /// # Errors
    /// `Io`, `SiteUnavailable`.
    async fn remove(&self, name: &str) -> Result<()>;

    /// All objects, and what writes that were given up have left.
    fn list(&self) -> BoxStream<'static, Result<ObjectEntry>>;
}

/// An object in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectEntry {
    /// Its name.
    pub name: String,
    /// When it was written: microseconds since 1970.
    pub written: i64,
}
