//! Finds out whether any session of the cluster waits for a lock of a given session.
//!
//! Invariant: the nodes are asked only while a caller waits, and all callers share one request in each interval.

use atoll_ports::cluster::Cluster;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// The process IDs of the sessions that blocked others at some time.
struct Survey {
    started_at: Instant,
    blockers: BTreeSet<i32>,
}

/// The latest survey of this node.
#[derive(Default)]
pub(crate) struct Blockers(Mutex<Option<Survey>>);

impl Blockers {
    /// Completes once a session on any node waits for a lock of the session with this process ID.
    pub(crate) async fn until_blocking(&self, cluster: &dyn Cluster, process_id: i32) {
        loop {
            let since = Instant::now();
            sleep(SURVEY_INTERVAL).await;
            let mut latest = self.0.lock().await;
            if latest.as_ref().is_none_or(|survey| survey.started_at <= since) {
                let started_at = Instant::now();
                let sessions = cluster.monitor().sessions_with_blockers().await;
                let blockers = sessions.into_iter().flat_map(|session| session.blocked_by).collect();
                *latest = Some(Survey { started_at, blockers });
            }
            if latest.as_ref().is_some_and(|survey| survey.blockers.contains(&process_id)) {
                return;
            }
        }
    }
}
