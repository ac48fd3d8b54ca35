//! The handle through which a task is awaited or aborted.

use atoll_model::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::task::{AbortHandle, JoinError, JoinHandle};

/// The reason why a task has no result.
#[derive(Debug, thiserror::Error)]
pub enum TaskError {
    /// The task panicked or was aborted, or its runtime has shut down.
    #[error(transparent)]
    Interrupted(#[from] JoinError),
    /// The task's scope has ended.
    #[error("task was cancelled")]
    ScopeEnded,
}

impl TaskError {
    /// Returns true unless the task panicked.
    pub fn is_cancelled(&self) -> bool {
        !matches!(self, TaskError::Interrupted(error) if error.is_panic())
    }

    /// Continues the task's panic in the caller. Returns only if the task was cancelled.
    pub fn resume_panic(self) {
        if let TaskError::Interrupted(error) = self
            && let Ok(payload) = error.try_into_panic()
        {
            std::panic::resume_unwind(payload);
        }
    }

    /// Returns the error for a caller that needed the result: XX000 after a panic, and 57P01 otherwise.
    pub fn into_error(self) -> Error {
        let message = self.to_string();
        if self.is_cancelled() { Error::new(ErrorKind::AdminShutdown, message) } else { Error::panicked(message) }
    }
}

/// Like [`TaskError::into_error`], for a task of `spawn_blocking`.
pub fn join_error(error: JoinError) -> Error {
    TaskError::from(error).into_error()
}

/// A spawned task. By default, it continues if this handle is dropped.
pub struct Task<T> {
    /// Yields `None` if the scope has ended.
    handle: JoinHandle<Option<T>>,
    aborts_on_drop: bool,
}

impl<T> Task<T> {
    pub(super) fn new(handle: JoinHandle<Option<T>>) -> Task<T> {
        Task { handle, aborts_on_drop: false }
    }

    /// Makes the task end when this handle is dropped.
    #[must_use = "dropping the handle aborts the task"]
    pub fn abort_on_drop(mut self) -> Task<T> {
        self.aborts_on_drop = true;
        self
    }

    /// Cancels the task when it next waits.
    pub fn abort(&self) {
        self.handle.abort();
    }

    /// Returns a handle that can abort the task, but not await it.
    pub fn abort_handle(&self) -> AbortHandle {
        self.handle.abort_handle()
    }

    /// Returns true if the task has ended in any way.
    pub fn is_finished(&self) -> bool {
        self.handle.is_finished()
    }
}

impl<T> Task<Result<T>> {
    /// Waits for the task's result. If it has none, the error is that of [`TaskError::into_error`].
    pub fn result(self) -> impl Future<Output = Result<T>> {
        self.map(|joined| joined.map_err(TaskError::into_error)?)
    }

    /// Like [`Task::result`], for a task that writes. If it has no result, the outcome of the write is unknown.
    pub fn write_result(self) -> impl Future<Output = Result<T>> {
        self.map(|joined| joined.map_err(|error| error.into_error().indeterminate())?)
    }
}

impl<T> Future for Task<T> {
    type Output = std::result::Result<T, TaskError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.handle.poll_unpin(context).map(|joined| joined?.ok_or(TaskError::ScopeEnded))
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        if self.aborts_on_drop {
            self.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::spawn;
    use atoll_model::Outcome;
    use std::panic::AssertUnwindSafe;
    use tokio::sync::oneshot;

    async fn panicking() -> Result<()> {
        panic!("broken");
    }

    #[tokio::test]
    async fn a_task_outlives_its_handle_unless_it_aborts_on_drop() {
        for aborts in [false, true] {
            let (finish, finished) = oneshot::channel();
            let task = spawn(async move { finish.send(()) });
            drop(if aborts { task.abort_on_drop() } else { task });
            assert_eq!(finished.await.is_err(), aborts);
        }
    }

    #[tokio::test]
    async fn a_cancelled_write_is_no_internal_error() {
        let task = spawn(std::future::pending::<Result<()>>());
        task.abort();
        let error = task.write_result().await.expect_err("the task is aborted");
        assert_eq!(error.kind(), ErrorKind::AdminShutdown);
        assert_eq!(error.outcome(), Outcome::Indeterminate);
    }

    #[tokio::test]
    async fn a_panic_reaches_the_caller() {
        let _tolerance = atoll_defects::tolerate();
        let read = spawn(panicking()).result().await.expect_err("the task panics");
        let write = spawn(panicking()).write_result().await.expect_err("the task panics");
        for (error, is_unknown) in [(read, false), (write, true)] {
            assert_eq!(error.kind(), ErrorKind::Internal);
            assert!(error.message().contains("broken"), "{error}");
            assert_eq!(error.outcome() == Outcome::Indeterminate, is_unknown);
        }
        let error = spawn(panicking()).await.expect_err("the task panics");
        assert!(!error.is_cancelled());
        assert!(std::panic::catch_unwind(AssertUnwindSafe(|| error.resume_panic())).is_err());
    }
}
