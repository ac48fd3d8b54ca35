//! The sites that remain, and the replicas that they have.
//!
//! Invariant: the changes of a prepared branch are read only if its transaction is known to have committed. A branch
//! that is left out, although it has or may have committed, is reported.

use super::Metadata;
use super::survivor::Survivor;
use crate::sites::groups::{FragmentImage, LoggedVotes, MemberImage, decisions};
use atoll_model::leaderless::{ReplicaRole, TransferRequest};
use atoll_model::{
    Catalog, CommitId, Error, ErrorKind, Fragment, Result, Site as Definition, SiteEngine, SiteId, Table,
};
use atoll_ports::site::{BranchOptions, Isolation, PreparedName, Replica, Site};
use atoll_protocol::{Gid, TransactionId};
use futures::{StreamExt as _, stream};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The time that a scan waits for the locks of a prepared transaction at an external database.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A replica from which a fragment can be read.
pub(super) struct Source {
    pub(super) site: Arc<dyn Site>,
    image: FragmentImage,
    /// True if the replica is known to lack committed rows.
    pub(super) is_outdated: bool,
    /// True if the replica may have lost writes through damaged files.
    pub(super) is_damaged: bool,
}

impl Source {
    pub(super) async fn scan(&self, table: &Arc<Table>) -> Result<crate::rows::Chunks> {
        let isolation = Isolation::RepeatableRead;
        let lock_timeout = LOCK_TIMEOUT;
        let options = BranchOptions { isolation, lock_timeout, read_only: true, ..BranchOptions::default() };
        let branch = self.site.begin(options).await?;
        let chunks = self.image.scan(&branch, table, self.is_damaged)?;
        // The stream owns the branch, which would otherwise roll back.
        let next = |(mut chunks, branch): (crate::rows::Chunks, _)| async move {
            Some((chunks.next().await?, (chunks, branch)))
        };
        Ok(stream::unfold((chunks, branch), next).boxed())
    }
}

pub(super) struct Sources<'a> {
    metadata: &'a Metadata,
    sites: BTreeMap<SiteId, Arc<dyn Site>>,
    /// The store of each embedded site.
    hosts: BTreeMap<SiteId, &'a Survivor>,
    /// The readable members of each replica group, the most advanced first.
    groups: BTreeMap<SiteId, Vec<(SiteId, MemberImage)>>,
    /// The transactions that replica groups have decided to commit.
    decided: BTreeSet<TransactionId>,
}

impl<'a> Sources<'a> {
    pub(super) async fn open(survivors: &'a [Survivor], metadata: &'a Metadata, problems: &mut Vec<String>) -> Self {
        let (sites, hosts, groups, decided) = Default::default();
        let mut sources = Sources { metadata, sites, hosts, groups, decided };
        for definition in metadata.catalog.sites().values().filter(|site| site.engine != SiteEngine::Quorum) {
            let is_embedded = definition.engine == SiteEngine::Embedded;
            let Some(host) = survivors.iter().find(|host| !is_embedded || host.node == definition.node()) else {
                continue;
            };
            let site = match (host.open_site)(definition) {
                Ok(site) => site,
                Err(error) => {
                    problems.push(format!("Site \"{}\" cannot be opened: {}.", definition.name, error.message()));
                    continue;
                }
            };
            sources.sites.insert(definition.id, site);
            sources.hosts.extend(is_embedded.then_some((definition.id, host)));
        }
        sources.decided = sources.read_decided().await;
        for (id, site) in &sources.sites {
            let name = metadata.catalog.sites().name_of(*id);
            if let Err(error) = sources.resolve_prepared(&name, &**site, problems).await {
                problems
                    .push(format!("The prepared transactions of site \"{name}\" are unknown: {}.", error.message()));
            }
        }
        for group in metadata.catalog.sites().groups() {
            let members = sources.read_members(group, problems).await;
            sources.groups.insert(group.id, members);
        }
        sources
    }

    /// Returns the committed transactions, according to the most advanced member of each embedded group.
    async fn read_decided(&self) -> BTreeSet<TransactionId> {
        let Metadata { catalog, cluster, .. } = self.metadata;
        let mut decided = BTreeSet::new();
        let mut votes = BTreeMap::new();
        for group in catalog.sites().groups() {
            if catalog.sites().storage_sites(group.id).iter().any(|member| self.hosts.contains_key(member))
                && let Some((member, image)) = self.read_members(group, &mut vec![]).await.into_iter().next()
            {
                // The transactions whose decisions are unreadable are reported as undecided.
                decided.extend(self.read_decisions(group.id, member, &image).await.unwrap_or_default());
                votes.insert(group.id, image.votes);
            }
        }
        decided.extend(committed_by_votes(&votes).into_iter().map(|id| TransactionId::of(*cluster, id)));
        decided
    }

    /// Reads a member's table of commit decisions.
    async fn read_decisions(&self, group: SiteId, member: SiteId, image: &MemberImage) -> Result<Vec<TransactionId>> {
        let Replica { fragment, table, .. } = decisions::replica(group);
        let Some(image) = image.fragments.get(&fragment) else { return Ok(vec![]) };
        let source =
            Source { site: self.sites[&member].clone(), image: image.clone(), is_outdated: false, is_damaged: false };
        let chunks = source.scan(&table).await?;
        Ok(decisions::collect(chunks).await?.into_iter().map(|decision| decision.transaction).collect())
    }

    /// Like [`Metadata::is_committed`], including the decisions in replica groups.
    fn is_committed(&self, name: &PreparedName) -> Option<bool> {
        let is_decided = name.as_str().parse::<Gid>().is_ok_and(|gid| self.decided.contains(&gid.transaction));
        if is_decided { Some(true) } else { self.metadata.is_committed(name) }
    }

    async fn resolve_prepared(&self, site_name: &str, site: &dyn Site, problems: &mut Vec<String>) -> Result<()> {
        for name in site.in_doubt().await? {
            let is_committed = self.is_committed(&name) == Some(true);
            problems.extend(self.describe_undecided(site_name, &name));
            if site.engine() == SiteEngine::Embedded {
                site.finish(&name, is_committed).await?;
            } else if is_committed {
                problems.push(format!(
                    "Transaction {name} has committed, but is still prepared at site \"{site_name}\". Commit it there \
                     and salvage again."
                ));
            }
        }
        Ok(())
    }

    fn describe_undecided(&self, site: &str, name: &PreparedName) -> Option<String> {
        let is_undecided = self.is_committed(name).is_none();
        is_undecided.then(|| format!("Transaction {name} is left out at site \"{site}\": its outcome is unknown."))
    }

    async fn read_members(&self, group: &Definition, problems: &mut Vec<String>) -> Vec<(SiteId, MemberImage)> {
        let Metadata { catalog, cluster, .. } = self.metadata;
        let mut members = vec![];
        let config = self.metadata.rosters.get(&group.id).map(|roster| &roster.quorum_config);
        let name = &group.name;
        // The two differ during a change of members.
        let mut ids = config.map(|config| config.members.clone()).unwrap_or_default();
        ids.extend(catalog.sites().storage_sites(group.id));
        let is_committed = |name: &PreparedName| self.is_committed(name) == Some(true);
        for (member, site) in ids.iter().filter_map(|id| catalog.sites().get(id).zip(self.sites.get(id))) {
            match MemberImage::read(*cluster, group, (&**member, site), &is_committed).await {
                Ok(image) => members.push((member.id, image)),
                Err(error) => problems.push(format!(
                    "Member \"{}\" of replica group \"{name}\" is unreadable: {}.",
                    member.name,
                    error.message()
                )),
            }
        }
        members.sort_by_key(|(member, image)| (Reverse(image.end), self.is_damaged_member(*member)));
        if let Some((_, image)) = members.first() {
            problems.extend(image.uncommitted.iter().filter_map(|prepared| self.describe_undecided(name, prepared)));
            let voters = config.map_or(&ids, |config| &config.members);
            let is_unreadable = |id: SiteId| members.iter().all(|(readable, _)| *readable != id);
            let lost = voters.iter().filter(|id| is_unreadable(**id) || self.is_damaged_member(**id)).count();
            if lost > config.map_or(0, |config| config.failures) {
                let all = voters.len();
                problems.push(format!(
                    "Replica group \"{name}\" may lack its last commits: {lost} of its {all} members are lost."
                ));
            }
        }
        members
    }

    /// Any damage counts, because a member's position and definitions decide what is read of each fragment.
    fn is_damaged_member(&self, member: SiteId) -> bool {
        self.hosts.get(&member).is_some_and(|host| host.has_damaged_log || host.has_damaged_store())
    }

    /// Returns the remaining replicas of a fragment, the most trustworthy first.
    pub(super) async fn of(&self, table: &Arc<Table>, fragment: &Fragment, problems: &mut Vec<String>) -> Vec<Source> {
        let mut sources = vec![];
        for id in fragment.all_replicas() {
            let is_outdated = fragment.lost || !fragment.replicas.contains(&id);
            let members = self.groups.get(&id).map_or(&[][..], Vec::as_slice);
            for (member, found) in members {
                let site = self.sites[member].clone();
                let image = found.image_of(table.stored_id(fragment.id, id), table);
                let (epoch, index) = found.end;
                let roster = self.metadata.rosters.get(&id);
                let is_behind = found.end < members[0].1.end || roster.is_some_and(|r| r.is_ahead_of(epoch, index));
                let is_outdated = is_outdated || is_behind;
                let is_damaged = self.is_damaged_member(*member);
                sources.extend(image.map(|image| Source { site, image, is_outdated, is_damaged }));
            }
            let Some(site) = self.sites.get(&id) else { continue };
            let replica = Replica::new(id, fragment.id, table.clone());
            for other in self.hosts.keys().filter(|other| table.leaderless().is_some() && **other != id) {
                if let Err(error) = self.merge(fragment, *other, &replica).await {
                    let catalog = &self.metadata.catalog;
                    let subject = describe(catalog, table, fragment);
                    let other = catalog.sites().name_of(*other);
                    problems.push(format!("{subject} may lack the writes of site \"{other}\": {}.", error.message()));
                }
            }
            let is_invalid = |host: &&Survivor| {
                host.leaderless.progress(&replica).is_ok_and(|(progress, _)| progress.role == ReplicaRole::Invalid)
            };
            let is_outdated =
                is_outdated || (table.leaderless().is_some() && self.hosts.get(&id).is_some_and(is_invalid));
            // The versions of a leaderless replica are not among the keys of its fragment.
            let is_damaged = self.hosts.get(&id).is_some_and(|host| {
                host.has_damaged_fragment(fragment.id) || (table.leaderless().is_some() && host.has_damaged_store())
            });
            sources.push(Source { site: site.clone(), image: FragmentImage::of(replica), is_outdated, is_damaged });
        }
        sources
    }

    /// Merges the writes that a site has for a leaderless fragment, as a replica or a stand-in, into `target`.
    async fn merge(&self, fragment: &Fragment, site: SiteId, target: &Replica) -> Result<()> {
        let sender = &self.hosts[&site].leaderless;
        let receiver = &self.hosts[&target.site].leaderless;
        let source = Replica { site, ..target.clone() };
        if !fragment.replicas.contains(&site) && sender.progress(&source)?.0.role != ReplicaRole::StandIn {
            return Ok(());
        }
        // The receiver would take the sender's clock, and never ask another site for the writes that were lost.
        if self.hosts[&site].has_damaged_store() && !self.hosts[&target.site].has_damaged_store() {
            return Err(Error::new(ErrorKind::DataCorrupted, "its data directory is damaged"));
        }
        let request = TransferRequest::Since(receiver.progress(target)?.0.clock);
        let too_old = || Error::new(ErrorKind::NotInPrerequisiteState, "the replicas are too far apart to be merged");
        let (header, chunks) = sender.send(&source, &request)?.ok_or_else(too_old)?;
        for chunk in chunks {
            receiver.merge(target, &request, &header, chunk?).await?;
        }
        Ok(())
    }
}

/// Returns the commits of which any group has the outcome, or all participants have the prepare.
fn committed_by_votes(groups: &BTreeMap<SiteId, LoggedVotes>) -> BTreeSet<CommitId> {
    let mut committed = BTreeSet::new();
    for votes in groups.values() {
        committed.extend(votes.committed.iter().copied());
        for (id, participants) in &votes.prepared {
            if participants.iter().all(|group| groups.get(group).is_some_and(|other| other.prepared.contains_key(id))) {
                committed.insert(*id);
            }
        }
    }
    committed
}

pub(super) fn describe(catalog: &Catalog, table: &Table, fragment: &Fragment) -> String {
    format!("Fragment \"{}\" of table \"{}\"", fragment.name, catalog.display_name(&table.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::NodeId;

    #[test]
    fn one_outcome_or_all_prepares_commit_a_transaction() {
        let [finished, prepared, partial] =
            [1, 2, 3].map(|sequence| CommitId { coordinator: (NodeId(1), 1), sequence });
        let vote = |id: CommitId| (id, vec![SiteId(1), SiteId(2)]);
        let first = LoggedVotes { committed: [finished].into(), prepared: [vote(prepared)].into() };
        let second = LoggedVotes { prepared: [finished, prepared, partial].map(vote).into(), ..LoggedVotes::default() };
        let groups = BTreeMap::from([(SiteId(1), first), (SiteId(2), second)]);
        assert_eq!(committed_by_votes(&groups), BTreeSet::from([finished, prepared]));
    }
}
