//! Waits for many futures, in code that an ordinary statement does not run.
//!
//! The functions of the same names in `futures` compile a queue of tasks for each type of future. These box the futures
//! and share one queue, at the cost of a few allocations.

use crate::work;
use atoll_model::Result;
use futures::future::BoxFuture;

/// Runs the futures concurrently, and returns their results in order.
pub fn join_all<'a, T, F>(futures: impl IntoIterator<Item = F>) -> BoxFuture<'a, Vec<T>>
where
    T: Send + 'a,
    F: Future<Output = T> + Send + 'a,
{
    let mut boxed: Vec<BoxFuture<'a, T>> = Vec::new();
    for future in futures {
        boxed.push(Box::pin(future));
    }
    join_boxed(boxed)
}

/// Like [`join_all`], but stops at the first error and drops the other futures.
pub fn try_join_all<'a, T, F>(futures: impl IntoIterator<Item = F>) -> BoxFuture<'a, Result<Vec<T>>>
where
    T: Send + 'a,
    F: Future<Output = Result<T>> + Send + 'a,
{
    let mut boxed: Vec<BoxFuture<'a, Result<T>>> = Vec::new();
    for future in futures {
        boxed.push(Box::pin(future));
    }
    try_join_boxed(boxed)
}

fn join_boxed<'a, T: Send + 'a>(futures: Vec<BoxFuture<'a, T>>) -> BoxFuture<'a, Vec<T>> {
    Box::pin(async move {
        let mut slots: Vec<Option<T>> = Vec::new();
        slots.resize_with(futures.len(), || None);
        let mut tasks: Vec<BoxFuture<'_, ()>> = Vec::new();
        for (future, slot) in futures.into_iter().zip(&mut slots) {
            tasks.push(Box::pin(async move { *slot = Some(future.await) }));
        }
        run(tasks).await;
        slots.into_iter().flatten().collect()
    })
}

fn try_join_boxed<'a, T: Send + 'a>(futures: Vec<BoxFuture<'a, Result<T>>>) -> BoxFuture<'a, Result<Vec<T>>> {
    Box::pin(async move {
        let mut slots: Vec<Option<T>> = Vec::new();
        slots.resize_with(futures.len(), || None);
        let mut tasks: Vec<BoxFuture<'_, Result<()>>> = Vec::new();
        for (future, slot) in futures.into_iter().zip(&mut slots) {
            tasks.push(Box::pin(async move { future.await.map(|value| *slot = Some(value)) }));
        }
        try_run(tasks).await?;
        Ok(slots.into_iter().flatten().collect())
    })
}

fn run(tasks: Vec<BoxFuture<'_, ()>>) -> BoxFuture<'_, Vec<()>> {
    Box::pin(work::join_all(tasks))
}

fn try_run(tasks: Vec<BoxFuture<'_, Result<()>>>) -> BoxFuture<'_, Result<Vec<()>>> {
    Box::pin(work::try_join_all(tasks))
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::Error;
    use futures::channel::oneshot;
    use futures::{FutureExt, future};

    #[test]
    fn results_are_in_the_order_of_the_futures() {
        let (sender, receiver) = oneshot::channel::<Option<u8>>();
        let first = async { receiver.await.ok().flatten() }.boxed();
        let second = async { sender.send(Some(1)).err().flatten() }.boxed();
        let mut all = join_all([first, second]);
        assert_eq!((&mut all).now_or_never(), None);
        assert_eq!(all.now_or_never(), Some(vec![Some(1), None]));
    }

    #[test]
    fn an_error_does_not_wait_for_the_other_futures() {
        let pending = future::pending::<Result<u8>>().boxed();
        let failed = future::ready(Err(Error::internal("failed"))).boxed();
        assert!(matches!(try_join_all([pending, failed]).now_or_never(), Some(Err(_))));
        let values = try_join_all([future::ready(Ok(1)), future::ready(Ok(2))]).now_or_never();
        assert_eq!(values.and_then(Result::ok), Some(vec![1, 2]));
    }
}
