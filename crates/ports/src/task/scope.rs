//! The one place where tasks are handed to a runtime.

use super::handle::Task;
use atoll_model::invariant;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use tokio::runtime::Handle;

/// Returns a future that completes once a scope has ended.
type WaitForEnd = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// The runtime, lifetime and panic policy of some tasks. Dropping a scope does not affect them.
///
/// The default scope never ends, and each of its tasks runs on the runtime that spawns it.
#[derive(Clone, Default)]
pub struct TaskScope {
    runtime: Option<Handle>,
    end: Option<WaitForEnd>,
    is_essential: bool,
}

impl TaskScope {
    /// Returns a scope whose tasks run on `runtime`.
    pub fn on(runtime: Handle) -> TaskScope {
        TaskScope { runtime: Some(runtime), ..TaskScope::default() }
    }

    /// Returns a scope whose tasks run on the current runtime, or the default scope if there is no runtime.
    pub fn current() -> TaskScope {
        TaskScope::try_current().unwrap_or_default()
    }

    /// Like [`TaskScope::current`], for destructors. They may run without a runtime while the process exits.
    pub fn try_current() -> Option<TaskScope> {
        Handle::try_current().ok().map(TaskScope::on)
    }

    /// Cancels the tasks once the future that `end` returns is ready. Each task waits on a future of its own.
    #[must_use]
    pub fn until<F>(self, end: impl Fn() -> F + Send + Sync + 'static) -> TaskScope
    where
        F: Future<Output = ()> + Send + 'static,
    {
        TaskScope { end: Some(Arc::new(move || end().boxed())), ..self }
    }

    /// Makes a panic end the process, so that other nodes take over. This suits tasks that the node needs, but that
    /// cannot start again because they own protocol state.
    #[must_use]
    pub fn essential(self) -> TaskScope {
        TaskScope { is_essential: true, ..self }
    }

    /// Returns the runtime on which a task would run.
    pub fn runtime(&self) -> Handle {
        self.runtime.clone().unwrap_or_else(Handle::current)
    }

    /// Starts a task. The future is boxed, so that the runtime's code for tasks is compiled only once per result type.
    pub fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Task<T> {
        self.spawn_boxed(work.map(Some).boxed())
    }

    /// Like [`TaskScope::spawn`], but saves an allocation if the scope has no end and is not essential. It costs compile
    /// time, so use it only on a statement's path.
    pub fn spawn_unboxed<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Task<T> {
        if self.end.is_some() || self.is_essential { self.spawn(work) } else { self.start(work.map(Some)) }
    }

    fn spawn_boxed<T: Send + 'static>(&self, mut work: BoxFuture<'static, Option<T>>) -> Task<T> {
        if let Some(end) = &self.end {
            work = cancel_at(end(), work).boxed();
        }
        if self.is_essential {
            work = exit_on_panic(work).boxed();
        }
        self.start(work)
    }

    fn start<T: Send + 'static>(&self, work: impl Future<Output = Option<T>> + Send + 'static) -> Task<T> {
        Task::new(match &self.runtime {
            Some(runtime) => runtime.spawn(work),
            None => tokio::spawn(work),
        })
    }
}

async fn cancel_at<T>(end: BoxFuture<'static, ()>, work: BoxFuture<'static, Option<T>>) -> Option<T> {
    tokio::select! {
        biased;
        () = end => None,
        result = work => result,
    }
}

async fn exit_on_panic<T>(work: BoxFuture<'static, Option<T>>) -> Option<T> {
    let result = AssertUnwindSafe(work).catch_unwind().await;
    invariant!(result.is_ok(), "the node's essential tasks do not panic");
    result.ok().flatten()
}

/// Calls [`TaskScope::spawn`] on the default scope.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Task<T> {
    TaskScope::default().spawn(work)
}

/// Calls [`TaskScope::spawn_unboxed`] on the default scope.
pub fn spawn_unboxed<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Task<T> {
    TaskScope::default().start(work.map(Some))
}

/// Starts an [essential](TaskScope::essential) task on the current runtime.
pub fn spawn_essential(work: impl Future<Output = ()> + Send + 'static) -> Task<()> {
    TaskScope::default().essential().spawn(work)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::TaskError;
    use tokio::sync::watch;

    #[tokio::test]
    async fn a_scope_cancels_its_tasks_when_it_ends() {
        let (end, has_ended) = watch::channel(false);
        let scope = TaskScope::default().until(move || {
            let mut has_ended = has_ended.clone();
            async move { drop(has_ended.wait_for(|has_ended| *has_ended).await) }
        });
        let waiting = scope.spawn(std::future::pending::<u8>());
        assert_eq!(scope.spawn(async { 1 }).await.ok(), Some(1));
        end.send_replace(true);
        for task in [waiting, scope.spawn(async { 2 }), scope.spawn_unboxed(async { 3 })] {
            assert!(matches!(task.await, Err(TaskError::ScopeEnded)));
        }
    }

    #[test]
    fn tasks_run_on_the_runtime_of_their_scope() -> Result<(), Box<dyn std::error::Error>> {
        let own = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build()?;
        let other = tokio::runtime::Builder::new_current_thread().build()?;
        assert!(TaskScope::try_current().is_none());
        let scope = own.block_on(async { TaskScope::current() });
        for (scope, runtime) in [(scope, &own), (TaskScope::default(), &other)] {
            let id = other.block_on(async { scope.spawn(async { Handle::current().id() }).await })?;
            assert_eq!(id, runtime.handle().id());
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_panic_in_an_essential_task_ends_the_process() -> Result<(), Box<dyn std::error::Error>> {
        const CHILD: &str = "PANIC_IN_ESSENTIAL_TASK";
        let _tolerance = atoll_defects::tolerate();
        spawn_essential(async { assert!(std::env::var_os(CHILD).is_none()) }).await?;
        let mut child = std::process::Command::new(std::env::current_exe()?);
        let output = child.arg("a_panic_in_an_essential_task").env(CHILD, "1").output()?;
        assert_eq!(output.status.code(), Some(70), "{output:?}");
        Ok(())
    }
}
