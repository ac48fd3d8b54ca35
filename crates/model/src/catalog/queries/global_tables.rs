//! Where the copies of global tables belong.

use crate::{Error, ErrorKind, Result, Site, SiteId};

queries! {
    /// Queries about the copies of global tables.
    global_tables: GlobalTables
}

impl GlobalTables<'_> {
    /// Returns the groups that should have a copy of each global table, oldest first: the default groups, including the
    /// regional ones. Those of drained and replaced nodes are used only if no other is left. A standalone server has one
    /// copy, on its first site, so that it accepts the schemas of a cluster.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if a cluster has no default group.
    pub fn groups(self) -> Result<Vec<SiteId>> {
        let sites = &self.catalog.sites;
        let is_staying = |group: &&Site| {
            let owner = self.catalog.cluster_settings.staying_owner(group);
            owner.is_some() && sites.storage_sites(group.id).iter().any(|member| sites[member].node() == owner)
        };
        let (staying, retiring): (Vec<&Site>, Vec<&Site>) =
            sites.groups().filter(|group| group.default_for().is_some()).partition(is_staying);
        let groups = if staying.is_empty() { retiring } else { staying };
        if groups.is_empty() {
            let is_standalone = sites.values().all(|site| site.node().is_none());
            if let Some(first) = sites.embedded().first().filter(|_| is_standalone) {
                return Ok(vec![*first]);
            }
            let message = "replication = 'global' requires a default replica group";
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
                .detail("The coordinator of a cluster creates these groups while default_replication is 'quorum'.")
                .hint("Use replication = 'all' for a replica on every site."));
        }
        Ok(groups.into_iter().map(|group| group.id).collect())
    }
}
