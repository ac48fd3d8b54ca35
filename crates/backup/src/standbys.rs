//! What primaries and standbys tell each other through the repository, apart from claims and forks.
//!
//! | Empty object | Meaning |
//! |---|---|
//! | `leases/CLUSTER` | This cluster has had a strict fence, so a promotion must wait for its lease |
//! | `handovers/LOG-STAMP` | The primary was demoted, and this is the end of its log |
//! | `standbys/CLUSTER-TIME` | This standby needs the log from this time on |
//!
//! Invariant: a primary announces its lease before the check that grants it, and a standby looks for announcements
//! after it has written its claim. So either the primary finds the claim, or the standby waits.

use crate::store::RepositoryStore;
use atoll_model::{ClusterId, LogPosition, Result, Stamp};
use atoll_ports::objects::ObjectEntry;
use futures::TryStreamExt as _;
use std::time::Duration;

/// How long a primary with a strict fence may commit, from the start of a check that has found no promotion.
pub const LEASE: Duration = Duration::from_secs(8);

/// How long a promotion waits for a lease. The excess covers the drift of the clocks.
pub const LEASE_WAIT: Duration = Duration::from_secs(9);

const LEASES: &str = "leases/";
const HANDOVERS: &str = "handovers/";
const STANDBYS: &str = "standbys/";

/// Returns what follows `prefix` in the names of the objects that have it.
async fn suffixes(store: &RepositoryStore, prefix: &str) -> Result<Vec<String>> {
    let entries: Vec<ObjectEntry> = store.list(prefix).try_collect().await?;
    Ok(entries.iter().filter_map(|entry| entry.name.strip_prefix(prefix)).map(str::to_owned).collect())
}

fn parse_cluster(text: &str) -> Option<ClusterId> {
    u64::from_str_radix(text, 16).ok().map(ClusterId)
}

/// Records that a cluster is about to rely on leases.
///
/// # Errors
/// Any error from the store.
pub async fn announce_leases(store: &RepositoryStore, cluster: ClusterId) -> Result<()> {
    if clusters_with_leases(store).await?.contains(&cluster) {
        return Ok(());
    }
    store.write(&format!("{LEASES}{:016x}", cluster.0), vec![]).await
}

/// Returns the clusters that may hold a lease.
///
/// # Errors
/// Any error from the store.
pub async fn clusters_with_leases(store: &RepositoryStore) -> Result<Vec<ClusterId>> {
    Ok(suffixes(store, LEASES).await?.iter().filter_map(|name| parse_cluster(name)).collect())
}

/// Records that the archive has all commits of a log, and will not grow.
///
/// # Errors
/// Any error from the store.
pub async fn hand_over(store: &RepositoryStore, end: LogPosition) -> Result<()> {
    store.write(&format!("{HANDOVERS}{}-{}", end.log, end.stamp), vec![]).await
}

/// Returns the end of a log whose primary has handed over.
///
/// # Errors
/// Any error from the store.
pub async fn handover(store: &RepositoryStore, log: Stamp) -> Result<Option<LogPosition>> {
    let ends = suffixes(store, &format!("{HANDOVERS}{log}-")).await?;
    Ok(ends.iter().filter_map(|end| Stamp::parse(end)).max().map(|stamp| LogPosition { log, stamp }))
}

/// The time from which a standby needs the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The standby.
    pub cluster: ClusterId,
    /// The time, in microseconds since the Unix epoch.
    pub time: i64,
}

impl Hold {
    fn name(self) -> String {
        format!("{STANDBYS}{:016x}-{}", self.cluster.0, self.time)
    }

    /// Lists the holds of all standbys.
    ///
    /// # Errors
    /// Any error from the store.
    pub async fn list(store: &RepositoryStore) -> Result<Vec<Hold>> {
        let parse = |name: &str| {
            let (cluster, time) = name.split_once('-')?;
            Some(Hold { cluster: parse_cluster(cluster)?, time: time.parse().ok()? })
        };
        Ok(suffixes(store, STANDBYS).await?.iter().filter_map(|name| parse(name)).collect())
    }

    /// Makes this the only hold of its standby.
    ///
    /// # Errors
    /// Any error from the store.
    pub async fn publish(self, store: &RepositoryStore) -> Result<()> {
        let holds = Hold::list(store).await?;
        if !holds.contains(&self) {
            store.write(&self.name(), vec![]).await?;
        }
        for earlier in holds.into_iter().filter(|other| other.cluster == self.cluster && *other != self) {
            earlier.remove(store).await?;
        }
        Ok(())
    }

    pub(crate) async fn remove(self, store: &RepositoryStore) -> Result<()> {
        store.remove(&self.name()).await
    }
}
