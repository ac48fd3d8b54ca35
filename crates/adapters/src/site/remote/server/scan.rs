//! The server side of a scan.
//!
//! Batches that are available immediately, as in a small scan, are sent with the response. A separate task reads the
//! rest concurrently with the branch's other requests, as far ahead as the client's credit allows.

use crate::site::remote::frames::Outbox;
use crate::site::remote::wire::{self, Notification, SCAN_WINDOW, ScanFrameKind};
use arrow_array::RecordBatch;
use arrow_ipc::writer::StreamEncoder;
use atoll_model::{Error, Result, Row};
use atoll_ports::scheduler::{Group, Work};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{RowChunk, RowStream};
use atoll_ports::task::{Task, TaskScope};
use atoll_ports::work::{Chain, REPORT_INTERVAL};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::timeout;

/// A scan that continues in a task. Dropping it aborts the task.
pub(super) struct ScanTask {
    credit: Arc<Semaphore>,
    _task: Task<()>,
    /// False until the scan has returned a batch. It may be waiting for a commit.
    pub(super) has_started: bool,
    /// Resumes a scan that [pauses](pause_after_first).
    pub(super) demand: Option<Arc<Notify>>,
}

impl ScanTask {
    fn start(
        batches: BatchWriter,
        credit: u32,
        batch_sender: &mpsc::Sender<ScanChunk>,
        workers: &TaskScope,
    ) -> ScanTask {
        let has_started = credit < SCAN_WINDOW;
        let credit = Arc::new(Semaphore::new(credit as usize));
        let streaming = stream_batches(batches, credit.clone(), batch_sender.clone());
        let work = Work::current().unwrap_or_else(|| Work::anonymous(Group::REMOTE));
        let task = workers.spawn_unboxed(work.run(Box::pin(streaming)));
        ScanTask { credit, _task: task.abort_on_drop(), has_started, demand: None }
    }

    /// Adds credit for batches that the client has consumed.
    pub(super) fn add_credit(&self, batches: u32) {
        // A client cannot have consumed more than one window, so cap the credit.
        let credit = (batches as usize).min(SCAN_WINDOW as usize);
        self.credit.add_permits(credit);
        if let Some(demand) = &self.demand {
            demand.notify_one();
        }
    }
}

/// The frames that a scan task has produced.
pub(super) struct ScanChunk {
    pub(super) frames: Outbox,
    /// The scan's request number.
    pub(super) number: u64,
    /// False if the frames only report work.
    pub(super) has_response: bool,
    pub(super) is_last: bool,
}

/// Encodes a scan's batches as frames.
struct BatchWriter {
    number: u64,
    stream: RowStream,
    encoder: Option<StreamEncoder>,
    /// Present if the client counts the work.
    chain: Option<Chain>,
    /// True if the client also wants to know the rows that are read between two batches.
    reports_rows: bool,
}

pub(super) fn into_chunks(batches: BatchStream) -> RowStream {
    batches.map_ok(RowChunk::Batch).boxed()
}

/// Returns a stream that reads its second chunk only once `demand` is notified.
pub(super) fn pause_after_first(chunks: RowStream, demand: Arc<Notify>) -> RowStream {
    let next = |(mut chunks, demand, count): (RowStream, Arc<Notify>, u64)| async move {
        if count == 1 {
            demand.notified().await;
        }
        let chunk = chunks.next().await?;
        Some((chunk, (chunks, demand, count + 1)))
    };
    stream::unfold((chunks, demand, 0), next).boxed()
}

/// Starts a scan. Writes the batches that are available immediately, and spawns a task if there may be more.
pub(super) fn begin(
    number: u64,
    stream: Result<RowStream>,
    chain: Option<Chain>,
    batch_size: usize,
    out: &mut Outbox,
    batch_sender: &mpsc::Sender<ScanChunk>,
    workers: &TaskScope,
) -> Result<Option<ScanTask>> {
    let mut batches = match stream {
        Ok(stream) => BatchWriter::new(number, stream, chain),
        Err(error) => return write_error(number, &error, out).map(|()| None),
    };
    let mut sent = 0;
    while sent < SCAN_WINDOW {
        let Some(next) = batches.stream.next().now_or_never() else { break };
        // A full batch suggests a large scan. Continuing it here would delay the branch's other requests, so the task
        // reads the rest.
        let is_full = match &next {
            Some(Ok(RowChunk::Batch(batch))) => batch.num_rows() >= batch_size,
            Some(Ok(RowChunk::Decoded { rows, .. })) => rows.len() >= batch_size,
            _ => false,
        };
        if !batches.write(next, out)? {
            return Ok(None);
        }
        sent += 1;
        if is_full {
            break;
        }
    }
    Ok(Some(ScanTask::start(batches, SCAN_WINDOW - sent, batch_sender, workers)))
}

/// Starts a query entirely in a task, so that its computation does not delay the branch's other requests.
pub(super) fn spawn_query(
    number: u64,
    stream: Result<RowStream>,
    chain: Option<Chain>,
    reports_rows: bool,
    out: &mut Outbox,
    batch_sender: &mpsc::Sender<ScanChunk>,
    workers: &TaskScope,
) -> Result<Option<ScanTask>> {
    match stream {
        Ok(stream) => {
            let batches = BatchWriter { reports_rows, ..BatchWriter::new(number, stream, chain) };
            Ok(Some(ScanTask::start(batches, SCAN_WINDOW, batch_sender, workers)))
        }
        Err(error) => write_error(number, &error, out).map(|()| None),
    }
}

async fn stream_batches(mut batches: BatchWriter, credit: Arc<Semaphore>, sender: mpsc::Sender<ScanChunk>) {
    loop {
        // Report a panic as an error. Otherwise the client would wait forever.
        let next = AssertUnwindSafe(batches.next_chunk(&sender)).catch_unwind().await;
        let next = next.unwrap_or_else(|_| Some(Err(Error::panicked("scan task panicked"))));
        if matches!(next, Some(Ok(_))) {
            // The semaphore is never closed.
            let Ok(permit) = credit.acquire().await else { return };
            permit.forget();
        }
        let mut frames = Outbox::default();
        let has_more = batches.write(next, &mut frames).unwrap_or(false);
        let chunk = ScanChunk { frames, number: batches.number, has_response: true, is_last: !has_more };
        if sender.send(chunk).await.is_err() || !has_more {
            return;
        }
    }
}

impl BatchWriter {
    fn new(number: u64, mut stream: RowStream, chain: Option<Chain>) -> Self {
        if let Some(chain) = &chain {
            stream = chain.count(stream).boxed();
        }
        BatchWriter { number, stream, encoder: None, chain, reports_rows: false }
    }

    /// Waits for the next chunk, and meanwhile reports the rows that are read.
    async fn next_chunk(&mut self, sender: &mpsc::Sender<ScanChunk>) -> Option<Result<RowChunk>> {
        let chain = match &self.chain {
            Some(chain) if self.reports_rows => chain,
            _ => return self.stream.next().await,
        };
        loop {
            if let Ok(next) = timeout(REPORT_INTERVAL, self.stream.next()).await {
                return next;
            }
            let report = Notification::RowsRead(self.number, chain.take_rows());
            let mut frames = Outbox::default();
            if let Err(error) = frames.push_frame(|to| wire::write(&(wire::NOTIFICATION_NUMBER, report), to)) {
                return Some(Err(error));
            }
            sender.send(ScanChunk { frames, number: self.number, has_response: false, is_last: false }).await.ok()?;
        }
    }

    /// Writes the next batch, error or end marker. Returns false if the scan has ended.
    fn write(&mut self, next: Option<Result<RowChunk>>, out: &mut Outbox) -> Result<bool> {
        if let Some(chain) = &self.chain {
            let report = Notification::Work(self.number, chain.take_report());
            out.push_frame(|to| wire::write(&(wire::NOTIFICATION_NUMBER, report), to))?;
        }
        let written = match next {
            Some(Ok(RowChunk::Decoded { rows, is_last })) => self.write_rows(&rows, is_last, out).map(|()| !is_last),
            Some(Ok(RowChunk::Batch(batch))) => self.write_batch(&batch, out).map(|()| true),
            Some(Err(error)) => Err(error),
            None => write_final_frame(self.number, &Ok(ScanFrameKind::End), out).map(|()| false),
        };
        match written {
            Ok(has_more) => Ok(has_more),
            Err(error) => write_error(self.number, &error, out).map(|()| false),
        }
    }

    fn write_rows(&self, rows: &[Row], is_last: bool, out: &mut Outbox) -> Result<()> {
        out.push_frame(|to| wire::write(&(self.number, Ok::<_, Error>(ScanFrameKind::Rows { is_last }), rows), to))
    }

    fn write_batch(&mut self, batch: &RecordBatch, out: &mut Outbox) -> Result<()> {
        let encode_error = |e| Error::internal(format!("could not encode batch for another node: {e}"));
        let encoder = match &mut self.encoder {
            Some(encoder) => encoder,
            none => none.insert(StreamEncoder::try_new(&batch.schema()).map_err(encode_error)?),
        };
        let buffers = encoder.encode(batch).map_err(encode_error)?;
        out.push_frame(|to| {
            wire::write(&self.number, to)?;
            wire::write(&Ok::<_, Error>(ScanFrameKind::Batch), to)?;
            to.reserve(buffers.iter().map(|buffer| buffer.len()).sum());
            buffers.iter().for_each(|buffer| to.extend_from_slice(buffer));
            // Append a padding byte, because the client's decoder returns a batch with an empty body only once another
            // byte follows it.
            to.push(0);
            Ok(())
        })
    }
}

pub(super) fn write_error(number: u64, error: &Error, out: &mut Outbox) -> Result<()> {
    write_final_frame(number, &Err(error.clone()), out)
}

fn write_final_frame(number: u64, part: &Result<ScanFrameKind>, out: &mut Outbox) -> Result<()> {
    out.push_frame(|to| {
        wire::write(&number, to)?;
        wire::write(part, to)
    })
}
