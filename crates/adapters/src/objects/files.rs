//! An object store backed by local files.
//!
//! Invariant: a file gets its object's name only once all of its bytes are on disk. Until then its name ends in
//! `.part`, and a partial file left by a crash is listed under that name.

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::objects::{ObjectBytes, ObjectEntry, ObjectStore};
use atoll_ports::task::join_error;
use bytes::BytesMut;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};

/// The number of bytes read at a time.
const READ_CHUNK_BYTES: usize = 256 << 10;

/// The number of entries listed at a time.
const LIST_PAGE_SIZE: usize = 1000;

/// Only the owner can enter a new directory.
const DIRECTORY_MODE: u32 = 0o700;

/// The extension of a file that is being written.
const PARTIAL_EXTENSION: &str = "part";

/// A directory of objects.
#[derive(Clone, Debug)]
pub struct Files {
    root: PathBuf,
    /// True if the last characters of a name select a subdirectory. Otherwise a name is a relative path.
    is_sharded: bool,
}

impl Files {
    /// Creates a store for random names in `directory`, which is created on the first write.
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Files { root: directory.into(), is_sharded: true }
    }

    /// Like [`Files::new`], for names whose slashes separate subdirectories.
    pub fn nested(directory: impl Into<PathBuf>) -> Self {
        Files { root: directory.into(), is_sharded: false }
    }

    /// Returns the file of an object.
    ///
    /// # Errors
    /// `NoRow` if the name is invalid.
    pub fn path(&self, name: &str) -> Result<PathBuf> {
        if name.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return Err(Error::new(ErrorKind::NoRow, format!("\"{name}\" is not a valid object name")));
        }
        let stem = name.split('.').next().filter(|_| self.is_sharded).unwrap_or_default();
        Ok(self.root.join(stem.get(stem.len().saturating_sub(2)..).unwrap_or_default()).join(name))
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
        let path = self.path(name)?;
        let mut part = path.clone();
        if !self.is_sharded {
            // Such a name can be written again after a crash has left its partial file.
            part.add_extension(format!("{:x}", RandomState::new().hash_one(name)));
        }
        part.add_extension(PARTIAL_EXTENSION);
        let directory = path.parent().unwrap_or(&self.root).to_owned();
        let failed = |error| file_error(&path, &error);
        tokio::fs::DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(&directory).await.map_err(failed)?;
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
        for directory in path.ancestors().skip(1) {
            let synced = async { File::open(directory).await?.sync_all().await }.await;
            if !directory.starts_with(&self.root) {
                // The parent of the store may not be readable.
                break;
            }
            synced.map_err(failed)?;
        }
        Ok(())
    }

    async fn read(&self, name: &str, range: Range<u64>) -> Result<ObjectBytes> {
        let path = self.path(name)?;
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
        let path = self.path(name)?;
        match tokio::fs::remove_file(&path).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error(&path, &error)),
            _ => Ok(()),
        }
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<ObjectEntry>> {
        let start = self.root.join(prefix.rsplit_once('/').map_or("", |(directory, _)| directory));
        let listing = Listing { store: self.clone(), prefix: prefix.to_owned(), pending: vec![start], current: None };
        let pages = stream::try_unfold(listing, |mut listing| async move {
            let task = tokio::task::spawn_blocking(move || (listing.next_page(), listing));
            let (page, listing) = task.await.map_err(join_error)?;
            let page = page.map_err(|error| file_error(&listing.store.root, &error))?;
            Ok::<_, Error>((!page.is_empty()).then(|| (stream::iter(page.into_iter().map(Ok::<_, Error>)), listing)))
        });
        pages.try_flatten().boxed()
    }

    async fn check(&self) -> Result<()> {
        Ok(())
    }
}

/// A walk over the files of a store.
struct Listing {
    store: Files,
    prefix: String,
    /// The directories that have not been opened yet.
    pending: Vec<PathBuf>,
    current: Option<fs::ReadDir>,
}

impl Listing {
    /// Returns the next entries, or none at the end.
    fn next_page(&mut self) -> io::Result<Vec<ObjectEntry>> {
        let mut page = vec![];
        while page.len() < LIST_PAGE_SIZE {
            if let Some(entry) = self.current.as_mut().and_then(Iterator::next) {
                page.extend(if_exists(self.visit(&entry?))?.flatten());
            } else {
                self.current = None;
                let Some(directory) = self.pending.pop() else { break };
                self.current = if_exists(fs::read_dir(directory))?;
            }
        }
        Ok(page)
    }

    fn visit(&mut self, entry: &fs::DirEntry) -> io::Result<Option<ObjectEntry>> {
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            self.pending.push(path);
            return Ok(None);
        }
        let relative = path.strip_prefix(&self.store.root).ok().map(Path::as_os_str);
        let name = if self.store.is_sharded { path.file_name() } else { relative };
        let Some(name) = name.and_then(|name| name.to_str()).filter(|name| name.starts_with(&self.prefix)) else {
            return Ok(None);
        };
        let metadata = fs::metadata(&path)?;
        let since_epoch = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        let written_at = i64::try_from(since_epoch.as_micros()).unwrap_or(i64::MAX);
        Ok(Some(ObjectEntry { name: name.to_owned(), bytes: metadata.len(), written_at }))
    }
}

/// Returns `None` for a file that was never created, or was concurrently removed or renamed.
fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn file_error(path: &Path, error: &io::Error) -> Error {
    let kind = if error.kind() == io::ErrorKind::StorageFull { ErrorKind::DiskFull } else { ErrorKind::Io };
    let failure = Error::new(kind, format!("could not access file \"{}\": {error}", path.display()));
    match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem => {
            failure.hint("If the server runs under systemd, add the directory to ReadWritePaths= in its unit.")
        }
        _ => failure,
    }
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
        assert!(files.list("").try_collect::<Vec<_>>().await?.is_empty());
        files.write("aabb", byte_stream(vec![Ok(Bytes::from_static(b"12")), Ok(Bytes::from_static(b"345"))])).await?;
        assert_eq!(read_range(&files, "aabb", 0..5).await?, b"12345");
        assert_eq!(read_range(&files, "aabb", 1..4).await?, b"234");
        let disconnect_error = Error::new(ErrorKind::ProtocolViolation, "the client is gone");
        let failed = files.write("ccdd", byte_stream(vec![Ok(Bytes::from_static(b"12")), Err(disconnect_error)])).await;
        assert_eq!(failed.map_err(|e| e.kind()), Err(ErrorKind::ProtocolViolation));
        assert_eq!(read_range(&files, "ccdd", 0..1).await.map_err(|e| e.kind()), Err(ErrorKind::NoRow));
        let names: Vec<String> = files.list("").map_ok(|entry| entry.name).try_collect().await?;
        assert_eq!(names, ["aabb"]);
        files.remove("aabb").await?;
        files.remove("aabb").await?;
        assert!(files.list("").try_collect::<Vec<_>>().await?.is_empty());
        Ok(())
    }

    #[tokio::test]
    async fn lists_partial_files_left_by_a_crash() -> TestResult {
        let directory = tempfile::tempdir()?;
        let files = Files::new(directory.path());
        fs::create_dir_all(directory.path().join("bb"))?;
        fs::write(directory.path().join("bb/aabb.part"), "1")?;
        let objects: Vec<ObjectEntry> = files.list("").try_collect().await?;
        assert_eq!(objects[0].name, "aabb.part");
        files.remove(&objects[0].name).await?;
        assert!(files.list("").try_collect::<Vec<_>>().await?.is_empty());
        Ok(())
    }

    #[tokio::test]
    async fn nested_names_are_listed_by_prefix() -> TestResult {
        let directory = tempfile::tempdir()?;
        let files = Files::nested(directory.path().join("objects"));
        for name in ["a/b/one", "a/b/two", "c"] {
            files.write(name, byte_stream(vec![Ok(Bytes::from_static(b"12"))])).await?;
        }
        for (prefix, count) in [("", 3), ("a", 2), ("a/b/", 2), ("a/b/o", 1), ("d/", 0)] {
            let entries: Vec<ObjectEntry> = files.list(prefix).try_collect().await?;
            assert_eq!(entries.len(), count, "{prefix}");
            assert!(entries.iter().all(|entry| entry.name.starts_with(prefix) && entry.bytes == 2));
        }
        assert!(read_range(&files, "../objects/c", 0..1).await.is_err());
        Ok(())
    }
}
