//! A distributed plan, as the session's node sees it.
//!
//! Invariant: every task is registered before the first one starts, so a consumer never waits for a plan to arrive.

use super::task::{LocalTasks, TaskPlan};
use crate::interrupt::Interrupt;
use crate::read::Workspace;
use crate::read::describe::Naming;
use crate::read::transport::input::Inputs;
use crate::read::transport::registry::TaskRegistry;
use crate::read::transport::wire::{self, Request, Route, TaskProfile};
use atoll_model::{Error, NodeId, Result, SiteId};
use atoll_ports::counters::Subject;
use atoll_ports::scheduler;
use atoll_ports::session::BatchStream;
use atoll_ports::transport::RpcStream;
use atoll_ports::work::{self, try_join_all};
use datafusion_expr::LogicalPlan;
use datafusion_physical_plan::ExecutionPlan;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A stage that is ready to be sent to its nodes.
pub(in crate::read) struct StageSpec {
    /// At most one task for each node.
    pub tasks: Vec<TaskSpec>,
    /// The nodes of the one stage that reads this one.
    pub consumers: Vec<NodeId>,
    /// The columns whose hash selects a row's consumer, or `None` if each consumer gets all rows.
    pub hash_columns: Option<Vec<usize>>,
}

pub(in crate::read) struct TaskSpec {
    pub node: NodeId,
    pub plan: TaskPlan,
    /// The sites and names of the fragments that the task reads, for EXPLAIN.
    pub reads: Vec<(SiteId, String)>,
    /// The plan before its encoding, from which EXPLAIN estimates the rows.
    pub logical: LogicalPlan,
}

/// What EXPLAIN shows of a stage.
pub(in crate::read) struct StageProfile {
    /// Describes where the rows go.
    pub method: &'static str,
    /// The tasks in the order of their nodes, each with [`TaskSpec::reads`].
    pub tasks: Vec<(TaskProfile, Vec<(SiteId, String)>)>,
}

/// The prepared tasks of a plan, until it is started.
pub(in crate::read) struct Execution(Mutex<Option<Arc<QueryTasks>>>);

/// The tasks of a plan on all nodes. Dropping it cancels them.
pub(in crate::read) struct QueryTasks {
    routes: Arc<[Route]>,
    root_inputs: Arc<Inputs>,
    local: LocalTasks,
    remote: tokio::sync::Mutex<Vec<(NodeId, RpcStream)>>,
    reads: BTreeMap<(usize, NodeId), Vec<(SiteId, String)>>,
    /// [`TaskSpec::logical`] for each stage and node.
    pub logical_plans: BTreeMap<(usize, NodeId), LogicalPlan>,
}

impl Execution {
    /// Has all nodes plan their tasks, in one round trip. No rows are read yet.
    ///
    /// # Errors
    /// Fails if a node cannot be reached, cannot plan a task or has too many.
    pub async fn prepare(
        workspace: &Workspace,
        database: Subject,
        stages: Vec<StageSpec>,
        interrupt: &Interrupt,
    ) -> Result<Arc<Self>> {
        let registry = workspace.tasks.as_ref().ok_or_else(|| Error::internal("this server is not in a cluster"))?;
        let mut routes = Vec::new();
        let mut reads = BTreeMap::new();
        let mut own = Vec::new();
        let mut others: BTreeMap<NodeId, Vec<(usize, Vec<u8>)>> = BTreeMap::new();
        let mut logical_plans = BTreeMap::new();
        for (stage, StageSpec { tasks, consumers, hash_columns }) in stages.into_iter().enumerate() {
            routes.push(Route { producers: tasks.iter().map(|task| task.node).collect(), consumers, hash_columns });
            for task in tasks {
                reads.insert((stage, task.node), task.reads);
                logical_plans.insert((stage, task.node), task.logical);
                match task.plan {
                    plan if task.node == registry.links.node => own.push((stage, plan)),
                    TaskPlan::Encoded(plan) => others.entry(task.node).or_default().push((stage, plan)),
                    TaskPlan::Local(_) => return Err(Error::internal("a plan for another node was not encoded")),
                }
            }
        }
        let query = rand::random::<u128>();
        let routes = Arc::<[Route]>::from(routes);
        let mut requests = Vec::new();
        for (node, plans) in others {
            let counts_work = work::is_counted();
            let role = scheduler::current_account().map(|account| account.terms());
            let client_process_id = scheduler::current_owner().and_then(|owner| owner.client_process_id());
            let routes = routes.to_vec();
            let request = Request::Prepare { query, database, routes, plans, counts_work, role, client_process_id };
            requests.push(prepare_on(registry, node, request));
        }
        let local = async {
            // Let the requests leave first, so that all nodes plan at the same time.
            tokio::task::yield_now().await;
            LocalTasks::prepare(workspace, registry, query, database, routes.clone(), own, interrupt)
        };
        let (remote, local) = futures::future::try_join(try_join_all(requests).boxed(), local.boxed()).await?;
        let root_inputs = Inputs::new(registry.clone(), query, routes.clone());
        let tasks = QueryTasks { routes, root_inputs, local, remote: remote.into(), reads, logical_plans };
        Ok(Arc::new(Execution(Mutex::new(Some(Arc::new(tasks))))))
    }

    /// Starts the plan that reads the last stages. The tasks end when its stream ends, fails or is dropped.
    pub fn start(&self, workspace: &Workspace, root: Arc<dyn ExecutionPlan>, database: Subject) -> BatchStream {
        let tasks = self.0.lock().take().ok_or_else(|| Error::internal("a distributed plan was started twice"));
        let started = tasks.and_then(|tasks| {
            let config = workspace.config(&root, database).with_extension(tasks.root_inputs.clone());
            Ok((workspace.start_with(root, config)?, tasks))
        });
        let next = |(mut batches, tasks): (BatchStream, Arc<QueryTasks>)| async move {
            let batch = batches.try_next().await;
            batch.map(|batch| batch.map(|batch| (batch, (batches, tasks))))
        };
        match started {
            Ok(state) => stream::try_unfold(state, next).boxed(),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    /// Returns a handle that keeps the tasks after the plan has run, or `None` if it has already started.
    pub fn tasks(&self) -> Option<Arc<QueryTasks>> {
        self.0.lock().clone()
    }
}

async fn prepare_on(registry: &TaskRegistry, node: NodeId, request: Request) -> Result<(NodeId, RpcStream)> {
    let answered = work::send_request();
    let mut stream = registry.connect(node, &request).await?;
    wire::receive(&mut stream.incoming, node).await?;
    answered.reach();
    Ok((node, stream))
}

impl QueryTasks {
    /// Collects the operators and statistics of each stage from its nodes.
    pub async fn profile(&self, naming: Option<&Naming>) -> Result<Vec<StageProfile>> {
        let request = wire::encode(&naming)?;
        let mut tasks = self.local.profiles(naming);
        let mut remote = self.remote.lock().await;
        for (node, stream) in remote.iter_mut() {
            stream.outgoing.send(request.clone()).await?;
            tasks.extend(wire::decode::<Vec<TaskProfile>>(&wire::receive(&mut stream.incoming, *node).await?)?);
        }
        tasks.sort_by_key(|task| task.node);
        let method = |route: &Route| match route.hash_columns {
            _ if route.consumers.len() == 1 => "gather",
            Some(_) => "shuffle",
            None => "broadcast",
        };
        let mut stages: Vec<_> =
            self.routes.iter().map(|route| StageProfile { method: method(route), tasks: Vec::new() }).collect();
        for task in tasks {
            let reads = self.reads.get(&(task.stage, task.node)).ok_or_else(|| wire::invalid("unknown task"))?;
            stages[task.stage].tasks.push((task, reads.clone()));
        }
        Ok(stages)
    }
}
