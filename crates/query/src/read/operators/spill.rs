//! Temporary files of record batches, and the division of rows into buckets by the hash of their keys.
//!
//! Invariant: a file has no name, so its space is freed when its last page is dropped or the process dies. File I/O
//! runs on the blocking threads.

use super::batches;
use crate::read::external;
use arrow::array::RecordBatch;
use arrow::compute::concat_batches;
use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;
use atoll_model::memory::Quota;
use atoll_model::{Error, ErrorKind, RoleLimit};
use atoll_ports::counters::{self, Event, Subject};
use atoll_ports::scheduler::{BulkThread, RoleAccount};
use atoll_ports::waits::{self, WaitEvent};
use datafusion_common::{DataFusionError, Result, internal_datafusion_err};
use datafusion_execution::disk_manager::DiskManager;
use datafusion_execution::spill_file;
use datafusion_physical_expr::PhysicalExprRef;
use datafusion_physical_plan::metrics::Count;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// The usual limits of a page. A merge holds one page of each run in memory.
const PAGE_BYTES: usize = 128 << 10;
const PAGE_ROWS: usize = 8192;
/// The disk space that spill files leave to commits, which fail below 256 MiB. A small disk keeps only a part of itself.
const FREE_BYTES: u128 = 1 << 30;
const FREE_DIVISOR: u128 = 8;
/// The growth of a file after which the free space is checked.
const SPACE_CHECK_BYTES: u64 = 1 << 20;
const BUCKET_BITS: u32 = 6;
const BUCKETS: usize = 1 << BUCKET_BITS;

/// Runs work that blocks or computes for long, on a bulk thread.
pub(in crate::read) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    BulkThread::spawn(work).await.map_err(|error| DataFusionError::ExecutionJoin(Box::new(error)))?
}

/// Like [`blocking`], for the I/O of a spill file.
pub(in crate::read) async fn file_io<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    waits::during(WaitEvent::Spill, blocking(work)).await
}

pub(in crate::read) struct SpillFile {
    reader: File,
    /// The writer, and the length of the file.
    writer: Mutex<(Box<dyn spill_file::SpillWriter>, u64)>,
    spilled_bytes: Count,
    /// The database in whose statistics the file counts, if any.
    database: Option<Subject>,
    /// The quota of the role, in which the length of the file counts.
    quota: Option<Arc<Quota>>,
    /// Counts the file toward the limit on spill space.
    _space: Arc<dyn spill_file::SpillFile>,
}

/// A batch in a file.
#[derive(Clone)]
pub(in crate::read) struct Page {
    file: Arc<SpillFile>,
    offset: u64,
    pub bytes: usize,
    pub rows: usize,
}

impl SpillFile {
    pub fn create(
        disk: &Arc<DiskManager>,
        database: impl Into<Option<Subject>>,
        account: Option<Arc<RoleAccount>>,
        spilled_bytes: Count,
    ) -> Result<Arc<Self>> {
        let space = disk.create_tmp_file("spilling")?;
        let path = space.path().ok_or_else(|| internal_datafusion_err!("a spill file has no path"))?;
        let reader = File::open(path)?;
        let writer = space.open_writer()?;
        fs::remove_file(path)?;
        let database: Option<Subject> = database.into();
        if let Some(database) = database {
            counters::record(database, Event::TempFile);
        }
        let quota = account.map(|account| account.spill.clone());
        Ok(Arc::new(SpillFile {
            reader,
            writer: Mutex::new((writer, 0)),
            spilled_bytes,
            database,
            quota,
            _space: space,
        }))
    }

    pub async fn write(self: &Arc<Self>, batch: RecordBatch) -> Result<Vec<Page>> {
        let file = self.clone();
        file_io(move || file.append(&batch)).await
    }

    fn append(self: &Arc<Self>, batch: &RecordBatch) -> Result<Vec<Page>> {
        let page_rows = (PAGE_BYTES * batch.num_rows() / batches::bytes(batch).max(1)).clamp(1, PAGE_ROWS);
        let mut pages = Vec::new();
        for rows in batches::ranges(batch.num_rows(), page_rows) {
            let mut encoder = StreamWriter::try_new(Vec::new(), batch.schema_ref())?;
            encoder.write(&batch.slice(rows.start, rows.len()))?;
            let bytes = encoder.into_inner()?;
            let offset = self.append_bytes(&bytes)?;
            pages.push(Page { file: self.clone(), offset, bytes: bytes.len(), rows: rows.len() });
        }
        Ok(pages)
    }

    /// Appends bytes and returns their offset. Blocks meanwhile.
    pub fn append_bytes(&self, bytes: &[u8]) -> Result<u64> {
        let mut writer = self.writer.lock();
        if writer.1 / SPACE_CHECK_BYTES != (writer.1 + bytes.len() as u64) / SPACE_CHECK_BYTES {
            check_free_space(&self.reader, bytes.len())?;
        }
        if let Some(quota) = self.quota.as_ref().filter(|quota| !quota.try_add(bytes.len())) {
            return Err(quota_error(quota));
        }
        if let Err(error) = writer.0.write_all(bytes) {
            self.quota.iter().for_each(|quota| quota.subtract(bytes.len()));
            return Err(write_error(error));
        }
        let offset = writer.1;
        writer.1 += bytes.len() as u64;
        self.spilled_bytes.add(bytes.len());
        crate::metrics::record_spill(bytes.len());
        if let Some(database) = self.database {
            counters::add(database, &[(Event::TempByte, bytes.len() as u64)]);
        }
        Ok(offset)
    }

    /// Reads bytes, and blocks meanwhile.
    pub fn read_bytes(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.reader.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }
}

impl Drop for SpillFile {
    fn drop(&mut self) {
        if let Some(quota) = &self.quota {
            quota.subtract(self.writer.get_mut().1 as usize);
        }
    }
}

/// Fails if the disk of a file lacks room for `bytes`. A file system that does not report its space has enough.
fn check_free_space(file: &File, bytes: usize) -> Result<()> {
    let Ok(disk) = nix::sys::statvfs::fstatvfs(file) else { return Ok(()) };
    // The widths of these numbers depend on the platform.
    let total = u128::from(disk.blocks()) * u128::from(disk.fragment_size());
    let free = u128::from(disk.blocks_available()) * u128::from(disk.fragment_size());
    if total == 0 || free >= FREE_BYTES.min(total / FREE_DIVISOR) + bytes as u128 {
        return Ok(());
    }
    let error = Error::new(ErrorKind::DiskFull, "could not write to spill file: the disk is nearly full")
        .detail(format!("The remaining {} MiB are kept for other work.", free >> 20))
        .hint("Free disk space, or move limits.spill_dir to a larger disk.");
    Err(external(error))
}

fn quota_error(quota: &Quota) -> DataFusionError {
    let message = format!("spill files of the role exceed \"{}\" ({}kB)", RoleLimit::Spill.name(), quota.limit() >> 10);
    external(
        Error::new(ErrorKind::ConfigurationLimit, message)
            .detail("The limit applies to the sum of the role's statements on a node.")
            .hint("Run fewer or smaller statements at a time, or ask a superuser to raise the limit."),
    )
}

fn write_error(error: std::io::Error) -> DataFusionError {
    // DataFusion's writer wraps the errors of the file. Its only own error is the limit.
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<DataFusionError>());
    external(match cause {
        Some(DataFusionError::IoError(cause)) => {
            let kind =
                if cause.kind() == std::io::ErrorKind::StorageFull { ErrorKind::DiskFull } else { ErrorKind::Io };
            Error::new(kind, format!("could not write to spill file: {cause}"))
        }
        _ => Error::new(ErrorKind::DiskFull, "spill files exceed the limit on their total size")
            .hint("Increase limits.spill_size or limits.memory."),
    })
}

impl Page {
    /// Reads the batch, and blocks meanwhile.
    pub fn load(&self) -> Result<RecordBatch> {
        let bytes = self.file.read_bytes(self.offset, self.bytes)?;
        let batch = StreamReader::try_new(bytes.as_slice(), None)?.next().transpose()?;
        batch.ok_or_else(|| internal_datafusion_err!("a page of a spill file is empty"))
    }
}

/// Returns one batch for each page. Small pages are read together.
pub(in crate::read) fn read(pages: Vec<Page>) -> batches::Stream {
    let largest = pages.iter().map(|page| page.bytes).max().unwrap_or(PAGE_BYTES);
    let load = |pages: Vec<Page>| file_io(move || Ok(stream::iter(pages.iter().map(Page::load).collect::<Vec<_>>())));
    stream::iter(pages).chunks((PAGE_BYTES / largest).max(1)).then(load).try_flatten().boxed()
}

/// Writes rows to buckets, so that rows with equal keys are in the same bucket and keep their order.
pub(super) struct BucketWriter {
    file: Arc<SpillFile>,
    keys: Vec<PhysicalExprRef>,
    seed: u64,
    capacity: usize,
    pending: Vec<RecordBatch>,
    pending_bytes: usize,
    buckets: Vec<Vec<Page>>,
}

impl BucketWriter {
    /// Creates a writer that buffers `capacity` bytes. `level` is how often the rows have been divided before.
    pub fn new(file: Arc<SpillFile>, keys: Vec<PhysicalExprRef>, level: u64, capacity: usize) -> Self {
        let buckets = vec![Vec::new(); BUCKETS];
        BucketWriter { file, keys, seed: level + 1, capacity, pending: Vec::new(), pending_bytes: 0, buckets }
    }

    pub async fn push(&mut self, batch: RecordBatch) -> Result<()> {
        self.pending_bytes += batches::bytes(&batch) + batch.num_rows() * size_of::<u64>();
        self.pending.push(batch);
        if self.pending_bytes >= self.capacity { self.flush().await } else { Ok(()) }
    }

    /// Returns the pages of each bucket.
    pub async fn finish(mut self) -> Result<Vec<Vec<Page>>> {
        self.flush().await?;
        Ok(self.buckets)
    }

    async fn flush(&mut self) -> Result<()> {
        let Some(schema) = self.pending.first().map(RecordBatch::schema) else { return Ok(()) };
        let batch = concat_batches(&schema, &std::mem::take(&mut self.pending))?;
        let file = self.file.clone();
        let keys = batches::keys(&self.keys, &batch)?;
        let seed = self.seed;
        let written: Vec<Vec<Page>> = blocking(move || {
            let mut buckets = vec![Vec::new(); BUCKETS];
            for (row, hash) in (0_u32..).zip(batches::hashes(&keys, batch.num_rows(), seed)?) {
                buckets[batches::scatter(hash, BUCKET_BITS)].push(row);
            }
            let write = |rows: Vec<u32>| match rows.len() {
                0 => Ok(Vec::new()),
                _ => file.append(&batches::take(&batch, rows)?),
            };
            buckets.into_iter().map(write).collect()
        })
        .await?;
        self.buckets.iter_mut().zip(written).for_each(|(bucket, pages)| bucket.extend(pages));
        self.pending_bytes = 0;
        Ok(())
    }
}
