//! The timestamp service on one node of a cluster. It follows the choice of servers (`choice.rs`), and acts as a client
//! and possibly a server in the current generation.
//!
//! Invariant: a node serves a generation only with the store that it had when that generation was chosen.

use super::choice::{Choice, Chooser, Chosen, ENOUGH, Nodes};
use super::{Generation, Options, Question, Timestamps};
use crate::consensus::{Consensus, Registry};
use crate::coordinator::{Coordination, Role};
use crate::membership::Members;
use crate::records::Records;
use crate::wire;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp};
use atoll_ports::transport::{Answerer, Service, Transport};
use atoll_storage::Store;
use bytes::Bytes;
use futures::future::try_join_all;
use serde::de::DeserializeOwned;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// Interval at which a node checks whether the servers have changed or should be replaced.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a request that makes the coordinator poll the other nodes.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(5);

/// The name of the record that holds the store's ID.
const STORE: &str = "store";

/// The components of a node that the timestamp service uses.
pub struct Place {
    /// The node's store.
    pub store: Arc<Store>,
    /// The transport to other nodes.
    pub transport: Arc<dyn Transport>,
    /// The node's replica of the cluster state.
    pub consensus: Arc<Consensus>,
    /// The node's view of the cluster's members.
    pub members: Arc<Members>,
    /// The node's participation in the coordinator election.
    pub coordination: Arc<Coordination>,
}

/// Obtains timestamps on a cluster node, and serves them if the node is one of the servers. It must be registered as
/// the handler of [`Service::Timestamps`].
pub struct ClusterTimestamps {
    this: Weak<ClusterTimestamps>,
    options: Options,
    place: Place,
    /// The random ID of this node's store.
    store: u64,
    choosing: tokio::sync::Mutex<()>,
    /// Held while a generation is opened, so that its server is opened only once.
    opening: parking_lot::Mutex<()>,
    /// The latest generation that this node has adopted.
    current: watch::Sender<Option<Arc<Timestamps>>>,
}

impl ClusterTimestamps {
    /// Starts the service, which runs until it is dropped.
    ///
    /// # Errors
    /// Returns the store's errors.
    pub async fn begin(options: Options, place: Place) -> Result<Arc<ClusterTimestamps>> {
        let records = Records::open(&place.store)?;
        let store = match records.read(STORE)? {
            Some(store) => store,
            None => {
                let drawn = rand::random();
                records.write(STORE, &drawn).await?;
                drawn
            }
        };
        let timestamps = Arc::new_cyclic(|this: &Weak<ClusterTimestamps>| ClusterTimestamps {
            this: this.clone(),
            options,
            place,
            store,
            choosing: tokio::sync::Mutex::default(),
            opening: parking_lot::Mutex::default(),
            current: watch::Sender::new(None),
        });
        tokio::spawn(follow(timestamps.this.clone()));
        Ok(timestamps)
    }

    /// Returns `count` timestamps in ascending order. Each is unique and greater than all timestamps received on any
    /// node before the call.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if too few servers respond in time or the servers cannot be chosen now, and
    /// `ProgramLimit` if too many requests are waiting. Both are safe to retry.
    pub async fn draw(&self, count: u16) -> Result<Vec<Timestamp>> {
        self.at_least(Generation::FIRST.number).await?;
        let mut drawn = try_join_all((0..count).map(|_| self.next())).await?;
        drawn.sort_unstable();
        Ok(drawn)
    }

    /// Returns a new timestamp. Fails if the servers have not been chosen, and does not trigger that choice.
    ///
    /// # Errors
    /// See [`ClusterTimestamps::generate`].
    pub async fn next(&self) -> Result<Timestamp> {
        let mut current = self.current.subscribe();
        loop {
            let none = || Error::new(ErrorKind::SiteUnavailable, "timestamp servers have not been chosen yet");
            let timestamps = current.borrow_and_update().clone().ok_or_else(none)?;
            // The servers of a generation that is being replaced do not reply, so retry in the next generation.
            tokio::select! {
                biased;
                drawn = timestamps.next() => return drawn,
                _ = current.changed() => {}
            }
        }
    }

    /// Returns the given generation or a later one. Asks the coordinator to make the first choice if there is none.
    async fn at_least(&self, generation: u64) -> Result<Arc<Timestamps>> {
        if let Some(current) = self.current_from(generation) {
            return Ok(current);
        }
        let choice = match (self.known()?, self.coordinator()) {
            (Some(choice), _) => choice,
            (None, Some(node)) => Choice::first(self.call(node, &Question::Servers, CHOICE_TIMEOUT).await?),
            (None, None) => self.choose(None).await?,
        };
        self.adopt(choice)
    }

    fn current_from(&self, generation: u64) -> Option<Arc<Timestamps>> {
        self.current.borrow().clone().filter(|current| current.generation().number >= generation)
    }

    /// Switches to a choice, unless this node already has it or a later one.
    fn adopt(&self, Choice { generation, servers: Chosen { lanes, stores } }: Choice) -> Result<Arc<Timestamps>> {
        let _opening = self.opening.lock();
        if let Some(current) = self.current_from(generation.number) {
            return Ok(current);
        }
        let Place { store, transport, members, .. } = &self.place;
        let store = (stores.get(&members.me().node) == Some(&self.store)).then_some(store);
        let timestamps = Timestamps::open(self.options, store, transport.clone(), members.clone(), lanes, generation)?;
        let timestamps = Arc::new(timestamps);
        self.current.send_replace(Some(timestamps.clone()));
        Ok(timestamps)
    }

    /// Returns the choice in this node's replica of the cluster state.
    fn known(&self) -> Result<Option<Choice>> {
        Choice::read(|key| Ok(self.place.consensus.value(key)))
    }

    /// Returns the coordinator, if it is another node.
    fn coordinator(&self) -> Option<NodeId> {
        match *self.place.coordination.role().borrow() {
            Role::Follows { node, .. } => Some(node),
            Role::Coordinator { .. } | Role::Vacant => None,
        }
    }

    /// Runs [`Chooser::choose`] to completion even if the caller is cancelled, so that two choices never overlap.
    async fn choose(&self, replace: Option<u64>) -> Result<Choice> {
        let gone = || Error::new(ErrorKind::AdminShutdown, "this node is shutting down");
        let this = self.this.upgrade().ok_or_else(gone)?;
        let choosing = tokio::spawn(async move {
            let _alone = this.choosing.lock().await;
            Chooser { place: &this.place, nodes: &*this }.choose(replace).await
        });
        choosing.await.map_err(|panic| Error::internal(panic.to_string()))?
    }

    /// Adopts the latest choice, and requests a new one if necessary.
    async fn check(&self) -> Result<()> {
        let Place { consensus, coordination, .. } = &self.place;
        let coordinates = coordination.holds().is_some();
        let Some(choice) = self.known()? else {
            if coordinates && consensus.voters().len() >= ENOUGH {
                self.adopt(self.choose(None).await?)?;
            }
            return Ok(());
        };
        let (generation, is_outdated) = (choice.generation.number, coordinates && choice.is_outdated(consensus));
        let current = self.adopt(choice)?;
        // A sealed server requests one too, in case the coordinator that sealed it failed before storing the next
        // choice.
        if is_outdated || (current.generation().number == generation && current.has_stopped_serving()) {
            match self.coordinator() {
                Some(node) => self.call(node, &Question::Replace { generation }, CHOICE_TIMEOUT).await?,
                None => drop(self.adopt(self.choose(Some(generation)).await?)?),
            }
        }
        Ok(())
    }

    async fn call<T: DeserializeOwned>(&self, node: NodeId, question: &Question, within: Duration) -> Result<T> {
        let Place { members, transport, .. } = &self.place;
        let (address, question) = (members.address(node)?, wire::encode(question)?);
        wire::decode(&transport.ask(&address, Service::Timestamps, question, within).await?)
    }
}

impl Nodes for ClusterTimestamps {
    async fn ask<T: DeserializeOwned>(&self, node: NodeId, question: Question) -> Result<T> {
        match node == self.place.members.me().node {
            true => wire::decode(&self.answer(node, wire::encode(&question)?).await?),
            false => self.call(node, &question, RPC_TIMEOUT).await,
        }
    }
}

/// Gives a restored store a new ID. This ends its role as a server of the current generation, because it has lost its
/// clock.
pub(crate) async fn retire(records: &Records) -> Result<()> {
    records.write(STORE, &rand::random::<u64>()).await
}

async fn follow(this: Weak<ClusterTimestamps>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(this) = this.upgrade() else { return };
        if let Err(error) = this.check().await {
            tracing::debug!(%error, "could not update the timestamp servers");
        }
    }
}

#[dyn_async]
impl Answerer for ClusterTimestamps {
    async fn answer(&self, _from: NodeId, question: Bytes) -> Result<Bytes> {
        let first = Generation::FIRST.number;
        match wire::decode(&question)? {
            Question::Tick { lanes, request } => self.at_least(first).await?.tick(first, &lanes, request).await,
            Question::TickIn { generation, lanes, request } => {
                self.at_least(generation).await?.tick(generation, &lanes, request).await
            }
            Question::Store => wire::encode(&self.store),
            Question::Servers => match self.choose(None).await? {
                Choice { generation: Generation::FIRST, servers } => wire::encode(&servers),
                _ => Err(Error::new(ErrorKind::SiteUnavailable, "the timestamp servers have changed")
                    .hint("Try again when this node has caught up with the cluster.")),
            },
            Question::SupportsGenerations => wire::encode(&()),
            Question::Seal { generation } => {
                wire::encode(&self.at_least(generation).await?.server_of(generation)?.seal().await?)
            }
            Question::Replace { generation } => {
                self.adopt(self.choose(Some(generation)).await?)?;
                wire::encode(&())
            }
        }
    }
}

impl fmt::Debug for ClusterTimestamps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterTimestamps").field("current", &*self.current.borrow()).finish_non_exhaustive()
    }
}
