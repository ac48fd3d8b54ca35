//! Creates the sites of the cluster's members in the catalog.

use std::sync::Arc;
use std::time::Duration;

use atoll_model::{CatalogCommand, Error, ErrorKind, NodeId, Result, Site as Definition, SiteEngine};
use atoll_node::Node;
use atoll_peers::timestamps::ClusterTimestamps;
use atoll_ports::cluster::Cluster as _;
use atoll_ports::site::BranchOptions;
use atoll_ports::supervisor::JobHandle;

use super::term::{RETRY_DELAY, TermManager};

/// The timeout for the creation of a newly added node's embedded site.
pub(super) const SITE_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The coordinator's maintenance task, which ensures that every member but a witness has an embedded site. A new member
/// gets its site once it is seen to be alive.
pub(super) async fn maintain_member_sites(terms: Arc<TermManager>, node: Arc<Node>, job: JobHandle) {
    let mut changes = terms.consensus.watch_members();
    let mut views = terms.members.changes();
    loop {
        views.mark_unchanged();
        let members: Vec<NodeId> = changes.borrow_and_update().iter().map(|m| m.node).collect();
        let mut result = Ok(());
        for member in members.into_iter().filter(|member| terms.members.is_alive(*member)) {
            result = ensure_site(&node, &terms.timestamps, member).await.and(result);
        }
        let all_created = result.is_ok();
        let delay = job.record_round(result, RETRY_DELAY);
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = views.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(delay), if !all_created => {}
        }
    }
}

fn lacks_site(node: &Node, member: NodeId) -> bool {
    !node.regions().is_witness(member) && !node.catalog().sites().values().any(|site| site.node() == Some(member))
}

/// Creates an embedded site on a member that has none.
async fn ensure_site(node: &Arc<Node>, timestamps: &ClusterTimestamps, member: NodeId) -> Result<()> {
    if !lacks_site(node, member) {
        return Ok(());
    }
    // Commits need timestamps. Replicas on the new site would therefore promise to survive a failure that the earlier
    // timestamp servers do not survive.
    timestamps.update_servers().await?;
    let transaction = node.begin(BranchOptions::default());
    let options = [(Definition::NODE.to_owned(), member.to_string())].into();
    let name = format!("node{member}");
    transaction.apply(CatalogCommand::CreateSite { name, engine: SiteEngine::Embedded, options }).await?;
    transaction.commit().await.map(|_| ())
}

impl TermManager {
    /// Adds a spare node (one started with `--spare`) to the cluster. Returns once its embedded site exists, even if
    /// the term changes in the meantime.
    pub(super) async fn add_spare_node(&self, address: &str) -> Result<()> {
        let member = self.consensus.invite(address).await?;
        let site_exists =
            || self.sessions.lock().as_ref().is_some_and(|(current, _)| !lacks_site(&current.node(), member));
        let site_created = async {
            while !site_exists() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        let timeout_error =
            || Error::new(ErrorKind::SiteUnavailable, format!("node {member} has joined but has no site yet"));
        tokio::time::timeout(SITE_CREATION_TIMEOUT, site_created).await.map_err(|_| {
            timeout_error().hint("The site is created once the coordinator receives a heartbeat from the node.")
        })
    }
}
