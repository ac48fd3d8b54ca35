//! Lists the backups in a repository for an operator.
//!
//! Invariant: a damaged backup is listed with its error, and does not hide the others.

use crate::log::{Forks, LogArchive};
use crate::manifest::BackupSummary;
use crate::store::RepositoryStore;
use atoll_model::Result;
use atoll_ports::change_log::Stamp;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// An entry in the list of backups.
#[derive(Clone, Debug)]
pub struct ListedBackup {
    /// The backup's ID.
    pub id: String,
    /// The summary, if it is readable.
    pub summary: Option<BackupSummary>,
    /// The time up to which the change log continues the backup without a gap.
    pub restorable_until: Option<i64>,
    /// The reason why the summary or the log is unreadable, or the problems of a salvaged backup.
    pub problem: Option<String>,
}

impl From<BackupSummary> for ListedBackup {
    fn from(summary: BackupSummary) -> Self {
        let problem = summary.salvage.as_ref().map(|problems| problems.join(" ")).filter(|text| !text.is_empty());
        ListedBackup { id: summary.id.clone(), summary: Some(summary), restorable_until: None, problem }
    }
}

/// Lists the backups of all clusters, oldest first.
///
/// # Errors
/// Any error from listing the store.
pub async fn list_backups(store: &RepositoryStore) -> Result<Vec<ListedBackup>> {
    let mut listed: Vec<ListedBackup> = vec![];
    let mut by_log: BTreeMap<Stamp, Vec<(usize, Stamp)>> = BTreeMap::new();
    for (id, summary) in store.summaries().await? {
        if let Ok(BackupSummary { log: Some(position), .. }) = &summary {
            by_log.entry(position.log).or_default().push((listed.len(), position.stamp));
        }
        listed.push(match summary {
            Ok(summary) => summary.into(),
            Err(error) => ListedBackup { id, summary: None, restorable_until: None, problem: Some(error.to_string()) },
        });
    }
    for (log, backups) in by_log {
        let stamps: Vec<Stamp> = backups.iter().map(|(_, stamp)| *stamp).collect();
        let intervals = LogArchive::new(store.objects().clone(), log).intervals(&stamps).await;
        for (index, stamp) in backups {
            match &intervals {
                Ok(intervals) => {
                    let containing = intervals.iter().filter(|(start, end)| (*start..=*end).contains(&stamp.time));
                    listed[index].restorable_until = containing.map(|(_, end)| *end).max();
                }
                Err(error) => listed[index].problem = Some(error.to_string()),
            }
        }
    }
    if listed.iter().any(|backup| backup.restorable_until.is_some()) {
        extend_across_forks(store, &mut listed).await?;
    }
    Ok(listed)
}

/// Continues the restorable period of each backup in the logs of promoted standbys.
async fn extend_across_forks(store: &RepositoryStore, listed: &mut [ListedBackup]) -> Result<()> {
    let forks = Forks::read(store.objects()).await?;
    let mut ends: BTreeMap<Stamp, i64> = BTreeMap::new();
    for backup in listed {
        let start = backup.summary.as_ref().and_then(|summary| summary.log);
        let Some((start, until)) = start.zip(backup.restorable_until.as_mut()) else { continue };
        for fork in forks.after(start) {
            if *until < fork.parent.stamp.time {
                break;
            }
            if let Entry::Vacant(entry) = ends.entry(fork.log) {
                let intervals = LogArchive::new(store.objects().clone(), fork.log).intervals(&[fork.log]).await?;
                entry.insert(intervals.first().map_or(fork.log.time, |(_, end)| *end));
            }
            *until = ends[&fork.log];
        }
    }
    Ok(())
}
