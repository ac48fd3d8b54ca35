//! Schema changes that involve replica groups.
//!
//! Invariants:
//! - A group's definition is committed before any replica is placed in it, because only a committed group has a driver
//!   to run its replicated log. Test: `creates_uses_and_lists_groups`.
//! - The definition is committed only if the group would be able to serve.
//!   Test: `rejects_invalid_groups_on_postgresql`.

use crate::concurrency::table_locks::DDL_LOCK;
use crate::metadata::persist::Purge;
use crate::shared::context::NodeContext;
use crate::sites::groups::{GroupDraft, Roster};
use crate::transaction::catalog::CatalogView;
use crate::transaction::{Txn, pending_catalog};
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, Result, SiteEngine};
use atoll_ports::cluster::{CatalogAccess as _, CommitControl as _, SchemaChanges as _};
use atoll_ports::site::{BranchOptions, Isolation};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Creates and validates the replica groups that a catalog command needs.
pub(crate) struct GroupChange<'a> {
    pub(in crate::transaction) node: &'a Arc<NodeContext>,
    pub(in crate::transaction) options: &'a BranchOptions,
    pub(in crate::transaction) catalog: CatalogView<'a>,
}

impl GroupChange<'_> {
    /// Creates the missing groups that a command needs, in a separate transaction. Returns true if any was missing.
    pub(super) async fn create_missing_groups(&self, command: &CatalogCommand) -> Result<bool> {
        let missing = |catalog: &Catalog| {
            let mut command = self.node.sites.resolve_placement(command.clone(), catalog)?;
            let groups = atoll_model::allocate_to_groups(catalog, &mut command)?;
            Ok::<_, Error>((groups, command))
        };
        // The separate transaction would deadlock on this one's DDL lock, and would not see its changes.
        let has_run_ddl = self.catalog.lock_set.mode(DDL_LOCK).is_some()
            || self.catalog.catalog_state.lock().ddl.as_ref().is_some_and(pending_catalog::CatalogOverlay::has_run_ddl);
        if has_run_ddl || missing(&self.catalog.latest())?.0.is_empty() {
            return Ok(false);
        }
        let group_txn = Txn::begin(self.node, BranchOptions { isolation: Isolation::ReadCommitted, ..*self.options });
        self.catalog.private_objects.get().into_iter().for_each(|objects| group_txn.attach_private(objects));
        group_txn.locker().lock_catalog().await?;
        let (groups, command) = missing(&group_txn.catalog())?;
        for group in groups {
            group_txn.apply(group).await?;
        }
        // Validate the command first, so that no group is created for an invalid table.
        group_txn.catalog().apply(&command)?;
        group_txn.commit().await.map(|_| true)
    }

    /// Validates the members of a group that a command creates or alters. Also rejects the use of a site that is
    /// joining or leaving another group.
    pub(super) async fn check_groups(
        &self,
        previous: &Catalog,
        next: &Catalog,
        command: &CatalogCommand,
    ) -> Result<()> {
        let (CatalogCommand::CreateSite { name, .. }
        | CatalogCommand::AlterSite { name, .. }
        | CatalogCommand::DropSite { name }
        | CatalogCommand::BeginMove { to: name, .. }) = command
        else {
            return Ok(());
        };
        let Some(site) = next
            .sites()
            .named(name)
            .or(previous.sites().named(name))
            .filter(|_| next.sites().groups().next().is_some())
        else {
            return Ok(());
        };
        let home = self.node.home.branch().await?;
        let rosters = next
            .sites()
            .groups()
            .map(|group| Ok((group, Roster::read(&*home, group.id)?)))
            .collect::<Result<Vec<_>>>()?;
        home.rollback();
        let storage_sites = next.sites().storage_sites(site.id);
        for (group, roster) in rosters.iter().filter(|(group, _)| group.id != site.id) {
            let (Some(roster), members) = (roster, next.sites().storage_sites(group.id)) else { continue };
            let mut in_transition = roster.sites_to_retire(&members);
            match command {
                CatalogCommand::DropSite { .. } => {
                    in_transition.retain(|site| roster.quorum_config.members.contains(site))
                }
                CatalogCommand::BeginMove { .. } => {
                    in_transition
                        .extend(members.iter().filter(|member| !roster.quorum_config.members.contains(member)));
                }
                _ if site.engine != SiteEngine::Quorum => continue,
                // Sites that are already members of this group do not conflict.
                _ => in_transition.retain(|member| !previous.sites().storage_sites(site.id).contains(member)),
            }
            if let Some(member) = storage_sites.iter().find(|member| in_transition.contains(member)) {
                let member = previous.sites().name_of(*member);
                let group = &group.name;
                let message = format!("site \"{member}\" is still joining or leaving replica group \"{group}\"");
                return Err(Error::new(ErrorKind::ObjectInUse, message)
                    .hint("Retry when the membership change has finished. See atoll.group_members."));
            }
        }
        let is_move = matches!(command, CatalogCommand::BeginMove { .. });
        let Some((group, roster)) = rosters.iter().find(|(group, _)| group.id == site.id && !is_move) else {
            return Ok(());
        };
        let sites = &*self.node.sites;
        let cluster = self.node.coordinator.cluster();
        let stored_replicas = self.stored_replicas(next);
        let draft = GroupDraft { sites, cluster, catalog: next, group, stored_replicas };
        let mut existing_members = self.node.catalog.current.load().sites().storage_sites(group.id);
        if let Some(roster) = roster {
            draft.check_quorum(&roster.quorum_config).await?;
            existing_members.extend(roster.quorum_config.members.union(&roster.former_members));
        }
        draft
            .check_new_members(&storage_sites.into_iter().filter(|member| !existing_members.contains(member)).collect())
            .await
    }

    /// Returns all replicas that exist on sites: those in the catalog, those that this transaction drops, and those
    /// waiting to be purged.
    fn stored_replicas(&self, next: &Catalog) -> BTreeSet<Purge> {
        let mut replicas: BTreeSet<Purge> =
            self.node.catalog.purges.lock().iter().map(|pending| pending.purge).collect();
        replicas.extend(
            pending_catalog::purgeable_replicas(next)
                .chain(pending_catalog::purgeable_replicas(&self.node.catalog.current.load())),
        );
        replicas
    }
}

/// Returns the error for a table that is placed in an uncommitted group.
pub(super) fn uncommitted_group_error() -> Error {
    Error::unsupported(
        "creating and using a replica group in a transaction that has changed the catalog is not supported",
    )
    .hint(
        "Commit first. A table with replication = 'quorum' creates its groups automatically if it is the \
transaction's first catalog change.",
    )
}
