//! The backups in a repository, of which some may be *locked*: the key file lacks the key of their summary.
//!
//! After a change of the key, the earlier backups are locked for a server with only the new one. Their names still show
//! their order and their clusters.
//!
//! Invariant: a locked backup is passed over only in favor of a newer one.

use crate::manifest::{BackupSummary, DATA, cluster_of_data_name, split_data_name, time_of_id};
use crate::store::RepositoryStore;
use atoll_model::{ClusterId, Error, ErrorKind, Result};
use futures::TryStreamExt as _;
use std::collections::{BTreeMap, BTreeSet};

/// The backups of all clusters.
#[derive(Default)]
pub(crate) struct Inventory {
    /// The backups that are not locked, oldest first.
    pub(crate) readable: Vec<BackupSummary>,
    /// The error that names the missing key of each locked backup, by its ID.
    locked: BTreeMap<String, Error>,
}

impl Inventory {
    /// Reads all summaries. Fails if one is unreadable for another reason than its key.
    pub(crate) async fn read(store: &RepositoryStore) -> Result<Inventory> {
        Inventory::from_summaries(store.summaries().await?)
    }

    pub(crate) fn from_summaries(summaries: Vec<(String, Result<BackupSummary>)>) -> Result<Inventory> {
        let mut inventory = Inventory::default();
        for (id, summary) in summaries {
            match summary {
                Err(error) if error.kind() == ErrorKind::ConfigurationFile => _ = inventory.locked.insert(id, error),
                summary => inventory.readable.push(summary?),
            }
        }
        Ok(inventory)
    }

    /// Returns the ID of the newest locked backup.
    pub(crate) fn newest_locked(&self) -> Option<&str> {
        self.locked.keys().next_back().map(String::as_str)
    }

    /// Ignores the locked backups that were begun after a time, in microseconds since the Unix epoch.
    pub(crate) fn ignore_locked_after(&mut self, time: i64) {
        self.locked.retain(|id, _| time_of_id(id).is_none_or(|begun| begun.and_utc().timestamp_micros() <= time));
    }

    /// Checks that all locked backups are older than `chosen`. Without a choice, there must be none.
    pub(crate) fn check_choice(&self, chosen: Option<&BackupSummary>) -> Result<()> {
        match self.locked.last_key_value() {
            Some((id, error)) if chosen.is_none_or(|chosen| chosen.id < *id) => {
                Err(error.clone().context(format!("could not read backup {id}")))
            }
            _ => Ok(()),
        }
    }

    /// Returns the clusters that may have locked backups.
    pub(crate) async fn locked_clusters(&self, store: &RepositoryStore) -> Result<BTreeSet<ClusterId>> {
        let mut clusters = BTreeSet::new();
        let Some(newest) = self.newest_locked() else { return Ok(clusters) };
        let mut entries = store.list(DATA);
        while let Some(entry) = entries.try_next().await? {
            // A backup's manifest has the ID of that backup, or of an earlier one.
            if split_data_name(&entry.name).is_some_and(|(id, _)| id <= newest) {
                clusters.extend(cluster_of_data_name(&entry.name));
            }
        }
        Ok(clusters)
    }
}
