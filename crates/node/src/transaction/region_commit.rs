//! Plans a commit whose groups could be lost separately, because some of them are confined to a region.
//!
//! Invariant: such a commit stores its decision where it survives the loss of a region. With parallel commit, the votes
//! of a lost region would be missing, and the rows in the other regions would stay locked and unreadable.
//! Test: `nodes_of_other_regions_continue_when_one_is_cut_off_during_commits`.

use super::branches::BranchList;
use crate::coordinator::{CommitBranch, CommitPlan};
use crate::shared::context::NodeContext;
use atoll_model::{ParticipantId, SiteId};
use atoll_ports::site::{BranchOptions, Isolation};
use atoll_protocol::commit::BranchAccess;
use std::collections::BTreeMap;

/// Returns true if the loss of one region would stop some of the groups that vote, but not all.
pub(super) fn spans_regions(node: &NodeContext, branches: &BranchList) -> bool {
    if node.sites.regions().is_empty() {
        return false;
    }
    let catalog = node.catalog.current.load();
    let sites = catalog.sites();
    let voters = branches.iter().filter(|(_, branch)| branch.has_locks()).map(|(group, _)| SiteId(group.0));
    let mut regions = voters.map(|group| sites.region_of(group).filter(|_| sites.is_confined(group)));
    regions.next().is_some_and(|first| regions.any(|other| other != first))
}

/// Plans the commit of groups of embedded members. Unless `agent` is a default group that it has written to, this adds
/// one as the last agent. That takes fewer round trips than the home site, which needs a timestamp first.
pub(super) async fn plan(
    node: &NodeContext,
    number: u64,
    options: &BranchOptions,
    branches: &mut BTreeMap<ParticipantId, CommitBranch>,
    agent: Option<ParticipantId>,
) -> CommitPlan {
    let agent = match agent {
        Some(agent) => Some(agent),
        None => add_agent(node, number, branches).await,
    };
    let catalog = node.catalog.latest();
    let mut prepared =
        branches.iter().filter(|(group, own)| own.access == BranchAccess::Wrote && Some(**group) != agent);
    // Until the decision, a read set makes the writers of those rows fail, even the same client's next transaction.
    let responds_early = options.isolation != Isolation::Serializable
        && prepared.all(|(group, _)| catalog.sites().region_of(SiteId(group.0)).is_some());
    CommitPlan { agent, agent_takes_floor: agent.is_some(), responds_early }
}

/// Begins an empty branch in a default group. Returns `None` if there is none, which leaves the decision to Raft.
async fn add_agent(
    node: &NodeContext,
    number: u64,
    branches: &mut BTreeMap<ParticipantId, CommitBranch>,
) -> Option<ParticipantId> {
    let catalog = node.catalog.latest();
    let groups = catalog.sites().default_groups().map(|group| ParticipantId(group.id.0));
    let unused: Vec<ParticipantId> = groups.filter(|group| !branches.contains_key(group)).collect();
    let agent = node.coordinator.agents.as_ref()?.choose(&catalog, &unused, number)?;
    let site = node.coordinator.site(agent)?;
    let branch = site.begin(BranchOptions::default()).await.ok()?;
    branches.insert(agent, CommitBranch { site, branch, access: BranchAccess::Wrote });
    Some(agent)
}
