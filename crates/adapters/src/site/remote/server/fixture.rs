//! A server without sites, which lets a test observe the context in which a branch begins.

use super::state::SharedState;
use super::{SiteHost, SiteServer};
use crate::site::embedded::EmbeddedEngine;
use crate::site::remote::{Caller, Incarnations, ProbeTiming, RemoteNode};
use crate::transport::memory::Network;
use atoll_macros::dyn_async;
use atoll_model::{Error, NodeId, ParticipantId, Result, SiteId};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, BranchOptions, Site};
use atoll_ports::transport::{RpcHandlers, Service};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::watch;

pub(super) type TestResult = Result<(), Box<dyn std::error::Error>>;

const ADDRESS: &str = "server:1";

/// Calls its function whenever a site is requested.
struct Host(Box<dyn Fn() + Send + Sync>);

#[dyn_async]
impl SiteHost for Host {
    async fn query(&self, _: &Arc<dyn Branch>, _: SiteQuery) -> Result<BatchStream> {
        Err(Error::unsupported("queries"))
    }

    async fn admit(&self, _: u64) -> Result<()> {
        Ok(())
    }

    fn site(&self, _: SiteId, _: u64) -> Result<Arc<dyn Site>> {
        (self.0)();
        Err(Error::unsupported("sites"))
    }

    fn embedded_engine(&self) -> Option<Arc<EmbeddedEngine>> {
        None
    }
}

pub(super) struct Observed<T> {
    server: Arc<SiteServer>,
    observations: Arc<Mutex<Vec<T>>>,
}

impl<T: Send + 'static> Observed<T> {
    pub(super) fn new(observe: fn() -> T) -> Observed<T> {
        let observations = Arc::new(Mutex::new(vec![]));
        let recorded = observations.clone();
        let host = Host(Box::new(move || recorded.lock().push(observe())));
        Observed { server: SiteServer::new(Arc::new(host)), observations }
    }

    pub(super) fn state(&self) -> Arc<SharedState> {
        self.server.0.clone()
    }

    /// Sends the first request of a branch, and returns what the server has observed.
    pub(super) async fn observe_branch(&self) -> Result<Vec<T>> {
        let network = Network::default();
        network.listen(ADDRESS, RpcHandlers::default().with(Service::Sites, self.server.clone()));
        let client = RemoteNode::new(
            network.transport(NodeId(1), "client:1"),
            || Some(ADDRESS.to_owned()),
            || false,
            ParticipantId(1),
            Caller { epoch: 1, incarnation: 1 },
            ProbeTiming::default(),
            watch::channel(Incarnations::default()).1,
        );
        let site = client.site(SiteId(1));
        let branch = site.begin(BranchOptions::default()).await?;
        assert!(branch.take_snapshot().await.is_err());
        Ok(std::mem::take(&mut *self.observations.lock()))
    }
}
