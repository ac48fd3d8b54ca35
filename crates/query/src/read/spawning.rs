//! Hands the tasks that DataFusion spawns to the [scheduler](atoll_ports::scheduler), as tasks of their statement.

use atoll_ports::scheduler;
use datafusion_common_runtime::{JoinSetTracer, set_join_set_tracer};
use futures::future::BoxFuture;
use std::any::Any;

type Output = Box<dyn Any + Send>;

struct Scheduled;

impl JoinSetTracer for Scheduled {
    fn trace_future(&self, task: BoxFuture<'static, Output>) -> BoxFuture<'static, Output> {
        scheduler::inherit(task)
    }

    fn trace_block(&self, work: Box<dyn FnOnce() -> Output + Send>) -> Box<dyn FnOnce() -> Output + Send> {
        work
    }
}

/// Affects the whole process. Further calls do nothing.
pub(super) fn schedule_tasks() {
    let _ = set_join_set_tracer(&Scheduled);
}
