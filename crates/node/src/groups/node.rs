//! What a node does for replica groups: the one that leads drives them, and the others ask that one.

use super::status;
use super::supervise::Setting;
use crate::node::Node;
use crate::term::Question;
use atoll_model::{Catalog, Error, ErrorKind, Result, SiteId};
use atoll_ports::group::{GroupElection, GroupInfo};
use atoll_ports::site::Site;
use futures::future::join_all;
use std::sync::Arc;

impl Node {
    /// A replica group that this node drives, for other nodes to use.
    ///
    /// # Errors
    /// `SiteUnavailable`: it drives no such group, or not yet.
    pub fn group(&self, id: SiteId) -> Result<Arc<dyn Site>> {
        let missing = || Error::new(ErrorKind::SiteUnavailable, format!("replica group {id} is not driven there"));
        Ok(self.sites.group(id).ok_or_else(missing)?)
    }

    /// Has the groups be what a committed catalog says.
    pub(crate) fn drive_groups(&self, catalog: &Arc<Catalog>) {
        let setting = Setting {
            sites: Arc::downgrade(&self.sites),
            home: self.home().clone(),
            term: self.term.clone(),
            cluster: self.coordinator.cluster(),
            me: self.coordinator.me(),
        };
        if !self.coordinator.is_over() {
            self.sites.groups().values().for_each(|group| group.follow(&setting, catalog));
        }
    }

    /// Stops the groups in order, after storing their members' watermarks.
    pub(crate) async fn close_groups(&self) {
        let groups = self.sites.groups();
        join_all(groups.values().map(|group| group.record_watermarks())).await;
        self.stop_groups();
    }

    pub(crate) fn stop_groups(&self) {
        self.sites.groups().values().for_each(|group| group.stop());
    }

    /// As [`atoll_ports::cluster::Cluster::groups`].
    pub(crate) async fn all_groups(&self) -> Vec<GroupInfo> {
        let catalog = self.definitions.load().catalog.clone();
        let known = match self.follows().filter(|_| catalog.groups().next().is_some()) {
            Some(term) => term.ask(term.links().lead(), &Question::Groups).await,
            None => self.check_majority().map(|()| self.sites.groups().values().filter_map(|g| g.info()).collect()),
        };
        known.unwrap_or_else(|error| catalog.groups().filter_map(|group| status::unknown(group, &error)).collect())
    }

    /// As [`atoll_ports::cluster::Cluster::elect`].
    pub(crate) async fn elect_at(&self, group: &str, policy: Option<&str>) -> Result<GroupElection> {
        self.check_majority()?;
        if let Some(term) = self.follows() {
            return term.ask_lead(&Question::Elect(group.to_owned(), policy.map(str::to_owned))).await;
        }
        let missing = || Error::new(ErrorKind::UndefinedObject, format!("replica group \"{group}\" does not exist"));
        let id = self.definitions.load().site(group).map(|site| site.id);
        id.and_then(|id| self.sites.group(id)).ok_or_else(missing)?.elect(policy).await
    }
}
