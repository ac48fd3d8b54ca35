//! A two-stage pipeline for COPY FROM STDIN: the next batch is read and decoded while the engine writes the current
//! one.
//!
//! Invariant: at most one batch is in flight on the [`Workers`] threads, and batches are written in order. No batch is
//! in flight after [`CopyPipeline::drain`].

use super::stop::Stop;
use super::workers::Workers;
use arrow_array::RecordBatch;
use atoll_model::{Error, Result};
use atoll_ports::session::RowSink;
use tokio_util::task::AbortOnDropHandle;

type PushOutcome = (Box<dyn RowSink>, Result<()>);

/// Passes the batches of a COPY to the engine.
pub(super) struct CopyPipeline {
    /// `None` while the task owns the sink to write a batch.
    sink: Option<Box<dyn RowSink>>,
    task: Option<AbortOnDropHandle<PushOutcome>>,
    /// The error context of the batch in flight.
    context: String,
    workers: Workers,
}

impl CopyPipeline {
    /// Creates an idle pipeline.
    pub(super) fn new(sink: Box<dyn RowSink>, workers: Workers) -> Self {
        CopyPipeline { sink: Some(sink), task: None, context: String::new(), workers }
    }

    /// Waits for the previous batch, then starts writing `batch`.
    ///
    /// # Errors
    /// The error of the previous batch.
    pub(super) async fn push(&mut self, batch: RecordBatch, context: String) -> Result<(), Stop> {
        self.drain().await?;
        let Some(mut sink) = self.sink.take() else { return Err(task_failed().into()) };
        self.context = context;
        self.task = Some(self.workers.spawn(async move {
            let result = sink.push(batch).await;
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
        let (sink, result) = joined.map_err(|_| task_failed())?;
        self.sink = Some(sink);
        result.map_err(|error| Stop::Failed { error, context: Some(std::mem::take(&mut self.context)) })
    }
}

/// Builds the error for a write task that panicked.
fn task_failed() -> Error {
    Error::internal("COPY write task terminated unexpectedly")
}
