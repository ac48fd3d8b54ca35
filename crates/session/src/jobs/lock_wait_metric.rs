//! Reports the longest lock wait of this node's sessions as a metric.
//!
//! Invariant: other nodes and sites are asked only while a statement of this node has outlasted a whole interval.

use crate::shared::EngineShared;
use atoll_model::clock;
use atoll_ports::monitor::SessionInfo;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::ticks;
use metrics::{describe_gauge, gauge};
use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

const NAME: &str = "atoll_longest_lock_wait_seconds";
const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the engine is dropped.
pub(super) async fn run(engine: Weak<EngineShared>, _job: JobHandle) {
    describe_gauge!(NAME, "Longest current wait of this node's sessions for a lock or for another commit");
    let mut previous: BTreeSet<(i32, i64)> = BTreeSet::new();
    while let Some(engine) = engine.upgrade() {
        let active = engine.sessions.active_statements();
        let mut seconds = 0.0;
        if !active.is_disjoint(&previous) {
            let sessions = engine.cluster.monitor().sessions_with_blockers().await;
            seconds = longest_wait(&sessions, &active);
        }
        drop(engine);
        gauge!(NAME).set(seconds);
        previous = active;
        ticks::pause(INTERVAL).await;
    }
}

/// Returns the seconds of the longest wait among `statements`, which are given by their process IDs and starts.
fn longest_wait(sessions: &[SessionInfo], statements: &BTreeSet<(i32, i64)>) -> f64 {
    let is_listed = |session: &&SessionInfo| {
        session.query_started_at.is_some_and(|start| statements.contains(&(session.process_id, start)))
    };
    let waits = sessions.iter().filter(is_listed).filter_map(|session| session.lock_wait);
    waits.map(|wait| wait.started_at).min().map_or(0.0, clock::seconds_since)
}
