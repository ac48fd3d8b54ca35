//! Encrypts all objects of a repository, below the formats of backups and the change log.
//!
//! | Object | Content |
//! |---|---|
//! | `encrypted/NAME` | The object `NAME`, in [blocks] |
//! | `encrypted/keys/GENERATION_ID` | Empty. It records that the key with this ID has been used |
//! | `backups/19700101-000000.000-0000`, `data`, `log` | Barriers for releases without encryption |
//!
//! The repository's option decides whether to encrypt, so neither a node without a key nor the contents of the location
//! can turn encryption off. A new key changes the names of all chunks. The first backup with it is therefore a full
//! one, which also writes the blobs and the catalogs of the log again.
//!
//! Invariant: a location is encrypted entirely or not at all. A writer has the location's newest key, and records its
//! own key before it uses it. A node with the wrong key file therefore writes nothing.

mod blocks;
#[cfg(test)]
mod tests;

use crate::keys::{Key, KeyFile, KeyId};
use crate::manifest::SUMMARIES;
use crate::store::RepositoryStore;
use crate::{claims, envelope};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Repository, Result};
use atoll_ports::objects::{ObjectBytes, ObjectEntry, ObjectStore};
use blocks::PendingRead;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::OnceCell;

const ROOT: &str = "encrypted/";
const KEYS: &str = "encrypted/keys/";

/// The only summary that release 0.3.0 finds. Its format makes that release ask for a newer one.
const BARRIER_SUMMARY: &str = "backups/19700101-000000.000-0000";
const BARRIER_FORMAT: u32 = 2;

/// Files with the names of the directories in which release 0.3.0 would store unencrypted rows.
const BARRIER_FILES: [&str; 2] = ["data", "log"];

/// Checks that a location may be used without encryption.
///
/// # Errors
/// `NotInPrerequisiteState` if it is encrypted, or any error from the store.
pub(crate) async fn check_unencrypted(location: &RepositoryStore) -> Result<()> {
    if used_keys(location).await?.is_empty() {
        return Ok(());
    }
    Err(Error::new(ErrorKind::NotInPrerequisiteState, format!("repository \"{}\" is encrypted", location.name()))
        .hint("Specify the option encrypted 'on'. A command that needs no server takes --key-file instead."))
}

/// The decrypted view of a location. It reports an altered or truncated object as `DataCorrupted`.
pub(crate) struct EncryptedStore {
    location: RepositoryStore,
    file: KeyFile,
    /// The result of [`used_keys`] when the store was opened.
    used: Vec<(u64, KeyId)>,
    /// Set once the current key may be used for writing.
    prepared: OnceCell<()>,
}

impl EncryptedStore {
    /// Opens a location that is encrypted or empty, without writing to it.
    ///
    /// # Errors
    /// - `ConfigurationFile` if there is no key file, or it has none of the location's keys.
    /// - `NotInPrerequisiteState` if the location is used without encryption.
    /// - Any error from the store.
    pub(crate) async fn open(location: RepositoryStore, key_file: Option<&Path>) -> Result<EncryptedStore> {
        let Some(path) = key_file else {
            let message = format!("encrypted repository \"{}\" needs a key file", location.name());
            return Err(Error::new(ErrorKind::ConfigurationFile, message)
                .hint("Set backup_key_file on every node. A command that needs no server takes --key-file instead."));
        };
        let file = KeyFile::read(path).await?;
        let used = used_keys(&location).await?;
        let has_a_key = used.iter().any(|(_, id)| file.get(*id).is_some());
        match used.last() {
            None => check_unused(&location).await?,
            Some((_, newest)) if !has_a_key => return Err(file.missing(location.name(), *newest)),
            Some(_) => {}
        }
        Ok(EncryptedStore { location, file, used, prepared: OnceCell::new() })
    }

    /// Returns the key with which objects are written.
    pub(crate) fn current_key(&self) -> &Arc<Key> {
        self.file.current()
    }

    /// Checks that this process may write, and records its key at the location.
    async fn prepare(&self) -> Result<()> {
        let location = &self.location;
        let own = self.current_key().id;
        let generation = match self.used.last().copied() {
            Some((_, newest)) if self.file.get(newest).is_none() => {
                return Err(self.file.missing(location.name(), newest));
            }
            Some((generation, _)) => generation.saturating_add(1),
            None => {
                location.write(BARRIER_SUMMARY, envelope::seal(BARRIER_FORMAT, &[])?).await?;
                for name in BARRIER_FILES {
                    location.write(name, vec![]).await?;
                }
                1
            }
        };
        if self.used.iter().any(|(_, id)| *id == own) {
            return Ok(());
        }
        location.write(&format!("{KEYS}{generation:x}_{own}"), vec![]).await
    }

    /// Finds the key that the header of an object names.
    async fn find_key(&self, name: &str, id: KeyId) -> Result<Arc<Key>> {
        if let Some(key) = self.file.get(id) {
            return Ok(key);
        }
        // A changefeed keeps its store open while the operator adds a key.
        if let Some(key) = KeyFile::read(&self.file.path).await.ok().and_then(|file| file.get(id)) {
            return Ok(key);
        }
        let used = used_keys(&self.location).await?;
        Err(if used.iter().any(|(_, other)| *other == id) {
            self.file.missing(self.location.name(), id)
        } else {
            self.location.damaged(name, "it names a key that the repository has never used")
        })
    }
}

#[dyn_async]
impl ObjectStore for EncryptedStore {
    async fn check(&self) -> Result<()> {
        self.location.objects().check().await
    }

    async fn write(&self, name: &str, bytes: ObjectBytes) -> Result<()> {
        self.prepared.get_or_try_init(|| self.prepare()).await?;
        let name = format!("{ROOT}{name}");
        let encrypted = blocks::encrypt(self.current_key(), &name, bytes)?;
        self.location.objects().write(&name, encrypted).await
    }

    async fn read(&self, name: &str, range: Range<u64>) -> Result<ObjectBytes> {
        let name = format!("{ROOT}{name}");
        if range.is_empty() {
            // This needs no key, so a claim outlives the key with which it was written.
            return self.location.objects().read(&name, 0..0).await;
        }
        let read = PendingRead::start(self.location.clone(), name.clone(), range).await?;
        let key = self.find_key(&name, read.key).await?;
        read.decrypt(&key)
    }

    async fn remove(&self, name: &str) -> Result<()> {
        self.location.remove(&format!("{ROOT}{name}")).await
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<ObjectEntry>> {
        let convert = |entry: ObjectEntry| ObjectEntry {
            name: entry.name.strip_prefix(ROOT).unwrap_or(&entry.name).to_owned(),
            bytes: blocks::content_size(entry.bytes),
            written_at: entry.written_at,
        };
        self.location.list(&format!("{ROOT}{prefix}")).map_ok(convert).boxed()
    }
}

/// Returns the generation and the ID of each key that has been used at a location, oldest first.
async fn used_keys(location: &RepositoryStore) -> Result<Vec<(u64, KeyId)>> {
    let entries: Vec<ObjectEntry> = location.list(KEYS).try_collect().await?;
    let mut keys: Vec<(u64, KeyId)> = entries.iter().filter_map(|entry| parse_key_name(&entry.name)).collect();
    keys.sort();
    Ok(keys)
}

fn parse_key_name(name: &str) -> Option<(u64, KeyId)> {
    let (generation, id) = name.strip_prefix(KEYS)?.split_once('_')?;
    Some((u64::from_str_radix(generation, 16).ok()?, KeyId(u64::from_str_radix(id, 16).ok()?)))
}

/// Checks that a location has no unencrypted claims or backups.
async fn check_unused(location: &RepositoryStore) -> Result<()> {
    let mut entries = location.list(claims::PREFIX).chain(location.list(SUMMARIES));
    while let Some(entry) = entries.try_next().await? {
        if !entry.name.starts_with(BARRIER_SUMMARY) {
            let message = format!("repository \"{}\" is not encrypted", location.name());
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
                .hint("Read it without the option encrypted or --key-file. Encrypted backups need a new location."));
        }
    }
    Ok(())
}

impl RepositoryStore {
    /// Opens a repository whose directory or bucket is `objects`. Only an encrypted repository uses `key_file`.
    ///
    /// # Errors
    /// - `NotInPrerequisiteState` if the option `encrypted` does not match the contents of the location.
    /// - `ConfigurationFile` if the key is missing or wrong.
    pub async fn open(repository: &Repository, objects: Arc<dyn ObjectStore>, key_file: Option<&Path>) -> Result<Self> {
        let location = RepositoryStore::new(&repository.name, objects);
        if !repository.is_encrypted() {
            check_unencrypted(&location).await?;
            return Ok(location);
        }
        let encrypted = EncryptedStore::open(location.clone(), key_file).await?;
        let key = Some(encrypted.current_key().clone());
        Ok(RepositoryStore { name: location.name, objects: Arc::new(encrypted), key })
    }
}
