//! Reads and writes the objects of a repository.
//!
//! Invariant: a missing, short or altered object is a `DataCorrupted` error that names it. A store that is merely
//! unreachable never causes that error.

use crate::job::blocking;
use crate::keys::Key;
use crate::manifest::{BACKUP_FORMAT, BackupSummary, Chunk, Manifest, ObjectRef, SUMMARIES, sha256, time_of_id};
use crate::{chunk, delta, envelope};
use atoll_model::{CATALOG_FORMAT, Error, ErrorKind, Result, Row, Table, probes};
use atoll_ports::join::join_all;
use atoll_ports::objects::{ObjectEntry, ObjectStore};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

/// The number of summaries that are read at a time.
const CONCURRENT_SUMMARIES: usize = 16;

/// An open repository. Every method may fail with the errors of its [`ObjectStore`].
#[derive(Clone)]
pub struct RepositoryStore {
    pub(crate) name: Arc<str>,
    pub(crate) objects: Arc<dyn ObjectStore>,
    /// The key with which `objects` encrypts, if it does.
    pub(crate) key: Option<Arc<Key>>,
}

impl RepositoryStore {
    /// Wraps an object store as it is. The name appears in errors.
    pub(crate) fn new(name: &str, objects: Arc<dyn ObjectStore>) -> Self {
        RepositoryStore { name: name.into(), objects, key: None }
    }

    /// Returns the same repository, accessed through a wrapper around its object store.
    pub(crate) fn with_objects(&self, objects: Arc<dyn ObjectStore>) -> Self {
        RepositoryStore { name: self.name.clone(), objects, key: self.key.clone() }
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    /// Returns the text that stands for a checksum in the name of an object. It changes with the key, so a backup
    /// reuses no chunk of an earlier key.
    pub(crate) fn fingerprint(&self, checksum: &str) -> String {
        self.key.as_ref().map_or_else(|| checksum.to_owned(), |key| key.conceal(checksum))
    }

    /// Returns the repository's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the underlying store. In an encrypted repository, it encrypts and decrypts.
    pub fn objects(&self) -> &Arc<dyn ObjectStore> {
        &self.objects
    }

    /// Writes an object durably.
    pub async fn write(&self, name: &str, bytes: Vec<u8>) -> Result<()> {
        self.objects.write(name, stream::iter([Ok(Bytes::from(bytes))]).boxed()).await
    }

    /// Writes an object durably, and returns the reference with which to [get](Self::get) it.
    pub async fn put(&self, name: String, bytes: Vec<u8>) -> Result<ObjectRef> {
        let (sha256, bytes) = blocking(move || Ok((sha256(&bytes), bytes))).await?;
        let object = ObjectRef { name, bytes: bytes.len() as u64, sha256 };
        self.write(&object.name, bytes).await.map(|()| object)
    }

    /// Reads an object and compares its checksum.
    pub async fn get(&self, object: &ObjectRef) -> Result<Vec<u8>> {
        let bytes = self.read(&object.name, object.bytes).await?;
        let (actual, bytes) = blocking(move || Ok((sha256(&bytes), bytes))).await?;
        if actual == object.sha256 { Ok(bytes) } else { Err(self.damaged(&object.name, "its checksum does not match")) }
    }

    /// Reads an object of a known size, without checking its content.
    pub async fn read(&self, name: &str, bytes: u64) -> Result<Vec<u8>> {
        let read = async { self.objects.read(name, 0..bytes).await?.try_collect::<Vec<Bytes>>().await };
        match read.await {
            Ok(parts) => Ok(parts.concat()),
            Err(error) => Err(self.diagnose(name, bytes, error).await),
        }
    }

    /// Determines whether a read has failed because the object is missing or too short.
    pub(crate) async fn diagnose(&self, name: &str, bytes: u64, error: Error) -> Error {
        match error.kind() {
            ErrorKind::NoRow => {
                let message = format!("object \"{name}\" is missing from repository \"{}\"", self.name);
                Error::new(ErrorKind::DataCorrupted, message)
            }
            ErrorKind::Io => match self.list(name).try_next().await {
                Ok(Some(entry)) if entry.bytes < bytes => {
                    self.damaged(name, format!("it is truncated to {} of {bytes} bytes", entry.bytes))
                }
                _ => error,
            },
            _ => error,
        }
    }

    /// Lists the objects whose names start with `prefix`, in any order.
    pub fn list(&self, prefix: &str) -> BoxStream<'static, Result<ObjectEntry>> {
        self.objects.list(prefix)
    }

    /// Removes an object if it exists.
    pub async fn remove(&self, name: &str) -> Result<()> {
        self.objects.remove(name).await
    }

    /// Returns the error for an object with the wrong content.
    pub fn damaged(&self, name: &str, reason: impl Display) -> Error {
        let message = format!("object \"{name}\" in repository \"{}\" is damaged: {reason}", self.name);
        Error::new(ErrorKind::DataCorrupted, message)
    }

    /// Returns the backups of all clusters, oldest first. Fails if a summary is unreadable.
    pub async fn backups(&self) -> Result<Vec<BackupSummary>> {
        self.summaries().await?.into_iter().map(|(_, summary)| summary).collect()
    }

    /// Returns the ID of each backup and the result of reading its summary, oldest first.
    pub(crate) async fn summaries(&self) -> Result<Vec<(String, Result<BackupSummary>)>> {
        let entries: Vec<(String, u64)> = self.summary_sizes().await?.into_iter().collect();
        let mut results = vec![];
        for group in entries.chunks(CONCURRENT_SUMMARIES) {
            results.extend(join_all(group.iter().map(|(id, bytes)| self.summary(id, *bytes))).await);
        }
        let mut summaries: Vec<_> = entries.into_iter().map(|(id, _)| id).zip(results).collect();
        if summaries.iter().any(|(_, summary)| summary.is_err()) {
            // Retention may have removed a backup since the listing.
            let remaining = self.summary_sizes().await?;
            summaries.retain(|(id, _)| remaining.contains_key(id));
        }
        Ok(summaries)
    }

    /// Returns the backup with this ID, or else the newest. It never falls back to an older backup.
    ///
    /// # Errors
    /// `UndefinedObject` if there is no such backup.
    pub async fn find(&self, id: Option<&str>) -> Result<BackupSummary> {
        let sizes = self.summary_sizes().await?;
        if let Some((id, bytes)) = id.map_or(sizes.last_key_value(), |id| sizes.get_key_value(id)) {
            return self.summary(id, *bytes).await;
        }
        let message = match id {
            Some(id) => format!("backup \"{id}\" does not exist in repository \"{}\"", self.name),
            None => format!("repository \"{}\" has no backups", self.name),
        };
        Err(Error::new(ErrorKind::UndefinedObject, message))
    }

    /// Returns the size of each summary, by the ID of its backup.
    pub(crate) async fn summary_sizes(&self) -> Result<BTreeMap<String, u64>> {
        let mut entries = self.list(SUMMARIES);
        let mut sizes = BTreeMap::new();
        while let Some(entry) = entries.try_next().await? {
            if let Some(id) = entry.name.strip_prefix(SUMMARIES).filter(|id| time_of_id(id).is_some()) {
                sizes.insert(id.to_owned(), entry.bytes);
            }
        }
        Ok(sizes)
    }

    pub(crate) async fn summary(&self, id: &str, bytes: u64) -> Result<BackupSummary> {
        let name = format!("{SUMMARIES}{id}");
        let object = self.read(&name, bytes).await?;
        let summary: BackupSummary = self.decode(&name, move || open_json(BACKUP_FORMAT, &object)).await?;
        if summary.id == id { Ok(summary) } else { Err(self.damaged(&name, "it describes another backup")) }
    }

    /// Reads the manifest of a backup.
    pub async fn manifest(&self, backup: &BackupSummary) -> Result<Manifest> {
        let object = self.get(&backup.manifest).await?;
        self.decode(&backup.manifest.name, move || open_json(CATALOG_FORMAT, &object)).await
    }

    /// Reads the rows of a chunk. `table` is the definition in the manifest's catalog.
    pub async fn rows(&self, table: &Arc<Table>, chunk: &Chunk) -> Result<Vec<Row>> {
        let base = match &chunk.base {
            Some(base) => {
                probes::rare("backup: a chunk is read from a delta");
                Some(self.payload(base).await?)
            }
            None => None,
        };
        let object = self.get(&chunk.object).await?;
        let table = table.clone();
        let count = chunk.rows;
        let decode = move || {
            let payload = match base {
                Some(base) => delta::apply(&base, &object)?,
                None => envelope::decompress(&object)?,
            };
            chunk::decode(&table, count, &payload)
        };
        self.decode(&chunk.object.name, decode).await
    }

    /// Reads and decompresses a whole chunk.
    pub(crate) async fn payload(&self, chunk: &ObjectRef) -> Result<Vec<u8>> {
        let frame = self.get(chunk).await?;
        self.decode(&chunk.name, move || envelope::decompress(&frame)).await
    }

    /// Runs a decoder on the blocking pool, and adds the object's name to a report of damage.
    pub async fn decode<T: Send + 'static>(
        &self,
        name: &str,
        decoder: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let decoded = blocking(decoder).await;
        decoded
            .map_err(|error| if error.kind() == ErrorKind::DataCorrupted { self.damaged(name, error) } else { error })
    }
}

fn open_json<T: DeserializeOwned>(max_format: u32, object: &[u8]) -> Result<T> {
    serde_json::from_slice(&envelope::open(max_format, object)?).map_err(envelope::corrupted)
}
