//! Reports the progress of a standby as metrics, on each of its nodes.

use crate::shared::EngineShared;
use atoll_model::{StandbyPhase, clock};
use atoll_ports::standby::ReplayStatus;
use atoll_ports::supervisor::JobHandle;
use metrics::{describe_gauge, gauge};
use std::sync::Weak;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);

/// Creates the gauges, so that a primary reports them as 0.
pub(super) fn register() {
    for (name, description) in [
        ("atoll_standby_lag_seconds", "Time by which a standby is behind its primary"),
        ("atoll_standby_delay_seconds", "Time for which a standby holds back commits on purpose"),
        ("atoll_standby_failing", "1 if a standby cannot apply the change log"),
        ("atoll_standby_fenced", "1 if a former primary has stopped because another cluster was promoted"),
    ] {
        describe_gauge!(name, description);
        gauge!(name).increment(0.0);
    }
}

/// Runs until the cluster is a primary, and then resets the metrics.
pub(super) async fn run(engine: Weak<EngineShared>, job: JobHandle) {
    let mut status = ReplayStatus::default();
    while let Some(engine) = engine.upgrade() {
        // Without a new status, the lag grows from the last known position.
        let result = ReplayStatus::load(&*engine.cluster).await.map(|loaded| status = loaded);
        let standby = engine.cluster.catalog().standby().clone();
        drop(engine);
        let following = standby.as_ref().filter(|standby| standby.phase.follows());
        let lag = following.and(status.applied).map_or(0, |applied| clock::now() - applied.position.stamp.time);
        let is_fenced = standby.as_ref().is_some_and(|standby| matches!(standby.phase, StandbyPhase::Fenced(_)));
        gauge!("atoll_standby_lag_seconds").set(lag.max(0) as f64 / 1e6);
        gauge!("atoll_standby_delay_seconds").set(following.map_or(0.0, |standby| standby.options.delay.as_secs_f64()));
        gauge!("atoll_standby_failing").set(f64::from(following.is_some() && status.problem.is_some()));
        gauge!("atoll_standby_fenced").set(f64::from(is_fenced));
        if standby.is_none() {
            return;
        }
        let delay = job.record_round(result, INTERVAL);
        tokio::time::sleep(delay).await;
    }
}
