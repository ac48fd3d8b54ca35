//! The timestamps of a cluster at one of its nodes: which nodes serve them, and drawing them there.
//!
//! # When the servers are chosen
//!
//! Once, by the coordinator, among the nodes that vote:
//!
//! * as soon as there are [`ENOUGH`] of them, and as many answer: it takes those that do;
//! * before that, if somebody wants a timestamp: then the voters that there are have to do. A cluster that is asked while it has one node or two
//!   has one server for ever, and no timestamps while that is down.
//!
//! The choice is one of the coordinator's own values. So it is written in an epoch, which sees what earlier ones have chosen, and every node reads it
//! in its own replica.
//!
//! # A node whose disk was lost
//!
//! It may join again under its old id, as a voter without a past. As a server it would hand out timestamps that there were before. So a server is
//! a node with its store, whose number was drawn at random, and another store under the same id serves nothing.
//!
//! Invariant: no node serves or draws timestamps by another choice than the first.

use super::{Lanes, Options, Question, Timestamps};
use crate::consensus::{Consensus, Registry};
use crate::coordinator::{Coordination, Role};
use crate::membership::Members;
use crate::records::Records;
use crate::wire;
use async_trait::async_trait;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp};
use atoll_ports::site::BranchOptions;
use atoll_ports::transport::{Answerer, Service, Transport};
use atoll_storage::Store;
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, OnceCell};

/// Voters with which the servers are chosen unasked: the smallest number of which one can be spared.
const ENOUGH: usize = 3;

/// How often it is looked whether the servers can be chosen, or were, until this node has begun.
const LOOK: Duration = Duration::from_millis(500);

/// How long a node may take to name its store, and the coordinator to choose.
const NAMES: Duration = Duration::from_secs(1);
const CHOOSES: Duration = Duration::from_secs(5);

/// The key of the choice among the coordinator's own values.
const SERVERS: &[u8] = b"timestamps";

/// The name of the record that has the store's number.
const STORE: &str = "store";

/// The servers, as all nodes agree on them.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Chosen {
    lanes: Lanes,
    /// The numbers of the stores of all that answered.
    stores: BTreeMap<NodeId, u64>,
}

/// A node of a cluster, as far as timestamps need it.
pub struct Place {
    /// Its store.
    pub store: Arc<Store>,
    /// Its way to the others.
    pub transport: Arc<dyn Transport>,
    /// Its replica of what all agree on.
    pub consensus: Arc<Consensus>,
    /// The others.
    pub members: Arc<Members>,
    /// Its part in finding the coordinator.
    pub coordination: Arc<Coordination>,
}

/// Draws timestamps at a node of a cluster, and serves them if it is one of the servers. Has to answer for [`Service::Timestamps`].
pub struct ClusterTimestamps {
    this: Weak<ClusterTimestamps>,
    options: Options,
    place: Place,
    /// The number of this node's store.
    store: u64,
    choosing: Mutex<()>,
    begun: OnceCell<Timestamps>,
}

impl ClusterTimestamps {
    /// Takes part from now on, until it is dropped.
    ///
    /// # Errors
    /// Those of the store.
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
            choosing: Mutex::default(),
            begun: OnceCell::new(),
        });
        tokio::spawn(follow(timestamps.this.clone()));
        Ok(timestamps)
    }

    /// Draws so many at once, in ascending order. Each is unique, and greater than all that were received anywhere before the call.
    ///
    /// # Errors
    /// `SiteUnavailable`: too few servers have answered in time, or they are not chosen yet and cannot be now; `ProgramLimit`: too many wait. Trying again is safe.
    pub async fn draw(&self, count: u16) -> Result<Vec<Timestamp>> {
        let timestamps = self.timestamps().await?;
        let mut drawn = try_join_all((0..count).map(|_| timestamps.next())).await?;
        drawn.sort_unstable();
        Ok(drawn)
    }

    /// The next one, if the servers were chosen: nobody has them chosen by this.
    ///
    /// # Errors
    /// As [`ClusterTimestamps::draw`].
    pub async fn next(&self) -> Result<Timestamp> {
        let none = || Error::new(ErrorKind::SiteUnavailable, "the timestamp servers are not chosen yet");
        self.begun.get().ok_or_else(none)?.next().await
    }

    async fn timestamps(&self) -> Result<&Timestamps> {
        self.begun.get_or_try_init(async || self.begin_among(self.chosen().await?)).await
    }

    fn begin_among(&self, Chosen { lanes, stores }: Chosen) -> Result<Timestamps> {
        let Place { store, transport, members, .. } = &self.place;
        let me = members.me().node;
        if stores.get(&me).is_none_or(|store| *store == self.store) {
            return Timestamps::begin(self.options, store, transport.clone(), members.clone(), lanes);
        }
        tracing::warn!("this node was a timestamp server and has lost its disk: it serves no timestamps any more");
        Timestamps::with(None, self.options, transport.clone(), members.clone(), lanes)
    }

    /// The servers, if this node has heard of them.
    fn known(&self) -> Result<Option<Chosen>> {
        self.place.consensus.value(SERVERS).map(|value| wire::decode(&value)).transpose()
    }

    /// The servers. If need be, the coordinator chooses them now.
    async fn chosen(&self) -> Result<Chosen> {
        let role = *self.place.coordination.role().borrow();
        match (self.known()?, role) {
            (Some(chosen), _) => Ok(chosen),
            (None, Role::Follows { node, .. }) => self.ask(node, &Question::Servers, CHOOSES).await,
            (None, Role::Coordinator { .. } | Role::Vacant) => self.choose().await,
        }
    }

    /// Has this node choose the servers, as the coordinator. That goes on to its end if nobody waits any more, so that no two choices are under way.
    async fn choose(&self) -> Result<Chosen> {
        let gone = || Error::new(ErrorKind::AdminShutdown, "this node is shutting down");
        let this = self.this.upgrade().ok_or_else(gone)?;
        let choosing = tokio::spawn(async move {
            let _alone = this.choosing.lock().await;
            this.choose_alone().await
        });
        choosing.await.map_err(|panic| Error::internal(panic.to_string()))?
    }

    async fn choose_alone(&self) -> Result<Chosen> {
        let Place { consensus, coordination, .. } = &self.place;
        let epoch = coordination.holds().ok_or_else(|| {
            let message = "the timestamp servers are not chosen yet, and this node does not coordinate the cluster";
            Error::new(ErrorKind::SiteUnavailable, message).hint("Try again in a moment.")
        })?;
        let branch = consensus.home(epoch, Consensus::draw_run()).begin(BranchOptions::default()).await?;
        let values = || branch.meta().ok_or_else(|| Error::internal("the coordinator has no values of its own"));
        if let Some(chosen) = values()?.get(SERVERS)? {
            return wire::decode(&chosen);
        }
        let voters = consensus.voters();
        let stores = self.stores(&voters).await;
        let needed = voters.len().min(ENOUGH);
        if stores.len() < needed {
            let message =
                format!("{} of {} nodes answer: timestamp servers are chosen of {needed}", stores.len(), voters.len());
            return Err(Error::new(ErrorKind::SiteUnavailable, message).hint("Start the nodes that are down."));
        }
        let chosen = Chosen { lanes: Lanes::among(stores.keys().copied())?, stores };
        values()?.put(SERVERS, Some(wire::encode(&chosen)?.to_vec()));
        branch.commit().await?;
        tracing::info!(servers = ?chosen.lanes.0, "the timestamp servers of this cluster are chosen");
        Ok(chosen)
    }

    /// The numbers of these nodes' stores, of those that answer.
    async fn stores(&self, nodes: &[NodeId]) -> BTreeMap<NodeId, u64> {
        let me = self.place.members.me().node;
        let number = async |node: NodeId| match node == me {
            true => Some((node, self.store)),
            false => Some((node, self.ask(node, &Question::Store, NAMES).await.ok()?)),
        };
        join_all(nodes.iter().map(|node| number(*node))).await.into_iter().flatten().collect()
    }

    async fn ask<T: DeserializeOwned>(&self, node: NodeId, question: &Question, within: Duration) -> Result<T> {
        let Place { members, transport, .. } = &self.place;
        let (address, question) = (members.address(node)?, wire::encode(question)?);
        wire::decode(&transport.ask(&address, Service::Timestamps, question, within).await?)
    }
}

/// Gives a restored store another number, so that it serves no timestamps: it has forgotten how far it had counted.
pub(crate) async fn retire(records: &Records) -> Result<()> {
    records.write(STORE, &rand::random::<u64>()).await
}

/// Has a node begin as soon as it can: others may need it as a server.
async fn follow(this: Weak<ClusterTimestamps>) {
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(this) = this.upgrade() else { return };
        if this.begun.initialized() {
            return;
        }
        let Place { consensus, coordination, .. } = &this.place;
        let can_choose = || coordination.holds().is_some() && consensus.voters().len() >= ENOUGH;
        if (consensus.value(SERVERS).is_some() || can_choose())
            && let Err(error) = this.timestamps().await
        {
            tracing::debug!(%error, "this node gives no timestamps yet");
        }
    }
}

#[async_trait]
impl Answerer for ClusterTimestamps {
    async fn answer(&self, _from: NodeId, question: Bytes) -> Result<Bytes> {
        match wire::decode(&question)? {
            Question::Tick { lanes, request } => self.timestamps().await?.tick(&lanes, request).await,
            Question::Store => wire::encode(&self.store),
            Question::Servers => wire::encode(&self.choose().await?),
        }
    }
}

impl fmt::Debug for ClusterTimestamps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterTimestamps").field("begun", &self.begun.get()).finish_non_exhaustive()
    }
}
