//! A two-stage pipeline for COPY FROM STDIN: the next batch is read and decoded while the engine writes the current
//! one.
//!
//! Invariant: at most one batch is in flight on the [`Workers`] threads, and batches are written in order. No batch is
//! in flight after [`CopyPipeline::drain`].

use super::stop::Stop;
use super::workers::{OffloadingSession, Workers};
use arrow_array::RecordBatch;
use atoll_model::memory::{BUDGET, Reservation};
use atoll_model::{Error, Result};
use atoll_ports::progress::Progress;
use atoll_ports::scheduler;
use atoll_ports::session::RowSink;
use atoll_ports::task::{Task, TaskError};

type PushOutcome = (Box<dyn RowSink>, Result<()>);

/// The batches of a COPY that starts again if it turns out to be large, each with its error context.
#[derive(Default)]
struct Replay {
    batches: Vec<(RecordBatch, String)>,
    batch_bytes: usize,
    memory: Reservation,
    /// The bytes of data that the client must still send before the restart.
    remaining: u64,
}

impl Replay {
    /// Returns `None` if the node has no memory to spare. The table then spreads after the load.
    fn with(mut self, batch: &RecordBatch, context: &str) -> Option<Replay> {
        self.batches.push((batch.clone(), context.to_owned()));
        self.batch_bytes += batch.get_array_memory_size();
        self.memory.try_resize(self.batch_bytes).ok()?;
        (BUDGET.available() >= BUDGET.limit() / 2).then_some(self)
    }
}

/// Passes the batches of a COPY to the engine.
pub(super) struct CopyPipeline {
    /// `None` while the task owns the sink to write a batch.
    sink: Option<Box<dyn RowSink>>,
    task: Option<Task<PushOutcome>>,
    /// The error context of the batch in flight.
    context: String,
    workers: Workers,
    replay: Option<Replay>,
    pub(super) progress: Progress,
}

impl CopyPipeline {
    /// Creates an idle pipeline.
    pub(super) fn new(
        sink: Box<dyn RowSink>,
        workers: Workers,
        restart_after: Option<u64>,
        progress: Progress,
    ) -> Self {
        let replay = restart_after.map(|remaining| Replay { remaining, ..Replay::default() });
        CopyPipeline { sink: Some(sink), task: None, context: String::new(), workers, replay, progress }
    }

    /// Counts the client's data. Returns true if it is time for [`CopyPipeline::restart`].
    pub(super) fn count(&mut self, bytes: usize) -> bool {
        let Some(replay) = &mut self.replay else { return false };
        replay.remaining = replay.remaining.saturating_sub(bytes as u64);
        replay.remaining == 0
    }

    /// Has the session spread the table, and writes the batches so far again.
    ///
    /// # Errors
    /// The error of a batch, or of the session.
    pub(super) async fn restart(&mut self, session: &mut OffloadingSession) -> Result<(), Stop> {
        let Some(Replay { batches, memory: _memory, .. }) = self.replay.take() else { return Ok(()) };
        self.drain().await?;
        self.sink = None;
        self.sink = Some(session.restart_copy().await?);
        for (batch, context) in batches {
            self.push(batch, context).await?;
        }
        Ok(())
    }

    /// Waits for the previous batch, then starts writing `batch`.
    ///
    /// # Errors
    /// The error of the previous batch.
    pub(super) async fn push(&mut self, batch: RecordBatch, context: String) -> Result<(), Stop> {
        self.drain().await?;
        let Some(mut sink) = self.sink.take() else { return Err(task_failed().into()) };
        self.replay = self.replay.take().and_then(|replay| replay.with(&batch, &context));
        self.context = context;
        let progress = self.progress.clone();
        self.task = Some(self.workers.spawn(async move {
            scheduler::admitted().await;
            let result = sink.push(batch).await;
            progress.update(|state| sink.report(state));
            (sink, result)
        }));
        Ok(())
    }

    /// Completes the COPY and returns the number of rows. No batch may be in flight.
    ///
    /// # Errors
    /// `Internal` if a batch was lost, or an engine error.
    pub(super) async fn finish(self) -> Result<u64> {
        self.workers.run(self.sink.ok_or_else(task_failed)?.finish()).await
    }

    /// Waits for the batch in flight, if any.
    ///
    /// # Errors
    /// The error of that batch.
    pub(super) async fn drain(&mut self) -> Result<(), Stop> {
        // Clear the task only after it has finished, so that this method is cancel-safe.
        let Some(task) = self.task.as_mut() else { return Ok(()) };
        let joined = task.await;
        self.task = None;
        let (sink, result) = joined.map_err(TaskError::into_error)?;
        self.sink = Some(sink);
        result.map_err(|error| Stop::Failed { error, context: Some(std::mem::take(&mut self.context)) })
    }
}

/// Builds the error for using the sink after its task has failed.
fn task_failed() -> Error {
    Error::internal("COPY write task terminated unexpectedly")
}
