//! What has the copies of leaderless tables follow each other: one [`Replicator`] in each process.
//!
//! It drives [`atoll_protocol::leaderless`]. `links` tells other nodes how far the copies here are; `upkeep` has each do what follows from that; `transfer` brings changes from one
//! copy to another; `quorum` is what transactions ask for; `answers` what other nodes do; `report` what the views do.
//! `recovery` rebuilds replicas that have lost data, and `requests` passes request ids on in splits and merges.
//!
//! Invariant: it belongs to no term. It goes on by the newest catalog that it was given, with whichever nodes it reaches.

mod answers;
mod layout;
mod links;
mod quorum;
mod recovery;
mod report;
mod requests;
mod transfer;
mod upkeep;
mod wire;

use arc_swap::ArcSwap;
use atoll_model::leaderless::{Role, Standing};
use atoll_model::{Catalog, Error, ErrorKind, FragmentId, NodeId, Result, SiteId};
use atoll_ports::leaderless::LeaderlessStore;
use atoll_ports::transport::Transport;
use atoll_protocol::leaderless::{Other, Place};
use layout::{Layout, Local, Placed};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A fragment and a site that has a copy of it, or may stand in for one.
pub(crate) type CopyId = (FragmentId, SiteId);

/// The way to the other nodes of a cluster.
pub struct Peers {
    /// This node.
    pub me: NodeId,
    /// How they are reached.
    pub transport: Arc<dyn Transport>,
    /// Where a node listens.
    pub address: Box<dyn Fn(NodeId) -> Option<String> + Send + Sync>,
}

/// The copies of leaderless tables in this process, and what is known of the others.
pub struct Replicator {
    this: Weak<Replicator>,
    store: Arc<dyn LeaderlessStore>,
    /// `None`: all sites are this process's.
    peers: Option<Peers>,
    layout: ArcSwap<Layout>,
    /// Held while the layout is replaced.
    following: Mutex<()>,
    /// What other nodes have said of their copies. At most one entry for each fragment and site of the layout.
    heard: RwLock<HashMap<CopyId, Standing>>,
    /// A copy here has changed.
    changed: watch::Sender<()>,
    /// Something was heard.
    news: watch::Sender<()>,
    stop: CancellationToken,
}

impl Replicator {
    /// One that does nothing until a catalog has a leaderless table.
    pub fn new(store: Arc<dyn LeaderlessStore>, peers: Option<Peers>) -> Arc<Replicator> {
        Arc::new_cyclic(|this| Replicator {
            this: this.clone(),
            store,
            peers,
            layout: ArcSwap::default(),
            following: Mutex::default(),
            heard: RwLock::default(),
            changed: watch::Sender::new(()),
            news: watch::Sender::new(()),
            stop: CancellationToken::new(),
        })
    }

    /// Ends its work in the background.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// A catalog is in force.
    pub fn follow(&self, catalog: &Arc<Catalog>) {
        let _following = self.following.lock();
        let before = self.layout.load_full();
        let is_needed = before.catalog.is_some() || catalog.tables.values().any(|table| table.leaderless().is_some());
        if !is_needed || before.catalog.as_ref().is_some_and(|known| known.version >= catalog.version) {
            return;
        }
        let layout = Arc::new(before.next(catalog, self.peers.as_ref().map(|peers| peers.me)));
        self.layout.store(layout.clone());
        self.heard.write().retain(|(fragment, site), _| layout.fragments.contains_key(fragment) && layout.has(*site));
        if before.catalog.is_none() {
            self.spawn(upkeep::run(self.this.clone(), self.changed.subscribe(), self.news.subscribe()));
            self.spawn(upkeep::expire(self.this.clone()));
        }
        for (node, link) in layout.links.iter().filter(|(node, _)| !before.links.contains_key(node)) {
            self.spawn(links::run(self.this.clone(), *node, link.clone(), self.changed.subscribe()));
        }
        for (id, local) in before.locals.iter().filter(|(id, _)| !layout.locals.contains_key(id)) {
            // Copies are purged with their fragment; of stand-ins the catalog knows nothing.
            if let Some(placed) = before.fragments.get(&id.0).filter(|placed| placed.place(id.1) == Place::Outside)
                && self.standing(placed, local).is_ok_and(|standing| standing.role == Role::StandIn)
            {
                let (store, at) = (self.store.clone(), placed.replica(id.1));
                self.spawn(async move { upkeep::tell_of(&at, store.discard(&at).await) });
            }
        }
        self.changed.send_replace(());
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(work));
    }

    fn handle(&self) -> Arc<Replicator> {
        self.this.upgrade().expect("a replicator is only ever handed out in its Arc, and self is borrowed from it")
    }

    /// How far a copy here is.
    fn standing(&self, placed: &Placed, local: &Local) -> Result<Standing> {
        self.timed_standing(placed, local).map(|(standing, _)| standing)
    }

    /// The same, and a time of the store at which it was so.
    fn timed_standing(&self, placed: &Placed, local: &Local) -> Result<(Standing, u64)> {
        let at = placed.replica(local.site);
        let changed = self.store.unchanged_since(&at)?;
        let place = placed.place(local.site);
        if let Some((_, known)) = local.known.lock().as_ref().filter(|(was, known)| *was == place && known.1 >= changed)
        {
            return Ok(known.clone());
        }
        let read = self.store.standing(&at)?;
        *local.known.lock() = Some((place, read.clone()));
        Ok(read)
    }

    /// How far a copy is, as far as that is known without asking.
    fn known(&self, layout: &Layout, id: CopyId) -> Option<Standing> {
        match layout.local(id) {
            Ok((placed, local)) => self.standing(placed, local).ok(),
            Err(_) => self.heard.read().get(&id).cloned(),
        }
    }

    /// The other copies of a fragment, and its stand-ins, as the site sees them.
    fn others(&self, layout: &Layout, placed: &Placed, site: SiteId) -> Vec<Other> {
        let other = |other: SiteId| {
            let (place, standing) = (placed.place(other), self.known(layout, (placed.id(), other)));
            let is_followed = layout.is_up(other) && placed.leads(other, site);
            let counts = place != Place::Outside || standing.as_ref().is_some_and(|s| s.role == Role::StandIn);
            counts.then_some(Other { site: other, place, standing, is_followed })
        };
        layout.sites().filter(|other| *other != site).filter_map(other).collect()
    }
}

impl Drop for Replicator {
    fn drop(&mut self) {
        self.stop();
    }
}

fn unavailable(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::SiteUnavailable, message.into())
}
