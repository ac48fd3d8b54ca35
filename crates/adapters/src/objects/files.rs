//! An object store backed by local files.
//!
//! Invariant: a file gets its object's name only once all of its bytes are on disk. Until then its name ends in
//! `.part`, and a partial file left by a crash is listed under that name.

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::objects::{ObjectBytes, ObjectEntry, ObjectStore};
use bytes::BytesMut;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use std::fs;
use std::io::{self, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};

/// The number of bytes read at a time.
const READ_CHUNK_BYTES: usize = 256 << 10;

/// The extension of a file that is being written.
const PARTIAL_EXTENSION: &str = "part";

/// A directory of objects, which are sharded into subdirectories by the last characters of their names.
#[derive(Debug)]
pub struct Files(PathBuf);

impl Files {
    /// Creates a store in `directory`, which is created on the first write.
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Files(directory.into())
    }

    fn path(&self, name: &str) -> PathBuf {
        let stem = name.split('.').next().unwrap_or_default();
        self.0.join(stem.get(stem.len().saturating_sub(2)..).unwrap_or_default()).join(name)
    }
}

/// A guard that removes an incomplete file on drop.
struct PartialFileGuard<'a>(Option<&'a Path>);

impl Drop for PartialFileGuard<'_> {
    fn drop(&mut self) {
        if let Some(path) = self.0 {
            // If this fails, the file still appears in listings.
            let _ = fs::remove_file(path);
        }
    }
}

#[dyn_async]
impl ObjectStore for Files {
    async fn write(&self, name: &str, mut bytes: ObjectBytes) -> Result<()> {
        let path = self.path(name);
        let part = path.with_extension(PARTIAL_EXTENSION);
        let directory = path.parent().unwrap_or(&self.0).to_owned();
        let failed = |error| file_error(&part, &error);
        tokio::fs::create_dir_all(&directory).await.map_err(failed)?;
        let mut file = File::create_new(&part).await.map_err(failed)?;
        let mut guard = PartialFileGuard(Some(&part));
        while let Some(bytes) = bytes.try_next().await? {
            file.write_all(&bytes).await.map_err(failed)?;
        }
        file.flush().await.map_err(failed)?;
        file.sync_all().await.map_err(failed)?;
        tokio::fs::rename(&part, &path).await.map_err(failed)?;
        guard.0 = None;
        // Sync the ancestor directories to make the name durable, because each of them may be new.
        for directory in path.ancestors().skip(1).take(3) {
            File::open(directory).await.map_err(failed)?.sync_all().await.map_err(failed)?;
        }
        Ok(())
    }

    async fn read(&self, name: &str, range: Range<u64>) -> Result<ObjectBytes> {
        let path = self.path(name);
        let mut file = File::open(&path).await.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Error::new(ErrorKind::NoRow, format!("object \"{name}\" does not exist")),
            _ => file_error(&path, &error),
        })?;
        file.seek(SeekFrom::Start(range.start)).await.map_err(|error| file_error(&path, &error))?;
        let remaining = range.end.saturating_sub(range.start);
        Ok(stream::try_unfold((file, remaining, path), |(mut file, remaining, path)| async move {
            if remaining == 0 {
                return Ok(None);
            }
            let mut chunk = BytesMut::with_capacity(READ_CHUNK_BYTES);
            let read =
                (&mut file).take(remaining).read_buf(&mut chunk).await.map_err(|error| file_error(&path, &error))?;
            if read == 0 {
                return Err(Error::new(
                    ErrorKind::Io,
                    format!("file \"{}\" is shorter than the requested range", path.display()),
                ));
            }
            Ok(Some((chunk.freeze(), (file, remaining - read as u64, path))))
        })
        .boxed())
    }

    async fn remove(&self, name: &str) -> Result<()> {
        let path = self.path(name);
        match tokio::fs::remove_file(&path).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error(&path, &error)),
            _ => Ok(()),
        }
    }

    fn list(&self) -> BoxStream<'static, Result<ObjectEntry>> {
        let root = self.0.clone();
        stream::once(async move { run_blocking(move || child_paths(&root)).await })
            .map_ok(|directories| stream::iter(directories.into_iter().map(Ok)))
            .try_flatten()
            .and_then(|directory| run_blocking(move || list_objects_in(&directory)))
            .map_ok(|entries| stream::iter(entries.into_iter().map(Ok)))
            .try_flatten()
            .boxed()
    }
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|e| Error::internal(format!("could not list objects: {e}")))?
}

fn child_paths(root: &Path) -> Result<Vec<PathBuf>> {
    let failed = |error| file_error(root, &error);
    match fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(vec![]),
        entries => entries.map_err(failed)?.map(|entry| Ok(entry.map_err(failed)?.path())).collect(),
    }
}

fn list_objects_in(directory: &Path) -> Result<Vec<ObjectEntry>> {
    let mut objects = vec![];
    for path in child_paths(directory)? {
        let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
        match fs::metadata(&path).and_then(|metadata| metadata.modified()) {
            Ok(written_at) => {
                let since_epoch = written_at.duration_since(UNIX_EPOCH).unwrap_or_default();
                let written_at = i64::try_from(since_epoch.as_micros()).unwrap_or(i64::MAX);
                objects.push(ObjectEntry { name: name.to_owned(), written_at });
            }
            // The file was concurrently removed or renamed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(file_error(&path, &error)),
        }
    }
    Ok(objects)
}

fn file_error(path: &Path, error: &io::Error) -> Error {
    let kind = if error.kind() == io::ErrorKind::StorageFull { ErrorKind::DiskFull } else { ErrorKind::Io };
    Error::new(kind, format!("could not access file \"{}\": {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    type TestResult = std::result::Result<(), Box<dyn std::error::Error>>;

    fn byte_stream(chunks: Vec<Result<Bytes>>) -> ObjectBytes {
        stream::iter(chunks).boxed()
    }

    async fn read_range(files: &Files, name: &str, range: Range<u64>) -> Result<Vec<u8>> {
        let chunks: Vec<Bytes> = files.read(name, range).await?.try_collect().await?;
        Ok(chunks.concat())
    }

    #[tokio::test]
    async fn writes_are_atomic() -> TestResult {
        let directory = tempfile::tempdir()?;
        let files = Files::new(directory.path().join("objects"));
        assert!(files.list().try_collect::<Vec<_>>().await?.is_empty());
        files.write("aabb", byte_stream(vec![Ok(Bytes::from_static(b"12")), Ok(Bytes::from_static(b"345"))])).await?;
        assert_eq!(read_range(&files, "aabb", 0..5).await?, b"12345");
        assert_eq!(read_range(&files, "aabb", 1..4).await?, b"234");
        let disconnect_error = Error::new(ErrorKind::ProtocolViolation, "the client is gone");
        let failed = files.write("ccdd", byte_stream(vec![Ok(Bytes::from_static(b"12")), Err(disconnect_error)])).await;
        assert_eq!(failed.map_err(|e| e.kind()), Err(ErrorKind::ProtocolViolation));
        assert_eq!(read_range(&files, "ccdd", 0..1).await.map_err(|e| e.kind()), Err(ErrorKind::NoRow));
        let names: Vec<String> = files.list().map_ok(|entry| entry.name).try_collect().await?;
        assert_eq!(names, ["aabb"]);
        files.remove("aabb").await?;
        files.remove("aabb").await?;
        assert!(files.list().try_collect::<Vec<_>>().await?.is_empty());
        Ok(())
    }

    #[tokio::test]
    async fn lists_partial_files_left_by_a_crash() -> TestResult {
        let directory = tempfile::tempdir()?;
        let files = Files::new(directory.path());
        fs::create_dir_all(directory.path().join("bb"))?;
        fs::write(directory.path().join("bb/aabb.part"), "1")?;
        let objects: Vec<ObjectEntry> = files.list().try_collect().await?;
        assert_eq!(objects[0].name, "aabb.part");
        files.remove(&objects[0].name).await?;
        assert!(files.list().try_collect::<Vec<_>>().await?.is_empty());
        Ok(())
    }
}
