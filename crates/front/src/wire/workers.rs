//! Offloads longer statements from the connection's thread. They are planned and executed on the work-stealing query
//! runtime, until the [scheduler](atoll_ports::scheduler) finds that they are bulk work.
//!
//! Invariants: the session is owned by either its connection or one task, never both. A task is aborted when its result
//! is no longer awaited. Batches pass through a channel of capacity one, which bounds read-ahead. A panic in a task
//! propagates to the connection.

use atoll_model::{Error, Result, Value, Zone, effort};
use atoll_ports::scheduler::{Owner, Work};
use atoll_ports::session::{
    BatchStream, Execution, Notice, ParameterType, Parsed, Prepared, ReplicationReply, ResultColumn, RowSink, Session,
    TransactionStatus,
};
use atoll_ports::task::{Task, TaskError, TaskScope};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use std::future::{Future, pending, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::ReusableBoxFuture;

/// A handle to the runtime that executes offloaded statements.
#[derive(Clone)]
pub(super) struct Workers {
    scope: TaskScope,
    /// The statement for which the tasks count, if any.
    statement: Option<Work>,
}

impl Workers {
    /// Returns a handle to the current runtime.
    pub(super) fn current() -> Self {
        Workers { scope: TaskScope::current(), statement: None }
    }

    /// Returns the runtime, for a thread that blocks on futures.
    pub(super) fn runtime(&self) -> Handle {
        self.scope.runtime()
    }

    /// Spawns `work` on the workers. Dropping the handle aborts it.
    pub(super) fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Task<T> {
        let work: BoxFuture<'static, T> = Box::pin(work);
        let task = match &self.statement {
            Some(statement) => self.scope.spawn_unboxed(statement.run(work)),
            None => self.scope.spawn_unboxed(work),
        };
        task.abort_on_drop()
    }

    /// Runs `work` on the workers and returns its result.
    pub(super) async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        match self.spawn(work).await {
            Ok(done) => done,
            Err(error) => handle_join_error(error).await,
        }
    }

    /// Wraps a session so that its longer statements run on the workers.
    pub(super) fn wrap_session(&self, session: Box<dyn Session>) -> OffloadingSession {
        let inline_run = ReusableBoxFuture::new(pending());
        OffloadingSession { workers: self.clone(), owner: session.owner(), session: Some(session), inline_run }
    }

    fn offload_execution(&self, execution: Execution) -> Execution {
        match execution {
            Execution::Batches { columns, schema, stream, tag } => {
                Execution::Batches { columns, schema, stream: self.offload_stream(stream), tag }
            }
            Execution::CopyOut { options, columns, destination, progress, stream } => {
                Execution::CopyOut { options, columns, destination, progress, stream: self.offload_stream(stream) }
            }
            other => other,
        }
    }

    /// Wraps a stream so that its batches are produced on the workers.
    pub(super) fn offload_stream<T: Send + 'static>(&self, mut stream: BoxStream<'static, T>) -> BoxStream<'static, T> {
        let (sender, receiver) = mpsc::channel(1);
        let task = self.spawn(async move {
            while let Some(batch) = stream.next().await {
                if sender.send(batch).await.is_err() {
                    break;
                }
            }
            // Drop the stream before the sender. Once the channel closes, the receiver may assume that the stream's
            // work has finished.
            drop(stream);
        });
        futures::stream::unfold((receiver, Some(task)), |(mut receiver, task)| async move {
            let task = task?;
            match receiver.recv().await {
                Some(batch) => Some((batch, (receiver, Some(task)))),
                None => match task.await {
                    Ok(()) => None,
                    Err(error) => handle_join_error(error).await,
                },
            }
        })
        .boxed()
    }
}

/// Handles a task that ended without a result. Propagates a panic. Otherwise the worker runtime is shutting down, so
/// this waits for the current runtime to stop too.
async fn handle_join_error<T>(error: TaskError) -> T {
    error.resume_panic();
    pending().await
}

/// Moves a session to the workers for longer statements. The methods are those of [`Session`].
pub(super) struct OffloadingSession {
    workers: Workers,
    owner: Arc<dyn Owner>,
    session: Option<Box<dyn Session>>,
    /// Owns the session while a statement runs on the connection's thread, so that the statement can still move.
    inline_run: ReusableBoxFuture<'static, (Box<dyn Session>, Result<Execution>)>,
}

/// Builds the error for using a session after an offloaded call was dropped.
fn session_lost_error() -> Error {
    Error::internal("session was lost when a statement was abandoned")
}

impl OffloadingSession {
    fn inner_mut(&mut self) -> Result<&mut Box<dyn Session>> {
        self.session.as_mut().ok_or_else(session_lost_error)
    }

    /// Returns the workers for the tasks of one new statement.
    pub(super) fn statement_workers(&self) -> Workers {
        Workers { scope: self.workers.scope.clone(), statement: Some(Work::statement(self.owner.clone())) }
    }

    /// Moves the session to `workers`, runs `work` on it, and takes it back.
    fn offload<T: Send + 'static>(
        &mut self,
        workers: Workers,
        work: impl for<'s> FnOnce(&'s mut dyn Session) -> BoxFuture<'s, Result<T>> + Send + 'static,
    ) -> BoxFuture<'_, Result<T>> {
        Box::pin(async move {
            let mut session = self.session.take().ok_or_else(session_lost_error)?;
            let done = workers.run(async move {
                let outcome = work(&mut *session).await;
                (session, outcome)
            });
            let (session, outcome) = done.await;
            self.session = Some(session);
            outcome
        })
    }

    pub(super) fn parse(&mut self, sql: &str) -> Result<Vec<Parsed>> {
        self.inner_mut()?.parse(sql)
    }

    pub(super) async fn prepare(
        &mut self,
        statement: Parsed,
        param_types: &[Option<ParameterType>],
    ) -> Result<Arc<Prepared>> {
        let session = self.inner_mut()?;
        if let Some(prepared) = session.cached_prepared(&statement, param_types) {
            return Ok(prepared);
        }
        if session.can_prepare_inline(&statement) {
            return session.prepare(statement, param_types).await;
        }
        let param_types = param_types.to_vec();
        let workers = self.workers.clone();
        self.offload(workers, move |session| Box::pin(async move { session.prepare(statement, &param_types).await }))
            .await
    }

    pub(super) fn name_statement(&mut self, name: &str, prepared: Option<&Arc<Prepared>>) {
        if let Some(session) = &mut self.session {
            session.name_statement(name, prepared);
        }
    }

    pub(super) fn close_statement(&mut self, name: &str) {
        if let Some(session) = &mut self.session {
            session.close_statement(name);
        }
    }

    pub(super) fn sql_statement(&self, name: &str) -> Option<Arc<Prepared>> {
        self.session.as_ref()?.sql_statement(name)
    }

    pub(super) fn take_deallocated(&mut self) -> Option<String> {
        self.session.as_mut()?.take_deallocated()
    }

    pub(super) fn expect_sync(&mut self) {
        if let Some(session) = &mut self.session {
            session.expect_sync();
        }
    }

    pub(super) fn accept_any_columns(&mut self) {
        if let Some(session) = &mut self.session {
            session.accept_any_columns();
        }
    }

    pub(super) fn suspend_result(&mut self, prepared: &Prepared, rows: BatchStream) -> BatchStream {
        match &mut self.session {
            Some(session) => session.suspend_result(prepared, rows),
            None => rows,
        }
    }

    pub(super) fn resume_statement(&mut self, prepared: &Prepared) -> Result<()> {
        self.inner_mut()?.resume_statement(prepared)
    }

    pub(super) async fn execute(&mut self, prepared: &Arc<Prepared>, params: Vec<Value>) -> Result<Execution> {
        if !self.inner_mut()?.can_execute_inline(prepared) {
            let workers = self.statement_workers();
            let prepared = prepared.clone();
            let execution = self.offload(workers.clone(), move |session| {
                Box::pin(async move { session.execute(&prepared, params).await })
            });
            return Ok(workers.offload_execution(execution.await?));
        }
        let mut session = self.session.take().ok_or_else(session_lost_error)?;
        let statement = prepared.clone();
        self.inline_run.set(async move {
            let result = session.execute(&statement, params).await;
            (session, result)
        });
        let Some((session, result)) = self.run_inline().await else { return Box::pin(self.finish_on_workers()).await };
        let session = self.session.insert(session);
        let execution = result?;
        // The query's result may turn out to be larger than on its previous execution. If so, produce its batches on
        // the workers.
        let has_grown = matches!(execution, Execution::Batches { .. }) && !session.can_execute_inline(prepared);
        Ok(if has_grown { self.statement_workers().offload_execution(execution) } else { execution })
    }

    /// Polls the statement that has started inline. Returns `None` if it turns out to be long.
    fn run_inline(&mut self) -> impl Future<Output = Option<(Box<dyn Session>, Result<Execution>)>> {
        let mut steps = 0;
        poll_fn(move |context| {
            let before = effort::steps();
            let poll = self.inline_run.poll(context);
            steps += effort::steps().wrapping_sub(before);
            if poll.is_pending() && steps >= effort::MAX_INLINE { Poll::Ready(None) } else { poll.map(Some) }
        })
    }

    /// Moves the statement that has started inline to the workers.
    async fn finish_on_workers(&mut self) -> Result<Execution> {
        let workers = self.statement_workers();
        let run = std::mem::replace(&mut self.inline_run, ReusableBoxFuture::new(pending()));
        let (session, result) = workers.run(run).await;
        self.session = Some(session);
        Ok(workers.offload_execution(result?))
    }

    pub(super) async fn restart_copy(&mut self) -> Result<Box<dyn RowSink>> {
        let workers = self.workers.clone();
        self.offload(workers, |session| Box::pin(async move { session.restart_copy().await })).await
    }

    pub(super) async fn replicate(&mut self, text: &str) -> Result<Option<ReplicationReply>> {
        let text = text.to_owned();
        let workers = self.workers.clone();
        let reply =
            self.offload(workers, move |session| Box::pin(async move { session.replicate(&text).await })).await?;
        Ok(reply.map(|reply| match reply {
            ReplicationReply::Stream(mut stream) => {
                stream.batches = self.workers.offload_stream(stream.batches);
                ReplicationReply::Stream(stream)
            }
            result @ ReplicationReply::Result(_) => result,
        }))
    }

    pub(super) async fn sync(&mut self, failed: bool) -> Result<()> {
        self.inner_mut()?.sync(failed).await
    }

    pub(super) fn fail(&mut self) {
        if let Some(session) = &mut self.session {
            session.fail();
        }
    }

    pub(super) fn idle_timeout(&self) -> Option<std::time::Duration> {
        self.session.as_ref()?.idle_timeout()
    }

    pub(super) fn status(&self) -> TransactionStatus {
        self.session.as_ref().map_or(TransactionStatus::Failed, |s| s.status())
    }

    pub(super) fn changed_settings(&mut self) -> Vec<(String, String)> {
        self.session.as_mut().map(|s| s.changed_settings()).unwrap_or_default()
    }

    pub(super) fn zone(&self) -> Zone {
        self.session.as_ref().map(|s| s.zone()).unwrap_or_default()
    }

    pub(super) fn notices(&mut self) -> Vec<Notice> {
        self.session.as_mut().map(|s| s.notices()).unwrap_or_default()
    }

    pub(super) fn cursor_columns(&self, name: &str) -> Option<Vec<ResultColumn>> {
        self.session.as_ref()?.cursor_columns(name)
    }
}
