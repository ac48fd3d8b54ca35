//! The rows that a task has produced, in one queue for each consumer.
//!
//! The task runs while a consumer needs rows, at the pace of the slowest consumer that keeps reading. Rows for one that
//! does not read are kept in query memory, and then in a spill file.
//!
//! Invariant: no consumer waits for another that has stopped reading, so tasks cannot deadlock, in whatever order they
//! read their inputs.

use crate::read::operators::spill::{Page, SpillFile};
use crate::read::operators::{batches, spill};
use crate::read::plan_work::PlanWork;
use crate::read::{external, map_error};
use arrow::array::RecordBatch;
use arrow::compute::concat_batches;
use atoll_model::{Error, ErrorKind, NodeId};
use atoll_ports::counters::Subject;
use atoll_ports::scheduler;
use atoll_ports::session::BatchStream;
use datafusion_common::Result;
use datafusion_execution::disk_manager::DiskManager;
use datafusion_execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion_execution::runtime_env::RuntimeEnv;
use datafusion_physical_expr::PhysicalExprRef;
use datafusion_physical_plan::metrics::Count;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// Batches are combined until they reach one of these sizes. The number of rows starts at 1 and grows by a factor, so
/// that a LIMIT gets its first rows early.
const BATCH_ROWS: usize = 8192;
const BATCH_BYTES: usize = 256 << 10;
const BATCH_GROWTH: usize = 32;
/// The memory of a batch apart from its values, for each column and once more.
const OVERHEAD_BYTES: usize = 128;
/// A consumer needs rows while its queue is smaller than this.
const READ_AHEAD_BYTES: usize = 2 * BATCH_BYTES;
/// A consumer with a larger queue delays the task, unless it has read nothing for `STALL_TIMEOUT`.
const BACKLOG_BYTES: usize = 4 << 20;
const STALL_TIMEOUT: Duration = Duration::from_millis(100);
/// Differs from the seeds of partitions and buckets, which divide a consumer's rows again.
const HASH_SEED: u64 = 0x6578_6368_616e_6765;

pub(in crate::read) struct Outbox {
    consumers: Vec<NodeId>,
    /// The columns whose hash selects a consumer, or `None` if each consumer gets all rows.
    keys: Option<Vec<PhysicalExprRef>>,
    state: Mutex<State>,
    changed: Notify,
    disk: Arc<DiskManager>,
    database: Subject,
    /// The spill file, while it has unread pages.
    file: Mutex<Weak<SpillFile>>,
    pub produced_rows: Count,
    pub produced_bytes: Count,
    /// The work of the task, if it is counted. Each part of it is reported to one of the consumers.
    pub work: Option<Arc<PlanWork>>,
}

struct State {
    /// One entry for each consumer, which is `None` once it needs no more rows.
    queues: Vec<Option<Queue>>,
    memory: MemoryReservation,
    outcome: Option<atoll_model::Result<()>>,
}

#[derive(Default)]
struct Queue {
    /// The batches in memory with their sizes, which `rows` and `bytes` add up.
    batches: VecDeque<(RecordBatch, usize)>,
    rows: usize,
    bytes: usize,
    pages: VecDeque<Page>,
    /// `None` until the consumer opens the queue.
    read_at: Option<Instant>,
}

enum Rows {
    InMemory(Vec<RecordBatch>),
    OnDisk(Page),
}

impl Queue {
    fn holds(&self, bytes: usize) -> bool {
        self.bytes >= bytes || !self.pages.is_empty()
    }

    fn needs_rows(&self) -> bool {
        self.read_at.is_some() && !self.holds(READ_AHEAD_BYTES)
    }

    fn is_catching_up(&self) -> bool {
        self.holds(BACKLOG_BYTES) && self.read_at.is_some_and(|time| time.elapsed() < STALL_TIMEOUT)
    }

    fn pop(&mut self, memory: &MemoryReservation) -> Option<Rows> {
        self.read_at = Some(Instant::now());
        let mut taken = Vec::new();
        let mut rows = 0;
        let mut bytes = 0;
        while rows < BATCH_ROWS
            && bytes < BATCH_BYTES
            && let Some((batch, size)) = self.batches.pop_front()
        {
            (rows, bytes) = (rows + batch.num_rows(), bytes + size);
            taken.push(batch);
        }
        (self.rows, self.bytes) = (self.rows - rows, self.bytes - bytes);
        memory.shrink(bytes);
        if taken.is_empty() { self.pages.pop_front().map(Rows::OnDisk) } else { Some(Rows::InMemory(taken)) }
    }
}

impl State {
    fn any(&self, test: fn(&Queue) -> bool) -> bool {
        self.queues.iter().flatten().any(test)
    }

    /// Queues a batch, or returns it if it must be spilled.
    fn push(&mut self, consumer: usize, batch: RecordBatch, bytes: usize) -> Option<RecordBatch> {
        let queue = self.queues[consumer].as_mut()?;
        if self.memory.try_grow(bytes).is_err() {
            return Some(batch);
        }
        (queue.rows, queue.bytes) = (queue.rows + batch.num_rows(), queue.bytes + bytes);
        queue.batches.push_back((batch, bytes));
        None
    }

    /// Returns `None` if the consumer must wait.
    fn pop(&mut self, consumer: usize, min_rows: usize) -> Option<atoll_model::Result<Option<Rows>>> {
        if let Some(Err(error)) = &self.outcome {
            return Some(Err(error.clone()));
        }
        let Some(queue) = &mut self.queues[consumer] else {
            return Some(Err(Error::new(ErrorKind::QueryCanceled, "the consumer of a stage has discarded its rows")));
        };
        let is_ready = self.outcome.is_some() || queue.rows >= min_rows || queue.holds(BATCH_BYTES);
        is_ready.then(|| Ok(queue.pop(&self.memory)))
    }

    fn close(&mut self, consumer: usize) {
        if let Some(queue) = self.queues[consumer].take() {
            self.memory.shrink(queue.bytes);
        }
    }
}

fn not_readable() -> Error {
    Error::internal("the rows of a stage can be read only once, and only by its consumers")
}

impl Outbox {
    pub fn new(consumers: &[NodeId], hash_columns: Option<&[usize]>, runtime: &RuntimeEnv, database: Subject) -> Self {
        let memory = MemoryConsumer::new("an exchange").with_can_spill(true).register(&runtime.memory_pool);
        let queues = consumers.iter().map(|_| Some(Queue::default())).collect();
        let hash_columns = hash_columns.filter(|_| consumers.len() > 1);
        Outbox {
            consumers: consumers.to_vec(),
            keys: hash_columns.map(|columns| columns.iter().copied().map(batches::column).collect()),
            state: Mutex::new(State { queues, memory, outcome: None }),
            changed: Notify::new(),
            disk: runtime.disk_manager.clone(),
            database,
            file: Mutex::default(),
            produced_rows: Count::new(),
            produced_bytes: Count::new(),
            work: None,
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.notify_waiters();
        result
    }

    async fn wait_until(&self, condition: fn(&State) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.state.lock()) {
                return;
            }
            changed.await;
        }
    }

    /// Waits until the task should produce another batch.
    pub async fn wait_for_demand(&self) {
        self.wait_until(|state| state.any(Queue::needs_rows)).await;
        let _ = timeout(STALL_TIMEOUT, self.wait_until(|state| !state.any(Queue::is_catching_up))).await;
    }

    /// Waits until no consumer will read any more rows.
    pub async fn closed(&self) {
        self.wait_until(|state| state.queues.iter().all(Option::is_none)).await;
    }

    pub async fn push(&self, batch: RecordBatch) -> Result<()> {
        let (_, columns, rows) = batch.into_parts();
        let batch = batches::unnamed(columns, rows)?;
        self.produced_rows.add(rows);
        self.produced_bytes.add(batches::bytes(&batch));
        for (consumer, share) in self.divide(batch)?.into_iter().enumerate() {
            if share.num_rows() == 0 {
                continue;
            }
            let bytes = batches::bytes(&share) + (share.num_columns() + 1) * OVERHEAD_BYTES;
            let Some(share) = self.state.lock().push(consumer, share, bytes) else { continue };
            let pages = self.spill_file()?.write(share).await?;
            if let Some(queue) = &mut self.state.lock().queues[consumer] {
                queue.pages.extend(pages);
            }
        }
        self.changed.notify_waiters();
        Ok(())
    }

    fn spill_file(&self) -> Result<Arc<SpillFile>> {
        let mut current = self.file.lock();
        let create = || SpillFile::create(&self.disk, self.database, scheduler::current_account(), Count::new());
        let file = current.upgrade().map_or_else(create, Ok)?;
        *current = Arc::downgrade(&file);
        Ok(file)
    }

    /// Returns the rows for each consumer.
    fn divide(&self, batch: RecordBatch) -> Result<Vec<RecordBatch>> {
        let count = self.consumers.len();
        let Some(keys) = &self.keys else { return Ok(vec![batch; count]) };
        let hashes = batches::hashes(&batches::keys(keys, &batch)?, batch.num_rows(), HASH_SEED)?;
        let mut shares = vec![Vec::new(); count];
        for (row, hash) in (0_u32..).zip(hashes) {
            shares[(batches::scatter(hash, 16) * count) >> 16].push(row);
        }
        shares.into_iter().map(|rows| batches::take(&batch, rows)).collect()
    }

    /// Ends the rows. The first error is final, and takes the place of all unread rows.
    pub fn finish(&self, outcome: atoll_model::Result<()>) {
        self.update(|state| {
            if outcome.is_err() {
                (0..self.consumers.len()).for_each(|consumer| state.close(consumer));
            }
            if !matches!(state.outcome, Some(Err(_))) {
                state.outcome = Some(outcome);
            }
        });
    }

    /// Returns the rows for the consumer on `node`. Dropping the stream discards the rest of them.
    pub fn open(self: Arc<Self>, node: NodeId) -> atoll_model::Result<BatchStream> {
        let consumer = self.consumers.iter().position(|own| *own == node).ok_or_else(not_readable)?;
        if self.update(|state| state.queues[consumer].as_mut()?.read_at.replace(Instant::now())).is_some() {
            return Err(not_readable());
        }
        Ok(stream::try_unfold(Reader { outbox: self, consumer, min_rows: 1 }, Reader::next).map_err(map_error).boxed())
    }

    /// Discards the present and future rows for the consumer on `node`.
    pub fn close(&self, node: NodeId) {
        if let Some(consumer) = self.consumers.iter().position(|own| *own == node) {
            self.update(|state| state.close(consumer));
        }
    }
}

struct Reader {
    outbox: Arc<Outbox>,
    consumer: usize,
    min_rows: usize,
}

impl Reader {
    async fn next(mut self) -> Result<Option<(RecordBatch, Self)>> {
        let rows = loop {
            let changed = self.outbox.changed.notified();
            let popped = self.outbox.state.lock().pop(self.consumer, self.min_rows);
            match popped {
                Some(rows) => break rows.map_err(external)?,
                None => changed.await,
            }
        };
        self.outbox.changed.notify_waiters();
        self.min_rows = (self.min_rows * BATCH_GROWTH).min(BATCH_ROWS);
        let batch = match rows {
            None => return Ok(None),
            Some(Rows::InMemory(parts)) => concat_batches(parts[0].schema_ref(), &parts)?,
            Some(Rows::OnDisk(page)) => spill::blocking(move || page.load()).await?,
        };
        Ok(Some((batch, self)))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.outbox.update(|state| state.close(self.consumer));
    }
}
