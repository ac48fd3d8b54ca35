//! The content of blobs in a repository.
//!
//! Invariant: a copy is named after the blob's own object, whose name is never reused. Its bytes are compared with the
//! blob's ID whenever they are written or read.

use crate::job::blocking;
use crate::manifest::{Chunk, Manifest, hexadecimal, sha256};
use crate::store::RepositoryStore;
use atoll_model::{BLOBS_TABLE, Blob, ClusterId, Error, ErrorKind, Result, Row, Table, Value};
use atoll_ports::change_log::LoggedAction;
use atoll_ports::objects::{ObjectBytes, ObjectStore};
use atoll_ports::site::RowChange;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use ring::digest::{Context, SHA256};
use std::sync::Arc;

/// The number of blobs that are copied or checked at a time.
pub(crate) const CONCURRENT_BLOBS: usize = 8;

/// Finds the store that has the content of a blob.
pub type BlobStores = dyn Fn(&Blob) -> Result<Arc<dyn ObjectStore>> + Send + Sync;

/// Interprets a row of the blobs table.
///
/// # Errors
/// `Internal` if the row has another shape.
pub fn from_row(row: &[Value]) -> Result<Blob> {
    let [Value::Text(id), Value::Int8(bytes), Value::Text(media_type), _, Value::Text(object), site, ..] = row else {
        return Err(Error::internal(format!("a row of table \"{BLOBS_TABLE}\" has unexpected values")));
    };
    let site = if let Value::Text(site) = site { Some(site.clone()) } else { None };
    let bytes = bytes.unsigned_abs();
    Ok(Blob { id: id.clone(), bytes, media_type: media_type.clone(), object: object.clone(), site })
}

/// Returns the chunks of the blobs table in a backup.
pub(crate) fn chunks(manifest: &Manifest) -> Vec<(&Arc<Table>, &Chunk)> {
    let Some(table) = manifest.catalog.table(BLOBS_TABLE) else { return vec![] };
    manifest.tables.get(&table.id).into_iter().flatten().map(|chunk| (table, chunk)).collect()
}

/// Reads the blobs that one of these chunks describes.
pub(crate) async fn in_chunk(store: &RepositoryStore, table: &Arc<Table>, chunk: &Chunk) -> Result<Vec<Blob>> {
    store.rows(table, chunk).await?.iter().map(|row| from_row(row)).collect()
}

/// Returns the rows that a logged change of the blobs table writes.
pub(crate) fn written_rows(action: LoggedAction) -> Vec<Row> {
    let LoggedAction::Rows(rows) = action else { return vec![] };
    let written = rows.changes.into_iter().filter_map(|change| match change {
        RowChange::Insert(row) | RowChange::Update { new: row, .. } => Some(row),
        RowChange::Delete(_) => None,
    });
    written.collect()
}

/// Returns the name of the copy of a blob's object.
pub(crate) fn name(cluster: ClusterId, object: &str) -> String {
    format!("blobs/{:016x}/{object}", cluster.0)
}

/// Copies a blob into the repository unless it is already there. Returns the number of bytes written.
///
/// # Errors
/// `DataCorrupted` if the original is missing or damaged, or any error from either store.
pub async fn copy(store: &RepositoryStore, cluster: ClusterId, blob: &Blob, sources: &BlobStores) -> Result<u64> {
    let name = name(cluster, &blob.object);
    let last_byte = blob.bytes.saturating_sub(1)..blob.bytes;
    let probe = async { store.objects().read(&name, last_byte).await?.try_next().await };
    if probe.await.is_ok() { Ok(0) } else { write(store, cluster, blob, sources).await }
}

/// Like [`copy`], but replaces an existing copy.
pub(crate) async fn write(
    store: &RepositoryStore,
    cluster: ClusterId,
    blob: &Blob,
    sources: &BlobStores,
) -> Result<u64> {
    let lost = Error::new(ErrorKind::DataCorrupted, format!("the content of blob {} is missing or damaged", blob.id))
        .hint(format!("Put its object \"{}\" back, or delete its row from {BLOBS_TABLE}.", blob.object));
    let content = match sources(blob)?.read(&blob.object, 0..blob.bytes).await {
        Err(error) if error.kind() == ErrorKind::NoRow => return Err(lost),
        content => checked(content?, blob, lost),
    };
    store.objects().write(&name(cluster, &blob.object), content).await.map(|()| blob.bytes)
}

/// Returns the last of `clusters` that has copied a blob into the repository.
///
/// # Errors
/// Any error from the store.
pub async fn find(store: &RepositoryStore, clusters: &[ClusterId], blob: &Blob) -> Result<Option<ClusterId>> {
    for cluster in clusters.iter().rev() {
        let name = name(*cluster, &blob.object);
        let probe = async { store.objects().read(&name, 0..blob.bytes.min(1)).await?.try_next().await };
        match probe.await {
            Err(error) if error.kind() == ErrorKind::NoRow => {}
            found => return found.map(|_| Some(*cluster)),
        }
    }
    Ok(None)
}

/// Reads a blob from the repository.
///
/// # Errors
/// `DataCorrupted`, from the call or at the end of the stream, or any error from the store.
pub async fn read(store: &RepositoryStore, cluster: ClusterId, blob: &Blob) -> Result<ObjectBytes> {
    if blob.bytes == 0 {
        return Ok(stream::empty().boxed());
    }
    let store = store.clone();
    let name = name(cluster, &blob.object);
    let bytes = blob.bytes;
    let mismatch = store.damaged(&name, "its checksum does not match");
    let opened = store.objects().read(&name, 0..bytes).await;
    let content = stream::iter([opened]).try_flatten().or_else(move |error| {
        let store = store.clone();
        let name = name.clone();
        async move { Err(store.diagnose(&name, bytes, error).await) }
    });
    Ok(checked(content.boxed(), blob, mismatch))
}

/// Makes a row of the blobs table name an object at a site.
pub(crate) fn set_location(table: &Table, row: &mut Row, object: String, site: Option<String>) -> Result<()> {
    for (column, value) in [("object", Value::Text(object)), ("site", site.map_or(Value::Null, Value::Text))] {
        let position = table.position_of(column);
        row[position.ok_or_else(|| Error::internal(format!("blobs have no column \"{column}\"")))?] = value;
    }
    Ok(())
}

/// Copies the blob that a row of the primary describes to the store of a standby, and makes the row name the copy.
pub(crate) async fn copy_to_standby(
    store: &RepositoryStore,
    primary: ClusterId,
    standby: ClusterId,
    (target, site): (Arc<dyn ObjectStore>, Option<String>),
    table: &Table,
    row: &mut Row,
) -> Result<()> {
    let blob = from_row(row)?;
    // A retry finds its earlier copy, and clusters that share a store share no object.
    let mut copy = sha256(name(standby, &blob.object).as_bytes());
    copy.truncate(32);
    let last_byte = blob.bytes.saturating_sub(1)..blob.bytes;
    let probe = async { target.read(&copy, last_byte).await?.try_next().await };
    if probe.await.is_err() {
        match target.write(&copy, read(store, primary, &blob).await?).await {
            // One blob that the primary could not archive must not stop all tables. Reading it fails, as it does there.
            Err(error) if error.kind() == ErrorKind::DataCorrupted => {
                tracing::error!(blob = blob.id, %error, "could not copy a blob to the standby");
            }
            written => written?,
        }
    }
    set_location(table, row, copy, site)
}

/// Passes `content` through, and ends it with `mismatch` unless it has the blob's digest.
pub fn checked(content: ObjectBytes, blob: &Blob, mismatch: Error) -> ObjectBytes {
    let state = (content, Context::new(&SHA256), blob.id.clone(), mismatch);
    let parts = stream::try_unfold(state, |(mut content, mut digest, id, mismatch)| async move {
        let Some(part) = content.try_next().await? else {
            return if hexadecimal(digest.finish().as_ref()) == id { Ok(None) } else { Err(mismatch) };
        };
        blocking(move || {
            digest.update(&part);
            Ok(Some((part, (content, digest, id, mismatch))))
        })
        .await
    });
    parts.boxed()
}
