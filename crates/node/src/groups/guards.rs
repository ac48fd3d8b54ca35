//! Makes sure that a group could serve as it is about to be defined.
//!
//! Invariant: nothing is left at a member by looking at it, but for the tables that Atoll has at every server that it writes to.

use super::MemberSites;
use super::check::PATIENCE;
use super::member::Member;
use super::store::shared_with;
use crate::persist::Purge;
use atoll_model::{Catalog, ClusterId, Error, ErrorKind, FragmentId, Result, Site as Definition, SiteId};
use atoll_ports::site::Replica;
use atoll_protocol::group::{Rule, Standing};
use futures::future::{join_all, try_join_all};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::timeout;

/// A group in a catalog that is not committed yet.
pub(crate) struct Draft<'a> {
    pub(crate) sites: &'a dyn MemberSites,
    pub(crate) cluster: ClusterId,
    pub(crate) catalog: &'a Catalog,
    pub(crate) group: &'a Definition,
    /// All copies that sites have, also those that are yet to be purged.
    pub(crate) kept: BTreeSet<Purge>,
}

impl Draft<'_> {
    /// Makes sure that the next driver can begin by the rule in force.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`.
    pub(crate) async fn check_quorum(&self, rule: &Rule) -> Result<()> {
        let members = self.open(&rule.members)?;
        let answers = join_all(members.iter().map(|member| timeout(PATIENCE, member.store.exists()))).await;
        let there = answers.iter().filter(|answer| matches!(answer, Ok(Ok(true)))).count();
        let (group, needed) = (&self.group.name, rule.seal_quorum().max(rule.commit_quorum()));
        if there >= needed {
            return Ok(());
        }
        let message = format!("replica group \"{group}\" changes when {needed} of its members answer, and {there} do");
        Err(Error::new(ErrorKind::NotInPrerequisiteState, message).hint("Bring members back first."))
    }

    /// Looks at sites that are to become members, and that no driver of the group uses.
    ///
    /// # Errors
    /// What is wrong with which of them.
    pub(crate) async fn check_new(&self, members: &BTreeSet<SiteId>) -> Result<()> {
        let members = self.open(members)?;
        try_join_all(members.iter().map(|member| member.site.check_member())).await?;
        let mut blank = vec![];
        for member in &members {
            let has_log = self.check_copies(member).await.map_err(|error| member.blame(&error))?;
            blank.extend((!has_log).then_some(&**member));
        }
        let tried = try_logs(&blank).await;
        // Some servers keep the table of a transaction that is rolled back. If it stays, the next one of that name takes its place.
        join_all(blank.iter().map(|member| member.store.purge())).await;
        tried
    }

    fn open(&self, members: &BTreeSet<SiteId>) -> Result<Vec<Arc<Member>>> {
        let open = |id: &SiteId| {
            let site = self.catalog.sites.get(id).ok_or_else(|| Error::internal(format!("there is no site {id}")))?;
            Member::open(self.cluster, self.group, site, |site| self.sites.open_member(site))
        };
        members.iter().map(open).collect()
    }

    /// Makes sure that the member can have the group's copies, and has none of them for somebody else. The answer is whether it has a log of the group.
    async fn check_copies(&self, member: &Member) -> Result<bool> {
        let (catalog, group) = (self.catalog, self.group.id);
        let is_other = |site: &SiteId| *site != group && catalog.stored_at(*site).contains(&member.id());
        let mut own: BTreeSet<FragmentId> =
            self.kept.iter().filter(|(site, _)| *site == group).map(|(_, f)| *f).collect();
        let has_log = member.store.exists().await?;
        if has_log {
            // It was a member before, and will be emptied of what it had then.
            own.extend(member.store.definitions(&*member.store.read().await?).await?.into_iter().map(|(f, _)| f));
        }
        // A site keeps a fragment under its id, for whomever.
        if self.kept.iter().any(|(site, fragment)| own.contains(fragment) && is_other(site)) {
            let error = Error::new(ErrorKind::ObjectInUse, "it has another copy of one of the group's fragments");
            return Err(error.hint("If that was moved or dropped, try again when older transactions have ended."));
        }
        let all = catalog.tables.values().flat_map(|table| table.fragments.iter().map(move |f| (table, f)));
        let all: Vec<_> = all.filter(|(_, fragment)| !fragment.adopted.is_empty()).collect();
        for (table, fragment) in &all {
            let Some(name) = fragment.adopted.get(&group) else { continue };
            if all.iter().any(|(_, other)| other.adopted.iter().any(|(site, theirs)| theirs == name && is_other(site)))
            {
                return Err(Error::new(ErrorKind::ObjectInUse, format!("its table {name} is adopted already")));
            }
            member
                .inspect(&member.copy(&Replica { site: group, fragment: fragment.id, table: Arc::clone(table) }))
                .await?;
        }
        Ok(has_log)
    }
}

/// Makes a log at each member while the transactions at the others are open, so two that are the same database meet. None is committed.
async fn try_logs(members: &[&Member]) -> Result<()> {
    let mut open = vec![];
    for member in members {
        open.push(member.store.create(0, Standing::Blank).await.map_err(|error| match error.kind() {
            ErrorKind::LockTimeout => member.blame(&shared_with("another member")),
            _ => member.blame(&error),
        })?);
    }
    Ok(())
}
