//! The spill files of the row evaluator and of [spools](atoll_ports::spool).
//!
//! Invariant: they count toward the same limit as those of the batch operators, and their I/O delays no other task.

use super::error::map_error;
use super::operators::spill::{SpillFile, file_io};
use atoll_macros::dyn_async;
use atoll_model::Result;
use atoll_ports::counters::Subject;
use atoll_ports::waits::{self, WaitEvent};
use atoll_ports::{scheduler, spool};
use atoll_sql::eval;
use datafusion_execution::disk_manager::DiskManager;
use datafusion_physical_plan::metrics::Count;
use std::sync::Arc;

pub(super) async fn create(disk: Arc<DiskManager>, database: Subject) -> Result<Arc<dyn eval::SpillFile>> {
    let account = scheduler::current_account();
    let file = file_io(move || SpillFile::create(&disk, database, account, Count::new())).await.map_err(map_error)?;
    Ok(Arc::new(RowFile(Some(file))))
}

/// The part of the memory for queries that one spool may use.
const SPOOLS_PER_POOL: usize = 16;

/// The files of spools. They count in the statistics of a database only if their creator names one.
#[derive(Clone)]
pub(super) struct SpoolFiles {
    pub disk: Arc<DiskManager>,
    pub memory_limit: usize,
}

impl SpoolFiles {
    pub fn create(&self, database: Option<Subject>) -> Result<Arc<dyn spool::SpillFile>> {
        let account = scheduler::current_account();
        let file = blocking_io(|| SpillFile::create(&self.disk, database, account, Count::new()))?;
        Ok(Arc::new(RowFile(Some(file))))
    }
}

impl spool::SpillSpace for SpoolFiles {
    fn max_buffer_bytes(&self) -> usize {
        self.memory_limit / SPOOLS_PER_POOL
    }

    fn create_file(&self) -> Result<Arc<dyn spool::SpillFile>> {
        self.create(None)
    }

    fn check_interrupt(&self) -> Result<()> {
        Ok(())
    }
}

fn blocking_io<T>(work: impl FnOnce() -> datafusion_common::Result<T>) -> Result<T> {
    let _wait = waits::begin(WaitEvent::Spill);
    scheduler::run_blocking(work).map_err(map_error)
}

/// Holds a file until it is dropped.
struct RowFile(Option<Arc<SpillFile>>);

impl RowFile {
    fn file(&self) -> Arc<SpillFile> {
        self.0.clone().expect("only dropping takes the file")
    }
}

#[dyn_async]
impl eval::SpillFile for RowFile {
    async fn append(&self, bytes: Vec<u8>) -> Result<u64> {
        let file = self.file();
        file_io(move || file.append_bytes(&bytes)).await.map_err(map_error)
    }

    async fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        let file = self.file();
        file_io(move || file.read_bytes(offset, length)).await.map_err(map_error)
    }
}

impl spool::SpillFile for RowFile {
    fn write(&self, bytes: &[u8]) -> Result<u64> {
        blocking_io(|| self.file().append_bytes(bytes))
    }

    fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        blocking_io(|| self.file().read_bytes(offset, length))
    }
}

impl Drop for RowFile {
    fn drop(&mut self) {
        // Closing the file frees its blocks, which can take long.
        scheduler::run_blocking(|| self.0 = None);
    }
}
