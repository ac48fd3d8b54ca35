//! What transactions do otherwise where replica groups are concerned.
//!
//! Invariant: a group is committed before anything is put there, as only then it has a driver; and it is committed only if it could serve.

use super::Txn;
use super::ddl::copies;
use crate::groups::{Draft, Roster, log_fragment};
use crate::node::Node;
use crate::persist::Purge;
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, Result, SiteEngine};
use atoll_ports::cluster::Transaction as _;
use atoll_ports::site::{BranchOptions, Isolation, ReadConsistency, Site};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

impl Txn {
    /// Whether it reads at followers of groups. Only a transaction that reads, in one snapshot, can.
    fn reads_at_followers(&self) -> bool {
        let BranchOptions { isolation, read_only, read_consistency, .. } = self.options;
        let only_reads = || match isolation {
            Isolation::ReadCommitted => self.reads_once.load(Ordering::Relaxed),
            Isolation::RepeatableRead => read_only,
            Isolation::Serializable => false,
        };
        read_consistency == ReadConsistency::Follower
            && only_reads()
            && !self.has_left_followers.load(Ordering::Relaxed)
    }

    /// How a branch behaves at a site.
    pub(super) fn options_at(&self, site: &dyn Site) -> BranchOptions {
        match self.options.read_consistency {
            ReadConsistency::Follower if !self.reads_at_followers() || site.engine() != SiteEngine::Quorum => {
                BranchOptions { read_consistency: ReadConsistency::Cluster, ..self.options }
            }
            _ => self.options,
        }
    }

    /// Reads at leaders from now on, and gives up branches at followers.
    pub(super) fn leave_followers(&self) {
        if !self.reads_at_followers() {
            return;
        }
        self.has_left_followers.store(true, Ordering::Relaxed);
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

    /// Looks at the members of groups that a command makes or changes, and keeps copies out of the way of groups whose members change.
    pub(super) async fn check_groups(&self, before: &Catalog, next: &Catalog, command: &CatalogCommand) -> Result<()> {
        let (CatalogCommand::CreateSite { name, .. }
        | CatalogCommand::AlterSite { name, .. }
        | CatalogCommand::DropSite { name }
        | CatalogCommand::BeginMove { to: name, .. }) = command
        else {
            return Ok(());
        };
        let Some(site) = next.site(name).or(before.site(name)).filter(|_| next.groups().next().is_some()) else {
            return Ok(());
        };
        let home = self.node.home_branch().await?;
        let rosters =
            next.groups().map(|group| Ok((group, Roster::read(&*home, group.id)?))).collect::<Result<Vec<_>>>()?;
        home.rollback();
        let stores = next.stored_at(site.id);
        for (group, roster) in rosters.iter().filter(|(group, _)| group.id != site.id) {
            let (Some(roster), members) = (roster, next.stored_at(group.id)) else { continue };
            let mut unsettled = roster.leaving(&members);
            match command {
                CatalogCommand::DropSite { .. } => unsettled.retain(|site| roster.rule.members.contains(site)),
                CatalogCommand::BeginMove { .. } => {
                    unsettled.extend(members.iter().filter(|member| !roster.rule.members.contains(member)));
                }
                _ if site.engine != SiteEngine::Quorum => continue,
                // Those that it has already do not come into the way.
                _ => unsettled.retain(|member| !before.stored_at(site.id).contains(member)),
            }
            if let Some(member) = stores.iter().find(|member| unsettled.contains(member)) {
                let (member, group) = (before.site_name(*member), &group.name);
                let message = format!("site \"{member}\" is still joining or leaving replica group \"{group}\"");
                return Err(Error::new(ErrorKind::ObjectInUse, message)
                    .hint("Try again when that is done: see atoll.group_members."));
            }
        }
        let is_move = matches!(command, CatalogCommand::BeginMove { .. });
        let Some((group, roster)) = rosters.iter().find(|(group, _)| group.id == site.id && !is_move) else {
            return Ok(());
        };
        let (sites, cluster) = (&*self.node.sites, self.node.coordinator.cluster());
        let draft = Draft { sites, cluster, catalog: next, group, kept: self.kept(next) };
        let mut used = self.node.definitions.load().stored_at(group.id);
        if let Some(roster) = roster {
            draft.check_quorum(&roster.rule).await?;
            used.extend(roster.rule.members.union(&roster.left));
        }
        draft.check_new(&stores.into_iter().filter(|member| !used.contains(member)).collect()).await
    }

    /// All copies that sites have: those of the catalog, those that this transaction drops, and those that are yet to be purged.
    fn kept(&self, next: &Catalog) -> BTreeSet<Purge> {
        let mut kept: BTreeSet<Purge> = self.node.purges.lock().iter().map(|pending| pending.purge).collect();
        kept.extend(copies(next).chain(copies(&self.node.definitions.load())));
        kept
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
