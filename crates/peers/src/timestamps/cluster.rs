//! The timestamp service on one node of a cluster. It follows the choice of servers (`choice.rs`), and acts as a client
//! and possibly a server in the current *generation*, which is an instance of the timestamp protocol with a fixed set
//! of servers.
//!
//! Invariant: a node serves a generation only with the store that it had when that generation was chosen.

use super::choice::{
    self, MIN_FAULT_TOLERANT_SERVERS, NodeCaller, Occasion, ServerChoice, ServerChooser, ServerSet, TimestampContext,
};
use super::router::TimestampRequest;
use super::server_list::Generation;
use super::{Instance, Options, Timestamps};
use crate::consensus::Registry;
use crate::coordinator::Role;
use crate::records::Records;
use crate::wire;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp};
use atoll_ports::task::{TaskScope, spawn_essential};
use atoll_ports::ticks;
use atoll_ports::transport::{RpcHandler, Service};
use atoll_protocol::timestamp::lease::holder;
use bytes::Bytes;
use futures::future::try_join_all;
use serde::de::DeserializeOwned;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Interval at which a node checks whether the servers have changed or should be replaced.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Interval at which a waiting request checks for a new choice.
const WAITER_POLL_INTERVAL: Duration = Duration::from_millis(25);

const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a request that makes the coordinator poll the other nodes.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for which requests that have timed out are repeated while the servers' nodes are alive. A server waits for its
/// store, which a large commit can occupy.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);

/// The name of the record that holds the store's ID.
const STORE_ID_RECORD: &str = "store";

/// Obtains timestamps on a cluster node, and serves them if the node is one of the servers. It must be registered as
/// the handler of [`Service::Timestamps`].
pub struct ClusterTimestamps {
    this: Weak<ClusterTimestamps>,
    options: Options,
    context: TimestampContext,
    /// The random ID of this node's store.
    store_id: u64,
    started_at: Instant,
    choosing: tokio::sync::Mutex<()>,
    /// Held while a generation is opened, so that its server is opened only once.
    opening: parking_lot::Mutex<()>,
    /// The latest generation that this node has adopted.
    current: parking_lot::RwLock<Option<Arc<Timestamps>>>,
    /// Runs the tasks of the service, because requests can arrive on any thread.
    runtime: Handle,
}

impl ClusterTimestamps {
    /// Starts the service, which runs until it is dropped.
    ///
    /// # Errors
    /// Returns the store's errors.
    pub async fn begin(options: Options, context: TimestampContext) -> Result<Arc<ClusterTimestamps>> {
        let records = Records::open(&context.store)?;
        let store_id = match records.read(STORE_ID_RECORD)? {
            Some(store_id) => store_id,
            None => {
                let generated = rand::random();
                records.write(STORE_ID_RECORD, &generated).await?;
                generated
            }
        };
        let timestamps = Arc::new_cyclic(|this: &Weak<ClusterTimestamps>| ClusterTimestamps {
            this: this.clone(),
            options,
            context,
            store_id,
            started_at: Instant::now(),
            choosing: tokio::sync::Mutex::default(),
            opening: parking_lot::Mutex::default(),
            current: parking_lot::RwLock::default(),
            runtime: Handle::current(),
        });
        spawn_essential(follow_server_choice(timestamps.this.clone()));
        Ok(timestamps)
    }

    /// Returns `count` timestamps in ascending order. Each is unique and greater than all timestamps received on any
    /// node before the call.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if too few servers respond in time or the servers cannot be chosen now, and
    /// `ProgramLimit` if too many requests are waiting. Both are safe to retry.
    pub async fn generate(&self, count: u16) -> Result<Vec<Timestamp>> {
        self.generation_at_least(Generation::FIRST.number).await?;
        let mut generated = try_join_all((0..count).map(|_| self.next())).await?;
        generated.sort_unstable();
        Ok(generated)
    }

    /// Returns a new timestamp.
    ///
    /// # Errors
    /// See [`ClusterTimestamps::generate`].
    pub async fn next(&self) -> Result<Timestamp> {
        if let Some(current) = self.current_if_at_least(Generation::FIRST.number)
            && let Some(timestamp) = current.quorum.next().await
        {
            return Ok(timestamp);
        }
        Box::pin(self.next_from_any_servers()).await
    }

    /// Returns the node that has the lease on the timestamps, if this node is that one or a timestamp server.
    pub fn lease_holder(&self) -> Option<NodeId> {
        self.current_if_at_least(Generation::FIRST.number)?.lease_holder()
    }

    /// Gives up the lease before a shutdown, so that the other nodes need not wait for it to expire.
    pub fn resign(&self) {
        if let Some(current) = self.current_if_at_least(Generation::FIRST.number) {
            current.holder.step(holder::Input::Stop);
        }
    }

    async fn next_from_any_servers(&self) -> Result<Timestamp> {
        let mut current = self.await_first_choice().await?;
        let started_at = Instant::now();
        loop {
            // The servers of a generation that is being replaced do not reply, so retry in the next generation.
            let successor = tokio::select! {
                biased;
                generated = current.client.next() => {
                    let has_timed_out = matches!(&generated, Err(error) if error.kind() == ErrorKind::SiteUnavailable);
                    if has_timed_out && started_at.elapsed() < BUSY_TIMEOUT && current.has_live_quorum() {
                        continue;
                    }
                    return generated;
                }
                successor = self.await_successor(current.generation().number) => successor?,
            };
            current = successor;
        }
    }

    /// Returns the current generation. The first choice needs a coordinator, which a new cluster may be electing.
    async fn await_first_choice(&self) -> Result<Arc<Timestamps>> {
        let deadline = Instant::now() + self.options.timeout;
        loop {
            match self.generation_at_least(Generation::FIRST.number).await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(WAITER_POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    async fn await_successor(&self, generation: u64) -> Result<Arc<Timestamps>> {
        loop {
            if let Some(choice) = self.replicated_choice()?.filter(|choice| choice.generation.number > generation) {
                return self.adopt(choice);
            }
            tokio::time::sleep(WAITER_POLL_INTERVAL).await;
        }
    }

    /// Returns the given generation or a later one. Asks the coordinator to make the first choice if there is none.
    async fn generation_at_least(&self, generation: u64) -> Result<Arc<Timestamps>> {
        if let Some(current) = self.current_if_at_least(generation) {
            return Ok(current);
        }
        let choice = match (self.replicated_choice()?, self.coordinator()) {
            (Some(choice), _) => choice,
            (None, Some(node)) => {
                ServerChoice::first(self.call(node, &TimestampRequest::Servers, CHOICE_TIMEOUT).await?)
            }
            (None, None) => self.choose(Occasion::Demand).await?,
        };
        self.adopt(choice)
    }

    fn current_if_at_least(&self, generation: u64) -> Option<Arc<Timestamps>> {
        self.current.read().clone().filter(|current| current.generation().number >= generation)
    }

    /// Switches to a choice, unless this node already has it or a later one.
    fn adopt(
        &self,
        ServerChoice { generation, servers: ServerSet { server_list, stores } }: ServerChoice,
    ) -> Result<Arc<Timestamps>> {
        let _opening = self.opening.lock();
        if let Some(current) = self.current_if_at_least(generation.number) {
            return Ok(current);
        }
        let _runtime_guard = self.runtime.enter();
        let TimestampContext { store, transport, members, .. } = &self.context;
        let store = (stores.get(&members.me().node) == Some(&self.store_id)).then_some(store);
        let uptime = self.started_at.elapsed();
        let max_lease = choice::max_lease(&self.context.consensus, generation)?;
        let instance = Instance { server_list, generation, max_lease };
        let timestamps = Timestamps::open(self.options, store, transport.clone(), members.clone(), instance, uptime)?;
        let timestamps = Arc::new(timestamps);
        *self.current.write() = Some(timestamps.clone());
        Ok(timestamps)
    }

    /// Returns the choice in this node's replica of the cluster state.
    fn replicated_choice(&self) -> Result<Option<ServerChoice>> {
        ServerChoice::read(|key| Ok(self.context.consensus.value(key)))
    }

    /// Returns the coordinator, if it is another node.
    fn coordinator(&self) -> Option<NodeId> {
        match *self.context.coordination.role().borrow() {
            Role::Follower { node, .. } => Some(node),
            Role::Coordinator { .. } | Role::Vacant => None,
        }
    }

    /// Runs [`ServerChooser::choose`] to completion even if the caller is cancelled, so that two choices never overlap.
    async fn choose(&self, occasion: Occasion) -> Result<ServerChoice> {
        let shutting_down = || Error::new(ErrorKind::AdminShutdown, "this node is shutting down");
        let this = self.this.upgrade().ok_or_else(shutting_down)?;
        let choosing = TaskScope::on(self.runtime.clone()).spawn(async move {
            let _guard = this.choosing.lock().await;
            ServerChooser { context: &this.context, nodes: &*this }.choose(occasion).await
        });
        choosing.result().await
    }

    /// Adopts the latest choice of servers, and requests a new one if necessary. This also happens periodically. On the
    /// coordinator, success means that the servers tolerate as many failures as the running voters allow.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if too few nodes respond.
    pub async fn update_servers(&self) -> Result<()> {
        let TimestampContext { consensus, coordination, members, .. } = &self.context;
        let is_coordinator = coordination.held_epoch().is_some();
        let is_running = |node: &NodeId| *node == members.me().node || members.is_alive(*node);
        let running_voters = || consensus.voters().into_iter().filter(is_running).count();
        let choice = match self.replicated_choice()? {
            Some(choice) => choice,
            None if is_coordinator && running_voters() >= MIN_FAULT_TOLERANT_SERVERS => {
                self.choose(Occasion::Formed).await?
            }
            None => return Ok(()),
        };
        let generation = choice.generation.number;
        let is_outdated = is_coordinator && choice.is_outdated(consensus);
        let can_grow = is_coordinator && choice.can_grow_to(running_voters());
        let current = self.adopt(choice)?;
        current.quorum.prefer_nearest();
        if current.router.is_distant() {
            // The coordinator also issues the stamps of the change log, so a commit needs only one distant node.
            let tenure = match (consensus.has_primary_region(), is_coordinator) {
                (false, _) => holder::Tenure::OnDemand,
                (true, true) => holder::Tenure::Always,
                (true, false) => holder::Tenure::Never,
            };
            current.holder.step(holder::Input::SetTenure(tenure));
        }
        // A sealed (permanently stopped) server also requests a new choice, in case the coordinator that sealed it
        // failed before storing the next one.
        if is_outdated || (current.generation().number == generation && current.has_stopped_serving()) {
            match self.coordinator() {
                Some(node) => self.call(node, &TimestampRequest::Replace { generation }, CHOICE_TIMEOUT).await?,
                None => drop(self.adopt(self.choose(Occasion::Replace(generation)).await?)?),
            }
        } else if can_grow {
            self.adopt(self.choose(Occasion::Grow(generation)).await?)?;
        }
        Ok(())
    }

    /// Replaces a server before its node is removed, if the others would tolerate no failure. Call it on the
    /// coordinator.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` on another node, or if too few nodes respond.
    pub async fn prepare_removal(&self, node: NodeId) -> Result<()> {
        self.adopt(self.choose(Occasion::Leave(node)).await?).map(drop)
    }

    async fn call<T: DeserializeOwned>(
        &self,
        node: NodeId,
        message: &TimestampRequest,
        timeout: Duration,
    ) -> Result<T> {
        let TimestampContext { members, transport, .. } = &self.context;
        let address = members.address(node)?;
        let message = wire::encode(message)?;
        wire::decode(&transport.call(&address, Service::Timestamps, message, timeout).await?)
    }
}

impl NodeCaller for ClusterTimestamps {
    async fn call_node<T: DeserializeOwned>(&self, node: NodeId, message: TimestampRequest) -> Result<T> {
        match node == self.context.members.me().node {
            true => wire::decode(&self.handle_call(node, wire::encode(&message)?).await?),
            false => self.call(node, &message, RPC_TIMEOUT).await,
        }
    }
}

/// Gives a restored store a new ID. This ends its role as a server of the current generation, because it has lost its
/// clock.
pub(crate) async fn retire(records: &Records) -> Result<()> {
    records.write(STORE_ID_RECORD, &rand::random::<u64>()).await
}

async fn follow_server_choice(this: Weak<ClusterTimestamps>) {
    loop {
        ticks::pause(CHECK_INTERVAL).await;
        let Some(this) = this.upgrade() else { return };
        if let Err(error) = this.update_servers().await {
            tracing::debug!(%error, "could not update the timestamp servers");
        }
    }
}

#[dyn_async]
impl RpcHandler for ClusterTimestamps {
    async fn handle_call(&self, _from: NodeId, message: Bytes) -> Result<Bytes> {
        let first = Generation::FIRST.number;
        match wire::decode(&message)? {
            TimestampRequest::Tick { server_list, request } => {
                self.generation_at_least(first).await?.tick(first, &server_list, request).await
            }
            TimestampRequest::TickIn { generation, server_list, request } => {
                self.generation_at_least(generation).await?.tick(generation, &server_list, request).await
            }
            TimestampRequest::Lease { generation, server_list, request } => {
                self.generation_at_least(generation).await?.handle_lease(generation, &server_list, request).await
            }
            TimestampRequest::Store => wire::encode(&self.store_id),
            TimestampRequest::Servers => match self.choose(Occasion::Demand).await? {
                ServerChoice { generation: Generation::FIRST, servers } => wire::encode(&servers),
                _ => Err(Error::new(ErrorKind::SiteUnavailable, "the timestamp servers have changed")
                    .hint("Try again when this node has caught up with the cluster.")),
            },
            TimestampRequest::RetiredSupportsGenerations => {
                Err(Error::unsupported("message from a node of an earlier release is not supported"))
            }
            TimestampRequest::Seal { generation } => {
                wire::encode(&self.generation_at_least(generation).await?.server_of(generation)?.seal().await?)
            }
            TimestampRequest::Replace { generation } => {
                self.adopt(self.choose(Occasion::Replace(generation)).await?)?;
                wire::encode(&())
            }
        }
    }
}

impl fmt::Debug for ClusterTimestamps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterTimestamps").field("current", &*self.current.read()).finish_non_exhaustive()
    }
}
