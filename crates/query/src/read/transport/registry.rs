//! Finds the rows of a task, on this node or another.
//!
//! Invariant: a task is registered exactly while its [`Registration`] exists. Reading any other task is an error.

use super::outbox::Outbox;
use super::wire::{self, Request, TaskId, task_lost};
use crate::read::FunctionCodec;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::exchange::ExchangeLinks;
use atoll_ports::session::BatchStream;
use atoll_ports::transport::{RpcStream, Service};
use atoll_ports::work::Position;
use futures::{StreamExt, stream};
use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of tasks on a node. It also bounds their streams, which share connections with other services.
const MAX_TASKS: usize = 1024;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The tasks of one node.
pub(in crate::read) struct TaskRegistry {
    pub links: ExchangeLinks,
    pub functions: &'static dyn FunctionCodec,
    outboxes: Mutex<HashMap<TaskId, Arc<Outbox>>>,
    total: Counter,
    current: Gauge,
}

/// Fails the readers of a task when it is dropped.
pub(in crate::read) struct Registration {
    pub id: TaskId,
    pub outbox: Arc<Outbox>,
    pub registry: Arc<TaskRegistry>,
}

impl TaskRegistry {
    pub fn new(links: ExchangeLinks, functions: &'static dyn FunctionCodec) -> Self {
        let (total, current) = crate::metrics::exchange_tasks();
        crate::metrics::record_exchange_bytes(0);
        TaskRegistry { links, functions, outboxes: Mutex::default(), total, current }
    }

    pub(in crate::read) fn register(self: &Arc<Self>, id: TaskId, outbox: Arc<Outbox>) -> Result<Registration> {
        let mut outboxes = self.outboxes.lock();
        if outboxes.len() >= MAX_TASKS {
            let message = format!("node {} has reached its limit of {MAX_TASKS} query tasks", self.links.node);
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        if outboxes.contains_key(&id) {
            return Err(Error::internal("a stage has two tasks on one node"));
        }
        outboxes.insert(id, outbox.clone());
        self.total.increment(1);
        self.current.increment(1.0);
        Ok(Registration { id, outbox, registry: self.clone() })
    }

    pub(in crate::read) fn outbox(&self, id: TaskId) -> Result<Arc<Outbox>> {
        self.outboxes.lock().get(&id).cloned().ok_or_else(|| task_lost(self.links.node))
    }

    fn address(&self, node: NodeId) -> Result<String> {
        (self.links.address)(node).ok_or_else(|| task_lost(node))
    }

    pub(in crate::read) async fn connect(&self, node: NodeId, request: &Request) -> Result<RpcStream> {
        Ok(self.links.transport.open_stream(&self.address(node)?, Service::Exchange, wire::encode(request)?).await?)
    }

    /// Returns this node's share of the rows of a task on `node`. The task's work counts from `start`.
    pub(in crate::read) async fn read(
        self: Arc<Self>,
        node: NodeId,
        id: TaskId,
        start: Position,
    ) -> Result<BatchStream> {
        if node == self.links.node {
            let outbox = self.outbox(id)?;
            let work = outbox.work.clone();
            let batches = outbox.open(node)?;
            return Ok(match work {
                Some(work) => work.report_with(batches, Some(start)),
                None => batches,
            });
        }
        let answered = start.send_request();
        // The sending half is kept, because closing it stops the producer.
        let next = move |mut stream: RpcStream| async move {
            let batch = wire::receive_batch(&mut stream.incoming, node, answered).await;
            batch.map(|batch| batch.map(|batch| (batch, stream)))
        };
        Ok(stream::try_unfold(self.connect(node, &Request::Read(id)).await?, next).boxed())
    }

    /// Tells a task on `node` that this node will not read its rows.
    pub(in crate::read) async fn close(&self, node: NodeId, id: TaskId) -> Result<()> {
        if node == self.links.node {
            self.outbox(id)?.close(node);
        } else {
            let address = self.address(node)?;
            let request = wire::encode(&id)?;
            self.links.transport.call(&address, Service::Exchange, request, CLOSE_TIMEOUT).await?;
        }
        Ok(())
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.registry.outboxes.lock().remove(&self.id);
        self.outbox.finish(Err(task_lost(self.registry.links.node)));
        self.registry.current.decrement(1.0);
    }
}
