//! The settings that show whether the cluster is a standby. They follow the catalog, and are not stored in sessions.

use super::builtin::READ_ONLY;
use super::switch;
use atoll_model::CatalogVersion;
use atoll_ports::cluster::Cluster;

const IN_HOT_STANDBY: &str = "in_hot_standby";

/// Returns the value of a setting that a standby overrides.
pub(crate) fn standby_setting(name: &str, cluster: &dyn Cluster) -> Option<String> {
    let is_overridden = name.eq_ignore_ascii_case(IN_HOT_STANDBY) || name.eq_ignore_ascii_case(READ_ONLY);
    (is_overridden && cluster.catalog().is_standby()).then(|| switch(true).to_owned())
}

/// The value of `in_hot_standby` that a client has been told.
pub(crate) struct ReportedRole {
    version: CatalogVersion,
    is_standby: bool,
}

impl ReportedRole {
    pub(crate) fn new(cluster: &dyn Cluster) -> Self {
        let catalog = cluster.catalog();
        ReportedRole { version: catalog.version(), is_standby: catalog.is_standby() }
    }

    /// Puts the value among the settings that a new client is told.
    pub(crate) fn fill_in(&self, mut reported: Vec<(String, String)>) -> Vec<(String, String)> {
        if let Some((_, value)) = reported.iter_mut().find(|(name, _)| name == IN_HOT_STANDBY) {
            switch(self.is_standby).clone_into(value);
        }
        reported
    }

    /// Returns the setting and its new value, if that has changed since the last call.
    pub(crate) fn take_change(&mut self, cluster: &dyn Cluster) -> Option<(String, String)> {
        if cluster.catalog_version() == self.version {
            return None;
        }
        let previous = std::mem::replace(self, ReportedRole::new(cluster));
        (previous.is_standby != self.is_standby)
            .then(|| (IN_HOT_STANDBY.to_owned(), switch(self.is_standby).to_owned()))
    }
}
