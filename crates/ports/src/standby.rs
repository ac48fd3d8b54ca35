//! How far a standby has applied its primary's change log.
//!
//! Invariant: the position is committed with the rows, so they are exactly those that the primary had at it.

use crate::cluster::Cluster;
use atoll_model::{CatalogVersion, ClusterId, Error, ErrorKind, LogPosition, Result, Stamp, Standby};
use serde::{Deserialize, Serialize};

/// The key of the [`ReplayPosition`] in the [job store](crate::backup::JobStore).
pub const POSITION_KEY: &str = "standby/position";
const PROBLEM_KEY: &str = "standby/problem";

const FORMAT: u8 = 1;

/// The state of the primary that a standby has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayPosition {
    /// The [`Standby::id`] for which the position is valid.
    pub standby: CatalogVersion,
    /// The cluster that has written the log.
    pub cluster: ClusterId,
    /// The point up to which all transactions have been applied.
    pub position: LogPosition,
    /// The stamp of the catalog whose definitions are installed, if it is known.
    pub catalog: Option<Stamp>,
    /// The time of the last applied commit or backup, in microseconds since the Unix epoch.
    pub last_commit: Option<i64>,
    /// The time at which the primary's leaderless tables had the rows that the standby has. `None` while they are loaded.
    pub leaderless_as_of: Option<i64>,
}

impl ReplayPosition {
    /// Returns the stored form.
    ///
    /// # Errors
    /// `Internal`.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let mut bytes = vec![FORMAT];
        postcard::to_extend(self, &mut bytes).map_err(|error| Error::internal(error.to_string()))?;
        Ok(bytes)
    }

    /// Returns the position of the cluster `own`, given the stored value. Returns `None` if it has no copy yet.
    ///
    /// # Errors
    /// `DataCorrupted` if the value is invalid.
    pub fn decode(stored: Option<&[u8]>, standby: &Standby, own: ClusterId) -> Result<Option<ReplayPosition>> {
        if let Some(bytes) = stored {
            let decoded = bytes.strip_prefix(&[FORMAT]).and_then(|rest| postcard::from_bytes::<Self>(rest).ok());
            let invalid = || Error::new(ErrorKind::DataCorrupted, "the stored position of the standby is invalid");
            let decoded = decoded.ok_or_else(invalid)?;
            if decoded.standby == standby.id {
                return Ok(Some(decoded));
            }
        }
        Ok(standby.origin.map(|position| ReplayPosition {
            standby: standby.id,
            cluster: own,
            position,
            catalog: None,
            last_commit: None,
            leaderless_as_of: Some(position.stamp.time),
        }))
    }
}

/// The progress of a standby.
#[derive(Clone, Debug, Default)]
pub struct ReplayStatus {
    /// The position, or `None` until the first copy is complete.
    pub applied: Option<ReplayPosition>,
    /// The reason why the standby cannot continue.
    pub problem: Option<String>,
}

impl ReplayStatus {
    /// Reads the status on any node. It is empty unless the cluster follows a primary.
    ///
    /// # Errors
    /// Any error from the job store.
    pub async fn load(cluster: &dyn Cluster) -> Result<ReplayStatus> {
        let Some(standby) = cluster.catalog().standby().clone().filter(|standby| standby.phase.follows()) else {
            return Ok(ReplayStatus::default());
        };
        let records = cluster.job_store();
        let stored = records.get(POSITION_KEY).await?;
        let problem = records.get(PROBLEM_KEY).await?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let applied = ReplayPosition::decode(stored.as_deref(), &standby, cluster.backups().cluster())?;
        Ok(ReplayStatus { applied, problem })
    }

    /// Stores the reason why the standby cannot continue, or that there is none.
    ///
    /// # Errors
    /// Any error from the job store.
    pub async fn store_problem(cluster: &dyn Cluster, problem: Option<&str>) -> Result<()> {
        cluster.job_store().put(PROBLEM_KEY, problem.map(|text| text.as_bytes().to_vec())).await
    }
}
