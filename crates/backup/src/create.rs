//! Writes a snapshot to a repository.
//!
//! Invariants:
//!
//! - The summary is written last, so an interrupted backup is invisible.
//! - A backup reuses only the chunks of its cluster's newest backup and of later attempts, which retention keeps.
//! - A fragment is skipped only if that newest backup has it in the same version, with the same columns, and in chunks
//!   that are still intact. Times can only cause a scan.

use crate::blobs::{self, BlobStores, CONCURRENT_BLOBS};
use crate::chunk::{ChunkEncoder, EncodedChunk};
use crate::delta::{self, Difference};
use crate::envelope;
use crate::job::{Progress, blocking, task_error};
use crate::log::LogArchive;
use crate::manifest::{
    BACKUP_FORMAT, BackupSummary, Chunk, ID_TIME_FORMAT, Manifest, ObjectRef, SUMMARIES, data_prefix, sha256,
    split_data_name, time_of_id,
};
use crate::store::RepositoryStore;
use atoll_model::{ClusterId, Error, ErrorKind, FragmentId, RelationId, Result, Table, clock, probes};
use atoll_ports::backup::{BackupSnapshot, has_backed_up_rows};
use atoll_ports::cluster::FragmentVersion;
use atoll_ports::join::join_all;
use atoll_ports::scheduler;
use atoll_ports::task::TaskSet;
use chrono::{DateTime, TimeDelta, Utc};
use futures::TryStreamExt as _;
use futures::future::try_join;
use serde::Serialize;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The number of chunks that are compressed and uploaded, or checked, at a time.
const CONCURRENT_UPLOADS: usize = 6;

/// The options of one backup.
#[derive(Clone, Debug, Default)]
pub struct BackupOptions {
    /// The result of [`next_backup_id`], if the caller has needed it in advance.
    pub id: Option<String>,
    /// True to reuse no object.
    pub full: bool,
    /// True to store changed chunks as deltas. The retention of release 0.5.0 would remove their bases.
    pub allows_deltas: bool,
    /// The age from which a chunk no longer serves as a base. A base keeps rows that have been deleted since.
    pub max_base_age: Option<Duration>,
    /// Marks the backup as salvaged, with these problems. Unreadable blobs are then added instead of causing an error.
    pub salvage: Option<Vec<String>>,
}

/// Returns the greatest ID under which a cluster has written data, whether or not that backup was completed.
///
/// # Errors
/// Any error from the store.
pub async fn last_attempt(store: &RepositoryStore, cluster: ClusterId) -> Result<Option<String>> {
    let mut entries = store.list(&data_prefix(cluster));
    let mut last = None;
    while let Some(entry) = entries.try_next().await? {
        let id = split_data_name(&entry.name).map(|(id, _)| id).filter(|id| time_of_id(id).is_some());
        last = last.max(id.map(str::to_owned));
    }
    Ok(last)
}

/// Returns an ID that is greater than `after` and all IDs in the repository, even if the clock has gone back.
///
/// # Errors
/// Any error from the store.
pub async fn next_backup_id(store: &RepositoryStore, after: Option<String>) -> Result<String> {
    let last = store.summary_sizes().await?.into_keys().next_back().max(after);
    let earliest = last.and_then(|id| time_of_id(&id)?.checked_add_signed(TimeDelta::milliseconds(1)));
    let time = (DateTime::<Utc>::UNIX_EPOCH + clock::since_epoch()).naive_utc().max(earliest.unwrap_or_default());
    Ok(format!("{}-{:04x}", time.format(ID_TIME_FORMAT), rand::random::<u16>()))
}

/// Writes a backup. No other backup of the same cluster may run at the same time.
///
/// # Errors
/// Any error from the snapshot or the stores. The chunks that were written remain for the next attempt, unless they
/// have filled the disk.
pub async fn create_backup(
    store: &RepositoryStore,
    snapshot: &dyn BackupSnapshot,
    blobs: &BlobStores,
    mut options: BackupOptions,
    progress: &Progress,
) -> Result<BackupSummary> {
    let cluster = snapshot.moment().cluster;
    let id = match &options.id {
        Some(id) => id.clone(),
        None => next_backup_id(store, last_attempt(store, cluster).await?).await?,
    };
    // Blobs and the catalogs of the log would otherwise still need the earlier key.
    options.full = options.full || has_new_key(store, cluster).await?;
    let Reusable { objects, previous } =
        if options.full { Reusable::default() } else { find_reusable(store, cluster).await? };
    let prefix = format!("{}{id}_", data_prefix(cluster));
    let uploader = Arc::new(Uploader { store: store.clone(), prefix, reusable: objects });
    let mut writer = BackupWriter {
        store,
        snapshot,
        options,
        progress,
        previous,
        uploader,
        uploads: TaskSet::default(),
        chunks: BTreeMap::new(),
        versions: BTreeMap::new(),
        bytes: 0,
        written_bytes: 0,
    };
    let result = Box::pin(writer.write(id, blobs)).await;
    if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::DiskFull)
        && let Err(error) = writer.discard().await
    {
        tracing::warn!(%error, "could not remove the chunks of a failed backup");
    }
    result
}

/// Returns true if the cluster's newest backup was not written with the current key.
async fn has_new_key(store: &RepositoryStore, cluster: ClusterId) -> Result<bool> {
    if !store.is_encrypted() {
        return Ok(false);
    }
    for (id, bytes) in store.summary_sizes().await?.into_iter().rev() {
        match store.summary(&id, bytes).await {
            Ok(backup) if backup.cluster != cluster => {}
            Ok(BackupSummary { manifest, .. }) => {
                return Ok(!manifest.name.ends_with(&store.fingerprint(&manifest.sha256)));
            }
            Err(error) => return Ok(error.kind() == ErrorKind::ConfigurationFile),
        }
    }
    Ok(false)
}

/// What a backup may take over from earlier ones.
#[derive(Default)]
struct Reusable {
    /// The names of objects, by fingerprint.
    objects: HashMap<String, String>,
    /// The manifest of the cluster's newest backup, if it is readable.
    previous: Option<Manifest>,
}

async fn find_reusable(store: &RepositoryStore, cluster: ClusterId) -> Result<Reusable> {
    let mut newest = String::new();
    let mut previous = None;
    for (id, bytes) in store.summary_sizes().await?.into_iter().rev() {
        // An unreadable backup must not prevent the next one.
        match store.summary(&id, bytes).await {
            Ok(backup) if backup.cluster != cluster => continue,
            Ok(backup) => previous = store.manifest(&backup).await.ok(),
            Err(_) => {}
        }
        newest = id;
        break;
    }
    let listed: HashSet<String> = previous.clone().into_iter().flat_map(Manifest::into_chunk_names).collect();
    let mut entries = store.list(&data_prefix(cluster));
    let mut objects = HashMap::new();
    while let Some(entry) = entries.try_next().await? {
        if let Some((id, fingerprint)) = split_data_name(&entry.name)
            && (id > newest.as_str() || listed.contains(&entry.name))
        {
            objects.insert(fingerprint.to_owned(), entry.name.clone());
        }
    }
    Ok(Reusable { objects, previous })
}

/// Stores chunks and manifests, unless the repository already has them.
struct Uploader {
    store: RepositoryStore,
    /// The prefix of the names of new objects.
    prefix: String,
    reusable: HashMap<String, String>,
}

impl Uploader {
    /// Stores a chunk, as a delta if it differs little from `base`.
    async fn upload_chunk(&self, fragment: FragmentId, chunk: EncodedChunk, base: Option<ObjectRef>) -> Result<Chunk> {
        let EncodedChunk { rows, first_key, payload } = chunk;
        let payload = Arc::new(payload);
        let difference = match &base {
            Some(base) => self.compare(base, payload.clone()).await?,
            None => Difference::Large,
        };
        let (object, base) = match (difference, base) {
            (Difference::None, Some(base)) => (base, None),
            (Difference::Small(delta), base) => {
                probes::rare("backup: a chunk is written as a delta");
                (self.upload(move || Ok(delta)).await?, base)
            }
            _ => (self.upload(move || envelope::compress(&payload)).await?, None),
        };
        Ok(Chunk { fragment, rows, object, base, first_key: Some(first_key) })
    }

    async fn compare(&self, base: &ObjectRef, payload: Arc<Vec<u8>>) -> Result<Difference> {
        // Damage must not spread to later backups.
        let Ok(earlier) = self.store.payload(base).await else { return Ok(Difference::Large) };
        let stored_bytes = base.bytes;
        blocking(move || delta::compare(&earlier, stored_bytes, &payload)).await
    }

    async fn upload(&self, encode: impl FnOnce() -> Result<Vec<u8>> + Send + 'static) -> Result<ObjectRef> {
        let (sha256, content) = blocking(move || encode().map(|content| (sha256(&content), content))).await?;
        let bytes = content.len() as u64;
        let fingerprint = self.store.fingerprint(&sha256);
        // Without the comparison, a damaged object would spread to all later backups.
        if let Some(name) = self.reusable.get(&fingerprint)
            && self.store.read(name, bytes).await.is_ok_and(|stored| stored == content)
        {
            return Ok(ObjectRef { name: name.clone(), bytes, sha256 });
        }
        let name = format!("{}{fingerprint}", self.prefix);
        self.store.write(&name, content).await?;
        Ok(ObjectRef { name, bytes, sha256 })
    }
}

/// A chunk's table, and its position among all chunks of the backup.
type ChunkKey = (RelationId, usize);

struct BackupWriter<'a> {
    store: &'a RepositoryStore,
    snapshot: &'a dyn BackupSnapshot,
    options: BackupOptions,
    progress: &'a Progress,
    /// See [`Reusable::previous`].
    previous: Option<Manifest>,
    uploader: Arc<Uploader>,
    uploads: TaskSet<Result<(ChunkKey, Chunk)>>,
    chunks: BTreeMap<ChunkKey, Chunk>,
    versions: BTreeMap<FragmentId, FragmentVersion>,
    bytes: u64,
    written_bytes: u64,
}

impl BackupWriter<'_> {
    async fn write(&mut self, id: String, sources: &BlobStores) -> Result<BackupSummary> {
        let moment = self.snapshot.moment();
        let tables = self.write_tables().await?;
        self.snapshot.validate().await?;
        let manifest = Manifest {
            catalog: moment.catalog.without_secrets(),
            sequences: moment.sequences.clone(),
            tables,
            versions: std::mem::take(&mut self.versions),
        };
        self.write_blobs(&manifest, sources).await?;
        // Without DDL, the log would need an earlier key forever.
        if self.options.full
            && self.store.is_encrypted()
            && let Some(position) = moment.log
        {
            LogArchive::new(self.store.objects().clone(), position.log).rewrite_catalogs(position.stamp).await?;
        }
        self.progress.set_phase("writing the manifest");
        let summary = BackupSummary {
            id,
            cluster: moment.cluster,
            taken_at: moment.taken_at,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            tables: manifest.tables.len() as u64,
            rows: manifest.tables.values().flatten().map(|chunk| chunk.rows).sum(),
            bytes: self.bytes,
            written_bytes: self.written_bytes,
            pause_micros: moment.pause.as_micros() as u64,
            log: moment.log,
            salvage: self.options.salvage.take(),
            manifest: self.uploader.upload(move || seal_json(manifest.format(), &manifest)).await?,
            finished_at: clock::now(),
        };
        let name = format!("{SUMMARIES}{}", summary.id);
        let published = async {
            self.store.write(&name, seal_json(BACKUP_FORMAT, &summary)?).await?;
            check_visible(self.store, &summary).await?;
            // If the term has ended, another node's retention may have removed the chunks in the meantime.
            self.snapshot.validate().await
        };
        if let Err(error) = published.await {
            self.store.remove(&name).await?;
            return Err(error);
        }
        Ok(summary)
    }

    async fn write_tables(&mut self) -> Result<BTreeMap<RelationId, Vec<Chunk>>> {
        let catalog = &self.snapshot.moment().catalog;
        let mut tables: BTreeMap<RelationId, Vec<Chunk>> = BTreeMap::new();
        self.progress.set_total(self.snapshot.estimated_rows());
        for table in catalog.tables().values() {
            if has_backed_up_rows(catalog, table) {
                self.progress.set_phase(format!("copying {}", table.name));
                tables.insert(table.id, vec![]);
                for fragment in &table.fragments {
                    self.add_fragment(table, fragment.id).await?;
                }
            }
        }
        self.await_uploads(0).await?;
        for ((table, _), chunk) in std::mem::take(&mut self.chunks) {
            tables.entry(table).or_default().push(chunk);
        }
        Ok(tables)
    }

    /// Adds the chunks of a fragment. Takes them over from the previous backup if the fragment has not changed.
    async fn add_fragment(&mut self, table: &Arc<Table>, fragment: FragmentId) -> Result<()> {
        // The version comes first. A later one could stand for a commit that the scan has missed.
        let version = self.snapshot.version(table, fragment).await;
        self.versions.extend(version.map(|version| (fragment, version)));
        let unchanged = version.and_then(|version| self.previous.as_ref()?.unchanged_chunks(table, fragment, version));
        if let Some(chunks) = unchanged
            && chunks.iter().flat_map(|chunk| &chunk.base).all(|base| self.is_recent(base))
            && are_intact(self.store, &chunks).await
        {
            probes::rare("backup: an unchanged fragment is skipped");
            metrics::counter!("atoll_backup_fragments_total", "action" => "skipped").increment(1);
            for chunk in chunks {
                self.add_chunk(self.next_key(table.id), chunk);
            }
            return Ok(());
        }
        metrics::counter!("atoll_backup_fragments_total", "action" => "read").increment(1);
        self.write_fragment(table, fragment).await
    }

    /// Returns true if an object is young enough for a base.
    fn is_recent(&self, object: &ObjectRef) -> bool {
        self.options.max_base_age.is_none_or(|limit| object.age().is_some_and(|age| age <= limit))
    }

    fn next_key(&self, table: RelationId) -> ChunkKey {
        (table, self.chunks.len() + self.uploads.len())
    }

    async fn write_fragment(&mut self, table: &Arc<Table>, fragment: FragmentId) -> Result<()> {
        let previous = self.previous.as_ref().filter(|_| self.options.allows_deltas);
        let mut bases = previous.map(|manifest| manifest.bases(table.id, fragment)).unwrap_or_default();
        bases.retain(|_, base| self.is_recent(base));
        let mut batches = self.snapshot.scan(table, fragment).await?;
        let mut encoder = ChunkEncoder::new(table);
        let mut next = batches.try_next().await?;
        while let Some(batch) = next {
            let started_at = Instant::now();
            let encode = blocking(move || Ok((encoder.push(&batch)?, encoder)));
            let complete;
            ((complete, encoder), next) = try_join(encode, batches.try_next()).await?;
            for chunk in complete {
                self.start_upload(table.id, fragment, chunk, &mut bases).await?;
            }
            scheduler::pace(started_at.elapsed()).await;
        }
        match encoder.finish() {
            Some(chunk) => self.start_upload(table.id, fragment, chunk, &mut bases).await,
            None => Ok(()),
        }
    }

    async fn start_upload(
        &mut self,
        table: RelationId,
        fragment: FragmentId,
        chunk: EncodedChunk,
        bases: &mut HashMap<u64, ObjectRef>,
    ) -> Result<()> {
        self.await_uploads(CONCURRENT_UPLOADS - 1).await?;
        let uploader = self.uploader.clone();
        let key = self.next_key(table);
        let base = bases.remove(&chunk.first_key);
        self.uploads.spawn(async move {
            let stored = uploader.upload_chunk(fragment, chunk, base).await?;
            Ok((key, stored))
        });
        Ok(())
    }

    /// Waits until at most `limit` uploads are pending.
    async fn await_uploads(&mut self, limit: usize) -> Result<()> {
        while self.uploads.len() > limit
            && let Some(upload) = self.uploads.join_next().await
        {
            let (key, chunk) = upload.map_err(task_error)??;
            self.add_chunk(key, chunk);
        }
        Ok(())
    }

    fn add_chunk(&mut self, key: ChunkKey, chunk: Chunk) {
        self.progress.advance(chunk.rows, 0);
        for object in chunk.objects() {
            let is_new = object.name.starts_with(&self.uploader.prefix);
            self.count(object.bytes, is_new);
        }
        self.chunks.insert(key, chunk);
    }

    fn count(&mut self, bytes: u64, is_new: bool) {
        self.progress.advance(0, bytes);
        self.bytes += bytes;
        self.written_bytes += if is_new { bytes } else { 0 };
    }

    async fn write_blobs(&mut self, manifest: &Manifest, sources: &BlobStores) -> Result<()> {
        let store = self.store;
        let cluster = self.snapshot.moment().cluster;
        let full = self.options.full;
        let mut unreadable = 0_u64;
        for (table, chunk) in blobs::chunks(manifest) {
            self.progress.set_phase("copying blobs");
            for group in blobs::in_chunk(store, table, chunk).await?.chunks(CONCURRENT_BLOBS) {
                let results = match full {
                    true => join_all(group.iter().map(|blob| blobs::write(store, cluster, blob, sources))).await,
                    false => join_all(group.iter().map(|blob| blobs::copy(store, cluster, blob, sources))).await,
                };
                for (blob, result) in group.iter().zip(results) {
                    match result {
                        Err(e) if self.options.salvage.is_some() && e.kind() != ErrorKind::DiskFull => unreadable += 1,
                        written => self.count(blob.bytes, written? > 0),
                    }
                }
            }
        }
        if let Some(problems) = self.options.salvage.as_mut().filter(|_| unreadable > 0) {
            problems.push(format!("The content of {unreadable} blobs could not be copied."));
        }
        Ok(())
    }

    /// Removes the chunks that this attempt has written.
    async fn discard(&mut self) -> Result<()> {
        while self.uploads.join_next().await.is_some() {}
        // After the end of the term, another node's backup may be reusing them.
        self.snapshot.validate().await?;
        let mut entries = self.store.list(&self.uploader.prefix);
        while let Some(entry) = entries.try_next().await? {
            self.store.remove(&entry.name).await?;
        }
        Ok(())
    }
}

/// Returns true if all chunks can be read and match their checksums. Damage must not spread to later backups.
async fn are_intact(store: &RepositoryStore, chunks: &[Chunk]) -> bool {
    let objects: Vec<ObjectRef> = chunks.iter().flat_map(Chunk::objects).cloned().collect();
    for group in objects.chunks(CONCURRENT_UPLOADS) {
        let started_at = Instant::now();
        let results = join_all(group.iter().map(|object| store.get(object))).await;
        if let Some(error) = results.into_iter().find_map(Result::err) {
            probes::rare("backup: a chunk of an unchanged fragment is unreadable");
            tracing::warn!(%error, "could not reuse a chunk of the previous backup; reading its fragment again");
            return false;
        }
        scheduler::pace(started_at.elapsed()).await;
    }
    true
}

/// Finds a new backup as a restore would, and checks that all its chunks are listed.
async fn check_visible(store: &RepositoryStore, backup: &BackupSummary) -> Result<()> {
    let invisible = |name: &str| {
        Error::new(ErrorKind::Io, format!("repository \"{}\" does not list the backup that was written", store.name()))
            .detail(format!("Object \"{name}\" is missing from the listing."))
            .hint("Check that the directory stays mounted, or that the store supports the URL and the prefix.")
    };
    let found = store.find(Some(&backup.id)).await.map_err(|error| match error.kind() {
        ErrorKind::UndefinedObject => invisible(&format!("{SUMMARIES}{}", backup.id)),
        _ => error,
    })?;
    let mut unlisted: HashSet<String> = store.manifest(&found).await?.into_chunk_names().collect();
    let mut entries = store.list(&data_prefix(backup.cluster));
    while let Some(entry) = entries.try_next().await? {
        unlisted.remove(&entry.name);
    }
    unlisted.iter().next().map_or(Ok(()), |name| Err(invisible(name)))
}

fn seal_json(format: u32, value: &impl Serialize) -> Result<Vec<u8>> {
    let json = serde_json::to_vec(value).map_err(|e| Error::internal(format!("could not encode a manifest: {e}")))?;
    envelope::seal(format, &json)
}
