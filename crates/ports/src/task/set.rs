//! Tasks that end with their owner.

use super::handle::{Task, TaskError};
use super::scope::spawn;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

/// A set of tasks, which are awaited in the order in which they end. Dropping the set aborts them.
pub struct TaskSet<T>(FuturesUnordered<Task<T>>);

impl<T> Default for TaskSet<T> {
    fn default() -> TaskSet<T> {
        TaskSet(FuturesUnordered::new())
    }
}

impl<T: Send + 'static> TaskSet<T> {
    /// Starts a task in the default scope, and adds it.
    pub fn spawn(&mut self, work: impl Future<Output = T> + Send + 'static) {
        self.insert(spawn(work));
    }

    /// Adds a task of any scope.
    pub fn insert(&mut self, task: Task<T>) {
        self.0.push(task.abort_on_drop());
    }

    /// Returns the number of tasks that [`TaskSet::join_next`] has not returned yet.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if the set has no task.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Waits for a task to end, and removes it. Returns `None` if the set is empty. Cancelling the wait loses nothing.
    pub async fn join_next(&mut self) -> Option<Result<T, TaskError>> {
        self.0.next().await
    }

    /// Aborts all tasks, and waits until they have been dropped.
    pub async fn shutdown(&mut self) {
        self.0.iter().for_each(Task::abort);
        while self.join_next().await.is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn tasks_end_with_their_set() {
        let mut tasks = TaskSet::default();
        let (first, waiting) = oneshot::channel::<u8>();
        tasks.spawn(async move { waiting.await.ok() });
        tasks.spawn(async { Some(1) });
        assert!(matches!(tasks.join_next().await, Some(Ok(Some(1)))));
        tasks.shutdown().await;
        assert!(first.is_closed() && tasks.is_empty());

        let (mut second, waiting) = oneshot::channel::<u8>();
        tasks.spawn(async move { waiting.await.ok() });
        assert_eq!(tasks.len(), 1);
        drop(tasks);
        second.closed().await;
    }
}
