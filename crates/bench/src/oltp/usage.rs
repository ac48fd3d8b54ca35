//! Measures the CPU time, requests, flushes and commits of a deployment.
//!
//! Invariant: a quantity that a system does not report is NaN, never zero.

use std::time::Duration;

use atoll_cli::client::ClientError;

use crate::deployment::Deployment;
use crate::error::{BenchError, unexpected};
use crate::local_cluster::{REQUESTS, query_values, sum_metrics};
use crate::servers::Server;

const FLUSHES: &str = "atoll_storage_flushes_total";
const COMMITS: &str = "atoll_commits_total";
const DISTRIBUTED_COMMITS: &str = "atoll_distributed_commits_total";

/// Time for PostgreSQL's backends to exit, which publishes their statistics.
const BACKEND_EXIT_DELAY: Duration = Duration::from_millis(100);

/// The resources that the servers of a deployment have used.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pub(super) cpu_seconds: f64,
    pub(super) requests: f64,
    pub(super) flushes: f64,
    /// The writing transactions, and those that involve several groups.
    pub(super) commits: f64,
    pub(super) distributed_commits: f64,
}

impl Usage {
    /// Combines each quantity with the same one of `other`.
    fn zip(self, other: Usage, combine: impl Fn(f64, f64) -> f64) -> Usage {
        Usage {
            cpu_seconds: combine(self.cpu_seconds, other.cpu_seconds),
            requests: combine(self.requests, other.requests),
            flushes: combine(self.flushes, other.flushes),
            commits: combine(self.commits, other.commits),
            distributed_commits: combine(self.distributed_commits, other.distributed_commits),
        }
    }
}

/// A measurement in progress. Its CPU time excludes the reading of the counters.
pub(super) struct Meter<'a> {
    deployment: &'a Deployment,
    before: Usage,
}

impl<'a> Meter<'a> {
    pub(super) async fn start(deployment: &'a Deployment) -> Result<Self, BenchError> {
        let counted = counters(deployment).await?;
        let before = Usage { cpu_seconds: deployment.cpu_seconds(), ..counted };
        Ok(Self { deployment, before })
    }

    /// Returns the usage since the start.
    pub(super) async fn stop(self) -> Result<Usage, BenchError> {
        let Self { deployment, before } = self;
        let cpu_seconds = deployment.cpu_seconds();
        let after = Usage { cpu_seconds, ..counters(deployment).await? };
        Ok(after.zip(before, |after, before| after - before))
    }
}

/// Returns the usage per second of a deployment that has just started and has no clients.
pub(super) async fn idle_rate(deployment: &Deployment, duration: Duration) -> Result<Usage, BenchError> {
    // Let the work of the startup finish.
    tokio::time::sleep(duration).await;
    let meter = Meter::start(deployment).await?;
    tokio::time::sleep(duration).await;
    let used = meter.stop().await?;
    Ok(used.zip(used, |amount, _| amount / duration.as_secs_f64()))
}

/// Returns the usage so far, except for the CPU time.
async fn counters(deployment: &Deployment) -> Result<Usage, BenchError> {
    let [requests, flushes, commits, distributed_commits] = if deployment.system.is_postgres() {
        [f64::NAN, wal_flushes(deployment.first()).await?, f64::NAN, f64::NAN]
    } else {
        sum_metrics(&deployment.servers, [REQUESTS, FLUSHES, COMMITS, DISTRIBUTED_COMMITS]).await?
    };
    Ok(Usage { cpu_seconds: f64::NAN, requests, flushes, commits, distributed_commits })
}

/// Returns the WAL flushes of a primary. Standbys do not publish those of their WAL receiver.
async fn wal_flushes(primary: &Server) -> Result<f64, BenchError> {
    tokio::time::sleep(BACKEND_EXIT_DELAY).await;
    // The first query is for versions 14 to 17, and the second for later ones.
    for sql in ["SELECT wal_sync FROM pg_stat_wal", "SELECT sum(fsyncs) FROM pg_stat_io WHERE object = 'wal'"] {
        match query_values(primary, sql).await {
            Ok(values) => return values.concat().parse::<f64>().map_err(unexpected),
            Err(BenchError::Client(ClientError::Server(_))) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(f64::NAN)
}
