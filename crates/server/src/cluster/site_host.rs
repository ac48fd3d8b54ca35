//! Offers this node's embedded sites to the other nodes.

use std::sync::Arc;

use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::site::remote::SiteHost;
use atoll_macros::dyn_async;
use atoll_model::{NodeId, Result, SiteId};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, ParticipantId, Site};
use atoll_query::Workspace;

/// Returns the participant ID of a node's embedded sites. External databases use their site IDs as participant IDs,
/// which are far lower.
pub(super) fn participant(node: NodeId) -> ParticipantId {
    ParticipantId(1 << 31 | u32::from(node.0))
}

/// Serves this node's embedded sites to other nodes.
pub(super) struct EmbeddedSiteHost {
    pub(super) engine: Arc<EmbeddedEngine>,
    pub(super) workspace: Workspace,
}

#[dyn_async]
impl SiteHost for EmbeddedSiteHost {
    async fn admit(&self, epoch: u64) -> Result<()> {
        self.engine.admit(epoch).await
    }

    fn site(&self, id: SiteId, epoch: u64) -> Result<Arc<dyn Site>> {
        self.engine.site_for_epoch(id, epoch)
    }

    fn embedded_engine(&self) -> Option<Arc<EmbeddedEngine>> {
        Some(self.engine.clone())
    }

    async fn query(&self, branch: &Arc<dyn Branch>, query: SiteQuery) -> Result<BatchStream> {
        let site = query.sources.first().and_then(|source| self.engine.site(source.replica.site).ok());
        self.workspace.execute_site_query(branch, &query, site.as_deref())
    }
}
