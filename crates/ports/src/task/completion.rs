//! Runs work that must not stop halfway, such as the processing of a logged entry.
//!
//! Invariant: the work continues in its own task if its caller is cancelled. Test: `work_outlives_its_caller`.

use super::scope::TaskScope;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::pin::Pin;
use std::task::{Context, Poll};

/// The future of [`run_to_completion`].
pub struct Completion<T: Send + 'static>(Option<BoxFuture<'static, T>>);

/// Runs `work` in the caller's task, until the caller drops it. Use a task instead if the caller may be slow to poll.
pub fn run_to_completion<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Completion<T> {
    Completion(Some(work.boxed()))
}

impl<T: Send + 'static> Future for Completion<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        // Work that panics is not put back.
        let mut work = self.0.take().expect("a future is not polled after it has completed");
        let poll = work.poll_unpin(context);
        self.0 = poll.is_pending().then_some(work);
        poll
    }
}

impl<T: Send + 'static> Drop for Completion<T> {
    fn drop(&mut self) {
        if let Some(work) = self.0.take()
            && let Some(tasks) = TaskScope::try_current()
        {
            tasks.spawn(work);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn work_outlives_its_caller() {
        let (resume, resumed) = oneshot::channel::<()>();
        let (finish, finished) = oneshot::channel::<()>();
        let work = async move { resumed.await.is_ok() && finish.send(()).is_ok() };
        assert!(run_to_completion(work).now_or_never().is_none());
        assert!(resume.send(()).is_ok() && finished.await.is_ok());
    }
}
