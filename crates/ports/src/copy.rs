//! The sources and destinations of a COPY whose data is a file, as opposed to a client's plain rows.
//!
//! Invariant: the session has checked the privileges and the names of all files that it passes to a listener.

use crate::objects::{ObjectBytes, ObjectStore};
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use futures::future::BoxFuture;
use std::sync::Arc;

/// The input of a COPY FROM that is compressed, in Parquet format or at a site.
pub struct CopySource {
    /// The files, or `None` if the client sends one.
    pub files: Option<Vec<CopyFile>>,
    /// The size of `files`, or zero.
    pub total_bytes: u64,
    /// True if a Parquet file may have columns that are not copied.
    pub allows_extra_columns: bool,
    /// Holds the Parquet file that is being read, because its metadata is at its end.
    pub spool: Arc<dyn Spool>,
    /// Completes when the statement is cancelled or times out.
    pub interrupted: BoxFuture<'static, Error>,
}

/// One file of a COPY FROM.
pub struct CopyFile {
    /// The name at the site, or empty for the client's file.
    pub name: String,
    /// The folders in the name that hold [values of columns](crate::dataset).
    pub partition_folders: Vec<String>,
    /// The contents.
    pub bytes: ObjectBytes,
}

/// A temporary file that counts toward the limit on spill space.
#[dyn_async]
pub trait Spool: Send + Sync {
    /// Starts an empty file.
    ///
    /// # Errors
    /// Those of the file system.
    async fn reset(&self) -> Result<()>;

    /// Appends bytes.
    ///
    /// # Errors
    /// 53100 if the spill space is exhausted, and those of the file system.
    async fn append(&self, bytes: Vec<u8>) -> Result<()>;

    /// Reads bytes that have been appended.
    ///
    /// # Errors
    /// Those of the file system.
    async fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>>;
}

/// The output of a COPY TO that is compressed, in Parquet format or at a site.
pub struct CopyDestination {
    /// The store and the name of the file, or `None` if the client receives it.
    pub file: Option<(Arc<dyn ObjectStore>, String)>,
    /// The compression of a Parquet file's pages, or of the whole file in another format.
    pub compression: Compression,
}

/// A compression method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Compression {
    /// No compression.
    None,
    /// gzip.
    Gzip,
    /// Zstandard.
    Zstd,
    /// Snappy, which only Parquet has.
    Snappy,
}
