//! The build side of a join, which all partitions share.
//!
//! Invariant: its rows have fixed positions, in the order of [`Rows::read`]. Each bucket has at least one chunk.

use super::key_filter::{self, KeyFilter};
use super::spec::Spec;
use super::table::{ROW_OVERHEAD, Table};
use crate::read::operators::batches;
use crate::read::operators::exec::Task;
use crate::read::operators::spill::{self, BucketWriter, Page};
use arrow::compute::concat_batches;
use datafusion_common::Result;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

/// A larger table is built on a blocking thread.
const MAX_INLINE_BYTES: usize = 16 << 20;

pub(super) struct Build {
    pub rows: Rows,
    pub matches: Matches,
}

pub(super) enum Rows {
    InMemory(Box<Table>),
    /// The chunks of each bucket.
    OnDisk(Vec<Vec<Chunk>>),
}

impl Build {
    /// Reads the first input. If it fits into memory, its keys are published to the filters.
    pub async fn read(spec: Arc<Spec>, filters: Arc<[KeyFilter]>, task: Task, partitions: usize) -> Result<Build> {
        let mut input = task.start(0, 0)?;
        let budget = task.budget("a join");
        let mut buffered = Vec::new();
        let mut count = 0;
        let mut fits = true;
        while fits && let Some(batch) = input.try_next().await? {
            fits = budget.try_grow(batches::bytes(&batch) + batch.num_rows() * ROW_OVERHEAD).is_ok();
            count += batch.num_rows();
            buffered.push(batch);
        }
        let needs_matches = spec.build.needs_matches();
        let rows = if fits {
            drop(input);
            let schema = task.inputs[0].schema();
            let is_small = budget.reserved() <= MAX_INLINE_BYTES;
            let build = move || -> Result<Rows> {
                let rows = concat_batches(&schema, &buffered)?;
                drop(buffered);
                let table = Table::new(&spec, rows, 0, budget)?;
                key_filter::publish(&filters, &table.keys)?;
                Ok(Rows::InMemory(Box::new(table)))
            };
            if is_small { build()? } else { spill::blocking(build).await? }
        } else {
            // Each partition may hold another chunk, and briefly two copies of it.
            let chunk_bytes = (budget.reserved() / (2 * partitions)).max(budget.working_bytes());
            let mut writer = BucketWriter::new(task.spill_file()?, spec.build_keys.clone(), 0, budget.working_bytes());
            for batch in buffered {
                writer.push(batches::unnamed(batch.columns().to_vec(), batch.num_rows())?).await?;
            }
            budget.resize(budget.working_bytes());
            while let Some(batch) = input.try_next().await? {
                writer.push(batches::unnamed(batch.columns().to_vec(), batch.num_rows())?).await?;
            }
            let buckets = writer.finish().await?;
            count = 0;
            Rows::OnDisk(buckets.into_iter().map(|pages| Chunk::divide(pages, chunk_bytes, &mut count)).collect())
        };
        Ok(Build { rows, matches: Matches::new(if needs_matches { count } else { 0 }, partitions) })
    }
}

impl Rows {
    pub fn read(&self, batch_size: usize) -> batches::Stream {
        match self {
            Rows::InMemory(table) => {
                let all = table.rows.clone();
                let ranges = batches::ranges(table.rows.num_rows(), batch_size);
                stream::iter(ranges).map(move |rows| Ok(all.slice(rows.start, rows.len()))).boxed()
            }
            Rows::OnDisk(buckets) => spill::read(buckets.iter().flatten().flat_map(|own| own.pages.clone()).collect()),
        }
    }
}

/// As many rows of a bucket as fit into memory.
#[derive(Default)]
pub(super) struct Chunk {
    pages: Vec<Page>,
    offset: usize,
    bytes: usize,
    /// The table, while a partition uses it.
    table: Mutex<Weak<Table>>,
}

impl Chunk {
    /// Divides a bucket whose first row has the given position, and advances that position.
    fn divide(pages: Vec<Page>, max_bytes: usize, position: &mut usize) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        let mut open = Chunk { offset: *position, ..Chunk::default() };
        for page in pages {
            if open.bytes >= max_bytes.max(1) {
                chunks.push(std::mem::replace(&mut open, Chunk { offset: *position, ..Chunk::default() }));
            }
            *position += page.rows;
            open.bytes += page.bytes + page.rows * ROW_OVERHEAD;
            open.pages.push(page);
        }
        chunks.push(open);
        chunks
    }

    pub async fn table(&self, spec: &Arc<Spec>, task: &Task) -> Result<Arc<Table>> {
        // A partition is not polled while its consumer is busy, so none may wait for a table that another is loading.
        if let Some(table) = self.table.lock().upgrade() {
            return Ok(table);
        }
        let spec = spec.clone();
        let pages = self.pages.clone();
        let offset = self.offset;
        let schema = task.inputs[0].schema();
        let budget = task.budget("a join");
        budget.resize(self.bytes);
        let table = spill::blocking(move || {
            let rows = concat_batches(&schema, &pages.iter().map(Page::load).collect::<Result<Vec<_>>>()?)?;
            Table::new(&spec, rows, offset, budget).map(Arc::new)
        })
        .await?;
        *self.table.lock() = Arc::downgrade(&table);
        Ok(table)
    }
}

/// What the partitions have found out about the build rows.
pub(super) struct Matches {
    bits: Vec<AtomicU64>,
    pub probe_has_rows: AtomicBool,
    pub probe_has_null: AtomicBool,
    unfinished: AtomicUsize,
}

impl Matches {
    fn new(rows: usize, partitions: usize) -> Self {
        Matches {
            bits: (0..rows.div_ceil(64)).map(|_| AtomicU64::new(0)).collect(),
            probe_has_rows: AtomicBool::new(false),
            probe_has_null: AtomicBool::new(false),
            unfinished: AtomicUsize::new(partitions),
        }
    }

    #[inline]
    pub fn contains(&self, position: usize) -> bool {
        self.bits[position / 64].load(Ordering::Relaxed) & (1 << (position % 64)) != 0
    }

    /// Records a match. Returns false if the row already had one.
    #[inline]
    pub fn insert(&self, position: usize) -> bool {
        let is_new = !self.contains(position);
        if is_new {
            self.bits[position / 64].fetch_or(1 << (position % 64), Ordering::Relaxed);
        }
        is_new
    }

    /// Returns true for the last partition, which then sees the matches of all.
    pub fn finish_partition(&self) -> bool {
        self.unfinished.fetch_sub(1, Ordering::AcqRel) == 1
    }
}
