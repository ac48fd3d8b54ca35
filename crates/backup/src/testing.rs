//! An object store in memory, for this crate's tests.

use crate::RepositoryStore;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::objects::{ObjectBytes, ObjectEntry, ObjectStore};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// A store whose objects were all written at time 0.
#[derive(Default)]
pub(crate) struct MemoryStore {
    pub(crate) objects: Mutex<BTreeMap<String, Vec<u8>>>,
    /// The number of objects at which writes fail, and their error.
    pub(crate) limit: Mutex<Option<(usize, ErrorKind)>>,
}

impl MemoryStore {
    pub(crate) fn open() -> (Arc<MemoryStore>, RepositoryStore) {
        let memory = Arc::new(MemoryStore::default());
        (memory.clone(), RepositoryStore::new("memory", memory))
    }
}

#[dyn_async]
impl ObjectStore for MemoryStore {
    async fn write(&self, name: &str, bytes: ObjectBytes) -> Result<()> {
        let parts: Vec<Bytes> = bytes.try_collect().await?;
        let mut objects = self.objects.lock();
        if let Some((_, kind)) = self.limit.lock().filter(|(limit, _)| objects.len() >= *limit) {
            return Err(Error::new(kind, "injected failure"));
        }
        objects.insert(name.to_owned(), parts.concat());
        Ok(())
    }

    async fn read(&self, name: &str, range: Range<u64>) -> Result<ObjectBytes> {
        let objects = self.objects.lock();
        let object = objects.get(name).ok_or_else(|| Error::new(ErrorKind::NoRow, "no such object"))?;
        let part = object.get(range.start as usize..range.end as usize).map(Bytes::copy_from_slice);
        Ok(stream::iter([part.ok_or_else(|| Error::new(ErrorKind::Io, "too short"))]).boxed())
    }

    async fn remove(&self, name: &str) -> Result<()> {
        self.objects.lock().remove(name);
        Ok(())
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<ObjectEntry>> {
        let objects = self.objects.lock();
        // The order is reversed, because callers must not depend on it.
        let matching = objects.iter().rev().filter(|(name, _)| name.starts_with(prefix));
        let entries = matching
            .map(|(name, bytes)| Ok(ObjectEntry { name: name.clone(), bytes: bytes.len() as u64, written_at: 0 }));
        stream::iter(entries.collect::<Vec<_>>()).boxed()
    }

    async fn check(&self) -> Result<()> {
        Ok(())
    }
}
