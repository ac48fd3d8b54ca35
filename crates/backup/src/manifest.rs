//! The descriptions of a backup, and the names of its objects.
//!
//! Invariant: a manifest lists all objects of its backup, including reused ones, so no backup depends on another.

use crate::delta;
use crate::envelope::corrupted;
use atoll_model::{Catalog, ClusterId, FragmentId, RelationId, Result, Table, clock};
use atoll_ports::change_log::LogPosition;
use atoll_ports::cluster::FragmentVersion;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// The format of summaries, manifests and chunks. A manifest's envelope has [`Manifest::format`] instead.
pub(crate) const BACKUP_FORMAT: u32 = 1;

/// The prefix of the names of summaries.
pub(crate) const SUMMARIES: &str = "backups/";

/// The prefix of the names of chunks and manifests.
pub(crate) const DATA: &str = "data/";

/// The suffix of an object whose write was interrupted.
pub(crate) const PARTIAL_SUFFIX: &str = ".part";

/// The name and expected content of an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRef {
    /// The name within the repository.
    pub name: String,
    /// The size.
    pub bytes: u64,
    /// The checksum, in hexadecimal.
    pub sha256: String,
}

impl ObjectRef {
    /// Returns the time since the start of the backup that has written this chunk or manifest.
    pub(crate) fn age(&self) -> Option<Duration> {
        let (id, _) = split_data_name(&self.name)?;
        let micros = u64::try_from(time_of_id(id)?.and_utc().timestamp_micros()).ok()?;
        Some(clock::since_epoch().saturating_sub(Duration::from_micros(micros)))
    }
}

/// The short description of a complete backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BackupSummary {
    /// The backup's ID. Later backups have greater IDs.
    pub id: String,
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// The time of the snapshot, in microseconds since the Unix epoch.
    pub taken_at: i64,
    /// The time at which the backup was complete.
    pub finished_at: i64,
    /// The release of Atoll that wrote the backup.
    pub version: String,
    /// The number of tables.
    pub tables: u64,
    /// The number of rows.
    pub rows: u64,
    /// The stored size of all chunks and blobs.
    pub bytes: u64,
    /// The part of `bytes` that the repository did not have yet.
    pub written_bytes: u64,
    /// How long commits were paused.
    pub pause_micros: u64,
    /// The snapshot's position in the change log, if the log was on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<LogPosition>,
    /// Set if the backup was salvaged and may be inconsistent. Describes its known problems.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub salvage: Option<Vec<String>>,
    /// The backup's manifest.
    pub manifest: ObjectRef,
}

/// The contents of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// The catalog, [without secrets](Catalog::without_secrets).
    pub catalog: Catalog,
    /// The `last_value` and `is_called` of each sequence.
    pub sequences: BTreeMap<RelationId, (i64, bool)>,
    /// The chunks of each table, fragment by fragment. They have all columns of the table in `catalog`.
    pub tables: BTreeMap<RelationId, Vec<Chunk>>,
    /// The versions that the fragments had, as far as they are known. Only the next backup needs them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub versions: BTreeMap<FragmentId, FragmentVersion>,
}

impl Manifest {
    /// Returns the definition of a table that has chunks.
    pub(crate) fn table(&self, id: RelationId) -> Result<&Arc<Table>> {
        self.catalog.tables().get(&id).ok_or_else(|| corrupted(format!("the catalog of the backup has no table {id}")))
    }

    /// Returns the oldest catalog format whose readers understand this manifest.
    pub(crate) fn format(&self) -> u32 {
        let has_deltas = self.tables.values().flatten().any(|chunk| chunk.base.is_some());
        self.catalog.format().max(if has_deltas { delta::MANIFEST_FORMAT } else { 0 })
    }

    /// Returns the names of the objects that store the chunks.
    pub(crate) fn into_chunk_names(self) -> impl Iterator<Item = String> {
        let chunks = self.tables.into_values().flatten();
        chunks.flat_map(|chunk| chunk.base.into_iter().chain([chunk.object])).map(|object| object.name)
    }

    /// Returns the bases for the deltas of a fragment in the next backup, by the hash of their chunk's first key.
    pub(crate) fn bases(&self, table: RelationId, fragment: FragmentId) -> HashMap<u64, ObjectRef> {
        let mut bases = HashMap::new();
        for chunk in self.tables.get(&table).into_iter().flatten().filter(|chunk| chunk.fragment == fragment) {
            let whole = chunk.base.as_ref().unwrap_or(&chunk.object);
            if let Some(first_key) = chunk.first_key
                && delta::can_be_base(whole.bytes)
            {
                bases.insert(first_key, whole.clone());
            }
        }
        bases
    }

    /// Returns the chunks of a fragment, if a scan of the given version through `table` would return their rows.
    pub(crate) fn unchanged_chunks(
        &self,
        table: &Table,
        fragment: FragmentId,
        version: FragmentVersion,
    ) -> Option<Vec<Chunk>> {
        let earlier = self.catalog.tables().get(&table.id).filter(|own| own.fragment_position(fragment).is_some())?;
        // Adding or dropping a column changes the rows without writing them.
        let has_same_rows = self.versions.get(&fragment) == Some(&version)
            && earlier.columns == table.columns
            && earlier.key == table.key;
        let chunks = self.tables.get(&table.id)?.iter().filter(|chunk| chunk.fragment == fragment);
        has_same_rows.then(|| chunks.cloned().collect())
    }
}

/// Consecutive rows of a fragment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk {
    /// The fragment.
    pub fragment: FragmentId,
    /// The number of rows.
    pub rows: u64,
    /// The object that stores them, or their difference from `base`.
    pub object: ObjectRef,
    /// The whole chunk of an earlier backup that `object` needs, if it is a delta.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<ObjectRef>,
    /// The hash of the first row's key. Only the next backup needs it, to find a base.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_key: Option<u64>,
}

impl Chunk {
    /// Returns the objects that are needed to read the rows.
    pub(crate) fn objects(&self) -> impl Iterator<Item = &ObjectRef> {
        self.base.iter().chain([&self.object])
    }

    /// Returns the size of those objects.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.objects().map(|object| object.bytes).sum()
    }
}

/// Returns the prefix of the names of a cluster's chunks and manifests.
pub(crate) fn data_prefix(cluster: ClusterId) -> String {
    format!("{DATA}{:016x}/", cluster.0)
}

/// Returns the cluster that wrote a chunk or manifest.
pub(crate) fn cluster_of_data_name(name: &str) -> Option<ClusterId> {
    let (cluster, _) = name.strip_prefix(DATA)?.split_once('/')?;
    u64::from_str_radix(cluster, 16).ok().map(ClusterId)
}

/// Splits the name of a chunk or manifest into the ID of the backup that wrote it, and its fingerprint.
pub(crate) fn split_data_name(name: &str) -> Option<(&str, &str)> {
    name.rsplit('/').next()?.split_once('_')
}

/// Returns the SHA-256 of some bytes, in hexadecimal.
pub fn sha256(bytes: &[u8]) -> String {
    hexadecimal(digest(&SHA256, bytes).as_ref())
}

pub(crate) fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The format of the time at the start of a backup's ID. A random suffix follows it.
pub(crate) const ID_TIME_FORMAT: &str = "%Y%m%d-%H%M%S%.3f";

/// Returns the time in a backup's ID, or `None` if the text is not an ID.
pub(crate) fn time_of_id(id: &str) -> Option<chrono::NaiveDateTime> {
    let (time, _) = id.rsplit_once('-').filter(|(_, suffix)| u16::from_str_radix(suffix, 16).is_ok())?;
    chrono::NaiveDateTime::parse_from_str(time, ID_TIME_FORMAT).ok()
}
