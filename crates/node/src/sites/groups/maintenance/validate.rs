//! Validates a new or changed definition of a replica group before it is committed.
//!
//! Invariant: the checks leave no data on a member, except the bookkeeping tables that Atoll creates on every server
//! that it writes to. Tests: `rejects_invalid_groups_on_postgresql`, `rejects_invalid_groups_on_mariadb`.

use crate::metadata::persist::Purge;
use crate::sites::groups::external::store::shared_location_error;
use crate::sites::groups::replication::check::CATCH_UP_TIMEOUT;
use crate::sites::groups::replication::member::{Member, MemberSites};
use atoll_model::{Catalog, ClusterId, Error, ErrorKind, FragmentId, Result, Site as Definition, SiteId};
use atoll_ports::join::{join_all, try_join_all};
use atoll_ports::site::Replica;
use atoll_protocol::group::{MemberRole, QuorumConfig};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::timeout;

/// A group definition in an uncommitted catalog.
pub(crate) struct GroupDraft<'a> {
    pub(crate) sites: &'a dyn MemberSites,
    pub(crate) cluster: ClusterId,
    pub(crate) catalog: &'a Catalog,
    pub(crate) group: &'a Definition,
    /// All replicas that exist on sites, including those waiting to be purged.
    pub(crate) stored_replicas: BTreeSet<Purge>,
}

impl GroupDraft<'_> {
    /// Checks that enough members are reachable for the next driver to start under the current quorum rule.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if too few members respond.
    pub(crate) async fn check_quorum(&self, quorum_config: &QuorumConfig) -> Result<()> {
        let members = self.open_members(&quorum_config.members)?;
        let responses = join_all(members.iter().map(|member| timeout(CATCH_UP_TIMEOUT, member.log().exists()))).await;
        let reachable = responses.iter().filter(|response| matches!(response, Ok(Ok(true)))).count();
        let group = &self.group.name;
        let needed = quorum_config.seal_quorum().max(quorum_config.commit_quorum());
        if reachable >= needed {
            return Ok(());
        }
        let message = format!(
            "changing replica group \"{group}\" requires {needed} reachable members, but only {reachable} responded"
        );
        Err(Error::new(ErrorKind::NotInPrerequisiteState, message).hint("Start the unavailable members first."))
    }

    /// Checks sites that are about to become members and that the group's driver does not use yet.
    ///
    /// # Errors
    /// The first problem found with one of the sites.
    pub(crate) async fn check_new_members(&self, members: &BTreeSet<SiteId>) -> Result<()> {
        let members = self.open_members(members)?;
        try_join_all(members.iter().map(|member| member.site.check_member())).await?;
        let mut without_log = vec![];
        for member in &members {
            let has_log = self.check_replicas(member).await.map_err(|error| member.annotate_error(&error))?;
            without_log.extend((!has_log).then_some(&**member));
        }
        // A claim is permanent, so it follows the checks that leave no trace.
        try_join_all(members.iter().map(|member| member.site.claim_schema())).await?;
        let result = check_distinct_databases(&without_log).await;
        // Some servers keep a table even if the transaction that created it rolls back, so drop the log tables that the
        // check created. If that fails, a leftover table is replaced when a table with the same name is next created.
        // An embedded site keeps nothing, and a delayed purge could remove it once it has become a member.
        without_log.retain(|member| !member.is_embedded());
        join_all(without_log.iter().map(|member| member.store.purge())).await;
        result
    }

    fn open_members(&self, members: &BTreeSet<SiteId>) -> Result<Vec<Arc<Member>>> {
        let open = |id: &SiteId| {
            let site =
                self.catalog.sites().get(id).ok_or_else(|| Error::internal(format!("site {id} does not exist")))?;
            Member::open(self.cluster, self.group, site, |site| self.sites.open_member(site))
        };
        members.iter().map(open).collect()
    }

    /// Checks that the member can store the group's replicas and does not already store any of them for another site.
    /// Returns true if it has a log for the group.
    async fn check_replicas(&self, member: &Member) -> Result<bool> {
        let catalog = self.catalog;
        let group = self.group.id;
        let is_other = |site: &SiteId| *site != group && catalog.sites().storage_sites(*site).contains(&member.id());
        let mut group_fragments: BTreeSet<FragmentId> =
            self.stored_replicas.iter().filter(|(site, _)| *site == group).map(|(_, f)| *f).collect();
        let has_log = member.log().exists().await?;
        if has_log {
            // When a former member rejoins, the fragments that it stored for the group are deleted, so they count as
            // the group's own.
            group_fragments.extend(member.log().definitions().await?.into_iter().map(|(f, _)| f));
        }
        // A site stores a replica under its fragment ID, regardless of the group, so two replicas of one fragment would
        // collide.
        if self.stored_replicas.iter().any(|(site, fragment)| group_fragments.contains(fragment) && is_other(site)) {
            let error = Error::new(
                ErrorKind::ObjectInUse,
                "site already stores another replica of one of the group's fragments",
            );
            return Err(error.hint("If that replica was moved or dropped, retry after older transactions have ended."));
        }
        let adopted_fragments =
            catalog.tables().values().flat_map(|table| table.fragments.iter().map(move |f| (table, f)));
        let adopted_fragments: Vec<_> =
            adopted_fragments.filter(|(_, fragment)| !fragment.adopted.is_empty()).collect();
        for (table, fragment) in &adopted_fragments {
            let Some(name) = fragment.adopted.get(&group) else { continue };
            if adopted_fragments
                .iter()
                .any(|(_, other)| other.adopted.iter().any(|(site, other_name)| other_name == name && is_other(site)))
            {
                return Err(Error::new(ErrorKind::ObjectInUse, format!("table {name} is already adopted")));
            }
            member.check_adopted_table(&member.replica(&Replica::new(group, fragment.id, Arc::clone(table)))).await?;
        }
        Ok(has_log)
    }
}

/// Checks that no two members are the same database, by creating a log on each without committing. All transactions
/// stay open, so a second attempt in the same database times out waiting for the first one's lock.
async fn check_distinct_databases(members: &[&Member]) -> Result<()> {
    let mut open_branches = vec![];
    for member in members {
        open_branches.push(member.store.create(0, MemberRole::Blank).await.map_err(|error| match error.kind() {
            ErrorKind::LockTimeout => member.annotate_error(&shared_location_error("another member")),
            _ => member.annotate_error(&error),
        })?);
    }
    Ok(())
}
