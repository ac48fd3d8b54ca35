//! The server side of a scan.
//!
//! Batches that are available immediately, as in a small scan, are sent with the response. A separate task reads the
//! rest concurrently with the branch's other requests, as far ahead as the client's credit allows.

use crate::site::remote::frames::Outbox;
use crate::site::remote::wire::{self, Part, WINDOW};
use arrow_array::RecordBatch;
use arrow_ipc::writer::StreamEncoder;
use atoll_model::{Error, Result};
use atoll_ports::session::BatchStream;
use futures::{FutureExt as _, StreamExt as _};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::AbortHandle;

/// A scan that continues in a task. Dropping it aborts the task.
pub(super) struct ScanTask {
    credit: Arc<Semaphore>,
    reading: AbortHandle,
}

impl ScanTask {
    fn start(batches: BatchWriter, credit: u32, batch_sender: &mpsc::Sender<ScanChunk>) -> ScanTask {
        let credit = Arc::new(Semaphore::new(credit as usize));
        let reading = tokio::spawn(stream_batches(batches, credit.clone(), batch_sender.clone())).abort_handle();
        ScanTask { credit, reading }
    }

    /// Adds credit for batches that the client has consumed.
    pub(super) fn add_credit(&self, batches: u32) {
        // A client cannot have consumed more than one window, so cap the credit.
        let credit = (batches as usize).min(WINDOW as usize);
        self.credit.add_permits(credit);
    }
}

impl Drop for ScanTask {
    fn drop(&mut self) {
        self.reading.abort();
    }
}

/// The frames that a scan task has produced.
pub(super) struct ScanChunk {
    pub(super) frames: Outbox,
    /// The scan's request number, if these are the scan's last frames.
    pub(super) last_of: Option<u64>,
}

/// Encodes a scan's batches as frames.
struct BatchWriter {
    number: u64,
    stream: BatchStream,
    encoder: Option<StreamEncoder>,
}

/// Starts a scan. Writes the batches that are available immediately, and spawns a task if there may be more.
pub(super) fn begin(
    number: u64,
    stream: Result<BatchStream>,
    size: usize,
    out: &mut Outbox,
    batch_sender: &mpsc::Sender<ScanChunk>,
) -> Result<Option<ScanTask>> {
    let mut batches = match stream {
        Ok(stream) => BatchWriter { number, stream, encoder: None },
        Err(error) => return fail(number, &error, out).map(|()| None),
    };
    let mut sent = 0;
    while sent < WINDOW {
        let Some(next) = batches.stream.next().now_or_never() else { break };
        // A full batch suggests a large scan, which would delay the branch's other requests.
        let is_full = matches!(&next, Some(Ok(batch)) if batch.num_rows() >= size);
        if !batches.write(next, out)? {
            return Ok(None);
        }
        sent += 1;
        if is_full {
            break;
        }
    }
    Ok(Some(ScanTask::start(batches, WINDOW - sent, batch_sender)))
}

/// Starts a query entirely in a task, so that its computation does not delay the branch's other requests.
pub(super) fn spawn_query(
    number: u64,
    stream: Result<BatchStream>,
    out: &mut Outbox,
    batch_sender: &mpsc::Sender<ScanChunk>,
) -> Result<Option<ScanTask>> {
    match stream {
        Ok(stream) => Ok(Some(ScanTask::start(BatchWriter { number, stream, encoder: None }, WINDOW, batch_sender))),
        Err(error) => fail(number, &error, out).map(|()| None),
    }
}

async fn stream_batches(mut batches: BatchWriter, credit: Arc<Semaphore>, to: mpsc::Sender<ScanChunk>) {
    loop {
        // Report a panic as an error. Otherwise the client would wait forever.
        let next = AssertUnwindSafe(batches.stream.next()).catch_unwind().await;
        let next = next.unwrap_or_else(|_| Some(Err(Error::internal("scan task panicked"))));
        if matches!(next, Some(Ok(_))) {
            // The semaphore is never closed.
            let Ok(permit) = credit.acquire().await else { return };
            permit.forget();
        }
        let mut frames = Outbox::default();
        let more = batches.write(next, &mut frames).unwrap_or(false);
        let last_of = (!more).then_some(batches.number);
        if to.send(ScanChunk { frames, last_of }).await.is_err() || !more {
            return;
        }
    }
}

impl BatchWriter {
    /// Writes the next batch, error or end marker. Returns false if the scan has ended.
    fn write(&mut self, next: Option<Result<RecordBatch>>, out: &mut Outbox) -> Result<bool> {
        let written = match next {
            Some(Ok(batch)) => self.batch(&batch, out).map(|()| true),
            Some(Err(error)) => Err(error),
            None => end(self.number, &Ok(Part::End), out).map(|()| false),
        };
        match written {
            Ok(more) => Ok(more),
            Err(error) => fail(self.number, &error, out).map(|()| false),
        }
    }

    fn batch(&mut self, batch: &RecordBatch, out: &mut Outbox) -> Result<()> {
        let failed = |e| Error::internal(format!("could not encode batch for another node: {e}"));
        let encoder = match &mut self.encoder {
            Some(encoder) => encoder,
            none => none.insert(StreamEncoder::try_new(&batch.schema()).map_err(failed)?),
        };
        let buffers = encoder.encode(batch).map_err(failed)?;
        out.frame(|to| {
            wire::write(&self.number, to)?;
            wire::write(&Ok::<_, Error>(Part::Batch), to)?;
            to.reserve(buffers.iter().map(|buffer| buffer.len()).sum());
            buffers.iter().for_each(|buffer| to.extend_from_slice(buffer));
            // The decoder returns a batch with an empty body only once another byte follows it.
            to.push(0);
            Ok(())
        })
    }
}

fn fail(number: u64, error: &Error, out: &mut Outbox) -> Result<()> {
    end(number, &Err(error.clone()), out)
}

fn end(number: u64, part: &Result<Part>, out: &mut Outbox) -> Result<()> {
    out.frame(|to| {
        wire::write(&number, to)?;
        wire::write(part, to)
    })
}
