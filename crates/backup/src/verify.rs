//! Checks that backups can be restored, by reading everything that a restore would read.
//!
//! Invariant: damage does not end the check, so the error counts all damaged objects that it can reach.

use crate::blobs::{self, CONCURRENT_BLOBS};
use crate::inventory::Inventory;
use crate::job::Progress;
use crate::log::{LogArchive, LogEvent};
use crate::manifest::{BackupSummary, Chunk, Manifest};
use crate::store::RepositoryStore;
use atoll_model::{BLOBS_TABLE, Blob, ClusterId, Error, ErrorKind, RelationId, Result};
use atoll_ports::change_log::Stamp;
use atoll_ports::join::join_all;
use futures::TryStreamExt as _;
use std::collections::{BTreeMap, HashSet};

const CONCURRENT_CHUNKS: usize = 4;

/// The number of damaged objects that the error names.
const MAX_REPORTED: usize = 20;

/// A backup that has passed the check.
#[derive(Clone, Debug)]
pub struct Verified {
    /// The backup.
    pub backup: BackupSummary,
    /// The number of its objects. The first backup of a change log also counts the log's segments and blobs.
    pub objects: u64,
}

/// Returns the backup with this ID, or all backups, or else those that a restore may choose by default.
///
/// # Errors
/// `UndefinedObject` for an unknown ID. Without an ID, `DataCorrupted` if any summary is damaged, as in a restore,
/// and `ConfigurationFile` if the key of the newest backup is missing, or with `all` that of any backup.
pub async fn backups_to_verify(store: &RepositoryStore, id: Option<&str>, all: bool) -> Result<Vec<BackupSummary>> {
    if id.is_some() {
        return Ok(vec![store.find(id).await?]);
    }
    if all {
        return store.backups().await;
    }
    let inventory = Inventory::read(store).await?;
    inventory.check_choice(inventory.readable.last())?;
    let mut backups = inventory.readable;
    let mut covered = HashSet::new();
    backups.reverse();
    // AS OF passes over salvaged backups.
    backups.retain(|backup| match backup.salvage {
        Some(_) => !covered.contains(&backup.cluster),
        None => covered.insert(backup.cluster),
    });
    backups.reverse();
    Ok(backups)
}

/// Checks backups, which must be ordered from oldest to newest, and the change log after them.
///
/// # Errors
/// `DataCorrupted` with the damaged objects in its detail, `UndefinedObject` if there are no backups, or any error from
/// the store.
pub async fn verify_backups(
    store: &RepositoryStore,
    backups: Vec<BackupSummary>,
    progress: &Progress,
) -> Result<Vec<Verified>> {
    if backups.is_empty() {
        return Err(Error::new(ErrorKind::UndefinedObject, format!("repository \"{}\" has no backups", store.name())));
    }
    progress.set_total(backups.iter().map(|backup| backup.rows).sum());
    let (intact_chunks, logs, reported) = Default::default();
    let mut verifier = Verifier { store, progress, intact_chunks, logs, reported, objects: 0, problems: 0 };
    let mut verified = vec![];
    for backup in backups {
        progress.set_phase(format!("checking {}", backup.id));
        Box::pin(verifier.check_backup(&backup)).await?;
        verified.push(Verified { backup, objects: std::mem::take(&mut verifier.objects) });
    }
    if verifier.problems == 0 {
        return Ok(verified);
    }
    let noun = if verifier.problems == 1 { "problem" } else { "problems" };
    let message = format!("verification of repository \"{}\" found {} {noun}", store.name(), verifier.problems);
    Err(Error::new(ErrorKind::DataCorrupted, message)
        .detail(verifier.reported.join("\n"))
        .hint("Take a new backup with BACKUP TO ... WITH (full = true), which reuses no object."))
}

struct Verifier<'a> {
    store: &'a RepositoryStore,
    progress: &'a Progress,
    /// The chunks that earlier backups share with this one need no second check.
    intact_chunks: HashSet<(RelationId, Vec<String>)>,
    /// The time up to which each change log has been checked.
    logs: BTreeMap<Stamp, i64>,
    reported: Vec<String>,
    objects: u64,
    problems: u64,
}

impl Verifier<'_> {
    async fn check_backup(&mut self, backup: &BackupSummary) -> Result<()> {
        let store = self.store;
        if let Some(position) = backup.log
            && self.logs.get(&position.log).is_none_or(|checked| *checked < position.stamp.time)
        {
            let archive = LogArchive::new(store.objects().clone(), position.log);
            let interval = archive.intervals(&[position.stamp]).await?.pop();
            self.logs.extend(interval.map(|(_, end)| (position.log, end)));
            let segments = Box::pin(self.check_log(&archive, position.stamp, backup.cluster)).await;
            self.objects += self.record("Change log", segments)?.unwrap_or_default();
        }
        self.objects += 2;
        let manifest = store.manifest(backup).await;
        let Some(manifest) = self.record(&format!("Backup {}", backup.id), manifest)? else { return Ok(()) };
        for (table, chunks) in &manifest.tables {
            let subject = format!("Backup {}, table \"{}\"", backup.id, manifest.table(*table)?.name);
            for group in chunks.chunks(CONCURRENT_CHUNKS) {
                let results = join_all(group.iter().map(|chunk| self.check_chunk(&manifest, *table, chunk))).await;
                for (chunk, result) in group.iter().zip(results) {
                    if self.record(&subject, result)?.is_some() {
                        self.intact_chunks.insert((*table, object_names(chunk)));
                    }
                    self.objects += chunk.objects().count() as u64;
                    self.progress.advance(chunk.rows, chunk.stored_bytes());
                }
            }
        }
        self.check_blobs(backup, &manifest).await
    }

    /// Checks the segments after a stamp, their catalogs and their blobs. Returns the number of segments.
    async fn check_log(&mut self, archive: &LogArchive, after: Stamp, cluster: ClusterId) -> Result<u64> {
        let (mut reader, segments) = archive.read_until_lost(after).await?;
        let mut checked_catalog = None;
        let mut blob_table = None;
        let mut pending = vec![];
        while let Some(event) = reader.next().await? {
            match event {
                LogEvent::Begin { catalog, .. } if checked_catalog != Some(catalog) => {
                    blob_table = archive.catalog(catalog).await?.table(BLOBS_TABLE).map(|table| table.id);
                    checked_catalog = Some(catalog);
                }
                LogEvent::Change(change) if Some(change.table) == blob_table => {
                    for row in blobs::written_rows(change.action) {
                        pending.push(blobs::from_row(&row)?);
                    }
                }
                _ => {}
            }
            if pending.len() >= CONCURRENT_BLOBS {
                self.check_contents("Change log", cluster, &pending).await?;
                pending.clear();
            }
        }
        self.check_contents("Change log", cluster, &pending).await.map(|()| segments)
    }

    async fn check_chunk(&self, manifest: &Manifest, table: RelationId, chunk: &Chunk) -> Result<()> {
        if self.is_intact(table, chunk) {
            Ok(())
        } else {
            self.store.rows(manifest.table(table)?, chunk).await.map(drop)
        }
    }

    fn is_intact(&self, table: RelationId, chunk: &Chunk) -> bool {
        self.intact_chunks.contains(&(table, object_names(chunk)))
    }

    async fn check_blobs(&mut self, backup: &BackupSummary, manifest: &Manifest) -> Result<()> {
        let store = self.store;
        let mut chunks = blobs::chunks(manifest);
        chunks.retain(|(table, chunk)| self.is_intact(table.id, chunk));
        for (table, chunk) in chunks {
            let blobs = blobs::in_chunk(store, table, chunk).await?;
            self.check_contents(&format!("Backup {}", backup.id), backup.cluster, &blobs).await?;
        }
        Ok(())
    }

    async fn check_contents(&mut self, subject: &str, cluster: ClusterId, blobs: &[Blob]) -> Result<()> {
        let store = self.store;
        for group in blobs.chunks(CONCURRENT_BLOBS) {
            let results = join_all(group.iter().map(|blob| check_blob(store, cluster, blob))).await;
            for (blob, result) in group.iter().zip(results) {
                self.record(&format!("{subject}, blob {}", blob.id), result)?;
                self.objects += 1;
                self.progress.advance(0, blob.bytes);
            }
        }
        Ok(())
    }

    /// Turns damage into a finding, and passes other errors on.
    fn record<T>(&mut self, subject: &str, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if error.kind() == ErrorKind::DataCorrupted => {
                self.problems += 1;
                if self.reported.len() < MAX_REPORTED {
                    self.reported.push(format!("{subject}: {error}."));
                }
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

fn object_names(chunk: &Chunk) -> Vec<String> {
    chunk.objects().map(|object| object.name.clone()).collect()
}

async fn check_blob(store: &RepositoryStore, cluster: ClusterId, blob: &Blob) -> Result<()> {
    let mut content = blobs::read(store, cluster, blob).await?;
    while content.try_next().await?.is_some() {}
    Ok(())
}
