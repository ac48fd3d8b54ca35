//! A two-stage pipeline for COPY FROM STDIN: the next batch is read and decoded while the engine writes the current
//! one.
//!
//! Invariant: at most one batch is in flight on the [`Workers`] threads, and batches are written in order. None is in
//! flight after [`Intake::settle`].

use super::stop::Stop;
use super::workers::Workers;
use arrow_array::RecordBatch;
use atoll_model::{Error, Result};
use atoll_ports::session::RowSink;
use tokio_util::task::AbortOnDropHandle;

type Taken = (Box<dyn RowSink>, Result<()>);

/// Passes the batches of a COPY to the engine.
pub(super) struct Intake {
    /// `None` while the task owns the sink to write a batch.
    sink: Option<Box<dyn RowSink>>,
    task: Option<AbortOnDropHandle<Taken>>,
    /// The error context of the batch in flight.
    context: String,
    workers: Workers,
}

impl Intake {
    /// Creates an idle pipeline.
    pub(super) fn new(sink: Box<dyn RowSink>, workers: Workers) -> Self {
        Intake { sink: Some(sink), task: None, context: String::new(), workers }
    }

    /// Waits for the previous batch, then starts writing `batch`.
    ///
    /// # Errors
    /// The error of the previous batch.
    pub(super) async fn push(&mut self, batch: RecordBatch, context: String) -> Result<(), Stop> {
        self.settle().await?;
        let Some(mut sink) = self.sink.take() else { return Err(lost().into()) };
        self.context = context;
        self.task = Some(self.workers.spawn(async move {
            let taken = sink.push(batch).await;
            (sink, taken)
        }));
        Ok(())
    }

    /// Completes the COPY and returns the number of rows. No batch may be in flight.
    ///
    /// # Errors
    /// `Internal` if a batch was lost, or an engine error.
    pub(super) async fn finish(self) -> Result<u64> {
        self.workers.run(self.sink.ok_or_else(lost)?.finish()).await
    }

    /// Waits for the batch in flight, if any.
    ///
    /// # Errors
    /// The error of that batch.
    pub(super) async fn settle(&mut self) -> Result<(), Stop> {
        // Clear the task only after it has finished, so that this method is cancel-safe.
        let Some(task) = self.task.as_mut() else { return Ok(()) };
        let ended = task.await;
        self.task = None;
        let (sink, taken) = ended.map_err(|_| lost())?;
        self.sink = Some(sink);
        taken.map_err(|error| Stop::Failed { error, context: Some(std::mem::take(&mut self.context)) })
    }
}

/// Builds the error for a write task that panicked.
fn lost() -> Error {
    Error::internal("COPY write task terminated unexpectedly")
}
