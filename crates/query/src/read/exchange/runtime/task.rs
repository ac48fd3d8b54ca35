//! Plans and runs the tasks that a query has on this node.
//!
//! Invariant: an outbox ends without an error only if every partition of the plan has returned all its rows.

use crate::interrupt::Interrupt;
use crate::read::describe::{self, Names, Naming};
use crate::read::estimates::OperatorEstimates;
use crate::read::exchange::codec;
use crate::read::plan_work::PlanWork;
use crate::read::transport::input::{Inputs, StageInput};
use crate::read::transport::outbox::Outbox;
use crate::read::transport::registry::{Registration, TaskRegistry};
use crate::read::transport::wire::{self, Route, TaskId, TaskProfile};
use crate::read::{Workspace, map_error, profile};
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::counters::Subject;
use atoll_ports::scheduler::{self, Work};
use atoll_ports::task::{TaskError, TaskScope, TaskSet};
use datafusion_execution::TaskContext;
use datafusion_expr::LogicalPlan;
use datafusion_physical_plan::{ExecutionPlan, ExecutionPlanProperties};
use futures::TryStreamExt;
use std::sync::Arc;

/// The logical plan of a task.
#[allow(clippy::large_enum_variant)]
pub(in crate::read) enum TaskPlan {
    Encoded(Vec<u8>),
    /// A plan that can run only on the session's node.
    Local(LogicalPlan),
}

/// The tasks of one query on this node. Dropping it cancels them.
#[derive(Default)]
pub(super) struct LocalTasks {
    tasks: Vec<(Registration, Arc<dyn ExecutionPlan>, LogicalPlan)>,
    running: TaskSet<()>,
}

impl LocalTasks {
    /// Plans one task for each of the given stages. It starts when a consumer asks for rows.
    pub fn prepare(
        workspace: &Workspace,
        registry: &Arc<TaskRegistry>,
        query: u128,
        database: Subject,
        routes: Arc<[Route]>,
        plans: Vec<(usize, TaskPlan)>,
        interrupt: &Interrupt,
    ) -> Result<Self> {
        let mut local = LocalTasks::default();
        for (stage, plan) in plans {
            let logical = match plan {
                TaskPlan::Encoded(bytes) => {
                    codec::decode(&bytes, &*registry.links.views, registry.functions, interrupt)?
                }
                TaskPlan::Local(plan) => plan,
            };
            let sources = input_stages(&logical);
            if sources.iter().chain([&stage]).any(|stage| *stage >= routes.len()) {
                return Err(wire::invalid("unknown stage"));
            }
            let plan = workspace.create_physical_plan(&logical)?;
            let inputs = Inputs::new(registry.clone(), query, routes.clone());
            let context = workspace.context(workspace.config(&plan, database).with_extension(inputs.clone()));
            let Route { consumers, hash_columns, .. } = &routes[stage];
            let mut outbox = Outbox::new(consumers, hash_columns.as_deref(), &context.runtime_env(), database);
            outbox.work = context.session_config().get_extension::<PlanWork>();
            let outbox = Arc::new(outbox);
            local.tasks.push((registry.register(TaskId { query, stage }, outbox.clone())?, plan.clone(), logical));
            let run = async move {
                tokio::select! {
                    outcome = produce(plan, context, &outbox) => outbox.finish(outcome),
                    () = outbox.closed() => {}
                }
                inputs.close_unread(sources).await;
            };
            let work = Work::current().unwrap_or_else(|| Work::remote(scheduler::current_account()));
            local.running.insert(TaskScope::on(registry.links.statements.clone()).spawn(work.run(Box::pin(run))));
        }
        Ok(local)
    }

    pub fn profiles(&self, naming: Option<&Naming>) -> Vec<TaskProfile> {
        let profiles = self.tasks.iter().map(|(Registration { id, outbox, registry }, plan, logical)| TaskProfile {
            node: registry.links.node,
            stage: id.stage,
            operators: profile::operators(plan, &OperatorEstimates::default()),
            tree: naming
                .map(|naming| describe::operators(plan, logical, Names { naming, functions: registry.functions }).0)
                .unwrap_or_default(),
            rows: outbox.produced_rows.value(),
            bytes: outbox.produced_bytes.value(),
        });
        profiles.collect()
    }
}

fn input_stages(plan: &LogicalPlan) -> Vec<usize> {
    match plan {
        LogicalPlan::TableScan(scan) => StageInput::of(scan).map(|input| input.stage).into_iter().collect(),
        _ => plan.inputs().into_iter().flat_map(input_stages).collect(),
    }
}

async fn produce(plan: Arc<dyn ExecutionPlan>, context: Arc<TaskContext>, outbox: &Arc<Outbox>) -> Result<()> {
    outbox.wait_for_demand().await;
    let mut partitions = TaskSet::default();
    for partition in 0..plan.output_partitioning().partition_count() {
        let producing = produce_partition(plan.clone(), partition, context.clone(), outbox.clone());
        partitions.spawn(scheduler::inherit(Box::pin(producing)));
    }
    while let Some(outcome) = partitions.join_next().await {
        outcome.map_err(join_error)??;
    }
    Ok(())
}

async fn produce_partition(
    plan: Arc<dyn ExecutionPlan>,
    partition: usize,
    context: Arc<TaskContext>,
    outbox: Arc<Outbox>,
) -> Result<()> {
    let mut batches = plan.execute(partition, context).map_err(map_error)?;
    while let Some(batch) = batches.try_next().await.map_err(map_error)? {
        outbox.push(batch).await.map_err(map_error)?;
        tokio::task::coop::consume_budget().await;
        outbox.wait_for_demand().await;
    }
    Ok(())
}

pub(super) fn join_error(error: TaskError) -> Error {
    if error.is_cancelled() {
        return Error::new(ErrorKind::SiteUnavailable, "a node that runs the query is shutting down");
    }
    Error::panicked(format!("a task of the query failed: {error}"))
}
