//! Verifies a blob in a local file as it is read.
//!
//! A blob's ID is the SHA-256 digest of all its bytes, which cannot verify a part of them. The first read therefore
//! compares the whole file with the ID, and caches a checksum of each chunk for the later ones.
//!
//! Invariant: a byte is returned only after its chunk has been verified.

use atoll_backup::blobs::checked;
use atoll_macros::dyn_async;
use atoll_model::{Blob, Error, ErrorKind, Result};
use atoll_ports::objects::{ObjectBytes, ObjectEntry, ObjectStore};
use atoll_query::cache::Cache;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use std::ops::Range;
use std::sync::{Arc, LazyLock};

/// The number of bytes that one checksum covers.
const CHUNK_BYTES: u64 = 256 << 10;

/// The limit on the memory of the cached checksums, and what each blob needs beside them.
const CACHE_BYTES: u64 = 8 << 20;
const ENTRY_BYTES: u32 = 256;

/// The checksums of each blob's chunks, by its ID.
static CHECKSUMS: LazyLock<Cache<String, Vec<u32>>> = LazyLock::new(|| {
    let weigh = |_: &String, checksums: &Vec<u32>| ENTRY_BYTES + size_of_val(checksums.as_slice()) as u32;
    Cache::weighted(CACHE_BYTES, weigh)
});

/// The local file store, for access to one blob.
pub(super) struct BlobFile {
    files: Arc<dyn ObjectStore>,
    blob: Blob,
}

impl BlobFile {
    pub(super) fn new(files: Arc<dyn ObjectStore>, blob: Blob) -> BlobFile {
        BlobFile { files, blob }
    }

    async fn checksums(&self) -> Result<Arc<Vec<u32>>> {
        let BlobFile { files, blob } = self;
        if let Some(checksums) = CHECKSUMS.get(&blob.id) {
            return Ok(checksums);
        }
        let content = checked(files.read(&blob.object, 0..blob.bytes).await?, blob, damage_error(blob));
        let mut checksums: Vec<u32> =
            into_chunks(content).map_ok(|chunk| crc32fast::hash(&chunk)).try_collect().await?;
        checksums.shrink_to_fit();
        let checksums = Arc::new(checksums);
        CHECKSUMS.insert(blob.id.clone(), checksums.clone());
        Ok(checksums)
    }
}

#[dyn_async]
impl ObjectStore for BlobFile {
    async fn write(&self, name: &str, bytes: ObjectBytes) -> Result<()> {
        self.files.write(name, bytes).await
    }

    async fn read(&self, name: &str, range: Range<u64>) -> Result<ObjectBytes> {
        let checksums = self.checksums().await?;
        let mut offset = range.start - range.start % CHUNK_BYTES;
        let end = range.end.next_multiple_of(CHUNK_BYTES).min(self.blob.bytes);
        let chunks = into_chunks(self.files.read(name, offset..end).await?);
        let blob = self.blob.clone();
        let mut verified: ObjectBytes = Box::pin(chunks.map(move |chunk| {
            let mut chunk = chunk?;
            if checksums.get((offset / CHUNK_BYTES) as usize) != Some(&crc32fast::hash(&chunk)) {
                // The next read then fails before it returns anything.
                CHECKSUMS.remove(blob.id.clone());
                return Err(damage_error(&blob));
            }
            chunk.truncate((range.end - offset) as usize);
            chunk.drain(..chunk.len().min(range.start.saturating_sub(offset) as usize));
            offset += CHUNK_BYTES;
            Ok(chunk.into())
        }));
        // A response can carry an error only until its first byte.
        let first = verified.try_next().await?;
        Ok(stream::iter(first.map(Ok)).chain(verified).boxed())
    }

    async fn remove(&self, name: &str) -> Result<()> {
        self.files.remove(name).await
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<ObjectEntry>> {
        self.files.list(prefix)
    }

    async fn check(&self) -> Result<()> {
        Ok(())
    }
}

/// Divides `content` into chunks of `CHUNK_BYTES`. The last may be shorter.
fn into_chunks(content: ObjectBytes) -> BoxStream<'static, Result<Vec<u8>>> {
    let chunks = stream::try_unfold((content.fuse(), Vec::new()), |(mut content, mut chunk)| async move {
        while chunk.len() < CHUNK_BYTES as usize
            && let Some(bytes) = content.try_next().await?
        {
            chunk.extend_from_slice(&bytes);
        }
        let rest = chunk.split_off(chunk.len().min(CHUNK_BYTES as usize));
        Ok::<_, Error>((!chunk.is_empty()).then_some((chunk, (content, rest))))
    });
    chunks.boxed()
}

fn damage_error(blob: &Blob) -> Error {
    let message = format!("file {} of blob {} is damaged", blob.object, blob.id);
    Error::new(ErrorKind::DataCorrupted, message)
        .hint("Upload the blob again, or put its file back from a backup. It is under \"blobs\" in the data directory.")
}
