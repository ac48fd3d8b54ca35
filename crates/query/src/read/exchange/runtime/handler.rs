//! Serves the requests of other nodes to `Service::Exchange`.
//!
//! Invariant: plans and rows are processed on the runtime for statements, and only until the peer closes its stream.

use super::task::{LocalTasks, TaskPlan, join_error};
use crate::interrupt::Interrupt;
use crate::read::Workspace;
use crate::read::describe::Naming;
use crate::read::exchange::codec;
use crate::read::function_codec::FunctionCodec;
use crate::read::plan_work::PlanWork;
use crate::read::transport::registry::TaskRegistry;
use crate::read::transport::wire::{self, Request};
use atoll_macros::dyn_async;
use atoll_model::{NodeId, Result};
use atoll_ports::exchange::ExchangeLinks;
use atoll_ports::scheduler::{self, Work};
use atoll_ports::session::{BatchStream, Canceller};
use atoll_ports::task::TaskScope;
use atoll_ports::transport::{Outgoing, RpcHandler, RpcStream};
use atoll_ports::waits;
use atoll_ports::work::{Chain, REPORT_INTERVAL};
use bytes::Bytes;
use futures::TryStreamExt;
use std::sync::Arc;
use tokio::time::timeout;

#[derive(Clone)]
struct ExchangeHandler {
    workspace: Workspace,
    registry: Arc<TaskRegistry>,
}

impl ExchangeHandler {
    /// Creates the handler, and lets the node share views with those that can send it plans.
    pub fn new(workspace: Workspace, registry: Arc<TaskRegistry>) -> Self {
        registry.links.views.set_plan_format(&codec::plan_format());
        ExchangeHandler { workspace, registry }
    }

    async fn serve(self, from: NodeId, request: Request, stream: RpcStream, interrupt: Interrupt) -> Result<()> {
        let RpcStream { outgoing, mut incoming } = stream;
        match request {
            Request::Prepare { query, database, routes, plans, counts_work, .. } => {
                let plans = plans.into_iter().map(|(stage, plan)| (stage, TaskPlan::Encoded(plan))).collect();
                let routes = routes.into();
                let prepare =
                    || LocalTasks::prepare(&self.workspace, &self.registry, query, database, routes, plans, &interrupt);
                let tasks = if counts_work { Chain::default().enter(prepare)? } else { prepare()? };
                outgoing.send(Bytes::new()).await?;
                while let Some(Ok(request)) = incoming.next().await {
                    let naming = wire::decode::<Option<Naming>>(&request)?;
                    let profiles = wire::encode(&tasks.profiles(naming.as_ref()))?;
                    outgoing.send(profiles).await?;
                }
                Ok(())
            }
            Request::Read(id) => {
                let outbox = self.registry.outbox(id)?;
                let work = outbox.work.clone();
                let batches = outbox.open(from)?;
                tokio::select! {
                    sent = send_rows(batches, work, &outgoing) => sent,
                    _ = incoming.next() => Ok(()),
                }
            }
        }
    }
}

async fn send_rows(mut batches: BatchStream, work: Option<Arc<PlanWork>>, outgoing: &Outgoing) -> Result<()> {
    loop {
        let next = match &work {
            None => batches.try_next().await?,
            Some(work) => {
                let Ok(next) = timeout(REPORT_INTERVAL, batches.try_next()).await else {
                    wire::send_rows_read(outgoing, work.take_rows()).await?;
                    continue;
                };
                let next = next?;
                wire::send_report(outgoing, work.take_report()).await?;
                next
            }
        };
        let Some(batch) = next else { return wire::send_end(outgoing).await };
        wire::send_batch(outgoing, batch).await?;
    }
}

#[dyn_async]
impl RpcHandler for ExchangeHandler {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        self.registry.outbox(wire::decode(&request)?)?.close(from);
        Ok(Bytes::new())
    }

    async fn handle_stream(&self, from: NodeId, opening: Bytes, stream: RpcStream) -> Result<()> {
        let canceller = Arc::new(Canceller::default());
        let peer = stream.outgoing.clone();
        let request = wire::decode::<Request>(&opening)?;
        let (role, client_process_id) = match &request {
            Request::Prepare { role, client_process_id, .. } => (role.clone(), *client_process_id),
            Request::Read(_) => (None, None),
        };
        let serving = self.clone().serve(from, request, stream, Interrupt::new(canceller.clone()));
        let serving = waits::host(client_process_id, Box::pin(serving));
        let serving = Work::remote(role.map(scheduler::account_for)).run(Box::pin(serving));
        let statements = TaskScope::on(self.registry.links.statements.clone());
        // The peer is also watched here, because functions that do not yield can occupy all threads for statements.
        let outcome = tokio::select! {
            outcome = statements.spawn(serving) => outcome,
            () = peer.closed() => Ok(Ok(())),
        };
        canceller.cancel();
        outcome.map_err(join_error)?
    }
}

impl Workspace {
    /// Lets queries run on several nodes. Also returns the handler of `Service::Exchange`.
    pub fn with_exchange(
        mut self,
        links: ExchangeLinks,
        functions: &'static dyn FunctionCodec,
    ) -> (Self, Arc<dyn RpcHandler>) {
        let tasks = Arc::new(TaskRegistry::new(links, functions));
        let handler = ExchangeHandler::new(self.clone(), tasks.clone());
        self.tasks = Some(tasks);
        (self, Arc::new(handler))
    }
}
