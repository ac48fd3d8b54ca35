//! The bytes of a Parquet file, which may be damaged, and the errors of reading them.

use atoll_model::{Error, ErrorKind, Result, catch_library_panic};
use parking_lot::Mutex;
use parquet::errors::ParquetError;
use std::fmt::Display;
use std::sync::Arc;

type ReadAt = dyn Fn(u64, usize) -> Result<Vec<u8>> + Send + Sync;

#[derive(Clone)]
pub(super) struct Source {
    pub(super) length: u64,
    read_at: Arc<ReadAt>,
    /// An error that is on its way through the library, which would reduce it to text.
    failure: Arc<Mutex<Option<Error>>>,
}

pub(super) fn damaged(cause: impl Display) -> Error {
    Error::new(ErrorKind::BadCopyFormat, format!("invalid Parquet file: {cause}"))
}

impl Source {
    pub(super) fn new(length: u64, read_at: Arc<ReadAt>) -> Self {
        Source { length, read_at, failure: Arc::default() }
    }

    pub(super) fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        if offset.saturating_add(length as u64) > self.length {
            return Err(damaged("unexpected end of file"));
        }
        (self.read_at)(offset, length)
    }

    /// Runs calls of the library, which panics on some kinds of damage. Its reader is unusable after an error.
    pub(super) fn guard<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let result = catch_library_panic(work).unwrap_or_else(|_| Err(damaged("the data is inconsistent")));
        result.map_err(|error| self.failure.lock().take().unwrap_or(error))
    }

    /// Keeps an error for [`Source::guard`], and returns a substitute for the library.
    pub(super) fn record_failure(&self, error: Error) -> ParquetError {
        let substitute = ParquetError::General(error.to_string());
        *self.failure.lock() = Some(error);
        substitute
    }
}
