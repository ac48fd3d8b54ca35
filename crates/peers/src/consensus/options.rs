//! The settings of a Raft replica.

use atoll_model::{Error, ErrorKind, NodeId, Result, probes};
use openraft::{Config, SnapshotPolicy};
use std::sync::Arc;
use std::time::Duration;

/// Settings of a Raft replica.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node's ID.
    pub me: NodeId,
    /// The address at which peers reach this node.
    pub address: String,
    /// The interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The range from which a node picks its random election timeout. The timeout starts when the last leader's lease
    /// ends. The lease lasts for the upper bound of this range after the leader's last message.
    pub election: (Duration, Duration),
    /// The number of log entries after which the log is compacted into a snapshot.
    pub snapshot_every: u64,
}

impl Options {
    /// Creates the default settings, which suit round trips of up to 200 ms.
    pub fn new(me: NodeId, address: impl Into<String>) -> Options {
        Options {
            me,
            address: address.into(),
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(200), Duration::from_millis(400)),
            snapshot_every: probes::threshold("raft: entries between snapshots", 20, 5000),
        }
    }

    pub(super) fn config(&self) -> Result<Arc<Config>> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let config = Config {
            cluster_name: "atoll".to_owned(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: millis(self.election.0),
            election_timeout_max: millis(self.election.1),
            enable_elect: false,
            install_snapshot_timeout: millis(Duration::from_secs(10)),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            replication_lag_threshold: self.snapshot_every,
            max_in_snapshot_log_to_keep: self.snapshot_every / 5,
            ..Config::default()
        };
        let valid = config.validate().map_err(|e| Error::new(ErrorKind::InvalidParameterValue, e.to_string()))?;
        // Without its election timer, openraft uses the lower bound only as the timeout of a request for a vote.
        Ok(Arc::new(Config { election_timeout_min: valid.election_timeout_max - 1, ..valid }))
    }
}
