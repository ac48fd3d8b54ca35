//! What transactions do otherwise where replica groups are concerned.
//!
//! Invariant: a group is committed before anything is put there, as only then it has a driver; and it is committed only if it could serve.

use super::Txn;
use crate::groups::{check_definition, log_fragment, stored_rule};
use crate::node::Node;
use crate::persist::Purge;
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, Result, SiteEngine};
use atoll_ports::cluster::Transaction as _;
use atoll_ports::site::{BranchOptions, Isolation, ReadConsistency, Site};
use std::sync::atomic::Ordering;

impl Txn {
    /// How a branch behaves at a site. Only a transaction that reads, in one snapshot, can do so at a follower.
    pub(super) fn options_at(&self, site: &dyn Site) -> BranchOptions {
        let BranchOptions { isolation, read_only, read_consistency, .. } = self.options;
        let only_reads = match isolation {
            Isolation::ReadCommitted => self.reads_once.load(Ordering::Relaxed),
            Isolation::RepeatableRead => read_only,
            Isolation::Serializable => false,
        };
        if read_consistency == ReadConsistency::Follower && !(only_reads && site.engine() == SiteEngine::Quorum) {
            return BranchOptions { read_consistency: ReadConsistency::Cluster, ..self.options };
        }
        self.options
    }

    /// A query that was to be the transaction's only statement is followed by another one, which may write, and must see what was committed since.
    pub(super) fn leave_followers(&self) {
        let may_follow = self.options.read_consistency == ReadConsistency::Follower
            && self.options.isolation == Isolation::ReadCommitted;
        if !may_follow || self.branches().is_empty() || !self.reads_once.swap(false, Ordering::Relaxed) {
            return;
        }
        for (participant, branch) in self.branches() {
            let is_group =
                self.node.sites.of_participant(participant).is_some_and(|site| site.engine() == SiteEngine::Quorum);
            if is_group && !branch.has_locks() {
                self.give_up_branch(participant);
            }
        }
    }

    /// Commits the groups that a command needs and that are not there, in a transaction of their own.
    pub(super) async fn make_groups(&self, command: &CatalogCommand) -> Result<()> {
        let missing = |catalog: &Catalog| {
            let mut command = self.node.sites.settled(command.clone(), catalog)?;
            let groups = catalog.allocate_to_groups(&mut command)?;
            Ok::<_, Error>((groups, command))
        };
        // With the lock on the catalog, the other transaction would wait for this one.
        if self.state.lock().ddl.is_some() || missing(&self.node.definitions.load())?.0.is_empty() {
            return Ok(());
        }
        let own = self.node.begin_own(BranchOptions { isolation: Isolation::ReadCommitted, ..self.options });
        own.lock_catalog().await?;
        let (groups, command) = missing(&own.catalog())?;
        for group in groups {
            own.apply(group).await?;
        }
        // None is made for a table that cannot be.
        own.catalog().apply(&command)?;
        own.commit().await.map(drop)
    }

    /// Looks at the members of groups that a command makes or changes, and keeps those that a group still counts on.
    pub(super) async fn check_groups(&self, before: &Catalog, next: &Catalog) -> Result<()> {
        let dropped = || before.sites.values().filter(|site| !next.sites.contains_key(&site.id));
        for group in next.groups() {
            let is_changed = before.sites.get(&group.id).is_none_or(|old| old.options != group.options);
            if !is_changed && dropped().next().is_none() {
                continue;
            }
            let rule = stored_rule(&*self.node.home_branch().await?, group.id)?;
            if let Some(member) = dropped().find(|site| rule.iter().any(|rule| rule.members.contains(&site.id))) {
                let message = format!(
                    "cannot drop site \"{}\": it is still leaving replica group \"{}\"",
                    member.name, group.name
                );
                return Err(Error::new(ErrorKind::DependentObjects, message)
                    .hint("Wait until atoll.group_members shows it no more."));
            }
            if is_changed {
                check_definition(&self.node.sites, self.node.coordinator.cluster(), next, group, rule.as_ref()).await?;
            }
        }
        Ok(())
    }
}

/// A table is put at a group that is not committed.
pub(super) fn uncommitted() -> Error {
    Error::unsupported("making a replica group and using it in a transaction that has changed the catalog is not supported")
        .hint("COMMIT first. A table with replication = 'quorum' makes its groups if it is the transaction's first change of the catalog.")
}

/// What is to be purged at the members of groups that are dropped, and so purge nothing any more: their logs, and their share of `dropped` and of earlier purges.
pub(super) fn purges_at_members(node: &Node, before: &Catalog, next: &Catalog, dropped: &[Purge]) -> Vec<Purge> {
    let earlier: Vec<Purge> = node.purges.lock().iter().map(|pending| pending.purge).collect();
    let mut purges = vec![];
    for group in before.groups().filter(|group| !next.is_group(group.id)) {
        let fragments =
            earlier.iter().chain(dropped).filter(|(site, _)| *site == group.id).map(|(_, fragment)| *fragment);
        for fragment in fragments.chain([log_fragment(group.id)]) {
            purges.extend(before.stored_at(group.id).into_iter().map(|member| (member, fragment)));
        }
    }
    purges
}
