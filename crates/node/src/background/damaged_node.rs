//! Examines the data of a node with a damaged store, for the decision in [`atoll_protocol::reset`].
//!
//! Invariant: a copy counts only if its site has responded during the examination.

use super::replicas::{apply_replica_change, mark_damaged_site_stale};
use crate::shared::change_log::has_unread_changes;
use crate::shared::context::NodeContext;
use crate::sites::groups::Roster;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Fragment, NodeId, RepartitionStep, Result, Site as Definition, SiteId,
    Table, probes,
};
use atoll_ports::join::join_all;
use atoll_protocol::reset::Copies;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Time that a site has to respond.
const SITE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a group has to respond, which includes a change of its leader.
const GROUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The part of the cluster's data that one node stores.
pub(crate) struct DamagedNode<'a> {
    node: &'a Arc<NodeContext>,
    catalog: Arc<Catalog>,
    id: NodeId,
}

impl<'a> DamagedNode<'a> {
    pub(crate) fn new(node: &'a Arc<NodeContext>, id: NodeId) -> Self {
        DamagedNode { node, catalog: node.catalog.latest(), id }
    }

    /// Returns the other copies of each table and replica group with data on the node.
    pub(crate) async fn find_copies(&self) -> Result<Vec<(String, Copies)>> {
        self.node.role.check_majority_to("examine a damaged node")?;
        let mut data = self.table_copies().await;
        // The groups cannot change the answer then, and asking them costs each a commit.
        if !data.iter().any(|(_, copies)| matches!(copies, Copies::Insufficient)) {
            let groups = self.groups().await?;
            data.extend(self.hint_copies().await?);
            data.extend(self.change_copies().await?);
            data.extend(join_all(groups.into_iter().map(|group| self.group_copies(group))).await);
        }
        Ok(data)
    }

    /// Takes the node's replicas of write-all tables out of service, so that none can become the last serving one.
    pub(crate) async fn retire_replicas(&self) -> Result<()> {
        self.abort_repartitions().await?;
        for site in self.sites() {
            mark_damaged_site_stale(self.node, site).await?;
        }
        let after = DamagedNode::new(self.node, self.id);
        let is_serving = |fragment: &Fragment| fragment.replicas.iter().any(|site| after.owns(*site));
        match after.fragments().into_iter().find(|(_, fragment)| is_serving(fragment)) {
            None => Ok(()),
            Some((table, _)) => Err(Error::new(
                ErrorKind::SiteUnavailable,
                format!("table \"{}\" still needs its replica on node {}", table.name, self.id),
            )),
        }
    }

    /// Aborts the repartitions with a target on the node. Their switch does not need the node, and would leave rows
    /// only there. Fails if a switch comes first.
    async fn abort_repartitions(&self) -> Result<()> {
        let is_local = |target: &Fragment| target.all_replicas().any(|site| self.owns(site));
        let has_local_target = |table: &&Arc<Table>| table.target_fragments().iter().any(is_local);
        for id in self.catalog.tables().keys() {
            // Co-located tables share one repartition, which may be aborted already.
            let catalog = self.node.catalog.latest();
            let Some(table) = catalog.tables().get(id).filter(has_local_target) else { continue };
            probes::rare("healing: a reset aborts a repartition");
            let abort = CatalogCommand::Repartition { table: table.name.clone(), step: RepartitionStep::Abort };
            apply_replica_change(self.node, abort).await?;
        }
        Ok(())
    }

    /// Returns true if all of the node's replicas serve, and all of its members count toward their quorums.
    pub(crate) async fn is_rebuilt(&self) -> bool {
        let is_behind = |fragment: &Fragment| {
            fragment.lost || fragment.stale_replicas.keys().chain(fragment.joining.keys()).any(|site| self.owns(*site))
        };
        if self.fragments().into_iter().any(|(_, fragment)| is_behind(fragment)) {
            return false;
        }
        let Ok(groups) = self.groups().await else { return false };
        let is_local = |name: &str| self.catalog.sites().named(name).is_some_and(|site| self.owns(site.id));
        let infos = join_all(groups.into_iter().map(|group| self.node.sites.hosts.info(group.id))).await;
        let members = infos.iter().flatten().flat_map(|info| &info.members);
        members.filter(|member| is_local(&member.name)).all(|member| member.role.votes() && !member.is_stuck())
    }

    fn owner_of(&self, site: SiteId) -> Option<NodeId> {
        self.catalog.sites().get(&site)?.node()
    }

    fn owns(&self, site: SiteId) -> bool {
        self.owner_of(site) == Some(self.id)
    }

    fn sites(&self) -> Vec<SiteId> {
        self.catalog.sites().keys().copied().filter(|site| self.owns(*site)).collect()
    }

    /// Returns the fragments with a replica on the node. Temporary tables end with their sessions anyway.
    fn fragments(&self) -> Vec<(&Arc<Table>, &Fragment)> {
        let is_permanent = |table: &&Arc<Table>| !self.catalog.schemas().is_temporary(table.name.schema());
        let tables = self.catalog.tables().values().filter(is_permanent);
        let fragments = tables.flat_map(|table| table.fragments.iter().map(move |fragment| (table, fragment)));
        fragments.filter(|(_, fragment)| fragment.all_replicas().any(|site| self.owns(site))).collect()
    }

    async fn table_copies(&self) -> Vec<(String, Copies)> {
        let fragments = self.fragments();
        let others = |fragment: &Fragment| -> Vec<SiteId> {
            fragment.replicas.iter().copied().filter(|site| !self.owns(*site)).collect()
        };
        let sites: BTreeSet<SiteId> = fragments.iter().flat_map(|(_, fragment)| others(fragment)).collect();
        let responsive = join_all(sites.into_iter().map(|site| self.ping(site))).await;
        let mut data = vec![];
        for (table, fragment) in fragments {
            let mut others = others(fragment);
            // A leaderless replica can have acknowledged a write that no other has received yet.
            let copies = if others.is_empty() || fragment.lost || table.leaderless().is_some() {
                Copies::Insufficient
            } else {
                others.retain(|site| responsive.contains(&Some(*site)));
                Copies::Complete(others.into_iter().map(|site| self.owner_of(site)).collect())
            };
            data.push((describe(table), copies));
        }
        data
    }

    /// Returns the other copies of the hints for sloppy quorums, which any site can hold.
    async fn hint_copies(&self) -> Result<Vec<(String, Copies)>> {
        let sites = self.sites();
        let mut data = vec![];
        let is_sloppy = |table: &&Arc<Table>| table.leaderless().is_some_and(|options| options.sloppy_quorum);
        let tables: Vec<&Arc<Table>> = self.catalog.tables().values().filter(is_sloppy).collect();
        for table in tables {
            for fragment in &table.fragments {
                if self.node.replicator()?.replace_hints(fragment, &sites).await.is_err() {
                    // One obstacle is enough, and each can take seconds to find.
                    return Ok(vec![(describe(table), Copies::Complete(vec![]))]);
                }
                let holders = fragment.replicas.iter().map(|site| self.owner_of(*site)).collect();
                data.push((describe(table), Copies::Complete(holders)));
            }
        }
        Ok(data)
    }

    /// Reports the changes that only the node's outboxes have. A move or a backfill copies rows, but not their changes.
    async fn change_copies(&self) -> Result<Option<(String, Copies)>> {
        if !has_unread_changes(self.node, &self.sites()).await? {
            return Ok(None);
        }
        probes::rare("healing: a damaged node waits for the change log");
        Ok(Some(("recent changes for the change log".to_owned(), Copies::Draining)))
    }

    /// Returns the site if it responds.
    async fn ping(&self, site: SiteId) -> Option<SiteId> {
        let open = self.node.sites.get(site).ok()?.site;
        timeout(SITE_TIMEOUT, open.in_doubt()).await.ok()?.ok().map(|_| site)
    }

    /// Returns the groups with a member on the node, including one that is leaving.
    async fn groups(&self) -> Result<Vec<&Definition>> {
        let home = self.node.home.branch().await?;
        let mut groups = vec![];
        for group in self.catalog.sites().groups() {
            let mut members = self.catalog.sites().storage_sites(group.id);
            members.extend(Roster::read(&*home, group.id)?.into_iter().flat_map(|roster| roster.quorum_config.members));
            if members.into_iter().any(|member| self.owns(member)) {
                groups.push(group);
            }
        }
        Ok(groups)
    }

    async fn group_copies(&self, group: &Definition) -> (String, Copies) {
        let name = format!("replica group \"{}\"", group.name);
        let members = self.catalog.sites().storage_sites(group.id);
        let others = members.iter().filter(|member| !self.owns(**member)).count();
        let commit_quorum = group.group().map_or(members.len(), |options| options.quorum.size(members.len()));
        let seal_quorum = (members.len() + 1).saturating_sub(commit_quorum);
        if others < commit_quorum.max(seal_quorum) {
            return (name, Copies::Insufficient);
        }
        let response = timeout(GROUP_TIMEOUT, self.node.sites.hosts.commit_without(group.id, self.id)).await;
        let survivors = response.ok().and_then(Result::ok).unwrap_or_default();
        (name, Copies::Complete(survivors.into_iter().map(|member| self.owner_of(member)).collect()))
    }
}

fn describe(table: &Table) -> String {
    format!("table \"{}\"", table.name)
}
